//! `quorumfs kubernetes manifest`: prints the objects that connect Kubernetes to the plugins on its workers.
//!
//! The pods run only the standard sidecars. The driver and its mounts are processes of the worker, so no
//! restart of a pod breaks a volume.

use std::path::Path;

use super::CSI_SOCKET;
use crate::arguments::volumes::KubernetesAction;
use crate::output::print;

const MANIFEST: &str = include_str!("kubernetes/manifest.yaml");
/// Continues the list of containers with which the manifest ends.
const SNAPSHOTS: &str = include_str!("kubernetes/snapshots.yaml");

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
