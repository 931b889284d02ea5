//! The part of a transaction that tracks deferred operations. The rules are in [`super::apply::deferred`].

use quorumfs_proto::lease::Tenure;
use quorumfs_proto::rules::xattrs::AclDigest;
use quorumfs_proto::{InodeNumber, Timestamp};

/// The arguments of [`quorumfs_proto::Operation::Deferred`], which apply to the next operation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deferred {
    pub(crate) at: Timestamp,
    pub(crate) inode: InodeNumber,
    pub(crate) other: Option<InodeNumber>,
    /// If the next operation creates an inode that inherits ACLs, the default ACL that its directory must
    /// have.
    pub(crate) default_acl: Option<AclDigest>,
}

/// The deferred operations of one command.
#[derive(Default)]
pub(crate) struct Deferral {
    /// Set from a marker until the end of the operation that follows it.
    pub(super) current: Option<Deferred>,
    was_used: bool,
    /// The current tenure of the session, once it has been read. Each deferred removal is compared with it.
    pub(super) tenure: Option<Tenure>,
}

impl Deferral {
    /// Marks the next operation as deferred.
    pub(super) fn begin(&mut self, deferred: Deferred) {
        self.current = Some(deferred);
        self.was_used = true;
    }

    /// Returns the marker of the operation that is being applied, if that was deferred.
    pub(crate) fn current(&self) -> Option<Deferred> {
        self.current
    }

    /// Ends the marked operation.
    pub(crate) fn end(&mut self) {
        self.current = None;
    }

    /// Whether applications have already seen the effect of an operation, so that inode quotas and reserved
    /// names must not reject it.
    pub(crate) fn was_used(&self) -> bool {
        self.was_used
    }
}
