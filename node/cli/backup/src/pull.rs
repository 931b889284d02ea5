//! Pulls a snapshot into a backup. One path serves a first backup, a nightly one, an interrupted one and a
//! disk that was away:
//!
//! 1. [`Listing`] saves the version of every entry in the snapshot.
//! 2. [`Survey`] compares them with the earlier backup's manifest.
//! 3. [`Fetcher`] gets what differs into the [`Staging`] directory, which outlives an interruption.
//! 4. [`Installer`] links everything into `files`, either in place or in a new directory.
//!
//! Invariant: the earlier backup is untouched until all data is fetched and durable. Only [`Removal::First`]
//! gives up this guarantee.

use std::collections::HashSet;
use std::fs::File;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use parking_lot::Mutex;
use quorumfs_api::endpoints::{FetchForBackup, GetSnapshot, ListForBackup};
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::snapshots::SnapshotView;
use quorumfs_api::transfer::{Listed, Overview};
use quorumfs_api_client::{Node, has_error_code};
use quorumfs_local::file_errors::{FileContext as _, if_exists};
use quorumfs_local::output::{printable, say_aside};
use serde::Serialize;

use super::changes::Changes;
use super::connection::{Frames, Meter};
use super::description::{
    COMPLETE, Description, FILES, FORMAT_WHOLE, IN_FLIGHT, Identity, Pulled, lock_plain,
};
use super::fetch::{Fetcher, Round};
use super::install::{self, Installer, NAMED_MAX};
use super::local::{create_private_dirs, has_own_filesystem, is_disk_full, remove, shown, sync};
use super::manifest::Backup;
use super::metadata::MTIME_ERROR_S;
use super::omissions::{Omissions, decoded, plugin_state};
use super::records::Writer;
use super::reuse::Reusable;
use super::s3_list;
use super::staging::Staging;
use super::survey::{Findings, LISTING, OpenedUp, PLAN, Survey, Verification, WANTED};
use super::unpack::{Removal, STAGING_PREFIX};

pub(super) const STAGING: &str = ".quorumfs-staging";
/// The file in which `backup verify` lists the inodes that the next run must reread.
pub(super) const CORRUPT: &str = ".corrupt";

/// A request to pull a snapshot.
#[derive(Default)]
pub struct Pull {
    /// The name of the snapshot.
    pub snapshot: String,
    /// The rate limit, if any.
    pub bytes_per_s: Option<u64>,
    /// Whether the snapshot may replace the backup of another filesystem.
    pub accepts_other_filesystem: bool,
}

/// What a pull has stored.
#[derive(Serialize)]
pub struct Outcome {
    /// The entries other than directories, and their size.
    pub files: u64,
    /// The total size of the files.
    pub bytes: u64,
    /// The number of bytes that the node has sent.
    pub received_bytes: u64,
    /// The number of entries that the cluster could not read or the disk rejects.
    pub skipped: u64,
    /// The first of the skipped paths.
    pub skipped_paths: Vec<String>,
    /// The number of files that were reread, and of those that had to be fetched again.
    pub verified: u64,
    /// The number of corrupt files that were fetched again.
    pub repaired: u64,
    /// The first of them; present if those or the earlier manifest are corrupt.
    #[serde(skip)]
    pub(super) corrupt_paths: Option<Vec<Vec<u8>>>,
    /// The earlier generations that stay corrupt.
    pub corrupt_generations: Vec<String>,
    /// Unknown without an earlier backup that has a manifest.
    pub changes: Option<Changes>,
}

/// The snapshot may belong to a new, empty cluster, which must not erase the backup unasked.
#[derive(Debug, derive_more::Display)]
pub enum OtherFilesystem {
    /// The filesystem IDs differ.
    #[display("the backup is of another filesystem than this cluster's")]
    Known,
    /// The backup does not record its filesystem.
    #[display(
        "the backup may be of another filesystem: it has no filesystem ID, and this cluster does not have its snapshot"
    )]
    Unknown,
}

impl std::error::Error for OtherFilesystem {}

/// Where a pull finds the earlier backup and builds the new one. All paths are canonical.
pub(super) struct Places<'a> {
    pub(super) earlier: &'a Path,
    /// The same as `earlier` for an update in place.
    pub(super) new: &'a Path,
    /// The directory that contains [`CORRUPT`].
    pub(super) top: &'a Path,
    pub(super) reusable: &'a Reusable,
}

/// A listing that has begun.
pub(super) struct Listing {
    node: Node,
    meter: Arc<Meter>,
    snapshot: String,
    overview: Overview,
    frames: Frames,
}

