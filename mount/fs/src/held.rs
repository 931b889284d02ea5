//! Delays creating the name of a new file until the file's first close.
//!
//! A program that creates a file waits for nobody: the file gets an inode that was made in advance, and its name, its
//! attributes and its first content are one command, when the file is closed or synced, or after a second. That is
//! possible in a directory on which the session has a write lease ([`Cluster::writes`]): before anybody else is answered
//! about the directory, the leader takes the lease back, and the names there are committed.
//!
//! - What this mount asks about such a file is answered here ([`crate::caches::held_files`]).
//! - A command that changes the file carries its name. Any other command that may concern the name, or the directory it is
//!   in, is sent after the name is committed, because it may wait for other sessions, which may wait for the name.
//! - If the cluster refuses the name (the mount was cut off until its leases lapsed, and another session took the name),
//!   the file is lost: everything that changes it fails with [`FsError::Io`].
//!
//! With `durability=fsync` the cluster below holds back all changes, in order ([`Cluster::hold_back`]); then this module only
//! makes the inodes in advance, and has no names.
//!
//! This module must not know open files or their content.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorumfs_client::{
    Cluster, CommitHandler, Covered, HeldChange, HeldNames, LeaseHolder, LockHandler, NameHolder,
    UnlinkedHandler,
};
use quorumfs_proto::chunk::FilePlace;
use quorumfs_proto::command::{AttributeChanges, NewInode, NewKind, Target};
use quorumfs_proto::limits::COMMAND_OPERATIONS_MAX;
use quorumfs_proto::query::Answer;
use quorumfs_proto::{
    Attributes, ChunkId, Command, FileKind, FsError, InodeNumber, Name, Operation, Outcome, Query, SessionId,
    Timestamp,
};
use tokio::sync::OwnedMutexGuard;

use crate::caches::held_files::{HeldFiles, OPERATIONS_PER_NAME, UNNAMED_PER_COMMAND};

/// Most names in one command: as many as it has room for with a change of each file.
const NAMES_PER_COMMAND_MAX: usize = COMMAND_OPERATIONS_MAX / (2 * OPERATIONS_PER_NAME);

/// Delays creating the name of a new file until the file's first close; see the module documentation.
pub struct HoldsNames<C>(Arc<Shared<C>>);

struct Shared<C> {
    cluster: C,
    // Held for one access, never across an await.
    files: Mutex<HeldFiles>,
    /// Whether all changes are held back, in order, by the cluster below. Then there are no names here.
    holds_all: OnceLock<()>,
}

/// The held names that a command concerns.
enum Concerned {
    /// None.
    Nothing,
    /// It changes these files, and no names.
    Files(Vec<InodeNumber>),
    /// It may concern the names of these files.
    Names(Vec<InodeNumber>),
}

impl<C: Cluster> HoldsNames<C> {
    /// Holds back names from `cluster`, where its leases permit that.
    pub fn new(cluster: C) -> HoldsNames<C> {
        let shared = Arc::new(Shared {
            cluster,
            files: Mutex::default(),
            holds_all: OnceLock::new(),
        });
        shared
            .cluster
            .take_writes(Box::new(Holder(Arc::downgrade(&shared))));
        HoldsNames(shared)
    }

    fn lease_left(&self) -> Duration {
        self.0.cluster.lease().map_or(Duration::ZERO, |(left, _)| left)
    }
}

/// The names as the cluster sees them. Weak, because the cluster is below them.
struct Holder<C>(Weak<Shared<C>>);

impl<C: Cluster> NameHolder for Holder<C> {
    fn holds_names(&self) -> bool {
        let shared = self.0.upgrade();
        shared.is_some_and(|shared| {
            // Everything that is held back concerns the question for space.
            shared.files.lock().holds_names() || shared.cluster.must_commit_for(&Query::Space)
        })
    }

    fn holds_all_changes(&self) -> bool {
        self.0.upgrade().is_some_and(|shared| shared.holds_all())
    }

    fn commit_names_in(&self, directories: &[InodeNumber]) -> BoxFuture<'static, ()> {
        let Some(shared) = self.0.upgrade() else {
            return std::future::ready(()).boxed();
        };
        if shared.holds_all() {
            return async move { shared.commit_changes().await }.boxed();
        }
        let held = {
            let files = shared.files.lock();
            match directories {
                [] => files.all(),
                _ => directories
                    .iter()
                    .flat_map(|directory| files.in_directory(*directory))
                    .collect(),
            }
        };
        async move {
            // A name that is refused is lost, and its file reports it.
            let _ = shared.commit_names(held).await;
        }
        .boxed()
    }
}

