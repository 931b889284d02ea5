//! The arguments of `quorumfs volume-plugin`.

use std::path::PathBuf;

use clap::Args;

#[derive(Debug, Args)]
pub struct VolumePluginArgs {
    /// Directory that contains the volumes, as a path from the root of the filesystem.
    #[arg(
        long,
        env = "QUORUMFS_VOLUME_DIRECTORY",
        default_value = "volumes",
        value_name = "PATH"
    )]
    pub directory: String,
    /// Further mount options for every volume, such as durability=close.
    #[arg(long, env = "QUORUMFS_VOLUME_MOUNT_OPTIONS", value_name = "OPTIONS")]
    pub mount_options: Option<String>,
    /// Unix socket to listen on. Docker takes the driver's name from the socket's.
    #[arg(
        long,
        default_value = "/run/docker/plugins/quorumfs.sock",
        value_name = "FILE"
    )]
    pub socket: PathBuf,
    /// Local directory for the mount points and their tokens.
    #[arg(long, default_value = "/run/quorumfs-volumes", value_name = "DIR")]
    pub state: PathBuf,
}
