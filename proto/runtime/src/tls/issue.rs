//! Creates certificate authorities (CAs), and issues certificates. The command and the nodes share this code,
//! which does no I/O.
//!
//! Invariants: a certificate names its holder's role in a URI, and only that of a node allows server
//! authentication. Otherwise a client with a node's name could impersonate the node.

use std::net::IpAddr;

use anyhow::{Context as _, ensure};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData as _, SanType, SubjectPublicKeyInfo,
};
use time::{Duration, OffsetDateTime};
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

use super::material::{ANY_NODE, certificates_in, sections_of};

/// The default validity period of a certificate.
pub const CERTIFICATE_DAYS: u32 = 3650;
/// Apple's systems reject a server certificate that lasts longer.
pub const SERVER_DAYS_MAX: u32 = 825;
/// A certificate that a node renews by itself lasts this long. The rest of [`SERVER_DAYS_MAX`] may lie in the
/// past. Each half exceeds a year, so that a node whose clock shows the wrong year stays a member.
const SHORT_DAYS: u32 = 420;
const BACKDATED_DAYS_MAX: u32 = 400;
/// The limit of RFC 5280 for a common name.
const NAME_CHARACTERS_MAX: usize = 64;
const ROLE_PREFIX: &str = "quorumfs:";

/// Returns a new private key in PEM format, and its SubjectPublicKeyInfo.
pub fn new_key() -> anyhow::Result<(String, Vec<u8>)> {
    let key = KeyPair::generate()?;
    Ok((key.serialize_pem(), key.subject_public_key_info()))
}

/// Returns the certificate and the key of a new CA, in PEM format. It does not expire.
pub fn new_authority() -> anyhow::Result<(String, String)> {
    let key = KeyPair::generate()?;
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    // Of two trusted CAs with one name, OpenSSL tries only the first.
    ca.distinguished_name.push(
        DnType::CommonName,
        format!("QuorumFS authority {:08x}", rand::random::<u32>()),
    );
    Ok((ca.self_signed(&key)?.pem(), key.serialize_pem()))
}

/// Returns the certificate in `bundle` that belongs to the private `key`. All are in PEM format.
pub fn certificate_of_key(bundle: &str, key: &str) -> anyhow::Result<String> {
    let key = KeyPair::from_pem(key).context("the CA's key is not a private key in PEM format (PKCS #8)")?;
    sections_of(bundle)
        .find(|pem| Subject::of(pem).is_ok_and(|subject| subject.public_key == key.subject_public_key_info()))
        .context("the key belongs to none of the CA certificates")
}

/// What a certificate says about its holder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subject {
    /// The common name.
    pub name: String,
    /// `node`, `admin` or `mount`; empty in a certificate that predates roles.
    pub role: String,
    /// The host names and IP addresses.
    pub hosts: Vec<String>,
    /// The SubjectPublicKeyInfo.
    pub public_key: Vec<u8>,
    /// The start of an earlier certificate. A renewal keeps it, so that an issuer whose clock is ahead cannot
    /// lock the holder out.
    pub since_unix_s: Option<i64>,
}

impl Subject {
    /// Reads the first certificate in `pem`.
    pub fn of(pem: &str) -> anyhow::Result<Subject> {
        let chain = certificates_in(pem);
        Subject::of_der(chain.first().context("expected a certificate in PEM format")?)
    }

