//! The rights of this client's mount token, as the nodes report them.
//!
//! The nodes enforce these rights. The client knows them only so that it does not acknowledge a change that
//! they would reject.

use quorumfs_proto::scope::{Owner, Scope};
use quorumfs_proto::{InodeNumber, Timestamp};
use quorumfs_wire::MountGrant;

/// Nothing is deferred during this many seconds before the token expires, so that the write-back queue is
/// empty by then, even after a leader change.
const LAST_SECONDS: i64 = 60;

/// The rights of a mount token. They never change.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grant {
    pub(crate) scope: Scope,
    expires_unix_s: Option<i64>,
}

impl Grant {
    /// Converts and logs a node's report.
    pub(crate) fn learn(grant: &MountGrant) -> Grant {
        let owner = grant.owner.map(|owner| Owner {
            uid: owner.uid,
            gid: owner.gid,
        });
        tracing::info!(
            name = grant.name,
            directory = grant.directory,
            read_only = grant.read_only,
            owner = owner.map(tracing::field::display),
            expires_unix_s = grant.expires_unix_s,
            "the cluster accepted the mount token"
        );
        Grant {
            scope: Scope {
                root: InodeNumber(grant.root),
                is_read_only: grant.read_only,
                owner,
            },
            expires_unix_s: grant.expires_unix_s,
        }
    }

    /// Whether the token may expire before a change that is deferred at `now` has been committed.
    pub(crate) fn is_about_to_expire(&self, now: Timestamp) -> bool {
        self.expires_unix_s
            .is_some_and(|at| at.saturating_sub(now.seconds) <= LAST_SECONDS)
    }
}
