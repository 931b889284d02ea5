//! Runs a session's commands and queries under the lease protocol. The leader recalls conflicting write
//! leases first, delays the response until no other session can serve stale data, and then grants new leases.
//!
//! A call that its mount token does not permit neither recalls nor gets a lease.
//!
//! Streams, authentication and metrics belong to the API layer.
//!
//! A listing of S3 keys recalls the write leases on the directories that it reads and the objects that it
//! returns. One command requires the directory of a multipart upload, removes it and names the object; if a
//! later command would not fit its quota, the leader frees the parts first.

mod extras;
mod prefetch;
mod report;

use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use quorumfs_consensus::Observer as _;
use quorumfs_leases::shown::ShownInodes;
use quorumfs_leases::wanted::{Holding, WantedWrites};
use quorumfs_metadata::{Failure, LogBody, TokenId, View};
use quorumfs_node_cluster::replication::Context;
use quorumfs_proto::call::Mutation;
use quorumfs_proto::command::Condition;
use quorumfs_proto::durability::WriteBackSettings;
use quorumfs_proto::journal::Attribution;
use quorumfs_proto::lease::Allowance;
use quorumfs_proto::limits::COMMAND_OPERATIONS_MAX;
use quorumfs_proto::lock::FileLocks;
use quorumfs_proto::query::{FILES_ASKED_MAX, FileUser};
use quorumfs_proto::snapshot::{SnapshotAction, UnfinishedMount};
use quorumfs_proto::{
    ClientResponse, Command, FsError, InodeNumber, Name, Operation, OperationResult, Query, Refusal, Reply,
    SessionId,
};
use quorumfs_wire::{CallRequest, LeaseGrant};
use tracing::{debug, info, instrument, warn};

use super::footprint;
use super::leases::{LeaseCall, Leases, WriteOffer};
use super::names::NamesInUse;
use super::read::ReadPath;
use super::reclaiming::Rounds;
use super::rewrite::Rewriter;
use super::sessions::SessionTracker;
use super::snapshots::SnapshotKeeper;
use super::space_advice::space_advice;
use super::write::WritePath;
use crate::call_stream::Occasion;

/// Maximum number of rounds that free removed trees for one command. The largest multipart upload takes 13.
const REGAINING_ROUNDS_MAX: usize = 16;

/// Executes commands and queries on the leader. [`crate::eviction`] and [`crate::mounts`] work with the same
/// components.
#[derive(quorumfs_macros::ThreadSafe)]
pub struct LeaderCalls {
    /// The log, the stores and the other members.
    pub context: Arc<Context>,
    /// Tracks which clients are alive.
    pub sessions: Arc<SessionTracker>,
    /// The leases of all sessions.
    pub leases: Arc<Leases>,
    /// Locks on the names that running commands use.
    pub names: NamesInUse,
    /// Commits commands, compacting extents first if necessary.
    pub rewriter: Arc<Rewriter>,
    /// Commits all other changes.
    pub write_path: Arc<WritePath>,
    /// Executes queries.
    pub read_path: Arc<ReadPath>,
    /// Tracks which snapshots are being read.
    pub snapshots: Arc<SnapshotKeeper>,
}

/// A reply, and the leases that it grants.
pub type Granted = (ClientResponse, Option<LeaseGrant>);

impl LeaderCalls {
    /// Initializes the lease table for the current term. The nodes' own sessions never take leases and are
    /// left out, so that calls do not wait for the session of a failed leader.
    ///
    /// # Errors
    /// [`Refusal`] if this node cannot be confirmed as leader.
    #[quorumfs_macros::compiled_once]
    pub async fn enter_term(&self) -> Result<(), Refusal> {
        let term = self.context.consensus.term();
        if self.leases.has_entered(term) {
            return Ok(());
        }
        // The barrier ensures that the view includes sessions opened just before the previous leader failed.
        self.read_path.barrier().await?;
        self.leases
            .enter(term, &self.context.view())
            .map_err(Refusal::unavailable)
    }

    /// Extends the leases of the sender of `call`.
    pub fn renew(&self, call: &LeaseCall) -> LeaseGrant {
        self.leases.grant(call, &ShownInodes::These(Vec::new()), 0, None)
    }

