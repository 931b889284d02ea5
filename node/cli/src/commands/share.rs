//! `quorumfs share`: creates a share link. Only the link goes to standard output, so that scripts can use it.

use anyhow::ensure;
use clap::Args;
use quorumfs_api::access::{NewShare, ShareRequest};
use quorumfs_api_client::{Node, encoded, present};
use quorumfs_local::local_time;
use quorumfs_local::output::{complain, say};

use crate::values::link_seconds;

#[derive(Debug, Args)]
pub struct ShareArgs {
    /// File or directory, from the root of the filesystem. A directory is downloaded as a tar archive.
    pub path: String,
    /// Time until the link expires, such as 30m, 12h, 7d, 4w or 1y.
    #[arg(long = "expires", value_name = "DURATION", default_value = "7d", value_parser = link_seconds)]
    pub seconds: u64,
    /// Serve whatever has this path later. By default, the link follows its file when that moves, and ends
    /// when it is replaced or deleted.
    #[arg(long)]
    pub follow: bool,
}

pub fn run(node: &Node, wanted: &ShareArgs, json: bool) -> anyhow::Result<()> {
    ensure!(
        wanted.path.split('/').any(|name| !matches!(name, "" | ".")),
        "the root of the filesystem cannot be shared; name a file or directory"
    );
    let route = format!("/shares/{}", encoded(&wanted.path));
    let request = ShareRequest {
        seconds: Some(wanted.seconds),
        follow: wanted.follow,
    };
    present(&node.post(&route, &request)?, json, |made: NewShare| {
        say!("{}", made.url);
        let place = made.token_id.map_or(", on nodes that require no token", |_| "");
        complain!(
            "anybody can use this link until {}{place}; `quorumfs token revoke {}` ends it",
            local_time::shown(&made.expires),
            made.id
        );
    })
}
