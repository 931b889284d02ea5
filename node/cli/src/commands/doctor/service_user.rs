//! Checks that the service's user can read its files, and replace those for TLS. `doctor` usually runs as
//! root, which can do so regardless.

use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use nix::unistd::{Group, Uid, User, getgrouplist, setgid, setgroups, setuid};

/// Returns the owner of the data directory, if this is root. Nobody else can test another user's access.
fn find(data: Option<&Path>) -> Option<User> {
    let user = match data.and_then(|data| data.metadata().ok()) {
        Some(directory) => User::from_uid(directory.uid().into()),
        // The user that the package creates.
        None => User::from_name("quorumfs"),
    };
    user.ok().flatten().filter(|_| Uid::effective().is_root())
}

/// Returns a remedy if the service cannot replace one of its TLS `files`.
pub fn irreplaceable<'a>(data: Option<&Path>, files: impl Iterator<Item = &'a Path>) -> Option<String> {
    let user = find(data)?;
    let mut directories = files.filter_map(|file| Some(file.canonicalize().ok()?.parent()?.to_path_buf()));
    let directory = directories.find(|directory| matches!(passes(&user, "-w", directory), Ok(false)))?;
    Some(format!(
        "{} cannot replace the files in {}, which `quorumfs stolen` and `tls rotate` need; put them into a directory that this \
         user owns (with the packages, /etc/quorumfs/node-tls)",
        user.name,
        directory.display()
    ))
}

/// Returns a remedy for each of `files` that the service cannot read.
pub fn unreadable<'a>(data: Option<&Path>, files: impl Iterator<Item = &'a Path>) -> Vec<String> {
    let Some(user) = find(data) else { return Vec::new() };
    let refused = files.filter(|file| file.exists() && matches!(passes(&user, "-r", file), Ok(false)));
    let group = Group::from_gid(user.gid)
        .ok()
        .flatten()
        .map_or(user.gid.to_string(), |group| group.name);
    let advice = |file: &Path| {
        let (name, file) = (&user.name, file.display());
        format!(
            "the service runs as {name}, who cannot read {file}: `chgrp {group} {file}; chmod g+r {file}`, and check the parent directories"
        )
    };
    refused.map(advice).collect()
}

/// Tests access as `user`, because groups, ACLs and parent directories all affect the result.
fn passes(user: &User, test: &str, file: &Path) -> anyhow::Result<bool> {
    let User { uid, gid, .. } = *user;
    let groups = getgrouplist(&std::ffi::CString::new(user.name.as_str())?, gid)?;
    let mut command = Command::new("test");
    // SAFETY: between fork and exec only system calls are made.
    unsafe {
        command.pre_exec(move || {
            setgroups(&groups)?;
            setgid(gid)?;
            Ok(setuid(uid)?)
        });
    }
    Ok(command.arg(test).arg(file).status()?.success())
}
