//! The failures of the gateway's calls to the cluster, and the advice that it adds to error responses.

use axum::Json;
use axum::http::header::CONTENT_LENGTH;
use axum::response::{IntoResponse, Response};
use quorumfs_api::errors::ErrorBody;
use quorumfs_proto::FsError;

pub use quorumfs_api::errors::{ApiError, ErrorCode};

/// Adds `advice` as the hint of a response that reports full disks and has none.
pub(crate) fn with_space_advice(mut response: Response, advice: impl FnOnce() -> Option<String>) -> Response {
    if let Some(body) = response.extensions_mut().get_mut::<ErrorBody>()
        && body.has_code(ErrorCode::NoSpace)
        && body.hint.is_none()
    {
        body.hint = advice().or_else(|| Some("`quorumfs status` shows what uses the space".to_string()));
        *response.body_mut() = Json(&*body).into_response().into_body();
        response.headers_mut().remove(CONTENT_LENGTH);
    }
    response
}

/// The failure of a call to the cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The call failed with a filesystem error.
    #[error("{0}")]
    Rejected(FsError),
    /// The call timed out or its outcome is unknown, for the given reason.
    #[error("{0}")]
    Unavailable(String),
    /// The rights of the request do not permit the call, for the given reason.
    #[error("{0}")]
    Denied(String),
}

impl From<CallError> for ApiError {
    fn from(error: CallError) -> ApiError {
        match error {
            CallError::Rejected(error) => error.into(),
            CallError::Unavailable(reason) => ApiError::unavailable(reason),
            CallError::Denied(reason) => ErrorCode::NotPermitted.because(reason),
        }
    }
}
