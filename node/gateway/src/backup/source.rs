//! The tree that a backup pulls: a snapshot's root, or the directory of a job in that snapshot.

use std::convert::Infallible;
use std::sync::Arc;

use axum::http::Uri;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use quorumfs_api::transfer::Version;
use quorumfs_proto::snapshot::Snapshot;
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name, Query, codec};

use crate::connections::{ClientProgress, monitored_body};
use crate::files::access::{Access, Caller, if_exists};
use crate::files::error::{ApiError, ErrorCode};
use crate::files::locate::no_directory;
use crate::files::omitted::{Omitted, lacks_excluded};
use crate::files::pairs::is_hard_linked;
use crate::files::path::query_value;
use crate::snapshots::catalog::{named_in, no_snapshot, snapshot_name};

pub(super) struct Source {
    pub(super) access: Access,
    pub(super) snapshot: Snapshot,
    /// The directory at which all paths begin.
    pub(super) top: Attributes,
}

impl Source {
    pub(super) async fn of(caller: Caller, uri: &Uri) -> Result<Source, ApiError> {
        let name = named_in(uri)?;
        let home = Arc::clone(&caller.rights.home);
        let access = caller.access().await?;
        let snapshot = access.readable_snapshot(&name).await?;
        // An excluded directory looks empty, and a backup of it must not count as a success.
        if Omitted::of(&access, Some(snapshot.id)).await?.covers(&home) {
            return Err(lacks_excluded(&home));
        }
        let query = Query::resolve(InodeNumber::ROOT.in_snapshot(snapshot.id), home.to_vec());
        let top = if_exists(access.query(query).await)?.filter(|top| top.kind == FileKind::Directory);
        match top {
            // The path may have named another directory at that time.
            Some(top) if access.may_see(top.inode, snapshot.id).await? => Ok(Source {
                access,
                snapshot,
                top,
            }),
            _ => Err(no_directory(&home)),
        }
    }

    /// Fails if the snapshot has been deleted, or if the cluster is unavailable.
    pub(super) async fn require_snapshot(&self) -> Result<(), ApiError> {
        if self.access.snapshot(&self.snapshot.name).await?.id == self.snapshot.id {
            Ok(())
        } else {
            Err(no_snapshot(&self.snapshot.name))
        }
    }
}

/// Returns the snapshot that the parameter `since` names.
pub(super) fn since_in(uri: &Uri) -> Result<Option<Name>, ApiError> {
    let Some(query) = uri.query().filter(|query| !query.is_empty()) else {
        return Ok(None);
    };
    let since = query
        .strip_prefix("since=")
        .ok_or_else(|| ErrorCode::InvalidParameter.because("the only parameter is since=NAME"))?;
    snapshot_name(&query_value(since)?).map(Some)
}

pub(super) fn version_of(of: &Attributes) -> Version {
    let inode = of.inode.in_present();
    let state = (
        inode,
        of.birth_time,
        of.ctime,
        of.mtime,
        of.content_version,
        of.size,
    );
    let digest = ring::digest::digest(&ring::digest::SHA256, &codec::encode(&state));
    Version {
        inode: inode.0,
        kind: of.kind,
        size: if of.kind == FileKind::File { of.size } else { 0 },
        is_linked: is_hard_linked(of),
        content_version: of.content_version,
        fingerprint: digest.as_ref().as_chunks().0[0],
    }
}

/// Returns a response with `frames`, which report failures themselves.
pub(super) fn respond(
    frames: impl Stream<Item = Bytes> + Send + 'static,
    progress: Arc<ClientProgress>,
) -> Response {
    let body = monitored_body(frames.map(Ok::<_, Infallible>), progress);
    ([(CONTENT_TYPE, "application/octet-stream")], body).into_response()
}
