//! Authenticates and authorizes S3 requests, and passes them to their handlers.
//!
//! Invariants: a request that is rejected here changes nothing, and none of its body is kept. It reads at
//! most the CORS rules of its bucket. Every response is [confined](media::confine), because browsers send the
//! dashboard's cookie to all ports of a host, and carries its [`Operation`] as an extension.
//!
//! A handler is dropped when its client disconnects, so that it cannot overwrite what that client does next.
//! Each of its steps must therefore leave a valid state, as it must for a crash.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::SystemTime;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::VARY;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method};
use axum::response::Response;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorumfs_proto::journal::{Door, Origin};
use quorumfs_proto::{InodeNumber, Name, Timestamp};

use super::options::{Identity, Intent, S3Options};
use super::request::{Object, Payload, S3Request};
use super::syntax::address::{self, Address};
use super::syntax::error::{Code, REQUEST_ID, RequestLabel, S3Error};
use super::syntax::form::Success;
use super::syntax::head::{self, Head};
use super::syntax::listing::ListVersion;
use super::syntax::operation::Operation;
use super::syntax::settings::Readers;
use super::syntax::signature::{self, SignatureChain};
use super::syntax::unsupported;
use super::{
    buckets, copy, cors, delete, form, get, keep_alive, list, multipart, public, settings, tagging, write,
};
use crate::connections::{ClientProgress, Requester};
use crate::files::access::Caller;
use crate::files::authorship::origin_of;
use crate::files::{Rights, Service, media, origin};

#[derive(Clone)]
struct Server {
    service: Arc<Service>,
    options: Arc<S3Options>,
}

pub(crate) fn router(service: Arc<Service>, options: S3Options) -> Router {
    let options = Arc::new(options);
    Router::new()
        .fallback(serve)
        .with_state(Server { service, options })
}

/// A request in progress, with what its response needs even if it fails.
struct Exchange {
    server: Server,
    method: Method,
    label: RequestLabel,
    progress: Arc<ClientProgress>,
    requester: Requester,
    origin: Origin,
    operation: Operation,
    /// The headers that let a page of another origin read the response.
    cors: HeaderMap,
}

/// An authenticated client.
struct Client {
    identity: Identity,
    chain: Option<SignatureChain>,
    /// The directory of the public bucket that admits a client without credentials.
    visited: Option<InodeNumber>,
}

async fn serve(State(server): State<Server>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let mut exchange = Exchange {
        method: parts.method.clone(),
        label: RequestLabel::new(parts.uri.path()),
        progress: ClientProgress::of(&parts, server.service.node.timeouts),
        requester: parts.extensions.get().cloned().unwrap_or_default(),
        origin: origin_of(&parts.headers, &parts.extensions),
        operation: Operation::Unknown,
        cors: HeaderMap::new(),
        server,
    };
    let result = AssertUnwindSafe(exchange.run(parts, body))
        .catch_unwind()
        .await
        .unwrap_or_else(|_| Err(crashed()));
    let Exchange {
        label,
        operation,
        cors,
        ..
    } = exchange;
    if let Err(error) = &result {
        tracing::debug!(id = label.id, ?operation, code = ?error.code, reason = ?error.message, "rejected an S3 request");
    }
    let mut response = result.unwrap_or_else(|error| error.respond(&label));
    response.extensions_mut().insert(operation);
    let headers = response.headers_mut();
    headers.insert(REQUEST_ID, label.id.into());
    headers.extend(cors);
    // Also without `Origin`: a browser would otherwise answer a script's request with what it has cached for
    // an `<img>`.
    headers.entry(VARY).or_insert(HeaderValue::from_static("Origin"));
    media::confine(headers);
    response
}

fn crashed() -> S3Error {
    Code::InternalError.because("the request ended unexpectedly; see the node's log")
}

impl Exchange {
    async fn run(&mut self, parts: Parts, mut body: Body) -> Result<Response, S3Error> {
        let options = &self.server.options;
        address::check_host(signature::host(&parts), &options.address, &options.domains)?;
        let mut head = Head::parse(parts, &options.domains)?;
        self.operation = head.operation;
        if head.operation == Operation::Preflight {
            return Box::pin(cors::preflight(
                self.caller(Rights::unchecked(&[])),
                options,
                &head,
            ))
            .await;
        }
        let (client, success) = self.authenticate(&mut head, &mut body).await?;
        let is_visitor = client.visited.is_some();
        let handling = async {
            let mut request = self.authorize(client, head, body).await?;
            let readers = Box::pin(public::check_acl_headers(&mut request)).await?;
            unsupported::check_headers(&request.headers)?;
            handle(request, readers, success).await
        };
        handling.await.map_err(|error| {
            if is_visitor {
                public::for_visitor(error)
            } else {
                error
            }
        })
    }

    fn caller(&self, mut rights: Rights) -> Caller {
        rights.author.door = Door::S3;
        rights.author.origin = self.origin.clone();
        Caller {
            service: Arc::clone(&self.server.service),
            progress: Arc::clone(&self.progress),
            rights,
            has_admin_scope: false,
        }
    }

