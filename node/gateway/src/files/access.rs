//! Filesystem calls with a timeout, on behalf of HTTP requests.
//!
//! A mount blocks while there is no leader (guarantee P6), but an HTTP client needs a response. When a
//! request stops waiting, its call finishes in the background so that nothing is left half done. Waits
//! without side effects are interrupted; a mutation that was already sent is either voided or awaited before
//! the next one is sent.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use bytes::Bytes;
use quorumfs_client::Client;
use quorumfs_flow::Activity;
use quorumfs_fs::interrupt::run_interrupted;
use quorumfs_fs::{Filesystem, Handle, NewFile, OpenFlags, Pending};
use quorumfs_proto::command::{NewInode, NewKind};
use quorumfs_proto::object::{ObjectDetail, ObjectLookup};
use quorumfs_proto::query::TypedQuery;
use quorumfs_proto::scope::Owner;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{
    Acl, AclKind, Attributes, FileKind, FsError, InodeNumber, Name, Operation, Outcome, Query, SymlinkTarget,
    XattrName, upload_modes,
};
use quorumfs_runtime::ToEnd;
use tokio::runtime;

use super::budget::{Purpose, Reservation, exhausted};
use super::error::{ApiError, CallError};
use super::{ClientHandle, Service};
use crate::connections::ClientProgress;

pub(crate) const FILE_MODE: u16 = 0o666;
pub(crate) const DIRECTORY_MODE: u16 = 0o777;

/// Extended attributes with their values.
pub(crate) type Xattrs = Vec<(XattrName, Bytes)>;

/// The directory to which a request is restricted. The authorization layer attaches it as a request
/// extension.
#[derive(Clone, Debug)]
pub struct PermittedDirectory(pub Vec<Name>);

/// The owner of the entries that a request creates, if its token names one. It grants and denies nothing.
#[derive(Clone, Copy, Debug)]
pub struct TokenOwner(pub Owner);

/// Marks a request without admin scope. Its restores drop the setuid and setgid bits and capabilities of
/// files.
#[derive(Clone, Copy, Debug)]
pub struct Unprivileged;

/// Marks a request with a mount's certificate, which may set any attribute but is not an administrator's.
#[derive(Clone, Copy, Debug)]
pub struct MountCertificate;

/// The client on whose behalf a handler works.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) service: Arc<Service>,
    pub(crate) progress: Arc<ClientProgress>,
    /// The directory to which the client's token is restricted; empty if it is unrestricted.
    ///
    /// A directory that is moved into it brings along its `.snapshots`, which expose what it contained at its
    /// old location. Path-based authorization cannot detect this, so [`Access`] checks every lookup that
    /// enters a snapshot.
    pub(crate) home: Arc<[Name]>,
    /// The owner of the entries that the client creates. By default, they belong to the owner of their
    /// directory.
    pub(crate) owner: Option<Owner>,
}

impl FromRequestParts<Arc<Service>> for Caller {
    type Rejection = Infallible;

    async fn from_request_parts(head: &mut Parts, service: &Arc<Service>) -> Result<Caller, Infallible> {
        let home = head.extensions.get::<PermittedDirectory>();
        Ok(Caller {
            service: Arc::clone(service),
            progress: ClientProgress::of(head, service.node.timeouts),
            home: home.map(|home| home.0.as_slice().into()).unwrap_or_default(),
            owner: head.extensions.get::<TokenOwner>().map(|owner| owner.0),
        })
    }
}

impl Caller {
    /// Returns a caller that transfers no data, and therefore needs no connection.
    pub(crate) fn internal(service: &Arc<Service>, home: Vec<Name>) -> Caller {
        Caller {
            service: Arc::clone(service),
            progress: Arc::new(ClientProgress::new(service.node.timeouts, None, None)),
            home: home.into(),
            owner: None,
        }
    }

    /// Returns the filesystem; 503 if the node does not connect in time.
    pub(crate) async fn access(self) -> Result<Access, ApiError> {
        let node = &self.service.node;
        let mut client = node.client.clone();
        let ready = client.wait_for(|handle| matches!(handle, ClientHandle::Ready(_)));
        let handle = match tokio::time::timeout(node.request_timeout, ready).await {
            Ok(Ok(handle)) => handle.clone(),
            Ok(Err(_)) | Err(_) => node.client.borrow().clone(),
        };
        let filesystem = match handle {
            ClientHandle::Ready(filesystem) => filesystem,
            ClientHandle::Connecting { reason } => return Err(ApiError::unavailable(reason)),
        };
        Ok(Access {
            filesystem,
            timeout: node.request_timeout,
            caller: self,
        })
    }
}

