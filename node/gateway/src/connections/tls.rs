//! HTTPS: TLS with the certificate of the node. A client may show a certificate too; whoever serves says what that means.

use std::io;
use std::sync::Arc;

use axum::http::Extensions;
use quorumfs_runtime::tls::{Certificates, Port};
use rustls::pki_types::CertificateDer;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

use super::activity::Metered;

/// The first byte of a TLS connection: the type of a handshake record (RFC 8446, section 5.1).
const HANDSHAKE: u8 = 22;

/// The response to a client that speaks HTTP.
const NOT_HTTP: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-type: application/json\r\n\
    content-length: 89\r\n\r\n\
    {\"code\":\"https_required\",\"message\":\"this port speaks HTTPS\",\"hint\":\"begin with https://\"}";

/// What the requests of a client carry that has shown this certificate.
pub type Introduce = fn(&CertificateDer<'_>) -> Extensions;

/// Accepts TLS connections.
#[derive(Clone)]
pub struct Tls {
    certificates: Arc<Certificates>,
    introduce: Introduce,
}

impl Tls {
    /// Makes an acceptor with these certificates. The certificate of a client is given to `introduce`.
    pub fn new(certificates: Arc<Certificates>, introduce: Introduce) -> Tls {
        Tls {
            certificates,
            introduce,
        }
    }

    /// Does the handshake; returns what the requests of the client carry.
    ///
    /// # Errors
    /// If the handshake fails.
    pub(super) async fn accept(&self, stream: Metered) -> io::Result<(TlsStream<Metered>, Extensions)> {
        let stream = self.certificates.acceptor(Port::Http).accept(stream).await?;
        let certificates = stream.get_ref().1.peer_certificates();
        let shown = certificates.and_then(|shown| shown.first());
        let introduced = shown.map(self.introduce).unwrap_or_default();
        Ok((stream, introduced))
    }
}

/// Whether the client begins TLS. One that does not is told so.
pub(super) async fn begins_tls(stream: &mut TcpStream) -> bool {
    let mut first = [0];
    match stream.peek(&mut first).await {
        Ok(1) if first[0] != HANDSHAKE => {
            // Best effort: the connection is closed in any case.
            let _ = stream.write_all(NOT_HTTP).await;
            false
        }
        begun => begun.is_ok(),
    }
}
