//! `/recovery/…` and `/repair/…`: this node's missing replicas and scrub results, verification of a file, and
//! metadata audits.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use quorumfs_api::endpoints;
use quorumfs_api::healing::{
    AuditReport, FileResult, RecoveryStatus, RepairStatus, SyncReport, VerifyRequest,
};
use quorumfs_metadata::Failure;
use quorumfs_proto::{FsError, Name};

use super::leader::call_leader;
use super::{RequestBody, blocking, parts};
use quorumfs_node_cluster::administration::AdminRequest;
use quorumfs_node_cluster::integrity::repair::verify::VerifyError;
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::json_body::json_body;
use quorumfs_node_shared::node::Node;

/// The maximum length of a decoded path (Linux's PATH_MAX).
const PATH_BYTES_MAX: usize = 4096;

pub(super) fn routes() -> super::Routes {
    super::Routes::default()
        .serve(endpoints::GetRecoveryStatus::ROUTE, recovery_status)
        .serve(endpoints::BeginRecovery::ROUTE, sync)
        .serve(endpoints::GetRepairStatus::ROUTE, repair_status)
        .serve(endpoints::VerifyFile::ROUTE, verify)
        .serve(endpoints::GetAudit::ROUTE, audit)
        .serve(endpoints::BeginAudit::ROUTE, begin_audit)
}

/// Serves `GetRepairStatus`.
async fn repair_status(State(node): State<Arc<Node>>) -> Result<Json<RepairStatus>, ApiError> {
    let parts = parts(&node)?;
    let repair = Arc::clone(&parts.repair);
    let lost = parts.lost_chunks();
    blocking(move || repair.status(lost)).await.map(Json)
}

/// Serves `GetAudit`.
async fn audit(State(node): State<Arc<Node>>) -> Result<Json<Option<AuditReport>>, ApiError> {
    Ok(Json(parts(&node)?.auditor.report()))
}

/// Serves `BeginAudit`.
async fn begin_audit(State(node): State<Arc<Node>>) -> Result<StatusCode, ApiError> {
    call_leader(&node, AdminRequest::BeginAudit).await??;
    Ok(StatusCode::ACCEPTED)
}

/// Serves `VerifyFile`.
async fn verify(State(node): State<Arc<Node>>, body: RequestBody) -> Result<Json<FileResult>, ApiError> {
    let request: VerifyRequest = json_body(body, r#"{"file_path": "docs/letter.txt"}"#)?;
    let path = names(&request.file_path)?;
    let verified = parts(&node)?
        .repair
        .verify_file(path, &request.file_path, request.from)
        .await;
    verified.map(Json).map_err(|error| match error {
        VerifyError::Metadata(Failure::Rejected(FsError::NotFound | FsError::Stale)) => {
            ErrorCode::NotFound.because(format!("'{}' does not exist", request.file_path))
        }
        VerifyError::Metadata(Failure::Rejected(FsError::InvalidArgument)) => {
            ErrorCode::NotAFile.because(format!("'{}' is not a regular file", request.file_path))
        }
        VerifyError::Metadata(failure) => super::refusal(failure),
        VerifyError::Internal(reason) => ApiError::internal(reason),
    })
}

/// Splits a path into names. Nothing is resolved: `.` and `..` are rejected.
fn names(path: &str) -> Result<Vec<Name>, ApiError> {
    let invalid = |reason: String| {
        ErrorCode::InvalidPath
            .because(reason)
            .hint("a path consists of names of 1 to 255 bytes, separated by '/', as in docs/letter.txt")
    };
    if path.len() > PATH_BYTES_MAX {
        return Err(invalid(format!("the path is longer than {PATH_BYTES_MAX} bytes")));
    }
    let path = path.strip_prefix('/').unwrap_or(path);
    path.split('/')
        .map(|name| {
            let checked = Name::new(name.as_bytes().to_vec());
            checked.map_err(|error| invalid(format!("'{name}' is not a valid name: {error}")))
        })
        .collect()
}

/// Serves `GetRecoveryStatus`.
async fn recovery_status(State(node): State<Arc<Node>>) -> Result<Json<RecoveryStatus>, ApiError> {
    Ok(Json(parts(&node)?.recovery.status_now().await))
}

/// Serves `BeginRecovery`.
async fn sync(State(node): State<Arc<Node>>) -> Result<(StatusCode, Json<SyncReport>), ApiError> {
    Ok((StatusCode::ACCEPTED, Json(parts(&node)?.recovery.sync())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_contain_only_valid_names() {
        let count = |path: &str| names(path).map(|names| names.len()).ok();
        assert_eq!(count("a/b c/ü"), Some(3));
        assert_eq!(count("/a"), Some(1));
        for wrong in ["", "/", "a//b", "a/", "../a", "a/./b", "a\0b", &"x".repeat(5000)] {
            assert_eq!(count(wrong), None, "{wrong:?}");
        }
    }
}
