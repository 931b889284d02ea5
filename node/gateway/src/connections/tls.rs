//! Terminates TLS with the node's certificate. Client certificates are optional, and the caller decides what
//! they authorize.

use std::io;
use std::sync::Arc;

use axum::http::Extensions;
use quorumfs_runtime::tls::{Certificates, Port};
use tokio::io::AsyncWriteExt as _;
use tokio_rustls::server::TlsStream;

use super::activity::Metered;

/// The first byte of a TLS connection: the type of a handshake record (RFC 8446, section 5.1).
const HANDSHAKE: u8 = 22;

/// The response to a client that sends plain HTTP.
const NOT_HTTP: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-type: application/json\r\n\
    content-length: 89\r\n\r\n\
    {\"code\":\"https_required\",\"message\":\"this port speaks HTTPS\",\"hint\":\"begin with https://\"}";

/// Accepts TLS connections.
#[derive(Clone)]
pub struct Tls {
    certificates: Arc<Certificates>,
}

impl Tls {
    /// Creates an acceptor. The requests of a client with a certificate have an `Arc<ClientCertificate>` as
    /// an extension.
    pub fn new(certificates: Arc<Certificates>) -> Tls {
        Tls { certificates }
    }

    /// Performs the handshake, and returns the stream and the extensions for the client's requests.
    ///
    /// Returns `None` if the client does not start a handshake. A client that sends anything else gets an
    /// HTTP error.
    pub(super) async fn accept(
        &self,
        mut stream: Metered,
    ) -> io::Result<Option<(TlsStream<Metered>, Extensions)>> {
        let mut first = [0];
        let Ok(peeked_bytes) = stream.peek(&mut first).await else {
            return Ok(None);
        };
        if peeked_bytes == 1 && first[0] != HANDSHAKE {
            // Best effort: the connection is closed in any case.
            let _ = stream.write_all(NOT_HTTP).await;
            return Ok(None);
        }
        let stream = self.certificates.acceptor(Port::Http).accept(stream).await?;
        let mut identity = Extensions::new();
        if let Some(shown) = self.certificates.of_client(stream.get_ref().1) {
            identity.insert(Arc::new(shown));
        }
        Ok(Some((stream, identity)))
    }
}
