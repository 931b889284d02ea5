//! Changes this machine's files and runs its programs. A file is replaced atomically and durably, and is
//! never readable by more users than intended.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, bail, ensure};
use quorumfs_runtime::atomic_file;

use crate::file_errors::{FileContext as _, if_exists};
use crate::output::quoted;
use crate::settings::DEFAULT_FILE;

const DIRECTORY: &str = "/etc/quorumfs";

/// Checks that the caller may set up this machine, and does not mean another.
pub fn require_local_root(config: &Path) -> anyhow::Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "only root can set up a machine; repeat the command with sudo"
    );
    ensure!(
        config == Path::new(DEFAULT_FILE),
        "this command works only with {DEFAULT_FILE}; omit --config and QUORUMFS_CONFIG"
    );
    // The service's user must be able to enter new directories, whatever root's own mask is.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    Ok(())
}

/// Keeps other setup commands waiting while the result lives.
pub fn lock() -> anyhow::Result<File> {
    // The services that a set-up starts cannot create the key of this machine.
    quorumfs_runtime::this_machine::identify();
    let locked = || {
        fs::create_dir_all(DIRECTORY)?;
        let directory = File::open(DIRECTORY)?;
        directory.lock().map(|()| directory)
    };
    locked().with_context(|| format!("cannot lock {DIRECTORY}"))
}

/// Reads a file. A missing one counts as empty.
pub fn read(path: impl AsRef<Path>) -> anyhow::Result<String> {
    Ok(if_exists(fs::read_to_string(&path))
        .or_cannot("read", path.as_ref())?
        .unwrap_or_default())
}

/// Creates or replaces a file, with this mode and group.
pub fn write(path: &Path, text: &str, mode: u32, group: u32) -> anyhow::Result<()> {
    let written = || {
        let directory = path.parent().context("it has no directory")?;
        fs::create_dir_all(directory)?;
        anyhow::Ok(atomic_file::install(path, text.as_bytes(), mode, Some(group))?)
    };
    written().or_cannot("write", path)
}

/// Replaces the text of a file that is not secret. Keeps its mode, its group and any symbolic link to it.
pub fn rewrite(path: impl AsRef<Path>, text: &str) -> anyhow::Result<()> {
    let path = fs::canonicalize(&path).unwrap_or_else(|_| path.as_ref().into());
    let (mode, group) = path.metadata().map_or((0o644, 0), |old| (old.mode(), old.gid()));
    write(&path, text, mode, group)
}

/// Removes a file, if it exists.
pub fn remove(path: &Path) -> anyhow::Result<()> {
    if_exists(fs::remove_file(path))
        .map(drop)
        .or_cannot("remove", path)
}

/// Runs a program and returns its output. Fails with the program's own message.
pub fn run(program: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let output = Command::new(program)
        .args(arguments)
        .output()
        .with_context(|| format!("cannot run {program}"))?;
    if !output.status.success() {
        bail!(
            "`{program} {}` failed: {}",
            Vec::from_iter(arguments.iter().map(quoted)).join(" "),
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_string())
}

/// Runs `systemctl`. Fails with its message.
pub fn systemctl(arguments: &[&str]) -> anyhow::Result<()> {
    run("systemctl", arguments).map(drop)
}

/// Whether systemd manages this machine; see sd_booted(3).
pub fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Returns the last lines that a unit has logged.
pub fn journal(unit: &str) -> String {
    let _ = run("journalctl", &["--sync"]);
    run(
        "journalctl",
        &["--quiet", "--output=cat", "--lines=6", "--unit", unit],
    )
    .unwrap_or_default()
}

/// Adds to `error` what became of the failed attempt.
pub fn after_undo(error: &anyhow::Error, undone: anyhow::Result<()>) -> anyhow::Error {
    match undone {
        Ok(()) => {
            anyhow::anyhow!("{error:#}\nThe attempt was undone. Fix the cause, and repeat the command.")
        }
        Err(kept) => anyhow::anyhow!(
            "{error:#}\nThe attempt was not undone: {kept:#}. Fix the cause, and repeat the command to finish it."
        ),
    }
}