    /// Returns which changes the sender of `request` may defer. When space runs low, this recalls all write
    /// leases while the changes already acknowledged to applications still fit.
    fn holding(&self, view: &View, session: SessionId, request: &CallRequest) -> Holding {
        if !self.read_path.space.has_space_for_write_back(0) {
            self.leases.recall_all_writes();
            return Holding::Nothing;
        }
        let predicts = || {
            view.team_mount(session)
                .is_ok_and(|team| team.is_none_or(|team| team.predicts))
        };
        // The remaining space of a quota is unknown while its usage is being counted.
        if !request.takes_write_leases || view.counts_for_quotas() || !predicts() {
            Holding::Nothing
        } else if !request.holds_changes {
            Holding::NewFiles
        } else if view.write_back().is_ok_and(|settings| settings.defers_appends) {
            Holding::Appends
        } else {
            Holding::AllChanges
        }
    }

    /// Commits a mutation. Returns once no other session can observe the previous state.
    ///
    /// # Errors
    /// [`Refusal`] if the metadata cannot be read.
    #[instrument(target = "requests", level = "debug", name = "request", skip_all, fields(id = %mutation.request))]
    #[quorumfs_macros::compiled_once]
    pub async fn mutate(
        &self,
        mut mutation: Mutation,
        by: &Attribution,
        token: Option<TokenId>,
        call: Option<LeaseCall>,
        request: &CallRequest,
    ) -> Result<Granted, Refusal> {
        let leases = &self.leases;
        let session = mutation.request.session;
        debug!(target: "requests", "arrived: {}", mutation.command);
        let checked = Failure::split(check_sender(&self.context.view(), token, &mutation));
        if let Err(error) = checked.map_err(Refusal::unavailable)? {
            let reply = self.write_path.reject(mutation.request, error).await;
            // A retry gets the outcome of its first execution, whose recalls may still be open.
            if let ClientResponse::Outcome(Ok(outcome)) = &reply {
                for shown in [
                    ShownInodes::by_outcome(outcome),
                    ShownInodes::These(mutation.command.changed_locks()),
                ] {
                    leases.settle(session, &shown, outcome.index).await;
                }
            }
            return Ok((reply, None));
        }
        let command = &mutation.command;
        let unfinished = match &command.operations[..] {
            [Operation::AdministerSnapshots(SnapshotAction::Create(name, _))] => {
                self.commit_for_snapshot(name).await?
            }
            [Operation::Snapshot(SnapshotAction::Create(name, _))] => {
                // `mkdir` cannot report them.
                self.commit_for_snapshot(name).await?;
                Vec::new()
            }
            _ => Vec::new(),
        };
        if let Some(source) = command.restore_source() {
            self.snapshots.note_restore(source);
        }
        let names = names_of(command);
        leases.note_use(session, names.iter().map(|(directory, _)| *directory));
        let is_deferred = !command.deferred_inodes().is_empty();
        // A command that holds name locks waits for deferred changes, so deferred changes skip those locks;
        // otherwise the two would deadlock.
        let _used = if is_deferred {
            None
        } else {
            Some(self.names.take(names, command.finds_by_name()).await)
        };
        let _needed = leases
            .admit(session, || self.concerned_by(session, command))
            .await;
        let reserved_bytes = footprint::reserved_bytes(command);
        let needs_reserve =
            reserved_bytes > 0 && !self.read_path.space.has_space_for_write_back(reserved_bytes);
        let trees = || footprint::trees_with_outdated_allowances(&self.context.view(), command);
        let all_needed = if needs_reserve || !trees().is_empty() {
            let needed = || {
                if needs_reserve {
                    return ShownInodes::Any;
                }
                let trees = trees();
                let view = self.context.view();
                leases.needed_for_trees(&[], |holder| {
                    footprint::is_confined_outside(&view, holder, trees.iter().copied())
                })
            };
            Some(leases.admit(SessionId(0), needed).await)
        } else {
            None
        };
        let (quotas, growth) = footprint::growth_below_quotas(&self.context.view(), command);
        let claim = (!quotas.is_empty()).then(|| leases.claim(quotas.clone(), growth));
        let spaces = || footprint::spaces(&self.context.view(), &quotas);
        if growth != Allowance::default() {
            self.regain_quota(&quotas, growth).await;
            leases.wait_until_covered(spaces).await;
        }

        let late = leases.begin_late_removal(&self.context.view(), session, command);
        let mut late = late.map_err(Refusal::unavailable)?;
        let named = ShownInodes::by_refusal(command);
        let locks = command.changed_locks();
        let holding = self.holding(&self.context.view(), session, request);
        let wanted = self.record_wanted_writes(session, &mut mutation.command, holding);
        debug!(target: "requests", "proposed: no other session has conflicting deferred changes");
        let mut work = leases.begin_work(session);
        let user = OptionFuture::from(late.as_mut().map(|late| Box::pin(late.user(&self.sessions))));
        let mut reply = if user.await.flatten().is_some() {
            info!(%session, "rejected a late removal, because another mount uses the file or does not respond");
            Box::pin(self.write_path.reject(mutation.request, FsError::Stale)).await
        } else {
            self.rewriter.mutate(mutation, by).await
        };
        work.has_succeeded = matches!(reply, ClientResponse::Outcome(Ok(_)));
        drop((claim, all_needed, late));
        if !quotas.is_empty() {
            leases.recall_uncovered(spaces);
        }

        let (shown, as_of) = match &reply {
            ClientResponse::Outcome(Ok(outcome)) => (ShownInodes::by_outcome(outcome), outcome.index),
            // An error carries no log index, so assume that it reflects the current state.
            ClientResponse::Outcome(Err(_)) => (named, self.context.metadata.position().index),
            _ => {
                debug!(target: "requests", ?reply, "not decided");
                return Ok((reply, None));
            }
        };
        leases.settle(session, &shown, as_of).await;
        if !locks.is_empty() {
            leases.settle(session, &ShownInodes::These(locks), as_of).await;
        }
        debug!(target: "requests", "answered: no other session caches the previous state");
        // A rejected command may name inodes that do not exist yet, and that will be created outside the
        // token's directory.
        let shown = if token.is_some() && !work.has_succeeded {
            ShownInodes::Any
        } else {
            shown
        };
        if let ClientResponse::Outcome(Ok(outcome)) = &mut reply
            && !unfinished.is_empty()
        {
            outcome.results.insert(0, OperationResult::Unfinished(unfinished));
        }
        let offer = match wanted {
            Some(wanted) if work.has_succeeded => self.offer(session, &wanted, Some(as_of), holding),
            _ => None,
        };
        Ok((reply, call.map(|call| leases.grant(&call, &shown, as_of, offer))))
    }

