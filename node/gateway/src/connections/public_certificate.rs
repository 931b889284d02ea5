//! A node's second certificate, from a CA that browsers trust.
//!
//! Invariants:
//! - It replaces the cluster's certificate only for a client that asks for one of its names, and never for a
//!   client of QuorumFS that could accept the cluster's.
//! - Unusable files never stop the node, because other programs renew them unattended.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use quorumfs_proto::Timestamp;
use quorumfs_runtime::tls::{Certificates, Port, TlsFiles};
use quorumfs_runtime::{Step, StepResult, Tasks};
use rustls::pki_types::ServerName;
use rustls::server::{ClientHello, ParsedCertificate};
use rustls::{CipherSuite, ServerConfig};

/// Interval at which the files are reread.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The files, and the last usable certificate from them.
#[derive(Clone)]
pub struct PublicCertificate {
    files: TlsFiles,
    loaded: Arc<OnceLock<Arc<Certificates>>>,
}

impl PublicCertificate {
    /// Reads the files, and starts to reload them when they change. The certificate need not be signed by
    /// their CA. There is no warning before it expires, because public CAs renew theirs late.
    pub fn follow(files: &TlsFiles, tasks: &Arc<Tasks>) -> PublicCertificate {
        let public = PublicCertificate {
            files: files.clone(),
            loaded: Arc::default(),
        };
        // The first browser must not get the cluster's certificate. The worker reports a failure.
        let _ = public.load();
        tasks
            .worker("http-certificate", &public)
            .now_and_every(POLL_INTERVAL)
            .start(Self::check_files);
        public
    }

    fn load(&self) -> anyhow::Result<Arc<Certificates>> {
        if let Some(loaded) = self.loaded.get() {
            loaded.reload().context("the previous --http-cert stays in use")?;
            return Ok(loaded.clone());
        }
        let read = Certificates::read(&self.files)
            .context("browsers get the cluster's certificate until --http-cert and --http-key are usable")?;
        Ok(self.loaded.get_or_init(|| read).clone())
    }

    async fn check_files(self) -> StepResult {
        let certificates = quorumfs_runtime::blocking(move || self.load()).await??;
        let now = Timestamp::from(SystemTime::now());
        let is_valid = certificates.own().is_none_or(|own| now.seconds < own.ends_unix_s);
        anyhow::ensure!(is_valid, "--http-cert has expired; renew it");
        Ok(Step::Idle)
    }

    /// Returns the settings for a handshake with this certificate, unless the client should get those of the
    /// `cluster`. `hello` returns the client's first message, of which each lookup consumes a copy.
    pub(super) fn config_for<'a>(
        &self,
        hello: impl Fn() -> ClientHello<'a>,
        cluster: &ServerConfig,
    ) -> Option<ServerConfig> {
        let public = self.loaded.get()?.acceptor(Port::Http).config().clone();
        if !has_name(&public, hello()) || (is_own_client(&hello(), cluster) && has_name(cluster, hello())) {
            return None;
        }
        // A request for a client certificate makes some browsers open a dialog.
        let mut config = ServerConfig::builder_with_provider(public.crypto_provider().clone())
            .with_safe_default_protocol_versions()
            .ok()?
            .with_no_client_auth()
            .with_cert_resolver(public.cert_resolver.clone());
        config.ignore_client_order = public.ignore_client_order;
        config.alpn_protocols.clone_from(&public.alpn_protocols);
        Some(config)
    }
}

/// Whether the certificate of `config` is valid for the name that the client asks for.
fn has_name(config: &ServerConfig, hello: ClientHello<'_>) -> bool {
    let verify = || {
        let name = ServerName::try_from(hello.server_name()?.to_string()).ok()?;
        let own = config.cert_resolver.resolve(hello)?;
        let parsed = ParsedCertificate::try_from(own.end_entity_cert().ok()?).ok()?;
        rustls::client::verify_server_name(&parsed, &name).ok()
    };
    verify().is_some()
}

/// Whether the client looks like the `quorumfs` command, which offers only HTTP/1.1 and the node's own cipher
/// suites. Browsers offer HTTP/2, and other TLS libraries more suites. An explicit marker would miss the
/// workers and backup jobs of earlier releases.
fn is_own_client(hello: &ClientHello<'_>, cluster: &ServerConfig) -> bool {
    let own = &cluster.crypto_provider().cipher_suites;
    let is_own = |suite: &CipherSuite| {
        *suite == CipherSuite::TLS_EMPTY_RENEGOTIATION_INFO_SCSV
            || own.iter().any(|own| own.suite() == *suite)
    };
    hello.alpn().is_some_and(|offered| offered.eq([&b"http/1.1"[..]]))
        && hello.cipher_suites().iter().all(is_own)
}