/// The filesystem as used by one request.
#[derive(Clone)]
pub(crate) struct Access {
    pub(crate) caller: Caller,
    pub(crate) filesystem: Arc<Filesystem<Client>>,
    pub(crate) timeout: Duration,
}

impl Access {
    /// Waits for `bytes` of the node's memory; 503 if they do not become available in time.
    pub(crate) async fn reserve(&self, purpose: Purpose, bytes: usize) -> Result<Reservation, ApiError> {
        let reserving = self
            .caller
            .service
            .memory
            .reserve(purpose, bytes, &self.caller.progress);
        tokio::time::timeout(self.timeout, reserving)
            .await
            .map_err(|_| exhausted())
    }

    /// Returns a reservation that has no bytes yet.
    pub(crate) fn empty_reservation(&self, purpose: Purpose) -> Reservation {
        self.caller
            .service
            .memory
            .empty(purpose, Some(&self.caller.progress))
    }

    /// Runs `call` with the request's timeout. A call may have to wait for buffered writes, so the timeout
    /// runs only while no chunk upload makes progress.
    pub(crate) async fn call<T: 'static, Work: Pending<T>>(
        &self,
        call: impl FnOnce(Arc<Filesystem<Client>>) -> Work,
    ) -> Result<T, CallError> {
        self.call_while(self.filesystem.cluster().put_progress(), call)
            .await
    }

    /// Like [`Access::call`], but the timeout runs only while `progress` is stalled.
    pub(crate) async fn call_while<T: 'static, Work: Pending<T>>(
        &self,
        progress: &Activity,
        call: impl FnOnce(Arc<Filesystem<Client>>) -> Work,
    ) -> Result<T, CallError> {
        let call = call(Arc::clone(&self.filesystem));
        let call = ToEnd::with(call, |mut call| {
            Box::pin(async move { run_interrupted(Pin::new(&mut call)).await })
        });
        match progress.timeout(self.timeout, call).await {
            Some(Err(FsError::TimedOut)) | None => Err(CallError::Unavailable(self.unavailable_reason())),
            Some(result) => result.map_err(CallError::Rejected),
        }
    }

    /// Like [`Access::call`], for a call that changes the filesystem.
    pub(crate) async fn change<T: 'static, Work: Pending<T>>(
        &self,
        call: impl FnOnce(Arc<Filesystem<Client>>) -> Work,
    ) -> Result<T, CallError> {
        match self.call(call).await {
            // The session ended during the call, so the cluster cannot report the outcome.
            Err(CallError::Rejected(FsError::Io)) => Err(CallError::Unavailable(
                "this node's session ended during the request; it is unknown whether the change took effect"
                    .to_string(),
            )),
            result => result,
        }
    }

    /// Applies `operations` atomically, as one command.
    pub(crate) async fn apply(&self, operations: Vec<Operation>) -> Result<Outcome, CallError> {
        self.change(|filesystem| async move { filesystem.apply_atomically(operations).await })
            .await
    }

    /// Returns the reason from the node's status if there is one, and otherwise a timeout message.
    fn unavailable_reason(&self) -> String {
        let status = (self.caller.service.node.status)();
        match status["reason"].as_str() {
            Some(reason) if !reason.is_empty() => reason.to_string(),
            _ => format!(
                "no quorum responded within {} ms, or an unresponsive mount has uncommitted changes to these files",
                self.timeout.as_millis()
            ),
        }
    }

    pub(crate) async fn query<A: Send + 'static>(&self, query: TypedQuery<A>) -> Result<A, CallError> {
        self.call(|filesystem| async move { filesystem.metadata().ask(query).await })
            .await
    }

    pub(crate) async fn lookup(&self, parent: InodeNumber, name: &Name) -> Result<Attributes, CallError> {
        let name = name.clone();
        let found = self
            .call(|filesystem| async move { filesystem.lookup(parent, name.as_bytes()).await })
            .await?;
        if parent.snapshot() != Some(SnapshotId::LIST) || self.may_enter(found.inode).await? {
            Ok(found)
        } else {
            Err(CallError::Rejected(FsError::NotFound))
        }
    }

    pub(crate) async fn attributes(&self, inode: InodeNumber) -> Result<Attributes, CallError> {
        self.call(|filesystem| async move { filesystem.attributes(inode, None).await })
            .await
    }

    /// Returns the attributes of the inode at `path` from the root; symbolic links are not followed.
    pub(crate) async fn resolve(&self, path: &[Name]) -> Result<Attributes, CallError> {
        if !self.caller.home.is_empty() {
            // A real directory may also be named `.snapshots`, so continue until a component actually enters
            // a snapshot.
            for end in (2..=path.len()).filter(|end| path[end - 2].is_of_snapshots()) {
                let top = self.resolve_anywhere(&path[..end]).await?.inode;
                if !self.may_enter(top).await? {
                    return Err(CallError::Rejected(FsError::NotFound));
                }
                if top.is_past() {
                    break;
                }
            }
        }
        self.resolve_anywhere(path).await
    }

    /// Whether the request may see the version of `directory` in `snapshot`: it must have been inside the
    /// token's directory at that time.
    pub(crate) async fn may_see(
        &self,
        directory: InodeNumber,
        snapshot: SnapshotId,
    ) -> Result<bool, CallError> {
        if self.caller.home.is_empty() {
            return Ok(true);
        }
        let home = self.caller.home.clone();
        self.call(|filesystem| async move {
            let home = filesystem.resolve(&home).await?.inode;
            let mut inode = directory.in_present();
            while inode != home {
                let parent = match filesystem.attributes(inode.in_snapshot(snapshot), None).await {
                    Err(FsError::NotFound | FsError::Stale) => return Ok(false),
                    found => found?.parent.in_present(),
                };
                if parent == inode {
                    return Ok(false);
                }
                inode = parent;
            }
            Ok(true)
        })
        .await
    }

    /// Whether this request may see `top`, which is an entry of a `.snapshots` directory.
    pub(crate) async fn may_enter(&self, top: InodeNumber) -> Result<bool, CallError> {
        match top.snapshot() {
            Some(snapshot) => self.may_see(top, snapshot).await,
            None => Ok(true),
        }
    }

    /// Returns the directory at `path`, if there is one.
    pub(crate) async fn find_directory(&self, path: &[Name]) -> Result<Option<Attributes>, ApiError> {
        Ok(if_exists(self.resolve(path).await)?.filter(|found| found.kind == FileKind::Directory))
    }

    /// Follows `path` from the directory `from` as far as it exists, with the S3 record of each component.
    pub(crate) async fn object(
        &self,
        from: InodeNumber,
        path: Vec<Name>,
    ) -> Result<Box<ObjectLookup>, CallError> {
        self.query(Query::object(from, path, ObjectDetail::default()))
            .await
    }

    /// Opens a file for reading. Returns `None` if it no longer exists.
    pub(crate) async fn open(&self, inode: InodeNumber) -> Result<Option<OpenFile>, CallError> {
        let opened = self.call(|filesystem| async move {
            let opened = filesystem.open(inode, OpenFlags::from(libc::O_RDONLY)).await?;
            Ok(OpenFile::new(filesystem, opened.handle))
        });
        if_present(opened.await)
    }

    /// Returns the owner of a new entry of `directory`. A setgid directory passes on its group, as it does on
    /// a mount.
    pub(crate) fn owner_in(&self, directory: &Attributes) -> Owner {
        let Attributes { uid, gid, mode, .. } = *directory;
        match self.caller.owner {
            None => Owner { uid, gid },
            Some(owner) if u32::from(mode) & libc::S_ISGID != 0 => Owner { gid, ..owner },
            Some(owner) => owner,
        }
    }

    /// Returns the umask for a new entry of `directory`.
    pub(crate) async fn umask_in(&self, directory: &Attributes) -> Result<u16, CallError> {
        if !upload_modes::has_team_mode(directory.mode) {
            return Ok(upload_modes::UMASK);
        }
        let xattrs = self.xattrs_unless_removed(directory).await?;
        let [access, default] = [AclKind::Access, AclKind::Default].map(|kind| {
            let found = xattrs.iter().find(|(name, _)| AclKind::of(name) == Some(kind));
            found.map(|(_, value)| &value[..])
        });
        Ok(upload_modes::umask_in(directory.mode, access, default))
    }

    /// Creates an empty file or directory. The command ends with `then`.
    pub(crate) async fn create(
        &self,
        parent: &Attributes,
        name: Name,
        kind: NewKind,
        then: Vec<Operation>,
    ) -> Result<Attributes, CallError> {
        let mode = if kind == NewKind::Directory {
            DIRECTORY_MODE
        } else {
            FILE_MODE
        };
        let inode = parent.inode;
        let umask = self.umask_in(parent).await?;
        let Owner { uid, gid } = self.owner_in(parent);
        let new = NewInode { kind, mode, uid, gid };
        self.change(|filesystem| async move {
            filesystem
                .make_node(inode, name.as_bytes(), new, umask, &then)
                .await
        })
        .await
    }

    async fn resolve_anywhere(&self, path: &[Name]) -> Result<Attributes, CallError> {
        let path = path.to_vec();
        self.call(|filesystem| async move { filesystem.resolve(&path).await })
            .await
    }

    /// Creates a file that has no name and counts against no quota until it is linked. The command ends with
    /// `then`.
    pub(crate) async fn create_unnamed(
        &self,
        new: NewFile,
        then: Vec<Operation>,
    ) -> Result<OpenFile, CallError> {
        self.change(|filesystem| async move {
            let handle = filesystem.create_unnamed(new, &then).await?;
            Ok(OpenFile::new(filesystem, handle))
        })
        .await
    }

    pub(crate) async fn read_link(&self, inode: InodeNumber) -> Result<SymlinkTarget, CallError> {
        self.call(|filesystem| async move { filesystem.read_link(inode).await })
            .await
    }

    /// Returns the extended attributes with their values.
    pub(crate) async fn xattrs(&self, of: &Attributes) -> Result<Xattrs, CallError> {
        if of.xattr_count == 0 {
            return Ok(Vec::new());
        }
        let inode = of.inode;
        self.call(|filesystem| async move { filesystem.xattrs(inode).await })
            .await
    }

    /// Like [`Access::xattrs`], but a file that was removed concurrently has none.
    pub(crate) async fn xattrs_unless_removed(&self, of: &Attributes) -> Result<Xattrs, CallError> {
        match self.xattrs(of).await {
            Err(CallError::Rejected(FsError::Stale)) => Ok(Vec::new()),
            result => result,
        }
    }

    /// Returns the default access control list of `directory`.
    pub(crate) async fn default_acl(&self, directory: &Attributes) -> Result<Option<Acl>, CallError> {
        if directory.xattr_count == 0 {
            return Ok(None);
        }
        let inode = directory.inode;
        self.call(|filesystem| async move { filesystem.metadata().default_acl(inode).await })
            .await
    }
}

