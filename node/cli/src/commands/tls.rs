//! `quorumfs tls`: creates a certificate authority (CA), and issues, renews and revokes certificates.
//!
//! Invariant: on a node, a CA that a rotation has replaced signs only if the user chose it, and with a
//! warning.

mod revocation;
pub mod rotation;

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::{Args, Subcommand, value_parser};
use quorumfs_api::endpoints::{AdoptAuthority, GetAuthority, IssueCertificate, ListCertificates};
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::identities::{AdoptRequest, AuthorityView, CertificateRequest};
use quorumfs_api_client::{Connection, Node, has_error_code, present};
use quorumfs_local::file_errors::{FileContext as _, if_exists};
use quorumfs_local::output::{option, printable, quoted, say, say_aside};
use quorumfs_local::settings::{CA_DIRECTORY, Settings};
use quorumfs_proto::Sha256;
use quorumfs_runtime::atomic_file::{self, PRIVATE};
use quorumfs_runtime::tls::certificates_in;
use quorumfs_runtime::tls::issue::{CERTIFICATE_DAYS, Subject, new_authority, new_key};

use super::doctor;

const DEFAULT_DIRECTORY: &str = "quorumfs-tls";
/// The mode of a certificate, which the daemon must read too.
const PUBLIC: u32 = 0o644;
/// The file names of the CA's certificate and private key.
pub const CA_CERT: &str = "ca.pem";
pub const CA_KEY: &str = "ca-key.pem";
/// The slots of the invited hosts. The file exists, even if it is empty, once the CA has a cluster.
pub const SLOTS_FILE: &str = "slots.toml";
/// The host list of certificates that do not identify a server.
const NO_HOSTS: &[String] = &[];
/// A CA on this machine does not wait longer for the cluster, because it must also work while that is down.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub struct TlsArgs {
    /// Directory for the CA and the certificates it issues. Defaults to quorumfs-tls; if that has no CA, the
    /// cluster's is used.
    #[arg(long, value_name = "DIR", global = true)]
    pub dir: Option<PathBuf>,
    /// Validity period of the certificate, in days.
    #[arg(long, default_value_t = quorumfs_runtime::tls::issue::CERTIFICATE_DAYS, global = true, value_parser = value_parser!(u32).range(1..=36_500))]
    pub days: u32,
    /// Renew an existing certificate, keeping its host names, and its key unless that is revoked.
    #[arg(long, global = true)]
    pub renew: bool,
    #[command(subcommand)]
    pub action: TlsAction,
}

#[derive(Debug, Subcommand)]
pub enum TlsAction {
    /// Create the cluster's CA.
    Init,
    /// Issue a node certificate.
    Node {
        /// All host names and IP addresses that are used to reach the node.
        #[arg(required = true, value_name = "HOST")]
        hosts: Vec<String>,
    },
    /// Issue a client certificate for mounting. It cannot be used to run a node.
    Mount {
        /// Name of the client machine.
        name: String,
    },
    /// Issue a client certificate for an administrator.
    Admin {
        /// Name of the administrator.
        name: String,
    },
    /// Show the cluster's CA, its rotation and the revoked keys.
    Status,
    /// List the certificates, and the credential through which each was issued.
    List,
    /// Copy the CA's key to every node, so that each can invite nodes and renews its own certificate.
    Adopt,
    /// Replace the CA and the nodes' keys, or continue doing so. Every node holds the new CA's key.
    ///
    /// Nodes and connected mounts first save the new CA. The command then lists who would lose access, and
    /// asks before it switches.
    Rotate(RotateArgs),
    /// Make the nodes reject a certificate, and all others with its key.
    ///
    /// A member is shut out at once, unless the quorum needs it.
    Revoke {
        /// The certificate's file, or its name, key or node as `tls list` shows them.
        #[arg(value_name = "FILE|NAME")]
        file: PathBuf,
        /// Accept the key again.
        #[arg(long)]
        undo: bool,
    },
}

