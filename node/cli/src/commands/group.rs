//! `quorumfs group`: adds, lists and removes groups, and changes their members.

mod open;

use bytesize::ByteSize;
use clap::{Args, Subcommand};
use quorumfs_api::endpoints::{AddGroup, JoinGroup, LeaveGroup, ListGroups, RemoveGroup};
use quorumfs_api::people::{GroupRequest, GroupView, NewGroup};
use quorumfs_api_client::{Node, present};
use quorumfs_local::output::{print, printable, say, say_aside, text_table};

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
    /// Make a user a member of a group.
    Join(Membership),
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
                    if let Some(warning) = warning {
                        say_aside!("{}", printable(&warning));
                    }
                },
            )?;
        }
        GroupAction::Join(Membership { group, user }) => {
            node.call(JoinGroup { name: group, user })?;
            say_aside!(
                "a laptop mounts the folder after another `quorumfs invite NAME --user {user}`; if you use Samba, repeat \
                 the export"
            );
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

fn list(groups: Vec<GroupView>) {
    if groups.is_empty() {
        return say!("There are no groups; `quorumfs group add` adds one.");
    }
    let rows = groups.into_iter().map(|group| {
        let directory = group.directory.map_or("-".into(), |path| format!("/{path}"));
        [
            group.name,
            group.gid.to_string(),
            directory,
            group.members.join(","),
        ]
    });
    print(&text_table(["NAME", "ID", "DIRECTORY", "MEMBERS"], rows));
}
