//! `quorumfs user`: adds, lists, changes and removes users, and exports them for a Samba server.
//!
//! Only a link or an export goes to standard output, so that scripts can use it.

mod export;

use std::io::IsTerminal as _;

use anyhow::ensure;
use bytesize::ByteSize;
use clap::Subcommand;
use itertools::Itertools as _;
use quorumfs_api::access::{LINK_SCOPE, PASSWORD_SCOPE, TokenView};
use quorumfs_api::endpoints::{AddUser, ChangeUser, ListTokens, ListUsers, RemoveUser, ResetPassword};
use quorumfs_api::people::{PasswordLink, RemovedUser, SavedUser, UserChange, UserRequest, UserView};
use quorumfs_api_client::{Node, present};
use quorumfs_local::local_time::shown;
use quorumfs_local::output::{confirm, print, printable, say, say_aside, text_table};
use quorumfs_proto::token_role::TokenRole;

use crate::credentials;
use crate::local_accounts::{conflicts_of_user, warn_of};
use crate::people_text::{folder, membership};
use crate::values::{account_name, to_minutes};

#[derive(Debug, Subcommand)]
pub enum UserAction {
    /// Add a user with a private home, and print the link with which that person chooses a password.
    Add {
        /// The name with which the person logs in.
        #[arg(value_parser = account_name)]
        name: String,
        /// A group to join. It may be repeated.
        #[arg(long = "group", value_name = "GROUP", value_delimiter = ',', value_parser = account_name)]
        groups: Vec<String>,
        /// The user ID, such as that on an earlier server. By default, it is above all that are in use.
        #[arg(long)]
        uid: Option<u32>,
        /// The primary group ID. By default, it equals the user ID.
        #[arg(long)]
        gid: Option<u32>,
        /// The home, which is created if necessary [default: home/NAME].
        #[arg(long, value_name = "DIRECTORY")]
        home: Option<String>,
        /// The maximum size of the home, such as 100GiB.
        #[arg(long, value_name = "SIZE")]
        quota: Option<ByteSize>,
    },
    /// List the users.
    List,
    /// Give a user another name. The ID, the password and the path of the home stay.
    Rename {
        /// The user.
        #[arg(value_parser = account_name)]
        name: String,
        /// The name with which the person logs in from now on.
        #[arg(value_parser = account_name)]
        new_name: String,
    },
    /// Give a user another home. The mounts and share links of the old one end, and its files stay there.
    Set {
        /// The user.
        #[arg(value_parser = account_name)]
        name: String,
        /// The home, which is created if necessary.
        #[arg(long, value_name = "DIRECTORY")]
        home: String,
    },
    /// End a user's password and logins, and print a link for choosing another.
    Password {
        /// The user.
        #[arg(value_parser = account_name)]
        name: String,
    },
    /// Remove a user. The password, tokens, S3 keys, share links and mounts end, and the files stay.
    Remove {
        /// The user.
        #[arg(value_parser = account_name)]
        name: String,
        /// Hand the share links in common team folders to this user, so that they keep working.
        #[arg(long, value_name = "USER", value_parser = account_name)]
        links_to: Option<String>,
        /// Move the home into that of this user, who then owns its files.
        #[arg(long, value_name = "USER", value_parser = account_name)]
        files_to: Option<String>,
        /// Do not ask before share links end, or tokens whose owner is this user ID.
        #[arg(long, short)]
        yes: bool,
    },
    /// Print the users and groups for systemd-sysusers, which gives them the same IDs on a Samba server.
    Export,
}

