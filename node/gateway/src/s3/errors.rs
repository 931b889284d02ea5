//! Translates the errors of the code that S3 shares with REST.
//!
//! Invariant: an [`S3Error`] that passes through that code as an [`ApiError`] keeps its code, message and
//! headers.

use axum::http::StatusCode;
use quorumfs_proto::FsError;

use super::syntax::error::{Code, S3Error};
use crate::files::error::{ApiError, CallError, ErrorCode};

impl From<S3Error> for ApiError {
    fn from(error: S3Error) -> ApiError {
        let code = ErrorCode::S3 {
            name: error.code.name(),
            status: error.code.status(),
        };
        let mut carrier = code.because(error.message);
        carrier.headers = error.headers;
        carrier
    }
}

impl From<ApiError> for S3Error {
    fn from(error: ApiError) -> S3Error {
        let code = match (error.status, error.code) {
            (_, ErrorCode::S3 { name, .. }) => Code::named(name).unwrap_or(Code::InternalError),
            (_, ErrorCode::IncompleteBody | ErrorCode::LengthMismatch) => Code::IncompleteBody,
            (_, ErrorCode::NameTooLong) => Code::KeyTooLongError,
            (_, ErrorCode::QuotaExceeded) => Code::QuotaExceeded,
            (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _) => Code::AccessDenied,
            (StatusCode::NOT_FOUND, _) => Code::NoSuchKey,
            (StatusCode::REQUEST_TIMEOUT, _) => Code::RequestTimeout,
            (StatusCode::CONFLICT, _) => Code::KeyConflict,
            (StatusCode::PRECONDITION_FAILED, _) => Code::PreconditionFailed,
            (StatusCode::PAYLOAD_TOO_LARGE, _) => Code::EntityTooLarge,
            (StatusCode::RANGE_NOT_SATISFIABLE, _) => Code::InvalidRange,
            (StatusCode::LOCKED, _) => Code::Locked,
            (StatusCode::NOT_IMPLEMENTED, _) => Code::NotImplemented,
            (StatusCode::SERVICE_UNAVAILABLE, _) => Code::ServiceUnavailable,
            (StatusCode::INSUFFICIENT_STORAGE, _) => Code::InsufficientStorage,
            (status, _) if status.is_client_error() => Code::InvalidRequest,
            _ => Code::InternalError,
        };
        S3Error {
            code,
            message: match &error.hint {
                Some(hint) => format!("{error}; {hint}"),
                None if error.code == ErrorCode::NoSpace => {
                    format!("{error}; `quorumfs status` shows what uses the space")
                }
                None => error.to_string(),
            },
            headers: error.headers,
        }
    }
}

impl From<CallError> for S3Error {
    fn from(error: CallError) -> S3Error {
        ApiError::from(error).into()
    }
}

impl From<FsError> for S3Error {
    fn from(error: FsError) -> S3Error {
        ApiError::from(error).into()
    }
}
