//! `quorumfs share`: creates a share link. Only the link goes to standard output, so that scripts can use it.

use anyhow::ensure;
use quorumfs_api::access::{NewShare, ShareRequest};

use crate::arguments::ShareArgs;
use crate::local_time;
use crate::node::{Node, encoded, present};
use crate::output::{complain, say};

pub fn run(node: &Node, wanted: &ShareArgs, json: bool) -> anyhow::Result<()> {
    ensure!(
        wanted.path.split('/').any(|name| !matches!(name, "" | ".")),
        "the root of the filesystem cannot be shared; name a file or directory"
    );
    let route = format!("/shares/{}", encoded(&wanted.path));
    let request = ShareRequest {
        seconds: Some(wanted.seconds),
    };
    present(&node.post(&route, &request)?, json, |made: NewShare| {
        say!("{}", made.url);
        let ending = match made.token_id {
            Some(id) => format!("or until the token {id} is revoked"),
            None => "on nodes that require no token".to_string(),
        };
        complain!(
            "anybody can use this link until {}, {ending}",
            local_time::shown(&made.expires)
        );
    })
}
