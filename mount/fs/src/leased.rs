//! Answers queries from memory while this session has a lease on the answer.
//!
//! Answers come from memory as long as the leases are held ([`crate::caches::lease_view`]). When another session changes
//! something, the leader takes back what is outdated, and waits until this mount and its kernel have forgotten it. This
//! module joins the cache, the cluster and the kernel:
//!
//! - A query is answered from the cache, or its answer is kept there.
//! - A name or an inode that a change of this mount in progress may concern is not answered from the cache: others may see
//!   the new state already. A change without a known outcome (a timeout) may take effect at any time until it is settled:
//!   the cache is cleared, and answers to queries that were sent before it is settled are not kept.
//! - A recall is applied to the cache at once, in the order in which the leader sent it; then the edge makes the kernel
//!   forget.
//!
//! The entries of the [`crate::write_back`] take effect in the cache first, and their commands change nothing there. What the cache
//! lacks of them, the cluster is asked after their commit.
//!
//! Under a lease a listing is asked for in large pages with attributes, so that the calls for the single files that follow
//! cost nothing.

mod effects;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quorumfs_client::{Covered, LeaseHolder};
use quorumfs_proto::query::Reply;
use quorumfs_proto::{
    Attributes, Command, FileKind, FsError, InodeNumber, Name, OperationResult, Outcome, Query,
};

use self::effects::Effects;
use crate::caches::lease_view::{LeaseNumber, LeaseView};
use crate::counted::Counted;
use crate::queue::WriteBackQueue;
use crate::{Cluster, OpenInode};

/// What the leases of the session cover. Its lock is held for one access, never across an await, and taken before the state of a file.
pub(crate) struct Leased<C: Cluster> {
    pub(crate) view: LeaseView,
    pub(crate) queue: WriteBackQueue<OpenInode<C>>,

    pub(crate) changing: Changing,
    /// Changes without a known outcome since the start. Each cleared the cache.
    undecided: u64,
}

impl<C: Cluster> Default for Leased<C> {
    fn default() -> Leased<C> {
        Leased {
            view: LeaseView::default(),
            queue: WriteBackQueue::default(),

            changing: Changing::default(),
            undecided: 0,
        }
    }
}

impl<C: Cluster> Leased<C> {
    /// Whether `answer` lacks entries of the journal, because it shows an inode by a name that was not known here.
    pub(crate) fn is_ahead_of(&self, answer: &Result<Reply, FsError>) -> bool {
        let mut found = answer.iter().flat_map(Reply::found);
        !self.queue.is_empty() && found.any(|found| self.queue.changes(found.inode))
    }
}

/// What the commands in progress concern.
#[derive(Default)]
pub(crate) struct Changing {
    names: Counted<(InodeNumber, Name)>,
    pub(crate) inodes: Counted<InodeNumber>,
    /// Those whose attributes are being set, from before the wait for the journal.
    pub(crate) announced: Counted<InodeNumber>,
}

impl Changing {
    fn concerns(&self, query: &Query) -> bool {
        match query {
            Query::Lookup { parent, name } => {
                self.inodes.contains(parent) && self.names.contains(&(*parent, name.clone()))
            }
            _ => query.subject().is_none_or(|inode| self.inodes.contains(&inode)),
        }
    }
}

/// The metadata that a mount caches under its session's leases.
pub struct Leases<C: Cluster> {
    cluster: Arc<C>,
    takes_leases: bool,
    leased: Mutex<Leased<C>>,
    /// Invalidates the kernel's caches on a recall.
    kernel: OnceLock<Box<dyn LeaseHolder>>,
}

impl<C: Cluster> Leases<C> {
    pub(crate) fn new(cluster: &Arc<C>, takes_leases: bool) -> Arc<Self> {
        Arc::new(Leases {
            cluster: Arc::clone(cluster),
            takes_leases,
            leased: Mutex::default(),
            kernel: OnceLock::default(),
        })
    }