/// An open file. Dropping it closes the file and discards writes that were not committed.
pub(crate) struct OpenFile {
    filesystem: Arc<Filesystem<Client>>,
    pub(crate) handle: Handle,
}

impl OpenFile {
    pub(crate) fn new(filesystem: Arc<Filesystem<Client>>, handle: Handle) -> OpenFile {
        OpenFile { filesystem, handle }
    }

    /// Returns an error if written bytes of this unnamed file were lost.
    pub(crate) fn check_written(&self) -> Result<(), ApiError> {
        match self.filesystem.failure(self.handle) {
            // The file has no name, so if it does not exist, the session was lost.
            Err(FsError::NotFound) => Err(FsError::Stale.into()),
            result => Ok(result?),
        }
    }

    /// Returns the last known attributes.
    pub(crate) fn attributes(&self) -> Result<Attributes, FsError> {
        self.filesystem.known_attributes(self.handle)
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        if let Ok(runtime) = runtime::Handle::try_current() {
            // The close begins before the response is sent, because the client's next upload may need the
            // quota of this file.
            let closed = self.filesystem.discard(self.handle);
            runtime.spawn(async move {
                if let Err(error) = closed.await {
                    tracing::error!(%error, "cannot close a file of an HTTP request");
                }
            });
        }
    }
}

