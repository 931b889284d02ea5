//! Error responses: their codes, their body, and the errors that many routes have in common.
//!
//! A route lists such an error by name, and the comment of the error is its description in the OpenAPI
//! document.

mod codes;
mod response;

use serde::{Deserialize, Serialize};
use utoipa::{IntoResponses, ToSchema};

pub use codes::ErrorCode;
pub use response::ApiError;

/// The body of the response to a failed request.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ErrorBody {
    /// A stable, machine-readable error code.
    #[schema(example = "not_found")]
    pub code: String,
    /// A human-readable description of the problem.
    pub message: String,
    /// A suggested remedy, if there is one.
    pub hint: Option<String>,
}

impl ErrorBody {
    /// Whether the response has `code`. The field is text, because a newer node may send an unknown code.
    pub fn has_code(&self, code: ErrorCode) -> bool {
        self.code == code.name()
    }
}

/// The request is invalid
#[derive(IntoResponses)]
#[response(status = 400)]
pub struct InvalidRequest;

/// The path does not exist
#[derive(IntoResponses)]
#[response(status = 404)]
pub struct NoSuchPath;

/// There is no such snapshot
#[derive(IntoResponses)]
#[response(status = 404)]
pub struct NoSuchSnapshot;

/// The node is still starting
#[derive(IntoResponses)]
#[response(status = 503)]
pub struct Starting;

/// There is no leader
#[derive(IntoResponses)]
#[response(status = 503)]
pub struct NoLeader;

/// Timed out waiting for a quorum
#[derive(IntoResponses)]
#[response(status = 503)]
pub struct NoQuorum;
