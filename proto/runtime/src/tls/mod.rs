//! The TLS certificates of a node or a mount, reloaded when their files change.
//!
//! New connections use the most recently loaded files; servers close those whose [`ClientCertificate`] is no
//! longer accepted. Unusable files, such as a certificate whose key has not been copied yet, are ignored.
//! This module performs the client handshake itself, because a tonic channel keeps the certificate with which
//! it was created.
//!
//! Authorization is up to the callers.

mod guarded;
pub mod issue;
mod material;
#[cfg(test)]
mod tests;
pub mod unverified;

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use rustls::ServerConnection;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tracing::{info, warn};

use crate::tasks::Tasks;
use crate::worker::{Step, StepResult};

pub use self::guarded::Guarded;
pub use self::material::{
    CertificateFacts, Fingerprint, certificates_in, fingerprint, install_crypto_provider, uris_of,
};
use self::material::{Material, Texts};

/// Interval at which the files are reread. File notifications would miss some ways of replacing a file.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of a handshake, in case the peer hangs or loses power after accepting the connection.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);
/// A certificate that expires within this many days is due for renewal.
const EXPIRES_SOON_DAYS: i64 = 30;
const DAY_S: i64 = 86_400;
/// The number of client certificates that wait to be recorded.
const PRESENTED_MAX: usize = 256;

/// The error for a client with a revoked key. A removed node recognizes it, so its text must not change.
pub const REVOKED: &str = "this machine's certificate was revoked, as happens when a node is removed; get a new invitation or key, or \
    run `quorumfs tls revoke --undo FILE` on a member";

/// The files for mutual TLS, in PEM format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The CA that signs the certificates of nodes and clients.
    pub authority: PathBuf,
    /// This process's certificate; optional for a client.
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

/// The protocol of a listening port. On both, a client may omit its certificate, and the service must then
/// require a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// gRPC, which needs HTTP/2.
    Grpc,
    /// HTTP/1.1 or HTTP/2.
    Http,
}

/// The certificates that are rejected although a trusted CA has signed them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rejections {
    /// The revoked keys.
    pub revoked: BTreeSet<Fingerprint>,
    /// Present while a thief has the key of a trusted CA. All other certificates are then rejected.
    pub allowlist: Option<Allowlist>,
}

/// The certificates that a thief cannot have made.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Allowlist {
    /// The keys that were in use before the theft.
    pub keys: BTreeSet<Fingerprint>,
    /// The CA that was created after it.
    pub authority: Option<Fingerprint>,
}

