//! S3's error codes and error responses.
//!
//! Clients decide by code and status whether to retry, so each code has the status that it has at AWS. The last five codes are our
//! own, for conditions that only a filesystem has.

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};

use crate::dav::syntax::xml::escaped;

/// The beginning of every XML response.
pub const DECLARATION: &str = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n";

/// The header with the ID of a request.
pub const REQUEST_ID: &str = "x-amz-request-id";

macro_rules! codes {
    ($($code:ident $status:ident,)*) => {
        /// The code of an error.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[allow(missing_docs, reason = "the protocol defines the names")]
        pub enum Code { $($code,)* }

        impl Code {
            /// Returns the code as it is sent.
            pub fn name(self) -> &'static str {
                match self { $(Code::$code => stringify!($code),)* }
            }

            /// Returns the status of responses with this code.
            pub fn status(self) -> StatusCode {
                match self { $(Code::$code => StatusCode::$status,)* }
            }

            /// The inverse of [`Code::name`].
            pub fn named(name: &str) -> Option<Code> {
                [$(Code::$code,)*].into_iter().find(|code| code.name() == name)
            }
        }
    };
}

codes! {
    AccessControlListNotSupported BAD_REQUEST,
    AccessDenied FORBIDDEN,
    AccessForbidden FORBIDDEN,
    AuthorizationHeaderMalformed BAD_REQUEST,
    AuthorizationQueryParametersError BAD_REQUEST,
    BadDigest BAD_REQUEST,
    BucketAlreadyExists CONFLICT,
    BucketAlreadyOwnedByYou CONFLICT,
    BucketNotEmpty CONFLICT,
    ConditionalRequestConflict CONFLICT,
    EntityTooLarge BAD_REQUEST,
    EntityTooSmall BAD_REQUEST,
    ExpiredToken BAD_REQUEST,
    IncompleteBody BAD_REQUEST,
    InternalError INTERNAL_SERVER_ERROR,
    InvalidAccessKeyId FORBIDDEN,
    InvalidArgument BAD_REQUEST,
    InvalidBucketName BAD_REQUEST,
    InvalidDigest BAD_REQUEST,
    InvalidPart BAD_REQUEST,
    InvalidPartNumber RANGE_NOT_SATISFIABLE,
    InvalidPartOrder BAD_REQUEST,
    InvalidPolicyDocument BAD_REQUEST,
    InvalidRange RANGE_NOT_SATISFIABLE,
    InvalidRequest BAD_REQUEST,
    InvalidStorageClass BAD_REQUEST,
    InvalidTag BAD_REQUEST,
    InvalidURI BAD_REQUEST,
    KeyTooLongError BAD_REQUEST,
    MalformedPOSTRequest BAD_REQUEST,
    MalformedTrailerError BAD_REQUEST,
    MalformedXML BAD_REQUEST,
    MaxMessageLengthExceeded BAD_REQUEST,
    MaxPostPreDataLengthExceededError BAD_REQUEST,
    MetadataTooLarge BAD_REQUEST,
    MethodNotAllowed METHOD_NOT_ALLOWED,
    MissingContentLength LENGTH_REQUIRED,
    NoSuchBucket NOT_FOUND,
    NoSuchBucketPolicy NOT_FOUND,
    NoSuchCORSConfiguration NOT_FOUND,
    NoSuchConfiguration NOT_FOUND,
    NoSuchKey NOT_FOUND,
    NoSuchLifecycleConfiguration NOT_FOUND,
    NoSuchObjectLockConfiguration NOT_FOUND,
    NoSuchPublicAccessBlockConfiguration NOT_FOUND,
    NoSuchTagSet NOT_FOUND,
    NoSuchUpload NOT_FOUND,
    NoSuchVersion NOT_FOUND,
    NoSuchWebsiteConfiguration NOT_FOUND,
    NotImplemented NOT_IMPLEMENTED,
    ObjectLockConfigurationNotFoundError NOT_FOUND,
    OwnershipControlsNotFoundError NOT_FOUND,
    PreconditionFailed PRECONDITION_FAILED,
    ReplicationConfigurationNotFoundError NOT_FOUND,
    RequestHeaderSectionTooLarge BAD_REQUEST,
    RequestTimeTooSkewed FORBIDDEN,
    RequestTimeout BAD_REQUEST,
    ServerSideEncryptionConfigurationNotFoundError NOT_FOUND,
    ServiceUnavailable SERVICE_UNAVAILABLE,
    SignatureDoesNotMatch FORBIDDEN,
    SlowDown SERVICE_UNAVAILABLE,
    XAmzContentSHA256Mismatch BAD_REQUEST,
    InsufficientStorage INSUFFICIENT_STORAGE,
    InvalidKey BAD_REQUEST,
    KeyConflict CONFLICT,
    Locked LOCKED,
    QuotaExceeded FORBIDDEN,
}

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
        let (code, message) = (self.code.name(), escaped(&self.message));
        let (resource, id) = (escaped(&label.resource), label.id);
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
