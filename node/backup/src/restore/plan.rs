//! Compares the selected entries with the target, and keeps the account of what becomes of each.
//!
//! Planning changes nothing, except that it opens an ordinary user's own closed directories until the plan is
//! dropped.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};

use anyhow::{Context as _, bail, ensure};
use quorumfs_api::transfer::Details;
use quorumfs_api_client::files::ATTACHMENTS;
use quorumfs_local::tree::{Directory, Draft, Entry, Place, split};

use self::Action::{Add, Replace, Update};
use self::Outcome::{Added, Equal, Failed, Kept, Own, Replaced, Skipped};
use self::State::{Done, Planned};
use super::sharing::{Origins, Space};
use super::source::Source;
use super::target::Target;
use super::{Mode, Restore, access};
use crate::connection::Progress;
use crate::digest;
use crate::local::{child, kind_of, open_own, open_up};
use crate::manifest::Record;
use crate::metadata;
use crate::omissions::{Omissions, rest_of};

pub(super) const HAS_ENTRIES: &str =
    "a directory with entries exists there; move it away first, or use --delete";

/// A selected entry has an action until the plan or the writer knows its outcome.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Planned(Action),
    Done(Outcome),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// The target has no such entry.
    Add,
    /// The target has a different entry, of any kind.
    Replace,
    /// The target has the directory, with other metadata.
    Update,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Added,
    Replaced,
    Equal,
    /// The directory keeps its own metadata, which is no failure.
    Own,
    Kept,
    Skipped,
    Failed,
}

impl State {
    /// Whether the entry has yet to be created.
    pub(super) fn is_pending(self) -> bool {
        matches!(self, Planned(Add | Replace))
    }
}

pub(super) struct Item {
    pub(super) offset: u64,
    pub(super) state: State,
    /// Whether a quota has rejected the last attempt.
    pub(super) is_over_quota: bool,
}

/// A directory of the target, with the selected entries in it that are not directories.
pub(super) struct Group {
    /// The path in the target.
    pub(super) path: Vec<u8>,
    pub(super) own: Option<Item>,
    pub(super) entries: Vec<Item>,
    /// The present metadata of a directory that will be updated, unless it is unfinished.
    pub(super) live: Option<Box<Details>>,
}

/// Why an entry that only the target has is there.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Extra {
    Unwanted,
    /// The backup has omitted it, or it is outside the selection.
    Spared,
}

pub(super) struct Plan<'a> {
    pub(super) options: &'a Restore,
    omissions: &'a Omissions,
    /// Parents come before their subdirectories.
    pub(super) groups: Vec<Group>,
    /// The missing and unfinished directories above the copy, with their metadata if the backup has it.
    pub(super) ancestors: Vec<(Vec<u8>, Option<Details>)>,
    /// The root of a new cluster, which is restored like a missing directory.
    pub(super) claims_root: bool,
    pub(super) extras: BTreeMap<Vec<u8>, Extra>,
    /// The drafts that other restores have left.
    pub(super) drafts: Vec<Vec<u8>>,
    pub(super) skipped: Vec<Vec<u8>>,
    pub(super) origins: Origins,
    pub(super) needed_bytes: u64,
    pub(super) written_bytes: u64,
    pub(super) deleted: u64,
    /// The failures that are not those of a selected entry.
    pub(super) faults: u64,
    pub(super) progress: Progress,
    /// The target's inodes with several names that stand for an inode of the backup.
    claimed: HashSet<u64>,
    /// The files of the target that stay, although they may differ from the backup.
    kept: HashSet<Vec<u8>>,
    root: Directory,
    pub(super) opened_up: HashMap<Vec<u8>, Permissions>,
}

