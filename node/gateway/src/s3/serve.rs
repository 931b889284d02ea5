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
use quorumfs_proto::{Name, Timestamp};

use super::request::{Object, Payload, S3Request};
use super::syntax::address::{self, Address};
use super::syntax::error::{Code, S3Error};
use super::syntax::head::{self, Head};
use super::syntax::listing::ListVersion;
use super::syntax::operation::Operation;
use super::syntax::{signature, unsupported};
use super::{buckets, copy, delete, get, keep_alive, list, multipart, settings, write};
use crate::connections::{ClientProgress, lingering};
use crate::files::access::Caller;
use crate::files::error::ApiError;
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
    let (parts, body) = request.into_parts();
    let progress = ClientProgress::of(&parts, server.service.node.timeouts);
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

        let caller = Caller {
            service: Arc::clone(&self.service),
            progress,
            home: if identity.home.is_empty() {
                Arc::default()
            } else {
                identity.home.into()
            },
        };
        let access = caller.access().await?;
        if !access.has_objects {
            return Err(Code::ServiceUnavailable.because(
                "S3 becomes available when all nodes have been upgraded; `quorumfs status` shows their versions",
            ));
        }
        Ok(S3Request {
            access,
            operation: head.operation,
            headers: head.headers,
            parameters: head.parameters,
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
        Operation::ListObjects => list::list(request, ListVersion::V1).boxed(),
        Operation::ListObjectsV2 => list::list(request, ListVersion::V2).boxed(),
        Operation::PutObject => write::put(request).boxed(),
        Operation::GetObject | Operation::HeadObject => get::get(request).boxed(),
        Operation::CopyObject => keep_alive::respond(copy::copy(request)).boxed(),
        Operation::DeleteObject => delete::delete(request).boxed(),
        Operation::DeleteObjects => delete::delete_many(request).boxed(),
        Operation::GetObjectAttributes => get::attributes(request).boxed(),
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

/// The source of secrets and permissions. The gateway verifies signatures, but does not know tokens and decides nothing about who may
/// do what.
pub trait Credentials: Send + Sync {
    /// Returns the holder of `access_key`, which is `None` for an unsigned request. The result is never cached, so revoking a token
    /// also ends its presigned URLs.
    fn look_up<'a>(&'a self, access_key: Option<&'a str>) -> BoxFuture<'a, Result<Identity, S3Error>>;
}

/// What a request does with a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// It reads the path, or what is below it.
    Read,
    /// It changes the path, or what is below it.
    Write,
}

/// Decides whether a request may use a path, which starts at the root.
pub type Permits = Box<dyn Fn(Intent, &[Name]) -> Result<(), ApiError> + Send + Sync>;

/// The holder of an access key.
pub struct Identity {
    /// The secret access key; `None` if authentication is disabled, in which case no signature is verified.
    pub secret: Option<String>,
    /// The directory that contains the buckets.
    pub home: Vec<Name>,
    /// The holder's permissions.
    pub permits: Permits,
}
