//! Reads and reduces the size that the kernel has for a file, by calling statx(2) on the mount itself.
//!
//! No notification can reduce that size, and the kernel may ignore any reply that would. The probe therefore
//! causes new requests until one reply has taken effect. The mount answers these from memory, because the
//! caller may be a read whose page locks hold up everything else.

use std::collections::HashSet;
use std::fs::{self, File};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Once, mpsc};
use std::time::{Duration, Instant};

use fuser::INodeNo;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, Statx, StatxFlags, statx};

/// The time after which the probe gives up.
const PROBE_TIME_MAX: Duration = Duration::from_secs(5);
/// The first wait for a call. A call that has reduced the size still waits for the locks of the pages.
const FIRST_WAIT: Duration = Duration::from_micros(300);
const WAIT_MAX: Duration = Duration::from_millis(50);
/// The type of FUSE's file handles, from linux/exportfs.h.
const FILEID_INO64_GEN: u32 = 0x81;

/// The threads whose requests come from a probe.
pub(super) type ProbeThreads = Mutex<HashSet<u32>>;

pub(super) struct SizeProbe {
    pub(super) mount_point: PathBuf,
    /// The minor device number of the mount; the major one is 0.
    pub(super) device: u32,
    pub(super) threads: Arc<ProbeThreads>,
}

impl SizeProbe {
    /// Returns the kernel's size of `inode` once that is at most `wanted`, or `None` if the inode cannot be
    /// reached. `thread` is using the file. Blocks.
    pub(super) fn shrink(&self, inode: INodeNo, thread: u32, wanted: &dyn Fn() -> u64) -> Option<u64> {
        let Some(file) = self
            .by_handle(inode)
            .or_else(|| self.by_descriptor(inode, thread))
            .map(Arc::new)
        else {
            static WARNING: Once = Once::new();
            WARNING.call_once(|| tracing::warn!(%inode, "cannot check the kernel's size of a truncated file, so a read may return zeros; give the mount process CAP_DAC_READ_SEARCH"));
            return None;
        };
        let (began, mut wait) = (Instant::now(), FIRST_WAIT);
        while began.elapsed() < PROBE_TIME_MAX {
            let size = stat(&file, AtFlags::STATX_DONT_SYNC)?.stx_size;
            if size <= wanted() {
                return Some(size);
            }
            let (file, threads) = (Arc::clone(&file), Arc::clone(&self.threads));
            let (running, has_ended) = mpsc::channel::<()>();
            let call = move || {
                let own = nix::unistd::gettid().as_raw().cast_unsigned();
                threads.lock().insert(own);
                stat(&file, AtFlags::STATX_FORCE_SYNC);
                threads.lock().remove(&own);
                drop(running);
            };
            std::thread::Builder::new()
                .name("size-probe".into())
                .spawn(call)
                .ok()?;
            let _or_still_waits = has_ended.recv_timeout(wait);
            wait = WAIT_MAX.min(wait * 2);
        }
        tracing::warn!(%inode, "the kernel has not accepted that a file has become shorter");
        None
    }

    /// Needs CAP_DAC_READ_SEARCH, and the mount in its place.
    fn by_handle(&self, inode: INodeNo) -> Option<OwnedFd> {
        let mut options = File::options();
        options.read(true).custom_flags(libc::O_DIRECTORY);
        let root = options.open(&self.mount_point).ok()?;
        // `struct file_handle`: the length, the type, the halves of the number, and the generation.
        let mut handle = [12, FILEID_INO64_GEN, (inode.0 >> 32) as u32, inode.0 as u32, 0];
        let flags = libc::O_PATH | libc::O_CLOEXEC;
        // SAFETY: the handle has the length that it states.
        let opened = unsafe {
            libc::syscall(
                libc::SYS_open_by_handle_at,
                root.as_raw_fd(),
                handle.as_mut_ptr(),
                flags,
            )
        };
        // SAFETY: the descriptor is new.
        let file = (opened >= 0).then(|| unsafe { OwnedFd::from_raw_fd(opened as i32) })?;
        self.is(&stat(&file, AtFlags::STATX_DONT_SYNC)?, inode)
            .then_some(file)
    }

    /// Needs `thread` to be visible, and to have the file open.
    fn by_descriptor(&self, inode: INodeNo, thread: u32) -> Option<OwnedFd> {
        let links = fs::read_dir(format!("/proc/{thread}/fd")).ok()?;
        let link = links.flatten().map(|link| link.path()).find(|link| {
            statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO)
                .is_ok_and(|found| self.is(&found, inode))
        })?;
        let file = rustix::fs::open(link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
        // The descriptor may have been reused meanwhile.
        self.is(&stat(&file, AtFlags::STATX_DONT_SYNC)?, inode)
            .then_some(file)
    }

    fn is(&self, file: &Statx, inode: INodeNo) -> bool {
        (file.stx_dev_major, file.stx_dev_minor, file.stx_ino) == (0, self.device, inode.0)
    }
}

fn stat(file: &OwnedFd, flags: AtFlags) -> Option<Statx> {
    statx(file, "", flags | AtFlags::EMPTY_PATH, StatxFlags::SIZE).ok()
}
