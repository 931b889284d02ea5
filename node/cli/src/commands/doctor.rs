//! Checks whether this machine can run a node or a mount, and suggests a fix for each problem.
//!
//! The checks use the node's config file and the local system. Only those of joined mounts, of the
//! volume plugin and of the other nodes' settings need a running cluster.

mod certificate;
mod disks;
mod fuse;
mod mounts;
mod service_user;
mod volumes;

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, TcpStream, ToSocketAddrs as _};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use bytesize::ByteSize;
use nix::sys::statfs::{FUSE_SUPER_MAGIC, FsType, NFS_SUPER_MAGIC, SMB_SUPER_MAGIC, TMPFS_MAGIC, statfs};
use quorumfs_api::nodes::NodeView;
use quorumfs_api_client::{Connection, Node};
use quorumfs_local::exit_codes::ATTENTION;
use quorumfs_local::joined_mounts::{self, JoinedMount};
use quorumfs_local::output::Column::Left;
use quorumfs_local::output::{complain, print, say, table};
use quorumfs_local::settings::Settings;
use serde::Serialize;

use self::CheckResult::{Good, Notice, Problem};

/// Timeout for connecting to another member.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the nodes' reports, which includes their own wait for a silent member.
const REPORTS_TIMEOUT: Duration = Duration::from_secs(10);
/// Free space below this threshold produces a notice, because such a node is of little use.
const FREE_BYTES_MIN: u64 = 10 << 30;

/// The statfs(2) type of the newer SMB client. nix defines only the older one.
const CIFS_SUPER_MAGIC: FsType = FsType(0xFF53_4D42);

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum CheckResult {
    Good,
    Notice,
    Problem,
}

/// The result of one check, with its remedy.
#[derive(Debug, Serialize)]
struct Finding {
    verdict: CheckResult,
    subject: String,
    text: String,
    /// Whether the node may solve this problem by itself once it runs.
    #[serde(skip)]
    may_pass: bool,
}

/// The findings so far.
#[derive(Default)]
struct Examination(Vec<Finding>);

impl Examination {
    fn note(&mut self, verdict: CheckResult, subject: &str, text: impl Into<String>) {
        self.0.push(Finding {
            verdict,
            subject: subject.to_string(),
            text: text.into(),
            may_pass: false,
        });
    }
}

/// Checks the machine before the node with the settings in `file` starts. Prints the notices, and fails with
/// the problems.
pub fn before_start(file: &Path) -> anyhow::Result<()> {
    let mut problems = String::new();
    for Finding {
        verdict,
        subject,
        text,
        may_pass,
    } in examine(file).0
    {
        match (verdict, subject.as_str()) {
            (Problem, _) if may_pass => complain!("{subject}: {text}, unless the node does so now"),
            (Problem, _) => problems += &format!("\n  {subject}: {text}"),
            // The node is not running, so another process has its port.
            (Notice, "gRPC" | "HTTP" | "S3") => {
                let (cause, _) = text.split_once(';').unwrap_or((&text, ""));
                problems += &format!(
                    "\n  {subject}: {cause}; stop the process that `ss -ltnp` shows, or choose another port (see --help)"
                );
            }
            // The other notices are about peers, which need not have joined yet.
            (Notice, "data" | "disk" | "clock" | "TLS") => complain!("{subject}: {text}"),
            _ => {}
        }
    }
    anyhow::ensure!(problems.is_empty(), "this machine cannot run the node:{problems}");
    Ok(())
}

/// Checks that this machine has the addresses of the node with the settings in `file`. Without them, a
/// running node only waits.
pub fn require_addresses(file: &Path) -> anyhow::Result<()> {
    let mut found = Examination::default();
    ports(&mut found, &Settings::read(file)?.unwrap_or_default());
    if let Some(finding) = found.0.iter().find(|finding| finding.verdict == Problem) {
        anyhow::bail!(
            "the node waits for its address; check the network and {}:\n  {}: {}",
            file.display(),
            finding.subject,
            finding.text
        );
    }
    Ok(())
}

/// Checks that this user can mount, and that one of the nodes at `addresses` is reachable.
pub fn before_mount(addresses: &[String]) -> anyhow::Result<()> {
    fuse::check()?;
    require_reachable(addresses)
}