    /// Has the mounts commit before a snapshot, and returns the confined ones that did not finish in time. A
    /// modified client can feign progress forever, and looks just like a slow one, so such a mount is neither
    /// awaited nor evicted.
    pub(crate) async fn commit_for_snapshot(&self, snapshot: &Name) -> Result<Vec<UnfinishedMount>, Refusal> {
        let settings = self.context.view().write_back().map_err(Refusal::unavailable)?;
        // Long enough to outlast a silent holder that the mount waits for. Callers allow for the longest
        // eviction time.
        let confined_s = (2 * settings.eviction_s).min(*WriteBackSettings::EVICTION_S.end());
        let patience = |session| {
            let view = self.context.view();
            if view.session_token(session).is_some() {
                Duration::from_secs(confined_s.into())
            } else {
                Duration::MAX
            }
        };
        let sessions = self.leases.have_all_commit(Occasion::Commit, patience).await;
        let view = self.context.view();
        let mut unfinished = Vec::new();
        for session in sessions {
            if let Some(token) = view.session_token(session).and_then(|id| view.mount_token(id)) {
                warn!(%snapshot, %session, token = token.name, "the snapshot lacks changes that a mount has yet to commit");
                unfinished.push(UnfinishedMount {
                    token: token.name.clone(),
                    directories: footprint::ancestors(&view, token.scope.root),
                });
            }
        }
        unfinished.sort();
        unfinished.dedup();
        Ok(unfinished)
    }