/// Returns the first frame of a snapshot's listing.
pub fn overview(node: &Node, snapshot: &str) -> anyhow::Result<Overview> {
    let request = ListForBackup { name: snapshot };
    read_overview(&mut Frames::request(node, &Meter::new(None), request, None)?)
}

fn read_overview(listing: &mut Frames) -> anyhow::Result<Overview> {
    let Listed::Overview(overview) = listing.next()? else {
        bail!("the node's listing has no overview");
    };
    serde_json::from_str(&overview).context("cannot parse the node's listing")
}

impl Listing {
    pub(super) fn begin(node: &Node, pull: &Pull) -> anyhow::Result<Listing> {
        // Otherwise, each request would first wait for the nodes that are down.
        let ready = (node.addresses().len() > 1).then(|| node.first_ready().ok());
        let node = ready.flatten().unwrap_or_else(|| node.clone());
        let meter = Meter::new(pull.bytes_per_s);
        let snapshot = pull.snapshot.clone();
        let mut frames = Frames::request(&node, &meter, ListForBackup { name: &snapshot }, None)?;
        let overview = read_overview(&mut frames)?;
        Ok(Listing {
            node,
            meter,
            snapshot,
            overview,
            frames,
        })
    }

    /// Saves the rest of the listing in `staging`, and returns its inode numbers in order.
    fn save(&mut self, staging: &Path) -> anyhow::Result<Vec<u64>> {
        let mut saved = Writer::create(&staging.join(LISTING))?;
        let mut inodes = Vec::new();
        loop {
            let listed = self.frames.next()?;
            match &listed {
                Listed::Entries {
                    path,
                    directory,
                    entries,
                    ..
                } => {
                    ensure!(
                        path.is_empty() || !inodes.is_empty(),
                        "the listing does not begin at the top"
                    );
                    inodes.push(directory.inode);
                    inodes.extend(entries.iter().map(|(_, version)| version.inode));
                }
                Listed::End if !inodes.is_empty() => break,
                Listed::Failed(reason) => bail!("cannot list the snapshot: {reason}"),
                Listed::End | Listed::Overview(_) | Listed::Purged(_) => {
                    bail!("the node's listing is invalid")
                }
            }
            saved.push(&listed)?;
        }
        if self.overview.lists_purged {
            saved.push(&self.frames.next::<Listed>()?)?;
        }
        saved.finish()?;
        inodes.sort_unstable();
        Ok(inodes)
    }

    /// Whether the cluster still has `snapshot`.
    fn has(&self, snapshot: &Identity) -> anyhow::Result<bool> {
        match self.node.call(GetSnapshot { name: &snapshot.name }) {
            Err(error) if has_error_code(&error, ErrorCode::NoSnapshot) => Ok(false),
            found => Ok(found?.snapshot.time == snapshot.time),
        }
    }

    fn description(&self, pulled: Pulled, findings: &Findings) -> Description {
        let SnapshotView { name, time, .. } = self.overview.snapshot.clone();
        let excluded = findings.omissions.excluded.iter().take(NAMED_MAX);
        Description {
            format: FORMAT_WHOLE,
            snapshot: Identity { name, time },
            since: None,
            excluded: Vec::from_iter(excluded.map(|one| String::from_utf8_lossy(&one.path).into_owned())),
            staging: None,
            filesystem: self.overview.filesystem.clone(),
            pulled: Some(pulled),
        }
    }
}

/// Updates the backup in `dir` in place, creating it if necessary. The result is durable when this returns.
pub fn pull_into(node: &Node, pull: &Pull, dir: &Path, removal: Removal) -> anyhow::Result<Outcome> {
    let listing = Listing::begin(node, pull)?;
    let _locked = lock_plain(dir).or_cannot("back up to", dir)?;
    let real = dir.canonicalize()?;
    let places = Places {
        earlier: &real,
        new: &real,
        top: &real,
        reusable: &Reusable::default(),
    };
    run(listing, pull, &places, removal).map_err(|error| {
        let remedy = match removal {
            _ if error.is::<OtherFilesystem>() => {
                "pass --accept-other-filesystem to replace it, or choose a new directory"
            }
            Removal::Last if is_disk_full(&error) => "free some space, or use --remove-first",
            _ => "the next run continues from here",
        };
        error.context(format!(
            "the backup in {} is not up to date ({remedy})",
            dir.display()
        ))
    })
}

