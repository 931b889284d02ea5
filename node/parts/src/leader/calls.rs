//! What a leader does around a command or a query of a session: whose leases it recalls before, whom the answer waits for, and
//! which leases it grants.
//!
//! This module does not know streams, who may call, or metrics.

use std::sync::Arc;

use quorumfs_consensus::Observer as _;
use quorumfs_leases::shown::ShownInodes;
use quorumfs_leases::wanted::{Holding, WantedWrites, directory_of_query};
use quorumfs_metadata::level;
use quorumfs_proto::call::Mutation;
use quorumfs_proto::snapshot::SnapshotAction;
use quorumfs_proto::{
    Answer, ClientResponse, FileKind, InodeNumber, Name, Operation, Query, Refusal, SessionId,
};
use quorumfs_wire::{CallRequest, LeaseGrant};
use tracing::{debug, instrument};

use super::leases::{LeaseCall, Leases};
use super::names::NamesInUse;
use super::read::ReadPath;
use super::rewrite::Rewriter;
use super::snapshots::SnapshotKeeper;

/// See the module documentation.
pub struct LeaderCalls {
    /// The leases of all sessions.
    pub leases: Arc<Leases>,
    /// The names that commands in progress concern.
    pub names: NamesInUse,
    /// Commits commands.
    pub rewriter: Arc<Rewriter>,
    /// Answers queries.
    pub read_path: Arc<ReadPath>,
    /// Is told which snapshots are read.
    pub snapshots: Arc<SnapshotKeeper>,
}

/// A reply, and the leases that it grants.
pub type Granted = (ClientResponse, Option<LeaseGrant>);

impl LeaderCalls {
    /// Recalls all write leases when space runs out, while there is still room for what the mounts have: their programs have been told
    /// that it is written. Returns whether there is room for more.
    fn watch_space(&self) -> bool {
        let has_room = self.read_path.space.quorum_has_room_for_journals();
        if !has_room {
            self.leases.recall_all_writes();
        }
        has_room
    }

    /// Extends the leases of the sender of `call`.
    pub fn renew(&self, call: &LeaseCall) -> LeaseGrant {
        // Others may have filled the disks.
        self.watch_space();
        self.grant(call, &ShownInodes::These(Vec::new()), 0, &[])
    }

    /// Returns what the sender of `request` may hold back from now on.
    pub fn holding(&self, request: &CallRequest) -> Holding {
        let placement = &self.read_path.placement;
        if !self.watch_space() {
            return Holding::Nothing;
        }
        match (request.holds_names, request.holds_changes) {
            (true, _) if placement.feature_level() < level::LOCKS => Holding::Nothing,
            (true, true) if placement.feature_level() < level::JOURNALS => Holding::Names,
            (true, true) => Holding::AllChanges,
            (true, false) => Holding::NewFiles,
            (false, _) => Holding::Nothing,
        }
    }

    /// Decides a mutation; returns when others cannot see the state before it any more.
    #[instrument(target = "requests", level = "debug", name = "request", skip_all, fields(id = %mutation.request))]
    pub async fn mutate(&self, mutation: Mutation, call: Option<LeaseCall>, holding: Holding) -> Granted {
        let (command, leases) = (&mutation.command, &self.leases);
        debug!(target: "requests", "arrived: {command}");
        let operations = &command.operations;
        if let [Operation::Snapshot(SnapshotAction::Create(..))] = operations[..] {
            leases.have_all_commit().await;
        }
        let sets_quota = |operation: &Operation| matches!(operation, Operation::SetQuota { .. });
        let (session, named) = match operations.iter().any(sets_quota) {
            // Nobody holds anything back when a quota begins to count, not even the sender.
            true => (SessionId(0), ShownInodes::Any),
            false => (mutation.request.session, ShownInodes::by_refusal(command)),
        };
        let (moves, held_back) = (command.finds_directories(), command.held_back_inodes());
        // Who moves a directory waits for what is held back in it, which therefore waits for no name.
        let _used = match held_back.is_empty() {
            true => Some(self.names.take(names_of(operations), moves).await),
            false => None,
        };
        let comes_first = !held_back.is_empty() && leases.comes_first(session);
        let moved = moves.then_some(|| self.moved_directories(operations));
        let _needed = match comes_first {
            true => None,
            false => Some(leases.admit(session, &named, moved).await),
        };
        let wanted = WantedWrites::by(command, holding);
        debug!(target: "requests", "proposed: no other session holds back what it needs");
        let reply = self.rewriter.mutate(mutation).await;
        let (shown, as_of) = match &reply {
            ClientResponse::Outcome(Ok(outcome)) => (ShownInodes::by_outcome(outcome), outcome.index),
            // A refusal shows a state up to now.
            ClientResponse::Outcome(Err(_)) => (named, self.read_path.metadata.position().index),
            _ => {
                debug!(target: "requests", ?reply, "not decided");
                return (reply, None);
            }
        };
        // What only its sender knows waits for nobody, so that the changes after it are committed in time.
        if !(comes_first && shown.are_among(&held_back)) {
            leases.settle(session, &shown, as_of).await;
        }
        debug!(target: "requests", "answered: no other session knows the state before it");
        let written = match &reply {
            ClientResponse::Outcome(Ok(outcome)) => self.without_quotas(wanted.inodes(outcome), holding),
            _ => Vec::new(),
        };
        let grant = call.map(|call| self.grant(&call, &shown, as_of, &written));
        (reply, grant)
    }