/// The currently loaded [`TlsFiles`].
pub struct Certificates {
    /// `None` if the certificate came from a mount string.
    files: Option<TlsFiles>,
    present: Mutex<Arc<Material>>,
    rejections: Mutex<Arc<Rejections>>,
    /// The certificates that clients have presented, until [`Certificates::forget_presented`].
    presented: Mutex<Vec<CertificateDer<'static>>>,
    /// Increases after each change of `present` or `rejections`.
    generation: AtomicU64,
    /// Keeps a slow reload from undoing a later one.
    reloading: Mutex<()>,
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
        // Make the paths absolute, because a mount changes its working directory.
        let mut files = files.clone();
        let own = files
            .identity
            .iter_mut()
            .flat_map(|own| [&mut own.certificate, &mut own.key]);
        for path in own.chain([&mut files.authority]) {
            *path = std::path::absolute(&path)?;
        }
        Certificates::of(Texts::read(&files)?, Some(files))
    }

    /// Returns the settings of a client that trusts the CA in `pem`, and has no certificate of its own.
    ///
    /// # Errors
    /// `pem` contains no usable certificate.
    pub fn of_authority(pem: &str) -> anyhow::Result<Arc<Certificates>> {
        Certificates::of(Texts::of_authority(pem), None)
    }

    fn of(texts: Texts, files: Option<TlsFiles>) -> anyhow::Result<Arc<Certificates>> {
        Ok(Arc::new(Certificates {
            files,
            present: Mutex::new(Arc::new(Material::of(texts)?)),
            rejections: Mutex::default(),
            presented: Mutex::default(),
            generation: AtomicU64::new(1),
            reloading: Mutex::default(),
        }))
    }

    /// Replaces the CAs of a client that [`Certificates::of_authority`] has made.
    pub fn replace_authority(&self, pem: &str) -> anyhow::Result<()> {
        self.set_present(Material::of(Texts::of_authority(pem))?);
        Ok(())
    }

    fn set_present(&self, next: Material) {
        *self.present.lock() = Arc::new(next);
        self.generation.fetch_add(1, SeqCst);
    }

    /// Rejects the certificates that `current` returns from now on, and no others. It is called under a lock,
    /// so that a slow caller cannot bring back an earlier state.
    pub fn set_rejections(&self, current: impl FnOnce() -> Rejections) {
        let mut rejections = self.rejections.lock();
        let next = current();
        if **rejections != next {
            *rejections = Arc::new(next);
            self.generation.fetch_add(1, SeqCst);
        }
    }

    fn is_revoked(&self, certificate: &CertificateDer<'_>) -> bool {
        material::key_of(certificate).is_none_or(|key| self.rejections.lock().revoked.contains(&key))
    }

    fn is_rejected(&self, certificate: &CertificateDer<'_>) -> bool {
        let rejections = self.rejections.lock().clone();
        let is_allowed = |allowlist: &Allowlist| {
            self.facts_of(certificate).is_some_and(|facts| {
                allowlist.keys.contains(&facts.key)
                    || (facts.issuer.is_some() && facts.issuer == allowlist.authority)
            })
        };
        self.is_revoked(certificate) || !rejections.allowlist.as_ref().is_none_or(is_allowed)
    }

    /// Describes `certificate`, and finds its issuer among the trusted CAs.
    pub fn facts_of(&self, certificate: &CertificateDer<'_>) -> Option<CertificateFacts> {
        CertificateFacts::of(certificate, &certificates_in(&self.authority_pem()))
    }

    /// Returns the paths of the files, unless the CA came from a mount string.
    pub fn files(&self) -> Option<&TlsFiles> {
        self.files.as_ref()
    }

    /// Describes this process's certificate, if it has one.
    pub fn own(&self) -> Option<CertificateFacts> {
        self.present().own
    }

    /// Returns [`CertificateFacts::issuer`].
    pub fn issuer(&self) -> Option<Fingerprint> {
        self.own()?.issuer
    }

    /// Returns the certificate that the client has presented in a completed handshake.
    pub fn of_client(self: &Arc<Self>, connection: &ServerConnection) -> Option<ClientCertificate> {
        let (certificate, intermediates) = connection.peer_certificates()?.split_first()?;
        if !self.is_rejected(certificate) {
            let mut presented = self.presented.lock();
            if presented.len() < PRESENTED_MAX && !presented.contains(certificate) {
                presented.push(certificate.clone());
            }
        }
        Some(ClientCertificate {
            certificate: certificate.clone(),
            intermediates: intermediates.to_vec(),
            server: self.clone(),
            presented: UnixTime::now(),
            accepted_in: AtomicU64::new(0),
        })
    }

    /// Returns the certificates that clients have presented, and that are not rejected.
    pub fn presented(&self) -> Vec<CertificateDer<'static>> {
        let mut presented = self.presented.lock();
        presented.retain(|certificate| !self.is_rejected(certificate));
        presented.clone()
    }

    /// Omits these from [`Certificates::presented`], until a client connects with them again.
    pub fn forget_presented(&self, certificates: &[CertificateDer<'static>]) {
        self.presented
            .lock()
            .retain(|known| !certificates.contains(known));
    }

    /// Starts to reload changed files, and to log a persistent problem once a day.
    pub fn follow_files(self: &Arc<Self>, tasks: &Arc<Tasks>) {
        tasks
            .worker("certificates", self)
            .every(POLL_INTERVAL)
            .start_with_state(Self::check_files);
    }

    async fn check_files(self: Arc<Self>, told: &mut Option<(String, Instant)>) -> StepResult {
        let own = self.clone();
        let problem = match crate::tasks::blocking(move || own.reload()).await {
            Ok(Err(error)) => Some(format!("{error:#}; the previous certificates stay in use")),
            _ => ending(self.ends_unix_s()).map(|ends| format!("the TLS certificate {ends}")),
        };
        *told = told
            .take()
            .filter(|(said, at)| Some(said) == problem.as_ref() && at.elapsed() < Duration::from_hours(24));
        if let (Some(problem), None) = (problem, &told) {
            warn!("{problem}");
            *told = Some((problem, Instant::now()));
        }
        Ok(Step::Idle)
    }

    /// Loads the files if they have changed. Blocking.
    pub fn reload(&self) -> anyhow::Result<()> {
        let _turn = self.reloading.lock();
        let Some(files) = &self.files else { return Ok(()) };
        let texts = Texts::read(files)?;
        let before = self.present();
        if texts != before.texts {
            let next = Material::of(texts)?;
            if let Some(lost) = before.uris.iter().find(|uri| !next.uris.contains(uri)) {
                anyhow::bail!("the new certificate lacks the role {lost}");
            }
            anyhow::ensure!(next.ends_unix_s > now_unix_s(), "the new certificate has expired");
            // Reject only a new mismatch: a client's certificate may come from a different CA than the
            // servers'.
            if let (Some(refusal), None) = (&next.refusal, &before.refusal) {
                anyhow::bail!("the new certificate does not verify against the CA ({refusal})");
            }
            self.set_present(next);
            info!("the TLS files have changed; new connections use them");
        }
        Ok(())
    }

    fn present(&self) -> Arc<Material> {
        self.present.lock().clone()
    }

    /// Returns the certificates of the CA in PEM format, without anything else that their file contains, such
    /// as a key.
    pub fn authority_pem(&self) -> String {
        self.present().texts.authority_pem()
    }

    /// Returns when the certificate or its CA expires, whichever is first, in seconds since 1970.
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
        let stream =
            ended.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the TLS handshake timed out"))??;
        self.check_server(host, &stream)?;
        Ok(stream)
    }

    fn check_server<S>(&self, host: &str, stream: &TlsStream<S>) -> io::Result<()> {
        match stream.get_ref().1.peer_certificates() {
            Some([shown, ..]) if self.is_revoked(shown) => Err(io::Error::other(format!(
                "the certificate of {host} was revoked; remove that node, or run `quorumfs tls revoke --undo`"
            ))),
            Some([shown, ..]) if self.is_rejected(shown) => Err(io::Error::other(format!(
                "{host} has an unknown key, and its CA is not trusted since a theft"
            ))),
            _ => Ok(()),
        }
    }
}

