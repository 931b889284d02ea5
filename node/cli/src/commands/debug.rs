//! `quorumfs debug bundle`: writes a compressed archive with each node's status reports and this machine's
//! log and configuration.
//!
//! It collects no secrets: the config file has only the paths of keys, its URLs are cut off, and tokens are
//! not requested.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use clap::Subcommand;
use flate2::Compression;
use flate2::write::GzEncoder;
use quorumfs_api::endpoints::Request as _;
use quorumfs_api::endpoints::{
    Encoded, GetAudit, GetHealth, GetLayout, GetMembership, GetMetrics, GetRecoveryStatus, GetRepairStatus,
    GetStatus, GetTradeoffs, ListNodes,
};
use quorumfs_api::nodes::NodeView;
use quorumfs_api_client::Node;
use quorumfs_local::file_errors::FileContext as _;
use quorumfs_local::output::say;
use quorumfs_local::progress::in_background;
use quorumfs_local::settings::DEFAULT_FILE;

/// Returns the requests for each node, and the names of their files in the archive.
fn reports() -> anyhow::Result<[(Encoded, &'static str); 9]> {
    Ok([
        (GetStatus.encode()?, "status.json"),
        (GetHealth.encode()?, "health.json"),
        (GetMembership.encode()?, "membership.json"),
        (GetRecoveryStatus.encode()?, "recovery.json"),
        (GetRepairStatus.encode()?, "repair.json"),
        (GetAudit.encode()?, "audit.json"),
        (GetMetrics { format: Some("json") }.encode()?, "metrics.json"),
        (GetTradeoffs.encode()?, "tradeoffs.json"),
        (GetLayout.encode()?, "layout.json"),
    ])
}

/// The local commands whose output is collected.
const COMMANDS: [(&str, &[&str]); 6] = [
    ("uname", &["-a"]),
    ("df", &["-hT"]),
    ("free", &["-m"]),
    ("quorumfs-node", &["--version"]),
    ("quorumfs-mount", &["--version"]),
    (
        "journalctl",
        &["--no-pager", "--lines=50000", "--unit=quorumfs-node"],
    ),
];

/// The timeout for a local command; long enough for `journalctl` to print a large log.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Subcommand)]
pub enum DebugAction {
    /// Write an archive with status reports from all nodes, plus the local node's log and config file.
    Bundle {
        /// Archive to create.
        #[arg(default_value = "quorumfs-debug.tar.gz")]
        file: PathBuf,
    },
}

pub fn write_bundle(node: &Node, config: &Path, file: &Path) -> anyhow::Result<()> {
    let output = File::create_new(file).or_cannot("create", file)?;
    let mut archive = tar::Builder::new(GzEncoder::new(output, Compression::default()));
    let mut add = |name: &str, content: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o600);
        archive.append_data(&mut header, format!("quorumfs-debug/{name}"), content)
    };
    let mut members: Vec<NodeView> = match node.call(ListNodes) {
        Ok(members) => members,
        Err(error) => {
            add("nodes.txt", format!("{error:#}\n").as_bytes())?;
            Vec::new()
        }
    };
    members.sort_by_key(|member| member.slot);
    for NodeView {
        slot, http_address, ..
    } in members
    {
        let node = match node.member(&http_address) {
            Ok(node) => node,
            Err(error) => {
                add(
                    &format!("node-{slot}/error.txt"),
                    format!("{error:#}\n").as_bytes(),
                )?;
                continue;
            }
        };
        for (request, name) in reports()? {
            let name = format!("node-{slot}/{name}");
            let said = node
                .send_encoded(&request, &|request| request)
                .and_then(|answer| Ok(answer.bytes()?));
            match said {
                Ok(said) => add(&name, &said)?,
                // Skip the remaining reports, because an unreachable node would time out on each.
                Err(error) => {
                    add(&name, format!("{error:#}\n").as_bytes())?;
                    break;
                }
            }
        }
    }
    for (program, arguments) in COMMANDS {
        add(&format!("here/{program}.txt"), &output_of(program, arguments))?;
    }
    for (path, name) in local_files(config) {
        if let Ok(content) = std::fs::read(path) {
            // A webhook's URL is a secret.
            let text = quorumfs_proto::settings_text::decode(&content)
                .map_or_else(|error| error.to_string(), |text| without_urls(&text));
            add(&format!("here{name}"), text.as_bytes())?;
        }
    }
    let written = archive.into_inner().and_then(GzEncoder::finish);
    written.or_cannot("write", file)?;
    say!("{}", file.display());
    Ok(())
}

/// Returns a program's output, or the reason why there is none. A program that hangs is abandoned: `df`
/// blocks on an unresponsive mount, where it may not even be killable.
fn output_of(program: &'static str, arguments: &'static [&'static str]) -> Vec<u8> {
    let answer = in_background(move || Command::new(program).args(arguments).output());
    match answer.recv_timeout(REPLY_TIMEOUT) {
        Ok(Ok(output)) => [output.stdout, output.stderr].concat(),
        Ok(Err(error)) => format!("{error}\n").into_bytes(),
        Err(_) => format!("timed out after {} s\n", REPLY_TIMEOUT.as_secs()).into_bytes(),
    }
}

/// Returns the local files to include, each with its name in the archive. The names are fixed, because
/// `config` may contain `..`, which is not allowed in an archive.
fn local_files(config: &Path) -> [(&Path, &'static str); 2] {
    let name = if config == DEFAULT_FILE {
        DEFAULT_FILE
    } else {
        "/node.toml"
    };
    [(config, name), (Path::new("/proc/mounts"), "/proc/mounts")]
}

/// Ends each line after the scheme of its first URL.
fn without_urls(text: &str) -> String {
    let cut = |line: &str| {
        line.split_once("://")
            .map_or_else(|| format!("{line}\n"), |(start, _)| format!("{start}://…\n"))
    };
    text.lines().map(cut).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_config_file_in_use_is_collected() {
        for (config, name) in [("../second.toml", "/node.toml"), (DEFAULT_FILE, DEFAULT_FILE)] {
            let config = Path::new(config);
            assert_eq!(local_files(config)[0], (config, name));
        }
    }

    #[test]
    fn bundle_hides_webhook() {
        assert_eq!(
            super::without_urls("slot = 1\nwebhook = 'https://h/secret'"),
            "slot = 1\nwebhook = 'https://…\n"
        );
    }
}
