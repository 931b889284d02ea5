//! Keeps the session alive: sends keep-alives with statistics, opens a new session when it was lost and
//! reclaims its locks, and releases unlinked inodes that this client does not have open, and chunks that it
//! has given up.

use std::collections::HashSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quorumfs_proto::limits::{HELD_ASKED_MAX, KEEP_ALIVE_INTERVAL_MS};
use quorumfs_proto::{ClientRequest, ClientResponse, Command, FsError, InodeNumber, Operation, Refusal};
use quorumfs_reports::statistics::ClientStatistics;
use quorumfs_wire::UnlinkedQuestion;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use crate::calls::{describe_reply, inode_numbers};
use crate::cluster::Cluster;
use crate::connector::Backoff;
use crate::interface::{LockHolder, UnlinkedHandler};
use crate::mutation::Mutator;
use crate::reclaim::reclaim_locks;
use crate::session::Epoch;

const CLONED: &str = "a copy of this machine has taken the place of this mount; unmount and mount again";

/// Returns the statistics of this client since it started.
type StatisticsSource = dyn Fn() -> ClientStatistics + Send + Sync;

/// The background task that keeps the session alive.
pub(crate) struct KeepAlive {
    mutator: Arc<Mutator>,
    unlinked: Mutex<Option<Arc<UnlinkedHandler>>>,
    statistics: OnceLock<Box<StatisticsSource>>,
    locks: OnceLock<Box<dyn LockHolder>>,
}

impl KeepAlive {
    pub(crate) fn new(mutator: Arc<Mutator>) -> KeepAlive {
        KeepAlive {
            mutator,
            unlinked: Mutex::new(None),
            statistics: OnceLock::new(),
            locks: OnceLock::new(),
        }
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        self.mutator.calls.cluster()
    }

    pub(crate) fn keep_locks(&self, holder: Box<dyn LockHolder>) {
        let _ = self.locks.set(holder);
    }

    pub(crate) fn set_unlinked_handler(&self, handler: UnlinkedHandler) {
        *self.unlinked.lock() = Some(Arc::new(handler));
    }

    pub(crate) fn set_statistics_source(&self, source: Box<StatisticsSource>) {
        let _ = self.statistics.set(source);
    }

