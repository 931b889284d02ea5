//! Authenticates and authorizes S3 requests, and passes them to their handlers.
//!
//! Invariants: a request that is rejected here causes no filesystem call, and none of its body is kept. Every response is
//! sandboxed, because browsers send the dashboard's cookie to all ports of a host, and carries its [`Operation`] as an extension.
//!
//! A handler is dropped when its client disconnects, so that it cannot overwrite what that client does next. Each of its steps must
//! therefore leave a valid state, as it must for a crash.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::SystemTime;

use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::extract::{Request, State};
use axum::http::header::{CONNECTION, CONTENT_SECURITY_POLICY, EXPECT, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderValue, Method, Version};
use axum::response::{IntoResponse as _, Response};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorumfs_proto::{Name, Timestamp, level};

use super::credentials::{Credentials, Intent};
use super::payload::Payload;
use super::request::{Object, S3Request};
use super::syntax::address::{self, Address};
use super::syntax::error::{Code, S3Error};
use super::syntax::head::{self, Head};
use super::syntax::operation::Operation;
use super::syntax::{signature, unsupported};
use super::{attributes, buckets, copy, delete, get, list, multipart, put, settings};
use crate::connections::ClientProgress;
use crate::files::linger::lingering;
use crate::files::{Service, origin};

/// The dependencies of the S3 API.
pub struct S3Options {
    /// The source of secrets and permissions.
    pub credentials: Arc<dyn Credentials>,
    /// The advertised `HOST:PORT`.
    pub address: String,
    /// The domains, besides `localhost`, whose subdomains name buckets.
    pub domains: Vec<String>,
}

struct Server {
    service: Arc<Service>,
    options: S3Options,
}

pub(crate) fn router(service: Arc<Service>, options: S3Options) -> Router {
    Router::new()
        .fallback(serve)
        .with_state(Arc::new(Server { service, options }))
}

