//! The certificates of a node or a mount, for both sides of a connection.
//!
//! Each new connection uses what the files had last; open connections go on. Files that cannot be used, such as a certificate
//! whose key has not been copied yet, replace nothing. The handshake of a client is done here and not by tonic, whose channels
//! keep the certificate with which they were made.
//!
//! This crate does not know what a certificate permits, nor what is sent.

mod material;
#[cfg(test)]
mod tests;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tracing::{info, warn};

use self::material::{Material, Texts};
pub use self::material::{install_crypto_provider, uris_of};

/// Interval at which the files are compared with what is in use. No notification tells of all ways to replace a file.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Most time for a handshake: a peer that hangs, or was switched off after it had accepted, never answers.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// A certificate that ends within so many days is to be renewed.
const ENDS_SOON_DAYS: i64 = 30;
const DAY_S: i64 = 86_400;

/// The files for mutual TLS, in PEM format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The authority that signs the certificates of nodes and clients.
    pub authority: PathBuf,
    /// This program's own certificate; a client may have none.
    pub identity: Option<IdentityFiles>,
}

/// A certificate and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdentityFiles {
    /// Path of the certificate.
    pub certificate: PathBuf,
    /// Path of the private key.
    pub key: PathBuf,
}

/// What a port serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// gRPC: a client must show a certificate.
    Grpc,
    /// HTTP: a client may show a token instead, later.
    Http,
}

/// The present content of [`TlsFiles`].
pub struct Certificates {
    files: TlsFiles,
    present: Mutex<Arc<Material>>,
}

impl std::fmt::Debug for Certificates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.files.fmt(f)
    }
}

impl Certificates {
    /// Reads the files.
    ///
    /// # Errors
    /// The file that cannot be used, and why.
    pub fn read(files: &TlsFiles) -> anyhow::Result<Arc<Certificates>> {
        // A mount leaves its working directory.
        let mut files = files.clone();
        let own = files
            .identity
            .iter_mut()
            .flat_map(|own| [&mut own.certificate, &mut own.key]);
        for path in own.chain([&mut files.authority]) {
            *path = std::path::absolute(&path)?;
        }
        let present = Mutex::new(Arc::new(Material::of(Texts::read(&files)?)?));
        Ok(Arc::new(Certificates { files, present }))
    }

    /// Takes up changed files, and logs once a day what somebody must mend; never returns.
    pub async fn follow_files(self: Arc<Self>) {
        let mut told: Option<(String, Instant)> = None;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let own = self.clone();
            let problem = match crate::tasks::blocking(move || own.reload()).await {
                Ok(Err(error)) => Some(format!("{error:#}; the certificates of before stay in use")),
                _ => ending(self.ends_unix_s()).map(|ends| format!("the certificate of this program {ends}")),
            };
            told = told.filter(|(said, at)| {
                Some(said) == problem.as_ref() && at.elapsed() < Duration::from_hours(24)
            });
            if let (Some(problem), None) = (problem, &told) {
                warn!("{problem}");
                told = Some((problem, Instant::now()));
            }
        }
    }

    fn reload(&self) -> anyhow::Result<()> {
        let (texts, before) = (Texts::read(&self.files)?, self.present());
        if texts != before.texts {
            let next = Material::of(texts)?;
            if let Some(lost) = before.uris.iter().find(|uri| !next.uris.contains(uri)) {
                anyhow::bail!("the new certificate lacks the role {lost}");
            }
            anyhow::ensure!(next.ends_unix_s > now_unix_s(), "the new certificate has ended");
            // A client's certificate may never have been of the authority that signs the servers'.
            if let (Some(refusal), None) = (&next.refusal, &before.refusal) {
                anyhow::bail!("the new certificate and the authority do not fit together ({refusal})");
            }
            *self.present.lock() = Arc::new(next);
            info!("the TLS files have changed; new connections use them");
        }
        Ok(())
    }

    fn present(&self) -> Arc<Material> {
        self.present.lock().clone()
    }

    /// Returns when the own certificate or the authority ends, whichever is first, in seconds since 1970.
    pub fn ends_unix_s(&self) -> i64 {
        self.present().ends_unix_s
    }

    /// Returns the server's side of the next handshake on `port`.
    pub fn acceptor(&self, port: Port) -> TlsAcceptor {
        TlsAcceptor::from(match port {
            Port::Grpc => self.present().grpc.clone(),
            Port::Http => self.present().http.clone(),
        })
    }

    /// Does the client's side of the handshake with the gRPC port of `host`.
    ///
    /// # Errors
    /// If it fails, or takes too long.
    pub async fn connect<S>(&self, host: &str, stream: S) -> io::Result<TlsStream<S>>
    where
        S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin,
    {
        let name =
            ServerName::try_from(host.trim_matches(['[', ']']).to_string()).map_err(io::Error::other)?;
        let handshake = TlsConnector::from(self.present().client.clone()).connect(name, stream);
        let ended = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await;
        ended.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "no answer to the TLS handshake"))?
    }
}

/// Returns the rest of a sentence about a certificate that ends at this time, if it is to be renewed now.
pub fn ending(ends_unix_s: i64) -> Option<String> {
    let when = match ends_unix_s.saturating_sub(now_unix_s()).div_euclid(DAY_S) {
        ENDS_SOON_DAYS.. => return None,
        ..0 => "has ended".to_string(),
        0 => "ends within a day".to_string(),
        days => format!("ends within {} days", days + 1),
    };
    Some(format!("{when}: renew it (`quorumfs tls --help` says how)"))
}

fn now_unix_s() -> i64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs() as i64
}

/// Whether the server at `address` answers the beginning of plain gRPC with an alert of TLS.
pub async fn demands_tls(address: &str) -> bool {
    /// The type of such a record (RFC 8446, section 5.1).
    const ALERT: u8 = 21;
    let first_byte = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await?;
        stream.read_u8().await
    };
    matches!(first_byte.await, Ok(ALERT))
}