impl<'a> Plan<'a> {
    pub(super) fn new(
        source: &Source,
        target: &Target,
        omissions: &'a Omissions,
        options: &'a Restore,
    ) -> anyhow::Result<Plan<'a>> {
        let mut plan = Plan {
            options,
            omissions,
            groups: Vec::new(),
            ancestors: Vec::new(),
            claims_root: claims_root(source, target)?,
            extras: BTreeMap::new(),
            drafts: Vec::new(),
            skipped: Vec::new(),
            origins: Origins::default(),
            needed_bytes: 0,
            written_bytes: 0,
            deleted: 0,
            faults: source.faults,
            progress: Progress::new("compared", None),
            claimed: HashSet::new(),
            kept: HashSet::new(),
            root: target.root.clone(),
            opened_up: HashMap::new(),
        };
        plan.find_ancestors(source, target)?;
        let mut space = Space::default();
        for (path, listing) in &source.listings {
            let mut group = Group {
                path: split(&target.to).0.to_vec(),
                own: None,
                entries: Vec::with_capacity(listing.entries.len()),
                live: None,
            };
            let mut inherited = None;
            if let Some(offset) = listing.own {
                group.path = target.path_of(path);
                let state = plan.plan_directory(target, &source.record(offset)?, &mut group);
                let state = state.unwrap_or_else(|error| plan.fail(target, &group.path, &error));
                group.own = Some(Item::new(offset, state));
                inherited = inherited_from(state);
            }
            let mut live = None;
            if inherited.is_none() {
                match plan.list(source, target, path, &group) {
                    Ok(found) => live = found,
                    Err(error) => {
                        inherited = Some(plan.fail(target, &group.path, &error.into()));
                        group.own.iter_mut().for_each(|own| own.state = Done(Failed));
                    }
                }
            }
            let saved = source.files.below(path).ok();
            let kept_before = plan.kept.len();
            for &offset in &listing.entries {
                let record = source.record(offset)?;
                let state = match (inherited, &live) {
                    (None, Some(live)) => plan.compare(source, target, live, &record),
                    (state, _) => Ok(state.unwrap_or(Planned(Add))),
                };
                let state = state.and_then(|state| {
                    let old = live.as_ref().filter(|_| state == Planned(Replace));
                    let old = old.map(|live| live.find(split(&target.path_of(&record.path)).1));
                    let old = old.transpose()?.flatten().map(|(_, old)| old);
                    if state.is_pending() {
                        space.add(&record, saved.as_ref(), old.as_ref(), target)?;
                    }
                    if let Some(old) = &old {
                        plan.origins.add_replaced(&record, old);
                    }
                    Ok(state)
                });
                let state =
                    state.unwrap_or_else(|error| plan.fail(target, &target.path_of(&record.path), &error));
                if inherited.is_none() && matches!(state, Done(Kept | Failed)) {
                    plan.kept.insert(target.path_of(&record.path));
                }
                group.entries.push(Item::new(offset, state));
            }
            if plan.kept.len() > kept_before {
                for item in group.entries.iter_mut().filter(|item| item.state == Planned(Add)) {
                    item.state = plan.missing(target, &target.path_of(&source.record(item.offset)?.path));
                }
            }
            plan.groups.push(group);
        }
        plan.needed_bytes = space.needed(&plan.origins);
        plan.written_bytes = space.written_bytes;
        Ok(plan)
    }

    fn find_ancestors(&mut self, source: &Source, target: &Target) -> anyhow::Result<()> {
        let mut is_excluded = false;
        for path in target.ancestors() {
            let saved = target.saved_ancestor(source, path);
            is_excluded |= target.is_excluded(path);
            let is_ours = match (target.root.find(path)?, &saved) {
                (None, _) => true,
                (Some((_, found)), _) if !found.is_dir() => {
                    bail!(
                        "{} is not a directory; move it away, or choose another target",
                        target.shown(path)
                    )
                }
                (Some((place, _)), Some(saved)) => {
                    (path.is_empty() && self.claims_root) || is_unfinished(&place, saved)?
                }
                (Some(_), None) => false,
            };
            if is_ours {
                if saved.is_none() {
                    self.progress.warn(&format!(
                        "{} is not in the backup, so it is created with the mode 0700; open it if others need it",
                        target.shown(path)
                    ));
                }
                self.ancestors.push((path.to_vec(), saved));
            }
        }
        if is_excluded && let Some((place, _)) = target.root.find(&target.to)? {
            let saved = source.directory(&source.top);
            ensure!(
                saved.is_some_and(|saved| is_unfinished(&place, &saved).unwrap_or(false)),
                "{} is in a directory that is excluded from snapshots, so nothing could bring it back; restore to a new path with --to",
                target.shown(&target.to)
            );
        }
        Ok(())
    }

    /// Names a failure.
    pub(super) fn fail(&self, target: &Target, path: &[u8], error: &anyhow::Error) -> State {
        self.progress.warn(&format!("{}: {error:#}", target.shown(path)));
        Done(Failed)
    }

    fn group(&self, path: &[u8]) -> Option<&Group> {
        let index = self.groups.binary_search_by(|group| group.path[..].cmp(path));
        self.groups.get(index.ok()?)
    }

    fn plan_directory(
        &mut self,
        target: &Target,
        record: &Record,
        group: &mut Group,
    ) -> anyhow::Result<State> {
        let path = &group.path;
        let parent = self.group(split(path).0).and_then(|parent| parent.own.as_ref());
        match parent.and_then(|parent| inherited_from(parent.state)) {
            // The attachments of volumes count as excluded even before they exist.
            None | Some(Planned(Add)) if target.is_excluded(path) => return Ok(self.skip(target, path)),
            Some(state) => return Ok(state),
            None => {}
        }
        let Some((place, found)) = target.root.find(path)? else {
            return Ok(self.missing(target, path));
        };
        if !found.is_dir() {
            return Ok(self.differs(target, path));
        }
        let entry = Entry::open(&place)?;
        let live = metadata::read(&entry)?;
        let is_same = metadata::is_at(
            &Details {
                mtime: live.mtime,
                ..access::keeping_block(&record.details, &live)
            },
            &entry,
        )?;
        if self.options.mode == Mode::Write
            && let Some(permissions) = open_up(&place, &found)?
        {
            self.opened_up.insert(path.clone(), permissions);
        }
        let is_unfinished = !is_same && access::is_unfinished(&live, &record.details);
        if is_unfinished || (path.is_empty() && self.claims_root) {
            return Ok(Planned(Update));
        }
        if is_same {
            return Ok(Done(Equal));
        }
        if self.options.overwrite {
            group.live = Some(Box::new(live));
            return Ok(Planned(Update));
        }
        let risk = if access::is_wider(&live, &record.details) {
            ", and may admit more users than in the backup"
        } else {
            ""
        };
        self.progress.warn(&format!(
            "{}: the existing directory keeps its owner, mode and attributes{risk}; --overwrite restores them",
            target.shown(path)
        ));
        Ok(Done(Own))
    }

    fn skip(&mut self, target: &Target, path: &[u8]) -> State {
        let reason = if path == ATTACHMENTS.as_bytes() {
            "has none of your files: it only records which worker uses a volume"
        } else {
            "is excluded from snapshots, so nothing could bring back what a restore replaces; use --to for a copy"
        };
        self.progress
            .warn(&format!("skipped {}, which {reason}", target.shown(path)));
        self.skipped.push(path.to_vec());
        Done(Skipped)
    }

    /// Adds a missing entry, unless it is named `X-*` or `X.*` after a kept file `X`. SQLite
    /// would apply an old `-wal` or `-journal` to the newer database.
    fn missing(&self, target: &Target, path: &[u8]) -> State {
        let mut ends = path.len() - split(path).1.len()..path.len();
        let Some(end) = ends.find(|end| b"-.".contains(&path[*end]) && self.kept.contains(&path[..*end]))
        else {
            return Planned(Add);
        };
        self.progress.warn(&format!(
            "{}: not added, because it may be an outdated log of {}, which stays; if it is not, restore it alone with --only",
            target.shown(path),
            target.shown(&path[..end])
        ));
        Done(Kept)
    }

    fn differs(&self, target: &Target, path: &[u8]) -> State {
        if self.options.overwrite {
            return Planned(Replace);
        }
        self.progress.warn(&format!(
            "{}: a different entry exists there, or cannot be read; --overwrite replaces it",
            target.shown(path)
        ));
        Done(Kept)
    }

    /// Opens the directory of `group`, which is `path` in the backup, and notes its extra entries.
    fn list(
        &mut self,
        source: &Source,
        target: &Target,
        path: &[u8],
        group: &Group,
    ) -> io::Result<Option<Directory>> {
        if target.root.find(&group.path)?.is_none() {
            return Ok(None);
        }
        let live = target.root.below(&group.path)?;
        let is_selected = group.own.is_some();
        // A file can be restored into a directory that this user cannot list.
        let names = live
            .names()
            .or_else(|error| if is_selected { Err(error) } else { Ok(Vec::new()) })?;
        for name in names {
            let saved = child(path, &name);
            let extra = child(&group.path, &name);
            if source.contains(&saved) || extra == target.to {
                continue;
            }
            if Draft::is_name(&name) {
                self.drafts.push(extra);
            } else if is_selected {
                let is_socket = live
                    .find(&name)?
                    .is_some_and(|(_, found)| found.file_type().is_socket());
                let is_spared = is_socket || self.is_omitted(&saved) || target.is_excluded(&extra);
                self.extras
                    .insert(extra, if is_spared { Extra::Spared } else { Extra::Unwanted });
            } else if source.files.find(&saved).is_ok_and(|found| found.is_none()) {
                self.extras.insert(extra, Extra::Spared);
            }
        }
        Ok(Some(live))
    }

    /// Whether the backup cannot tell what was at its `path`.
    fn is_omitted(&self, path: &[u8]) -> bool {
        let excluded = self.omissions.excluded.iter().map(|excluded| &excluded.path);
        let mut omitted = excluded.chain(&self.omissions.paths);
        omitted.any(|omitted| rest_of(path, omitted).is_some())
    }

    /// Compares `record`, which is not a directory, with the entry of its name in `live`.
    pub(super) fn compare(
        &mut self,
        source: &Source,
        target: &Target,
        live: &Directory,
        record: &Record,
    ) -> anyhow::Result<State> {
        let path = target.path_of(&record.path);
        let Some((place, found)) = live.find(split(&path).1)? else {
            return Ok(Planned(Add));
        };
        if found.is_dir() && target.is_excluded(&path) {
            return Ok(self.skip(target, &path));
        }
        if found.is_dir() && self.options.overwrite && place.read_dir()?.next().is_some() {
            ensure!(self.options.delete, HAS_ENTRIES);
            self.extras.insert(path.clone(), Extra::Unwanted);
        }
        let link = self.origins.link_for(record).map(|origin| origin.is(&found));
        if link == Some(true) {
            return Ok(Done(Equal));
        }
        let entry = Entry::open(&place)?;
        if !self.has_content(source, record, &place, &entry)? {
            return Ok(self.differs(target, &path));
        }
        let is_exact = metadata::is_at(&record.details, &entry)?
            && link.is_none()
            && (found.nlink() == 1 || self.claimed.insert(found.ino()));
        if is_exact {
            self.origins.add(record, &path, &found);
        } else {
            self.origins.add_data(record, &path, &found);
        }
        Ok(if is_exact || !self.options.overwrite {
            Done(Equal)
        } else {
            Planned(Replace)
        })
    }

    fn has_content(
        &self,
        source: &Source,
        record: &Record,
        place: &Place,
        entry: &Entry,
    ) -> anyhow::Result<bool> {
        let found = entry.file().metadata()?;
        if kind_of(&found) != record.version.kind {
            return Ok(false);
        }
        if !found.is_file() {
            let live = metadata::read(entry)?;
            let is_device = found.file_type().is_char_device() || found.file_type().is_block_device();
            return Ok(
                live.target == record.details.target && (!is_device || live.device == record.details.device)
            );
        }
        if found.len() != record.version.size {
            return Ok(false);
        }
        let saved = match record.digest {
            Some(digest) => digest,
            None => {
                let file = source
                    .files
                    .place(&record.path)
                    .and_then(|place| open_own(&place));
                file.and_then(|file| digest::of_file(&file))
                    .context("cannot read it in the backup")?
            }
        };
        let file = match File::open(entry.path()) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => open_own(place),
            opened => opened,
        };
        let live = file.and_then(|file| {
            digest::while_reading(&file, |_, block| {
                self.progress.add(block.len() as u64);
                Ok(())
            })
        });
        self.progress.add(0);
        Ok(live.is_ok_and(|live| live == saved))
    }

    pub(super) fn items(&self) -> impl Iterator<Item = &Item> {
        self.groups
            .iter()
            .flat_map(|group| group.own.iter().chain(&group.entries))
    }

    /// Whether `--delete` applies. It must not remove what may be the only good copy of a missing file, or
    /// the log of a database that stays.
    pub(super) fn may_delete(&self) -> bool {
        self.options.delete && !self.items().any(|item| matches!(item.state, Done(Kept | Failed)))
    }

    pub(super) fn unwanted(&self) -> impl Iterator<Item = &Vec<u8>> {
        let unwanted = self.extras.iter().filter(|(_, extra)| **extra == Extra::Unwanted);
        unwanted.map(|(path, _)| path)
    }

    pub(super) fn replaces_anything(&self) -> bool {
        let is_updated = self.groups.iter().any(|group| group.live.is_some());
        is_updated
            || self.items().any(|item| item.state == Planned(Replace))
            || (self.may_delete() && self.unwanted().next().is_some())
    }

    pub(super) fn changes_anything(&self) -> bool {
        self.replaces_anything() || self.items().any(|item| item.state == Planned(Add))
    }
}

