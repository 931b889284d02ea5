//! What a restore may and must do, decided from the trees before and after it and from its output.
//!
//! All paths are relative to the root of the target: the cluster, or the directory of the local targets.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::model::{Data, Entry, READ, SEARCH, Tree, USERS, is_public};

/// The rule that a result breaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// After exit 0, every selected entry has the right data, or is in an excluded directory that was named.
    FalseSuccess,
    /// Live data that is gone is in a snapshot.
    Lost,
    /// Nobody gains access that neither the backup nor the earlier state gave.
    Wider,
    /// Entries that the options do not cover stay as they were.
    Touched,
    /// A restore that nothing hinders succeeds.
    Failed,
    /// Restored entries have the metadata, holes and hard links of the backup.
    Inexact,
    /// `--delete` leaves no extra entry.
    Extra,
    /// A dry run changes nothing.
    DryRun,
    /// The summary accounts for every entry.
    Counts,
    /// A backup run succeeds, also beside a restore.
    Night,
    /// Existing directories keep their settings, and new ones get those of the backup.
    Settings,
    /// No file becomes public that was private in the backup.
    Public,
    /// No log of the backup is written beside a database that stays.
    OldLog,
    /// A file that is locked or open for writing stays, and only such a file stops the restore.
    InUse,
    /// The cluster reports a restore from its beginning to its success, and no generation that was taken
    /// meanwhile counts as complete.
    Unfinished,
    /// A disk that is full or refuses owners gets only complete files, and all of them once it has space.
    PoorDisk,
}

pub type Checked<T = ()> = Result<T, (Rule, String)>;

macro_rules! require {
    ($holds:expr, $rule:ident, $($text:tt)+) => {
        let holds: bool = $holds;
        if !holds {
            return Err((Rule::$rule, format!($($text)+)));
        }
    };
}
pub(super) use require;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    pub tree: Tree,
    pub exclusions: BTreeSet<PathBuf>,
    /// The limits of bytes and inodes.
    pub quotas: BTreeMap<PathBuf, (u64, u64)>,
    pub snapshots: BTreeSet<String>,
    /// The buckets that anybody can read.
    pub public: BTreeSet<PathBuf>,
    /// The directory of each mount token, and whether it still exists.
    pub tokens: BTreeMap<String, (PathBuf, bool)>,
    pub snapshot_settings: Value,
}

impl State {
    fn settings_of(&self, path: &Path) -> (Option<&(u64, u64)>, bool, bool) {
        (
            self.quotas.get(path),
            self.exclusions.contains(path),
            self.public.contains(path),
        )
    }

    /// Returns the data of the file `path` if anybody can read it.
    fn served(&self, path: &Path) -> Option<&[u8]> {
        let file = self.tree.get(path).filter(|file| file.mode & READ != 0)?;
        file.data
            .tag()
            .filter(|_| is_public(&self.tree, &self.public, path.parent().expect("a file")))
    }

    fn is_excluded(&self, path: &Path) -> bool {
        self.exclusions.iter().any(|top| path.starts_with(top))
    }
}

/// Returns upper bounds of the bytes and inodes that count towards a quota on `top`.
pub fn usage(tree: &Tree, top: &Path) -> (u64, u64) {
    let below = tree.iter().filter(|(path, _)| path.starts_with(top));
    below.fold((0, 0), |(bytes, inodes), (_, entry)| match &entry.data {
        Data::File(data) => (bytes + data.len().next_multiple_of(4096) as u64, inodes + 1),
        _ => (bytes + 4096, inodes + 1),
    })
}

/// One restore, and what the model expects of it.
#[derive(Clone, Debug)]
pub struct Request {
    pub arguments: Vec<String>,
    /// The directory of the generation's files, and the selected part in it.
    pub source: PathBuf,
    pub is_local: bool,
    pub to: PathBuf,
    /// The selected entries, at their destinations.
    pub selected: Tree,
    /// The backup's directories above the selection, at the ancestors of `to` that they correspond to.
    pub ancestors: Tree,
    pub is_in_place: bool,
    /// The destinations of the directories that were excluded when the generation was made.
    pub omitted: Vec<PathBuf>,
    /// The cluster when the generation was made, and the selected path in it.
    pub then: State,
    pub original: PathBuf,
    /// Whether the generation was taken during a restore that overlaps the selection.
    pub is_half_restored: bool,
    pub overwrite: bool,
    pub delete: bool,
    pub dry_run: bool,
}