    /// Runs until the client is closed.
    pub(crate) async fn run(&self) {
        let interval = Duration::from_millis(KEEP_ALIVE_INTERVAL_MS);
        let mut ticks = interval_at(Instant::now() + interval, interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // One release at a time; keep-alives continue while it waits for a lane.
        let mut release: Option<JoinHandle<()>> = None;
        loop {
            tokio::select! {
                () = self.mutator.sessions.wait_for_loss() => {
                    if !self.replace().await {
                        return;
                    }
                }
                _ = ticks.tick() => self.keep_alive(&mut release).await,
                () = self.cluster().keep_alive_requested() => {
                    self.keep_alive(&mut release).await;
                    ticks.reset();
                }
            }
            // Every mount and every node has a client, so the pool needs no timer of its own.
            quorumfs_proto::chunk_buffer::release_idle();
            // Only commands carry the low-water mark, so an idle client would keep the chunks of a refused
            // write alive.
            if release.as_ref().is_none_or(JoinHandle::is_finished)
                && self.mutator.sessions.current().chunks.has_unreported_garbage()
            {
                release = Some(self.release_unlinked(Vec::new(), false));
            }
        }
    }

    /// Sends a keep-alive, then responds to all of the leader's queries about unlinked inodes.
    async fn keep_alive(&self, release: &mut Option<JoinHandle<()>>) {
        let epoch = self.mutator.sessions.current();
        let session = epoch.session;
        let mut call = ClientRequest::KeepAlive { session };
        // The retired sockets are closed after the response, when the leader knows a newer connection.
        let _retired = self.cluster().connector().retired().take();
        // Releases of unlinked inodes wait until this exchange has been committed.
        let _answering = self.mutator.unlinked_reply.lock().await;
        loop {
            let cluster = self.cluster();
            let statistics = self.statistics.get().map(|source| ClientStatistics {
                uploads: Some(cluster.uploads.reading()),
                downloads: Some(cluster.downloads.reading()),
                ..source()
            });
            let statistics = statistics.as_ref().map(Into::into);
            let Some(decision) = self.mutator.calls.keep_alive(&call, statistics).await else {
                return;
            };
            let (state, question) = match decision.reply.value {
                ClientResponse::Session(state) => (state, decision.unlinked),
                ClientResponse::Refused(Refusal::UnknownSession) => {
                    self.mutator.sessions.mark_lost(&epoch, "it expired");
                    return;
                }
                // The leader does not accept this client as the owner of the session.
                ClientResponse::Refused(Refusal::Invalid { reason }) => {
                    self.mutator.sessions.mark_lost(&epoch, &reason);
                    return;
                }
                reply => {
                    tracing::warn!(reply = describe_reply(&reply), "unexpected reply to a keep-alive");
                    return;
                }
            };
            let Some(handler) = self.unlinked.lock().clone() else {
                return;
            };
            let asked = question.as_ref().map(|question| inode_numbers(&question.inodes));
            let mut asked = asked.unwrap_or_default();
            // Call the handler only once, because it compares the inodes with those of its previous call.
            let inodes = [&state.unlinked[..], &asked].concat();
            let free: HashSet<InodeNumber> = if inodes.is_empty() {
                HashSet::new()
            } else {
                handler(&inodes).into_iter().collect()
            };
            if release.as_ref().is_none_or(JoinHandle::is_finished) {
                let has_more = state.unlinked.len() >= HELD_ASKED_MAX;
                let mut released = state.unlinked;
                released.retain(|inode| free.contains(inode));
                if !released.is_empty() {
                    *release = Some(self.release_unlinked(released, has_more));
                }
            }
            let Some(UnlinkedQuestion { from, through, .. }) = question else {
                return;
            };
            asked.retain(|inode| !free.contains(inode));
            call = ClientRequest::UnlinkedReplies {
                session,
                from,
                through,
                held: asked,
            };
        }
    }

    /// Opens a new session in place of the lost one; returns `false` if the client is being closed.
    async fn replace(&self) -> bool {
        let mut backoff = Backoff::new();
        loop {
            match self.mutator.sessions.open_next(&self.mutator.calls).await {
                Ok(next) => {
                    let mut reclaimed = Vec::new();
                    // The nodes' own clients keep nothing from one session to the next.
                    if let Some(holder) = self.locks.get() {
                        self.resume(&next).await;
                        reclaimed = reclaim_locks(&self.mutator, &**holder, &next).await;
                    } else {
                        self.mutator.sessions.set_unresumed(Vec::new());
                    }
                    self.mutator.sessions.begin(next);
                    // Lock commands that were in flight may or may not have taken effect, so the locks are
                    // reported again.
                    self.cluster().lease().locks_changed(&reclaimed);
                    return true;
                }
                Err(None) => return false,
                Err(Some(reason)) => {
                    tracing::error!(reason, "cannot open a new session; trying again");
                    backoff.pause().await;
                }
            }
        }
    }

    /// Lets `next` take over the unlinked files of the lost sessions. Ends the client if a copy of it has
    /// done that, because the copy commits the changes that both have.
    async fn resume(&self, next: &Arc<Epoch>) {
        let sessions = &self.mutator.sessions;
        let resume = Command::single(Operation::Resume(sessions.unresumed()));
        match self.mutator.mutate_first(next, resume).await {
            Some(Err(FsError::Exists)) => self.cluster().deny(CLONED),
            Some(_) => sessions.set_unresumed(Vec::new()),
            None => {}
        }
    }

    fn release_unlinked(&self, inodes: Vec<InodeNumber>, has_more: bool) -> JoinHandle<()> {
        let mutator = self.mutator.clone();
        quorumfs_runtime::spawn(async move {
            let command = Command::single(Operation::ReleaseUnlinked { inodes });
            match mutator.mutate(command, &[]).await.value {
                Ok(_) if has_more => mutator.calls.cluster().request_keep_alive(),
                Ok(_) => {}
                // The response to a later keep-alive lists these inodes again, so the release is retried.
                Err(error) => {
                    tracing::warn!(%error, "cannot release unlinked inodes; a later keep-alive tries again")
                }
            }
        })
    }
}
