//! The filesystem as one HTTP request may use it: with its rights, and with a timeout.
//!
//! Invariant: only this module holds the filesystem, so a handler can neither skip a check nor make a change
//! without its author. [`reads`] and [`changes`] have the calls, and [`check`], [`past`] and [`decision`]
//! their rules.
//!
//! A mount blocks while there is no leader (guarantee P6), but an HTTP client needs a response. When a
//! request stops waiting, its call finishes in the background so that nothing is left half done. Waits
//! without side effects are interrupted; a mutation that was already sent is either voided or awaited before
//! the next one is sent.

mod changes;
mod check;
mod decision;
mod fate;
mod journal;
mod memberships;
mod past;
mod reach;
mod reads;
mod renames;
mod trees;
mod xattr_cache;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorumfs_flow::Activity;
use quorumfs_fs::interrupt::run_interrupted;
use quorumfs_fs::{Author, Filesystem, Handle, Pending, as_author};
use quorumfs_proto::durability::WriteBackSettings;
use quorumfs_proto::journal::Door;
use quorumfs_proto::query::TypedQuery;
use quorumfs_proto::{Attributes, FsError, InodeNumber, XattrName};
use quorumfs_runtime::ToEnd;
use tokio::runtime;

use self::check::Seen;
use super::budget::{Purpose, Reservation, exhausted};
use super::error::{ApiError, CallError};
use super::rights::Rights;
use super::{ClientHandle, Service};
use crate::connections::ClientProgress;

pub(crate) use self::changes::{CLOSED_MODE, Unlinked, marking};
pub(crate) use self::xattr_cache::XattrCache;

pub(crate) const FILE_MODE: u16 = 0o666;
pub(crate) const DIRECTORY_MODE: u16 = 0o777;

/// Extended attributes with their values.
pub(crate) type Xattrs = Vec<(XattrName, Bytes)>;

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
    pub(crate) rights: Rights,
    /// Whether the credential may administer what it reaches.
    pub(crate) has_admin_scope: bool,
}

impl FromRequestParts<Arc<Service>> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(head: &mut Parts, service: &Arc<Service>) -> Result<Caller, ApiError> {
        let rights = head.extensions.get::<Rights>().cloned();
        Ok(Caller {
            service: Arc::clone(service),
            progress: ClientProgress::of(head, service.node.timeouts),
            rights: rights.ok_or_else(|| ApiError::internal("the request was not authorized"))?,
            has_admin_scope: head.extensions.get::<Unprivileged>().is_none()
                && head.extensions.get::<MountCertificate>().is_none(),
        })
    }
}

impl Caller {
    /// Returns a caller that transfers no data, and therefore needs no connection.
    pub(crate) fn internal(service: &Arc<Service>, rights: Rights) -> Caller {
        Caller {
            service: Arc::clone(service),
            progress: Arc::new(ClientProgress::new(service.node.timeouts, None, None)),
            rights,
            has_admin_scope: false,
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
            seen: Arc::default(),
            is_building: false,
            unchecked_in: None,
            caller: self,
        })
    }
}

/// The filesystem as used by one request.
#[derive(Clone)]
pub(crate) struct Access {
    pub(crate) caller: Caller,
    filesystem: Arc<Filesystem>,
    pub(crate) timeout: Duration,
    seen: Arc<Mutex<Seen>>,
    /// See [`Access::building`].
    is_building: bool,
    /// See [`Access::unchecked_in`].
    unchecked_in: Option<InodeNumber>,
}

impl Access {
    /// Returns this access with its changes attributed to `door`.
    pub(crate) fn through(mut self, door: Door) -> Access {
        self.caller.rights.author.door = door;
        self
    }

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

    /// Returns this access for a call before which the leader may have to evict an unresponsive mount.
    fn outlasting_eviction(&self) -> Access {
        let mut access = self.clone();
        access.timeout += Duration::from_secs((*WriteBackSettings::EVICTION_S.end()).into());
        access
    }

    /// Runs `call` with the request's timeout. A call may have to wait for buffered writes, so the timeout
    /// runs only while no chunk upload makes progress.
    async fn call<T: 'static, Work: Pending<T>>(
        &self,
        call: impl FnOnce(Arc<Filesystem>) -> Work,
    ) -> Result<T, CallError> {
        self.call_while(&self.filesystem.cluster().put_progress(), call)
            .await
    }

    /// Like [`Access::call`], but the timeout runs only while `progress` is stalled.
    async fn call_while<T: 'static, Work: Pending<T>>(
        &self,
        progress: &Activity,
        call: impl FnOnce(Arc<Filesystem>) -> Work,
    ) -> Result<T, CallError> {
        if self
            .caller
            .rights
            .validity
            .as_ref()
            .is_some_and(|is_valid| !is_valid.0())
        {
            return Err(CallError::Denied(
                "the user has been removed, or has lost access to a folder".into(),
            ));
        }
        let author = Author::Stated(Arc::new(self.caller.rights.author.clone()));
        let call = as_author(author, call(Arc::clone(&self.filesystem)));
        self.wait_for(progress, ToEnd::with(call, as_interrupted)).await
    }

    /// The part of [`Access::call_while`] that is compiled for each type of result, and not for each call.
    async fn wait_for<T>(
        &self,
        progress: &Activity,
        call: ToEnd<Result<T, FsError>>,
    ) -> Result<T, CallError> {
        match progress.timeout(self.timeout, call).await {
            Some(Err(FsError::TimedOut)) | None => Err(CallError::Unavailable(self.unavailable_reason())),
            Some(result) => result.map_err(CallError::Rejected),
        }
    }

    /// Like [`Access::call`], for a call that changes the filesystem.
    async fn change<T: 'static, Work: Pending<T>>(
        &self,
        call: impl FnOnce(Arc<Filesystem>) -> Work,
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

    async fn ask<A: Send + 'static>(&self, query: TypedQuery<A>) -> Result<A, CallError> {
        self.call(|filesystem| async move { filesystem.metadata().ask(query).await })
            .await
    }
}

/// Continues a call whose request has ended.
fn as_interrupted<T: 'static>(mut call: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
    Box::pin(async move { run_interrupted(Pin::new(&mut call)).await })
}

/// An open file. Dropping it closes the file and discards writes that were not committed.
pub(crate) struct OpenFile {
    filesystem: Arc<Filesystem>,
    pub(crate) handle: Handle,
}

impl OpenFile {
    fn new(filesystem: Arc<Filesystem>, handle: Handle) -> OpenFile {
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

/// Converts the errors that mean "the request cannot reach this path" into `None`.
pub(crate) fn if_visible<T>(result: Result<T, CallError>) -> Result<Option<T>, CallError> {
    match result {
        Err(CallError::Denied(_) | CallError::Rejected(FsError::NotDirectory)) => Ok(None),
        result => if_present(result),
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