impl<C: Cluster> Shared<C> {
    fn concerned_by(&self, command: &Command) -> Concerned {
        let files = self.files.lock();
        if files.is_empty() {
            return Concerned::Nothing;
        }
        let operations = &command.operations;
        if operations.iter().any(Operation::moves_directories) {
            // It may find a directory in which names are held back.
            return Concerned::Names(files.all());
        }
        let named = operations.iter().flat_map(Operation::names);
        let named = named.map(|(parent, name)| files.named(parent.number()?, name));
        let named: Vec<Option<InodeNumber>> = named.collect();
        let targets = operations.iter().flat_map(Operation::targets);
        let changed = targets.filter_map(Target::number);
        let changed = changed.filter(|inode| files.contains(*inode) || files.is_lost(*inode));
        let concerned: Vec<InodeNumber> = named.iter().copied().flatten().chain(changed).collect();
        match (concerned.is_empty(), named.is_empty()) {
            (true, _) => Concerned::Nothing,
            (false, true) => Concerned::Files(concerned),
            (false, false) => Concerned::Names(concerned),
        }
    }

    /// Takes the locks under which the names of `inodes` are committed.
    async fn take_turns(&self, inodes: &[InodeNumber]) -> Vec<OwnedMutexGuard<()>> {
        let mut inodes = inodes.to_vec();
        inodes.sort_unstable();
        inodes.dedup();
        let mut turns = Vec::with_capacity(inodes.len());
        // One after another in this order, so that no two calls wait for each other.
        for inode in inodes {
            let turn = self.files.lock().turn(inode);
            if let Some(turn) = turn {
                turns.push(turn.lock_owned().await);
            }
        }
        turns
    }

    fn holds_all(&self) -> bool {
        self.holds_all.get().is_some()
    }

    /// Returns when nothing is held back any more that others may ask for.
    async fn commit_changes(&self) {
        /// More are needed only if the cluster cannot decide within the mount's timeout; by then the leases have lapsed.
        const ATTEMPTS_MAX: usize = 8;
        for _ in 0..ATTEMPTS_MAX {
            self.cluster.commit_held_back().await;
            // Meanwhile something may have been created in a directory that others have known since the commit.
            if !self.cluster.exposes_changes() {
                return;
            }
        }
    }

    /// Commits the names of `inodes`, unless that is done.
    async fn commit_names(&self, inodes: Vec<InodeNumber>) -> Result<(), FsError> {
        if self.files.lock().is_empty() {
            return Ok(());
        }
        let mut committed = Ok(());
        for some in inodes.chunks(NAMES_PER_COMMAND_MAX) {
            let _turns = self.take_turns(some).await;
            committed = committed.and(self.commit_names_in_turn(some).await);
        }
        committed
    }

    async fn commit_names_in_turn(&self, inodes: &[InodeNumber]) -> Result<(), FsError> {
        let (operations, held) = self.naming(inodes);
        if held.len() > 1 {
            let command = Command {
                chunks: Vec::new(),
                operations,
            };
            match self.cluster.mutate(command, &[]).await {
                Ok(_) => self.named(&held),
                Err(error) if is_temporary(error) => return Err(error),
                // Sent one by one, to find out which was refused.
                Err(_) => {}
            }
        }
        let mut committed = Ok(());
        for inode in inodes {
            committed = committed.and(self.commit_name_in_turn(*inode).await);
        }
        committed
    }

    /// Returns the operations that name those of `inodes` whose names are held back, and these inodes.
    fn naming(&self, inodes: &[InodeNumber]) -> (Vec<Operation>, Vec<InodeNumber>) {
        let files = self.files.lock();
        let mut held: Vec<InodeNumber> = inodes
            .iter()
            .copied()
            .filter(|inode| files.contains(*inode))
            .collect();
        held.sort_unstable();
        held.dedup();
        let operations = held.iter().filter_map(|inode| files.naming(*inode)).flatten();
        (operations.collect(), held)
    }

    fn named(&self, inodes: &[InodeNumber]) {
        let mut files = self.files.lock();
        inodes.iter().for_each(|inode| files.remove(*inode));
    }

    async fn commit_name_in_turn(&self, inode: InodeNumber) -> Result<(), FsError> {
        let (operations, held) = self.naming(&[inode]);
        if held.is_empty() {
            return self.check(inode);
        }
        let command = Command {
            chunks: Vec::new(),
            operations,
        };
        match self.cluster.mutate(command, &[]).await {
            Ok(_) => {}
            Err(error) if is_temporary(error) => return Err(error),
            // An earlier attempt without a known outcome may have taken effect.
            Err(FsError::Exists) if self.has_its_name(inode).await? => {}
            Err(error) => {
                tracing::warn!(%inode, %error, "a new file did not get its name; it is lost");
                self.files.lock().lose(inode);
                return Err(FsError::Io);
            }
        }
        self.named(&held);
        Ok(())
    }

