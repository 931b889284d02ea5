//! An authority for one cluster, and the certificates that it signs.
//!
//! Roles are URIs in the certificates; nodes check them (`node/core/src/connection_info.rs`).

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType, SubjectPublicKeyInfo,
};
use time::{Duration, OffsetDateTime};
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;

use crate::arguments::TlsAction;
use crate::output::say;

/// The mode of a key, which only its owner may read.
const PRIVATE: u32 = 0o600;
/// The mode of a certificate, which the daemon must read too.
const PUBLIC: u32 = 0o644;
/// Files of the authority, in the folder of certificates.
const AUTHORITY: &str = "ca.pem";
const AUTHORITY_KEY: &str = "ca-key.pem";
/// Names a program that has no address: a mount, or an administrator.
const NO_HOSTS: &[String] = &[];

/// Where and how a certificate is made.
pub struct Order<'a> {
    /// The folder of the authority.
    pub folder: &'a Path,
    /// Days for which it is valid.
    pub days: u32,
    /// Whether it replaces one, whose key and names it keeps.
    pub renews: bool,
}

/// Makes the authority, or a certificate.
pub fn run(order: &Order<'_>, action: &TlsAction) -> anyhow::Result<()> {
    let (name, role, hosts) = match action {
        TlsAction::Init if order.renews => {
            bail!("the authority that this command makes does not end, and is not renewed")
        }
        TlsAction::Init => return init(order.folder),
        TlsAction::Node { hosts } => (&hosts[0], "quorumfs:node", &hosts[..]),
        TlsAction::Mount { name } => (name, "quorumfs:mount", NO_HOSTS),
        TlsAction::Admin { name } => (name, "quorumfs:admin", NO_HOSTS),
    };
    sign(order, name, role, hosts)?;
    let copy = format!("Copy {AUTHORITY}, {name}.pem and {name}-key.pem to");
    let flags = format!("--tls-ca {AUTHORITY} --tls-cert {name}.pem --tls-key {name}-key.pem");
    match action {
        _ if order.renews => {
            say!("Copy {name}.pem over the old one. Its key stays, and nothing needs a restart.")
        }
        TlsAction::Node { .. } => say!("{copy} the node, and start it with\n  {flags}"),
        TlsAction::Mount { .. } => {
            say!(
                "{copy} the machine, and mount with\n  -o tls-ca={AUTHORITY},tls-cert={name}.pem,tls-key={name}-key.pem"
            );
        }
        _ => say!("quorumfs {flags} status"),
    }
    Ok(())
}

/// Makes the authority.
fn init(folder: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(folder)
        .with_context(|| format!("cannot make the folder {}", folder.display()))?;
    let key = KeyPair::generate()?;
    let certificate = authority()?.self_signed(&key)?;
    write(folder, AUTHORITY_KEY, &key.serialize_pem(), PRIVATE)?;
    write(folder, AUTHORITY, &certificate.pem(), PUBLIC)?;
    say!(
        "{} signs the certificates of this cluster: keep it secret, and keep a copy.\n\
         quorumfs tls node HOST makes the certificate of a node",
        folder.join(AUTHORITY_KEY).display()
    );
    Ok(())
}

/// The authority's certificate but for its key.
fn authority() -> anyhow::Result<CertificateParams> {
    let mut authority = CertificateParams::new(NO_HOSTS)?;
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    authority
        .distinguished_name
        .push(DnType::CommonName, "QuorumFS authority");
    Ok(authority)
}

