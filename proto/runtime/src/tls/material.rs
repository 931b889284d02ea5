//! Parses the TLS files and builds the rustls configurations from them.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ResolvesServerCertUsingSni, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use sha2::Digest as _;
use webpki::EndEntityCert;
use x509_parser::oid_registry::OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER;
use x509_parser::parse_x509_certificate;

use crate::tls::TlsFiles;

/// A file and its contents.
#[derive(PartialEq)]
struct Text {
    path: PathBuf,
    bytes: Vec<u8>,
}

impl Text {
    fn read(path: &Path) -> anyhow::Result<Text> {
        let bytes =
            std::fs::read(path).with_context(|| format!("cannot read the TLS file {}", path.display()))?;
        Ok(Text {
            path: path.to_path_buf(),
            bytes,
        })
    }

    fn unusable(&self, error: impl Display) -> anyhow::Error {
        anyhow!("cannot use the TLS file {}: {error}", self.path.display())
    }

    /// Returns its certificates, at least one.
    fn certificates(&self) -> anyhow::Result<Vec<CertificateDer<'static>>> {
        let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&self.bytes).collect();
        match found.map_err(|error| self.unusable(error))? {
            none if none.is_empty() => Err(self.unusable("it has no certificate in PEM format")),
            found => Ok(found),
        }
    }
}

/// The contents of [`TlsFiles`].
#[derive(PartialEq)]
pub struct Texts {
    authority: Text,
    /// Certificate and key.
    identity: Option<(Text, Text)>,
}

impl Texts {
    pub fn of_authority(pem: &str) -> Texts {
        let authority = Text {
            path: PathBuf::from("in the mount string"),
            bytes: pem.into(),
        };
        Texts {
            authority,
            identity: None,
        }
    }

    pub fn read(files: &TlsFiles) -> anyhow::Result<Texts> {
        let authority = Text::read(&files.authority)?;
        let identity = match &files.identity {
            Some(own) => Some((Text::read(&own.certificate)?, Text::read(&own.key)?)),
            None => None,
        };
        Ok(Texts { authority, identity })
    }

    pub fn authority_pem(&self) -> String {
        sections_of(&String::from_utf8_lossy(&self.authority.bytes)).collect()
    }
}

/// A consistent set of TLS files, ready for handshakes.
pub struct Material {
    pub texts: Texts,
    pub client: Arc<ClientConfig>,
    pub grpc: Arc<ServerConfig>,
    pub http: Arc<ServerConfig>,
    /// The URI subject alternative names of this process's certificate.
    pub uris: Vec<String>,
    pub ends_unix_s: i64,
    /// This process's certificate.
    pub own: Option<CertificateFacts>,
    pub clients: Arc<dyn ClientCertVerifier>,
    /// The error, if this process's certificate does not verify against the configured CA.
    pub refusal: Option<rustls::Error>,
}

pub fn crypto_provider() -> CryptoProvider {
    provider_for(has_fast_aes())
}

#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but aws-lc is a much larger C build"
)]
fn provider_for(has_fast_aes: bool) -> CryptoProvider {
    let mut provider = rustls::crypto::ring::default_provider();
    if !has_fast_aes {
        let is_aes = |name: Option<&str>| name.is_some_and(|name| name.contains("AES"));
        provider
            .cipher_suites
            .sort_by_key(|suite| is_aes(suite.suite().as_str()));
    }
    provider
}

/// Whether the CPU has the instructions for AES-GCM. Without them, ChaCha20 is four times as fast.
fn has_fast_aes() -> bool {
    #[cfg(target_arch = "x86_64")]
    return is_x86_feature_detected!("aes") && is_x86_feature_detected!("pclmulqdq");
    #[cfg(target_arch = "aarch64")]
    return std::arch::is_aarch64_feature_detected!("aes");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    false
}

/// Sets the default cryptography provider of this process. reqwest needs one to build any client, even for
/// plain HTTP.
pub fn install_crypto_provider() {
    // An error only means that it is already installed.
    let _ = crypto_provider().install_default();
}

impl Material {
    pub fn of(texts: Texts) -> anyhow::Result<Material> {
        Material::for_cpu(texts, has_fast_aes())
    }