#[derive(Debug, Args)]
pub struct RotateArgs {
    /// When a node was stolen, such as `yesterday 18:00`. Also replaces all S3 keys, ends all share links,
    /// and lists the credentials to check. `quorumfs stolen` does all this, and first shuts the node out.
    #[arg(long, value_name = "TIME")]
    pub stolen_at: Option<String>,
    /// Do not ask, even if clients lose access.
    #[arg(long)]
    pub yes: bool,
    /// Keep the old CA. This is possible until the switch.
    #[arg(long, conflicts_with = "stolen_at")]
    pub cancel: bool,
}

/// Runs a subcommand.
pub fn run(connection: &Connection, options: &TlsArgs, json: bool) -> anyhow::Result<()> {
    let given = options.dir.as_deref().unwrap_or(DEFAULT_DIRECTORY.as_ref());
    let uses_init = options.dir.is_none() && !given.exists() && Path::new(CA_DIRECTORY).exists();
    let dir = if uses_init { Path::new(CA_DIRECTORY) } else { given };
    let issue = |subject| issue(connection, options, dir, subject);
    let state = match &options.action {
        TlsAction::Init if options.renew => {
            bail!("a CA created by this command does not expire, so it needs no renewal")
        }
        TlsAction::Init => return init(given),
        TlsAction::Node { hosts } => return issue(subject(&hosts[0], "node", hosts)?),
        TlsAction::Mount { name } => return issue(subject(name, "mount", NO_HOSTS)?),
        TlsAction::Admin { name } => return issue(subject(name, "admin", NO_HOSTS)?),
        TlsAction::Rotate(wanted) => return rotation::run(connection, wanted, json),
        TlsAction::Status => Node::of(connection)?.reply(GetAuthority)?,
        TlsAction::List => {
            return present(
                &Node::of(connection)?.reply(ListCertificates)?,
                json,
                revocation::list,
            );
        }
        TlsAction::Adopt => {
            let node = Node::of(connection)?;
            ensure!(
                node.ca_file.is_some(),
                "the CA's key is sent only over TLS; run this on a node with TLS, or pass --tls-ca"
            );
            let key = read(&dir.join(CA_KEY)).context(
                "name the CA's directory with --dir; if its key is lost, run `quorumfs tls rotate`",
            )?;
            let reserved_slots = reserved_slots(dir)?.into_values().collect();
            let state = node.reply(AdoptAuthority {
                body: &AdoptRequest { key, reserved_slots },
            })?;
            for text in doctor::settings_of_nodes(connection) {
                say_aside!("{text}");
            }
            state
        }
        TlsAction::Revoke { file, undo } => revocation::revoke(&Node::of(connection)?, file, *undo)?,
    };
    present(&state, json, show)
}

fn show(state: AuthorityView) {
    match state.fingerprint {
        Some(fingerprint) => say!("Every node holds the key of the CA {fingerprint}."),
        None => say!("The nodes do not hold the key of their CA; `quorumfs tls adopt` gives it to them."),
    }
    if let Some(rotation) = state.rotation {
        say!(
            "The rotation to the CA {} is at the stage `{}`.",
            rotation.fingerprint,
            rotation.stage
        );
        for node in rotation.waiting_for {
            say!("  Waiting for {node}");
        }
    }
    for revoked in state.revoked {
        say!("Revoked: {} (key {})", printable(&revoked.holder), revoked.key);
    }
}

fn subject(name: &str, role: &str, hosts: &[String]) -> anyhow::Result<Subject> {
    ensure!(
        !name.is_empty() && !name.starts_with('.') && !name.contains(['/', ',']),
        "{name:?} cannot be used as a file name: it must not be empty, start with '.', or contain '/' or ','"
    );
    Ok(Subject {
        name: name.into(),
        role: role.into(),
        hosts: hosts.to_vec(),
        ..Subject::default()
    })
}

