//! `quorumfs group`: adds, lists, changes and removes groups, and changes their members.

mod open;

use bytesize::ByteSize;
use clap::{Args, Subcommand};
use itertools::Itertools as _;
use quorumfs_api::endpoints::{
    AddGroup, ChangeGroup, JoinGroup, JoinGroupWithLimits, LeaveGroup, ListGroups, RemoveGroup,
};
use quorumfs_api::people::{GroupChange, GroupRequest, GroupView, MembershipLimits, NewGroup};
use quorumfs_api_client::{Node, present};
use quorumfs_local::output::{print, printable, say, say_aside, text_table};

use crate::local_accounts::{conflict_of_group, warn_of};
use crate::people_text::{folder, membership};
use crate::values::account_name;

#[derive(Debug, Subcommand)]
pub enum GroupAction {
    /// Add a group, with a team folder in which its members can change each other's files.
    Add {
        /// The name of the group.
        #[arg(value_parser = account_name)]
        name: String,
        /// The team folder, which is created if necessary. Without one, the group only counts in permissions.
        #[arg(long)]
        directory: Option<String>,
        /// The group ID, such as that on an earlier server. By default, it is above all that are in use.
        #[arg(long)]
        gid: Option<u32>,
        /// The maximum size of the team folder, such as 2TiB.
        #[arg(long, value_name = "SIZE", requires = "directory")]
        quota: Option<ByteSize>,
    },
    /// List the groups.
    List,
    /// Give a team another folder. The mounts and share links of the old one end, and its files stay there.
    Set {
        /// The group.
        #[arg(value_parser = account_name)]
        name: String,
        /// The team folder, which is created if necessary.
        #[arg(long)]
        directory: String,
        /// The maximum size of the team folder, such as 2TiB.
        #[arg(long, value_name = "SIZE")]
        quota: Option<ByteSize>,
    },
    /// Give a group another name. Its ID, its members and its folder stay.
    Rename {
        /// The group.
        #[arg(value_parser = account_name)]
        name: String,
        /// The new name.
        #[arg(value_parser = account_name)]
        new_name: String,
    },
    /// Make a user a member of a group, or replace the limits of a member.
    Join {
        #[command(flatten)]
        member: Membership,
        /// The user may only read the team folder.
        #[arg(long)]
        read: bool,
        /// The user reaches only this directory in the team folder, such as office/acme.
        #[arg(long, value_name = "DIRECTORY")]
        only: Option<String>,
    },
    /// Take a user out of a group. That ends the user's mounts of its folder, and the share links there.
    Leave(Membership),
    /// Let the team change the files that are in its folder, such as those from an earlier server.
    Open(open::Opening),
    /// Remove a group, which all members leave. The files stay.
    Remove {
        /// The group.
        #[arg(value_parser = account_name)]
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct Membership {
    /// The group.
    #[arg(value_parser = account_name)]
    group: String,
    /// The user.
    #[arg(value_parser = account_name)]
    user: String,
}

pub fn run(node: &Node, action: Option<&GroupAction>, json: bool) -> anyhow::Result<()> {
    match action.unwrap_or(&GroupAction::List) {
        GroupAction::List => present(&node.reply(ListGroups)?, json, list)?,
        GroupAction::Add {
            name,
            directory,
            gid,
            quota,
        } => {
            let request = GroupRequest {
                name: name.clone(),
                gid: *gid,
                directory: directory.clone(),
                quota_bytes: quota.map(|size| size.as_u64()),
            };
            present(
                &node.reply(AddGroup { body: &request })?,
                json,
                |NewGroup { warning, group }| {
                    let folder = (group.directory)
                        .map_or_default(|path| format!(" and the folder /{}", printable(&path)));
                    say!("Added {name}, with the ID {}{folder}.", group.gid);
                    warn_of(conflict_of_group(name, group.gid));
                    if let Some(warning) = warning {
                        say_aside!("{}", printable(&warning));
                    }
                },
            )?;
        }
        GroupAction::Set {
            name,
            directory,
            quota,
        } => {
            let body = &GroupChange {
                name: None,
                directory: Some(directory.clone()),
                quota_bytes: quota.map(|size| size.as_u64()),
            };
            present(
                &node.reply(ChangeGroup { name, body })?,
                json,
                |NewGroup { warning, group }| {
                    say!(
                        "The folder of {name} is /{}.",
                        printable(&group.directory.unwrap_or_default())
                    );
                    say_aside!("a laptop mounts it after another `quorumfs invite NAME --user USER`");
                    if let Some(warning) = warning {
                        say_aside!("{}", printable(&warning));
                    }
                },
            )?;
        }
        GroupAction::Rename { name, new_name } => {
            let body = &GroupChange {
                name: Some(new_name.clone()),
                ..GroupChange::default()
            };
            present(&node.reply(ChangeGroup { name, body })?, json, |_: NewGroup| {
                say!("{name} is now called {new_name}.");
                say_aside!(
                    "if you use Samba, run `groupmod -n {new_name} {name}` on its server, and change the name in its shares"
                );
            })?;
        }
        GroupAction::Join { member, read, only } => {
            join(
                node,
                member,
                &MembershipLimits {
                    read_only: *read,
                    only: only.clone(),
                },
            )?;
        }
        GroupAction::Leave(Membership { group, user }) => {
            node.call(LeaveGroup { name: group, user })?;
            say_aside!("if you use Samba, run `gpasswd -d {user} {group}; pkill -u {user}` on its server");
        }
        GroupAction::Open(opening) => open::run(node, opening, json)?,
        GroupAction::Remove { name } => {
            node.call(RemoveGroup { name })?;
            say_aside!(
                "the files stay; if you use Samba, remove the share, and run `groupdel {name}` on its server"
            );
        }
    }
    Ok(())
}

fn join(node: &Node, member: &Membership, limits: &MembershipLimits) -> anyhow::Result<()> {
    let Membership { group, user } = member;
    let samba = if limits.read_only || limits.only.is_some() {
        node.call(JoinGroupWithLimits {
            name: group,
            user,
            body: limits,
        })?;
        format!(
            "repeat the export, which says how to admit {user}, and end a full membership with `gpasswd -d {user} {group}`"
        )
    } else {
        node.call(JoinGroup { name: group, user })?;
        "repeat the export".to_string()
    };
    say_aside!(
        "a laptop mounts the folder after another `quorumfs invite NAME --user {user}`; if you use Samba, {samba}"
    );
    Ok(())
}

fn list(groups: Vec<GroupView>) {
    if groups.is_empty() {
        return say!("There are no groups; `quorumfs group add` adds one.");
    }
    let has_lost_folder = groups.iter().any(|group| group.missing);
    let rows = groups.into_iter().map(|group| {
        let directory = group
            .directory
            .map_or("-".into(), |path| folder(&path, group.missing));
        let limited = group.limited_members.iter().map(|one| membership(&one.user, one));
        [
            group.name,
            group.gid.to_string(),
            directory,
            group.members.into_iter().chain(limited).join(","),
        ]
    });
    print(&text_table(["NAME", "ID", "DIRECTORY", "MEMBERS"], rows));
    if has_lost_folder {
        say_aside!(
            "a team folder is gone; restore it, or run `quorumfs group set NAME --directory DIRECTORY`"
        );
    }
}
