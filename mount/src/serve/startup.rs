//! Brings a mount into service.
//!
//! Normally nothing is mounted until the cluster has responded. A mount with `mount-timeout=none`, or one
//! that replaces a dead mount, is made first instead, and applications wait in it.
//!
//! Invariant: a failure removes the mount only if the command reports that failure and the directory was bare
//! before. Otherwise the mount stays and fails every call.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::TryFutureExt as _;
use nix::mount::MsFlags;
use quorumfs_client::ClientOptions;
use quorumfs_fs::AccessTime;
use quorumfs_runtime::saved_queues;
use tokio::sync::mpsc;

use super::Service;
use super::connect::{Connected, ThisMachine, claim_root, connect, open_disk_cache, unless_silent};
use crate::connection_settings::{Contact, outside_mounts};
use crate::daemon::Readiness;
use crate::fuse::KernelSession;
use crate::guard::Guard;
use crate::mountpoint::{BareDirectory, MountPoint, Mounted, Urgency};
use crate::options::{Access, MountRequest, NO_TIMEOUT};
use crate::sync_listener::SyncListener;

/// With `mount-timeout=none`, the command returns after this time. It is long enough for a running cluster to
/// refuse the mount.
const FOREGROUND_WAIT: Duration = Duration::from_secs(5);

/// A signal came, or the mount was removed, during the startup.
#[derive(Debug, thiserror::Error)]
#[error("interrupted before the mount was ready")]
struct Interrupted;

struct Startup<'a> {
    request: &'a MountRequest,
    mount_point: &'a MountPoint,
    guard: &'a Guard,
    /// The mount, as soon as it exists.
    mounted: Option<Mounted>,
}

/// Connects, mounts and reports that the mount is ready. Returns `None` if the mount was reported as ready,
/// but was stopped or unmounted before the cluster responded.
pub(super) async fn start(
    request: &MountRequest,
    mount_point: &MountPoint,
    contact: Contact,
    guard: &Guard,
    readiness: &mut Readiness,
    stop: &mut mpsc::Receiver<()>,
) -> anyhow::Result<Option<Service>> {
    let contact = tokio::select! {
        biased;
        contact = contact.complete(request) => contact?,
        _ = stop.recv() => return Err(Interrupted.into()),
    };
    let mut startup = Startup {
        request,
        mount_point,
        guard,
        mounted: None,
    };
    let (waits, mut waited_for) = mpsc::unbounded_channel();
    let mut is_reported = false;
    let result = {
        let mut starting = pin!(startup.run(contact, waits));
        let mut patience = pin!(tokio::time::sleep(FOREGROUND_WAIT));
        loop {
            tokio::select! {
                // The first poll of `starting` makes the mount that is reported below.
                biased;
                result = &mut starting => break result,
                _ = stop.recv() => break Err(Interrupted.into()),
                Some(reason) = waited_for.recv() => {
                    tracing::warn!(reason, "waiting for the cluster");
                    readiness.waiting(&reason);
                }
                () = &mut patience, if request.mount_timeout == NO_TIMEOUT && !is_reported => {
                    tracing::warn!(directory = %mount_point.path().display(), "applications wait until the cluster responds");
                    readiness.ready();
                    is_reported = true;
                }
            }
        }
    };
    let error = match result {
        Ok(started) => {
            tracing::info!(source = request.source, directory = %mount_point.path().display(), "mounted");
            guard.begin_service();
            readiness.ready();
            return Ok(Some(started));
        }
        Err(error) => error,
    };
    let is_stopped = error.is::<Interrupted>() && request.mount_timeout == NO_TIMEOUT;
    let must_stay = !is_stopped && (is_reported || mount_point.has_dead_mount());
    if !must_stay
        && let Some(mounted) = startup.mounted
        && let Err(error) = mounted.unmount(Urgency::Detach)
    {
        tracing::error!(%error, "cannot remove a mount that is not served: unmount it with umount -l");
    }
    if is_stopped && is_reported {
        Ok(None)
    } else {
        Err(error)
    }
}

