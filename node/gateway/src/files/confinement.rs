//! Keeps a directory-restricted token from reading snapshot contents that were outside its directory.
//!
//! A directory that is moved into the token's directory brings along its `.snapshots`, which expose what it contained at its old
//! location. Path-based authorization cannot detect this. This module therefore passes the token's directory to
//! [`Access`](super::access::Access), which checks every lookup that enters a snapshot.

use std::sync::Arc;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use quorumfs_proto::Name;

/// The directory to which a request is restricted. The authorization layer attaches it as a request extension.
#[derive(Clone, Debug)]
pub struct PermittedDirectory(pub Vec<Name>);

tokio::task_local! {
    static HOME: Arc<[Name]>;
}

/// Makes the directory of the request's token known to [`home`] while its handler runs.
pub(crate) async fn note_home(request: Request, next: Next) -> Response {
    match request.extensions().get::<PermittedDirectory>() {
        Some(PermittedDirectory(home)) => HOME.scope(home.as_slice().into(), next.run(request)).await,
        None => next.run(request).await,
    }
}

/// Runs `work` for a token that is restricted to `home`, which is empty for an unrestricted token.
pub(crate) async fn within<T>(home: Vec<Name>, work: impl Future<Output = T>) -> T {
    if home.is_empty() {
        work.await
    } else {
        HOME.scope(home.into(), work).await
    }
}

/// Returns the directory to which the current request is restricted. Must be called from the handler's task.
pub(crate) fn home() -> Option<Arc<[Name]>> {
    HOME.try_with(Arc::clone).ok()
}