    /// Returns the inodes that `command` reads or writes in the current state.
    fn concerned_by(&self, session: SessionId, command: &Command) -> ShownInodes {
        // The fallback is harmless: a node with corrupt metadata stops and applies nothing more.
        let view = self.context.view();
        let (inodes, trees) = footprint::concerned_inodes(&view, command);
        if trees.is_empty() {
            return ShownInodes::These(inodes);
        }
        self.leases.needed_for_trees(&inodes, |holder| {
            holder == session
                || footprint::is_confined_outside(&view, holder, trees.iter().map(|tree| tree.inode))
        })
    }

    /// Frees removed trees while `growth` does not fit `quotas`. Their files count until then, so a multipart
    /// upload that has just been completed counts twice.
    async fn regain_quota(&self, quotas: &[InodeNumber], growth: Allowance) {
        let may_help = |view: View| {
            footprint::spaces(&view, quotas)
                .iter()
                .any(|space| !space.left.covers(growth))
                && matches!(view.is_removing_tree(), Ok(true))
        };
        let step = LogBody::Reclaim {
            work_max: quorumfs_metadata::RECLAIM_WORK_MAX,
        };
        let mut rounds = Rounds::default();
        for _ in 0..REGAINING_ROUNDS_MAX {
            if !may_help(self.context.view())
                || self.read_path.space.is_history_full()
                || Box::pin(rounds.commit(&self.context, &step)).await.is_err()
            {
                break;
            }
        }
    }

    /// Returns the write leases that `session` should get with `command`, if any, and makes the command
    /// record the new ones.
    fn record_wanted_writes(
        &self,
        session: SessionId,
        command: &mut Command,
        holding: Holding,
    ) -> Option<WantedWrites> {
        let mut wanted = WantedWrites::by(command, holding);
        if holding == Holding::NewFiles {
            // Below a tight quota, a mount can buffer writes only within the allowance of a lease.
            let view = self.context.view();
            wanted.files = WantedWrites::by(command, Holding::AllChanges).files;
            wanted.files.retain(|file| !report::quota_of(&view, *file).1);
        }
        let inodes = self.select_writes(session, &mut wanted);
        let new_kinds = wanted.new_kinds();
        if (!new_kinds.is_empty() || !inodes.is_empty()) && command.operations.len() < COMMAND_OPERATIONS_MAX
        {
            command
                .operations
                .push(Operation::RecordWriteLeases { inodes, new_kinds });
        }
        (wanted != WantedWrites::default()).then_some(wanted)
    }

    /// Removes from `wanted` the leases that `session` cannot get. Returns the remaining inodes that the log
    /// has not recorded yet.
    fn select_writes(&self, session: SessionId, wanted: &mut WantedWrites) -> Vec<InodeNumber> {
        let view = self.context.view();
        if let Some(token) = view.session_token(session) {
            // The mount would acknowledge changes that `apply` rejects.
            wanted
                .files
                .retain(|file| !view.is_shared(token, *file).unwrap_or(false));
        }
        self.leases.select_writes(session, wanted)
    }

    /// Builds the offer of write leases: the `wanted` ones that `session` already holds, plus those recorded
    /// by the log entry at `recorded_at`.
    fn offer(
        &self,
        session: SessionId,
        wanted: &WantedWrites,
        recorded_at: Option<u64>,
        holding: Holding,
    ) -> Option<WriteOffer> {
        let view = Some(self.context.view()).filter(|view| !view.counts_for_quotas())?;
        // Read from the state, because a repeated command gets the outcome of its first execution and records
        // nothing.
        let recorded = match recorded_at {
            Some(index) => view.write_leases_at(session, index).ok()?,
            None => Vec::new(),
        };
        let held = wanted.existing().filter(|inode| !recorded.contains(inode));
        let inodes = held.map(|inode| (inode, None));
        let inodes = inodes.chain(recorded.iter().map(|inode| (*inode, recorded_at)));
        // A directory above them may have left the token's tree since the command, and `apply` would reject
        // their deferred changes.
        let token = view.session_token(session);
        let is_inside = |inode| token.is_none_or(|token| view.is_in_scope(token, inode).unwrap_or(false));
        let inodes = inodes.filter(|(inode, _)| is_inside(*inode));
        Some(WriteOffer {
            inodes: Vec::from_iter(
                inodes.map(|(inode, at)| (inode, at, footprint::quota_spaces_of(&view, inode))),
            ),
            as_of: view.index(),
            evictions: view.tenure(session).ok()?.evictions,
            defers_appends: holding == Holding::Appends,
            settings: view.settings().ok()?,
            level: view.feature_level(),
            team: view.team_mount(session).ok()?.map(|team| team.gid),
        })
    }

