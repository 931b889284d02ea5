//! `quorumfs tls`: creates a cluster's certificate authority (CA), and issues and renews certificates.
//!
//! Each certificate carries its holder's role as a URI in the subject alternative names, which nodes check when they accept a connection.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use quorumfs_runtime::atomic_file::{self, PRIVATE};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType, SubjectPublicKeyInfo,
};
use time::{Duration, OffsetDateTime};
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;

use crate::arguments::{TlsAction, TlsArgs};
use crate::file_errors::FileContext as _;
use crate::output::say;

/// The mode of a certificate, which the daemon must read too.
const PUBLIC: u32 = 0o644;
/// The file names of the CA's certificate and private key.
pub const CA_CERT: &str = "ca.pem";
pub const CA_KEY: &str = "ca-key.pem";
/// The host list of certificates that do not identify a server.
const NO_HOSTS: &[String] = &[];

/// Creates the CA, or issues a certificate.
pub fn run(options: &TlsArgs) -> anyhow::Result<()> {
    let (name, role, hosts) = match &options.action {
        TlsAction::Init if options.renew => {
            bail!("a CA created by this command does not expire, so it needs no renewal")
        }
        TlsAction::Init => return init(&options.dir),
        TlsAction::Node { hosts } => (&hosts[0], "quorumfs:node", &hosts[..]),
        TlsAction::Mount { name } => (name, "quorumfs:mount", NO_HOSTS),
        TlsAction::Admin { name } => (name, "quorumfs:admin", NO_HOSTS),
    };
    sign(options, name, role, hosts)?;
    let copy = format!("Copy {CA_CERT}, {name}.pem and {name}-key.pem to");
    let flags = format!("--tls-ca {CA_CERT} --tls-cert {name}.pem --tls-key {name}-key.pem");
    match &options.action {
        _ if options.renew => {
            say!("Copy {name}.pem over the old certificate. The key is unchanged, and no restart is needed.")
        }
        TlsAction::Node { .. } => say!("{copy} the node, and start it with\n  {flags}"),
        TlsAction::Mount { .. } => {
            say!(
                "{copy} the machine, and mount with\n  -o tls-ca={CA_CERT},tls-cert={name}.pem,tls-key={name}-key.pem"
            );
        }
        _ => say!("quorumfs {flags} status"),
    }
    Ok(())
}

/// Issues a certificate and a key for the node on `host`, in the CA's directory.
pub fn issue_for_node(dir: &Path, host: &str) -> anyhow::Result<()> {
    let hosts = [host.to_string()];
    let options = TlsArgs {
        dir: dir.into(),
        days: crate::settings::CERTIFICATE_DAYS,
        renew: false,
        action: TlsAction::Node {
            hosts: hosts.to_vec(),
        },
    };
    sign(&options, host, "quorumfs:node", &hosts)
}

/// Creates a CA's key and certificate in `dir`.
pub fn create_ca(dir: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(dir).or_cannot("create the directory", dir)?;
    let key = KeyPair::generate()?;
    let mut ca = CertificateParams::new(NO_HOSTS)?;
    ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    ca.distinguished_name
        .push(DnType::CommonName, "QuorumFS authority");
    let certificate = ca.self_signed(&key)?;
    write(dir, CA_KEY, &key.serialize_pem(), PRIVATE)?;
    write(dir, CA_CERT, &certificate.pem(), PUBLIC)
}

fn init(dir: &Path) -> anyhow::Result<()> {
    create_ca(dir)?;
    say!(
        "{} is the private key of the cluster's CA: keep it secret, and back it up.\nNext, issue a certificate for \
         each node: quorumfs tls node HOST",
        dir.join(CA_KEY).display()
    );
    Ok(())
}

/// Issues a certificate with a new key, or renews an existing one.
fn sign(options: &TlsArgs, name: &str, role: &str, hosts: &[String]) -> anyhow::Result<()> {
    let dir = &options.dir;
    ensure!(
        !name.is_empty() && !name.starts_with('.') && !name.contains(['/', ',']),
        "{name:?} cannot be used as a file name: it must not be empty, start with '.', or contain '/' or ','"
    );
    let file = dir.join(CA_KEY);
    let ca_key = std::fs::read_to_string(&file).with_context(|| {
        format!(
            "cannot read {} (create a CA with `quorumfs tls init`)",
            file.display()
        )
    })?;
    let ca_key =
        KeyPair::from_pem(&ca_key).with_context(|| format!("{} is not a private key", file.display()))?;
    // Read the issuer's name from the CA certificate, because users may supply their own CA.
    let file = dir.join(CA_CERT);
    let ca = std::fs::read_to_string(&file).or_cannot("read the CA certificate", &file)?;
    let ca = Issuer::from_ca_cert_pem(&ca, ca_key)
        .with_context(|| format!("{} is not a CA certificate", file.display()))?;
    let mut certificate = CertificateParams::new(hosts).context("invalid host name or IP address")?;
    certificate.distinguished_name.push(DnType::CommonName, name);
    certificate.subject_alt_names.push(SanType::URI(role.try_into()?));
    certificate.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    // Only node certificates allow server authentication; otherwise a client certificate with a node's name could impersonate that node.
    if !hosts.is_empty() {
        certificate
            .extended_key_usages
            .push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    let now = OffsetDateTime::now_utc();
    // Backdate the certificate to allow for clock skew.
    certificate.not_before = now - Duration::days(1);
    certificate.not_after = now + Duration::days(options.days.into());
    let (own, own_key) = (format!("{name}.pem"), format!("{name}-key.pem"));
    let file = dir.join(&own);
    if options.renew {
        let renewed = renew(&file, certificate, role, &ca);
        return renewed.or_cannot("renew", &file);
    }
    ensure!(
        !file.exists(),
        "{} already exists; use --renew to replace it",
        file.display()
    );
    let key = KeyPair::generate()?;
    let certificate = certificate.signed_by(&key, &ca)?;
    write(dir, &own_key, &key.serialize_pem(), PRIVATE)?;
    write(dir, &own, &certificate.pem(), PUBLIC)
}

/// Replaces the certificate in `file` with `next`, keeping its public key and host names. The private key is not needed.
fn renew(
    file: &Path,
    mut next: CertificateParams,
    role: &str,
    ca: &Issuer<'_, KeyPair>,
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
    // The default serial number is derived from the key, and browsers reject two certificates with the same serial number.
    next.serial_number = Some(rand::random::<u64>().into());
    let next = next.signed_by(&SubjectPublicKeyInfo::from_der(old.public_key().raw)?, ca)?;
    let mode = file.metadata()?.mode();
    Ok(atomic_file::install(file, next.pem().as_bytes(), mode, None)?)
}

/// Creates a file. Fails if it already exists, because it may be in use.
fn write(dir: &Path, name: &str, text: &str, mode: u32) -> anyhow::Result<()> {
    let path = dir.join(name);
    let mut options = OpenOptions::new();
    let file = options.write(true).create_new(true).mode(mode).open(&path);
    let mut file = file.or_cannot("create", &path)?;
    file.write_all(text.as_bytes())
        .and_then(|()| file.sync_all())
        .or_cannot("write", &path)
}
