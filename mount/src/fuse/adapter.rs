//! The state of the FUSE adapter, and the code that runs a request and replies to it exactly once.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use fuser::{Errno, INodeNo, ReplyWrite, Request};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorumfs_client::LeaseHolder;
use quorumfs_proto::lease::ChangedInode;
use quorumfs_proto::measure::Ending;
use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber, Name, scope};
use quorumfs_runtime::Tasks;
use quorumfs_runtime::attribution::attributed_to;

use super::activity::{ActivityRecorder, WatchedCall};
use super::append_order::AppendOrder;
use super::credentials::Credentials;
use super::full_disks;
use super::inode_map::InodeMap;
use super::inode_use::InodeUse;
use super::kernel_caches::{KernelCaches, KernelLeases};
use super::lock_owners::LockOwners;
use super::notifications::Notifications;
use super::owner_map::OwnerMap;
use super::past::Visit;
use super::payloads::{Payload, WaitingPayloads};
use super::places::Places;
use super::replies::View;
use super::rollbacks::Rollbacks;
use super::size_probe::ProbeThreads;
use super::small_offsets::SmallOffsets;
use crate::errno::errno;
use crate::options::Access;
use crate::statistics::{Statistics, Verb};
use quorumfs_fs::interrupt::{Caller, Callers, InterruptedBy, run_interrupted};
use quorumfs_fs::{AccessTime, Author, Filesystem, Opened, PathStep, Pending, as_author};

/// A reply that can carry an error. It sends EIO if it is dropped unused.
pub trait Refuse: Send + 'static {
    fn refuse(self, errno: Errno);
}

macro_rules! refuse {
    ($($reply:ident),*) => {$(
        impl Refuse for fuser::$reply {
            fn refuse(self, errno: Errno) {
                self.error(errno);
            }
        }
    )*};
}

refuse!(
    ReplyAttr,
    ReplyCopyFileRange,
    ReplyCreate,
    ReplyData,
    ReplyDirectory,
    ReplyDirectoryPlus,
    ReplyEmpty,
    ReplyEntry,
    ReplyLock,
    ReplyLseek,
    ReplyStatx,
    ReplyOpen,
    ReplyStatfs,
    ReplyWrite,
    ReplyXattr
);

/// Serves the kernel's requests for one mount.
pub struct FuseAdapter {
    pub(super) filesystem: Arc<Filesystem>,
    pub(super) view: View,
    runtime: tokio::runtime::Handle,
    pub(crate) statistics: Arc<Statistics>,
    pub(super) activity: ActivityRecorder,
    pub(super) callers: Arc<Callers>,
    pub(super) lock_owners: Arc<LockOwners>,
    /// The access time option that the mount currently has; `ro` counts as `noatime`.
    pub(crate) access_time: Arc<Mutex<AccessTime>>,
    pub(super) payloads: WaitingPayloads,
    pub(super) appends: Arc<AppendOrder>,
    pub(super) rollbacks: Arc<Rollbacks>,
    pub(super) probe_threads: Arc<ProbeThreads>,
    pub(super) small_offsets: Arc<SmallOffsets>,
    /// Whether sync(2) commits this mount.
    pub(crate) has_sync_listener: Arc<AtomicBool>,
}

/// The filesystem that fuser owns. INIT needs only `access`, so the adapter can follow once the cluster has
/// been reached.
pub(super) struct AdapterSlot {
    pub(super) access: Access,
    pub(super) capabilities: Capabilities,
    pub(super) adapter: Arc<OnceLock<FuseAdapter>>,
}

/// What only some kernels can do.
#[derive(Default)]
pub(super) struct Capabilities {
    /// Whether a handle that bypasses the page cache can be mapped.
    pub(super) maps_direct_handles: bool,
    /// Whether syncfs(2) reaches the mount.
    pub(super) has_syncfs: bool,
}

impl std::ops::Deref for AdapterSlot {
    type Target = FuseAdapter;