/// Who signs certificates.
enum Signer<'a> {
    /// The CA in this directory. If the cluster holds the same one, it signs instead where it can, so that it
    /// lists the certificate.
    Directory(&'a Path, Option<Node>),
    Cluster(Node),
}

impl<'a> Signer<'a> {
    /// Prefers the CA in `dir`, which also works while the cluster is down. With `may_substitute`, the
    /// cluster's replaces an outdated one. Also returns the state of the cluster's CA, if that responds.
    fn find(
        connection: &Connection,
        dir: &'a Path,
        may_substitute: bool,
        settings: &Settings,
    ) -> anyhow::Result<(Signer<'a>, Option<AuthorityView>)> {
        let listed = |file: &Path| certificates_in(&read(file).unwrap_or_default());
        let own = listed(&dir.join(CA_CERT));
        let trusted = settings.tls_ca.as_deref().map(listed);
        let is_trusted = trusted
            .as_ref()
            .is_none_or(|trusted| own.iter().any(|own| trusted.contains(own)));
        let cluster = |timeout| {
            let node = Node::of(connection)?;
            anyhow::Ok((node.with_timeout(timeout).call(GetAuthority)?, node))
        };
        let has_cluster = trusted.is_some() || !connection.node.is_empty();
        let has_key = dir.join(CA_KEY).exists();
        if has_cluster && (!has_key || (!is_trusted && may_substitute)) {
            let (state, node) = cluster(None).with_context(|| {
                format!(
                    "{} has no current CA, and the cluster's is not available",
                    dir.display()
                )
            })?;
            return Ok((Signer::Cluster(node), Some(state)));
        }
        if !is_trusted {
            say_aside!(
                "the node on this machine does not trust the CA in {}; to use the cluster's, move {CA_KEY} away",
                dir.display()
            );
        } else if has_cluster {
            match cluster(Some(CLUSTER_TIMEOUT)) {
                Ok((state, node))
                    if state.rotation.is_some() && trusted.is_some_and(|trusted| trusted.len() > 1) =>
                {
                    return Ok((Signer::Cluster(node), Some(state)));
                }
                Ok((state, node)) => {
                    let is_held = own
                        .first()
                        .is_some_and(|own| state.fingerprint == Some(Sha256::of(own).to_string()));
                    let cluster = (is_held && state.rotation.is_none()).then_some(node);
                    return Ok((Signer::Directory(dir, cluster), Some(state)));
                }
                Err(error) if has_error_code(&error, ErrorCode::NoAuthority) => {}
                Err(_) => say_aside!("cannot ask the cluster, so a revoked key would not be noticed here"),
            }
        }
        Ok((Signer::Directory(dir, None), None))
    }

    fn certify(&self, subject: Subject, days: u32) -> anyhow::Result<String> {
        match self {
            Signer::Directory(dir, cluster) => {
                let signed = cluster
                    .clone()
                    .map(|node| Signer::Cluster(node).certify(subject.clone(), days));
                if let Some(Ok(certificate)) = signed {
                    return Ok(certificate);
                }
                let file = dir.join(CA_KEY);
                let key = std::fs::read_to_string(&file).with_context(|| {
                    format!(
                        "cannot read {} (create a CA with `quorumfs tls init`)",
                        file.display()
                    )
                })?;
                subject
                    .certify(days, &read(&dir.join(CA_CERT))?, &key)
                    .or_cannot("sign with", &file)
            }
            Signer::Cluster(node) => {
                let Subject {
                    name,
                    role,
                    hosts,
                    public_key,
                    ..
                } = subject;
                let request = CertificateRequest {
                    name,
                    role,
                    hosts,
                    public_key: BASE64_STANDARD.encode(public_key),
                    days,
                };
                Ok(node.call(IssueCertificate { body: &request })?.certificate)
            }
        }
    }
}

