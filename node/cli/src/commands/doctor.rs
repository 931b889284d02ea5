//! Checks whether this machine can run a node or a mount, and suggests a fix for each problem.
//!
//! It judges only the roles that the machine has. A node has a problem exactly if it would not start, which
//! it decides itself (`startup`), if it cannot be reached, or if a peer belongs to another cluster.

mod certificate;
mod fuse;
mod mounts;
mod startup;
mod volumes;

use std::net::{SocketAddr, TcpStream, ToSocketAddrs as _};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use bytesize::ByteSize;
use nix::sys::statfs::{FUSE_SUPER_MAGIC, FsType, NFS_SUPER_MAGIC, SMB_SUPER_MAGIC, TMPFS_MAGIC, statfs};
use quorumfs_api::endpoints::{GetStatus, ListNodes};
use quorumfs_api::health;
use quorumfs_api::nodes::NodeView;
use quorumfs_api_client::{Connection, Node, is_error_response, is_loopback};
use quorumfs_local::exit_codes::attention_if;
use quorumfs_local::joined_mounts::{self, JoinedMount};
use quorumfs_local::output::Column::Left;
use quorumfs_local::output::{print, say, say_aside, table};
use quorumfs_local::settings::{DEFAULT_FILE, Settings};
use quorumfs_local::system::systemctl;
use serde::Serialize;

use self::CheckResult::{Expired, Good, Hazard, Notice, Problem};
use crate::setup::data_directory::DataDirectory;
use crate::setup::hosts;
use crate::setup::service::{Service, UNIT};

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
    /// A node can run despite this, but `init` and `join` do not start one.
    #[serde(rename = "notice")]
    Hazard,
    /// A node that holds the CA's key renews a certificate that has expired while it was off.
    #[serde(rename = "problem")]
    Expired,
    Problem,
}

/// The result of one check, with its remedy.
#[derive(Debug, Serialize)]
struct Finding {
    verdict: CheckResult,
    subject: String,
    text: String,
}

/// The findings so far.
#[derive(Default)]
struct Examination(Vec<Finding>);

impl Examination {
    fn note(&mut self, verdict: CheckResult, subject: &str, text: impl Into<String>) {
        let subject = subject.to_string();
        let text = text.into();
        self.0.push(Finding {
            verdict,
            subject,
            text,
        });
    }
}

/// Checks the machine before the node with the settings in `file` starts. Prints the notices, and fails with
/// the problems.
pub fn before_start(file: &Path) -> anyhow::Result<()> {
    let mut found = Examination::default();
    let mut problems = String::new();
    examine(&mut found, file, &Settings::read(file)?.unwrap_or_default());
    clock(&mut found);
    for finding in found.0 {
        let line = format!("{}: {}", finding.subject, finding.text);
        match finding.verdict {
            Expired => say_aside!("{line}, unless the node does so now"),
            Problem | Hazard => problems += &format!("\n  {line}"),
            Notice => say_aside!("{line}"),
            Good => {}
        }
    }
    anyhow::ensure!(problems.is_empty(), "this machine cannot run the node:{problems}");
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
        match resolved(address) {
            Ok(found) if connect(&found).is_ok() => return Ok(()),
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

/// Returns what each node of the cluster finds wrong with its own settings, such as TLS files that it cannot
/// replace, or that it was not checked.
pub fn settings_of_nodes(connection: &Connection) -> Vec<String> {
    let ask = |node: Node| node.with_timeout(Some(REPORTS_TIMEOUT)).call(ListNodes);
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

/// Checks this machine, and the node with the settings in `file`. The exit code says whether there is a
/// problem.
pub fn run(file: &Path, json: bool) -> anyhow::Result<ExitCode> {
    let mut found = Examination::default();
    let is_client = joined_mounts::is_client(file);
    match Settings::read(file) {
        Err(error) if is_client => found.note(
            Notice,
            "settings",
            format!("{error:#}; if this machine is a node, run this as root"),
        ),
        Err(error) => found.note(Problem, "settings", format!("{error:#}")),
        Ok(Some(own)) if own.name_node() || file != DEFAULT_FILE => node(&mut found, file, &own),
        Ok(own) if file == DEFAULT_FILE && has_lost_settings() => {
            node(&mut found, file, &own.unwrap_or_default())
        }
        Ok(_) if is_client => {}
        Ok(_) => {
            let text =
                "describes no node, so only the machine is checked (use --config FILE for another path)";
            found.note(Notice, "settings", format!("{} {text}", file.display()));
        }
    }
    clock(&mut found);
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
                Notice | Hazard => "notice",
                Problem | Expired => "PROBLEM",
            };
            [verdict.into(), format!("{}: {}", finding.subject, finding.text)]
        });
        print(&table(1, [Left("", 8), Left("", 0)], rows));
    }
    let has_problem = findings
        .iter()
        .any(|one| matches!(one.verdict, Problem | Expired));
    Ok(attention_if(has_problem))
}