/// Separates filesystem errors, which the caller handles (the inner result), from unavailability (the outer
/// result).
pub(crate) fn fs_result<T>(result: Result<T, CallError>) -> Result<Result<T, FsError>, ApiError> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(CallError::Rejected(error)) => Ok(Err(error)),
        Err(unavailable) => Err(unavailable.into()),
    }
}

/// Converts the errors that mean "no such path" into `None`.
pub(crate) fn if_exists<T>(result: Result<T, CallError>) -> Result<Option<T>, ApiError> {
    match fs_result(result)? {
        Err(FsError::NotFound | FsError::NotDirectory | FsError::Stale) => Ok(None),
        result => Ok(Some(result?)),
    }
}

/// Converts the errors that mean "this inode or entry has been removed" into `None`.
pub(crate) fn if_present<T>(result: Result<T, CallError>) -> Result<Option<T>, CallError> {
    match result {
        Err(CallError::Rejected(FsError::NotFound | FsError::Stale)) => Ok(None),
        result => result.map(Some),
    }
}

/// The maximum number of attempts when concurrent changes interfere with a request.
pub(crate) const ATTEMPTS_MAX: usize = 20;

/// Whether `error` may be due to a concurrent change to the namespace, so that a retry could succeed.
pub(crate) fn is_outdated(error: FsError) -> bool {
    use FsError::{Exists, IsDirectory, NotDirectory, NotEmpty, NotFound, Stale};
    matches!(
        error,
        NotFound | Exists | Stale | NotDirectory | IsDirectory | NotEmpty
    )
}

pub(crate) fn changed_each_time() -> ApiError {
    ApiError::unavailable("the path kept changing during the request")
}

/// Converts the errors that a concurrent change may have caused into `None`.
pub(crate) fn unless_outdated<T>(result: Result<T, CallError>) -> Result<Option<T>, CallError> {
    match result {
        Err(CallError::Rejected(error)) if is_outdated(error) => Ok(None),
        result => result.map(Some),
    }
}
