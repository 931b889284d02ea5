//! Runs `quorumfs-node --check` as the service's user. `doctor` usually runs as root, which may read and
//! write everything.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Output};

use anyhow::{Context as _, bail};
use nix::unistd::{Uid, User, getgrouplist, setgid, setgroups, setuid};
use quorumfs_local::settings::DEFAULT_FILE;

/// The start of the node's error messages.
const PREFIX: &str = "quorumfs-node: ";

/// Returns the check's output, or `None` if the node is not installed next to this program. Fails with the
/// reason why the node would not start.
pub fn check(file: &Path, data: Option<&Path>) -> anyhow::Result<Option<String>> {
    let program = std::env::current_exe()?.with_file_name("quorumfs-node");
    // An administrator may have given the service another user, who then owns the data.
    let owner = data.and_then(|data| User::from_uid(data.metadata().ok()?.uid().into()).ok()?);
    let packaged = User::from_name("quorumfs")?.filter(|_| file == DEFAULT_FILE);
    let user = owner.filter(|owner| !owner.uid.is_root()).or(packaged);
    let output = match as_user(user.filter(|_| Uid::effective().is_root()), &program, file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        output => output.with_context(|| format!("its user cannot run {}", program.display()))?,
    };
    let said = String::from_utf8_lossy(&output.stderr);
    match said.trim().trim_start_matches(PREFIX) {
        _ if output.status.success() => Ok(Some(String::from_utf8_lossy(&output.stdout).into())),
        reason if reason.contains("Permission denied") => bail!(
            "{reason}; the service's user must own its data, and be able to read its other files, as after \
             `chgrp quorumfs FILE; chmod g+r FILE`. Check the parent directories too"
        ),
        reason if reason.contains("Address already in use") => {
            bail!("{reason}; stop the process that `ss -ltnp` shows, or choose another port")
        }
        reason => bail!("{reason}"),
    }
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
    if let Some(User { name, uid, gid, .. }) = user {
        let groups = getgrouplist(&std::ffi::CString::new(name)?, gid)?;
        // SAFETY: between fork and exec only system calls are made.
        unsafe { command.pre_exec(move || Ok(setgroups(&groups).and(setgid(gid)).and(setuid(uid))?)) };
    }
    command.output()
}
