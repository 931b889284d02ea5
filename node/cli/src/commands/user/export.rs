//! `quorumfs user export`: prints the users and groups for systemd-sysusers.
//!
//! Invariant: a member with limits is not put into the group, whose ID would give all rights on that machine.

use std::collections::BTreeSet;

use anyhow::ensure;
use quorumfs_api::endpoints::{ListGroups, ListUsers};
use quorumfs_api::people::{GroupView, TeamMembershipView, UserView};
use quorumfs_api_client::Node;
use quorumfs_local::output::{print, printable, say_aside};

use crate::local_accounts::{conflict_of_group, conflicts_of_user};

pub fn run(node: &Node) -> anyhow::Result<()> {
    let (users, groups) = (node.call(ListUsers)?, node.call(ListGroups)?);
    let mut conflicts = Vec::new();
    for UserView { user, .. } in &users {
        conflicts.extend(conflicts_of_user(user)?);
    }
    for group in &groups {
        conflicts.extend(conflict_of_group(&group.name, group.gid)?);
    }
    ensure!(
        conflicts.is_empty(),
        "{}; change the local account with usermod or groupmod, or a name in the cluster with `quorumfs user rename` \
         or `quorumfs group rename`",
        conflicts.join("; ")
    );
    print(&sysusers(&users, &groups));
    for member in groups.iter().flat_map(|group| &group.limited_members) {
        say_aside!("{}", samba_advice(member));
    }
    Ok(())
}

fn samba_advice(member: &TeamMembershipView) -> String {
    let TeamMembershipView { user, group, .. } = member;
    let share = match &member.only {
        Some(path) => format!(
            "create a share of /{} with `force group = {group}`, and add",
            printable(path)
        ),
        None => format!("in the share of {group}, add"),
    };
    let lists = if member.read_only {
        "`valid users` and to `read list`"
    } else {
        "`valid users`"
    };
    format!(
        "{user} is left out of the group {group}, which has no limits in Samba; {share} {user} to {lists}"
    )
}

/// Returns the lines of sysusers.d(5). The users cannot log in to that machine. Samba shares no home of a
/// user whose home is `/`, the default.
fn sysusers(users: &[UserView], groups: &[GroupView]) -> String {
    let mut lines = Vec::from_iter(
        groups
            .iter()
            .map(|group| format!("g {} {}\n", group.name, group.gid)),
    );
    let mut gids = BTreeSet::from_iter(groups.iter().map(|group| group.gid));
    for UserView { user, .. } in users {
        let name = &user.name;
        lines.extend(gids.insert(user.gid).then(|| format!("g {name} {}\n", user.gid)));
        lines.push(format!("u {name} {}:{} - /nonexistent\n", user.uid, user.gid));
        lines.extend(user.groups.iter().map(|group| format!("m {name} {group}\n")));
    }
    lines.concat()
}
