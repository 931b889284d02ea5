//! Error responses: an HTTP status and the JSON body `{code, message, hint}`.
//!
//! `code` is machine-readable and stable across releases. `message` describes what went wrong, and the
//! optional `hint` suggests a remedy.

use axum::Json;
use axum::http::StatusCode;
use axum::http::header::{HeaderName, HeaderValue, RETRY_AFTER};
use axum::response::{IntoResponse, Response};
use quorumfs_proto::FsError;

use super::ErrorBody;
use super::codes::ErrorCode;

/// The `Retry-After` value of a 503, in seconds: long enough for an election and the calls that waited for
/// it.
const RETRY_AFTER_S: u64 = 2;

/// An error that is sent as an HTTP response.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// The status of the response.
    pub status: StatusCode,
    /// A stable, machine-readable error code.
    pub code: ErrorCode,
    message: String,
    /// A suggested remedy.
    pub hint: Option<String>,
    /// Additional headers of the response.
    pub headers: Vec<(HeaderName, HeaderValue)>,
}

impl ErrorCode {
    /// Creates an error with this code, its usual status and a human-readable message.
    pub fn because(self, message: impl Into<String>) -> ApiError {
        ApiError::new(self.status(), self, message)
    }
}

impl ApiError {
    /// Creates the 408 for a request body that has stalled.
    pub fn body_timeout() -> ApiError {
        ErrorCode::BodyTimeout
            .because("timed out waiting for the request body")
            .hint("nothing was stored")
    }

    /// Like [`ErrorCode::because`], with another status than the usual one of `code`.
    pub fn new(status: StatusCode, code: ErrorCode, message: impl Into<String>) -> ApiError {
        ApiError {
            status,
            code,
            message: message.into(),
            hint: None,
            headers: Vec::new(),
        }
    }

    /// Adds a suggested remedy.
    pub fn hint(mut self, hint: impl Into<String>) -> ApiError {
        self.hint = Some(hint.into());
        self
    }

    /// Adds a header to the response.
    pub fn header(mut self, name: HeaderName, value: HeaderValue) -> ApiError {
        self.headers.push((name, value));
        self
    }

    /// Creates a 503: the request cannot be served right now, because of `reason`.
    pub fn unavailable(reason: impl Into<String>) -> ApiError {
        ErrorCode::Unavailable
            .because(reason)
            .hint("try again later; `quorumfs status` or GET /status shows whether the cluster is available")
            .header(RETRY_AFTER, HeaderValue::from(RETRY_AFTER_S))
    }

    /// Creates a 500: a bug or an unexpected failure in the node.
    pub fn internal(message: impl Into<String>) -> ApiError {
        ErrorCode::Internal
            .because(message)
            .hint("this is an internal error; see the node's log")
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        if self.status == StatusCode::INTERNAL_SERVER_ERROR {
            // The log filter `quorumfs_node` must match this message.
            tracing::error!(target: "quorumfs_node_http", code = self.code.name(), message = %self.message, "HTTP request failed");
        }
        let body = ErrorBody {
            code: self.code.name().to_string(),
            message: self.message,
            hint: self.hint,
        };
        let mut response = (self.status, Json(&body)).into_response();
        // Outer layers add advice to it, or show it as a page.
        response.extensions_mut().insert(body);
        response.headers_mut().extend(self.headers);
        response
    }
}

impl From<FsError> for ApiError {
    fn from(error: FsError) -> ApiError {
        let code = match error {
            FsError::NotFound => ErrorCode::NotFound,
            FsError::Exists => ErrorCode::Exists,
            FsError::NotDirectory => ErrorCode::NotADirectory,
            FsError::IsDirectory => ErrorCode::IsADirectory,
            FsError::NotEmpty => ErrorCode::DirectoryNotEmpty,
            FsError::TooManyLinks => ErrorCode::TooManyLinks,
            FsError::InvalidArgument | FsError::Range => ErrorCode::InvalidArgument,
            FsError::NameTooLong => ErrorCode::NameTooLong,
            FsError::NotPermitted | FsError::AccessDenied => ErrorCode::NotPermitted,
            FsError::ReadOnly => ErrorCode::ReadOnly,
            FsError::FileTooLarge | FsError::TooBig => ErrorCode::TooLarge,
            FsError::NoSpace => ErrorCode::NoSpace,
            FsError::QuotaExceeded => {
                return ErrorCode::QuotaExceeded
                    .because(error.to_string())
                    .hint("run `quorumfs quota get` on the directory and its parents to see the limits");
            }
            FsError::CrossesQuota => ErrorCode::CrossesQuota,
            FsError::NotSupported => ErrorCode::NotSupported,
            FsError::TimedOut => return ApiError::unavailable(error.to_string()),
            // The inode or chunk no longer exists although this node had it open: the session of the node was
            // lost, or the file changed during each attempt.
            FsError::Stale | FsError::ChunkDead => {
                return ApiError::unavailable("the file was changed or removed during the request");
            }
            FsError::WouldBlock => {
                return ErrorCode::Locked
                    .because("this file or directory is locked by another client")
                    .hint("try again later; a lock expires within an hour unless its owner refreshes it");
            }
            FsError::NoLocks => ErrorCode::TooManyLocks,
            // `BeyondEnd` is unexpected here, because no HTTP request seeks for holes.
            FsError::BeyondEnd | FsError::Deadlock | FsError::NoAttribute | FsError::Io => ErrorCode::IoError,
        };
        code.because(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failure_is_json_with_its_headers() {
        let response = ApiError::unavailable("no leader since 12 s").into_response();
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(response.headers()[RETRY_AFTER], "2");
        let body = axum::body::to_bytes(response.into_body(), 1 << 16).await.unwrap();
        let body: serde_json::Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(body["code"], "unavailable");
        assert_eq!(body["message"], "no leader since 12 s");
        assert_eq!(
            body["hint"],
            "try again later; `quorumfs status` or GET /status shows whether the cluster is available"
        );
    }

    #[test]
    fn filesystem_errors_map_to_statuses() {
        for (error, status) in [
            (FsError::NotFound, 404),
            (FsError::NotEmpty, 409),
            (FsError::NameTooLong, 400),
            (FsError::NoSpace, 507),
            (FsError::TimedOut, 503),
            (FsError::FileTooLarge, 413),
            (FsError::WouldBlock, 423),
        ] {
            assert_eq!(ApiError::from(error).status.as_u16(), status, "{error:?}");
        }
    }
}