    /// Executes a query, after other sessions have committed any deferred changes that affect the result.
    ///
    /// # Errors
    /// [`Refusal`] if this node cannot be confirmed as leader.
    #[quorumfs_macros::compiled_once]
    pub async fn query(
        &self,
        session: SessionId,
        query: &Query,
        token: Option<TokenId>,
        call: Option<LeaseCall>,
        request: &CallRequest,
    ) -> Result<Granted, Refusal> {
        match self
            .query_under_leases(session, query, token, call, request)
            .await?
        {
            (ClientResponse::Reply(answer), Some(mut grant)) if grant.covers => {
                let answer = self.add_extras(query, token, answer, &mut grant).await?;
                Ok((ClientResponse::Reply(answer), Some(grant)))
            }
            granted => Ok(granted),
        }
    }

    async fn file_user(&self, asker: SessionId, files: &[InodeNumber]) -> Result<Option<FileUser>, Refusal> {
        self.read_path.barrier().await?;
        let mut files = files.to_vec();
        files.retain(|file| !file.is_past() && self.context.view().attributes(*file).is_ok());
        let inquiry = self.leases.begin_inquiry(&self.context.view(), asker, files);
        let mut inquiry = inquiry.map_err(Refusal::unavailable)?;
        let Some((session, file)) = inquiry.user(&self.sessions).await else {
            return Ok(None);
        };
        let record = self
            .context
            .view()
            .session(session)
            .map_err(Refusal::unavailable)?;
        let location = record.map_or_default(|record| record.client.location());
        Ok(Some(FileUser {
            session,
            location,
            file,
        }))
    }

