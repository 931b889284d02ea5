//! Decides whether the cluster has space for a write. A write that does not fit waits for as long as space is being freed.
//!
//! A waiting write counts as progress, so its client neither suspects the leader nor times out. It ends as soon as the node loses
//! its leadership or its quorum.

use std::time::Duration;

use quorumfs_proto::SessionId;
use quorumfs_proto::call::Mutation;
use quorumfs_proto::limits::QUEUE_BYTES_MAX;

use super::{WritePath, stored_chunks};

const CHECK_INTERVAL: Duration = Duration::from_millis(20);
const HOLDS_INTERVAL: Duration = Duration::from_millis(200);
/// The most data that a command may bring into the metadata reserve.
const RESERVE_DATA_BYTES_MAX: usize = 64 << 10;

/// The space that a command may use.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Grant {
    Nothing,
    FreeSpace,
    MetadataReserve,
}

impl WritePath {
    /// Like [`WritePath::gets_space`], but breaks a deadlock. A mount holds all newly deleted files while a creation or a rename is
    /// in flight, because the reply may refer to them. Such a command cannot wait for their space, so it uses the metadata reserve.
    pub(super) async fn grant(
        &self,
        mutation: &Mutation,
        reserved_bytes: u64,
        has_reserved: impl Fn() -> bool,
    ) -> Grant {
        let (session, command) = (mutation.request.session, &mutation.command);
        let is_in_the_way = async {
            let only_writes = command
                .written_ranges()
                .is_some_and(|written| !written.is_empty());
            if only_writes
                || reserved_bytes > 0
                || command.inline_bytes() > RESERVE_DATA_BYTES_MAX
                || !stored_chunks(mutation).is_empty()
            {
                return false;
            }
            let before = self.space.held_by(session);
            while self
                .space
                .held_by(session)
                .iter()
                .all(|inode| before.binary_search(inode).is_ok())
            {
                tokio::time::sleep(HOLDS_INTERVAL).await;
            }
            self.space.quorum_has_metadata_reserve()
        };
        tokio::select! {
            biased;
            fits = self.gets_space(session, reserved_bytes, has_reserved) => {
                if fits { Grant::FreeSpace } else { Grant::Nothing }
            }
            true = is_in_the_way => Grant::MetadataReserve,
        }
    }

    /// Returns `false` if a write of `session` that reserves `reserved_bytes` must fail with ENOSPC. `has_reserved` tells whether it
    /// fills an earlier reservation. A node that no longer leads returns `true`, and leaves the decision to its successor.
    pub(super) async fn gets_space(
        &self,
        session: SessionId,
        reserved_bytes: u64,
        has_reserved: impl Fn() -> bool,
    ) -> bool {
        let free_bytes = || {
            self.space.judge(|view, claims| {
                view.present
                    .forecast
                    .data_bytes
                    .saturating_sub(claims.reserved_bytes)
            })
        };
        let fits = || {
            if reserved_bytes == 0 {
                self.has_space(session, &has_reserved)
            } else {
                reserved_bytes <= self.space.cluster_bytes().1
            }
        };
        if fits() {
            return true;
        }
        // Background work never waits: it must not cause snapshots to be deleted, and space may return only after it has ended.
        if self.space.is_background(session) || reserved_bytes > self.space.cluster_bytes().0 {
            return false;
        }
        let mut waiter = self.space.demand.enter(reserved_bytes, free_bytes());
        while self.context.consensus.is_leader() && !fits() {
            if waiter.is_hopeless(free_bytes()) {
                return false;
            }
            self.waiting.advance();
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        true
    }

    /// Whether there is space for more data from `session`. Only holders of write leases may use the space reserved for write-back.
    fn has_space(&self, session: SessionId, has_reserved: impl Fn() -> bool) -> bool {
        let writers = self.leases.writers();
        if writers.contains(&session) {
            return self.space.quorum_keeps_free(0);
        }
        let reserved_bytes = writers.len() as u64 * QUEUE_BYTES_MAX;
        let keeps_reserve = writers.is_empty() || self.space.quorum_keeps_free(reserved_bytes);
        (keeps_reserve && self.space.quorum_has_space()) || has_reserved()
    }
}