async fn serve(State(server): State<Arc<Server>>, request: Request) -> Response {
    let progress = ClientProgress::of(&request, server.service.timeouts);
    let (parts, body) = request.into_parts();
    let expects_continue = parts.version == Version::HTTP_11 && parts.headers.contains_key(EXPECT);
    let (method, is_empty) = (parts.method.clone(), body.is_end_stream());
    let body = lingering(body, expects_continue);
    let mut operation = Operation::Unknown;
    let handling = async {
        let options = &server.options;
        address::check_host(signature::host(&parts), &options.address, &options.domains)?;
        let head = Head::parse(parts, &options.domains)?;
        operation = head.operation;
        handle(server.admit(method, head, body, progress).await?).await
    };
    let result = AssertUnwindSafe(handling)
        .catch_unwind()
        .await
        .unwrap_or_else(|_| Err(crashed()));
    let id = rand::random::<u64>();
    if let Err(error) = &result {
        tracing::debug!(id, ?operation, code = ?error.code, reason = ?error.message, "rejected an S3 request");
    }
    // Without a `100 Continue`, the two sides may disagree on what comes next on the connection.
    let must_close = expects_continue && (is_empty || result.is_err());
    let mut response = result.into_response();
    response.extensions_mut().insert(operation);
    let headers = response.headers_mut();
    headers.insert("x-amz-request-id", HeaderValue::from(id));
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    if must_close {
        headers.insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

fn crashed() -> S3Error {
    Code::InternalError.because("the request ended unexpectedly; see the node's log")
}

impl Server {
    async fn admit(
        &self,
        method: Method,
        head: Head,
        body: Body,
        progress: Arc<ClientProgress>,
    ) -> Result<S3Request, S3Error> {
        let access_key = head
            .signature
            .as_ref()
            .map(|signature| signature.access_key.as_str());
        let identity = self.options.credentials.look_up(access_key).await?;
        let chain = match (&identity.secret, head.signature) {
            (Some(secret), Some(signature)) => {
                Some(signature.verify(secret, Timestamp::from(SystemTime::now()).seconds)?)
            }
            (Some(_), None) => return Err(Code::AccessDenied.because("the request must be signed")),
            (None, _) if origin::is_cross_site(&method, &head.headers) => {
                return Err(Code::AccessDenied
                    .because("a cross-site request must be signed with the keys of a token"));
            }
            (None, _) => None,
        };

        let path_of = |bucket: Name| {
            identity
                .home
                .iter()
                .cloned()
                .chain([bucket])
                .collect::<Vec<Name>>()
        };
        let (bucket_path, key) = match head.address {
            Address::Service => (identity.home.clone(), None),
            Address::Bucket(bucket) => (path_of(bucket), None),
            Address::Object(bucket, key) => (path_of(bucket), Some(key)),
        };
        let object = key.map(|key| Object::new(bucket_path.clone(), key));
        let intent = if method.is_safe() {
            Intent::Read
        } else {
            Intent::Write
        };
        (identity.permits)(
            intent,
            object
                .as_ref()
                .map_or(bucket_path.as_slice(), |object| object.path.names()),
        )?;
        let source = head::text(&head.headers, "x-amz-copy-source").map(address::copy_source);
        let copy_source = source
            .transpose()?
            .map(|(bucket, key)| Object::new(path_of(bucket), key));
        if let Some(source) = &copy_source {
            (identity.permits)(Intent::Read, source.path.names())?;
        }
        unsupported::check_headers(&head.headers)?;
        head.operation.check_conditions(&head.headers)?;
        unsupported::check_version(&head.parameters)?;

        let mut access = self.service.access().await?;
        if (self.service.feature_level)() < level::OBJECTS {
            return Err(Code::ServiceUnavailable.because(
                "S3 becomes available when all nodes have been upgraded; `quorumfs status` shows their versions",
            ));
        }
        access.home = (!identity.home.is_empty()).then(|| identity.home.as_slice().into());
        Ok(S3Request {
            service: Arc::clone(&self.service),
            access,
            progress,
            operation: head.operation,
            method,
            headers: head.headers,
            parameters: head.parameters,
            home: identity.home,
            bucket_path,
            object,
            copy_source,
            payload: Mutex::new(Some(Payload::new(body, head.encoding, head.length, chain))),
        })
    }
}

/// Boxes each handler separately, so that a small request does not allocate the state of the largest.
fn handle(request: S3Request) -> BoxFuture<'static, Result<Response, S3Error>> {
    match request.operation {
        Operation::ListBuckets => buckets::list(request).boxed(),
        Operation::CreateBucket => buckets::create(request).boxed(),
        Operation::HeadBucket => buckets::head(request).boxed(),
        Operation::DeleteBucket => buckets::delete(request).boxed(),
        Operation::GetBucketLocation => buckets::location(request).boxed(),
        Operation::GetBucketSetting | Operation::GetObjectSetting => settings::get(request).boxed(),
        Operation::ListObjects => list::v1(request).boxed(),
        Operation::ListObjectsV2 => list::v2(request).boxed(),
        Operation::PutObject => put::put(request).boxed(),
        Operation::GetObject | Operation::HeadObject => get::get(request).boxed(),
        Operation::CopyObject => copy::copy(request).boxed(),
        Operation::DeleteObject => delete::delete(request).boxed(),
        Operation::DeleteObjects => delete::delete_many(request).boxed(),
        Operation::GetObjectAttributes => attributes::attributes(request).boxed(),
        Operation::CreateMultipartUpload => multipart::create(request).boxed(),
        Operation::UploadPart => multipart::upload_part(request).boxed(),
        Operation::UploadPartCopy => multipart::copy_part(request).boxed(),
        Operation::CompleteMultipartUpload => multipart::complete(request).boxed(),
        Operation::AbortMultipartUpload => multipart::abort(request).boxed(),
        Operation::ListParts => multipart::list_parts(request).boxed(),
        Operation::ListMultipartUploads => multipart::list_uploads(request).boxed(),
        Operation::Unknown => async { Err(crashed()) }.boxed(),
    }
}
