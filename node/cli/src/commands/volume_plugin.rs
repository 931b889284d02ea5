//! `quorumfs volume-plugin`: runs [`quorumfs_volumes`] with the given options.

use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args};
use quorumfs_api_client::Connection;
use quorumfs_volumes::{DEFAULT_DIRECTORY, DEFAULT_STATE, Options};

#[derive(Debug, Args)]
pub struct VolumePluginArgs {
    /// Directory that contains the volumes of Docker and Podman, as a path from the root of the filesystem.
    #[arg(
        long,
        env = "QUORUMFS_VOLUME_DIRECTORY",
        default_value = DEFAULT_DIRECTORY,
        value_name = "PATH"
    )]
    pub directory: String,
    /// Further mount options for every volume, such as durability=close.
    #[arg(long, env = "QUORUMFS_VOLUME_MOUNT_OPTIONS", value_name = "OPTIONS")]
    pub mount_options: Option<String>,
    /// Whether Docker and Podman containers with a restart policy are restarted when their mount has died.
    #[arg(
        long,
        env = "QUORUMFS_VOLUME_RESTART_CONTAINERS",
        default_value = "yes",
        value_name = "yes|no",
        action = ArgAction::Set,
        value_parser = BoolishValueParser::new(),
        hide_possible_values = true
    )]
    pub restart_containers: bool,
    /// Unix socket to listen on. Docker takes the driver's name from the socket's. Under systemd, give
    /// quorumfs-volumes.socket the same path.
    #[arg(
        long,
        default_value = "/run/docker/plugins/quorumfs.sock",
        value_name = "FILE"
    )]
    pub socket: PathBuf,
    /// Local directory for the mount points, and for the CSI socket .csi/csi.sock.
    #[arg(long, default_value = DEFAULT_STATE, value_name = "DIR")]
    pub state: PathBuf,
}

pub fn run(connection: &'static Connection, wanted: &'static VolumePluginArgs) -> anyhow::Result<()> {
    let options = Options {
        directory: &wanted.directory,
        mount_options: wanted.mount_options.clone(),
        restart_containers: wanted.restart_containers,
        socket: wanted.socket.clone(),
        state: wanted.state.clone(),
    };
    quorumfs_volumes::run(connection, &options)
}
