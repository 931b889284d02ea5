//! Sets up a mount: its token file, its line in fstab, and the mount itself.
//!
//! Invariants: the token is only in a file that root alone can read. No existing line of fstab is changed,
//! and a failed attempt restores the previous token.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use quorumfs_client::TokenFile;
use quorumfs_local::invitation::Pasted;
use quorumfs_local::joined_mounts::{FSTAB, TOKENS, identity_file, resolved};
use quorumfs_local::progress::in_background;
use quorumfs_local::system::{self, systemctl};
use quorumfs_local::updatedb;
use quorumfs_runtime::mount_string::MountString;
use quorumfs_runtime::mount_table;

use super::redeem::Record;
use crate::commands::doctor;

const HELPER: &str = "/sbin/mount.quorumfs";
/// `df -l` takes a source with a colon for remote. Earlier releases wrote `quorumfs`, which means the same.
const SOURCE: &str = "quorumfs:/";
/// The manual's page on mounting explains these options.
const OPTIONS: &str = "_netdev,nofail,x-systemd.after=quorumfs-node.service,mount-timeout=none";

/// Maximum time that the command waits for the cluster. The mount itself would wait forever.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(80);

/// Laptops often share a local user ID, so a team's `.Trash-ID` would belong to whoever used it first.
pub const NO_TRASH: &str = "x-gvfs-notrash";

/// Mounts at `directory`, now and at each boot. A new line of fstab gets the mount options `flags`. Returns
/// its absolute path.
pub fn set_up(invitation: &Pasted, directory: &str, flags: &[&str]) -> anyhow::Result<String> {
    require_helper()?;
    let _lock = system::lock()?;
    set_up_locked(invitation, directory, flags)
}

/// Fails unless this machine can mount.
pub fn require_helper() -> anyhow::Result<()> {
    ensure!(
        Path::new(HELPER).exists(),
        "{HELPER} does not exist; install the package quorumfs-mount"
    );
    Ok(())
}

/// Like [`set_up`], for a caller that holds the lock.
pub fn set_up_locked(invitation: &Pasted, directory: &str, flags: &[&str]) -> anyhow::Result<String> {
    let path = resolved(&std::path::absolute(directory)?)?;
    let directory = path
        .to_str()
        .filter(|text| !text.contains(char::is_control))
        .context("the directory's path has characters that fstab cannot hold; choose another")?;
    let file = token_file(directory);
    let old_token = system::read(&file)?;
    let old_fstab = system::read(FSTAB)?;
    let mut fstab = with_entry(&old_fstab, directory, &file, flags)?;
    let finish = || {
        updatedb::exclude_mounts();
        if let Pasted::Short(short) = invitation {
            Record::of(short).remove()?;
        }
        Ok(directory.to_string())
    };
    match mount_table::topmost(&mount_table::read()?, &path) {
        Some(mount) if mount.kind == "autofs" && fstab.is_none() => {}
        Some(mount) => {
            ensure!(
                mount.kind == "fuse.quorumfs"
                    && MountString::decode(&old_token).is_ok_and(|old| is_from(&old, invitation))
                    && fstab.is_none(),
                "{directory} is already a mount point; unmount it first, or choose another directory"
            );
            check_usable(&path).with_context(|| {
                format!("the mount at {directory} does not work; unmount it, and repeat the command")
            })?;
            return finish();
        }
        None => ensure!(
            !path.exists() || fs::read_dir(&path).is_ok_and(|mut entries| entries.next().is_none()),
            "{directory} is not an empty directory, and a mount would hide what it contains; choose another"
        ),
    }
    let token = mount_string(invitation)?.encode() + "\n";
    if matches!(invitation, Pasted::Short(short) if Record::of(short).is_shared())
        && !flags.contains(&NO_TRASH)
    {
        fstab = with_entry(&old_fstab, directory, &file, &[flags, &[NO_TRASH]].concat())?;
    }
    let created = Vec::from_iter(path.ancestors().take_while(|directory| !directory.exists()));
    let attempt = || {
        if !created.is_empty() {
            fs::create_dir_all(&path).with_context(|| format!("cannot create {directory}"))?;
        }
        system::write(file.as_ref(), &token, 0o600, 0)?;
        if let Some(fstab) = &fstab {
            system::rewrite(FSTAB, fstab)?;
        }
        mount(directory)?;
        check_usable(&path).map_err(|error| {
            let _ = system::run("umount", &["--force", "--lazy", "--no-canonicalize", directory]);
            error.context("the mount does not work; `journalctl -t quorumfs-mount` shows why")
        })
    };
    let undo = || {
        // An edit that somebody made in the meantime is not reverted.
        if fstab == Some(system::read(FSTAB)?) {
            system::rewrite(FSTAB, &old_fstab)?;
            if system::has_systemd() {
                let _ = systemctl(&["reset-failed", directory]);
                systemctl(&["daemon-reload"])?;
            }
        }
        for directory in &created {
            let _ = fs::remove_dir(directory);
        }
        if old_token.is_empty() {
            system::remove(&identity_file(&file))?;
            system::remove(file.as_ref())
        } else {
            system::write(file.as_ref(), &old_token, 0o600, 0)
        }
    };
    attempt().map_err(|error| system::after_undo(&error, undo()))?;
    finish()
}