/// Makes a key and its certificate.
fn sign(order: &Order<'_>, name: &str, role: &str, hosts: &[String]) -> anyhow::Result<()> {
    let Order { folder, days, renews } = *order;
    ensure!(
        !name.is_empty() && !name.starts_with('.') && !name.contains(['/', ',']),
        "{name:?} cannot be the name of a file"
    );
    let file = folder.join(AUTHORITY_KEY);
    let authority_key = std::fs::read_to_string(&file).with_context(|| {
        format!(
            "cannot read {}: quorumfs tls init makes an authority",
            file.display()
        )
    })?;
    let authority_key = KeyPair::from_pem(&authority_key)
        .with_context(|| format!("{} is not a private key", file.display()))?;
    // Its name is in every certificate; it may be one's own authority.
    let file = folder.join(AUTHORITY);
    let authority = std::fs::read_to_string(&file)
        .with_context(|| format!("cannot read {}, the certificate of the authority", file.display()))?;
    let authority = Issuer::from_ca_cert_pem(&authority, authority_key)
        .with_context(|| format!("{} is not the certificate of an authority", file.display()))?;
    let mut certificate = CertificateParams::new(hosts).context("not a name or address of a machine")?;
    certificate.distinguished_name.push(DnType::CommonName, name);
    certificate.subject_alt_names.push(SanType::URI(role.try_into()?));
    certificate.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    // Whoever holds a server's certificate for the name of a node can impersonate that node.
    if !hosts.is_empty() {
        certificate
            .extended_key_usages
            .push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    let now = OffsetDateTime::now_utc();
    // The clocks of the machines may differ.
    certificate.not_before = now - Duration::days(1);
    certificate.not_after = now + Duration::days(days.into());
    let (own, own_key) = (format!("{name}.pem"), format!("{name}-key.pem"));
    let file = folder.join(&own);
    if renews {
        let renewed = renew(&file, certificate, role, &authority);
        return renewed.with_context(|| format!("cannot renew {}", file.display()));
    }
    ensure!(!file.exists(), "{} exists; --renew replaces it", file.display());
    let key = KeyPair::generate()?;
    let certificate = certificate.signed_by(&key, &authority)?;
    write(folder, &own_key, &key.serialize_pem(), PRIVATE)?;
    write(folder, &own, &certificate.pem(), PUBLIC)
}

/// Replaces the certificate in `file` by `next`, with its public key and all its names. The private key need not be here.
fn renew(
    file: &Path,
    mut next: CertificateParams,
    role: &str,
    authority: &Issuer<'_, KeyPair>,
) -> anyhow::Result<()> {
    let (pem, _) = Pem::read(std::io::Cursor::new(std::fs::read(file)?))?;
    let old = pem.parse_x509()?;
    for name in old
        .subject_alternative_name()?
        .iter()
        .flat_map(|names| &names.value.general_names)
    {
        let kept = match *name {
            GeneralName::DNSName(host) => SanType::DnsName(host.try_into()?),
            GeneralName::IPAddress(&[a, b, c, d]) => SanType::IpAddress([a, b, c, d].into()),
            GeneralName::IPAddress(octets) => SanType::IpAddress(<[u8; 16]>::try_from(octets)?.into()),
            GeneralName::URI(other) if other != role && other.starts_with("quorumfs:") => {
                bail!("its role is {other}, not {role}")
            }
            _ => continue,
        };
        if !next.subject_alt_names.contains(&kept) {
            next.subject_alt_names.push(kept);
        }
    }
    // By default it follows from the key, and browsers refuse two certificates with one number.
    next.serial_number = Some(rand::random::<u64>().into());
    let next = next.signed_by(&SubjectPublicKeyInfo::from_der(old.public_key().raw)?, authority)?;
    let beside = file.with_extension("new");
    std::fs::write(&beside, next.pem())?;
    std::fs::set_permissions(&beside, file.metadata()?.permissions())?;
    Ok(std::fs::rename(&beside, file)?)
}

/// Writes a file. One that is there already stays as it is: it may be in use.
fn write(folder: &Path, name: &str, text: &str, mode: u32) -> anyhow::Result<()> {
    let path = folder.join(name);
    let mut options = OpenOptions::new();
    let file = options.write(true).create_new(true).mode(mode).open(&path);
    let mut file = file.with_context(|| format!("cannot make {}", path.display()))?;
    file.write_all(text.as_bytes())
        .with_context(|| format!("cannot write {}", path.display()))
}
