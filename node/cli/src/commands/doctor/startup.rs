//! Runs `quorumfs-node --check` as the service would run: as its user, and in the sandbox of its unit.
//! `doctor` usually runs as root, which may read and write everything.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::{Command, Output};

use anyhow::{Context as _, bail, ensure};
use nix::unistd::{Uid, User};
use quorumfs_local::joined_mounts::FILESYSTEM_TYPE;
use quorumfs_local::settings::DEFAULT_FILE;
use quorumfs_local::system;
use quorumfs_runtime::mount_table;

use crate::setup::service::{UNIT, run_as};

/// The start of the node's error messages.
const PREFIX: &str = "quorumfs-node: ";
/// The properties of the unit that decide which files the node can use.
const PROPERTIES: &str = "--property=User,Group,SupplementaryGroups,AmbientCapabilities,Environment,PrivateTmp,ProtectSystem,ReadWritePaths,ReadOnlyPaths,InaccessiblePaths";

/// Returns the check's output, or `None` if the node is not installed next to this program, or this user
/// cannot act as that of the service. Fails with the reason why the node would not start.
pub fn check(file: &Path, data: Option<&Path>) -> anyhow::Result<Option<String>> {
    let program = std::env::current_exe()?.with_file_name("quorumfs-node");
    let is_root = Uid::effective().is_root();
    let is_packaged = file == DEFAULT_FILE;
    let said = match (is_root && is_packaged).then(|| in_unit(&program)).flatten() {
        Some(said) => said,
        None => {
            let packaged = User::from_name("quorumfs")?.filter(|_| is_packaged);
            if !is_root && packaged.as_ref().is_some_and(|user| user.uid != Uid::effective()) {
                return Ok(None);
            }
            let owner = || User::from_uid(data?.metadata().ok()?.uid().into()).ok()?;
            let output = match as_user(packaged.or_else(owner).filter(|_| is_root), &program, file) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                output => output.with_context(|| format!("its user cannot run {}", program.display()))?,
            };
            let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            ensure!(
                output.status.success() || said.contains(PREFIX),
                "{said}({})",
                output.status
            );
            said
        }
    };
    match said.split_once(PREFIX).map(|(_, reason)| reason.trim()) {
        Some(reason) if reason.contains("Permission denied") => bail!(
            "{reason}; the service's user must own its data, and be able to read its other files, as after \
             `chgrp quorumfs FILE; chmod g+r FILE`. Check the parent directories too"
        ),
        Some(reason) if reason.contains("Address already in use") => {
            bail!("{reason}; stop the process that `ss -ltnp` shows, or choose another port")
        }
        Some(reason) => bail!("{reason}"),
        None => Ok(Some(said)),
    }
}

/// Returns the output from a temporary unit, unless there is no unit to imitate.
fn in_unit(program: &Path) -> Option<String> {
    // systemd would hang on a mount below one of the sandbox's paths while the cluster is unavailable.
    let may_hang = mount_table::read().ok()?.iter().any(|mount| {
        [FILESYSTEM_TYPE, "autofs"].contains(&mount.kind.as_str())
            && ["/home", "/root", "/opt", "/var"]
                .iter()
                .any(|top| mount.path.starts_with(top))
    });
    let shown = system::run("systemctl", &["show", PROPERTIES, UNIT]).ok();
    let shown = shown.filter(|shown| !may_hang && !shown.lines().any(|line| line == "User="))?;
    // Unlike --pipe, a file needs no D-Bus.
    let output = tempfile::NamedTempFile::new_in("/run").ok()?;
    let to_file = format!("StandardOutput=append:{}", output.path().display());
    let set = shown
        .lines()
        .filter(|line| !line.ends_with('='))
        .chain(["Type=oneshot", &to_file]);
    let mut arguments = Vec::from_iter(set.flat_map(|property| ["--property", property]));
    arguments.extend([
        "--collect",
        program.to_str()?,
        "--check",
        "--config",
        DEFAULT_FILE,
    ]);
    let has_passed = system::run("systemd-run", &arguments).is_ok();
    system::read(output.path())
        .ok()
        .filter(|said| has_passed || said.contains(PREFIX))
}

fn as_user(user: Option<User>, program: &Path, file: &Path) -> std::io::Result<Output> {
    let mut command = Command::new(program);
    command.args(["--check", "--config"]).arg(file);
    if file == DEFAULT_FILE {
        command.current_dir("/");
    }
    // To this command, these variables name the administrator's credentials, not the node's.
    for name in ["TLS_CA", "TLS_CERT", "TLS_KEY"] {
        command.env_remove(format!("QUORUMFS_{name}"));
    }
    if let Some(user) = user {
        run_as(&mut command, &user)?;
    }
    command.output()
}
