//! `/mounts`: lists the mounts of the cluster, and evicts one.
//!
//! The replicated metadata decides which mounts exist, so that a silent mount is listed for as long as it holds anything. The leader
//! adds what it has heard from each.

use std::collections::HashMap;
use std::sync::Arc;

use super::leader::{administer_mounts, confirmed_view, require_support};
use crate::node::Node;
use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use quorumfs_api::access::MountView;
use quorumfs_api::errors;
use quorumfs_api::metrics::Origin;
use quorumfs_api::time::rfc3339;
use quorumfs_metadata::{Failure, View, level};
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_proto::SessionId;
use quorumfs_wire::MountContact;
use quorumfs_wire::administer_mounts_request::Action;

use super::tokens::mount_token_view;
use super::{parts, refusal};

/// The locked files of a mount are counted up to this number, to bound the cost of a listing.
const LOCKED_FILES_MAX: usize = 10_000;

/// Returns all mounts.
#[utoipa::path(
    get,
    path = "/mounts",
    tag = "mounts",
    responses(
        (status = 200, description = "The mounts, ordered by location", body = Vec<MountView>),
        errors::NoLeader,
    )
)]
pub(super) async fn list(State(node): State<Arc<Node>>) -> Result<Json<Vec<MountView>>, ApiError> {
    let view = confirmed_view(parts(&node)?).await?;
    let mut contacts = HashMap::new();
    if view.feature_level() >= level::MOUNT_TOKENS {
        let heard = administer_mounts(&node, Action::List(true)).await??;
        contacts.extend(heard.into_iter().map(|contact| (contact.session, contact)));
    }
    let describing = quorumfs_runtime::blocking(move || {
        let mut mounts = Vec::new();
        for session in view.living_sessions() {
            mounts.extend(describe(&view, session, contacts.remove(&session.0))?);
        }
        mounts.sort_by(|one: &MountView, other| {
            (&one.location, &one.opened).cmp(&(&other.location, &other.opened))
        });
        Ok(Json(mounts))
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
    // A client chooses its description, so a confined one must not be able to hide by posing as a node.
    let token = match view.session_token(session) {
        Some(id) => match mount_token_view(view, id)? {
            Some(token) => Some(token),
            // The token was revoked, and the session is about to end.
            None => return Ok(None),
        },
        None if view.only_makes_content(session)
            || Origin::of_description(&record.description) != Origin::Mount =>
        {
            return Ok(None);
        }
        None => None,
    };
    let contact = contact.unwrap_or_else(|| MountContact {
        silent_s: view.silence_ms(session) / 1000,
        ..MountContact::default()
    });
    let (location, version) = location_and_version(&record.description);
    let reported = contact.description.unwrap_or_default();
    let warning = reported.strip_prefix(&format!("{}: ", record.description));
    let trust = contact.trust.unwrap_or_default();
    Ok(Some(MountView {
        session: session.to_string(),
        location: location.to_string(),
        version: version.map(str::to_string),
        address: contact.address,
        token,
        opened: rfc3339(record.opened),
        silent_s: contact.silent_s,
        read_bytes: contact.read_bytes,
        written_bytes: contact.written_bytes,
        locked_files: view.files_locked_by(session, LOCKED_FILES_MAX)?,
        authorities: trust.authorities.iter().map(hex::encode).collect(),
        certificate_authority: trust.issuer.map(hex::encode),
        warning: warning.map(str::to_string),
    }))
}

/// Splits `mount on HOST:PATH (version VERSION, process ID)`, which is how released mounts describe themselves.
fn location_and_version(description: &str) -> (&str, Option<&str>) {
    let rest = description.strip_prefix("mount on ").unwrap_or(description);
    match rest.rsplit_once(" (version ") {
        Some((location, details)) => (location, details.split_once(',').map(|(version, _)| version)),
        None => (rest, None),
    }
}

/// Evicts a mount: ends its session, and so releases its locks and write leases.
///
/// A mount that is still running opens a new session. To keep it out, revoke its token.
#[utoipa::path(
    delete,
    path = "/mounts/{session}",
    tag = "mounts",
    params(("session" = String, Path, description = "The mount's session, in hexadecimal")),
    responses(
        (status = 204, description = "The session has ended"),
        (status = 404, description = "No mount has this session"),
        (status = 501, description = "Not all nodes are upgraded"),
        errors::NoLeader,
    )
)]
pub(super) async fn evict(
    State(node): State<Arc<Node>>,
    Path(text): Path<String>,
) -> Result<StatusCode, ApiError> {
    let unknown = || {
        ApiError::not_found("no_such_mount", format!("no mount has the session '{text}'"))
            .hint("`quorumfs mounts` shows the sessions")
    };
    let session = u64::from_str_radix(&text, 16).map_err(|_| unknown())?;
    {
        let view = confirmed_view(parts(&node)?).await?;
        describe(&view, SessionId(session), None)
            .map_err(refusal)?
            .ok_or_else(unknown)?;
        require_support(&view, "evicting a mount")?;
    }
    administer_mounts(&node, Action::EvictSession(session)).await??;
    Ok(StatusCode::NO_CONTENT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_description_gives_a_location() {
        for (description, expected) in [
            (
                "mount on a:/mnt (version 0.2.0, process 7)",
                ("a:/mnt", Some("0.2.0")),
            ),
            (
                "mount on a:/x (version 2) (version 1.0, process 7)",
                ("a:/x (version 2)", Some("1.0")),
            ),
            ("mount on a:/truncated (version 0.", ("a:/truncated", None)),
            ("another client", ("another client", None)),
        ] {
            assert_eq!(location_and_version(description), expected);
        }
    }
}