impl Drop for Plan<'_> {
    fn drop(&mut self) {
        let opened_up = BTreeMap::from_iter(self.opened_up.drain());
        for (path, permissions) in opened_up.into_iter().rev() {
            if let Ok(directory) = self.root.below(&path) {
                let _ = fs::set_permissions(directory.entry().path(), permissions);
            }
        }
    }
}

impl Item {
    fn new(offset: u64, state: State) -> Item {
        Item {
            offset,
            state,
            is_over_quota: false,
        }
    }
}

/// Returns the state of everything in a directory with the `state`, unless each entry must be compared.
fn inherited_from(state: State) -> Option<State> {
    match state {
        Planned(Add | Replace) => Some(Planned(Add)),
        Done(Kept | Skipped | Failed) => Some(state),
        Planned(Update) | Done(Added | Replaced | Equal | Own) => None,
    }
}

fn is_unfinished(place: &Place, saved: &Details) -> io::Result<bool> {
    Ok(access::is_unfinished(
        &metadata::read(&Entry::open(place)?)?,
        saved,
    ))
}

/// Whether the target is a cluster whose root is empty and open, so that its permissions protect nothing, and
/// the saved root is selected or protects the selection.
fn claims_root(source: &Source, target: &Target) -> io::Result<bool> {
    let Some(saved) = target.saved_ancestor(source, b"") else {
        return Ok(false);
    };
    let root = target.root.entry();
    let open = Details {
        mode: 0o755,
        ..Details::default()
    };
    let is_needed = target.to.is_empty() || access::is_wider(&open, &saved);
    Ok(is_needed
        && !access::is_wider(&open, &metadata::read(root)?)
        && root.path().read_dir()?.next().is_none())
}
