//! Keeps the filesystem's ID and the members for the next mount, which may start while the configured nodes
//! are off.
//!
//! The members are hints. The ID tells whose refusal of the mount token is final.

use std::path::Path;

use quorumfs_flow::RESOLVER;

use crate::node_addresses::NodeAddresses;

const FILESYSTEM: &str = "@filesystem";
const MEMBERS: &str = "@members";

/// Adds what an earlier client has stored at `path` to `nodes`.
pub(crate) fn recall(path: &Path, nodes: &mut NodeAddresses) {
    RESOLVER.load(path);
    RESOLVER.store_at(path);
    let file = RESOLVER.file();
    nodes.is_remembered = true;
    nodes.recall(
        file.get(FILESYSTEM).pop_first(),
        Vec::from_iter(file.get(MEMBERS)),
    );
}

/// Records the present members, and looks up their names while the name server works.
pub(crate) fn update(nodes: &NodeAddresses) {
    let file = RESOLVER.file();
    let members = nodes.member_addresses();
    for address in &members {
        RESOLVER.prefetch(quorumfs_proto::address::split(address).0);
    }
    if nodes.is_remembered {
        file.set(FILESYSTEM, nodes.filesystem.iter().cloned().collect());
        file.set(MEMBERS, members);
    }
}
