//! `quorumfs token`: creates, lists and revokes API tokens and mount tokens, and shows S3 keys.

mod s3_keys;

use anyhow::{Context as _, ensure};
use clap::Subcommand;
use itertools::Itertools as _;
use quorumfs_api::access::{NewToken, Scope, TokenRequest, TokenView};
use quorumfs_api::endpoints::{
    EndScope, GetOwnS3Credentials, GetS3Credentials, GrantDirectory, ListTokens, ListUnusedScopes,
    RevokeToken,
};
use quorumfs_api_client::tokens::create;
use quorumfs_api_client::{Node, present};
use quorumfs_local::local_time::shown;
use quorumfs_local::output::{print, printable, say, size, text_table};

use crate::credentials::{self, access, owner_suffix, reach};
use crate::values::{account_name, to_minutes};

#[derive(Debug, Subcommand)]
pub enum TokenAction {
    /// Create a token and print it. It cannot be displayed again.
    Create {
        /// A label that describes the token's purpose.
        name: String,
        /// Create a token for mounting instead of the API. Save it in a file, and mount with
        /// `-o token-file=FILE`.
        #[arg(long)]
        mount: bool,
        /// Print the token's S3 keys instead of the token; --json prints both.
        #[arg(long, value_enum, value_name = "FORMAT", num_args = 0..=1, require_equals = true)]
        #[arg(default_missing_value = "env", conflicts_with = "mount")]
        s3: Option<S3Format>,
        /// Print a link that logs a browser in. It contains the token, so keep it as secret.
        #[arg(long, conflicts_with_all = ["mount", "s3"])]
        link: bool,
        /// Permissions to grant. The default is read, or write with --mount or --s3.
        #[arg(long, value_enum)]
        scope: Option<ScopeArg>,
        /// Act as this user and group: they own what is created with the token, and their permissions apply
        /// unless the scope is admin.
        #[arg(long, value_name = "UID:GID")]
        owner: Option<String>,
        /// Give the token to this user. It has the user's permissions in the home and the team folders, and
        /// ends with the user.
        #[arg(long, value_name = "NAME", conflicts_with = "owner", value_parser = account_name)]
        user: Option<String>,
        /// Restrict the token to this directory tree; `/` for all files. It is created if necessary, except
        /// with --mount. Without this, --user, --owner or the scope admin, an API token reaches only the
        /// top-level directories that it creates.
        #[arg(long)]
        directory: Option<String>,
        /// Number of days until the token expires. By default, it never expires.
        #[arg(long = "valid-days", value_name = "DAYS")]
        days: Option<u32>,
    },
    /// Print the S3 keys of an existing token.
    S3 {
        /// Token name or ID, as shown by `token list`; only for administrators. Defaults to the token that
        /// this command uses.
        id: Option<String>,
        /// The form in which to print the keys.
        #[arg(long, value_enum, default_value = "env")]
        format: S3Format,
    },
    /// List all tokens, passwords and share links, without their secrets.
    List,
    /// Add a top-level directory to a token that reaches only its own.
    Grant {
        /// Token name or ID, as shown by `token list`.
        id: String,
        /// The directory. It is created if it does not exist.
        directory: String,
    },
    /// Revoke tokens or share links.
    Revoke {
        /// Token names or IDs, as shown by `token list`.
        #[arg(required = true)]
        ids: Vec<String>,
    },
    /// Make a directory whose mount tokens were all revoked an ordinary one again, or list such directories.
    ///
    /// Until then, a new token sees the directory's earlier snapshots, and renames and hard links across its
    /// boundary can fail.
    Forget {
        /// The directory, as a path from the root of the filesystem.
        directory: Option<String>,
    },
}

/// The permissions of a token. Each scope includes the preceding ones.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum ScopeArg {
    /// Read files and cluster status.
    Read,
    /// Also modify files.
    Write,
    /// Also administer the cluster.
    Admin,
}

/// The form in which S3 keys are printed.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum S3Format {
    /// Shell commands that set the variables of aws, the AWS SDKs and restic, and define the rclone remote
    /// `quorumfs:`.
    Env,
    /// The profile `quorumfs`, for ~/.aws/config.
    Aws,
    /// The remote `quorumfs`, for rclone.conf.
    Rclone,
}

/// Returns the last column of the list. It has all that came after the others, because scripts may rely on
/// their positions.
fn label(token: &TokenView) -> String {
    let state = match token.mount {
        _ if token.ended => Some("ended"),
        _ if token.out_of_reach => Some("out of reach"),
        _ if token.missing => Some("directory deleted"),
        true if !token.ready => Some("not ready yet"),
        _ => token.invited.then_some("not joined yet"),
    };
    let role = format!(
        "{}{}",
        if token.mount { "mount" } else { "" },
        owner_suffix(token)
    );
    let notes = [
        Some(role.trim_start().to_string()).filter(|role| !role.is_empty()),
        state.map(String::from),
        (token.upload_bytes_left).map(|bytes| format!("accepts {} more", size(bytes))),
        // Scripts find a token by the end of its line.
        (token
            .last_use
            .as_deref()
            .filter(|_| std::io::IsTerminal::is_terminal(&std::io::stdout())))
        .map(|time| format!("used {}", to_minutes(Some(time)))),
    ];
    match notes.iter().flatten().join(", ") {
        notes if notes.is_empty() => token.name.clone(),
        notes => format!("{} ({notes})", token.name),
    }
}