    fn deref(&self) -> &FuseAdapter {
        self.adapter.wait()
    }
}

/// The leases of the filesystem's session. The reference is weak because the filesystem refers back to the
/// adapter.
impl KernelLeases for Weak<Filesystem> {
    fn on_attributes(&self, attributes: &Attributes) -> Duration {
        self.upgrade().map_or(Duration::ZERO, |filesystem| {
            filesystem.leases().lease_on(attributes)
        })
    }

    fn on_name(&self, parent: InodeNumber, name: &Name, inode: InodeNumber, kind: FileKind) -> Duration {
        self.upgrade().map_or(Duration::ZERO, |filesystem| {
            filesystem.leases().lease_on_name(parent, name, inode, kind)
        })
    }
}

/// Passes lease recalls on to the kernel's caches.
struct KernelHolder {
    filesystem: Weak<Filesystem>,
    caches: Arc<KernelCaches>,
    kernel: Arc<Notifications>,
}

impl LeaseHolder for KernelHolder {
    fn recall(&self, _index: u64, recalled: &[ChangedInode]) -> BoxFuture<'static, Vec<InodeNumber>> {
        let filesystem = self.filesystem.upgrade();
        let content = filesystem.map(|filesystem| filesystem.pages().recall_content(recalled));
        let forgotten = Arc::clone(&self.caches).forget(recalled.to_vec(), Arc::clone(&self.kernel));
        async move {
            let released = forgotten.await;
            if let Some(content) = content {
                content.await;
            }
            released
        }
        .boxed()
    }

    fn forget_all(&self) -> BoxFuture<'static, bool> {
        Arc::clone(&self.caches)
            .forget_all(Arc::clone(&self.kernel))
            .boxed()
    }
}

/// A request being served: its verb, its header, the file or directory that it concerns, and its reply.
pub(super) type Call<'a, Reply> = (Verb, &'a Request, INodeNo, Reply);

/// What the result of a request stands for.
pub(super) enum Yield<Value> {
    /// Transferred data. The function returns the number of bytes, for the statistics.
    Data(fn(&Value) -> u64),
    /// A new handle. The kernel never learns of the handle of an interrupted request, so the function
    /// releases it.
    Handle(fn(Arc<Filesystem>, Value)),
    Other,
}

impl FuseAdapter {
    /// Creates an adapter that shows the root of `filesystem` as the root of the mount. The kernel may cache
    /// names and attributes while leases cover them, and for at least `cache`. The statistics include the
    /// failures of `tasks`.
    pub fn new(
        filesystem: Arc<Filesystem>,
        cache: Duration,
        tasks: Arc<Tasks>,
        runtime: tokio::runtime::Handle,
    ) -> FuseAdapter {
        let inodes = InodeMap::new(filesystem.root());
        let leases = Box::new(Arc::downgrade(&filesystem));
        let places = Arc::new(Places::new(filesystem.write_back().diverted().clone()));
        let view = View {
            inodes,
            owners: OwnerMap::default(),
            places: places.clone(),
            dentries: Arc::default(),
            entrances: Arc::default(),
            acls: Arc::default(),
            root: Arc::default(),
            caches: Arc::new(KernelCaches::new(leases, inodes, places, cache)),
        };
        FuseAdapter {
            filesystem,
            activity: ActivityRecorder::new(&view),
            view,
            callers: Arc::default(),
            lock_owners: Arc::default(),
            access_time: Arc::default(),
            runtime,
            statistics: Arc::new(Statistics::new(tasks)),
            payloads: WaitingPayloads::new(),
            appends: Arc::default(),
            rollbacks: Arc::default(),
            probe_threads: Arc::default(),
            small_offsets: Arc::default(),
            has_sync_listener: Arc::default(),
        }
    }

    /// Queries what `df` and `ls -l` show of the root, for a later outage.
    pub(crate) async fn learn_root(&self) {
        if let Err(error) = self.view.root.learn(&self.filesystem).await {
            tracing::info!(%error, "cannot query the root directory; `df` may wait during an outage");
        }
    }

