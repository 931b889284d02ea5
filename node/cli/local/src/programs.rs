//! Finds and runs the programs that mount, and the container engines.
//!
//! Invariant: none of them gets this process's environment, which may contain an administrator's token.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::file_errors::FileContext as _;

const MOUNT_PROGRAM: &str = "quorumfs-mount";

/// Returns the path of `quorumfs-mount`.
pub fn mount_program() -> anyhow::Result<PathBuf> {
    Some(std::env::current_exe()?.with_file_name(MOUNT_PROGRAM))
        .filter(|beside| beside.is_file())
        .or_else(|| find(MOUNT_PROGRAM))
        .context("cannot find quorumfs-mount; install the package of that name")
}

/// Looks for a program in `PATH`.
pub fn find(name: &str) -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH")?)
        .map(|directory| directory.join(name))
        .find(|program| program.is_file())
}

/// Returns a command for `program` whose processes outlive this service. Under systemd, they get a scope with
/// these unit properties.
pub fn outside_service(program: impl AsRef<OsStr>, description: &str, properties: &[&str]) -> Command {
    if !Path::new("/run/systemd/system").exists() {
        return Command::new(program);
    }
    let mut command = Command::new("systemd-run");
    command
        .args(["--scope", "--quiet", "--collect", "--description", description])
        .args(properties.iter().map(|property| format!("--property={property}")))
        .arg(program);
    command
}

/// Runs a command. Fails with the program's own message.
pub fn run(command: &mut Command) -> anyhow::Result<()> {
    run_within(command, Duration::MAX).map(drop)
}

/// Like [`run`], and returns the output. After `timeout`, it kills the program and returns `None`.
pub fn run_within(command: &mut Command, timeout: Duration) -> anyhow::Result<Option<String>> {
    let kept = std::env::vars_os().filter(|(name, _)| name == "PATH" || name == "QUORUMFS_LOG");
    let child = command
        .env_clear()
        .envs(kept)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .or_cannot("run", command.get_program().as_ref())?;
    let id = Pid::from_raw(child.id().try_into()?);
    let (sender, ended) = mpsc::channel();
    std::thread::Builder::new().spawn(move || sender.send(child.wait_with_output()))?;
    let Ok(output) = ended.recv_timeout(timeout) else {
        // This fails only if the program has just ended.
        let _ = kill(id, Signal::SIGKILL);
        return Ok(None);
    };
    let output = output?;
    ensure!(
        output.status.success(),
        "{} ({})",
        String::from_utf8_lossy(&output.stderr).trim(),
        output.status
    );
    Ok(Some(String::from_utf8_lossy(&output.stdout).into_owned()))
}
