//! Maintains a backup in a local directory: `files` mirrors a snapshot, and `snapshot.json` identifies that snapshot.
//!
//! An incremental stream applies only to its base snapshot. While a stream is being applied, `receiving.json` describes it. After
//! an interruption, `files` is a mix of both snapshots; only resending that snapshot, with complete files instead of deltas, can
//! finish it.

mod base;
mod metadata;
pub mod s3_list;
mod unpack;

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, bail, ensure};
use serde::{Deserialize, Serialize};

pub use base::Unusable;
pub use unpack::Removal;
use unpack::{TEXT_BYTES_MAX, Tree};

use crate::file_errors::{FileContext as _, if_exists};
use crate::output::{complain, printable};
use crate::tar_members::TarStream;

const COMPLETE: &str = "snapshot.json";
const IN_FLIGHT: &str = "receiving.json";
/// The stream formats: format 1 carries complete files, while format 2 may carry deltas against their earlier versions.
const FORMAT_WHOLE: u32 = 1;
const FORMAT_REUSING: u32 = 2;
const NO_STREAM: &str = "the input is not a stream from `quorumfs snapshot send`";

/// The first member of a stream.
#[derive(Deserialize, Serialize)]
struct Manifest {
    format: u32,
    snapshot: Identity,
    since: Option<Identity>,
    /// The directories whose contents the snapshot lacks.
    #[serde(default)]
    excluded: Vec<String>,
    /// The suffix of the staging directory's name. The receiver picks it after the snapshot was taken, so that no file in the
    /// snapshot has that name.
    #[serde(default)]
    staging: Option<u64>,
}

/// Identifies a snapshot. The time is included because names can be reused.
#[derive(PartialEq, Eq, Deserialize, Serialize, derive_more::Display)]
#[display("'{name}' (created {})", crate::local_time::shown(time))]
struct Identity {
    name: String,
    time: String,
}

fn read_manifest(file: &Path) -> anyhow::Result<Option<Manifest>> {
    let read = || match if_exists(fs::read(file))? {
        Some(text) => anyhow::Ok(serde_json::from_slice(&text)?),
        None => Ok(None),
    };
    read().or_cannot("read", file)
}

/// Returns the name of the last snapshot that was completely received into `dir`.
pub fn last_received(dir: &Path) -> anyhow::Result<Option<String>> {
    Ok(read_manifest(&dir.join(COMPLETE))?.map(|manifest| manifest.snapshot.name))
}

/// Returns the name of the snapshot whose transfer into `dir` was interrupted, if any.
pub fn interrupted(dir: &Path) -> anyhow::Result<Option<String>> {
    Ok(read_manifest(&dir.join(IN_FLIGHT))?.map(|manifest| manifest.snapshot.name))
}

/// Applies `stream` to the backup in `dir`. The result is durable when this returns.
pub fn receive(stream: impl Read, dir: &Path, removal: Removal) -> anyhow::Result<()> {
    let mut archive = TarStream::new(io::BufReader::new(stream));
    let mut members = archive.members()?;
    let first = members
        .next()
        .and_then(Result::ok)
        .filter(|first| *first.path_bytes() == *COMPLETE.as_bytes());
    let mut manifest: Manifest =
        serde_json::from_reader(first.context(NO_STREAM)?.take(TEXT_BYTES_MAX)).context(NO_STREAM)?;
    ensure!(
        [FORMAT_WHOLE, FORMAT_REUSING].contains(&manifest.format),
        "stream format {} is not supported; upgrade `quorumfs` on this machine",
        manifest.format
    );
    ensure!(
        manifest.format == FORMAT_WHOLE || removal == Removal::Last,
        "--remove-first deletes the earlier versions that this stream depends on; send it without --reuse"
    );
    let locked = begin(&mut manifest, dir).or_cannot("receive the stream into", dir)?;
    for path in &manifest.excluded {
        complain!(
            "/{} is excluded from snapshots, so its contents are not backed up",
            printable(path)
        );
    }
    let unpack = || {
        let staging = format!(".quorumfs-receiving-{}", manifest.staging.unwrap_or_default());
        let mut tree = Tree::new(dir, &staging, removal)?;
        for member in members {
            let member = member?;
            if *member.path_bytes() == *b"end" {
                return tree.finish();
            }
            tree.take(member)?;
        }
        bail!("the stream is truncated")
    };
    unpack().map_err(|error| {
        let cause = error.root_cause().downcast_ref().map(io::Error::kind);
        let is_full = matches!(cause, Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded));
        let remedy = if is_full && removal == Removal::Last {
            " (free some space first, or use --remove-first)"
        } else {
            ""
        };
        let dir = dir.display();
        error.context(format!(
            "the backup in {dir} is incomplete; send the same snapshot again to finish it{remedy}"
        ))
    })?;
    fs::rename(dir.join(IN_FLIGHT), dir.join(COMPLETE))?;
    // Drain the stream, so that the sender does not fail with a broken pipe.
    io::copy(&mut archive.into_rest(), &mut io::sink())?;
    Ok(locked.sync_all()?)
}

/// Checks that the stream applies to the backup, and records that it is in progress. Returns the locked backup directory.
fn begin(manifest: &mut Manifest, dir: &Path) -> anyhow::Result<File> {
    // Keep other users out: the backup contains setuid programs and device nodes from other machines.
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let locked = File::open(dir)?;
    locked
        .try_lock()
        .ok()
        .context("another stream is already being received there")?;
    let interrupted = read_manifest(&dir.join(IN_FLIGHT))?;
    match &interrupted {
        Some(interrupted) => ensure!(
            (&interrupted.snapshot, &interrupted.since) == (&manifest.snapshot, &manifest.since),
            "snapshot {} was only partly received; send it again first, or start over in a new directory",
            interrupted.snapshot
        ),
        None => check_base(manifest, dir)?,
    }
    ensure!(
        manifest.format == FORMAT_WHOLE || interrupted.is_none(),
        "the interrupted transfer may have replaced earlier versions of files; send the same snapshot without --reuse"
    );
    manifest.staging = interrupted.and_then(|interrupted| interrupted.staging);
    if manifest.staging.is_none() {
        manifest.staging = Some(UNIX_EPOCH.elapsed()?.as_micros().try_into()?);
        let mut note = tempfile::NamedTempFile::new_in(dir)?;
        note.write_all(&serde_json::to_vec(manifest)?)?;
        note.as_file().sync_all()?;
        note.persist(dir.join(IN_FLIGHT))?;
        locked.sync_all()?;
    }
    Ok(locked)
}

/// Checks that the stream's base snapshot is the one in `dir`.
fn check_base(manifest: &Manifest, dir: &Path) -> anyhow::Result<()> {
    match (
        read_manifest(&dir.join(COMPLETE))?.map(|has| has.snapshot),
        &manifest.since,
    ) {
        (None, None) => ensure!(
            dir.join("files").symlink_metadata().is_err(),
            "it contains `files`, which is not a backup; choose a new directory"
        ),
        (None, Some(since)) => bail!(
            "it contains no backup, and the stream has only the changes since {since}; send without --since first"
        ),
        (Some(has), since) => ensure!(
            since.as_ref() == Some(&has),
            "it contains snapshot {has}; pass that snapshot to --since, or send a full backup to a new directory"
        ),
    }
    Ok(())
}
