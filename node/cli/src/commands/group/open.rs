//! `quorumfs group open`: opens the files in a team's folder to that team.

use clap::Args;
use quorumfs_api::endpoints::OpenTeamFolder;
use quorumfs_api::files::OpenedEntries;
use quorumfs_api_client::{Node, present};
use quorumfs_local::output::{say, say_aside};

use crate::values::account_name;

#[derive(Debug, Args)]
pub struct Opening {
    /// The group.
    #[arg(value_parser = account_name)]
    name: String,
    /// Also open what neither its group nor other users can read.
    #[arg(long)]
    private: bool,
}

pub(super) fn run(node: &Node, Opening { name, private }: &Opening, json: bool) -> anyhow::Result<()> {
    let opened = node.reply(OpenTeamFolder {
        name,
        private: private.then_some(true),
    })?;
    present(&opened, json, |OpenedEntries { changed, private }| {
        say!("The folder is open to {name}. Entries changed: {changed}.");
        if private > 0 {
            say_aside!(
                "entries left private: {private}; their owners can open them, and `--private` opens them all"
            );
        }
    })
}