fn has_lost_settings() -> bool {
    let identity = DataDirectory::configured().and_then(|data| data.identity());
    identity.is_ok_and(|identity| identity.cluster.is_some())
        && Service::find().is_ok()
        && !joined_mounts::runs_node()
}

/// A service of the node: its name, its advertised address, and where it listens.
type Port = (String, String, SocketAddr);

/// Checks the node with the settings in `file`, its service and its peers.
fn node(found: &mut Examination, file: &Path, settings: &Settings) {
    let connection = Connection {
        config: file.into(),
        ..Connection::default()
    };
    // Ask first: a node that is just starting has its ports before the lock by which its check knows it.
    let own = settings.http.as_ref().and_then(|_| Node::of(&connection).ok());
    let own = own.map(|node| node.with_timeout(Some(REPORTS_TIMEOUT)));
    let status = own.map(|node| node.call(GetStatus));
    let ports = examine(found, file, settings);
    let mut members = Vec::new();
    match status {
        Some(Ok(status)) => {
            members.extend(status.members.into_iter().map(|member| member.grpc_address));
            found.note(Good, "service", "the node is running");
            for problem in status.health.into_iter().flat_map(|health| health.problems) {
                if let Some(verdict) = verdict_on(&problem) {
                    found.note(verdict, "cluster", problem.text);
                }
            }
            for text in settings_of_nodes(&connection) {
                found.note(Notice, "cluster", text);
            }
            ports.iter().for_each(|port| reach(found, port));
        }
        Some(Err(error))
            if !is_error_response(&error) && require_reachable(settings.http.as_slice()).is_ok() =>
        {
            let cause = error.to_string();
            found.note(Problem, "service", cause.lines().next().unwrap_or_default());
        }
        _ if joined_mounts::runs_node() => ports.iter().for_each(|port| reach(found, port)),
        _ => {
            // The manual has `doctor` run before the first start.
            let has_run = |data: &Path| data.join("identity.toml").exists();
            let has_run = settings.data.as_deref().is_some_and(has_run);
            let is_due = has_run || (file == DEFAULT_FILE && systemctl(&["is-enabled", UNIT]).is_ok());
            let text = "the node is stopped; run `systemctl start quorumfs-node`, and see `journalctl -u quorumfs-node`";
            found.note(if is_due { Problem } else { Notice }, "service", text);
        }
    }
    for peer in &settings.peers() {
        let Ok(addresses) = resolved(peer) else { continue };
        let is_foreign = |authority: &Path| certificate::is_foreign(authority, peer).unwrap_or(false);
        if let Err(error) = connect(&addresses) {
            let text = format!("cannot be reached: {error}; if that node is running, check the firewall");
            found.note(Notice, peer, text);
        } else if !settings.tls_ca.as_deref().is_some_and(is_foreign) {
            found.note(Good, peer, "reachable");
        } else if members.is_empty() || members.contains(peer) {
            let text = "belongs to another cluster, or this node has missed a `tls rotate`: its CA differs";
            found.note(Problem, peer, text);
        } else {
            found.note(
                Notice,
                peer,
                "now belongs to another cluster; remove it from this node's settings",
            );
        }
    }
}

/// Returns what a problem of the cluster means for this node's set-up, if anything.
fn verdict_on(problem: &health::Problem) -> Option<CheckResult> {
    match problem.code.as_str() {
        "membership_conflict" | "removed" => Some(Problem),
        // Their text may quote the error of a backup job.
        "backup_overdue" | "backup_corrupt" | "restore_unfinished" => None,
        _ if problem.text.contains(health::OTHER_CLUSTER) => Some(Problem),
        "starting" | "http_certificate_unusable" => Some(Notice),
        _ => problem.disk.is_some().then_some(Notice),
    }
}

