//! Looks up in the metadata what a command or a session claims of the space. Changes nothing.

use std::ops::Range;

use quorumfs_proto::limits::HELD_ASKED_MAX;
use quorumfs_proto::{Command, InodeNumber, Operation, SessionId};

use super::{QuorumSpace, SpaceMonitor};

impl SpaceMonitor {
    /// Whether `session` belongs to the leader's background work.
    pub fn is_background(&self, session: SessionId) -> bool {
        self.context
            .metadata
            .view()
            .is_ok_and(|view| view.only_makes_content(session))
    }

    /// Returns the first deleted files that are kept for `session`, in ascending order.
    pub fn held_by(&self, session: SessionId) -> Vec<InodeNumber> {
        let view = self.context.metadata.view().ok();
        view.and_then(|view| {
            view.unlinked_held_by(session, InodeNumber(0), HELD_ASKED_MAX)
                .ok()
        })
        .unwrap_or_default()
    }

    /// Returns the bytes that `command` reserves at least, assuming that all space of its files lies within the reserved ranges.
    pub fn newly_reserved_bytes(&self, command: &Command) -> u64 {
        let occupied = |inode| {
            Some(
                self.context
                    .metadata
                    .view()
                    .ok()?
                    .attributes(inode)
                    .ok()?
                    .allocated_bytes,
            )
        };
        let reserved = command.operations.iter().map(|operation| match operation {
            Operation::Allocate {
                inode,
                range,
                clears: false,
                ..
            } => range
                .length
                .saturating_sub(inode.number().and_then(occupied).unwrap_or(0)),
            _ => 0,
        });
        reserved.fold(0, u64::saturating_add)
    }

    /// Whether `command` is a reservation of `reserved_bytes` for which a quota has no room.
    pub fn exceeds_quota(&self, command: &Command, reserved_bytes: u64) -> bool {
        let Some(Operation::Allocate { inode, .. }) = command.operations.first() else {
            return false;
        };
        let quotas = inode
            .number()
            .and_then(|inode| self.context.metadata.view().ok()?.quotas(inode).ok());
        quotas.iter().flatten().any(|quota| {
            quota
                .limits
                .bytes
                .is_some_and(|limit| reserved_bytes > limit.saturating_sub(quota.used.bytes))
        })
    }

    /// Whether all `written` file ranges were reserved with `fallocate`, and the disks are not physically full.
    pub fn has_reserved(&self, written: &[(InodeNumber, Range<u64>)]) -> bool {
        let Ok(view) = self.context.metadata.view() else {
            return false;
        };
        let is_set_aside = |(inode, range): &(InodeNumber, Range<u64>)| {
            let found = view.is_reserved(*inode, range.clone());
            matches!(found, Ok(true))
        };
        !written.is_empty()
            && written.iter().all(is_set_aside)
            && self.quorum_space_now(0) != QuorumSpace::Full
    }
}
