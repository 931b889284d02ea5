//! Checks whether this node holds every chunk that a given voter set would assign to it. The leader requires this check before it
//! promotes or removes a node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorumfs_proto::{ChunkId, NodeId};

use crate::disks::Disks;
use crate::replication::placement::Layout;
use quorumfs_metadata::{Failure, MetadataStore};

/// With this many missing chunks, the node is reported as incomplete without waiting.
pub const LACKING_CHUNKS_MAX: usize = 4096;
/// Maximum wait for missing chunks, which are usually in transit from the leader.
const PATIENCE_MS: u64 = 4_000;
/// Interval between checks while waiting.
const POLL_INTERVAL_MS: u64 = 100;

/// The result of a completeness check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Completeness {
    /// The log index of the metadata that was examined.
    pub through_index: u64,
    /// Number of referenced chunks that have not arrived, up to `LACKING_CHUNKS_MAX`. Set to 1 if the number is unknown, if this
    /// node is not in the voter set, or if flushing the chunk store failed.
    pub missing: u64,
}

/// The parameters of a completeness check.
#[derive(Clone, Debug)]
pub struct CompletenessQuery {
    /// The placement of chunks.
    pub layout: Layout,
    /// This node.
    pub own: NodeId,
    /// The check covers references at least up to this log index.
    pub through_index: u64,
}

/// Finds the referenced chunks that the layout assigns to this node and that are missing, and waits briefly for them. Under steady
/// load some chunk is always in transit, so the check covers only the chunks referenced up to a fixed log index.
///
/// `lacking` behaves like [`crate::replication::recovery::Recovery::lacking`], returning at most [`LACKING_CHUNKS_MAX`] chunks. While
/// it returns `None`, the node counts as incomplete.
///
/// # Errors
/// Fails if the metadata cannot be read.
pub async fn completeness(
    metadata: Arc<MetadataStore>,
    content: Arc<Disks>,
    lacking: impl Fn(&Layout, u64) -> Option<BTreeSet<ChunkId>>,
    asked: CompletenessQuery,
) -> Result<Completeness, Failure> {
    let CompletenessQuery {
        layout,
        own,
        through_index,
    } = asked;
    let incomplete = |through_index| Completeness {
        through_index,
        missing: 1,
    };
    if !layout.nodes().contains(&own) {
        // A node outside the voter set lacks nothing, but must not be counted as a complete voter.
        return Ok(incomplete(metadata.position().index));
    }
    let deadline = Instant::now() + Duration::from_millis(PATIENCE_MS);
    while metadata.position().index < through_index {
        if Instant::now() >= deadline {
            // The metadata has not reached `through_index`, so this node cannot tell whether chunks are missing.
            return Ok(incomplete(metadata.position().index));
        }
        tokio::time::sleep(Duration::from_millis(POLL_INTERVAL_MS)).await;
    }
    // Only the chunks referenced so far are required.
    let through_index = metadata.position().index;
    let mut missing = loop {
        match lacking(&layout, through_index) {
            Some(missing) => break missing,
            None if Instant::now() >= deadline => return Ok(incomplete(through_index)),
            None => tokio::time::sleep(Duration::from_millis(POLL_INTERVAL_MS)).await,
        }
    };
    let deadline = Instant::now() + Duration::from_millis(PATIENCE_MS);
    while !missing.is_empty() && missing.len() < LACKING_CHUNKS_MAX && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(POLL_INTERVAL_MS)).await;
        let view = metadata.view()?;
        let mut still = BTreeSet::new();
        for id in missing {
            if !content.holds(id) && view.chunk(id)?.is_some() {
                still.insert(id);
            }
        }
        missing = still;
    }
    let synced = quorumfs_runtime::blocking(move || content.sync()).await;
    if !matches!(synced, Ok(Ok(()))) {
        // The chunks might not be durable. The failed flush also stops the node.
        return Ok(incomplete(through_index));
    }
    Ok(Completeness {
        through_index,
        missing: missing.len() as u64,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorumfs_content::{ContentOptions, ContentStore};
    use quorumfs_metadata::MetadataOptions;

    #[tokio::test]
    async fn who_should_hold_nothing_is_not_whole() {
        let directory = tempfile::tempdir().expect("a folder");
        let path = directory.path().join("metadata.redb");
        let metadata = MetadataStore::open(&path, MetadataOptions::default()).expect("metadata");
        let opened = ContentStore::open(&directory.path().join("content"), ContentOptions::default());
        let (metadata, content) = (Arc::new(metadata), Disks::single(opened.expect("content").0));
        let node = |incarnation| NodeId { slot: 1, incarnation };
        let missing = async |own| {
            let asked = CompletenessQuery {
                layout: Layout::new([node(7)].into(), 3),
                own,
                through_index: 0,
            };
            let lacking = |_: &Layout, _| Some(BTreeSet::new());
            let found = completeness(metadata.clone(), content.clone(), lacking, asked).await;
            found.expect("it is known").missing
        };
        assert_eq!(missing(node(7)).await, 0, "nothing is named");
        assert_ne!(missing(node(8)).await, 0, "another incarnation was asked");
    }

    #[tokio::test]
    async fn who_does_not_know_what_it_lacks_is_not_whole() {
        let directory = tempfile::tempdir().expect("a folder");
        let path = directory.path().join("metadata.redb");
        let metadata = MetadataStore::open(&path, MetadataOptions::default()).expect("metadata");
        let opened = ContentStore::open(&directory.path().join("content"), ContentOptions::default());
        let (metadata, content) = (Arc::new(metadata), Disks::single(opened.expect("content").0));
        let own = NodeId {
            slot: 1,
            incarnation: 7,
        };
        let asked = CompletenessQuery {
            layout: Layout::new([own].into(), 3),
            own,
            through_index: 0,
        };
        let found = completeness(metadata, content, |_, _| None, asked).await;
        assert_ne!(found.expect("it is known").missing, 0);
    }
}
