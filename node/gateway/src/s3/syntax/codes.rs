//! The error codes of S3, with their HTTP statuses.
//!
//! Invariant: clients depend on the names and the statuses, so neither changes once it has been released.

use axum::http::StatusCode;

macro_rules! s3_codes {
    ($($code:ident $status:ident,)*) => {
        /// The code of an S3 error.
        ///
        /// Clients decide by code and status whether to retry, so each code has the status that it has at
        /// AWS. The last five codes are our own, for conditions that only a filesystem has.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[allow(missing_docs, reason = "the protocol defines the names")]
        pub enum Code { $($code,)* }

        impl Code {
            /// Returns the code as it is sent.
            pub fn name(self) -> &'static str {
                match self { $(Code::$code => stringify!($code),)* }
            }

            /// Returns the code that is sent as `name`.
            pub(crate) fn named(name: &str) -> Option<Code> {
                match name {
                    $(stringify!($code) => Some(Code::$code),)*
                    _ => None,
                }
            }

            /// Returns the status of responses with this code.
            pub fn status(self) -> StatusCode {
                match self { $(Code::$code => StatusCode::$status,)* }
            }
        }
    };
}

s3_codes! {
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
    NoSuchAnnotation NOT_FOUND,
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