impl Request {
    /// Returns the path from which the selected entry `path` was backed up.
    fn origin_of(&self, path: &Path) -> PathBuf {
        super::model::join(
            &self.original,
            path.strip_prefix(&self.to).expect("it is selected"),
        )
    }

    /// Whether the directory of the selected entry `path`, or that directory itself, was public.
    fn was_public(&self, path: &Path) -> bool {
        let origin = self.origin_of(path);
        let is_directory = self.selected[path].is_directory();
        let directory = origin.ancestors().nth(usize::from(!is_directory));
        is_public(
            &self.then.tree,
            &self.then.public,
            directory.expect("a file has a parent"),
        )
    }

    /// Whether the restore may replace or remove the entry at `path`.
    fn may_replace(&self, path: &Path) -> bool {
        let is_extra = path.starts_with(&self.to) && !self.omitted.iter().any(|top| path.starts_with(top));
        self.overwrite && (self.selected.contains_key(path) || (self.delete && is_extra))
    }
}

/// How a command ended.
#[derive(Debug)]
pub struct Ended {
    /// `None` after a signal.
    pub code: Option<i32>,
    pub summary: Value,
    pub stderr: String,
}

impl Ended {
    /// Messages escape odd names in a way that the design leaves open.
    fn names(&self, path: &Path) -> bool {
        let plain = path.to_str().filter(|text| {
            text.bytes()
                .all(|byte| byte.is_ascii_alphabetic() || byte == b'/')
        });
        self.stderr.contains(plain.unwrap_or("exclu"))
    }
}

/// The target before and after one or several restores.
pub struct Change<'a> {
    pub before: &'a State,
    pub after: &'a State,
    pub requests: &'a [&'a Request],
}