    async fn query_under_leases(
        &self,
        session: SessionId,
        query: &Query,
        token: Option<TokenId>,
        mut call: Option<LeaseCall>,
        request: &CallRequest,
    ) -> Result<Granted, Refusal> {
        if matches!(query, Query::SpaceAdvice) && token.is_none() {
            let advice = space_advice(&self.snapshots, &self.context.metadata);
            return Ok((ClientResponse::Reply(Ok(Reply::SpaceAdvice(advice))), None));
        }
        if token.is_none() {
            self.snapshots.note_read(query);
        }
        match query {
            Query::Prefetch(prefetches) => {
                return Box::pin(self.prefetch(session, prefetches, token, call, request)).await;
            }
            Query::FileUser(files) if token.is_none() && files.len() <= FILES_ASKED_MAX => {
                let user = Box::pin(self.file_user(session, files)).await?;
                return Ok((ClientResponse::Reply(Ok(Reply::FileUser(user))), None));
            }
            // Nobody caches a page, and a reader of the journal must not wait for any mount.
            Query::Journal(_) => {
                self.read_path.barrier().await?;
                let (answer, ..) = self.read_path.query(query, token).await?;
                return Ok((ClientResponse::Reply(answer), None));
            }
            Query::Attributes { inode } => self.leases.wait_for_late_removal(*inode).await,
            Query::ReadDirectory { inode, .. } if call.is_some() => {
                let view = self.context.view();
                if token.is_none_or(|token| view.check_query(token, query).is_ok()) {
                    self.leases.grant_names(session, *inode, view.index());
                }
            }
            Query::Identify { .. } => Box::pin(self.recall_reachable(session, token)).await,
            _ => {}
        }
        let mut _needed = None;
        let mut is_leased = self.leases.revealed_through() <= self.context.view().index()
            && call.as_mut().is_some_and(|call| call.skip_confirmation(request));
        let (mut answer, as_of, mut shown) = loop {
            // A retry always waits for the barrier, so that it sees the changes that the query was waiting
            // for.
            if !std::mem::take(&mut is_leased) {
                self.read_path.barrier().await?;
            }
            let (mut answer, as_of, shown) = self.read_path.query(query, token).await?;
            let Some(mut shown) = shown else {
                return Ok((ClientResponse::Reply(answer), None));
            };
            // Reading a snapshot delays its deletion, so only a permitted query counts.
            if token.is_some() {
                self.snapshots.note_read(query);
            }
            if let Ok(Reply::SnapshotDetails(details)) = &mut answer {
                self.snapshots.complete(details);
            }
            if let Ok(Reply::Entries(page)) = &mut answer
                && request.takes_leases
                && self.leases.omit_written(session, page)
            {
                shown = ShownInodes::by_query(query, answer.as_ref().ok(), Vec::new());
            }
            match self.leases.recall_writes(session, &shown, as_of).await {
                None => break (answer, as_of, shown),
                needed => _needed = needed,
            }
        };
        match (query, &shown) {
            (Query::Lookup { parent: inode, .. } | Query::ReadDirectory { inode, .. }, _) => {
                self.leases.note_use(session, [*inode]);
            }
            (Query::Resolve { .. } | Query::Object { .. }, ShownInodes::These(path)) => {
                self.leases.note_use(session, path.iter().copied())
            }
            _ => {}
        }
        if let Ok(Reply::Keys(page)) = &mut answer {
            // Only the leader needs them.
            self.leases
                .note_use(session, std::mem::take(&mut page.directories));
        }
        self.leases.settle(session, &shown, as_of).await;
        if let (Query::Locks { inode }, Ok(Reply::Locks(file))) = (query, &mut answer)
            && let Some(delegate) = file.delegate
        {
            if delegate != session && self.sessions.presence.is_absent(delegate) {
                // A test for locks would otherwise wait until that session expires.
                file.presume_locked();
            } else if !file.queue.is_empty() {
                // The caller is waiting for the session that manages these locks. Notify that session again,
                // in case it missed the notice.
                self.leases.locks_changed(&[(delegate, *inode)]);
            }
        }
        match (query, &answer) {
            (Query::Lookup { parent, .. }, Ok(_)) if call.is_some() => {
                self.leases.grant_names(session, *parent, as_of)
            }
            // Only the absence of locks is cached.
            (_, Ok(Reply::Locks(file))) if *file != FileLocks::default() => {
                shown = ShownInodes::These(Vec::new())
            }
            _ => {}
        }
        let grant = call.map(|call| self.leases.grant(&call, &shown, as_of, None));
        Ok((ClientResponse::Reply(answer), grant))
    }

    /// Waits until other sessions have committed their deferred changes to everything that `token` gives
    /// access to.
    async fn recall_reachable(&self, session: SessionId, token: Option<TokenId>) {
        let reachable = match token {
            None => ShownInodes::Any,
            Some(token) => {
                let view = self.context.view();
                let mut inodes = self.leases.written_inodes();
                inodes.retain(|inode| view.is_in_scope(token, *inode).unwrap_or(false));
                ShownInodes::These(inodes)
            }
        };
        let recalling = self.leases.admit(session, || reachable.clone());
        drop(recalling.await);
    }
}

/// Fails if `apply` would reject the mutation because of its sender's token or tenure, so that it need not
/// wait for anybody.
fn check_sender(view: &View, token: Option<TokenId>, mutation: &Mutation) -> Result<(), Failure> {
    if let Some(Operation::Require(Condition::Tenure(sent))) = mutation.command.operations.last() {
        let current = view.tenure(mutation.request.session)?;
        if sent.session != current.session || sent.evictions < current.evictions {
            return Err(FsError::Stale.into());
        }
    }
    token.map_or(Ok(()), |token| view.check_command(token, &mutation.command))
}

/// Returns the names that `command` may change in directories that exist.
fn names_of(command: &Command) -> Vec<(InodeNumber, Name)> {
    let names = command.signatures().flat_map(|signature| signature.names());
    names
        .filter_map(|(parent, name, _)| Some((parent.number()?, name.clone())))
        .collect()
}
