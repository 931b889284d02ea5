//! Learns about a quota that statvfs(3) does not show, such as a user quota or a btrfs qgroup.
//!
//! The first sign of such a quota is EDQUOT, when nothing may be left for the log and the metadata. So a node
//! whose data is growing holds a reserve, and releases it on the first EDQUOT. The reserve is an unnamed
//! file, so its space is also free at the next start, however the process ends. After the first EDQUOT, the
//! free space is measured, by preallocating another unnamed file until that fails.
//!
//! Invariants:
//! - Nothing is measured before the first EDQUOT, and a measurement takes at most half of the filesystem's
//!   free space.
//! - A measurement exhausts the quota for a moment. It holds [`MEASURING`], so a change that failed meanwhile
//!   is retried after it.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use nix::fcntl::{FallocateFlags, OFlag, fallocate, openat};
use nix::sys::stat::Mode;
use nix::sys::statvfs::fstatvfs;
use parking_lot::{Mutex, RwLock};

/// Space that is kept for the log, the metadata and deletions under a quota.
pub const QUOTA_RESERVE_BYTES: u64 = 48 << 20;
/// The reserve is released when the filesystem itself has less than this free, and taken only if it has twice
/// as much.
const RELEASE_BELOW_BYTES: u64 = 512 << 20;
/// The reserve is taken only after the stores have grown by this much since startup. A node that only starts
/// and deletes must be able to use that space.
const GROWTH_BYTES_MIN: u64 = 1 << 20;
/// A quota that leaves this much free is forgotten until it is met again.
const MEASURED_BYTES_MAX: u64 = 1 << 30;
/// Precision of a measurement: this many bytes, or 1/32 of the result if that is more.
const STEP_BYTES_MIN: u64 = 1 << 20;
/// Minimum time between refreshes.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Time until a raised quota is noticed, if it is nearly exhausted …
const INTERVAL_WHEN_FULL: Duration = Duration::from_secs(5);
/// … and otherwise.
const INTERVAL: Duration = Duration::from_secs(60);

/// The filesystems that this process uses. A node normally uses one.
static QUOTAS: Mutex<Vec<Weak<Quota>>> = Mutex::new(Vec::new());
/// Held exclusively for a measurement, and shared for a preallocation. Locked before any [`Quota::state`].
static MEASURING: RwLock<()> = RwLock::new(());

/// What is known about the quota on one filesystem.
#[derive(Debug)]
pub struct Quota {
    device: u64,
    directory: File,
    /// Whether freed space shows only after the filesystem's next commit.
    frees_at_commit: bool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    reserve: Option<File>,
    grown_bytes: u64,
    /// The last measurement, less the preallocations since; `None` if no quota is known.
    free_bytes: Option<u64>,
    refreshed_at: Option<Instant>,
    has_freed: bool,
    is_refreshing: bool,
}

impl State {
    fn is_older_than(&self, age: Duration) -> bool {
        self.refreshed_at.is_none_or(|at| at.elapsed() >= age)
    }
}

pub fn is_exceeded<T>(result: &io::Result<T>) -> bool {
    matches!(result, Err(error) if error.kind() == ErrorKind::QuotaExceeded)
}

/// Calls `change`. If it fails with EDQUOT, releases the reserve and calls it once more.
pub fn attempt<T>(mut change: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let result = change();
    if !is_exceeded(&result) {
        return result;
    }
    let quotas = Vec::from_iter(QUOTAS.lock().iter().filter_map(Weak::upgrade));
    let _alone = MEASURING.write();
    for quota in quotas {
        let state = quota.state.lock();
        let is_current = state.reserve.is_none() && !state.is_older_than(INTERVAL_MIN);
        drop(state);
        if !is_current {
            quota.measure();
        }
    }
    change()
}

impl Quota {
    /// Returns the shared value for the filesystem of `directory`.
    pub fn of(directory: &File, frees_at_commit: bool) -> io::Result<Arc<Quota>> {
        let device = directory.metadata()?.dev();
        let mut quotas = QUOTAS.lock();
        quotas.retain(|quota| quota.strong_count() > 0);
        if let Some(known) = quotas
            .iter()
            .filter_map(Weak::upgrade)
            .find(|quota| quota.device == device)
        {
            return Ok(known);
        }
        let quota = Arc::new(Quota {
            device,
            directory: directory.try_clone()?,
            frees_at_commit,
            state: Mutex::default(),
        });
        quotas.push(Arc::downgrade(&quota));
        Ok(quota)
    }

    /// Returns the free space, given that statvfs shows `shown_bytes`. The reserve counts as free, because it
    /// is released in time.
    pub fn available_bytes(&self, shown_bytes: u64) -> u64 {
        let mut state = self.state.lock();
        let reserve_bytes = state.reserve.as_ref().map_or(0, |_| QUOTA_RESERVE_BYTES);
        if shown_bytes < RELEASE_BELOW_BYTES {
            state.reserve = None;
        }
        (shown_bytes + reserve_bytes).min(state.free_bytes.unwrap_or(u64::MAX))
    }

