//! Terminates TLS with one of the node's certificates. Client certificates are optional, and the caller
//! decides what they authorize.

use std::io;
use std::sync::Arc;

use axum::http::header::{ACCEPT, CONNECTION, HOST};
use axum::http::uri::Authority;
use axum::http::{Extensions, HeaderMap, HeaderValue, Method, Uri};
use axum::response::{IntoResponse as _, Redirect, Response};
use quorumfs_api::errors::ErrorCode;
use quorumfs_runtime::tls::{Certificates, Port};
use rustls::server::Acceptor;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use super::activity::Metered;
use super::public_certificate::PublicCertificate;

/// The first byte of a TLS connection: the type of a handshake record (RFC 8446, section 5.1).
const HANDSHAKE: u8 = 22;

/// Accepts TLS connections.
#[derive(Clone)]
pub struct Tls {
    certificates: Arc<Certificates>,
    public: Option<PublicCertificate>,
    /// A host name for which all clients get the cluster's certificate.
    private_host: Option<String>,
}

/// A new connection.
pub(super) enum Accepted {
    /// The stream after the handshake, and the extensions for the client's requests.
    Encrypted(Box<TlsStream<Metered>>, Extensions),
    /// The client has sent something else than a handshake.
    Plain(Metered),
}

impl Tls {
    /// Creates an acceptor. The requests of a client with a certificate have an `Arc<ClientCertificate>` as
    /// an extension.
    pub fn new(certificates: Arc<Certificates>, public: Option<PublicCertificate>) -> Tls {
        Tls {
            certificates,
            public,
            private_host: None,
        }
    }

    /// Shows the cluster's certificate to every client that asks for the host of `address`.
    pub fn private_at(mut self, address: &str) -> Tls {
        self.private_host = address.rsplit_once(':').map(|(host, _)| host.to_lowercase());
        self
    }

    /// Performs the handshake, if the client starts one.
    pub(super) async fn accept(&self, stream: Metered) -> io::Result<Accepted> {
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 || first[0] != HANDSHAKE {
            return Ok(Accepted::Plain(stream));
        }
        let start = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let cluster = self.certificates.acceptor(Port::Http).config().clone();
        let is_private = start.client_hello().server_name() == self.private_host.as_deref();
        let public = self.public.as_ref().filter(|_| !is_private);
        let public = public.and_then(|public| public.config_for(|| start.client_hello(), &cluster));
        let stream = start.into_stream(public.map_or(cluster, Arc::new)).await?;
        let mut identity = Extensions::new();
        if let Some(shown) = self.certificates.of_client(stream.get_ref().1) {
            identity.insert(Arc::new(shown));
        }
        Ok(Accepted::Encrypted(Box::new(stream), identity))
    }
}

/// Whether a browser has sent the request in order to display the response.
pub fn is_navigation(headers: &HeaderMap) -> bool {
    /// How the default of Java's `HttpURLConnection` begins.
    const OF_JAVA: &[u8] = b"text/html, image/gif";
    let types = headers.get(ACCEPT).map(HeaderValue::as_bytes);
    types.is_some_and(|types| types.starts_with(b"text/html") && !types.starts_with(OF_JAVA))
}

/// Responds to plain HTTP. Only a browser is redirected: a script would keep working, and keep sending its
/// token unencrypted.
pub(super) async fn require_https(method: Method, uri: Uri, headers: HeaderMap) -> Response {
    let host = headers.get(HOST).map(|host| Authority::try_from(host.as_bytes()));
    let response = match (host, uri.path_and_query()) {
        (Some(Ok(host)), Some(path)) if method == Method::GET && is_navigation(&headers) => {
            Redirect::temporary(&format!("https://{host}{path}")).into_response()
        }
        _ => ErrorCode::HttpsRequired
            .because("this port speaks HTTPS")
            .hint("begin with https://")
            .into_response(),
    };
    ([(CONNECTION, "close")], response).into_response()
}
