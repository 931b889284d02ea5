//! A compressed archive of all that a bug report needs: what each node says of itself, and the log and settings here.
//!
//! Nothing secret is asked for: the settings name files with keys, and do not contain them; tokens are left out.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::Context as _;
use flate2::Compression;
use flate2::write::GzEncoder;
use reqwest::Method;
use serde::Deserialize;

use crate::node::Node;
use crate::output::say;

/// What is asked of each node, and the names of the files.
const REPORTS: [(&str, &str); 8] = [
    ("/status", "status.json"),
    ("/health/status", "health.json"),
    ("/membership", "membership.json"),
    ("/recovery/status", "recovery.json"),
    ("/repair/status", "repair.json"),
    ("/repair/audit", "audit.json"),
    ("/metrics?format=json", "metrics.json"),
    ("/metrics/tradeoffs", "tradeoffs.json"),
];

/// What this machine is asked.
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

/// Longest time for an answer of this machine: that of a log with many lines.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Files of this machine.
const FILES: [&str; 2] = [crate::settings::DEFAULT_FILE, "/proc/mounts"];

#[derive(Deserialize)]
struct Member {
    slot: u16,
    http_address: String,
}

/// Writes the archive `file`.
pub fn write(node: &Node, file: &Path) -> anyhow::Result<()> {
    let output = File::create_new(file).with_context(|| format!("cannot make {}", file.display()))?;
    let mut archive = Archive::new(output);
    let mut members: Vec<Member> = match node.get("/nodes") {
        Ok(members) => members,
        Err(error) => {
            archive.add("nodes.txt", format!("{error:#}\n").as_bytes())?;
            Vec::new()
        }
    };
    members.sort_by_key(|member| member.slot);
    for Member { slot, http_address } in members {
        let node = node.at(&http_address);
        for (path, name) in REPORTS {
            let said = node
                .send(&Method::GET, path)
                .and_then(|answer| Ok(answer.bytes()?));
            match said {
                Ok(said) => archive.add(&format!("node-{slot}/{name}"), &said)?,
                // One that does not answer would be waited for with each report.
                Err(error) => {
                    archive.add(&format!("node-{slot}/{name}"), format!("{error:#}\n").as_bytes())?;
                    break;
                }
            }
        }
    }
    for (program, arguments) in COMMANDS {
        archive.add(&format!("here/{program}.txt"), &answer_of(program, arguments))?;
    }
    for path in FILES {
        if let Ok(content) = std::fs::read(path) {
            archive.add(&format!("here{path}"), &content)?;
        }
    }
    archive
        .end()
        .with_context(|| format!("cannot write {}", file.display()))?;
    say!("{}", file.display());
    Ok(())
}

/// Returns what a program says, or why it says nothing. One that hangs is left alone: `df` waits for a mount that does not answer, and
/// cannot even be killed then.
fn answer_of(program: &'static str, arguments: &'static [&'static str]) -> Vec<u8> {
    let (sender, answer) = mpsc::channel();
    std::thread::spawn(move || {
        // Nobody waits any more if it took too long.
        let _ = sender.send(Command::new(program).args(arguments).output());
    });
    match answer.recv_timeout(REPLY_TIMEOUT) {
        Ok(Ok(output)) => [output.stdout, output.stderr].concat(),
        Ok(Err(error)) => format!("{error}\n").into_bytes(),
        Err(_) => format!("no answer within {} s\n", REPLY_TIMEOUT.as_secs()).into_bytes(),
    }
}

/// A tar archive in gzip.
struct Archive<W: Write>(tar::Builder<GzEncoder<W>>);

impl<W: Write> Archive<W> {
    fn new(output: W) -> Archive<W> {
        Archive(tar::Builder::new(GzEncoder::new(output, Compression::default())))
    }

    fn add(&mut self, name: &str, content: &[u8]) -> std::io::Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o600);
        self.0
            .append_data(&mut header, format!("quorumfs-debug/{name}"), content)
    }

    fn end(self) -> std::io::Result<W> {
        self.0.into_inner()?.finish()
    }
}
