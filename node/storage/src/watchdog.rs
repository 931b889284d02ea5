//! Takes a disk out of service when it hangs, or when its files vanish.
//!
//! Invariants: a slow disk stays in service for as long as it makes progress. Silence is counted in ticks and
//! not by the clock, so a paused process does not blame its disks. The checks write nothing. While a working
//! disk is unused, they look only at inodes that the store keeps open, so they let it sleep even if the
//! kernel has dropped its caches.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use quorumfs_blocks::is_medium_error;

use super::records::MARKER_FILE;
use super::store::Store;

pub(super) const TICK: Duration = Duration::from_secs(1);
/// Ticks without progress after which the disk is taken out.
pub(super) const HUNG_TICKS: u64 = 60;
/// Ticks between the checks of an idle disk's marker and free space.
pub(super) const CHECK_TICKS: u64 = 5;
/// Ticks between the checks of all files of a disk that is in use.
const FILES_TICKS: u64 = 30;

/// Counts the consecutive ticks in which work has waited without progress.
#[derive(Default)]
pub(super) struct Silence {
    progress: u64,
    ticks: u64,
}

impl Silence {
    pub fn tick(&mut self, is_waiting: bool, progress: u64) -> u64 {
        let has_advanced = std::mem::replace(&mut self.progress, progress) != progress;
        self.ticks = if is_waiting && !has_advanced {
            self.ticks + 1
        } else {
            0
        };
        self.ticks
    }
}

/// Watches one store. Each kind of work is judged separately, because cached reads succeed on a disk whose
/// writes hang.
pub(super) struct Watchdog {
    pub store: Arc<Store>,
    ticks: u64,
    writes: Silence,
    reads: Silence,
    checks: Silence,
}

impl Watchdog {
    pub fn new(store: Arc<Store>) -> Watchdog {
        Watchdog {
            store,
            ticks: 0,
            writes: Silence::default(),
            reads: Silence::default(),
            checks: Silence::default(),
        }
    }

    pub fn tick(&mut self) {
        let store = self.store.clone();
        self.ticks += 1;
        if let Some(stopped) = store.content.fatal().now_or_never()
            && !store.content.is_read_only()
        {
            return store.take_out(&stopped.reason);
        }
        let steps = store.content.write_steps();
        let has_written = steps != self.writes.progress;
        let writes = self
            .writes
            .tick(store.content.is_writing() || store.changes.is_running(), steps);
        let reads = self.reads.tick(store.reads.is_running(), store.reads.ended());
        // A check of many files may take long on a disk that is busy writing.
        let checks = self
            .checks
            .tick(store.checks.is_running(), store.checks.ended() + steps);
        let silent_ticks = writes.max(reads).max(checks);
        store.silent_ticks.send_replace(silent_ticks);
        if silent_ticks >= HUNG_TICKS {
            return store.take_out(&format!("the disk did not respond for {HUNG_TICKS} s"));
        }
        if (has_written || self.ticks.is_multiple_of(CHECK_TICKS)) && !store.checks.is_running() {
            let all_files = self.ticks.is_multiple_of(FILES_TICKS);
            drop(quorumfs_runtime::blocking(move || {
                if let Err(reason) = store.checks.count(|| check(&store, all_files)) {
                    store.take_out(&reason);
                }
            }));
        }
    }
}

/// Checks the disk and measures its space. An error that says nothing about the disk, such as a lack of
/// memory, is ignored.
fn check(store: &Store, all_files: bool) -> Result<(), String> {
    store.content.detect_read_only();
    match check_marker(store) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Err(format!(
                "the disk was unmounted, or its {MARKER_FILE} was removed"
            ));
        }
        Err(error) if is_medium_error(&error) => return Err(format!("cannot read {MARKER_FILE}: {error}")),
        _ => {}
    }
    if all_files {
        check_files(store)?;
        // Files are quarantined only when the store is opened, but the administrator may have deleted some.
        let mut files = store.observed.lock().quarantined_files.clone();
        files.retain(|file| file.exists());
        store.observed.lock().quarantined_files = files;
    }
    match store.measure() {
        Err(error) if error.is_corruption() => Err(error.to_string()),
        _ => Ok(()),
    }
}

fn check_marker(store: &Store) -> io::Result<()> {
    let marker = store.path.join(MARKER_FILE);
    // Only a read tells a read-only disk from one that is gone. On other disks, it would write the access
    // time.
    if store.content.is_read_only() {
        std::fs::read(marker).map(drop)
    } else {
        File::open(marker).map(drop)
    }
}

/// Checks that the store's files exist, if the disk was used or their directory has changed since the last
/// check.
fn check_files(store: &Store) -> Result<(), String> {
    let modified = store
        .content
        .directory()
        .metadata()
        .and_then(|directory| directory.modified());
    let seen = modified
        .ok()
        .map(|time| (time, store.content.write_steps() + store.reads.ended()));
    let before = std::mem::replace(&mut store.observed.lock().files_checked, seen);
    if seen.is_some() && seen == before {
        return Ok(());
    }
    store.content.check_files().map_err(|error| error.to_string())
}
