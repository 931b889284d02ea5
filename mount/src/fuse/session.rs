//! Negotiates the FUSE connection, and starts the threads that read the kernel's requests.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fuser::{Config, InitFlags, KernelConfig, Session, SessionACL};
use quorumfs_proto::limits::CHUNK_BYTES_MAX;
use tokio::sync::oneshot;

use super::adapter::{AdapterSlot, Capabilities, FuseAdapter};
use super::notifications::Notifications;
use super::size_probe::SizeProbe;
use super::waiting;
use crate::options::Access;

/// The threads only decode and copy, so a few are enough to keep up with the kernel.
const THREADS_MAX: usize = 8;

/// A negotiated connection to the kernel that is not served yet.
pub struct KernelSession {
    session: Session<AdapterSlot>,
    adapter: Arc<OnceLock<FuseAdapter>>,
    device: OwnedFd,
}

impl KernelSession {
    /// Replies to the INIT request in `device`.
    pub fn open(device: OwnedFd, access: Access) -> io::Result<Self> {
        let acl = match access {
            Access::Everyone | Access::Idmapped => SessionACL::All,
            // The kernel keeps root out too, except for the attribute with which the unmount helper requests
            // a commit.
            Access::Owner => SessionACL::RootAndOwner,
        };
        let cores = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
        let mut config = Config::default();
        config.acl = acl;
        config.n_threads = Some(cores.clamp(2, THREADS_MAX));
        config.clone_fd = true;
        let adapter = Arc::default();
        let slot = AdapterSlot {
            access,
            capabilities: Capabilities::default(),
            adapter: Arc::clone(&adapter),
        };
        let session = Session::from_fd(slot, device.try_clone()?, acl, config)?;
        Ok(KernelSession {
            session,
            adapter,
            device,
        })
    }

    /// Lets applications wait, each for at most `call_timeout`, until `work` is done. Returns `None` if the
    /// mount has ended first.
    pub async fn hold_calls<T>(
        &self,
        call_timeout: Option<Duration>,
        work: impl Future<Output = T>,
    ) -> io::Result<Option<T>> {
        waiting::hold_calls(self.device.try_clone()?.into(), call_timeout, work).await
    }

    /// Starts fuser's threads. The returned receiver resolves when the kernel has released the mount, with an
    /// error unless that was an unmount. If this function fails, nothing serves the mount.
    pub fn serve(
        self,
        adapter: FuseAdapter,
        mount_point: PathBuf,
        connection: u32,
    ) -> io::Result<oneshot::Receiver<io::Result<()>>> {
        let KernelSession {
            session,
            adapter: slot,
            device,
        } = self;
        let adapter = slot.get_or_init(|| adapter);
        let ended_device = device.try_clone()?.into();
        adapter.attach_kernel(Notifications {
            notifier: session.notifier(),
            device: device.into(),
            inodes: adapter.view.inodes,
            probe: SizeProbe {
                mount_point,
                device: connection,
                threads: Arc::clone(&adapter.probe_threads),
            },
        });
        let (sender, ended) = oneshot::channel();
        std::thread::Builder::new()
            .name("fuse".to_owned())
            .spawn(move || {
                // The receiver may be gone when the process is about to end.
                let _ = sender.send(session.run().and_then(|()| check_unmounted(ended_device)));
            })?;
        Ok(ended)
    }
}

/// Fails if the ended connection on `device` was aborted through fusectl. fuser reports that like an unmount.
fn check_unmounted(mut device: File) -> io::Result<()> {
    match device.read(&mut vec![0; waiting::BUFFER_BYTES]) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => Err(error),
        _ => Ok(()),
    }
}

/// Maximum number of background requests (readahead, write-back, release, asynchronous I/O). This allows two
/// per MiB of readahead on several files. With fuser's default of 16, even a single reader's pipeline stays
/// half empty.
const BACKGROUND_REQUESTS_MAX: u16 = 128;

/// Selects the capabilities and request limits of the connection.
pub(super) fn negotiate(config: &mut KernelConfig, access: Access) -> io::Result<Capabilities> {
    // FUSE_ATOMIC_O_TRUNC is left out, so that the kernel truncates only after checking that the file is not
    // being executed. OPEN and CREATE therefore never need their `kill_suid_gid` flag.
    let wanted = InitFlags::FUSE_PARALLEL_DIROPS
        | InitFlags::FUSE_DO_READDIRPLUS
        | InitFlags::FUSE_READDIRPLUS_AUTO
        | InitFlags::FUSE_CACHE_SYMLINKS
        | InitFlags::FUSE_HANDLE_KILLPRIV_V2
        | InitFlags::FUSE_EXPORT_SUPPORT
        | InitFlags::FUSE_POSIX_LOCKS
        | InitFlags::FUSE_FLOCK_LOCKS
        | InitFlags::FUSE_POSIX_ACL
        | InitFlags::FUSE_ABORT_ERROR
        | InitFlags::FUSE_DONT_MASK // A default ACL overrides the umask.
        | InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP; // Handles with O_APPEND or O_DIRECT may be mapped.
    // An old kernel lacks some capabilities, which makes the mount slower but not incorrect.
    let missing = config.add_capabilities(wanted).err();
    if let Some(missing) = missing {
        tracing::info!(?missing, "the kernel lacks some FUSE capabilities");
        let _ = config.add_capabilities(wanted & !missing);
    }
    if access == Access::Idmapped && config.add_capabilities(InitFlags::FUSE_ALLOW_IDMAP).is_err() {
        return Err(io::Error::other("allow_idmap needs Linux 6.12 or later"));
    }
    let background = config.set_max_background(BACKGROUND_REQUESTS_MAX);
    // A write request carries at most one chunk of data, and an append up to this size is atomic.
    let write = config.set_max_write(CHUNK_BYTES_MAX);
    if background.is_err() || write.is_err() {
        return Err(io::Error::other("fuser rejected the request limits"));
    }
    Ok(Capabilities {
        maps_direct_handles: !missing
            .is_some_and(|missing| missing.contains(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP)),
        has_syncfs: config.add_capabilities(InitFlags::FUSE_HAS_SYNCFS).is_ok(),
    })
}
