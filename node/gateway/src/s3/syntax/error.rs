//! S3's errors and error responses.

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderName, HeaderValue};
use axum::response::{IntoResponse, Response};

pub use super::codes::Code;
use crate::dav::syntax::xml::escaped;

/// The beginning of every XML response.
pub const DECLARATION: &str = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n";

/// The header with the ID of a request.
pub const REQUEST_ID: &str = "x-amz-request-id";

impl Code {
    /// Creates an error with this code. The message states the cause and, if there is one, the remedy.
    pub fn because(self, message: impl Into<String>) -> S3Error {
        S3Error {
            code: self,
            message: message.into(),
            headers: Vec::new(),
        }
    }
}

/// An error that is sent to an S3 client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct S3Error {
    /// The machine-readable code.
    pub code: Code,
    /// The cause and the remedy.
    pub message: String,
    /// Additional headers of the response.
    pub headers: Vec<(HeaderName, HeaderValue)>,
}

/// What identifies a request in its response and in the log.
#[derive(Clone, Debug)]
pub struct RequestLabel {
    /// The value of [`REQUEST_ID`].
    pub id: u64,
    /// The path of the URL.
    pub resource: String,
}

impl RequestLabel {
    /// Labels a request for `resource` with a random ID.
    pub fn new(resource: &str) -> RequestLabel {
        RequestLabel {
            id: rand::random(),
            resource: resource.to_string(),
        }
    }
}

impl S3Error {
    /// Returns the error document. Unlike other documents, it has no namespace.
    pub fn to_xml(&self, label: &RequestLabel) -> String {
        let code = self.code.name();
        let message = escaped(&self.message);
        let resource = escaped(&label.resource);
        let id = label.id;
        format!(
            "{DECLARATION}<Error><Code>{code}</Code><Message>{message}</Message><Resource>{resource}</Resource>\
             <RequestId>{id}</RequestId></Error>"
        )
    }

    /// Returns the response to the request with `label`.
    pub fn respond(self, label: &RequestLabel) -> Response {
        if self.code == Code::InternalError {
            tracing::error!(id = label.id, message = %self.message, "S3 request failed");
        }
        let media_type = [(CONTENT_TYPE, "application/xml")];
        let mut response = (self.code.status(), media_type, self.to_xml(label)).into_response();
        response.headers_mut().extend(self.headers);
        response.headers_mut().insert(REQUEST_ID, label.id.into());
        response
    }
}

/// For a request that is rejected before it reaches the S3 router.
impl IntoResponse for S3Error {
    fn into_response(self) -> Response {
        self.respond(&RequestLabel::new("/"))
    }
}