/// Issues or renews a certificate, and says what to do with it.
fn issue(connection: &Connection, options: &TlsArgs, dir: &Path, mut subject: Subject) -> anyhow::Result<()> {
    let settings = Settings::read(&connection.config)
        .ok()
        .flatten()
        .unwrap_or_default();
    let (signer, state) = Signer::find(
        connection,
        dir,
        options.dir.is_none() && dir == Path::new(CA_DIRECTORY),
        &settings,
    )?;
    let name = subject.name.clone();
    let is_node = subject.role == "node";
    let file = dir.join(format!("{name}.pem"));
    let revoked = state.as_ref().and_then(|state| revoked_subject(&file, state));
    let is_of_cluster = is_node && (dir == Path::new(CA_DIRECTORY) || matches!(signer, Signer::Cluster(_)));
    let is_named = |file: &&Path| {
        read(file)
            .and_then(|pem| Subject::of(&pem))
            .is_ok_and(|own| is_of_cluster && options.renew && own.hosts.contains(&name))
    };
    let installed = settings.tls_cert.as_deref().filter(is_named);
    if let Some(old) = revoked.filter(|old| old.role == subject.role && installed.is_none()) {
        say_aside!(
            "the key in {} was revoked, so the new certificate has a new key",
            file.display()
        );
        let hosts = old
            .hosts
            .into_iter()
            .filter(|host| options.renew && !subject.hosts.contains(host));
        subject.hosts.extend(Vec::from_iter(hosts));
        set_aside(dir, &name)?;
    } else if options.renew {
        if let Some(installed) = installed {
            let renewed = renew(installed, subject, options.days, &signer).or_cannot("renew", installed)?;
            // Scripts copy this file over the installed one. After a rotation, it belongs to an older key.
            let key_in = |pem: &str| Subject::of(pem).ok().map(|subject| subject.public_key);
            if key_in(&read(&file).unwrap_or_default()) == key_in(&renewed) {
                replace(&file, &renewed)?;
            }
            say!("{} is renewed. No restart is needed.", installed.display());
        } else {
            // Such a node has made its own key, when it joined or in a rotation.
            ensure!(
                !is_of_cluster || (file.exists() && matches!(signer, Signer::Directory(..))),
                "run this command on {name}, which has its current certificate; if that fails, remove the node and invite it again"
            );
            renew(&file, subject, options.days, &signer).or_cannot("renew", &file)?;
            say!(
                "Copy {} over the old certificate. The key is unchanged, and no restart is needed.",
                file.display()
            );
        }
        return Ok(());
    }
    create(dir, subject, options.days, &signer)?;
    let ca = match signer {
        Signer::Cluster(Node {
            ca_file: Some(file), ..
        }) => file,
        _ => dir.join(CA_CERT),
    };
    let copy = format!(
        "Copy {}, {} and {name}-key.pem beside it to",
        ca.display(),
        file.display()
    );
    let copy = printable(&copy);
    let [cert, key] = [format!("{name}.pem"), format!("{name}-key.pem")];
    let flags = format!(
        "--tls-ca {CA_CERT} {} {}",
        option("--tls-cert", &cert),
        option("--tls-key", &key)
    );
    match options.action {
        TlsAction::Node { .. } => say!(
            "{copy} a directory that the node owns, so that it can replace them (with the packages, /etc/quorumfs/node-tls). \
             Start it with\n  {flags}"
        ),
        TlsAction::Mount { .. } => say!(
            "{copy} the machine, and mount with\n  -o {}",
            quoted(format!("tls-ca={CA_CERT},tls-cert={cert},tls-key={key}"))
        ),
        _ => say!("{copy} the administrator, who can then run\n  quorumfs {flags} status"),
    }
    Ok(())
}

/// Returns the holder of the certificate in `file` if its key is revoked.
pub fn revoked_subject(file: &Path, state: &AuthorityView) -> Option<Subject> {
    let subject = Subject::of(&read(file).ok()?).ok()?;
    let key = Sha256::of(&subject.public_key).to_string();
    state
        .revoked
        .iter()
        .any(|revoked| revoked.key == key)
        .then_some(subject)
}

