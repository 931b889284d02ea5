//! Compares the users and groups of a cluster with the accounts of this machine.
//!
//! systemd-sysusers keeps an existing name, and silently picks another ID for one that is taken. Either way,
//! the files of one person would belong to another on this machine.

use nix::unistd::{Gid, Group, Uid, User};
use quorumfs_api::people::SavedUser;
use quorumfs_local::output::{printable, say_aside};

/// Returns a sentence for each name or ID of `user` that means somebody else here. A primary group with
/// another ID than the user's may be any group of this machine, such as `users`.
pub fn conflicts_of_user(user: &SavedUser) -> anyhow::Result<Vec<String>> {
    let (name, uid) = (&user.name, user.uid);
    let mut conflicts = Vec::new();
    if User::from_name(name)?.is_some_and(|local| local.uid.as_raw() != uid) {
        conflicts.push(format!("this machine has a user '{name}' whose ID is not {uid}"));
    } else if let Some(local) = User::from_uid(Uid::from_raw(uid))?.filter(|local| local.name != *name) {
        let local = printable(&local.name);
        conflicts.push(format!(
            "on this machine, the user ID {uid} of '{name}' belongs to '{local}'"
        ));
    }
    if user.gid == uid {
        conflicts.extend(conflict_of_group(name, user.gid)?);
    }
    Ok(conflicts)
}

/// Like [`conflicts_of_user`], for a group.
pub fn conflict_of_group(name: &str, gid: u32) -> anyhow::Result<Option<String>> {
    if Group::from_name(name)?.is_some_and(|local| local.gid.as_raw() != gid) {
        return Ok(Some(format!(
            "this machine has a group '{name}' whose ID is not {gid}"
        )));
    }
    let other = Group::from_gid(Gid::from_raw(gid))?.filter(|local| local.name != name);
    Ok(other.map(|local| {
        let local = printable(&local.name);
        format!("on this machine, the group ID {gid} of '{name}' belongs to '{local}'")
    }))
}

/// Warns of `conflicts`. The addition has succeeded, so a failed lookup is no error.
pub fn warn_of(conflicts: anyhow::Result<impl IntoIterator<Item = String>>) {
    for conflict in conflicts.into_iter().flatten() {
        say_aside!("{conflict}, so a mount here confuses the two, and `quorumfs user export` fails");
    }
}
