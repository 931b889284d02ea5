//! Decides which operation a request asks for.
//!
//! Invariant: a request that changes something has only the parameters of its operation. S3 selects
//! operations by parameters, so ignoring an unknown one would turn `DELETE /bucket?policy` into the deletion
//! of the bucket.

use axum::http::header::{IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE};
use axum::http::{HeaderMap, Method};

use super::address::{Address, unknown_domain};
use super::error::{Code, S3Error};
use super::object_headers::is_upload_header;
use super::settings::Setting;
use super::uri::Parameters;
use super::{signature_v2, unsupported};

macro_rules! operations {
    ($($name:ident $parameters:literal,)*) => {
        /// An operation of S3. Those that end in `Setting` stand for all that concern a
        /// [`Setting`], and `Unknown` for requests that are rejected before their operation is known.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[allow(missing_docs, reason = "the protocol defines the names")]
        pub enum Operation { $($name,)* }

        impl Operation {
            /// All operations, in the order of their discriminants.
            pub const ALL: &[Operation] = &[$(Operation::$name,)*];

            /// Returns the name for metrics and logs.
            pub fn name(self) -> &'static str {
                match self { $(Operation::$name => stringify!($name),)* }
            }

            fn has_parameter(self, name: &str) -> bool {
                let parameters = match self { $(Operation::$name => $parameters,)* };
                parameters.split_whitespace().any(|known| known == name)
            }
        }
    };
}

operations! {
    ListBuckets "bucket-region continuation-token max-buckets prefix",
    CreateBucket "",
    HeadBucket "",
    DeleteBucket "",
    GetBucketLocation "location",
    GetBucketSetting "",
    PutBucketSetting "",
    DeleteBucketSetting "",
    GetBucketCors "cors",
    PutBucketCors "cors",
    DeleteBucketCors "cors",
    Preflight "",
    ListObjectVersions "delimiter encoding-type key-marker max-keys prefix version-id-marker versions",
    ListObjects "delimiter encoding-type marker max-keys prefix",
    ListObjectsV2 "continuation-token delimiter encoding-type fetch-owner list-type marker max-keys prefix start-after",
    PutObject "",
    GetObject "partNumber versionId",
    HeadObject "partNumber versionId",
    CopyObject "",
    DeleteObject "versionId",
    DeleteObjects "delete",
    GetObjectAttributes "attributes versionId",
    GetObjectSetting "annotation-prefix versionId",
    PutObjectSetting "versionId",
    GetObjectTagging "tagging versionId",
    PutObjectTagging "tagging versionId",
    DeleteObjectTagging "tagging versionId",
    PostObject "",
    CreateMultipartUpload "uploads",
    UploadPart "partNumber uploadId",
    UploadPartCopy "partNumber uploadId",
    CompleteMultipartUpload "uploadId",
    AbortMultipartUpload "uploadId",
    ListParts "encoding-type max-parts part-number-marker uploadId",
    ListMultipartUploads "delimiter encoding-type key-marker max-uploads prefix upload-id-marker uploads",
    Unknown "",
}

