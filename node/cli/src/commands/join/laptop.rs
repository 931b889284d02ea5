//! Mounts the folders of a user below one directory, in place of those of an earlier user.
//!
//! Invariants:
//! - The whole invitation is redeemed before a mount changes, so nothing of it is left for another machine.
//!   This machine can repeat it after a failure.
//! - Only mounts of the same cluster are removed, and only as `leave` does it, which loses no changes.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use quorumfs_client::TokenFile;
use quorumfs_client::enrollment::{InstalledMount, InvitedFolder};
use quorumfs_local::invitation::Pasted;
use quorumfs_local::joined_mounts::{JoinedMount, resolved};
use quorumfs_local::output::{operands, say_aside};
use quorumfs_local::system;
use quorumfs_runtime::invitation::{Invitation, UserInvitation};
use quorumfs_runtime::mount_string::MountString;
use quorumfs_runtime::tls::fingerprints_in;

use crate::commands::{doctor, leave};
use crate::setup::mount::{self, NO_TRASH};
use crate::setup::redeem::Record;

/// A mount that an earlier `join` has set up directly below the directory.
struct Installed {
    mount: JoinedMount,
    string: MountString,
    token_id: u64,
}

impl Installed {
    /// Returns the mounts below `top` whose cluster is that of `invitation`.
    fn below(top: &Path, invitation: &Invitation) -> Vec<Installed> {
        let read = |mount: JoinedMount| {
            let string = MountString::read(mount.token_file.as_ref()).ok()?;
            let token_id = u64::from_str_radix(quorumfs_api_client::token_id(&string.token)?, 16).ok()?;
            let is_same_cluster =
                fingerprints_in(string.authority.as_deref()?).contains(&invitation.fingerprint);
            (is_same_cluster && mount.directory.parent() == Some(top)).then_some(Installed {
                mount,
                string,
                token_id,
            })
        };
        JoinedMount::all().into_iter().filter_map(read).collect()
    }
}

/// Mounts each folder of the invitation's user below `directory`, and returns their absolute paths. A new
/// line of fstab gets the mount options `flags`.
pub(super) fn set_up(
    invitation: &UserInvitation,
    directory: &str,
    flags: &[&str],
) -> anyhow::Result<Vec<String>> {
    mount::require_helper()?;
    let _lock = system::lock()?;
    let top = resolved(&std::path::absolute(directory)?)?;
    let installed = Installed::below(&top, &invitation.common);
    doctor::before_mount(&invitation.common.addresses)?;
    if invitation.folders.is_empty() {
        set_up_whole(&invitation.common, &top, &installed, flags)
    } else {
        set_up_parts(invitation, &top, &installed, flags)
    }
}

fn set_up_whole(
    invitation: &Invitation,
    top: &Path,
    installed: &[Installed],
    flags: &[&str],
) -> anyhow::Result<Vec<String>> {
    let record = Record::of(invitation);
    let earlier = (installed.iter().map(|old| &old.string)).find(|old| TokenFile::is_from(old, invitation));
    let states = installed.iter().map(|old| InstalledMount {
        token_id: old.token_id,
        works: old.mount.check().is_ok(),
    });
    let redeemed = record.redeem_user(earlier, states.collect())?;
    let mounts = &redeemed.mounts;
    let among = |ids: &[u64]| Vec::from_iter(installed.iter().filter(|old| ids.contains(&old.token_id)));
    let obsolete = among(&mounts.obsolete);
    let mut wanted = Vec::new();
    for folder in &mounts.folders {
        let path = mount_point(top, folder)?;
        let is_free = |old: &Installed| {
            old.mount.directory != path
                || old.token_id == folder.token_id
                || mounts.obsolete.contains(&old.token_id)
        };
        ensure!(
            installed.iter().all(is_free),
            "another folder is mounted at {}; run `quorumfs leave {}`, and repeat this command with the same invitation",
            path.display(),
            operands([&path])
        );
        wanted.push((path, folder));
    }
    for old in obsolete {
        let removed = leave::leave_mount(&old.mount.directory).context(
            "cannot remove an earlier mount; close the programs that use it, and repeat this command with the same invitation",
        )?;
        say_aside!("{removed}");
        // A directory that is not empty has files that were never in the cluster.
        let _ = std::fs::remove_dir(&old.mount.directory);
    }
    let mut directories = Vec::from_iter(
        among(&mounts.kept)
            .iter()
            .map(|old| text_of(&old.mount.directory)),
    );
    for (path, folder) in wanted {
        let string = Pasted::Mount(redeemed.mount_string(folder.token_id));
        let flags = [flags, folder.is_shared.then_some(NO_TRASH).as_slice()].concat();
        let mounted = mount::set_up_locked(&string, &text_of(&path), &flags);
        directories
            .push(mounted.context("not all folders are mounted; this machine can repeat the invitation")?);
    }
    // Without a new mount, only the record has the secret with which to repeat the invitation.
    if !mounts.folders.is_empty() {
        record.remove()?;
    }
    directories.sort();
    Ok(directories)
}

/// Redeems an invitation of 0.6.0, which has a part for each folder. A folder that is mounted stays as it is.
fn set_up_parts(
    invitation: &UserInvitation,
    top: &Path,
    installed: &[Installed],
    flags: &[&str],
) -> anyhow::Result<Vec<String>> {
    for part in invitation.folders.iter().map(|name| invitation.of_folder(name)) {
        if !installed.iter().any(|old| TokenFile::is_from(&old.string, &part)) {
            Record::of(&part).redeem_mount()?;
        }
    }
    let mut directories = Vec::new();
    for (at, name) in invitation.folders.iter().enumerate() {
        let path = top.join(name);
        let is_mounted = |old: &Installed| old.mount.directory == path && old.mount.check().is_ok();
        directories.push(if installed.iter().any(is_mounted) {
            text_of(&path)
        } else {
            // The home comes first.
            let flags = [flags, (at > 0).then_some(NO_TRASH).as_slice()].concat();
            mount::set_up_locked(
                &Pasted::Short(invitation.of_folder(name)),
                &text_of(&path),
                &flags,
            )?
        });
    }
    Ok(directories)
}

/// Returns the directory in `top` at which to mount `folder`.
fn mount_point(top: &Path, folder: &InvitedFolder) -> anyhow::Result<PathBuf> {
    // fstab cannot hold control characters.
    let name = folder.name.replace(char::is_control, "_");
    ensure!(
        Path::new(&name).file_name() == Some(name.as_ref()),
        "the cluster calls a folder {name:?}, which cannot be the name of a directory"
    );
    Ok(top.join(name))
}

fn text_of(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_is_mounted_only_directly_below_the_directory() {
        let at = |name: &str| {
            let folder = InvitedFolder {
                name: name.into(),
                ..InvitedFolder::default()
            };
            mount_point("/mnt".as_ref(), &folder).ok()
        };
        assert_eq!(at("Büro, 2\n"), Some("/mnt/Büro, 2_".into()));
        for name in ["", ".", "..", "/etc", "a/b", "a/"] {
            assert_eq!(at(name), None, "{name}");
        }
    }
}