    pub fn prepare_growth(&self, bytes: u64) {
        let needs_reserve = |bytes| {
            let mut state = self.state.lock();
            state.grown_bytes = state.grown_bytes.saturating_add(bytes);
            state.grown_bytes >= GROWTH_BYTES_MIN && state.reserve.is_none() && state.free_bytes.is_none()
        };
        if !needs_reserve(bytes) || self.shown_bytes() < 2 * RELEASE_BELOW_BYTES {
            return;
        }
        let _alone = MEASURING.write();
        if needs_reserve(0) {
            match self.occupy(QUOTA_RESERVE_BYTES) {
                failed if is_exceeded(&failed) => self.measure(),
                // A filesystem without unnamed files or preallocation gets no reserve.
                reserve => self.state.lock().reserve = reserve.ok(),
            }
        }
    }

    /// Calls `allocate`, which must allocate either all `bytes` or none.
    pub fn allocating(&self, bytes: u64, allocate: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let shared = MEASURING.read();
        let result = allocate();
        if let (Ok(()), Some(free_bytes)) = (&result, &mut self.state.lock().free_bytes) {
            *free_bytes = free_bytes.saturating_sub(bytes);
        }
        drop(shared);
        if is_exceeded(&result) {
            let _alone = MEASURING.write();
            self.measure();
        }
        result
    }

    /// Corrects the free space if `bytes` do not fit.
    pub fn verify(&self, bytes: u64) {
        let _alone = MEASURING.write();
        if is_exceeded(&self.occupy(bytes)) {
            self.measure();
        }
    }

    pub fn note_freed(&self) {
        self.state.lock().has_freed = true;
    }

    pub fn take_refresh_due(&self) -> bool {
        let mut state = self.state.lock();
        let interval = match state.free_bytes {
            _ if state.is_refreshing => return false,
            known if state.has_freed && (known.is_some() || self.frees_at_commit) => INTERVAL_MIN,
            Some(free_bytes) if free_bytes < 2 * QUOTA_RESERVE_BYTES => INTERVAL_WHEN_FULL,
            Some(_) => INTERVAL,
            None => return false,
        };
        state.is_refreshing = state.is_older_than(interval);
        state.is_refreshing
    }

    pub fn refresh(&self) {
        if std::mem::take(&mut self.state.lock().has_freed) {
            self.commit();
        }
        if self.state.lock().free_bytes.is_some() {
            let _alone = MEASURING.write();
            self.measure();
        }
        let mut state = self.state.lock();
        state.refreshed_at = Some(Instant::now());
        state.is_refreshing = false;
    }

    /// Releases the reserve and determines the free space. The caller holds [`MEASURING`] exclusively.
    fn measure(&self) {
        self.state.lock().reserve = None;
        self.commit();
        let bytes_max = MEASURED_BYTES_MAX.min(self.shown_bytes() / 2);
        let mut bytes = 0;
        let filled = self.unnamed_file().and_then(|file| {
            while bytes + STEP_BYTES_MIN <= bytes_max {
                let step = (bytes / 32)
                    .next_multiple_of(STEP_BYTES_MIN)
                    .clamp(STEP_BYTES_MIN, bytes_max - bytes);
                fallocate(&file, FallocateFlags::empty(), bytes as i64, step as i64)?;
                bytes += step;
            }
            Ok(())
        });
        self.commit();
        let mut state = self.state.lock();
        let free_bytes = is_exceeded(&filled).then_some(bytes);
        match (state.free_bytes, free_bytes) {
            (None, Some(free_bytes)) => {
                tracing::warn!(free_bytes, "a filesystem quota limits the data directory")
            }
            (Some(_), None) => tracing::info!("the data directory is no longer near a filesystem quota"),
            _ => {}
        }
        state.free_bytes = free_bytes;
        state.refreshed_at = Some(Instant::now());
    }

    fn commit(&self) {
        if self.frees_at_commit {
            // The stores learn of a failed write from their own flushes.
            let _ = nix::unistd::syncfs(&self.directory);
        }
    }

    fn shown_bytes(&self) -> u64 {
        fstatvfs(&self.directory).map_or(0, |stat| stat.blocks_available() * stat.fragment_size())
    }

    fn unnamed_file(&self) -> io::Result<File> {
        let flags = OFlag::O_TMPFILE | OFlag::O_RDWR | OFlag::O_CLOEXEC;
        Ok(openat(&self.directory, ".", flags, Mode::S_IRUSR | Mode::S_IWUSR)?.into())
    }

    fn occupy(&self, bytes: u64) -> io::Result<File> {
        let file = self.unnamed_file()?;
        fallocate(&file, FallocateFlags::empty(), 0, bytes as i64)?;
        Ok(file)
    }
}