    async fn has_its_name(&self, inode: InodeNumber) -> Result<bool, FsError> {
        let name = self.files.lock().name_of(inode);
        let Some((parent, name)) = name else {
            return Ok(true);
        };
        match self.cluster.ask(Query::lookup(parent, name)).await {
            Ok(found) => Ok(found.inode == inode),
            Err(FsError::NotFound) => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn check(&self, inode: InodeNumber) -> Result<(), FsError> {
        match self.files.lock().is_lost(inode) {
            true => Err(FsError::Io),
            false => Ok(()),
        }
    }

    /// Sends a command that changes `inodes` and no names, together with those of their names that are held back.
    async fn mutate_with_names(
        &self,
        inodes: Vec<InodeNumber>,
        command: Command,
        stored: &[C::Chunk],
    ) -> Covered<Result<Outcome, FsError>> {
        let _turns = self.take_turns(&inodes).await;
        let (mut operations, held) = self.naming(&inodes);
        let added = operations.len();
        if added > 0 && command.operations.len() + added <= COMMAND_OPERATIONS_MAX {
            operations.extend(command.operations.iter().cloned());
            let together = Command {
                chunks: command.chunks.clone(),
                operations,
            };
            let mut decided = self.cluster.mutate_covered(together, stored).await;
            match &mut decided.value {
                Ok(outcome) => {
                    outcome.results.drain(..added);
                    self.named(&held);
                    return decided;
                }
                Err(error) if is_temporary(*error) => return decided,
                // Sent separately, to find out what was refused.
                Err(_) => {}
            }
        }
        if let Err(error) = self.commit_names_in_turn(&inodes).await {
            return Covered::by_nothing(Err(error));
        }
        self.cluster.mutate_covered(command, stored).await
    }

    /// Makes inodes without a name.
    async fn fill(&self, session: SessionId) {
        let create = Operation::CreateUnlinked {
            inode: NewInode {
                kind: NewKind::File,
                mode: 0,
                uid: 0,
                gid: 0,
            },
        };
        let command = Command {
            chunks: Vec::new(),
            operations: vec![create; UNNAMED_PER_COMMAND],
        };
        let made = match self.cluster.mutate(command, &[]).await {
            Ok(outcome) => outcome.touched,
            Err(error) => {
                tracing::debug!(%error, "cannot make inodes in advance; files are created one by one");
                Vec::new()
            }
        };
        let made = made.into_iter().map(|attributes| attributes.inode);
        self.files.lock().fill(session, made);
    }

    /// Makes inodes without a name in the background, if there are few.
    fn fill_if_needed(self: &Arc<Self>, files: &mut HeldFiles) {
        let session = self.cluster.session();
        if files.begin_filling(session) {
            let shared = Arc::clone(self);
            quorumfs_tasks::spawn(async move { shared.fill(session).await });
        }
    }
}

/// Whether a command that failed so may succeed later, or its outcome is unknown.
fn is_temporary(error: FsError) -> bool {
    matches!(
        error,
        FsError::TimedOut | FsError::Io | FsError::ChunkDead | FsError::NoSpace
    )
}

impl<C: Cluster> Cluster for HoldsNames<C> {
    type Chunk = C::Chunk;

    async fn mutate_covered(
        &self,
        command: Command,
        stored: &[C::Chunk],
    ) -> Covered<Result<Outcome, FsError>> {
        match self.0.concerned_by(&command) {
            Concerned::Nothing => {}
            Concerned::Files(inodes) => {
                return Box::pin(self.0.mutate_with_names(inodes, command, stored)).await;
            }
            Concerned::Names(held) => {
                // If a name is refused, the command finds that.
                let _ = Box::pin(self.0.commit_names(held)).await;
            }
        }
        self.0.cluster.mutate_covered(command, stored).await
    }

    async fn query_covered(&self, query: Query) -> Covered<Result<Answer, FsError>> {
        let needed = {
            let files = self.0.files.lock();
            if let Some(known) = files.answer(&query) {
                return Covered::by_nothing(known);
            }
            files.needed_for(&query)
        };
        if !needed.is_empty() {
            // A file that did not get its name is not listed.
            let _ = Box::pin(self.0.commit_names(needed)).await;
        }
        if self.0.holds_all() && self.0.cluster.must_commit_for(&query) {
            Box::pin(self.0.commit_changes()).await;
        }
        let mut answered = self.0.cluster.query_covered(query).await;
        if let Ok(answer) = &mut answered.value {
            self.0.files.lock().complete(answer);
        }
        answered
    }

    fn create_held(&self, parent: InodeNumber, name: &Name, new: &NewInode) -> Option<Attributes> {
        let shared = &self.0;
        if shared.holds_all() {
            return None;
        }
        // Under the lock: a recall of the lease comes before, or finds the file.
        let mut files = shared.files.lock();
        let directory = shared.cluster.free_name(parent, name)?;
        shared.fill_if_needed(&mut files);
        files.create(&directory, name, new, shared.cluster.now())
    }

    fn change_held(&self, inode: InodeNumber, changes: &AttributeChanges) -> Option<Attributes> {
        self.0
            .files
            .lock()
            .change(inode, changes, || self.0.cluster.now())
    }

    async fn commit_names(&self, inodes: Vec<InodeNumber>) -> Result<(), FsError> {
        self.0.commit_names(inodes).await
    }

    fn held_names(&self, scope: HeldNames) -> Vec<InodeNumber> {
        let files = self.0.files.lock();
        match scope {
            HeldNames::In(directory) => files.in_directory(directory),
            HeldNames::Before(time) => files.created_before(time),
        }
    }

    fn hold_back(&self, operation: &Operation, _: Option<InodeNumber>) -> Option<HeldChange> {
        let shared = &self.0;
        if !matches!(operation, Operation::Create { .. }) {
            return shared.cluster.hold_back(operation, None);
        }
        // Under the lock: otherwise the cluster could be told that nobody uses the inode.
        let mut files = shared.files.lock();
        shared.fill_if_needed(&mut files);
        let unnamed = files.take_unnamed()?;
        let held = shared.cluster.hold_back(operation, Some(unnamed));
        if held.is_none() {
            files.return_unnamed(unnamed);
        }
        held
    }

    fn is_held_back(&self, inode: InodeNumber) -> bool {
        self.0.cluster.is_held_back(inode)
    }

    fn on_commit_needed(&self, handler: CommitHandler) {
        // The cluster has one filesystem, so it was not set before.
        let _ = self.0.holds_all.set(());
        self.0.cluster.on_commit_needed(handler);
    }

    fn new_chunk(&self, payload: Bytes, place: Option<FilePlace>) -> C::Chunk {
        self.0.cluster.new_chunk(payload, place)
    }

    async fn put_chunk(&self, chunk: &C::Chunk) -> Result<(), FsError> {
        self.0.cluster.put_chunk(chunk).await
    }

    async fn get_chunk(&self, id: ChunkId, offset: u32, length: u32) -> Result<Bytes, FsError> {
        self.0.cluster.get_chunk(id, offset, length).await
    }

    fn lease(&self) -> Option<(Duration, u64)> {
        self.0.cluster.lease()
    }

    fn take_leases(&self, holder: Box<dyn LeaseHolder>) {
        self.0.cluster.take_leases(holder);
    }

    fn lease_on(&self, attributes: &Attributes) -> Duration {
        match self.0.files.lock().contains(attributes.inode) {
            // Nobody else changes the file before its name is committed, and then this session has a lease on it.
            true => self.lease_left(),
            false => self.0.cluster.lease_on(attributes),
        }
    }

    fn lease_on_name(&self, parent: InodeNumber, name: &Name, inode: (InodeNumber, FileKind)) -> Duration {
        match self.0.files.lock().contains(inode.0) {
            true => self.lease_left(),
            false => self.0.cluster.lease_on_name(parent, name, inode),
        }
    }

    fn on_changed_locks(&self, handler: LockHandler) {
        self.0.cluster.on_changed_locks(handler);
    }

    fn session(&self) -> SessionId {
        self.0.cluster.session()
    }

    fn now(&self) -> Timestamp {
        self.0.cluster.now()
    }

    fn has_unsettled_changes(&self) -> bool {
        self.0.cluster.has_unsettled_changes()
    }

    fn set_unlinked_handler(&self, handler: UnlinkedHandler) {
        let weak = Arc::downgrade(&self.0);
        self.0
            .cluster
            .set_unlinked_handler(Box::new(move |inodes| match weak.upgrade() {
                Some(shared) => {
                    let mut not_used = shared.files.lock().not_used(inodes);
                    not_used.retain(|inode| !shared.cluster.is_held_back(*inode));
                    handler(&not_used)
                }
                None => handler(inodes),
            }));
    }
}
