//! Creates and removes numbered names in one directory, and checks its lookups, listings and size (P1, P5).
//!
//! A name is created once, and removed at most once, by the same mount. A call must see every change that has
//! returned before it began, or that an earlier call has seen. Each mount makes one call at a time here.

use std::time::Duration;

use parking_lot::Mutex;
use quorumfs_proto::FsError;
use rand::{random_bool, random_range};

use super::change::{Change, Look, excuse_rejection};
use crate::files::{Mount, Outcome};

/// A creation or removal.
#[derive(Debug)]
struct Event {
    change: Change,
    /// When another mount first saw its effect, which proves that it is committed.
    seen: Option<Duration>,
}

impl Event {
    fn begin(mount: &Mount) -> Event {
        Event {
            change: Change::begin(mount),
            seen: None,
        }
    }

    fn precedes(&self, look: &Look) -> bool {
        self.change.precedes(look.began) || self.seen.is_some_and(|seen| seen < look.began)
    }

    fn note_seen(&mut self, look: &Look) {
        if look.mount != self.change.mount {
            self.seen.get_or_insert(look.returned);
        }
    }
}

#[derive(Debug)]
struct Entry {
    creation: Event,
    removal: Option<Event>,
}

impl Entry {
    fn must_exist(&self, look: &Look) -> bool {
        self.creation.precedes(look) && self.removal.is_none()
    }

    fn may_exist(&self, look: &Look) -> bool {
        !self
            .removal
            .as_ref()
            .is_some_and(|removal| removal.precedes(look))
    }
}

pub struct Names {
    pub path: String,
    /// The number of other entries. They never change, and their names are not numbers.
    others: usize,
    /// The index is the name.
    entries: Mutex<Vec<Entry>>,
    sizes: Mutex<Vec<(Look, usize)>>,
}

impl Names {
    pub fn new(path: String, others: usize) -> Names {
        Names {
            path,
            others,
            entries: Mutex::default(),
            sizes: Mutex::default(),
        }
    }

    /// Returns the number of creations that were begun.
    pub fn created(&self) -> usize {
        self.entries.lock().len()
    }

    /// Creates an empty file or directory with the next name.
    pub async fn create(&self, mount: &Mount) -> Outcome {
        let number = {
            let mut entries = self.entries.lock();
            entries.push(Entry {
                creation: Event::begin(mount),
                removal: None,
            });
            entries.len() - 1
        };
        let path = format!("{}/{number}", self.path);
        if random_bool(0.2) {
            mount.mkdir(&path).await?;
        } else {
            mount
                .open(&path, libc::O_WRONLY | libc::O_EXCL)
                .await?
                .close()
                .await?;
        }
        self.entries.lock()[number].creation.change.succeed(mount);
        Ok(())
    }

    /// Removes the newest name of this mount, if it has one.
    pub async fn remove(&self, mount: &Mount) -> Outcome {
        let is_own = |Entry { creation, removal }: &Entry| {
            creation.change.mount == mount.number && creation.change.done().is_some() && removal.is_none()
        };
        let Some(number) = self.entries.lock().iter().rposition(is_own) else {
            return Ok(());
        };
        self.entries.lock()[number].removal = Some(Event::begin(mount));
        match mount.remove(&format!("{}/{number}", self.path)).await {
            Ok(()) => {}
            // The creation may have been rejected meanwhile.
            Err(FsError::NotFound) if mount.risk.may_be_evicted() => return Ok(()),
            failed => return excuse_rejection(mount, failed),
        }
        if let Some(removal) = &mut self.entries.lock()[number].removal {
            removal.change.succeed(mount);
        }
        Ok(())
    }

    /// Looks up one of the newest names, or one of the next, whose absence the mount may then cache.
    pub async fn check_lookup(&self, mount: &Mount) -> Outcome {
        let number = (self.created() + 1).saturating_sub(random_range(0..5));
        let lookup = async {
            match mount.stat(&format!("{}/{number}", self.path), drop).await {
                Err(FsError::NotFound) => Ok(false),
                found => found.and(Ok(true)),
            }
        };
        let (look, exists) = Look::take(mount, lookup).await?;
        self.judge(&look, number, exists);
        Ok(())
    }

    /// Lists the directory, and returns the names of the other entries in listing order.
    pub async fn check_listing(&self, mount: &Mount) -> Outcome<Vec<String>> {
        let (look, mut names) = Look::take(mount, mount.list(&self.path)).await?;
        for number in 0..self.created() {
            let at = names.iter().position(|name| name.parse() == Ok(number));
            self.judge(&look, number, at.map(|at| names.remove(at)).is_some());
        }
        assert_eq!(names.len(), self.others, "P5: {} lists {names:?}", self.path);
        Ok(names)
    }

    fn judge(&self, look: &Look, number: usize, exists: bool) {
        let path = &self.path;
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(number) else {
            assert!(!exists, "P5: nobody has created {path}/{number}");
            return;
        };
        if exists {
            assert!(
                entry.may_exist(look),
                "P5: {path}/{number} still exists for {look:?}: {entry:?}"
            );
            entry.creation.note_seen(look);
        } else {
            assert!(
                !entry.must_exist(look),
                "P5: {path}/{number} is missing for {look:?}: {entry:?}"
            );
            if entry.creation.precedes(look)
                && let Some(removal) = &mut entry.removal
            {
                removal.note_seen(look);
            }
        }
    }

    /// Checks the size of the directory, which is the number of its entries.
    pub async fn check_size(&self, mount: &Mount) -> Outcome {
        let path = &self.path;
        let stat = async {
            if random_bool(0.5) {
                return mount.stat(path, |found| found.size).await;
            }
            let size_of = async |inode| Ok(mount.fs.attributes(inode, None).await?.size);
            mount.on("fstat", path, size_of).await
        };
        let (look, size) = Look::take(mount, stat).await?;
        self.judge_size(look, size as usize);
        Ok(())
    }

    fn judge_size(&self, look: Look, size: usize) {
        let path = &self.path;
        let entries = self.entries.lock();
        let mut sizes = self.sizes.lock();
        let removals = || entries.iter().flat_map(|entry| &entry.removal);
        let is_misled = |look: &Look| {
            let mut events = entries.iter().map(|entry| &entry.creation).chain(removals());
            events.any(|event| event.change.may_mislead(look))
        };
        if is_misled(&look) {
            return;
        }
        let count = |holds: fn(&Entry, &Look) -> bool| {
            self.others + entries.iter().filter(|entry| holds(entry, &look)).count()
        };
        let allowed = count(Entry::must_exist)..=count(Entry::may_exist);
        assert!(
            allowed.contains(&size),
            "P5: {path} has the size {size}, not {allowed:?}, for {look:?}"
        );
        for (earlier, larger) in sizes.iter().filter(|(_, other)| *other > size) {
            let removed = removals().filter(|removal| !removal.precedes(earlier)).count();
            assert!(
                size + removed >= *larger || earlier.returned >= look.began || is_misled(earlier),
                "P5: {path} had the size {larger} for {earlier:?}, and then {size} for {look:?}"
            );
        }
        sizes.push((look, size));
    }
}