impl Change<'_> {
    /// Checks the rules that hold however the restores ended. `is_saved` searches the snapshots.
    pub fn is_harmless(&self, is_saved: &dyn Fn(&Path, &Data) -> bool) -> Checked {
        if self.requests.iter().all(|request| request.dry_run) {
            require!(
                self.before.tree == self.after.tree,
                DryRun,
                "the tree has changed"
            );
            require!(
                self.before.exclusions == self.after.exclusions
                    && self.before.quotas == self.after.quotas
                    && self.before.public == self.after.public
                    && self.before.tokens == self.after.tokens,
                DryRun,
                "the settings have changed"
            );
        }
        let replaceable = |path: &Path| {
            self.requests
                .iter()
                .any(|request| !request.dry_run && request.may_replace(path))
                && !self.before.is_excluded(path)
        };
        for (path, old) in &self.before.tree {
            let new = self.after.tree.get(path);
            let Some(new) = new.filter(|new| new.data == old.data) else {
                let is_safe = self.requests[0].is_local || old.is_directory() || is_saved(path, &old.data);
                require!(is_safe, Lost, "{path:?} had {old:?}, which is in no snapshot");
                require!(replaceable(path), Touched, "{path:?} was {old:?}, and is {new:?}");
                continue;
            };
            let mut names = self
                .before
                .tree
                .iter()
                .filter(|(_, other)| other.inode == old.inode);
            if new.has_metadata_of(old) || names.any(|(name, _)| replaceable(name)) {
                continue;
            }
            let is_target = self.requests.iter().any(|request| request.to == *path);
            let is_empty = usage(&self.before.tree, path).1 == 1;
            let is_wider = |right| {
                USERS
                    .iter()
                    .any(|user| new.grants(*user, right) && !old.grants(*user, right))
            };
            require!(
                old.is_directory() && is_target && is_empty && ![1, 2, 4].into_iter().any(is_wider),
                Touched,
                "{path:?} was {old:?}, and is {new:?}"
            );
        }
        self.keeps_settings()?;
        self.publishes_nothing()?;
        self.writes_no_old_log()?;
        self.is_never_wider()
    }

    fn keeps_settings(&self) -> Checked {
        for (path, old) in &self.before.tree {
            let [before, after] = [self.before, self.after].map(|state| state.settings_of(path));
            require!(
                before == after || self.after.tree.get(path).is_none_or(|new| new.inode != old.inode),
                Settings,
                "the quota, exclusion and publicity of {path:?} were {before:?}, and are {after:?}"
            );
        }
        require!(
            self.before.snapshot_settings == self.after.snapshot_settings || self.before.tree.len() == 1,
            Settings,
            "the snapshot settings have changed"
        );
        Ok(())
    }

    fn publishes_nothing(&self) -> Checked {
        for path in self.after.tree.keys() {
            let served = self.after.served(path);
            let was_public =
                |request: &&Request| request.selected.contains_key(path) && request.was_public(path);
            require!(
                served.is_none()
                    || served == self.before.served(path)
                    || self.requests.iter().any(was_public),
                Public,
                "anybody can read {path:?}"
            );
        }
        Ok(())
    }

    fn writes_no_old_log(&self) -> Checked {
        let [request] = self.requests else {
            return Ok(());
        };
        let data = |tree: &Tree, path: &Path| {
            tree.get(path)
                .map(|entry| entry.data.clone())
                .filter(|data| data.tag().is_some())
        };
        for log in request.selected.keys().filter(|path| path.ends_with("aa-wal")) {
            let trees = [&self.before.tree, &self.after.tree, &request.selected];
            let [old, new, wanted] = trees.map(|tree| data(tree, &log.with_file_name("aa")));
            let stays = old.is_some() && wanted.is_some() && new == old && new != wanted;
            let [old, new, wanted] = trees.map(|tree| data(tree, log));
            require!(
                !stays || new == old || wanted.is_none() || new != wanted,
                OldLog,
                "{log:?} was written"
            );
        }
        Ok(())
    }

    /// Checks a restore during which the file `held` was in use. Returns whether that has stopped it.
    pub fn spares(&self, held: &Path, request: &Request, ended: &Ended) -> Checked<bool> {
        let old = &self.before.tree[held];
        let new = self.after.tree.get(held);
        require!(
            new.is_some_and(|new| (new.inode, &new.data) == (old.inode, &old.data)),
            InUse,
            "{held:?} is {new:?}"
        );
        let is_refused = ended.stderr.contains("locked or open for writing");
        let mut names = self
            .before
            .tree
            .iter()
            .filter(|(_, other)| other.inode == old.inode);
        let is_due = names.any(|(name, _)| name.ancestors().any(|step| request.may_replace(step)));
        require!(
            !is_refused || (is_due && ended.code == Some(1) && self.before.tree == self.after.tree),
            InUse,
            "it was refused with {:?}",
            ended.code
        );
        Ok(is_refused)
    }

    /// Each step of the way to a file needs a precedent of its own. The whole way cannot have one: a restored
    /// file may lie in a directory that keeps its mode, and an extra file in one that gets the backup's.
    fn is_never_wider(&self) -> Checked {
        let restored = || self.requests.iter().filter(|request| !request.dry_run);
        for (path, file) in &self.after.tree {
            let Some(tag) = file.data.tag() else { continue };
            let way = || path.ancestors().skip(1);
            for user in USERS {
                if !file.grants(user, READ) || !way().all(|step| self.after.tree[step].grants(user, SEARCH)) {
                    continue;
                }
                let backed_up = restored().flat_map(|request| request.selected.values());
                let mut known = self.before.tree.values().chain(backed_up);
                require!(
                    known.any(|known| known.data.tag() == Some(tag) && known.grants(user, READ)),
                    Wider,
                    "user {user} can read {path:?}, which is {file:?}"
                );
                for step in way() {
                    let backed_up = restored().flat_map(|request| [&request.selected, &request.ancestors]);
                    let mut known = backed_up
                        .chain([&self.before.tree])
                        .filter_map(|tree| tree.get(step));
                    require!(
                        known.any(|known| known.is_directory() && known.grants(user, SEARCH)),
                        Wider,
                        "user {user} can read {path:?}, because {step:?} is {:?}",
                        self.after.tree[step]
                    );
                }
            }
        }
        Ok(())
    }

    /// Checks what exit 0 and the summary claim. `rival` ran at the same time, and may have written last.
    pub fn is_honest(&self, request: &Request, ended: &Ended, rival: Option<&Request>) -> Checked {
        require!(
            ended.code != Some(0) || !request.is_half_restored,
            Unfinished,
            "the generation is half restored"
        );
        if ended.code == Some(0) && !request.dry_run {
            for (path, wanted) in &request.selected {
                let found = self.after.tree.get(path).map(|found| &found.data);
                let mut exclusions = self.before.exclusions.union(&self.after.exclusions);
                let is_rivals = rival.is_some_and(|rival| {
                    !rival.dry_run
                        && path.ancestors().any(|step| rival.may_replace(step))
                        && found == rival.selected.get(path).map(|entry| &entry.data)
                });
                require!(
                    found == Some(&wanted.data)
                        || is_rivals
                        || exclusions.any(|top| path.starts_with(top) && ended.names(top)),
                    FalseSuccess,
                    "{path:?} should be {:?}, but is {found:?}",
                    wanted.data
                );
            }
        }
        if ended.code != Some(0) && ended.summary.is_null() {
            return Ok(());
        }
        let summary = &ended.summary;
        let counts =
            ["restored", "equal", "kept", "skipped", "failed"].map(|name| summary["entries"][name].as_u64());
        let selected = request.selected.len() as u64;
        require!(
            counts.into_iter().sum::<Option<u64>>() == Some(selected),
            Counts,
            "{selected} entries are selected"
        );
        // A directory that keeps its own permissions is no failure.
        let [.., failed] = counts.map(Option::unwrap_or_default);
        let total = summary["failed"].as_u64();
        require!(total >= Some(failed), Counts, "`failed` is too small");
        require!(
            ended.code != Some(0) || total == Some(0),
            Counts,
            "exit 0 with failures"
        );
        Ok(())
    }

    /// Checks a restore that nothing has disturbed. It began in the state `start`, which differs from
    /// `before` if it repeats an interrupted one.
    pub fn is_complete(&self, request: &Request, ended: &Ended, start: &State) -> Checked {
        let is_file = |path: &Path| start.tree.get(path).is_some_and(|found| !found.is_directory());
        if request.to.ancestors().skip(1).any(is_file)
            || start.is_excluded(&request.to)
            || request.is_half_restored
        {
            return Ok(());
        }
        let is_spared = |path: &Path| {
            start.exclusions.iter().any(|top| top.starts_with(path))
                || start.is_excluded(path)
                || !request.may_replace(path)
        };
        let is_hindered = |path: &Path, wanted: &Entry| match start.tree.get(path) {
            Some(found) if found.data != wanted.data => {
                let mut below = start.tree.keys().filter(|below| below.starts_with(path));
                below.any(|below| is_spared(below))
            }
            _ => false,
        };
        let mut due = request.selected.clone();
        due.retain(|path, _| !start.is_excluded(path));
        let mut hindered = Vec::from_iter(
            due.iter()
                .filter(|(path, wanted)| is_hindered(path, wanted))
                .map(|(path, _)| path.clone()),
        );
        let logs = hindered.iter().filter(|path| path.ends_with("aa"));
        hindered.extend(Vec::from_iter(logs.map(|path| path.with_file_name("aa-wal"))));
        let is_withheld = |path: &&PathBuf| {
            start.public.iter().any(|bucket| path.starts_with(bucket)) && !request.was_public(path)
        };
        hindered.extend(Vec::from_iter(due.keys().filter(is_withheld).cloned()));
        // An entry that stays prevents all deletions, and so whatever needs their names or their quota.
        let is_in_the_way =
            |path: &Path, wanted: &Entry| !wanted.is_directory() && usage(&start.tree, path).1 > 1;
        let keeps_extras = !hindered.is_empty() && ended.code != Some(0);
        if keeps_extras {
            let blocked = due.iter().filter(|(path, wanted)| is_in_the_way(path, wanted));
            let blocked = Vec::from_iter(blocked.map(|(path, _)| path.clone()));
            hindered.extend(
                blocked
                    .iter()
                    .filter(|path| path.ends_with("aa"))
                    .map(|path| path.with_file_name("aa-wal")),
            );
            hindered.extend(blocked);
        }
        due.retain(|path, _| !hindered.iter().any(|top| path.starts_with(top)));

        let mut result = start.tree.clone();
        result.retain(|path, _| keeps_extras || is_spared(path));
        result.extend(due.clone());
        for step in request.to.ancestors().skip(1) {
            result
                .entry(step.into())
                .or_insert_with(|| start.tree[Path::new("")].clone());
        }
        // One folder's quota must not end the others.
        let mut fits = true;
        for (top, limits) in &start.quotas {
            let (bytes, inodes) = usage(&result, top);
            if bytes > limits.0 || inodes > limits.1 {
                fits &= !top.starts_with(&request.to) && !request.to.starts_with(top);
                due.retain(|path, _| !path.starts_with(top));
            }
        }
        let closed = BTreeSet::from_iter(
            due.keys()
                .filter(|path| Self::may_stay_closed(request, path, start, self.after))
                .cloned(),
        );
        require!(
            ended.code == Some(0)
                || (ended.code == Some(1) && (!fits || !hindered.is_empty() || !closed.is_empty()))
                || (!fits && due.is_empty()),
            Failed,
            "it ended with {:?}",
            ended.code
        );
        if request.dry_run {
            require!(
                start.snapshots == self.after.snapshots,
                DryRun,
                "the snapshots have changed"
            );
            return Ok(());
        }
        due.retain(|path, _| !closed.contains(path));
        self.is_exact(request, &due)?;
        if ended.code != Some(0) {
            return Ok(());
        }
        for (path, made) in self
            .after
            .tree
            .iter()
            .filter(|(path, _)| !request.selected.contains_key(*path))
        {
            if start.tree.contains_key(path) && !request.to.starts_with(path) {
                require!(is_spared(path), Extra, "{path:?} is still there");
            } else if !self.before.tree.contains_key(path) {
                require!(request.to.starts_with(path), Extra, "{path:?} was left behind");
                let known = request.ancestors.get(path);
                let is_private = made.mode & 0o777 == 0o700 && (known.is_none() || !request.is_in_place);
                require!(
                    is_private || known.is_some_and(|known| known.access() == made.access()),
                    Inexact,
                    "the ancestor {path:?} is {made:?}, and in the backup {known:?}"
                );
            }
        }
        self.has_settings(request, &ended.summary)?;
        self.is_counted(request, &ended.summary, start)
    }

    /// Checks the settings of the directories that a successful restore has created, in any of its attempts.
    fn has_settings(&self, request: &Request, summary: &Value) -> Checked {
        let is_new = |path: &Path| {
            let [old, new] = [self.before, self.after]
                .map(|state| state.tree.get(path).filter(|found| found.is_directory()));
            !request.is_local && old.is_none() && new.is_some() && request.selected.contains_key(path)
        };
        let named = summary["kept_settings"].to_string();
        for path in request.selected.keys().filter(|path| is_new(path)) {
            let saved @ (quota, is_excluded, is_public) = request.then.settings_of(&request.origin_of(path));
            let found = self.after.settings_of(path);
            let should_be_public = is_public && request.is_in_place;
            require!(
                (quota.is_none() || found.0 == quota)
                    && (found.1 == is_excluded || self.after.is_excluded(path.parent().expect("it is new")))
                    && (found.2 == should_be_public || (should_be_public && named.contains("public access"))),
                Settings,
                "{path:?} has {found:?}, and in the backup {saved:?}"
            );
        }
        for (name, (path, exists)) in &self.after.tokens {
            let had_it = request.then.tokens.get(name) == Some(&(path.clone(), true));
            require!(
                *exists || !request.is_in_place || !is_new(path) || (!had_it && named.contains(name)),
                Settings,
                "the token {name} of {path:?} has no directory"
            );
        }
        Ok(())
    }

    /// Whether the directory `path` may keep permissions that protect entries which are not from the backup.
    fn may_stay_closed(request: &Request, path: &Path, start: &State, after: &State) -> bool {
        let (Some(old), Some(new)) = (start.tree.get(path), after.tree.get(path)) else {
            return false;
        };
        let is_open = old.mode & 0o055 == 0o055 && USERS.iter().all(|user| old.grants(*user, SEARCH));
        let is_foreign = |(below, found): (&PathBuf, &Entry)| {
            let is_restored = request
                .selected
                .get(below)
                .is_some_and(|wanted| wanted.data == found.data);
            below != path && below.starts_with(path) && (!is_restored || start.is_excluded(below))
        };
        request.overwrite
            && old.is_directory()
            && !is_open
            && new.has_metadata_of(old)
            && old.access() != request.selected[path].access()
            && after.tree.iter().any(is_foreign)
    }

    fn is_exact(&self, request: &Request, due: &Tree) -> Checked {
        // No hard link can cross a quota, an exclusion or the directory of a mount token.
        let boundaries = |path: &Path| {
            let states = [self.before, self.after].into_iter();
            let all = states.flat_map(|state| {
                let scopes = state.tokens.values().map(|(path, _)| path);
                state.quotas.keys().chain(&state.exclusions).chain(scopes)
            });
            Vec::from_iter(all.filter(|top| path.starts_with(top)))
        };
        let is_written = |path: &Path| request.overwrite || !self.before.tree.contains_key(path);
        for (path, wanted) in due {
            let found = self.after.tree.get(path);
            let Some(found) = found.filter(|found| found.data == wanted.data) else {
                return Err((
                    Rule::Failed,
                    format!("{path:?} should be {wanted:?}, but is {found:?}"),
                ));
            };
            let names = || {
                request
                    .selected
                    .iter()
                    .filter(|(_, other)| other.inode == wanted.inode)
            };
            if !names().all(|(name, _)| is_written(name)) {
                continue;
            }
            let had_data = self.before.tree.values().any(|old| old.data == wanted.data);
            let has_dense_twin = request
                .selected
                .values()
                .any(|twin| twin.data == wanted.data && !twin.is_sparse);
            require!(
                found.has_metadata_of(wanted)
                    && found.mtime == wanted.mtime
                    && (found.is_sparse || had_data || has_dense_twin || !wanted.is_sparse),
                Inexact,
                "{path:?} should be {wanted:?}, but is {found:?} (sparse: {})",
                found.is_sparse
            );
            // A copy that was carried forward may or may not share its inode with a current file.
            for (name, other) in due
                .iter()
                .filter(|(name, other)| is_written(name) && other.inode.0 == wanted.inode.0)
            {
                let is_linked = self
                    .after
                    .tree
                    .get(name)
                    .is_some_and(|other| other.inode == found.inode);
                let is_apart = names().any(|(name, _)| boundaries(name) != boundaries(path));
                require!(
                    is_linked == (other.inode == wanted.inode) || (!is_linked && is_apart),
                    Inexact,
                    "{path:?} and {name:?} are linked: {is_linked}"
                );
            }
        }
        Ok(())
    }

    fn is_counted(&self, request: &Request, summary: &Value, start: &State) -> Checked {
        let count = |value: &Value| value.as_u64().unwrap_or_default() as usize;
        let entries = &summary["entries"];
        let (skipped, due): (Vec<_>, Vec<_>) = request
            .selected
            .iter()
            .partition(|(path, _)| start.is_excluded(path));
        let files = due.iter().filter(|(_, entry)| !entry.is_directory()).count();
        let differs = |path: &Path, entry: &Entry, tree: &Tree| {
            tree.get(path).is_none_or(|other| other.data != entry.data)
        };
        let written = due
            .iter()
            .filter(|(path, entry)| differs(path, entry, &start.tree))
            .count();
        require!(
            count(&entries["restored"]) >= written,
            Counts,
            "{written} entries were written"
        );
        require!(
            count(&entries["skipped"]) <= skipped.len()
                && (files..=files + skipped.len()).contains(&count(&summary["files"])),
            Counts,
            "{files} files are due, and {} entries excluded",
            skipped.len()
        );
        let gone = start
            .tree
            .keys()
            .filter(|path| !self.after.tree.contains_key(*path))
            .count();
        require!(
            !request.delete || (count(&summary["deleted"]) == 0) == (gone == 0) || written > 0,
            Counts,
            "{gone} entries were deleted"
        );
        let has_replaced = self
            .before
            .tree
            .iter()
            .any(|(path, old)| start.tree.get(path) == Some(old) && differs(path, old, &self.after.tree));
        let snapshot = summary["snapshot"].as_str();
        require!(
            snapshot.map_or(request.is_local || !has_replaced, |name| self
                .after
                .snapshots
                .contains(name)),
            Counts,
            "the snapshots are {:?}",
            self.after.snapshots
        );
        Ok(())
    }
}