    /// Gives all new files to the token's `owner`, and shows that owner as `uid` and `gid`. These default to
    /// the mounting user's, who could otherwise not use the new files. Root needs no such help.
    pub(crate) fn map_owner(&mut self, owner: scope::Owner, uid: Option<u32>, gid: Option<u32>) {
        let user = Some(nix::unistd::geteuid()).filter(|user| !user.is_root());
        let group = user.map(|_| nix::unistd::getegid().as_raw());
        self.view.owners = OwnerMap::new(owner, uid.or(user.map(u32::from)), gid.or(group));
    }

    /// Lets the filesystem invalidate the kernel's caches and find out which unlinked inodes are still in
    /// use.
    pub(super) fn attach_kernel(&self, notifications: Notifications) {
        let filesystem = &self.filesystem;
        let view = self.view.clone();
        let kernel = Arc::new(notifications);
        filesystem.leases().share_leases_with(Box::new(KernelHolder {
            filesystem: Arc::downgrade(filesystem),
            caches: view.caches.clone(),
            kernel: Arc::clone(&kernel),
        }));
        filesystem.pages().set_page_cache(kernel.clone());
        filesystem.set_kernel_inodes(Arc::new(InodeUse { view, kernel }));
    }

    pub(super) fn caller(&self, request: &Request) -> Credentials {
        Credentials::of(request, self.view.owners)
    }

    /// Translates a kernel inode number to the cluster's.
    pub(super) fn cluster_inode(&self, inode: INodeNo) -> Result<InodeNumber, FsError> {
        if self.view.places.is_displaced(inode) {
            return Err(FsError::Stale);
        }
        let in_snapshot = self.view.entrances.to_cluster(inode);
        in_snapshot.unwrap_or_else(|| self.view.inodes.to_cluster(inode))
    }

    /// Returns the directory and name under which the kernel last found `inode`.
    pub(super) fn place_of(&self, inode: INodeNo) -> Option<(InodeNumber, Name)> {
        let (parent, name) = self.view.dentries.latest_name(inode)?;
        Some((self.cluster_inode(parent).ok()?, Name::new(name.into_vec()).ok()?))
    }

    /// Prepares the checks for opening `number`, if it is in a snapshot or lists them.
    pub(super) fn visit(&self, request: &Request, number: INodeNo) -> Option<Visit> {
        let mut top = self.cluster_inode(number).ok().filter(|inode| inode.is_past())?;
        let mut visit = Visit {
            visitor: self.caller(request),
            is_in_snapdir: self.view.inodes.is_below_snapshots(top),
            path: None,
        };
        let mut path = Vec::new();
        while !top.is_list() && self.view.inodes.to_kernel(top) != INodeNo::ROOT {
            let Some((parent, name)) = self.place_of(self.view.inodes.to_kernel(top)) else {
                return Some(visit);
            };
            if parent.is_list() {
                break;
            }
            path.push((name, std::mem::replace(&mut top, parent)));
        }
        path.reverse();
        visit.path = Some((top, path));
        Some(visit)
    }