/// Checks that one of the nodes at `addresses` accepts connections.
pub fn require_reachable(addresses: &[String]) -> anyhow::Result<()> {
    let mut problems = Vec::new();
    for address in addresses {
        let connects = |found: &SocketAddr| TcpStream::connect_timeout(found, CONNECT_TIMEOUT).is_ok();
        match resolved(address) {
            Ok(found) if found.iter().any(connects) => return Ok(()),
            Ok(_) => problems.push(format!(
                "{address} cannot be reached; if that node is running, check the firewall"
            )),
            Err(error) => problems.push(format!(
                "{address}: {error}; its name must be in DNS or in /etc/hosts"
            )),
        }
    }
    anyhow::bail!(
        "this machine cannot reach the cluster:\n  {}",
        problems.join("\n  ")
    )
}

/// Runs the checks that concern the node with the settings in `file`.
fn examine(file: &Path) -> Examination {
    let mut found = Examination::default();
    match Settings::read(file) {
        Ok(Some(settings)) => {
            node(&mut found, &settings);
            if let Some(refusal) = node_config_error(file) {
                found.note(Problem, "settings", refusal);
            }
            let files = [&settings.tls_ca, &settings.tls_cert, &settings.tls_key]
                .into_iter()
                .flatten();
            let (data, files) = (settings.data.as_deref(), files.map(AsRef::as_ref));
            for text in service_user::unreadable(data, files.clone().chain([file])) {
                found.note(Problem, "permissions", text);
            }
            if let Some(text) = service_user::irreplaceable(data, files) {
                found.note(Notice, "TLS", text);
            }
        }
        Err(error) => found.note(Problem, "settings", format!("{error:#}")),
        Ok(None) => found.note(
            Notice,
            "settings",
            format!(
                "{} does not exist, so only the machine is checked (use --config FILE for another path)",
                file.display()
            ),
        ),
    }
    clock(&mut found);
    found
}

/// Returns what each node of the cluster finds wrong with its own settings, such as TLS files that it cannot
/// replace, or that it was not checked.
pub fn settings_of_nodes(connection: &Connection) -> Vec<String> {
    let ask = |node: Node| {
        node.with_timeout(Some(REPORTS_TIMEOUT))
            .get::<Vec<NodeView>>("/nodes")
    };
    let Ok(nodes) = Node::of(connection).and_then(ask) else {
        return vec!["the other nodes were not checked, because this one does not report on them".into()];
    };
    let describe = |node: NodeView| match node.report {
        Some(report) => Some(format!("node {}: {}", node.slot, report.outdated_settings?)),
        None => Some(format!(
            "node {} was not checked, because it does not respond",
            node.slot
        )),
    };
    nodes.into_iter().filter_map(describe).collect()
}

/// Checks this machine, and the settings of its node. The exit code says whether there is a problem.
pub fn run(connection: &Connection, json: bool) -> anyhow::Result<ExitCode> {
    let (file, mut found) = (connection.config.as_path(), Examination::default());
    if joined_mounts::is_client(file) {
        if let Err(error) = Settings::read(file) {
            found.note(
                Notice,
                "settings",
                format!("{error:#}; if this machine is a node, run this as root"),
            );
        }
        clock(&mut found);
    } else {
        found = examine(file);
        if matches!(Settings::read(file), Ok(Some(own)) if own.http.is_some() && own.tls_ca.is_some()) {
            for text in settings_of_nodes(connection) {
                found.note(Notice, "cluster", text);
            }
        }
    }
    for mount in JoinedMount::all() {
        let subject = mount.directory.to_string_lossy();
        match mount.check() {
            Ok(space) => found.note(Good, &subject, space.to_string()),
            Err(error) => found.note(Problem, &subject, format!("{error:#}")),
        }
        if matches!(Path::new(&mount.token_file).try_exists(), Ok(false)) {
            found.note(
                Problem,
                &subject,
                format!(
                    "the next mount needs {}; join again with a new invitation",
                    mount.token_file
                ),
            );
        }
    }
    mounts::check(&mut found);
    volumes::check(&mut found);
    match fuse::check() {
        Ok(text) => found.note(Good, "FUSE", text),
        Err(error) => found.note(
            Notice,
            "FUSE",
            format!("this user cannot mount: {error}. A node does not need FUSE"),
        ),
    }
    let Examination(findings) = found;
    if json {
        say!("{}", serde_json::to_string(&findings)?);
    } else {
        let rows = findings.iter().map(|finding| {
            let verdict = match finding.verdict {
                Good => "ok",
                Notice => "notice",
                Problem => "PROBLEM",
            };
            [verdict.into(), format!("{}: {}", finding.subject, finding.text)]
        });
        print(&table(1, [Left("", 8), Left("", 0)], rows));
    }
    let has_problem = findings.iter().any(|finding| finding.verdict == Problem);
    Ok(ExitCode::from(if has_problem { ATTENTION } else { 0 }))
}

