//! `/restores`: records the restores from backups that are unfinished.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use quorumfs_api::endpoints;
use quorumfs_api::restores::{OWED_MAX, RestoreAttempt, RestoreUpdate, UnfinishedRestore};
use quorumfs_metadata::LogBody;
use quorumfs_metadata::backups::restores::{Attempt, RESTORES_MAX};
use quorumfs_node_cluster::administration::AdminRequest;
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::json_body::json_body;
use quorumfs_node_gateway::files::path::{decode_names, encode_path, joined};
use quorumfs_node_shared::node::Node;
use quorumfs_node_shared::token_text::parse_token_id;
use quorumfs_proto::FsError;
use quorumfs_proto::limits::NAME_BYTES_MAX;

use super::leader::{call_leader, confirmed_view};
use super::{RequestBody, parts, refusal};

pub(super) fn routes() -> super::Routes {
    super::Routes::default()
        .serve(endpoints::ListRestores::ROUTE, list)
        .serve(endpoints::UpdateRestore::ROUTE, update)
}

/// Serves `ListRestores`.
async fn list(State(node): State<Arc<Node>>) -> Result<Json<Vec<UnfinishedRestore>>, ApiError> {
    let restores = confirmed_view(parts(&node)?).await?.restores();
    let restores = restores.map_err(|fault| refusal(fault.into()))?;
    Ok(Json(Vec::from_iter(restores.into_iter().filter_map(|restore| {
        let attempt = restore.attempt?;
        Some(UnfinishedRestore {
            path: encode_path(&joined(&restore.path)),
            attempt: RestoreAttempt {
                token: format!("{:016x}", attempt.token.0),
                generation: attempt.generation,
                only: encode_path(&joined(&attempt.only)),
                was_empty: attempt.was_empty,
                owed: attempt.owed,
            },
        })
    }))))
}

/// Serves `UpdateRestore`.
async fn update(State(node): State<Arc<Node>>, body: RequestBody) -> Result<StatusCode, ApiError> {
    let update: RestoreUpdate = json_body(body, r#"{"path": "projects", "attempt": null}"#)?;
    let attempt = update.attempt.map(checked).transpose()?;
    let request = AdminRequest::Commit(LogBody::SetRestore {
        path: decode_names(&update.path)?,
        attempt,
    });
    match call_leader(&node, request).await? {
        Ok(_) => Ok(StatusCode::NO_CONTENT),
        Err(FsError::NoSpace) => Err(ErrorCode::TooManyRestores
            .because(format!("{RESTORES_MAX} restores are unfinished"))
            .hint("repeat or abandon those that `quorumfs status` lists")),
        Err(other) => Err(other.into()),
    }
}

fn checked(attempt: RestoreAttempt) -> Result<Attempt, ApiError> {
    let is_bounded = attempt.generation.len() <= NAME_BYTES_MAX && attempt.owed.len() <= OWED_MAX;
    let token = parse_token_id(&attempt.token).filter(|_| is_bounded).ok_or_else(|| {
        ErrorCode::InvalidParameter.because(format!(
            "an attempt needs a token's ID, a generation of at most {NAME_BYTES_MAX} bytes, and at most {OWED_MAX} directories"
        ))
    })?;
    Ok(Attempt {
        token,
        generation: attempt.generation,
        only: decode_names(&attempt.only)?,
        was_empty: attempt.was_empty,
        owed: attempt.owed,
    })
}
