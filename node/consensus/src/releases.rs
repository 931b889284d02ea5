//! Keeps nodes of releases before the previous one out of the cluster.
//!
//! A cluster reaches [`level::OLDEST`] with a mere quorum, so a member that has not been upgraded may meet a
//! log that it cannot read. Its requests look like those of the previous release, so it is asked.
//!
//! Invariants:
//! - No Raft request goes to a node that has not reported a sufficient level to this process.
//! - A node that is known to be outdated gets only that question, and its Raft requests are refused.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorumfs_proto::{NodeId, level, release};
use quorumfs_wire::HelloResponse;
use tonic::{Response, Status};
use tracing::warn;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Release {
    Supported,
    Outdated,
}

/// What the other nodes have reported about their releases.
#[derive(Debug, Default)]
pub struct Releases(Mutex<BTreeMap<NodeId, Release>>);

impl Releases {
    /// Awaits the `hello` of `node` for its feature level, unless that is known to suffice.
    ///
    /// # Errors
    /// If the node does not respond, or is outdated.
    pub(crate) async fn require_supported(
        &self,
        node: NodeId,
        hello: impl Future<Output = Result<Response<HelloResponse>, Status>>,
    ) -> Result<(), Status> {
        if self.0.lock().get(&node) == Some(&Release::Supported) {
            return Ok(());
        }
        let hello = hello.await;
        let hello = hello.inspect_err(|_| self.forget_outdated(node))?;
        let release = match hello.get_ref().feature_level {
            level::OLDEST.. => Release::Supported,
            _ => Release::Outdated,
        };
        if self.0.lock().insert(node, release) != Some(release) && release == Release::Outdated {
            warn!("{}", refusal(node));
        }
        self.refuse_outdated(node)
    }

    /// A node that has stopped may be getting its upgrade.
    fn forget_outdated(&self, node: NodeId) {
        self.0
            .lock()
            .retain(|known, release| *known != node || *release == Release::Supported);
    }

    /// Fails if `node` was outdated when it was last asked.
    pub fn refuse_outdated(&self, node: NodeId) -> Result<(), Status> {
        match self.0.lock().get(&node) {
            Some(Release::Outdated) => Err(Status::failed_precondition(refusal(node))),
            _ => Ok(()),
        }
    }
}

/// The message for and about an outdated `node`.
pub fn refusal(node: NodeId) -> String {
    release::refusal(format_args!("node {}", node.slot))
}