    /// Answers a query, after other sessions have committed what they held back of the answer.
    ///
    /// # Errors
    /// [`Refusal`] if this node cannot be confirmed as leader.
    pub async fn query(
        &self,
        session: SessionId,
        query: &Query,
        call: Option<LeaseCall>,
        holding: Holding,
    ) -> Result<Granted, Refusal> {
        self.snapshots.note_read(query);
        let mut _needed = None;
        let (answer, as_of, shown) = loop {
            let (answer, as_of, shown) = self.read_path.query(query).await?;
            match self.leases.recall_writes(session, &shown, as_of).await {
                None => break (answer, as_of, shown),
                needed => _needed = needed,
            }
        };
        self.leases.settle(session, &shown, as_of).await;
        if let (Query::Locks { inode }, Ok(Answer::Locks(file))) = (query, &answer)
            && let Some(decider) = file.decider.filter(|_| !file.queue.is_empty())
        {
            // Whoever asks waits for it, so it has not heard, or not answered yet.
            self.leases.locks_changed(&[(decider, *inode)]);
        }
        let written = self.without_quotas(Vec::from_iter(directory_of_query(query, holding)), holding);
        let grant = call.map(|call| self.grant(&call, &shown, as_of, &written));
        Ok((ClientResponse::Answer(answer), grant))
    }

    fn grant(
        &self,
        call: &LeaseCall,
        shown: &ShownInodes,
        as_of: u64,
        written: &[InodeNumber],
    ) -> LeaseGrant {
        let level = self.read_path.placement.feature_level();
        self.leases.grant(call, shown, as_of, written, level)
    }

    /// Returns those of `inodes` on which a session may hold changes back: the others have quotas that the cluster must check
    /// first. It cannot check the number of files after programs have seen them, nor, for a rename, whether quotas are crossed.
    fn without_quotas(&self, mut inodes: Vec<InodeNumber>, holding: Holding) -> Vec<InodeNumber> {
        if inodes.is_empty() {
            return inodes;
        }
        let view = match self.read_path.metadata.view() {
            Ok(view) if view.has_quotas() => view,
            // After damage the node must stop.
            _ => return inodes,
        };
        inodes.retain(|inode| {
            let quotas = view.quotas(*inode).unwrap_or_default();
            match holding {
                Holding::Names | Holding::AllChanges => quotas.is_empty(),
                _ => quotas.iter().all(|quota| quota.limits.inodes.is_none()),
            }
        });
        inodes
    }

    /// Returns the directories that `operations` move, replace or remove. Those in a removed tree are not known.
    fn moved_directories(&self, operations: &[Operation]) -> ShownInodes {
        let mut moved = Vec::new();
        // After damage the node must stop, and changes nothing more.
        if let Ok(view) = self.read_path.metadata.view() {
            for operation in operations {
                let signature = operation.signature();
                let names = signature.names().filter(|_| signature.moves_directories);
                let found = names.filter_map(|(parent, name, _)| view.lookup(parent.number()?, name).ok());
                for directory in found.filter(|found| found.kind == FileKind::Directory) {
                    if matches!(operation, Operation::Remove { .. }) && directory.links > 2 {
                        return ShownInodes::Any;
                    }
                    moved.push(directory.inode);
                }
            }
        }
        ShownInodes::These(moved)
    }
}

/// Returns the names that `operations` may change in directories that exist.
fn names_of(operations: &[Operation]) -> Vec<(InodeNumber, Name)> {
    let names = operations
        .iter()
        .flat_map(|operation| operation.signature().names());
    names
        .filter_map(|(parent, name, _)| Some((parent.number()?, name.clone())))
        .collect()
}