/// Runs the checks that need no running node. Returns the node's ports, if it would start.
fn examine(found: &mut Examination, file: &Path, settings: &Settings) -> Vec<Port> {
    let mut has_remote_peer = false;
    for member in settings.nodes() {
        match resolved(member) {
            Ok(addresses) => has_remote_peer |= addresses.iter().any(|address| !address.ip().is_loopback()),
            Err(error) => found.note(Hazard, member, format!("{error}; put it in DNS or in /etc/hosts")),
        }
    }
    if let Some(data) = &settings.data {
        disk(found, data);
    }
    let said = match startup::check(file, settings.data.as_deref()) {
        Ok(said) => said,
        Err(error) => {
            found.note(Problem, "start", format!("the node cannot start: {error:#}"));
            return Vec::new();
        }
    };
    if said.is_none() {
        found.note(Notice, "start", "not checked, which needs root and quorumfs-node");
    }
    tls(found, settings);
    let parse = |line: &str| match Vec::from_iter(line.split(' '))[..] {
        [what, address, "listens", "on", listen] => Some((what.into(), address.into(), listen.parse().ok()?)),
        _ => None,
    };
    let ports: Vec<Port> = said.unwrap_or_default().lines().filter_map(parse).collect();
    for (what, address, listen) in &ports {
        let is_for_others = if is_loopback(address) {
            has_remote_peer && what == "gRPC"
        } else {
            has_remote_peer || settings.tls_ca.is_some()
        };
        // Debian's installer maps the host name to 127.0.1.1 in /etc/hosts.
        if is_for_others
            && listen.ip().is_loopback()
            && resolved(address).is_ok_and(|here| here.contains(listen))
        {
            let key = what.to_lowercase();
            let port = listen.port();
            let text = format!(
                "other machines cannot reach {address}, which is {listen} here; set listen-{key} = \"0.0.0.0:{port}\""
            );
            found.note(Problem, what, text);
        }
    }
    ports
}

/// Checks that a service of the running node accepts connections at its advertised address.
fn reach(found: &mut Examination, (what, address, listen): &Port) {
    let mut targets = resolved(address).unwrap_or_default();
    // A name that means loopback here means one of this machine's other addresses elsewhere.
    for target in &mut targets {
        if target.ip().is_loopback() && !listen.ip().is_loopback() {
            target.set_ip(listen.ip());
        }
    }
    let Err(error) = connect(&targets) else {
        return found.note(Good, what, format!("listens on {listen}"));
    };
    // Behind NAT, the address may work only from outside.
    let is_own = hosts::split(address).and_then(|(host, _)| hosts::is_own(host));
    let is_outside = matches!(is_own, Ok(false)) && connect(&[*listen]).is_ok();
    let text =
        format!("{address} cannot be reached: {error}; the settings say {listen}, and apply after a restart");
    found.note(if is_outside { Notice } else { Problem }, what, text);
}

fn tls(found: &mut Examination, settings: &Settings) {
    let (Some(authority), Some(certificate), Some(key)) =
        (&settings.tls_ca, &settings.tls_cert, &settings.tls_key)
    else {
        return found.note(
            Notice,
            "TLS",
            "not configured, so the node serves only this machine unless `insecure-plaintext` is set; `quorumfs tls` creates certificates",
        );
    };
    let host = settings.own().map(|own| quorumfs_proto::address::split(own).0);
    match certificate::check(authority, certificate, key, host) {
        Ok((verdict, text)) => found.note(verdict, "TLS", text),
        Err(error) => found.note(Problem, "TLS", format!("{error:#}")),
    }
}

fn resolved(address: &str) -> std::io::Result<Vec<SocketAddr>> {
    address.to_socket_addrs().map(Iterator::collect)
}

/// Succeeds if one of the `addresses` accepts a connection.
fn connect(addresses: &[SocketAddr]) -> std::io::Result<()> {
    let unresolved = Err(std::io::Error::other("the name has no address"));
    addresses.iter().fold(unresolved, |so_far, address| {
        so_far.or_else(|_| TcpStream::connect_timeout(address, CONNECT_TIMEOUT).map(drop))
    })
}

fn disk(found: &mut Examination, data: &Path) {
    // The node creates its data directory, so check the nearest existing ancestor.
    let there = data
        .ancestors()
        .find(|directory| directory.exists())
        .unwrap_or(Path::new("/"));
    let filesystem = match statfs(there) {
        Ok(filesystem) => filesystem,
        Err(errno) => {
            return found.note(Hazard, "data", format!("{}: {errno}", there.display()));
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
            Hazard,
            format!("{path} is in memory and will not survive a reboot; choose a disk"),
        )
    } else if remote.contains(&kind) {
        (
            Hazard,
            format!("{path} is on a network or FUSE filesystem; choose a local disk"),
        )
    } else {
        (if free < FREE_BYTES_MIN { Notice } else { Good }, free_text)
    };
    found.note(verdict, "data", text);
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

    #[test]
    fn data_in_memory_is_a_hazard() {
        let mut found = Examination::default();
        disk(&mut found, "/dev/shm/quorumfs".as_ref());
        assert!(found.0[0].verdict == Hazard && found.0[0].text.contains("in memory"));
    }
}