    pub(super) fn for_cpu(texts: Texts, has_fast_aes: bool) -> anyhow::Result<Material> {
        let provider = Arc::new(provider_for(has_fast_aes));
        let mut authorities = RootCertStore::empty();
        // During a CA rotation, the file contains both CAs.
        let mut ends_unix_s = i64::MIN;
        for certificate in texts.authority.certificates()? {
            ends_unix_s = ends_unix_s.max(expiry_of(&certificate));
            authorities
                .add(certificate)
                .map_err(|error| texts.authority.unusable(error))?;
        }
        let authorities = Arc::new(authorities);
        let clients = WebPkiClientVerifier::builder_with_provider(authorities.clone(), provider.clone());
        let mut own = None;
        let mut described = None;
        let mut uris = Vec::new();
        let mut refusal = None;
        if let Some((certificate, key)) = &texts.identity {
            let chain = certificate.certificates()?;
            ends_unix_s = ends_unix_s.min(expiry_of(&chain[0]));
            uris = uris_of(&chain[0]);
            refusal = clients
                .clone()
                .build()?
                .verify_client_cert(&chain[0], &chain[1..], UnixTime::now())
                .err();
            described = CertificateFacts::of(&chain[0], &texts.authority.certificates()?);
            let first = PrivateKeyDer::from_pem_slice(&key.bytes).map_err(|error| key.unusable(error))?;
            let paired = |secret| CertifiedKey::from_der(chain.clone(), secret, &provider);
            // While a node replaces its key, the file has the old and the new one.
            let mut others = PrivateKeyDer::pem_slice_iter(&key.bytes)
                .skip(1)
                .map_while(Result::ok);
            let pair =
                paired(first).or_else(|error| others.find_map(|other| paired(other).ok()).ok_or(error));
            let pair = pair.map_err(|error| {
                certificate.unusable(format!("{} is not its key ({error})", key.path.display()))
            })?;
            own = Some(Arc::new(SingleCertAndKey::from(pair)));
        }

        let client = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(authorities);
        let mut client = match own.clone() {
            Some(own) => client.with_client_cert_resolver(own),
            None => client.with_no_client_auth(),
        };
        client.alpn_protocols = vec![b"h2".to_vec()];
        let clients = clients.allow_unauthenticated().build()?;
        let server = |protocols: &[&str]| {
            let server = ServerConfig::builder_with_provider(provider.clone())
                .with_safe_default_protocol_versions()?
                .with_client_cert_verifier(clients.clone());
            let mut server = match own.clone() {
                Some(own) => server.with_cert_resolver(own),
                // This resolver has no certificates, so every handshake fails.
                None => server.with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new())),
            };
            // ChaCha20 is then used if either side lacks the instructions.
            server.ignore_client_order = !has_fast_aes;
            server.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
            anyhow::Ok(Arc::new(server))
        };
        Ok(Material {
            client: Arc::new(client),
            grpc: server(&["h2"])?,
            http: server(&["h2", "http/1.1"])?,
            own: described,
            clients,
            texts,
            uris,
            refusal,
            ends_unix_s,
        })
    }
}

/// Returns the expiry time. An unparsable certificate is left for rustls to reject.
fn expiry_of(certificate: &[u8]) -> i64 {
    parse_x509_certificate(certificate)
        .map_or(i64::MAX, |(_, parsed)| parsed.validity().not_after.timestamp())
}

/// Returns the URI subject alternative names of a certificate, or none if it cannot be parsed.
pub fn uris_of(certificate: &CertificateDer<'_>) -> Vec<String> {
    let parsed = EndEntityCert::try_from(certificate);
    let uris = parsed.iter().flat_map(|parsed| parsed.valid_uri_names());
    uris.map(str::to_string).collect()
}

/// The SHA-256 of a certificate or of a SubjectPublicKeyInfo.
pub type Fingerprint = [u8; 32];

/// Returns the fingerprint of a certificate or a public key.
pub fn fingerprint(der: &[u8]) -> Fingerprint {
    sha2::Sha256::digest(der).into()
}

/// Returns the certificates in `pem`, up to the first malformed one.
pub fn certificates_in(pem: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem.as_bytes())
        .map_while(Result::ok)
        .collect()
}

/// Returns the text of each certificate in `pem`.
pub fn sections_of(pem: &str) -> impl Iterator<Item = String> {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    const END: &str = "-----END CERTIFICATE-----";
    let sections = pem.split(BEGIN).skip(1).filter_map(|rest| rest.split_once(END));
    sections.map(|(body, _)| format!("{BEGIN}{body}{END}\n"))
}

/// Returns the fingerprint of the key in a certificate.
pub fn key_of(certificate: &CertificateDer<'_>) -> Option<Fingerprint> {
    Some(fingerprint(
        &EndEntityCert::try_from(certificate)
            .ok()?
            .subject_public_key_info(),
    ))
}

/// A name in the certificate of every node, because nginx verifies all upstream servers against one name.
pub(super) const ANY_NODE: &str = "node.quorumfs.invalid";

/// The facts about a certificate on which its renewal and its acceptance depend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertificateFacts {
    /// Its key.
    pub key: Fingerprint,
    /// The trusted CA that has signed it, unless an intermediate or foreign one has.
    pub issuer: Option<Fingerprint>,
    /// When it becomes valid, in seconds since 1970.
    pub begins_unix_s: i64,
    /// When it expires, in seconds since 1970.
    pub ends_unix_s: i64,
    /// Whether it has the Authority Key Identifier that strict clients require.
    pub names_issuer_key: bool,
    /// Whether it has the name that all nodes share.
    pub has_common_name: bool,
}

impl CertificateFacts {
    /// Describes `certificate`, which one of `authorities` may have signed.
    pub fn of(
        certificate: &CertificateDer<'_>,
        authorities: &[CertificateDer<'_>],
    ) -> Option<CertificateFacts> {
        let (_, parsed) = parse_x509_certificate(certificate).ok()?;
        let issuer = authorities.iter().find(|ca| {
            parse_x509_certificate(ca)
                .is_ok_and(|(_, ca)| parsed.verify_signature(Some(ca.public_key())).is_ok())
        });
        let mut extensions = parsed.iter_extensions();
        let names = parsed.subject_alternative_name().ok().flatten();
        let common = x509_parser::extensions::GeneralName::DNSName(ANY_NODE);
        Some(CertificateFacts {
            key: key_of(certificate)?,
            issuer: issuer.map(|ca| fingerprint(ca)),
            begins_unix_s: parsed.validity().not_before.timestamp(),
            ends_unix_s: expiry_of(certificate),
            has_common_name: names.is_some_and(|names| names.value.general_names.contains(&common)),
            names_issuer_key: extensions.any(|found| found.oid == OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER),
        })
    }
}