pub fn run(node: &Node, action: Option<&UserAction>, json: bool) -> anyhow::Result<()> {
    match action.unwrap_or(&UserAction::List) {
        UserAction::List => present(&node.reply(ListUsers)?, json, list),
        UserAction::Add {
            name,
            groups,
            uid,
            gid,
            home,
            quota,
        } => {
            let request = UserRequest {
                name: name.clone(),
                groups: groups.iter().cloned().collect(),
                uid: *uid,
                gid: *gid,
                home: home.clone(),
                quota_bytes: quota.map(|size| size.as_u64()),
            };
            let link = node.reply(AddUser { body: &request })?;
            present(&link, json, |link: PasswordLink| {
                say_aside!(
                    "added {name}, with the ID {} and the home /{}",
                    link.user.uid,
                    printable(&link.user.home)
                );
                show_link(&link);
                warn_of(conflicts_of_user(&link.user));
                say_aside!(
                    "if you use Samba, give its server the output of `quorumfs user export` with `systemd-sysusers -`, and \
                     run `smbpasswd -a {name}` there"
                );
            })
        }
        UserAction::Rename { name, new_name } => {
            let body = &UserChange {
                name: Some(new_name.clone()),
                home: None,
            };
            present(
                &node.reply(ChangeUser { name, body })?,
                json,
                |user: SavedUser| {
                    say!(
                        "{name} is now called {new_name}, and keeps the home /{}.",
                        printable(&user.home)
                    );
                    say_aside!(
                        "if you use Samba, run `smbpasswd -x {name}; usermod -l {new_name} {name}; groupmod -n {new_name} \
                     {name}; smbpasswd -a {new_name}` on its server"
                    );
                },
            )
        }
        UserAction::Set { name, home } => {
            let body = &UserChange {
                name: None,
                home: Some(home.clone()),
            };
            present(
                &node.reply(ChangeUser { name, body })?,
                json,
                |user: SavedUser| {
                    say!("The home of {name} is /{}.", printable(&user.home));
                    say_aside!("a laptop mounts it after another `quorumfs invite NAME --user {name}`");
                },
            )
        }
        UserAction::Password { name } => {
            let link = node.reply(ResetPassword { name })?;
            let mut kept = node.call(ListTokens)?;
            kept.retain(|token| token.user.as_ref() == Some(name) && token.scope != PASSWORD_SCOPE);
            if !kept.is_empty() {
                say_aside!(
                    "if the password was stolen, check these, which still work:{}",
                    lines(&kept)
                );
            }
            present(&link, json, |link| show_link(&link))
        }
        UserAction::Remove {
            name,
            links_to,
            files_to,
            yes,
        } => {
            if !yes && std::io::stdin().is_terminal() {
                confirm_end_of_owned_tokens(node, name)?;
                if links_to.is_none() {
                    confirm_end_of_links(node, name)?;
                }
            }
            let removed = node.reply(RemoveUser {
                name,
                links_to: links_to.as_deref(),
                files_to: files_to.as_deref(),
            })?;
            present(&removed, json, |removed| report_removal(name, &removed))
        }
        UserAction::Export => export::run(node),
    }
}

fn show_link(link: &PasswordLink) {
    say_aside!(
        "send this link only to {}, who chooses a password with it. It works once, until {}",
        link.user.name,
        shown(&link.expires)
    );
    say!("{}", link.url);
    if let Some(warning) = &link.warning {
        say_aside!("{warning}");
    }
}

fn lines(tokens: &[TokenView]) -> String {
    let line = |token| format!("\n  {}", printable(&credentials::of_token(token).text));
    tokens.iter().map(line).collect()
}

/// A machine or a service may use the same ID as the person.
fn confirm_end_of_owned_tokens(node: &Node, name: &str) -> anyhow::Result<()> {
    let Some(UserView { user, .. }) = node
        .call(ListUsers)?
        .into_iter()
        .find(|one| one.user.name == name)
    else {
        return Ok(());
    };
    let prefix = format!("{}:", user.uid);
    let mut owned = node.call(ListTokens)?;
    owned.retain(|token| {
        token.user.is_none()
            && token.role == TokenRole::General
            && token
                .owner
                .as_ref()
                .is_some_and(|owner| owner.starts_with(&prefix))
    });
    if !owned.is_empty() {
        say_aside!("these tokens act with the ID of {name}:{}", lines(&owned));
        ensure!(confirm("They end too.")?, "nothing was changed");
    }
    Ok(())
}

fn confirm_end_of_links(node: &Node, name: &str) -> anyhow::Result<()> {
    let mut links = node.call(ListTokens)?;
    links.retain(|link| link.scope == LINK_SCOPE && link.user.as_deref() == Some(name));
    if !links.is_empty() {
        say_aside!("{name} has share links:{}", lines(&links));
        let question = "They end, unless you hand them over with --links-to USER.";
        ensure!(confirm(question)?, "nothing was changed");
    }
    Ok(())
}

fn report_removal(name: &str, removed: &RemovedUser) {
    let home = printable(&removed.home);
    match &removed.files_moved_to {
        Some(path) => say!(
            "{name} is removed. The files of /{home} are now in /{}.",
            printable(path)
        ),
        None => say!("{name} is removed. The files stay, also those in /{home}."),
    }
    for (heading, tokens) in [("Ended:", &removed.ended), ("Handed over:", &removed.handed_over)] {
        if !tokens.is_empty() {
            say!("{heading}{}", lines(tokens));
        }
    }
    say!("If you use Samba, run `smbpasswd -x {name}; pkill -u {name}; userdel {name}` on its server.");
}

fn list(users: Vec<UserView>) {
    if users.is_empty() {
        return say!("There are no users; `quorumfs user add` adds one.");
    }
    let has_lost_home = users.iter().any(|one| one.user.home_missing);
    let rows = users.into_iter().map(
        |UserView {
             user,
             password,
             last_use,
         }| {
            let memberships = user.all_memberships();
            let groups = memberships
                .iter()
                .map(|one| membership(&one.group, one))
                .join(",");
            [
                user.name,
                format!("{}:{}", user.uid, user.gid),
                password,
                to_minutes(last_use.as_deref()),
                if groups.is_empty() { "-".into() } else { groups },
                folder(&user.home, user.home_missing),
            ]
        },
    );
    print(&text_table(
        ["NAME", "ID", "PASSWORD", "USED", "GROUPS", "HOME"],
        rows,
    ));
    if has_lost_home {
        say_aside!("a home is gone; restore it, or run `quorumfs user set NAME --home DIRECTORY`");
    }
}
