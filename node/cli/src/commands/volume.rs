//! `quorumfs volume access`: changes how many workers may use a volume of Docker or Podman.
//!
//! The engines have no command for that, and pass options on only when they create a volume.

use clap::Subcommand;
use quorumfs_api_client::Node;
use quorumfs_local::output::say;
use quorumfs_volumes::{Access, DEFAULT_DIRECTORY, VolumeName, set_access};

#[derive(Debug, Subcommand)]
pub enum VolumeAction {
    /// Give a volume to one worker at a time, or let all workers use it at once.
    ///
    /// Never share the volume of a database. To make a shared volume single, stop its containers first.
    Access {
        /// The name of the volume.
        #[arg(value_parser = |name: &str| VolumeName::try_from(name.to_string()))]
        name: VolumeName,
        /// `single` or `shared`.
        access: Access,
        /// Directory that contains the volumes, as a path from the root of the filesystem.
        #[arg(long, env = "QUORUMFS_VOLUME_DIRECTORY", default_value = DEFAULT_DIRECTORY, value_name = "PATH")]
        directory: String,
    },
}

pub fn run(node: &Node, action: &VolumeAction) -> anyhow::Result<()> {
    let VolumeAction::Access {
        name,
        access,
        directory,
    } = action;
    set_access(node, directory, name, *access)?;
    say!("The volume {name} has access={access}.");
    Ok(())
}