impl Operation {
    /// Returns the operation of a request, which is never `Unknown`. Only GET, HEAD and OPTIONS lead to
    /// operations that change nothing.
    pub fn of(
        method: &Method,
        address: &Address,
        parameters: &Parameters,
        headers: &HeaderMap,
    ) -> Result<Operation, S3Error> {
        use Address::{Bucket, Object, Service};
        let has = |name: &str| parameters.has(name);
        let is_copy = headers.contains_key("x-amz-copy-source");
        // Several SDKs name the operation in `x-id`.
        let is_for_object = parameters
            .get("x-id")
            .is_some_and(|name| name.ends_with("Object"));
        let setting = Setting::named_in(address, parameters);
        let operation = match (address, method.as_str()) {
            // A preflight has the query of the request that it announces.
            (_, "OPTIONS") => return Ok(Operation::Preflight),
            // A client would read the list of buckets as an empty bucket, and a sync would then delete its
            // local files.
            (Service, "GET") if ["list-type", "encoding-type", "max-keys"].into_iter().any(has) => {
                return Err(unknown_domain());
            }
            (Bucket(_), _) if is_for_object => return Err(unknown_domain()),
            (Service, "GET") => Operation::ListBuckets,
            (Bucket(_), "GET") if setting.is_some() => Operation::GetBucketSetting,
            (Bucket(_), "PUT") if setting.is_some_and(Setting::may_be_set) => Operation::PutBucketSetting,
            (Bucket(_), "DELETE") if setting.is_some_and(Setting::may_be_deleted) => {
                Operation::DeleteBucketSetting
            }
            (Bucket(_), "GET") if has("cors") => Operation::GetBucketCors,
            (Bucket(_), "PUT") if has("cors") => Operation::PutBucketCors,
            (Bucket(_), "DELETE") if has("cors") => Operation::DeleteBucketCors,
            (Bucket(_), "GET") if has("versions") => Operation::ListObjectVersions,
            (Bucket(_), "GET") if has("location") => Operation::GetBucketLocation,
            (Bucket(_), "GET") if has("uploads") => Operation::ListMultipartUploads,
            (Bucket(_), "GET") if parameters.get("list-type") == Some("2") => Operation::ListObjectsV2,
            (Bucket(_), "GET") => Operation::ListObjects,
            (Bucket(_), "HEAD") => Operation::HeadBucket,
            (Bucket(_), "PUT") if !is_copy => Operation::CreateBucket,
            (Bucket(_), "DELETE") => Operation::DeleteBucket,
            (Bucket(_), "POST") if has("delete") => Operation::DeleteObjects,
            (Bucket(_), "POST") => Operation::PostObject,
            (Object(..), "GET") if setting.is_some() => Operation::GetObjectSetting,
            (Object(..), "PUT") if setting.is_some_and(Setting::may_be_set) => Operation::PutObjectSetting,
            (Object(..), "GET") if has("tagging") => Operation::GetObjectTagging,
            (Object(..), "PUT") if has("tagging") => Operation::PutObjectTagging,
            (Object(..), "DELETE") if has("tagging") => Operation::DeleteObjectTagging,
            (Object(..), "GET") if has("uploadId") => Operation::ListParts,
            (Object(..), "GET") if has("attributes") => Operation::GetObjectAttributes,
            (Object(..), "GET") => Operation::GetObject,
            (Object(..), "HEAD") => Operation::HeadObject,
            (Object(..), "PUT") if has("uploadId") && is_copy => Operation::UploadPartCopy,
            (Object(..), "PUT") if has("uploadId") => Operation::UploadPart,
            (Object(..), "PUT") if is_copy => Operation::CopyObject,
            (Object(..), "PUT") => Operation::PutObject,
            (Object(..), "DELETE") if has("uploadId") => Operation::AbortMultipartUpload,
            (Object(..), "DELETE") => Operation::DeleteObject,
            (Object(..), "POST") if has("uploads") => Operation::CreateMultipartUpload,
            (Object(..), "POST") if has("uploadId") => Operation::CompleteMultipartUpload,
            _ => Operation::Unknown,
        };
        let setting = if operation.is_about_setting() {
            setting
        } else {
            None
        };
        let is_download = matches!(operation, Operation::GetObject | Operation::HeadObject);
        for (name, value) in parameters.iter() {
            // Parameters that select an operation have no value. Those that begin with `x-` belong to
            // signatures and to SDKs.
            let is_harmless = matches!(name.as_bytes(), [b'x' | b'X', b'-', ..])
                || [signature_v2::ACCESS_KEY, signature_v2::SIGNATURE].contains(&name)
                || is_upload_header(name)
                // Web pages defeat caches with URLs such as `logo.png?123`.
                || (is_download && !matches!(name, "torrent" | "uploads"))
                || setting.is_some_and(|setting| setting.name == name)
                || (method.is_safe() && (!value.is_empty() || name.starts_with("response-")));
            if !is_harmless && !operation.has_parameter(name) {
                return Err(unsupported::parameter(name));
            }
        }
        match operation {
            Operation::Unknown => {
                Err(Code::MethodNotAllowed.because(format!("S3 has no such {method} request for this URL")))
            }
            operation => Ok(operation),
        }
    }

    fn is_about_setting(self) -> bool {
        use Operation::{
            DeleteBucketSetting, GetBucketSetting, GetObjectSetting, PutBucketSetting, PutObjectSetting,
        };
        matches!(
            self,
            GetBucketSetting | PutBucketSetting | DeleteBucketSetting | GetObjectSetting | PutObjectSetting
        )
    }

    /// Rejects a URL with signature version 2 for an operation that its signature cannot identify. That
    /// version signs the names of only some settings, so the link for `DELETE /bucket?encryption` would also
    /// delete the bucket.
    pub(super) fn check_version_2(self) -> Result<(), S3Error> {
        if self.is_about_setting() || matches!(self, Operation::CreateBucket | Operation::DeleteBucket) {
            return Err(Code::InvalidRequest.because(
                "this operation must be presigned with AWS4-HMAC-SHA256; in boto3, pass Config(signature_version='s3v4')",
            ));
        }
        Ok(())
    }

    /// Rejects a precondition on a delete that has no single object to compare it with.
    pub fn check_conditions(self, headers: &HeaderMap) -> Result<(), S3Error> {
        let remedy = match self {
            Operation::DeleteObjects => "give each key an ETag in the body",
            Operation::DeleteBucket => "send the request without it",
            _ => return Ok(()),
        };
        let conditions = [IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE];
        match conditions.iter().find(|name| headers.contains_key(*name)) {
            Some(name) => Err(Code::NotImplemented.because(format!(
                "{} does not support the header {name}; {remedy}",
                self.name()
            ))),
            None => Ok(()),
        }
    }
}