    /// Runs `work` and gives its result to `respond`, or its error to the kernel.
    pub(super) fn serve<Reply: Refuse, Work: Pending<Value>, Value: Send + 'static>(
        &self,
        call: Call<'_, Reply>,
        work: impl FnOnce(Arc<Filesystem>) -> Work,
        respond: impl FnOnce(Reply, Value) + Send + 'static,
    ) {
        self.serve_yielding(call, Yield::Other, work, respond);
    }

    /// Like [`FuseAdapter::serve`], for requests that may transfer data or open a handle.
    pub(super) fn serve_yielding<Reply: Refuse, Work: Pending<Value>, Value: Send + 'static>(
        &self,
        call: Call<'_, Reply>,
        yields: Yield<Value>,
        work: impl FnOnce(Arc<Filesystem>) -> Work,
        respond: impl FnOnce(Reply, Value) + Send + 'static,
    ) {
        self.serve_until(interrupted_by(call.0), 0, call, yields, work, respond);
    }

    /// Like [`FuseAdapter::serve_yielding`], with the signals that interrupt the request, and with
    /// [`Caller::process`].
    pub(super) fn serve_until<Reply: Refuse, Work: Pending<Value>, Value: Send + 'static>(
        &self,
        interrupted_by: InterruptedBy,
        process: u32,
        call: Call<'_, Reply>,
        yields: Yield<Value>,
        work: impl FnOnce(Arc<Filesystem>) -> Work,
        respond: impl FnOnce(Reply, Value) + Send + 'static,
    ) {
        let (verb, request, inode, reply) = call;
        if self.filesystem.is_disconnected() {
            return reply.refuse(Errno::ENOTCONN);
        }
        let caller = Caller {
            request: request.request_id().0,
            thread: request.pid(),
            process,
            interrupted_by,
        };
        let serving = self.begin_serving(verb, request, inode, caller);
        let running = work(Arc::clone(&self.filesystem));
        let confirming = self.confirm_admission(verb, inode, caller.thread);
        let served = async move {
            let running = pin!(running);
            if let Some((reply, value)) = serving.finish(confirming, running, yields, reply).await {
                respond(reply, value);
            }
        };
        let author = self.caller(request).uid().map_or(Author::Unknown, Author::Uid);
        run(&self.runtime, Box::pin(as_author(author, served)));
    }

    fn begin_serving(&self, verb: Verb, request: &Request, inode: INodeNo, caller: Caller) -> Serving {
        let began = Instant::now();
        let resolves_path = matches!(
            verb,
            Verb::Lookup | Verb::GetAttributes | Verb::GetXattr | Verb::ReadLink | Verb::Open
        );
        Serving {
            verb,
            caller,
            began,
            step: resolves_path.then(|| self.filesystem.begin_path_step()),
            watched: self.activity.begin(verb, request, inode, began),
            waiting_since: self.filesystem.begin_request(caller.thread, began),
            filesystem: Arc::clone(&self.filesystem),
            callers: Arc::clone(&self.callers),
            statistics: Arc::clone(&self.statistics),
        }
    }

    /// Returns the check that must precede the request, if the kernel has admitted `thread` to the root by
    /// permissions that may be outdated.
    fn confirm_admission(&self, verb: Verb, inode: INodeNo, thread: u32) -> Option<Confirming> {
        if inode != INodeNo::ROOT || !follows_permission_check(verb) {
            return None;
        }
        let shown = self.view.root.admission(thread)?;
        Some(shown.confirm(Arc::clone(&self.filesystem)).boxed())
    }

    /// Returns the signals that interrupt a read or write through `handle` with these `flags`, and the
    /// process that may receive them. Without the page cache the request may be asynchronous. The kernel then
    /// reports no signal, although the caller cannot exit before the reply.
    pub(super) fn transfer_interrupted_by(
        &self,
        handle: u64,
        flags: fuser::OpenFlags,
    ) -> (InterruptedBy, u32) {
        if flags.0 & (libc::O_DIRECT | libc::O_APPEND) == 0 {
            (InterruptedBy::FatalSignals, 0)
        } else {
            (InterruptedBy::FatalSignalsOrExit, self.filesystem.opener(handle))
        }
    }

    /// Like [`FuseAdapter::serve`], for a write of `data`, which first waits for space in memory.
    pub(super) fn serve_write<Work: Pending<u32>>(
        &self,
        interrupted_by: InterruptedBy,
        process: u32,
        call: Call<'_, ReplyWrite>,
        data: &[u8],
        work: impl FnOnce(Arc<Filesystem>, Payload) -> Work + Send + 'static,
    ) {
        let payload = self.payloads.take(data);
        self.serve_until(
            interrupted_by,
            process,
            call,
            Yield::Data(|written: &u32| u64::from(*written)),
            move |fs| work(fs, payload),
            |reply, written: u32| reply.written(written),
        );
    }
}