    /// Reads a certificate in DER format.
    pub fn of_der(certificate: &[u8]) -> anyhow::Result<Subject> {
        let (_, parsed) = parse_x509_certificate(certificate)?;
        let name = parsed
            .subject()
            .iter_common_name()
            .find_map(|name| name.as_str().ok());
        let mut subject = Subject {
            name: name.unwrap_or_default().to_string(),
            public_key: parsed.public_key().raw.to_vec(),
            since_unix_s: Some(parsed.validity().not_before.timestamp()),
            ..Subject::default()
        };
        for name in parsed
            .subject_alternative_name()?
            .iter()
            .flat_map(|names| &names.value.general_names)
        {
            match *name {
                GeneralName::DNSName(ANY_NODE) => {}
                GeneralName::DNSName(host) => subject.hosts.push(host.to_string()),
                GeneralName::IPAddress(&[a, b, c, d]) => {
                    subject.hosts.push(IpAddr::from([a, b, c, d]).to_string())
                }
                GeneralName::IPAddress(octets) => subject
                    .hosts
                    .push(IpAddr::from(<[u8; 16]>::try_from(octets)?).to_string()),
                GeneralName::URI(uri) if uri.starts_with(ROLE_PREFIX) => {
                    subject.role = uri[ROLE_PREFIX.len()..].to_string()
                }
                _ => {}
            }
        }
        Ok(subject)
    }

    /// Like [`Subject::certify`], for a node that renews its certificate by itself. It lasts less than
    /// [`SERVER_DAYS_MAX`].
    pub fn certify_short(&self, bundle: &str, key: &str) -> anyhow::Result<String> {
        let now = OffsetDateTime::now_utc();
        let earliest = now - Duration::days(BACKDATED_DAYS_MAX.into());
        let since_unix_s = self
            .since_unix_s
            .map(|since| since.clamp(earliest.unix_timestamp(), now.unix_timestamp()));
        let subject = Subject {
            since_unix_s,
            ..self.clone()
        };
        subject.certify(SHORT_DAYS, bundle, key)
    }

    /// Returns a certificate that lasts `days`, from the CA with this `key` in `bundle`. All are in PEM
    /// format.
    pub fn certify(&self, days: u32, bundle: &str, key: &str) -> anyhow::Result<String> {
        ensure!(
            ["node", "admin", "mount"].contains(&self.role.as_str()),
            "the role must be node, admin or mount"
        );
        ensure!(
            (1..=36_500).contains(&days),
            "a certificate must last 1 to 36500 days"
        );
        let issuer = Issuer::from_ca_cert_pem(&certificate_of_key(bundle, key)?, KeyPair::from_pem(key)?)?;
        let mut next =
            CertificateParams::new(self.hosts.clone()).context("invalid host name or IP address")?;
        let name = String::from_iter(self.name.chars().take(NAME_CHARACTERS_MAX));
        ensure!(!name.is_empty(), "a certificate needs a name");
        next.distinguished_name.push(DnType::CommonName, name);
        // Strict clients, such as Python since 3.13, require the key identifiers of RFC 5280. rcgen writes
        // the subject's only beside the basic constraints.
        next.use_authority_key_identifier_extension = true;
        next.is_ca = IsCa::ExplicitNoCa;
        next.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        next.subject_alt_names
            .push(SanType::URI(format!("{ROLE_PREFIX}{}", self.role).try_into()?));
        next.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if self.role == "node" {
            ensure!(
                !self.hosts.is_empty(),
                "the certificate of a node needs a host name or IP address"
            );
            next.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            next.subject_alt_names
                .push(SanType::DnsName(ANY_NODE.try_into()?));
        }
        let now = OffsetDateTime::now_utc();
        let since = self
            .since_unix_s
            .map_or(Ok(now), OffsetDateTime::from_unix_timestamp)?;
        // The day allows for clock skew.
        next.not_before = since.min(now - Duration::days(1));
        next.not_after = since.max(now).saturating_add(Duration::days(days.into()));
        // The default serial number is derived from the key, and browsers reject two certificates with the
        // same one.
        next.serial_number = Some(rand::random::<u64>().max(1).into());
        let public_key = SubjectPublicKeyInfo::from_der(&self.public_key).context("invalid public key")?;
        // Revocations compare the bytes of a key, so it must have only one spelling.
        ensure!(
            public_key.subject_public_key_info() == self.public_key,
            "the public key is not in DER"
        );
        Ok(next.signed_by(&public_key, &issuer)?.pem())
    }
}