/// Returns the error of `quorumfs-node --check` for this config file, if that binary is installed next to
/// this one.
fn node_config_error(file: &Path) -> Option<String> {
    let program = std::env::current_exe().ok()?.with_file_name("quorumfs-node");
    let asked = std::process::Command::new(program)
        .args(["--check", "--config"])
        .arg(file)
        // To this command, these variables name the administrator's credentials, not the node's.
        .env_remove("QUORUMFS_TLS_CA")
        .env_remove("QUORUMFS_TLS_CERT")
        .env_remove("QUORUMFS_TLS_KEY")
        .output()
        .ok()?;
    let said = String::from_utf8_lossy(&asked.stderr);
    Some(said.strip_prefix("quorumfs-node: ")?.trim().to_string())
}

fn ports(found: &mut Examination, settings: &Settings) {
    let own = settings.own();
    let listened = [
        ("gRPC", settings.listen_grpc.as_deref().or(own)),
        (
            "HTTP",
            settings.listen_http.as_deref().or(settings.http.as_deref()),
        ),
    ];
    for (what, address) in listened {
        match address {
            Some(address) => port(found, what, address),
            None => found.note(
                Problem,
                what,
                "this node's address is not configured; run `quorumfs init` or `quorumfs join`, or set slot, members and http",
            ),
        }
    }
    if let Some(address) = settings.listen_s3.as_ref().or(settings.s3.as_ref()) {
        port(found, "S3", address);
    }
}

fn node(found: &mut Examination, settings: &Settings) {
    names(found, settings);
    ports(found, settings);
    let own = settings.own();
    for member in settings.nodes().filter(|member| Some(member.as_str()) != own) {
        let Some(address) = resolved(member).into_iter().flatten().next() else {
            continue;
        };
        match TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
            Ok(_) => found.note(Good, member, "reachable"),
            Err(error) => found.note(
                Notice,
                member,
                format!("cannot be reached: {error}; if that node is running, check the firewall"),
            ),
        }
    }
    match &settings.data {
        Some(data) => disk(found, "data", data),
        None => found.note(Problem, "data", "no data directory is configured; set data"),
    }
    for (path, problem) in disks::check(settings) {
        match problem {
            Some(problem) => found.note(Problem, "disk", format!("{} {problem}", path.display())),
            None => disk(found, "disk", &path),
        }
    }
    match (&settings.tls_ca, &settings.tls_cert, &settings.tls_key) {
        (Some(authority), Some(certificate), Some(key)) => {
            let host = own.and_then(|own| own.rsplit_once(':')).map(|(host, _)| host);
            match certificate::check(authority, certificate, key, host) {
                // A node that holds the CA's key renews a certificate that has expired while it was off.
                Ok((verdict, text)) => found.0.push(Finding {
                    verdict,
                    subject: "TLS".into(),
                    text,
                    may_pass: true,
                }),
                Err(error) => found.note(Problem, "TLS", format!("{error:#}")),
            }
        }
        (None, None, None) => found.note(
            Notice,
            "TLS",
            "not configured, so the node serves only this machine unless `insecure-plaintext` is set; `quorumfs tls` creates certificates",
        ),
        _ => found.note(
            Problem,
            "TLS",
            "tls-ca, tls-cert and tls-key must be used together; set all three",
        ),
    }
}

fn resolved(address: &str) -> std::io::Result<Vec<SocketAddr>> {
    address.to_socket_addrs().map(Iterator::collect)
}