    pub(crate) fn lock(&self) -> parking_lot::MutexGuard<'_, Leased<C>> {
        self.leased.lock()
    }

    pub(crate) fn kernel(&self) -> Option<&dyn LeaseHolder> {
        self.kernel.get().map(Box::as_ref)
    }

    /// Sets who else keeps what the leases cover: the kernel. Only the first call has an effect.
    pub fn share_leases_with(&self, kernel: Box<dyn LeaseHolder>) {
        let _ = self.kernel.set(kernel);
    }

    /// Returns how long these attributes may be kept by the edge, which is told when they are recalled.
    pub fn lease_on(&self, attributes: &Attributes) -> Duration {
        let lease = self.cluster.lease();
        let lease = lease.filter(|(_, number)| self.leased.lock().view.covers(*number, attributes));
        lease.map_or(Duration::ZERO, |(left, _)| left)
    }

    /// Like [`Leases::lease_on`], for a name of this inode.
    pub fn lease_on_name(
        &self,
        parent: InodeNumber,
        name: &Name,
        inode: (InodeNumber, FileKind),
    ) -> Duration {
        let lease = self.cluster.lease();
        let lease =
            lease.filter(|(_, number)| self.leased.lock().view.covers_name(*number, parent, name, inode));
        lease.map_or(Duration::ZERO, |(left, _)| left)
    }

    /// Counts a change of the attributes of `inode` that is not held back, until the result is dropped.
    pub(crate) fn announce_change(&self, inode: InodeNumber) -> impl Drop + Send {
        self.leased.lock().changing.announced.add([inode]);
        Announced(&self.leased, inode)
    }

    pub(crate) fn lease_number(&self) -> Option<LeaseNumber> {
        self.cluster.lease().map(|(_, number)| number)
    }

    /// Returns the number of undecided changes so far; `None` if one may still take effect. Must be called before a send
    /// whose answer may be kept.
    pub(crate) fn undecided(&self) -> Option<u64> {
        // In this order: a change that ends without an outcome in between is counted by one of the two.
        let undecided = self.leased.lock().undecided;
        (!self.cluster.has_unsettled_changes()).then_some(undecided)
    }

    /// Sends `command`, whose chunks `stored` were put before, and keeps its outcome. It has the entries of the journal up to the number
    /// `through`; 0 if it has none.
    pub(crate) async fn send_command(
        &self,
        command: Command,
        stored: &[C::Chunk],
        through: u64,
    ) -> Result<Outcome, FsError> {
        if !self.takes_leases {
            return self.cluster.mutate(command, stored).await;
        }
        let undecided = self.undecided();
        let effects = Effects::of(&command);
        let has_only_entries = through > 0 && !command.has_piggyback();
        let mut pending = PendingChange::begin(&self.leased, &effects);
        let decided = self.cluster.mutate_covered(command, stored).await;
        pending.is_decided = !decided.value.as_ref().is_err_and(|error| error.is_undecided());
        let outcome = decided.value?;
        // Before the write leases are asked for, which are valid only under the lease with which they were granted.
        let present_lease = decided.lease.or_else(|| self.lease_number());
        let leased = &mut *self.leased.lock();
        let is_certain = undecided == Some(leased.undecided);
        let lease = decided.lease.filter(|_| is_certain);
        leased.queue.forget(through);
        if through > 0 && self.has_unleased_directory(&outcome) {
            // No recall of it will tell this mount when others look into it.
            leased.queue.expose_all();
        }
        leased.queue.content_changed(&effects.written, &outcome);
        // The outcome lacks the later entries. What the cache has with them stays true, unless more than entries has changed it.
        let later = outcome
            .touched
            .iter()
            .filter(|touched| leased.queue.changes(touched.inode));
        let later = Vec::from_iter(later.map(|touched| {
            let ahead = lease.and_then(|lease| leased.view.attributes(lease, touched.inode));
            let has_content = |ahead: &Attributes| {
                ahead.kind == FileKind::Directory || ahead.content_version == touched.content_version
            };
            (
                touched.inode,
                ahead.filter(|ahead| has_only_entries && has_content(ahead)),
            )
        }));
        effects.record(&mut leased.view, lease, &outcome);
        if let Some(present) = present_lease.filter(|_| is_certain && lease.is_none() && !has_only_entries) {
            self.keep_new_file(leased, present, &outcome);
        }
        for (inode, ahead) in later {
            match ahead {
                Some(ahead) => leased.view.set_attributes(&ahead),
                None => leased.view.forget_attributes(inode),
            }
        }
        Ok(outcome)
    }

    /// Whether a command has created a directory on which this session has no write lease.
    fn has_unleased_directory(&self, outcome: &Outcome) -> bool {
        let mut created = outcome.created_directories();
        created.any(|directory| self.cluster.write_lease(directory).is_none())
    }

    /// Keeps the attributes of a file that a command has created in a directory without a lease, if it got a write lease on the file.
    fn keep_new_file(&self, leased: &mut Leased<C>, lease: LeaseNumber, outcome: &Outcome) {
        if let Some(OperationResult::Entry { inode, created: true }) = outcome.results.first()
            && let Some(file) = outcome
                .attributes_of(*inode)
                .filter(|new| new.kind == FileKind::File)
            && !leased.changing.inodes.contains(inode)
            && self.cluster.write_lease(*inode).is_some()
        {
            leased
                .view
                .changed(Some(lease), outcome.index, std::slice::from_ref(file));
        }
    }

    pub(crate) fn cached_reply(&self, query: &Query) -> Option<Result<Reply, FsError>> {
        let number = self.lease_number()?;
        let mut leased = self.leased.lock();
        // Others cannot see an inode on which this session has a write lease, or that only this session knows.
        let is_own = || match query {
            Query::Attributes { inode } => {
                leased.queue.is_private(*inode) || self.cluster.write_lease(*inode).is_some()
            }
            _ => false,
        };
        if leased.changing.concerns(query) && !is_own() {
            None
        } else {
            leased.view.answer(number, query)
        }
    }

    /// Caches a reply, unless a change may have overtaken it. `undecided` is the result of [`Leases::undecided`] before the query.
    pub(crate) fn keep_reply(
        &self,
        query: &Query,
        replied: &Covered<Result<Reply, FsError>>,
        undecided: Option<u64>,
    ) {
        let mut leased = self.leased.lock();
        if let Some(lease) = replied.lease
            && undecided == Some(leased.undecided)
            && !leased.queue.concerns(&leased.view, query)
            && !leased.is_ahead_of(&replied.value)
        {
            leased.view.keep(lease, replied.as_of, query, &replied.value);
        }
    }
}