impl Startup<'_> {
    async fn run(
        &mut self,
        contact: Contact,
        waits: mpsc::UnboundedSender<String>,
    ) -> anyhow::Result<Service> {
        let request = self.request;
        let mount_point = self.mount_point;
        let is_permanent = request.mount_timeout == NO_TIMEOUT;
        // These access the local disk, which must happen before the mount can be in the way.
        let address_file = contact.address_file(mount_point.path());
        let disk_cache = match &request.options.cache_directory {
            Some(path) => Some(Arc::new(open_disk_cache(path, request.options.cache_bytes)?)),
            None => None,
        };
        let bare = is_permanent
            .then(|| BareDirectory::open(mount_point.path()))
            .flatten();
        let queues =
            saved_queues::location().and_then(|location| outside_mounts(&location, mount_point.path()));
        if queues.is_none() {
            tracing::warn!(
                "changes cannot be saved on this machine during an outage; set {} to a local directory",
                saved_queues::VARIABLE
            );
        }
        let listener = Arc::new(SyncListener::default());
        let misses_sync = request.options.listens_for_sync
            && listener
                .start()
                .inspect_err(|error| tracing::warn!("plain `sync` commits nothing on this mount; use `quorumfs sync PATH`. Cause: {error:#}"))
                .is_err();
        let machine = ThisMachine {
            mount_point: mount_point.path(),
            queues,
            credential: contact.credential,
            misses_sync,
            at_risk: self.guard.at_risk(),
        };
        let options = ClientOptions {
            addresses: contact.addresses,
            address_file,
            client: contact.identity.at(mount_point.path()),
            call_timeout: request.options.call_timeout,
            connect_timeout: request.mount_timeout,
            waits: Some(waits),
            tls: contact.tls,
            authority_file: contact.authority_file,
            token: contact.token,
            disk_cache,
            ..ClientOptions::default()
        };
        let connecting = connect(request, options, machine);
        let (mut connected, mounted, session);
        if is_permanent || mount_point.has_dead_mount() {
            (mounted, session) = self.mount(request.options.flags)?;
            if is_permanent {
                self.guard.begin_service();
            }
            let held = session.hold_calls(request.options.call_timeout, connecting).await;
            connected = held.context("cannot serve the mount")?.ok_or(Interrupted)??;
            if connected.is_read_only
                && let Err(error) = mounted.set_flags(self.flags(&connected))
            {
                tracing::info!(%error, "the mount does not show as read-only, but the cluster rejects its changes");
            }
        } else {
            connected = connecting.await?;
            (mounted, session) = self.mount(self.flags(&connected))?;
        }
        // The root is claimed before the kernel can cache its owner.
        if request.options.claims_root && !request.options.flags.contains(MsFlags::MS_RDONLY) {
            let claiming = async {
                claim_root(&connected.filesystem).await?;
                connected.adapter.learn_root().await;
                Ok(())
            };
            unless_silent(connected.filesystem.cluster(), request, claiming)
                .await
                .context("cannot take ownership of the root directory")?;
        }
        if let Some(Err(error)) = bare.map(BareDirectory::make_immutable) {
            tracing::warn!(%error, "cannot make the directory below the mount immutable; it is writable while nothing is mounted");
        }
        listener
            .filesystem
            .get_or_init(|| Arc::clone(&connected.filesystem));
        connected.adapter.has_sync_listener = Arc::clone(&listener.is_on);
        self.serve(connected, mounted, session)
    }

    fn flags(&self, connected: &Connected) -> MsFlags {
        let mut flags = self.request.options.flags;
        if connected.is_read_only {
            flags |= MsFlags::MS_RDONLY;
        }
        flags
    }

    /// Mounts. From here on, accesses to the directory wait for this process.
    fn mount(&mut self, flags: MsFlags) -> anyhow::Result<(Mounted, KernelSession)> {
        let default = if nix::unistd::geteuid().is_root() {
            Access::Everyone
        } else {
            Access::Owner
        };
        let access = self.request.options.access.unwrap_or(default);
        let (mounted, device) = self.mount_point.mount(&self.request.source, flags, access)?;
        self.mounted = Some(mounted.clone());
        if let Some(Err(error)) = mounted
            .connection()
            .map(|connection| self.guard.watch(connection))
        {
            tracing::warn!(%error, "the guard process has ended; applications may hang if this process is killed");
        }
        let session = KernelSession::open(device, access).context("cannot serve the mount")?;
        Ok((mounted, session))
    }

    fn serve(
        &self,
        connected: Connected,
        mounted: Mounted,
        session: KernelSession,
    ) -> anyhow::Result<Service> {
        let flags = self.flags(&connected);
        let access_time = Arc::clone(&connected.adapter.access_time);
        if flags.intersects(MsFlags::MS_RDONLY | MsFlags::MS_NOATIME) {
            *access_time.lock() = AccessTime::Never;
        } else if flags.contains(MsFlags::MS_STRICTATIME) {
            *access_time.lock() = AccessTime::Strict;
        }
        let (mount_point, connection) = mounted.location();
        let ended = session
            .serve(connected.adapter, mount_point, connection)
            .context("cannot serve the mount")?;
        let following = mounted.clone().follow_remounts(access_time);
        quorumfs_runtime::spawn(following.inspect_err(|error| {
            tracing::warn!(%error, "cannot watch the mount table; a remount will not affect access times");
        }));
        if let Err(error) = mounted.raise_read_ahead() {
            tracing::info!(%error, "cannot raise the kernel's readahead; using its default");
        }
        Ok(Service {
            filesystem: connected.filesystem,
            mounted,
            ended,
            guard: None,
            failure: None,
        })
    }
}
