//! The arguments of `volume-plugin` and `kubernetes`.

use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args, Subcommand};

pub const DEFAULT_STATE: &str = "/run/quorumfs-volumes";
pub const DEFAULT_KUBELET_DIRECTORY: &str = "/var/lib/kubelet";

#[derive(Debug, Args)]
pub struct VolumePluginArgs {
    /// Directory that contains the volumes of Docker and Podman, as a path from the root of the filesystem.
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
    /// Unix socket to listen on. Docker takes the driver's name from the socket's.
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

#[derive(Debug, Subcommand)]
pub enum KubernetesAction {
    /// Print the objects for `kubectl apply -f -`: the CSI sidecars, their roles and a storage class.
    Manifest(ManifestArgs),
}

#[derive(Debug, Args)]
pub struct ManifestArgs {
    /// The kubelet's directory on the workers. `quorumfs doctor` there shows it.
    #[arg(long, env = "QUORUMFS_KUBELET_DIR", default_value = DEFAULT_KUBELET_DIRECTORY, value_name = "DIR", value_parser = absolute)]
    pub kubelet_dir: String,
    /// Add volume snapshots, which need the snapshot controller and its resource definitions in the
    /// Kubernetes cluster.
    #[arg(long)]
    pub snapshots: bool,
    /// Where the images of the sidecars come from.
    #[arg(long, default_value = "registry.k8s.io/sig-storage", value_name = "PREFIX", value_parser = plain)]
    pub registry: String,
    /// The --state directory of the volume plugins.
    #[arg(long, default_value = DEFAULT_STATE, value_name = "DIR", value_parser = absolute)]
    pub state: String,
}

/// Accepts a text that needs no escaping between double quotes in YAML.
fn plain(text: &str) -> Result<String, &'static str> {
    let is_plain = text
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"/._-:@+ ".contains(&byte));
    is_plain
        .then(|| text.trim_end_matches('/').into())
        .ok_or("use only letters, digits, spaces and /._-:@+")
}

fn absolute(text: &str) -> Result<String, &'static str> {
    Some(plain(text)?)
        .filter(|path| path.starts_with('/'))
        .ok_or("expected an absolute path other than /")
}