/// See [`Leases::announce_change`].
struct Announced<'a, C: Cluster>(&'a Mutex<Leased<C>>, InodeNumber);

impl<C: Cluster> Drop for Announced<'_, C> {
    fn drop(&mut self) {
        self.0.lock().changing.announced.subtract(&[self.1]);
    }
}

/// A command in progress. Dropping it ends it, even if its caller is gone.
struct PendingChange<'a, C: Cluster> {
    leased: &'a Mutex<Leased<C>>,
    names: Vec<(InodeNumber, Name)>,
    /// With those that are known to have these names.
    inodes: Vec<InodeNumber>,
    is_decided: bool,
}

impl<'a, C: Cluster> PendingChange<'a, C> {
    fn begin(leased: &'a Mutex<Leased<C>>, effects: &Effects) -> PendingChange<'a, C> {
        let Leased { view, changing, .. } = &mut *leased.lock();
        let names = Vec::from_iter(
            effects
                .names
                .iter()
                .map(|(parent, name, ..)| (*parent, name.clone())),
        );
        let named = names
            .iter()
            .filter_map(|(parent, name)| view.inode_of(*parent, name));
        let inodes = Vec::from_iter(named.chain(effects.inodes.iter().copied()));
        changing.names.add(names.iter().cloned());
        changing.inodes.add(inodes.iter().copied());
        if effects.in_created {
            // Which inodes these are is unknown before the outcome.
            view.clear();
        }
        PendingChange {
            leased,
            names,
            inodes,
            is_decided: false,
        }
    }
}

impl<C: Cluster> Drop for PendingChange<'_, C> {
    fn drop(&mut self) {
        let mut leased = self.leased.lock();
        leased.changing.names.subtract(&self.names);
        leased.changing.inodes.subtract(&self.inodes);
        if !self.is_decided {
            leased.undecided += 1;
            leased.view.clear();
        }
    }
}