/// Builds the backup in `places.new`, and makes it durable.
pub(super) fn run(
    mut listing: Listing,
    pull: &Pull,
    places: &Places,
    removal: Removal,
) -> anyhow::Result<Outcome> {
    let is_in_place = places.earlier == places.new;
    let disk = File::open(places.new)?;
    let before = Description::of(places.earlier)?;
    let base = match &before {
        Some(before) if listing.has(&before.snapshot)? => Some(&before.snapshot.name),
        _ => None,
    };
    let known = before.as_ref().map(|before| &before.filesystem);
    let is_other_filesystem =
        known.is_some_and(|known| known.is_some() && *known != listing.overview.filesystem);
    match known {
        _ if pull.accepts_other_filesystem => {}
        _ if is_other_filesystem => bail!(OtherFilesystem::Known),
        // A job has asked when it adopted the backup.
        Some(None) if base.is_none() && is_in_place => bail!(OtherFilesystem::Unknown),
        _ => {}
    }
    let staging_dir = match places.new.join(FILES) {
        files if has_own_filesystem(places.new) => files.join(STAGING),
        _ => places.new.join(STAGING),
    };
    let mut opened_up = OpenedUp::default();
    let verification = verification(places, before.as_ref())?;
    let mut survey = |listing: &mut Listing| {
        create_private_dirs(&staging_dir)?;
        [PLAN, WANTED]
            .iter()
            .try_for_each(|list| remove(&staging_dir.join(list)))?;
        let staging = Staging::open(&staging_dir, &listing.save(&staging_dir)?)?;
        let earlier = Backup::open(places.earlier, before.as_ref());
        let survey = Survey {
            earlier: &earlier,
            before: before.as_ref(),
            is_other_filesystem,
            emptied: plugin_state(&listing.overview.directory),
            reusable: places.reusable,
            staging: &staging,
            verification: &verification,
            opened_up: is_in_place.then_some(&mut opened_up),
        };
        let findings = survey.run()?;
        if removal == Removal::First {
            listing
                .description(Pulled::default(), &findings)
                .write(places.new, IN_FLIGHT)?;
        }
        anyhow::Ok((staging, earlier, findings))
    };
    let (staging, earlier, mut findings) = match survey(&mut listing) {
        // The files of an interrupted run may have filled the disk, and no longer be needed.
        Err(error) if is_disk_full(&error) => {
            remove(&staging_dir)?;
            let again = Listing::begin(&listing.node, pull)?;
            listing = Listing {
                meter: listing.meter,
                ..again
            };
            survey(&mut listing)?
        }
        surveyed => surveyed?,
    };
    warn_of(&findings);
    findings.omissions.half_restored =
        Vec::from_iter(listing.overview.half_restored.iter().map(|path| decoded(path)));

    let fetcher = Fetcher {
        node: &listing.node,
        meter: &listing.meter,
        request: FetchForBackup {
            name: &listing.snapshot,
            since: base.map(String::as_str),
        },
        has_base: base.is_some(),
        earlier: &earlier,
        staging: &staging,
        reusable: places.reusable,
        reasons: Mutex::default(),
    };
    let mut fetch = || {
        fetcher.run(Round::Compare)?;
        if removal == Removal::First {
            install::remove_first(&earlier, &staging)?;
        }
        fetcher.run(Round::Fetch)?;
        fetcher.run(Round::Retry)?;
        skip_missing(&fetcher, &mut findings.omissions)
    };
    // A sync after a failure saves the next run from comparing these files.
    let fetched = fetch();
    let synced = staging.sync();
    let (mut skipped, mut skipped_paths) = fetched?;
    synced?;
    let pulled_before = before.as_ref().and_then(|before| before.pulled.as_ref());
    let has_lost_records = verification.changed_since_s.is_none()
        && pulled_before.is_some_and(|before| before.entries != earlier.record_count());
    if has_lost_records {
        say_aside!(
            "the manifest of {} is corrupt, so its files were compared in full",
            places.earlier.display()
        );
    }
    let changes = pulled_before
        .filter(|_| !has_lost_records)
        .map(|before| Changes::count(&earlier, before.files, &staging))
        .transpose()?;

    if is_in_place {
        listing
            .description(Pulled::default(), &findings)
            .write(places.new, IN_FLIGHT)?;
    }
    let totals = Installer::run(&earlier, &staging, places.new)?;
    opened_up.0.clear();
    for path in &totals.rejected {
        skipped += 1;
        findings.omissions.add(path);
        if skipped_paths.len() < NAMED_MAX {
            skipped_paths.push(shown(path));
        }
    }
    if staging_dir.starts_with(places.new.join(FILES)) {
        sync(&File::open(places.new.join(FILES))?)?;
    }
    sync(&disk)?;
    install::publish_lists(places.new)?;
    let pulled = Pulled {
        run: verification.run,
        is_generation: !is_in_place,
        directory: listing.overview.directory.clone(),
        entries: totals.entries,
        files: totals.files,
        bytes: totals.bytes,
        skipped,
        skipped_paths: skipped_paths.clone(),
        settings: std::mem::take(&mut listing.overview.settings),
        omissions: Some(findings.omissions.clone()),
    };
    listing
        .description(pulled, &findings)
        .write(places.new, COMPLETE)?;
    remove_leftovers(places.new)?;
    disk.sync_all()?;
    if is_in_place {
        remove(&places.top.join(CORRUPT))?;
    }
    Ok(Outcome {
        files: totals.files,
        bytes: totals.bytes,
        received_bytes: listing.meter.received_bytes(),
        skipped,
        skipped_paths,
        verified: findings.verified,
        repaired: findings.corrupt,
        corrupt_paths: (findings.corrupt > 0 || has_lost_records).then_some(findings.corrupt_paths),
        corrupt_generations: Vec::new(),
        changes,
    })
}

