//! Error responses: their codes and their body.

mod codes;
mod response;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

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
