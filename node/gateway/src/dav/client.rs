//! Tells WebDAV clients apart. They all share their node's session, but a share link survives the steps of a
//! save only if one client takes them all, on whichever nodes.

use axum::http::header::USER_AGENT;
use quorumfs_proto::{Sha256, codec, level};

use super::Call;

impl Call {
    /// Returns a number that stands for the request's credential and program, once all nodes accept one. The
    /// horizon tells tokens with the same rights apart.
    pub(super) fn client(&self) -> Option<u64> {
        let caller = &self.access.caller;
        if (caller.service.node.feature_level)() < level::LINKED_NAMES {
            return None;
        }
        let rights = &caller.rights;
        let program = self.headers.get(USER_AGENT).map(|value| value.as_bytes());
        let facts = (&rights.home[..], rights.owner, rights.horizon, program);
        let digest = Sha256::of(&codec::encode(&facts));
        digest.0.first_chunk().copied().map(u64::from_be_bytes)
    }
}