type Confirming = BoxFuture<'static, Result<(), FsError>>;

/// A request whose work has not ended.
struct Serving {
    verb: Verb,
    caller: Caller,
    began: Instant,
    step: Option<PathStep>,
    watched: Option<WatchedCall>,
    waiting_since: Instant,
    filesystem: Arc<Filesystem>,
    callers: Arc<Callers>,
    statistics: Arc<Statistics>,
}

impl Serving {
    /// Runs the work and records it. Returns its result, or `None` if the request has been refused.
    ///
    /// `running` has no type of its own, so that this is not compiled again for each kind of request.
    async fn finish<Reply: Refuse, Value>(
        self,
        confirming: Option<Confirming>,
        running: Pin<&mut (dyn Future<Output = Result<Value, FsError>> + Send)>,
        yields: Yield<Value>,
        reply: Reply,
    ) -> Option<(Reply, Value)> {
        let mut running = pin!(async {
            if let Some(confirming) = confirming {
                confirming.await?;
            }
            running.await
        });
        let done = {
            let serving = pin!(self.callers.serve(self.caller, self.began, running.as_mut()));
            match &self.watched {
                Some(call) => attributed_to(call.requests(), serving).await,
                None => serving.await,
            }
        };
        self.filesystem
            .end_request(self.caller.thread, self.step, self.waiting_since);
        let ending = done.as_ref().map_or(Ending::Failed, Ending::of);
        let bytes = match (&done, &yields) {
            (Some(Ok(value)), Yield::Data(bytes_of)) => bytes_of(value),
            _ => 0,
        };
        self.statistics
            .record(self.verb, ending, bytes, self.began.elapsed());
        if let Some(call) = self.watched {
            call.end(self.verb, bytes);
        }
        match done {
            Some(Ok(_)) if self.filesystem.is_disconnected() => reply.refuse(Errno::ENOTCONN),
            Some(Ok(value)) => return Some((reply, value)),
            Some(Err(error)) => {
                reply.refuse(errno(error));
                // For an extended attribute, ENOSPC also means that the inode has too many.
                if error == FsError::NoSpace && !matches!(self.verb, Verb::SetXattr) {
                    full_disks::explain(&self.filesystem);
                }
            }
            None => {
                reply.refuse(Errno::EINTR);
                // The caller is gone. A failed write is reported later, like any other write-back failure.
                if let Ok(value) = run_interrupted(running).await
                    && let Yield::Handle(close) = yields
                {
                    close(self.filesystem, value);
                }
            }
        }
        None
    }
}

fn interrupted_by(verb: Verb) -> InterruptedBy {
    match verb {
        Verb::Lookup
        | Verb::GetAttributes
        | Verb::ReadLink
        | Verb::Open
        | Verb::OpenDirectory
        | Verb::ReadDirectory
        | Verb::Space
        | Verb::Seek
        | Verb::GetXattr
        | Verb::ListXattrs => InterruptedBy::TerminationRequests,
        Verb::GetLock | Verb::SetLock => InterruptedBy::AnySignal,
        Verb::Flush => InterruptedBy::FatalSignalsOrExit,
        _ => InterruptedBy::FatalSignals,
    }
}

/// Whether the kernel sends this request on a directory only if the caller has a permission for it. A name is
/// always looked up before it is changed.
fn follows_permission_check(verb: Verb) -> bool {
    matches!(
        verb,
        Verb::Lookup | Verb::Create | Verb::SetAttributes | Verb::SetXattr | Verb::RemoveXattr
    )
}

/// Releases a handle that never reached the kernel.
pub(super) fn close(filesystem: Arc<Filesystem>, opened: Opened) {
    quorumfs_runtime::spawn(async move {
        // It was opened a moment ago, so the handle exists.
        let _ = filesystem.release(opened.handle).await;
    });
}

/// Copies a name, so that it outlives its request.
pub(super) fn name_bytes(name: &OsStr) -> Bytes {
    Bytes::copy_from_slice(name.as_bytes())
}