/// Moves the revoked key and certificate of `name` out of the way. The certificate moves last, so that an
/// interruption is noticed.
pub fn set_aside(dir: &Path, name: &str) -> anyhow::Result<()> {
    for file in [format!("{name}-key.pem"), format!("{name}.pem")].map(|file| dir.join(file)) {
        if_exists(std::fs::rename(&file, file.with_added_extension("revoked"))).or_cannot("rename", &file)?;
    }
    Ok(())
}

/// Issues a certificate and a key for the node on `host`, in the CA's directory.
pub fn issue_for_node(dir: &Path, host: &str) -> anyhow::Result<()> {
    create(
        dir,
        subject(host, "node", &[host.to_string()])?,
        CERTIFICATE_DAYS,
        &Signer::Directory(dir, None),
    )
}

/// Creates a CA's key and certificate in `dir`.
pub fn create_ca(dir: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(dir).or_cannot("create the directory", dir)?;
    let (certificate, key) = new_authority()?;
    write(dir, CA_KEY, &key, PRIVATE)?;
    write(dir, CA_CERT, &certificate, PUBLIC)
}

/// Returns the slot of each host that was ever invited with the CA in `dir`.
pub fn reserved_slots(dir: &Path) -> anyhow::Result<BTreeMap<String, u16>> {
    let file = dir.join(SLOTS_FILE);
    let text = if_exists(std::fs::read_to_string(&file)).or_cannot("read", &file)?;
    toml::from_str(&text.unwrap_or_default()).with_context(|| file.display().to_string())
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

/// Issues a certificate with a new key.
fn create(dir: &Path, subject: Subject, days: u32, signer: &Signer<'_>) -> anyhow::Result<()> {
    let own = format!("{}.pem", subject.name);
    let own_key = format!("{}-key.pem", subject.name);
    let file = dir.join(&own);
    ensure!(
        !file.exists(),
        "{} already exists; use --renew to replace it",
        file.display()
    );
    let (key, public_key) = new_key()?;
    let certificate = signer.certify(
        Subject {
            public_key,
            ..subject
        },
        days,
    )?;
    std::fs::create_dir_all(dir).or_cannot("create the directory", dir)?;
    write(dir, &own_key, &key, PRIVATE)?;
    write(dir, &own, &certificate, PUBLIC)
}

/// Replaces the certificate in `file`, keeping its public key and host names, and returns the new one. The
/// private key is not needed.
fn renew(file: &Path, mut next: Subject, days: u32, signer: &Signer<'_>) -> anyhow::Result<String> {
    let text = std::fs::read_to_string(file)?;
    ensure!(
        !text.contains("PRIVATE KEY"),
        "it also has a private key; give that a file of its own"
    );
    let mut old = Subject::of(&text)?;
    ensure!(
        old.role.is_empty() || old.role == next.role,
        "its role is quorumfs:{}, not quorumfs:{}",
        old.role,
        next.role
    );
    old.hosts.retain(|host| !next.hosts.contains(host));
    next.hosts.extend(old.hosts);
    next.public_key = old.public_key;
    let renewed = signer.certify(next, days)?;
    replace(file, &renewed)?;
    Ok(renewed)
}

fn replace(file: &Path, certificate: &str) -> std::io::Result<()> {
    let old = file.metadata()?;
    // The node must still be able to read an installed certificate.
    let (user, group) = nix::unistd::geteuid()
        .is_root()
        .then(|| (old.uid(), old.gid()))
        .unzip();
    atomic_file::install_for(file, certificate.as_bytes(), old.mode(), user, group)
}

fn read(file: &Path) -> anyhow::Result<String> {
    std::fs::read_to_string(file).or_cannot("read", file)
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
