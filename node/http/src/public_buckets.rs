//! Reports which public buckets are served, for the status, restores and backups. The gateway decides for
//! each request by itself.

use quorumfs_api::files::StatusPublicBucket;
use quorumfs_metadata::View;
use quorumfs_node_gateway::files::path::{display, joined};
use quorumfs_node_gateway::s3::syntax::access_settings::PublicAccessBlock;
use quorumfs_proto::{InodeNumber, Name, XattrName};

use quorumfs_node_shared::node::Node;

/// Returns the path and the state of each public bucket, ordered by path.
pub fn public_buckets(view: &View) -> Vec<(Vec<Name>, StatusPublicBucket)> {
    let mut buckets = Vec::from_iter(view.public_buckets().map(|(directory, path)| {
        let mut at = Some(InodeNumber::ROOT);
        let mut blocked = false;
        for name in path {
            at = at.and_then(|parent| Some(view.lookup(parent, name).ok()?.inode));
            blocked |= at.is_some_and(|found| is_blocked(view, found));
        }
        let state = StatusPublicBucket {
            path: display(&joined(path)),
            served: at == Some(directory) && !blocked,
            blocked,
        };
        (path.to_vec(), state)
    }));
    buckets.sort_by(|(_, one), (_, other)| one.path.cmp(&other.path));
    buckets
}

/// Like [`public_buckets`], once this node has applied all that is committed. Returns `None` if it cannot
/// confirm that.
#[quorumfs_macros::compiled_once]
pub async fn current_public_buckets(node: &Node) -> Option<Vec<(Vec<Name>, StatusPublicBucket)>> {
    let parts = node.parts()?;
    parts.context.catch_up().await.ok()?;
    Some(public_buckets(&parts.context.view()))
}

fn is_blocked(view: &View, directory: InodeNumber) -> bool {
    let name = XattrName::new(PublicAccessBlock::ATTRIBUTE).expect("the constant is a valid name");
    let stored = view.xattr(directory, &name);
    stored.is_ok_and(|stored| PublicAccessBlock::parse(&stored).is_some_and(PublicAccessBlock::is_on))
}
