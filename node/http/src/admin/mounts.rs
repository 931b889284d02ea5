//! `/mounts`: lists the mounts of the cluster, and evicts or fences one.
//!
//! The replicated metadata decides which mounts exist, so that a silent mount is listed for as long as it
//! holds anything. The leader adds what it has heard from each.

use std::collections::HashMap;
use std::sync::Arc;

use super::leader::{call_leader, confirmed_view};
use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use quorumfs_api::access::{MountState, MountView, MountsQuery};
use quorumfs_api::endpoints;
use quorumfs_api::time::rfc3339;
use quorumfs_metadata::{AbsentMount, Failure, SessionRecord, View};
use quorumfs_node_cluster::administration::AdminRequest;
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_shared::node::Node;
use quorumfs_proto::{ClientKind, FsError, SessionId, Timestamp};
use quorumfs_wire::MountContact;

use super::token_views::stored_view;
use super::{parts, refusal};

/// The locked files of a mount are counted up to this number, to bound the cost of a listing.
const LOCKED_FILES_MAX: usize = 10_000;
/// A fenced mount is listed for this many seconds. The fence itself stays.
const FENCE_LISTED_S: i64 = 24 * 3600;

pub(super) fn routes() -> super::Routes {
    super::Routes::default()
        .serve(endpoints::ListMounts::ROUTE, list)
        .serve(endpoints::EvictMount::ROUTE, evict)
        .serve(endpoints::FenceMount::ROUTE, fence)
}

/// Serves `ListMounts`.
async fn list(
    State(node): State<Arc<Node>>,
    query: Result<Query<MountsQuery>, QueryRejection>,
) -> Result<Json<Vec<MountView>>, ApiError> {
    let Query(query) = query.map_err(|error| ErrorCode::InvalidParameter.because(error.body_text()))?;
    listed(&node, query.all).await.map(Json)
}

/// Returns the mounts that have a session, and with `all` the absent ones too.
pub(super) async fn listed(node: &Node, all: bool) -> Result<Vec<MountView>, ApiError> {
    let view = confirmed_view(parts(node)?).await?;
    let heard = call_leader(node, AdminRequest::ListMounts).await??.contacts;
    let mut contacts: HashMap<_, _> = heard
        .into_iter()
        .map(|contact| (contact.session, contact))
        .collect();
    let now = parts(node)?.context.stamps.now();
    let describing = quorumfs_runtime::blocking(move || {
        let mut mounts = Vec::new();
        for session in view.living_sessions() {
            mounts.extend(describe(&view, session, contacts.remove(&session.0))?);
        }
        if all {
            for mount in view.absent_mounts()? {
                mounts.extend(describe_absent(&view, &mount, now)?);
            }
        }
        mounts.sort_by(|one: &MountView, other| {
            (&one.location, &one.opened).cmp(&(&other.location, &other.opened))
        });
        Ok(mounts)
    });
    let described = describing
        .await
        .map_err(|_| ApiError::unavailable("the node is stopping"))?;
    described.map_err(refusal)
}

/// Returns `None` unless `session` is the live session of a mount.
fn describe(
    view: &View,
    session: SessionId,
    contact: Option<MountContact>,
) -> Result<Option<MountView>, Failure> {
    let Some(record) = view.session(session)?.filter(|record| record.ended.is_none()) else {
        return Ok(None);
    };
    // A client chooses its kind, so a confined one must not be able to hide by posing as a node.
    let token = match view.session_token(session) {
        Some(id) => match stored_view(view, id)? {
            Some(token) => Some(token),
            // The token was revoked, and the session is about to end.
            None => return Ok(None),
        },
        None if view.only_makes_content(session) || record.client.kind == ClientKind::Node => {
            return Ok(None);
        }
        None => None,
    };
    let contact = contact.unwrap_or_else(|| MountContact {
        silent_s: view.silence_ms(session) / 1000,
        ..MountContact::default()
    });
    let trust = contact.trust.unwrap_or_default();
    Ok(Some(MountView {
        state: MountState::Active,
        address: contact.address,
        token,
        silent_s: contact.silent_s,
        read_bytes: contact.read_bytes,
        written_bytes: contact.written_bytes,
        rates: contact.rates.map(Into::into),
        locked_files: view.files_locked_by(session, LOCKED_FILES_MAX)?,
        authorities: trust.authorities.iter().map(hex::encode).collect(),
        certificate_authority: trust.issuer.map(hex::encode),
        ..recorded(session, &record)
    }))
}

/// Returns the part of a mount's view that the record of its session has.
fn recorded(session: SessionId, record: &SessionRecord) -> MountView {
    let client = &record.client;
    MountView {
        session: session.to_string(),
        location: client.location(),
        host: client.host.clone(),
        mount_point: client.mount_point.clone(),
        machine: client.origin.map(|origin| origin.machine.to_string()),
        version: client.version.clone(),
        opened: rfc3339(record.opened),
        ..MountView::default()
    }
}

/// Returns `None` for a mount that needs no more attention, because its token was revoked or it was fenced
/// long ago.
fn describe_absent(view: &View, mount: &AbsentMount, now: Timestamp) -> Result<Option<MountView>, Failure> {
    let state = match mount.fenced {
        Some(fenced) if now.seconds - fenced.seconds > FENCE_LISTED_S => return Ok(None),
        Some(_) => MountState::Fenced,
        None => MountState::Absent,
    };
    let token = match mount.token.map(|id| stored_view(view, id)).transpose()? {
        Some(None) => return Ok(None),
        token => token.flatten(),
    };
    let ended = mount.record.ended.unwrap_or(now).min(now);
    Ok(Some(MountView {
        state,
        token,
        silent_s: now.seconds.abs_diff(ended.seconds),
        ..recorded(mount.session, &mount.record)
    }))
}

/// Serves `EvictMount`.
async fn evict(State(node): State<Arc<Node>>, Path(text): Path<String>) -> Result<StatusCode, ApiError> {
    let unknown = || {
        ErrorCode::NoSuchMount
            .because(format!("no mount has the session '{text}'"))
            .hint("`quorumfs mounts` shows the sessions")
    };
    let session = u64::from_str_radix(&text, 16).map_err(|_| unknown())?;
    {
        let view = confirmed_view(parts(&node)?).await?;
        describe(&view, SessionId(session), None)
            .map_err(refusal)?
            .ok_or_else(unknown)?;
    }
    call_leader(&node, AdminRequest::EvictMount(SessionId(session))).await??;
    Ok(StatusCode::NO_CONTENT)
}

/// Serves `FenceMount`.
pub(super) async fn fence(
    State(node): State<Arc<Node>>,
    Path(text): Path<String>,
) -> Result<StatusCode, ApiError> {
    let unknown = || {
        ErrorCode::NoSuchMount
            .because(format!("no mount has the session '{text}'"))
            .hint("`quorumfs mounts --all` shows the sessions")
    };
    let session = u64::from_str_radix(&text, 16).map_err(|_| unknown())?;
    match call_leader(&node, AdminRequest::FenceMount(SessionId(session))).await? {
        Ok(_) => Ok(StatusCode::NO_CONTENT),
        Err(FsError::NotFound) => Err(unknown()),
        Err(FsError::NotSupported) => Err(ErrorCode::MountTooOld
            .because("the mount was not fenced, because its version is too old")
            .hint(
                "power its machine off, or revoke its token or certificate; upgrade it before mounting again",
            )),
        Err(error) => Err(error.into()),
    }
}