/// Polls `work` once on this thread; if it must wait, it continues on `runtime`. A panic ends only `work`.
///
/// Not generic, so that tokio's task machinery is compiled once and not for each kind of request.
fn run(runtime: &tokio::runtime::Handle, mut work: BoxFuture<'static, ()>) {
    let _inside = runtime.enter();
    // No wakeup can be lost here, because `spawn` polls the future again.
    let mut context = Context::from_waker(Waker::noop());
    // After a panic the future is dropped without another poll, so its broken state is not used.
    match std::panic::catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(&mut context))) {
        Ok(Poll::Pending) => drop(runtime.spawn(work)),
        Ok(Poll::Ready(())) => {}
        // The panic hook has logged the panic, and the dropped reply sends EIO.
        Err(_panic) => drop(std::panic::catch_unwind(AssertUnwindSafe(|| drop(work)))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use quorumfs_tests::environment::HANG;

    #[test]
    fn frequent_requests_have_small_futures_because_each_request_copies_its_future() {
        use quorumfs_fs::WritePosition;
        use quorumfs_proto::command::Privileges;

        type Mounted = &'static Arc<Filesystem>;
        fn size<Work: Future>(_: impl FnOnce(Mounted) -> Work) -> usize {
            size_of::<Work>()
        }
        let at = WritePosition::At(0);
        let sizes = [
            size(|fs| fs.write(1, at, Bytes::new(), Privileges::Keep, Default::default())),
            size(|fs| fs.written_by(1, |_| true)),
            size(|fs| fs.flush(1)),
            size(|fs| fs.release(1)),
            size(|fs| fs.unlink(quorumfs_proto::InodeNumber::ROOT, b"")),
        ];
        assert!(sizes.iter().all(|size| *size <= 2 << 10), "{sizes:?}");
    }

    #[test]
    fn ready_work_runs_at_once_and_waiting_work_later() {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let done = Arc::new(AtomicUsize::new(0));
        let here = std::thread::current().id();
        let counter = Arc::clone(&done);
        run(
            runtime.handle(),
            Box::pin(async move {
                assert_eq!(std::thread::current().id(), here);
                counter.fetch_add(1, Ordering::SeqCst);
            }),
        );
        assert_eq!(done.load(Ordering::SeqCst), 1);

        let (sender, receiver) = tokio::sync::oneshot::channel();
        let (finished, finish) = std::sync::mpsc::channel();
        run(
            runtime.handle(),
            Box::pin(async move {
                let value: u32 = receiver.await.unwrap();
                tokio::time::sleep(Duration::from_millis(1)).await;
                finished.send((value, std::thread::current().id())).unwrap();
            }),
        );
        sender.send(7).unwrap();
        let (value, thread) = finish.recv_timeout(HANG).unwrap();
        assert_eq!(value, 7);
        assert_ne!(thread, here);
    }

    #[test]
    fn a_panic_drops_the_reply_and_spares_the_thread() {
        struct Reply(Arc<AtomicUsize>);
        impl Drop for Reply {
            fn drop(&mut self) {
                self.0.fetch_add(1, Ordering::SeqCst);
            }
        }
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let dropped = Arc::new(AtomicUsize::new(0));
        let reply = Reply(Arc::clone(&dropped));
        run(
            runtime.handle(),
            Box::pin(async move {
                let _reply = reply;
                panic!("on purpose, at once");
            }),
        );
        assert_eq!(dropped.load(Ordering::SeqCst), 1);
        let reply = Reply(Arc::clone(&dropped));
        run(
            runtime.handle(),
            Box::pin(async move {
                let _reply = reply;
                tokio::task::yield_now().await;
                panic!("on purpose, later");
            }),
        );
        let start = std::time::Instant::now();
        while dropped.load(Ordering::SeqCst) < 2 {
            assert!(start.elapsed() < HANG, "the reply was never dropped");
            std::thread::yield_now();
        }
    }
}