/// The certificate of a connected client. A connection may last for months, so it is checked again whenever
/// the CAs or the revoked keys change.
#[derive(Debug)]
pub struct ClientCertificate {
    /// The client's own certificate.
    pub certificate: CertificateDer<'static>,
    intermediates: Vec<CertificateDer<'static>>,
    server: Arc<Certificates>,
    presented: UnixTime,
    /// The server's generation at the last successful check.
    accepted_in: AtomicU64,
}

impl ClientCertificate {
    /// Whether its key is revoked.
    pub fn is_revoked(&self) -> bool {
        self.server.is_revoked(&self.certificate)
    }

    /// Whether its CA is still trusted, and it is not among the [`Rejections`]. This is cheap while the
    /// answer stays yes.
    pub fn is_accepted(&self) -> bool {
        let generation = self.server.generation.load(SeqCst);
        if self.accepted_in.load(SeqCst) != generation {
            let verified = self.server.present().clients.verify_client_cert(
                &self.certificate,
                &self.intermediates,
                self.presented,
            );
            if verified.is_err() || self.server.is_rejected(&self.certificate) {
                return false;
            }
            self.accepted_in.store(generation, SeqCst);
        }
        true
    }
}

/// If a certificate with this expiry time is due for renewal, returns the text that follows "the certificate"
/// in a warning, such as "has expired: renew it".
pub fn ending(ends_unix_s: i64) -> Option<String> {
    let when = match ends_unix_s.saturating_sub(now_unix_s()).div_euclid(DAY_S) {
        EXPIRES_SOON_DAYS.. => return None,
        ..0 => "has expired".to_string(),
        0 => "expires within a day".to_string(),
        days => format!("expires within {} days", days + 1),
    };
    Some(format!("{when}: renew it (`quorumfs tls --help` says how)"))
}

/// Returns the fingerprints of the certificates in `pem`.
pub fn fingerprints_in(pem: &str) -> Vec<Fingerprint> {
    certificates_in(pem).iter().map(|der| fingerprint(der)).collect()
}

fn now_unix_s() -> i64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs() as i64
}

/// Whether the server at `address` responds to a plaintext HTTP/2 preface with a TLS alert.
#[quorumfs_macros::compiled_once]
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