/// Returns the mount string for `invitation`. An installed one comes first, because mounts keep its CA up to
/// date.
fn mount_string(invitation: &Pasted) -> anyhow::Result<MountString> {
    let installed = fs::read_dir(TOKENS)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|file| {
            let string = MountString::read(&file.path())
                .ok()
                .filter(|string| is_from(string, invitation))?;
            Some((file.metadata().ok()?.modified().ok()?, string))
        });
    match (installed.max_by_key(|(modified, _)| *modified), invitation) {
        (Some((_, string)), _) => Ok(string),
        (None, Pasted::Mount(string)) => doctor::before_mount(&string.addresses).map(|()| string.clone()),
        (None, Pasted::Short(short)) if short.host.is_none() => {
            doctor::before_mount(&short.addresses)?;
            Record::of(short).redeem_mount()
        }
        (None, _) => bail!(
            "this invitation is for a node; omit the directory, or get another from `quorumfs invite NAME --mount`"
        ),
    }
}

fn is_from(string: &MountString, invitation: &Pasted) -> bool {
    match invitation {
        Pasted::Short(short) => TokenFile::is_from(string, short),
        Pasted::Mount(long) => long.token == string.token,
        Pasted::Node(_) | Pasted::User(_) | Pasted::Worker(_) => false,
    }
}

fn mount(directory: &str) -> anyhow::Result<()> {
    if !system::has_systemd() {
        return system::run("mount", &["--target", directory]).map(drop);
    }
    // As a unit, the mount's process outlives the login session.
    let unit = system::run("systemd-escape", &["--path", "--suffix=mount", directory])?;
    systemctl(&["daemon-reload"])?;
    let _ = systemctl(&["reset-failed", &unit]);
    systemctl(&["start", &unit]).map_err(|error| anyhow!("{error:#}\n{}", system::journal(&unit)))
}

/// Waits until the mount has reached its cluster. The root can be opened without it, but not listed.
fn check_usable(path: &Path) -> anyhow::Result<()> {
    let path = path.to_owned();
    let listed = in_background(move || fs::read_dir(path)?.next().transpose().map(drop));
    let silent = |_| {
        anyhow!(
            "the cluster has not responded within {} s",
            CLUSTER_TIMEOUT.as_secs()
        )
    };
    Ok(listed.recv_timeout(CLUSTER_TIMEOUT).map_err(silent)??)
}

/// Returns a path that differs for each mount point, and needs no escaping in fstab or in a unit.
fn token_file(directory: &str) -> String {
    let name = utf8_percent_encode(directory.trim_start_matches('/'), NON_ALPHANUMERIC).to_string();
    format!("{TOKENS}/{}.token", name.replace("%2F", "-").replace('%', "_"))
}

/// Returns `fstab` with a line for `directory`, or `None` if it already has one that uses the token `file`.
fn with_entry(fstab: &str, directory: &str, file: &str, flags: &[&str]) -> anyhow::Result<Option<String>> {
    let escaped = directory.replace('\\', "\\134").replace(' ', "\\040");
    let option = format!("token-file={file}");
    for line in fstab.lines() {
        if let [source, target, rest @ ..] = &Vec::from_iter(line.split_ascii_whitespace())[..]
            && !source.starts_with('#')
            && Path::new(target) == Path::new(&escaped)
        {
            let has = |option: &str| {
                rest.get(1)
                    .is_some_and(|options| options.split(',').any(|found| found == option))
            };
            ensure!(
                has(&option),
                "{FSTAB} already has another line for {directory}; remove it, or choose another directory"
            );
            for flag in flags {
                ensure!(
                    !has(&format!("no{flag}")),
                    "{FSTAB} already mounts {directory} with no{flag}; edit that line, and mount it again"
                );
            }
            return Ok(None);
        }
    }
    // Without autofs, as in many containers, systemd would not mount an automount entry at all.
    let at_boot = if Path::new("/dev/autofs").exists() {
        ",x-systemd.automount"
    } else {
        ""
    };
    let separator = if fstab.is_empty() || fstab.ends_with('\n') {
        ""
    } else {
        "\n"
    };
    Ok(Some(format!(
        "{fstab}{separator}{SOURCE} {escaped} quorumfs {option},identity-file={},{},{OPTIONS}{at_boot} 0 0\n",
        identity_file(file).display(),
        flags.join(",")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fstab_gets_one_line_and_keeps_the_others() {
        let old = "#x /mnt/a\\040b ext4\n/dev/sda /srv/ ext4 defaults";
        let new = with_entry(old, "/mnt/a b", "/t", &["nosuid"]).unwrap().unwrap();
        assert!(new.starts_with(&format!("{old}\nquorumfs:/ /mnt/a\\040b quorumfs token-file=/t,")));
        assert_eq!(with_entry(&new, "/mnt/a b", "/t", &["nosuid"]).unwrap(), None);
        let earlier = new.replace(SOURCE, "quorumfs");
        assert_eq!(with_entry(&earlier, "/mnt/a b", "/t", &["nosuid"]).unwrap(), None);
        assert!(with_entry(&new, "/srv", "/t", &["nosuid"]).is_err());
    }

    #[test]
    fn mount_points_never_share_a_token_file() {
        assert_eq!(
            token_file("/mnt/a-b,c"),
            "/etc/quorumfs/mounts/mnt-a_2Db_2Cc.token"
        );
    }
}
