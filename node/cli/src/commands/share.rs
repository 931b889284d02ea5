//! `quorumfs share`: creates a share link. Only the link goes to standard output, so that scripts can use it.

use std::io::IsTerminal as _;

use anyhow::{Context as _, ensure};
use bytesize::ByteSize;
use clap::Args;
use quorumfs_api::access::{NewShare, ShareRequest};
use quorumfs_api::endpoints::CreateShare;
use quorumfs_api_client::{Node, present};
use quorumfs_local::local_time;
use quorumfs_local::output::{say, say_aside};

use crate::values::link_seconds;

#[derive(Debug, Args)]
pub struct ShareArgs {
    /// File or directory, from the root of the filesystem. For a directory, a browser gets a page, and
    /// other programs a tar archive.
    pub path: String,
    /// Time until the link expires, such as 30m, 12h, 7d, 4w or 1y.
    #[arg(long = "expires", value_name = "DURATION", default_value = "7d", value_parser = link_seconds)]
    pub seconds: u64,
    /// Serve whatever has this path later. By default, the link delivers new versions of its file, and ends
    /// when that is renamed, moved or deleted.
    #[arg(long)]
    pub follow: bool,
    /// Let visitors upload this much in all, such as 10GiB. They cannot list, read or replace any file.
    #[arg(long, value_name = "SIZE")]
    pub upload: Option<ByteSize>,
    /// Read a password from standard input, which visitors must enter too.
    #[arg(long)]
    pub password: bool,
}

fn read_password() -> anyhow::Result<String> {
    if std::io::stdin().is_terminal() {
        say_aside!("type the link's password, of at least 8 characters");
    }
    let line = std::io::stdin()
        .lines()
        .next()
        .context("standard input has no password")?;
    Ok(line
        .context("cannot read the password")?
        .trim_start_matches('\u{feff}')
        .to_string())
}

pub fn run(node: &Node, wanted: &ShareArgs, json: bool) -> anyhow::Result<()> {
    ensure!(
        wanted.path.split('/').any(|name| !matches!(name, "" | ".")),
        "the root of the filesystem cannot be shared; name a file or directory"
    );
    let path = wanted.path.as_bytes();
    let request = ShareRequest {
        seconds: Some(wanted.seconds),
        follow: wanted.follow,
        password: wanted.password.then(read_password).transpose()?,
        upload_bytes: wanted.upload.map(|size| size.as_u64()),
    };
    let made = node.reply(CreateShare { path, body: &request })?;
    present(&made, json, |made: NewShare| {
        say!("{}", made.url);
        let place = made.token_id.map_or(", on nodes that require no token", |_| "");
        say_aside!(
            "anybody can use this link until {}{place}; `quorumfs token revoke {}` ends it",
            local_time::shown(&made.expires),
            made.id
        );
    })
}