    /// Verifies the signature. A form has it among its fields, and is rewritten into the upload that it asks
    /// for. Also returns the response that the form asks for.
    async fn authenticate(
        &mut self,
        head: &mut Head,
        body: &mut Body,
    ) -> Result<(Client, Option<Success>), S3Error> {
        let mut form = None;
        if head.operation == Operation::PostObject {
            form = Some(Box::pin(form::receive_fields(head, body, &self.progress)).await?);
        }
        let credentials = &*self.server.options.credentials;
        let access_key = head
            .signature
            .as_ref()
            .map(|signature| signature.access_key.as_str());
        let token = access_key.and_then(|key| u64::from_str_radix(key, 16).ok());
        let (identity, visited) = match credentials.look_up(access_key).await {
            Ok(identity) => (identity, None),
            Err(denial) => {
                let (identity, directory) = public::visitor(credentials, head).await?.ok_or(denial)?;
                (identity, Some(directory))
            }
        };
        // This precedes the verification, so that a page can learn that its link has expired.
        if let (Some(request), Some(bucket)) = (
            cors::cross_origin(&self.method, &head.headers),
            head.address.bucket(),
        ) {
            let path = identity.path_of(bucket);
            let permitted = Box::pin(cors::permit(self.caller(Rights::unchecked(&[])), &path, request)).await;
            self.cors = permitted.map_err(public::for_visitor)?.unwrap_or_default();
        }
        let now_s = Timestamp::from(SystemTime::now()).seconds;
        let chain = match (&identity.secret, head.signature.take()) {
            (Some(secret), Some(signature)) => signature.verify(secret, now_s)?,
            (Some(_), None) => return Err(Code::AccessDenied.because("the request must be signed")),
            (None, _) if origin::is_cross_site(&self.method, Some(&head.host), &head.headers) => {
                return Err(Code::AccessDenied
                    .because("a cross-site request must be signed with the keys of a token"));
            }
            (None, _) => None,
        };
        if let Some(token) = token.filter(|_| identity.secret.is_some()) {
            let _ = self.requester.0.set(token);
        }
        let success = form
            .map(|form| form::into_upload(form, head, body, now_s))
            .transpose()?;
        Ok((
            Client {
                identity,
                chain,
                visited,
            },
            success,
        ))
    }

    async fn authorize(&self, client: Client, head: Head, body: Body) -> Result<S3Request, S3Error> {
        let Client {
            identity,
            chain,
            visited,
        } = client;
        let bucket = head.address.bucket().map(Name::to_string).unwrap_or_default();
        let (bucket_path, key) = match head.address {
            Address::Service => (identity.rights.home.to_vec(), None),
            Address::Bucket(bucket) => (identity.path_of(&bucket), None),
            Address::Object(bucket, key) => (identity.path_of(&bucket), Some(key)),
        };
        let object = key.map(|key| Object {
            bucket_inode: visited,
            ..Object::new(bucket_path.clone(), key)
        });
        let intent = if self.method.is_safe() {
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
            .map(|(bucket, key)| Object::new(identity.path_of(&bucket), key));
        if let Some(source) = &copy_source {
            (identity.permits)(Intent::Read, source.path.names())?;
        }
        head.operation.check_conditions(&head.headers)?;
        unsupported::check_version(head.parameters.get("versionId"))?;

        let access = self.caller(identity.rights).access().await?;
        Ok(S3Request {
            access,
            options: Arc::clone(&self.server.options),
            label: self.label.clone(),
            operation: head.operation,
            host: head.host,
            headers: head.headers,
            parameters: head.parameters,
            bucket,
            bucket_path,
            object,
            copy_source,
            payload: Mutex::new(Some(Payload::new(body, head.encoding, head.length, chain))),
        })
    }
}

/// Boxes each handler separately, so that a small request does not allocate the state of the largest.
fn handle(
    request: S3Request,
    readers: Readers,
    success: Option<Success>,
) -> BoxFuture<'static, Result<Response, S3Error>> {
    match request.operation {
        Operation::ListBuckets => buckets::list(request).boxed(),
        Operation::CreateBucket => buckets::create(request).boxed(),
        Operation::HeadBucket => buckets::head(request).boxed(),
        Operation::DeleteBucket => buckets::delete(request).boxed(),
        Operation::GetBucketLocation => buckets::location(request).boxed(),
        Operation::GetBucketSetting | Operation::GetObjectSetting => settings::get(request).boxed(),
        Operation::PutBucketSetting | Operation::PutObjectSetting => settings::put(request, readers).boxed(),
        Operation::DeleteBucketSetting => settings::delete(request).boxed(),
        Operation::GetBucketCors => cors::get(request).boxed(),
        Operation::PutBucketCors => cors::put(request).boxed(),
        Operation::DeleteBucketCors => cors::delete(request).boxed(),
        Operation::GetObjectTagging => tagging::get(request).boxed(),
        Operation::PutObjectTagging => tagging::put(request).boxed(),
        Operation::DeleteObjectTagging => tagging::delete(request).boxed(),
        Operation::ListObjectVersions => list::list(request, ListVersion::Versions).boxed(),
        Operation::PostObject => form::post(request, success).boxed(),
        Operation::ListObjects => list::list(request, ListVersion::V1).boxed(),
        Operation::ListObjectsV2 => list::list(request, ListVersion::V2).boxed(),
        Operation::PutObject => write::put(request).boxed(),
        Operation::GetObject | Operation::HeadObject => get::get(request).boxed(),
        Operation::CopyObject => keep_alive::respond(request.label.clone(), copy::copy(request)).boxed(),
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
        Operation::Preflight | Operation::Unknown => async { Err(crashed()) }.boxed(),
    }
}
