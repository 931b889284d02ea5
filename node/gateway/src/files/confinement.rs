//! Keeps a token for one directory out of the parts of snapshots that were outside of that directory.
//!
//! A directory that has been moved into the token's directory brings its `.snapshots` along, with what it contained elsewhere. The
//! path of such a request is within the token's directory, so the authorization cannot tell. So [`Access`](super::access::Access) learns the directory here, and checks wherever a name leads
//! from the present into a snapshot.

use std::sync::Arc;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use quorumfs_proto::Name;

use super::dav::PermittedDirectory;

tokio::task_local! {
    static HOME: Arc<[Name]>;
}

/// Makes the directory of the request's token known to [`home`] while its handler runs.
pub(super) async fn note_home(request: Request, next: Next) -> Response {
    match request.extensions().get::<PermittedDirectory>() {
        Some(PermittedDirectory(home)) => HOME.scope(home.as_slice().into(), next.run(request)).await,
        None => next.run(request).await,
    }
}

/// Returns the directory that the current request must not leave. It must be called in the task of the handler.
pub(super) fn home() -> Option<Arc<[Name]>> {
    HOME.try_with(Arc::clone).ok()
}