fn names(found: &mut Examination, settings: &Settings) {
    let mut elsewhere = false;
    for member in settings.nodes() {
        match resolved(member) {
            Ok(addresses) => elsewhere |= addresses.iter().any(|address| !address.ip().is_loopback()),
            Err(error) => found.note(
                Problem,
                member,
                format!("{error}; its name must be in DNS or in /etc/hosts"),
            ),
        }
    }
    let Some(own) = settings.own() else { return };
    let here = resolved(own).unwrap_or_default();
    let listened = settings.listen_grpc.iter().flat_map(|address| resolved(address));
    if listened.flatten().any(|address| address.ip().is_unspecified()) {
        return;
    }
    // Debian's installer maps the host name to 127.0.1.1 in /etc/hosts.
    if elsewhere && !here.is_empty() && here.iter().all(|address| address.ip().is_loopback()) {
        let text = format!(
            "this node's own name resolves to {}, which other machines cannot reach; \
             give it the machine's address in /etc/hosts",
            here[0].ip()
        );
        found.note(Problem, own, text);
    }
}

fn port(found: &mut Examination, what: &str, address: &str) {
    let Err(error) = TcpListener::bind(address) else {
        return found.note(Good, what, format!("{address} is free"));
    };
    let (verdict, text) = match error.kind() {
        ErrorKind::AddrInUse => (
            Notice,
            format!("{address} is in use; is the node already running?"),
        ),
        ErrorKind::AddrNotAvailable => (
            Problem,
            format!(
                "{address} is not an address of this machine; check slot, or set listen-{}",
                what.to_lowercase()
            ),
        ),
        _ => (Problem, format!("{address}: {error}")),
    };
    found.note(verdict, what, text);
}

fn disk(found: &mut Examination, subject: &str, data: &Path) {
    // The node creates its data directory, so check the nearest existing ancestor.
    let there = data
        .ancestors()
        .find(|directory| directory.exists())
        .unwrap_or(Path::new("/"));
    let filesystem = match statfs(there) {
        Ok(filesystem) => filesystem,
        Err(errno) => {
            return found.note(Problem, subject, format!("{}: {errno}", there.display()));
        }
    };
    let free = filesystem.blocks_available() * filesystem.block_size() as u64;
    let path = data.display();
    let free_text = format!("{path} has {} free", ByteSize(free));
    let kind = filesystem.filesystem_type();
    let remote = [
        NFS_SUPER_MAGIC,
        CIFS_SUPER_MAGIC,
        SMB_SUPER_MAGIC,
        FUSE_SUPER_MAGIC,
    ];
    let (verdict, text) = if kind == TMPFS_MAGIC {
        (
            Problem,
            format!("{path} is in memory and will not survive a reboot; choose a disk"),
        )
    } else if remote.contains(&kind) {
        (
            Problem,
            format!("{path} is on a network or FUSE filesystem; choose a local disk"),
        )
    } else {
        (if free < FREE_BYTES_MIN { Notice } else { Good }, free_text)
    };
    found.note(verdict, subject, text);
}

fn clock(found: &mut Examination) {
    // SAFETY: all-zero bytes are a valid `timex`, and with `modes` 0 the call only reads (adjtimex(2)).
    let state = unsafe {
        let mut clock: libc::timex = std::mem::zeroed();
        libc::adjtimex(&raw mut clock)
    };
    match state {
        libc::TIME_ERROR => found.note(
            Notice,
            "clock",
            "not synchronized; this affects only file timestamps (install chrony)",
        ),
        -1 => found.note(Notice, "clock", std::io::Error::last_os_error().to_string()),
        _ => found.note(Good, "clock", "synchronized"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(settings: &str) -> Vec<Finding> {
        let mut found = Examination::default();
        node(&mut found, &toml::from_str(settings).expect("settings"));
        found.0
    }

    #[test]
    fn an_address_of_another_machine_and_a_name_without_address_are_problems() {
        // Both 192.0.2.0/24 (RFC 5737) and `.invalid` (RFC 2606) are reserved, and never assigned.
        let found = findings(
            r#"slot = 1
               members = ["192.0.2.1:3030", "b.invalid:3030"]
               http = "127.0.0.1:0"
               data = "/""#,
        );
        let problem = |subject: &str| {
            found
                .iter()
                .any(|finding| finding.verdict == Problem && finding.subject == subject)
        };
        assert!(
            problem("gRPC") && problem("b.invalid:3030") && !problem("HTTP"),
            "{found:?}"
        );
    }

    #[test]
    fn a_missing_address_is_a_problem_in_words() {
        let found = findings("data = '/dev/shm/quorumfs'");
        assert!(
            found
                .iter()
                .any(|finding| finding.text.contains("set slot, members and http"))
        );
        assert!(
            found.iter().any(|finding| finding.text.contains("in memory")),
            "{found:?}"
        );
    }
}