fn verification(places: &Places, before: Option<&Description>) -> anyhow::Result<Verification> {
    let listed = if_exists(std::fs::read(places.top.join(CORRUPT)))?.unwrap_or_default();
    let completed_s = places
        .earlier
        .join(COMPLETE)
        .metadata()
        .map_or(0, |found| found.mtime());
    let is_interrupted = places.earlier.join(IN_FLIGHT).try_exists()?;
    Ok(Verification {
        run: before
            .and_then(|before| before.pulled.as_ref())
            .map_or(0, |pulled| pulled.run.wrapping_add(1)),
        corrupt: HashSet::from_iter(
            String::from_utf8_lossy(&listed)
                .lines()
                .filter_map(|line| line.parse().ok()),
        ),
        changed_since_s: is_interrupted.then_some(completed_s - MTIME_ERROR_S as i64),
    })
}

fn warn_of(findings: &Findings) {
    if let Some(first) = findings.corrupt_paths.first() {
        say_aside!(
            "the backup has corrupt, modified or missing files ({}, such as {}); comparing those files in full with the cluster",
            findings.corrupt,
            shown(first)
        );
    }
}

/// Names the entries that could not be fetched, and stages their earlier copies. Returns their number and the
/// first paths.
fn skip_missing(fetcher: &Fetcher, omissions: &mut Omissions) -> anyhow::Result<(u64, Vec<String>)> {
    let mut count = 0;
    let mut paths = Vec::new();
    for wanted in fetcher.missing()? {
        let wanted = wanted?;
        let copy = wanted
            .earlier
            .and_then(|earlier| fetcher.earlier.describe(&earlier.path).ok()?);
        let copy = copy.filter(|copy| copy.version.kind == wanted.version.kind);
        let fate = if copy.is_some() {
            "keeps its earlier copy"
        } else {
            "lacks it"
        };
        match copy {
            Some(copy) => {
                let source = fetcher.earlier.place(&copy.path)?;
                fetcher.staging.adopt(wanted.version.inode, &source, copy)?;
            }
            None => fetcher.staging.forget(wanted.version.inode)?,
        }
        count += 1;
        omissions.add(&wanted.path);
        // Only the first name of a file is wanted.
        omissions.is_exhaustive &= !wanted.version.is_linked;
        if paths.len() < NAMED_MAX {
            let reason = fetcher
                .reasons
                .lock()
                .remove(&wanted.version.inode)
                .unwrap_or_default();
            let path = shown(&wanted.path);
            say_aside!("skipped {path}, so the backup {fate}: {}", printable(&reason));
            paths.push(path);
        }
    }
    if count > 0 {
        say_aside!(
            "entries skipped: {count}; the next run tries them again, and `quorumfs verify PATH` shows lost data"
        );
    }
    Ok((count, paths))
}

/// Removes the traces of this and of interrupted transfers.
pub(super) fn remove_leftovers(dir: &Path) -> anyhow::Result<()> {
    let mut leftovers = Vec::from([IN_FLIGHT, s3_list::IN_FLIGHT, STAGING].map(|name| dir.join(name)));
    for entry in dir.read_dir()? {
        let entry = entry?;
        if entry
            .file_name()
            .as_bytes()
            .starts_with(STAGING_PREFIX.as_bytes())
        {
            leftovers.push(entry.path());
        }
    }
    leftovers
        .iter()
        .try_for_each(|path: &PathBuf| remove(path).or_cannot("remove", path))
}
