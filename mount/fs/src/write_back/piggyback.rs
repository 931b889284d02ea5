//! Sends a creation or rename in the same command as the deferred data of the previous new file.
//!
//! In a directory that several mounts use, each change of a name waits first for the queue and then for its own command. Without
//! piggybacking, an application that writes one file after another would wait for two commands per file.
//!
//! Invariant: like every commit of the queue, the command never waits for another mount's queue. The leader drops the piggybacked
//! operation if it would have to wait, and the caller then sends it separately.
//!
//! On the wire, a `Create` or `Rename` is piggybacked if it is the first operation of a command and the second is a `DeferredWrite`.
//! The leader also drops it if it is subject to a quota. The outcome then lacks its result.

use std::sync::Arc;

use quorumfs_client::with_reserve;
use quorumfs_proto::{FsError, Operation, Outcome};

use super::WriteBack;
use crate::call_time::spawn_commit;
use crate::queue::{Entry, WriteBackQueue};
use crate::send::{Entries, Part};
use crate::{Cluster, OpenInode};

impl<C: Cluster> WriteBack<C> {
    /// Tries to commit the queue and `operation` together. `None` means that the operation had no effect. An error means that its
    /// outcome is unknown.
    pub(crate) async fn piggyback(
        self: &Arc<Self>,
        operation: &Operation,
    ) -> Result<Option<Outcome>, FsError> {
        if !operation.may_be_piggybacked() {
            return Ok(None);
        }
        let last = {
            let queue = &self.leases.lock().queue;
            self.carrier(queue).map(|_| queue.last())
        };
        let Some(last) = last else {
            return Ok(None);
        };
        let (write_back, operation) = (Arc::clone(self), operation.clone());
        let committed = spawn_commit(async move { write_back.commit_with_piggyback(operation).await });
        self.wait_for_commit(last, committed).await
    }

    /// Returns the file and the last pack of the only entry, if that entry holds the first data ever written to the file and this
    /// mount has a write lease on the file.
    fn carrier(&self, queue: &WriteBackQueue<OpenInode<C>>) -> Option<(OpenInode<C>, u64)> {
        let (_, Entry::Content { file, last, .. }) = queue.entries().front()? else {
            return None;
        };
        let may_carry = queue.entries().len() == 1
            && queue.appending().is_empty()
            && queue.sent() <= queue.decided()
            && file.state.lock().is_unwritten()
            && self.cluster.write_lease(file.inode).is_some();
        may_carry.then(|| (file.clone(), *last))
    }

    async fn commit_with_piggyback(&self, operation: Operation) -> Result<Option<Outcome>, FsError> {
        let turn = self.turn.try_lock().ok();
        let Some(_turn) = turn.filter(|turn| !turn.incident.is_open() && !self.is_stalled()) else {
            return Ok(None);
        };
        let ((file, last), through) = {
            let queue = &mut self.leases.lock().queue;
            let Some(carrier) = self.carrier(queue) else {
                return Ok(None);
            };
            if matches!(operation, Operation::Rename { .. }) {
                // The new name may be visible to other mounts.
                queue.expose_all();
            }
            (carrier, queue.last())
        };
        let Ok(lock) = file.commit_lock.try_lock() else {
            return Ok(None);
        };
        let packs = {
            let state = file.state.lock();
            let packs = state.buffer.next_batch(last);
            let is_whole = packs.last().is_some_and(|youngest| youngest.sequence == last);
            if !is_whole || state.held_append.is_some() || !packs.iter().all(|pack| pack.is_inline()) {
                return Ok(None);
            }
            packs
        };
        let first = Entries {
            operations: vec![operation],
            through,
        };
        let part = Part {
            node: &file,
            packs: &packs,
        };
        // Recalls wait for this command, because it holds the turn.
        let sent = with_reserve(self.sender.send_together(&[part], &first, &|_| {})).await;
        drop(lock);
        self.open.remove_if_idle(&file);
        match sent {
            Ok(mut outcome) => {
                // The other results belong to the write of the deferred data.
                outcome.results.truncate(1);
                Ok(outcome.has_piggyback().then_some(outcome))
            }
            Err(error) if error.is_undecided() => Err(self.note_sent(through, error)),
            // The data and the operation will be resent separately, to find out which of them was rejected.
            Err(_) => Ok(None),
        }
    }
}