pub fn run(node: &Node, action: &TokenAction, json: bool) -> anyhow::Result<()> {
    match action {
        TokenAction::List => present(&node.reply(ListTokens)?, json, list)?,
        TokenAction::Create {
            name,
            scope,
            directory,
            days,
            mount,
            s3,
            link,
            owner,
            user,
        } => {
            let scope = match scope {
                Some(ScopeArg::Admin) => Scope::Admin,
                Some(ScopeArg::Write) => Scope::Write,
                None if *mount || s3.is_some() => Scope::Write,
                Some(ScopeArg::Read) | None => Scope::Read,
            };
            ensure!(
                !link || directory.is_some() || owner.is_some() || user.is_some() || scope == Scope::Admin,
                "a login link needs files to show: add --directory (`/` for all), --user, --owner or --scope admin"
            );
            let wanted = TokenRequest {
                name: name.clone(),
                scope,
                directory: directory.clone(),
                days: *days,
                mount: *mount,
                owner: owner.clone(),
                user: user.clone(),
                s3: s3.is_some(),
                role: None,
                hold: None,
            };
            let made = create(node, &wanted)?;
            if json {
                say!("{}", made.json)
            } else if let Some(format) = s3 {
                let keys = made.decode()?.s3.context("the response has no S3 keys")?;
                s3_keys::print(node, &keys, *format)?
            } else {
                let NewToken { token, login_url, .. } = made.decode()?;
                say!("{}", login_url.filter(|_| *link).unwrap_or(token))
            }
        }
        TokenAction::Forget {
            directory: Some(path),
        } => node.call(EndScope {
            path: path.trim_end_matches('/').as_bytes(),
        })?,
        TokenAction::Forget { directory: None } => {
            present(&node.reply(ListUnusedScopes)?, json, |paths: Vec<String>| {
                for path in paths {
                    say!("/{}", printable(&path));
                }
            })?
        }
        TokenAction::Grant { id, directory } => {
            let name = directory.trim().trim_matches('/');
            node.call(GrantDirectory {
                id: &id_of(node, id)?,
                name,
            })?;
        }
        TokenAction::S3 { id, format } => {
            let keys = match id {
                Some(name) => node.reply(GetS3Credentials {
                    id: &id_of(node, name)?,
                })?,
                None => node.reply(GetOwnS3Credentials)?,
            };
            if json {
                say!("{}", keys.json)
            } else {
                s3_keys::print(node, &keys.decode()?, *format)?
            }
        }
        TokenAction::Revoke { ids } => {
            // A mistake in one name revokes nothing.
            let ids: Vec<String> = ids.iter().map(|name| id_of(node, name)).try_collect()?;
            let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
            credentials::revoke_and_report(node, &ids, || {
                ids.iter()
                    .unique()
                    .try_for_each(|id| node.call(RevokeToken { id }))
            })?;
        }
    }
    Ok(())
}

/// Returns the ID of the token with this ID or name.
fn id_of(node: &Node, name: &str) -> anyhow::Result<String> {
    let is_number = u64::from_str_radix(name, 16).is_ok();
    // No name can hide an ID, and a node that lags may not list the token yet.
    let tokens: Vec<TokenView> = if is_number && name.len() == 16 {
        Vec::new()
    } else {
        node.call(ListTokens)?
    };
    let id = match &tokens.iter().filter(|token| token.name == name).collect_vec()[..] {
        [] if is_number => name,
        [] => anyhow::bail!(
            "there is no token '{}'; `quorumfs token list` shows the names and IDs",
            printable(name)
        ),
        [token] => &token.id,
        several => {
            let mut lines = several.iter().map(|token| {
                format!(
                    "{}  {}, created {}",
                    token.id,
                    printable(&access(token)),
                    shown(&token.created)
                )
            });
            anyhow::bail!(
                "several tokens are named '{}'; give an ID:\n  {}",
                printable(name),
                lines.join("\n  ")
            )
        }
    };
    Ok(id.to_string())
}

fn list(tokens: Vec<TokenView>) {
    let rows = tokens.iter().map(|token| {
        [
            token.id.clone(),
            token.scope.clone(),
            to_minutes(token.expires.as_deref()),
            reach(token),
            label(token),
        ]
    });
    let headings = ["ID", "SCOPE", "EXPIRES", "DIRECTORY", "NAME"];
    print(&text_table(headings, rows));
}
