//! `quorumfs kubernetes manifest`: prints the objects that connect Kubernetes to the plugins on its workers.
//!
//! The pods run only the standard sidecars. The driver and its mounts are processes of the worker, so no
//! restart of a pod breaks a volume.

use std::path::Path;

use clap::{Args, Subcommand};
use quorumfs_local::output::print;
use quorumfs_proto::name::is_plain;
use quorumfs_volumes::{CSI_SOCKET, DEFAULT_STATE};

const MANIFEST: &str = include_str!("kubernetes/manifest.yaml");
/// Continues the list of containers with which the manifest ends.
const SNAPSHOTS: &str = include_str!("kubernetes/snapshots.yaml");

pub const DEFAULT_KUBELET_DIRECTORY: &str = "/var/lib/kubelet";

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

pub fn run(KubernetesAction::Manifest(options): &KubernetesAction) {
    let socket = Path::new(&options.state).join(CSI_SOCKET);
    let text = [MANIFEST, if options.snapshots { SNAPSHOTS } else { "" }].concat();
    print(
        &text
            .replace("$KUBELET", &options.kubelet_dir)
            .replace("$REGISTRY", &options.registry)
            .replace("$SOCKETS", &socket.parent().unwrap_or(&socket).to_string_lossy()),
    );
}

/// Accepts a text that needs no escaping between double quotes in YAML.
fn plain(text: &str) -> Result<String, &'static str> {
    is_plain(text, b"/._-:@+ ")
        .then(|| text.trim_end_matches('/').into())
        .ok_or("use only letters, digits, spaces and /._-:@+")
}

fn absolute(text: &str) -> Result<String, &'static str> {
    Some(plain(text)?)
        .filter(|path| path.starts_with('/'))
        .ok_or("expected an absolute path other than /")
}
