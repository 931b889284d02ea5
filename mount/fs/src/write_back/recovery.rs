//! Saves the files of rejected changes in the cluster's recovery directory, under their original paths, for
//! example `/quorumfs-recovered/TIME-SESSION/home/ann/notes`.
//!
//! Files keep their owner and mode, but the copy of a file with extended attributes is private to its owner.
//! Each owner gets a directory of the incident that nobody else can enter, and the directories below it have
//! the permissions of their originals. Only the owner can therefore reach a copy, and only if the owner can
//! reach the original. Where those permissions are unknown, only root can. With a mount token, the recovery
//! directory is in the token's directory, and a fixed owner replaces all others.
//!
//! A copy is named `NAME.partial` until it is known to have all its data ([`super::completion`]).
//!
//! All commands here bypass the write-back queue, because this module is called while that queue is being
//! committed. Each step can be repeated after a failure. They may exceed quotas, because the removal that
//! would make room waits behind that queue.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quick_cache::unsync::Cache;
use quorumfs_client::ClusterExt as _;
use quorumfs_client::FreshChunk;
use quorumfs_proto::command::{
    AttributeChanges, Condition, FileRange, IfExists, NewInode, NewKind, OpenBySender, Privileges,
    RenameMode, SetTime, Target, XattrMode,
};
use quorumfs_proto::durability::RECOVERY_DIRECTORY;
use quorumfs_proto::limits::{DIRECTORY_REPLY_BYTES_MAX, NAME_BYTES_MAX};
use quorumfs_proto::query::EntryDetail;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{
    AclKind, Attributes, Command, FileKind, FsError, InodeNumber, Name, Operation, OperationResult, Outcome,
    Query, Timestamp, XattrName,
};

use super::completion::{Damage, Source, Written, damaged, describe};
use crate::OpenInode;
use crate::mount::Mount;
use crate::state::buffer::Pack;
use crate::state::queue::Change;
use crate::write::send::{ChunkRetries, entry_of};
use crate::write::validation::unless_rejected;

/// Maximum number of files whose names are remembered. The names take about 3 MiB of memory.
const FILE_NAMES_MAX: usize = 32 << 10;
/// Maximum number of attempts to save one file. An attempt fails if the recovery directory is removed
/// concurrently.
const ATTEMPTS_MAX: usize = 3;

const PARTIAL: &str = ".partial";
/// Room for the suffix of a duplicate name, which must not displace [`PARTIAL`].
const DUPLICATE_SUFFIX_BYTES: usize = 8;

const PRIVATE_DIRECTORY: NewInode = NewInode {
    kind: NewKind::Directory,
    mode: 0o700,
    uid: 0,
    gid: 0,
};

/// Why a copy lacks some bytes.
const GONE: &str = "are missing, because the file was removed or shortened, and no snapshot has them";
const OUTDATED: &str = "are missing or outdated, because only an earlier version is left";
const OVER_QUOTA: &str = "are missing, because they would fill a quota";
const DAMAGED: &str = "are missing or unreliable, because the saved queue is damaged";

/// The mode of the recovery directory, in which owners look for their incidents.
const LISTED_MODE: u16 = 0o755;

pub(crate) type ParentAndName = (InodeNumber, Name);

/// An inode in the recovery directory, and its path for the log.
type Stored = (InodeNumber, String);

/// The inodes that one incident has created in the recovery directory.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    /// For each owner, the counterpart of each original directory. The root's counterpart is a top-level
    /// directory of the incident.
    mirrors: HashMap<(u32, InodeNumber), Stored>,
    /// The inodes of a saved queue whose creation will never be committed.
    pub(super) unborn: HashMap<InodeNumber, Unborn>,
    /// The damage that a saved queue has in the data of the file that is being copied.
    pub(super) damage: Vec<Damage>,
    /// The copy that is being filled.
    copy: Option<Draft>,
    /// The last complete copy of each file, with its [`mode_mask`].
    copies: HashMap<InodeNumber, (InodeNumber, u16)>,
}

/// A copy that still has the suffix [`PARTIAL`].
#[derive(Clone, Debug)]
struct Draft {
    original: InodeNumber,
    inode: InodeNumber,
    directory: Stored,
    name: Name,
}

/// Where and how an inode was to be created.
#[derive(Clone, Debug)]
pub(super) struct Unborn {
    pub(super) place: ParentAndName,
    pub(super) new: NewInode,
}

/// Saves the files of rejected changes.
pub struct RecoveryDirectory {
    mount: Arc<Mount>,
    /// The names under which files were recently found. The cluster cannot supply them: a file does not
    /// record its directory.
    file_names: Mutex<Cache<InodeNumber, ParentAndName>>,
}

impl RecoveryDirectory {
    pub(crate) fn new(mount: Arc<Mount>) -> Self {
        RecoveryDirectory {
            file_names: Mutex::new(Cache::new(FILE_NAMES_MAX)),
            mount,
        }
    }

    /// Returns the outermost directory that this mount can reach.
    fn top(&self) -> InodeNumber {
        self.mount
            .cluster
            .scope()
            .map_or(InodeNumber::ROOT, |scope| scope.root)
    }

    /// Adapts `inode` to a mount token with a fixed owner, which permits no other owner and no set-ID bits.
    fn permitted(&self, mut inode: NewInode) -> NewInode {
        if let Some(owner) = self.mount.cluster.scope().and_then(|scope| scope.owner) {
            inode.uid = owner.uid;
            inode.gid = owner.gid;
            inode.mode &= 0o1777;
        }
        inode
    }

    /// Records the name of the file `inode`, so that a copy in the recovery directory can have the same name.
    /// This is called after a lookup, creation or rename. It is also called when a file is opened for
    /// writing, because the kernel skips the lookup for files that it knows from a listing.
    pub fn note_name(&self, inode: InodeNumber, parent: InodeNumber, name: Name) {
        self.file_names.lock().insert(inode, (parent, name));
    }

    /// Applies `change`, a deferred creation, in the recovery directory instead of in its original parent.
    /// The inode keeps its number, so its data and its children follow it. Returns the path, or `None` if the
    /// cluster rejects the creation. After an error, the caller must retry later.
    pub(super) async fn divert(
        &self,
        change: &Change,
        (parent, name): ParentAndName,
        recovery: &mut Recovery,
    ) -> Result<Option<String>, FsError> {
        let [statement, Operation::Create { inode, .. }] = &change.operations else {
            return Ok(None);
        };
        // The new parent has no default ACL, so the inode gets the ACLs that it was predicted to inherit.
        let statement = match *statement {
            Operation::DeferredCreation { at, inode, .. } => Operation::Deferred {
                at,
                inode,
                other: None,
            },
            _ => statement.clone(),
        };
        let acls = Vec::from_iter(change.extras.iter().flat_map(|extras| &extras.xattrs).flat_map(
            |(name, value)| {
                let set = value
                    .clone()
                    .map(|value| set_xattr(Target::Inode(change.subject), name.clone(), value));
                set.into_iter().flat_map(|set| [statement.clone(), set])
            },
        ));
        // `cp -a` gives a file away after it has created it.
        let queued = self.mount.leases.lock().queue.queued_changes();
        let mut states = queued.iter().rev().flat_map(|later| &later.predicted);
        let owner = states
            .find(|after| after.inode == change.subject)
            .map_or(inode.uid, |after| after.uid);
        for _ in 0..ATTEMPTS_MAX {
            let diverting = async {
                let mirror = self.mirror(parent, owner, recovery).await?;
                self.create_beside(&mirror, &name, inode, Some(&statement), &acls)
                    .await
            };
            if let Some((_, path)) = after_attempt(diverting.await, recovery)? {
                return Ok(Some(path));
            }
        }
        Ok(None)
    }

    /// Creates the counterpart of one of [`Recovery::unborn`], without data, and returns its path.
    pub(super) async fn store_unborn(
        &self,
        inode: InodeNumber,
        recovery: &mut Recovery,
    ) -> Result<Option<String>, FsError> {
        let Some(Unborn { place, new }) = recovery.unborn.get(&inode).cloned() else {
            return Ok(None);
        };
        let storing = async {
            if new.kind == NewKind::Directory {
                return self.mirror(inode, new.uid, recovery).await;
            }
            let mirror = self.mirror(place.0, new.uid, recovery).await?;
            self.create_beside(&mirror, &place.1, &self.permitted(new), None, &[])
                .await
        };
        Ok(after_attempt(storing.await, recovery)?.map(|(_, path)| path))
    }

    /// Saves a copy of `inode` as applications on this mount see it: its committed data, overlaid with the
    /// sealed packs of `file`. Returns the path and what the copy lacks, or `None` if it is not a regular
    /// file or the cluster rejects the copy. The caller holds the commit lock, and must retry later after an
    /// error.
    ///
    /// `places` are the names that this mount knows for the file. The copy gets the first.
    pub(super) async fn store_copy(
        &self,
        inode: InodeNumber,
        file: Option<&OpenInode>,
        places: &[ParentAndName],
        recovery: &mut Recovery,
    ) -> Result<Option<String>, FsError> {
        let pending = file.and_then(|file| Written::pending(&file.state.lock()));
        let (parent, name) = match places.first() {
            Some(place) => place.clone(),
            None => (self.top(), name_by_number("file", inode)?),
        };
        let cluster = &*self.mount.cluster;
        for attempt in 1..=ATTEMPTS_MAX {
            let original = unless_rejected(cluster.ask(Query::attributes(inode)).await)?;
            let written = pending
                .clone()
                .or_else(|| original.clone().map(Written::committed));
            let Some(written) = written.filter(|written| written.seen.kind == FileKind::File) else {
                return Ok(None);
            };
            let seen = &written.seen;
            // The last attempt must not fail because of a snapshot, and those of another cluster are no use.
            let top = (attempt < ATTEMPTS_MAX && seen.inode == inode).then(|| self.top());
            let source = written.source(cluster, original, top).await?;
            let copying = async {
                let is_owners = match &source {
                    Some(Source { file, .. }) => self.is_for_owner(file, &written, places).await?,
                    None => !places.is_empty(),
                };
                let reader = if is_owners { seen.uid } else { 0 };
                let draft = self.create_copy(seen, parent, &name, reader, recovery).await?;
                let missing = self.fill(draft.inode, &written, source.as_ref()).await?;
                let doubtful = describe(damaged(&recovery.damage, &written.packs), DAMAGED);
                let flaws: Vec<String> = missing.into_iter().chain(doubtful).collect();
                if flaws.is_empty() {
                    self.publish(&draft, &name).await
                } else {
                    let path = path_in(&draft.directory, &draft.name);
                    Ok(format!("{path} ({})", flaws.join("; ")))
                }
            };
            if let Some(path) = after_attempt(copying.await, recovery)? {
                if let Some(copy) = recovery.copy.take() {
                    recovery
                        .copies
                        .insert(copy.original, (copy.inode, mode_mask(seen)));
                }
                return Ok(Some(path));
            }
        }
        Ok(None)
    }

    /// Gives `copy` its data and its time. Returns a description of the ranges that it lacks, if any.
    async fn fill(
        &self,
        copy: InodeNumber,
        written: &Written,
        source: Option<&Source>,
    ) -> Result<Option<String>, FsError> {
        let Written { seen, base, .. } = written;
        let allocated_bytes = seen.allocated_bytes.max(base.allocated_bytes);
        let (reliable_bytes, cause) = match source {
            Some(Source { file, bytes }) if self.fits_quotas(copy, allocated_bytes).await? => {
                let shared_bytes = self.share_content(file.inode, copy, *bytes).await?;
                if file.content_version < base.content_version {
                    (0, OUTDATED)
                } else {
                    (shared_bytes, GONE)
                }
            }
            _ => {
                if source.is_some() {
                    // An earlier attempt may have shared some of the data.
                    self.resize(copy, 0).await?;
                }
                if written.is_over_holes() && base.size > 0 {
                    self.resize(copy, base.size).await?;
                }
                (0, if source.is_some() { OVER_QUOTA } else { GONE })
            }
        };
        for pack in &written.packs {
            self.write_copy(copy, pack).await?;
        }
        let changes = AttributeChanges {
            mtime: Some(SetTime::At(seen.mtime)),
            ..AttributeChanges::default()
        };
        self.change(copy, changes).await?;
        Ok(describe(written.missing(reliable_bytes), cause))
    }

    /// Renames a complete copy to `name`, or to `name.~N~` if that is taken, and returns its path.
    async fn publish(&self, draft: &Draft, name: &Name) -> Result<String, FsError> {
        let parent = draft.directory.0;
        let mut taken = 0;
        loop {
            let free = numbered(name, taken)?;
            let rename = Operation::Rename {
                from_parent: Target::Inode(parent),
                from_name: draft.name.clone(),
                to_parent: Target::Inode(parent),
                to_name: free.clone(),
                mode: RenameMode::NoReplace,
                held: OpenBySender::Yes,
            };
            match self.send_alone(rename).await {
                Ok(_) => {}
                Err(FsError::Exists) => {
                    taken += 1;
                    continue;
                }
                // The reply to an earlier attempt was lost.
                Err(FsError::NotFound) if self.is_at(draft.inode, &[(parent, free.clone())]).await? => {}
                Err(error) => return Err(error),
            }
            return Ok(path_in(&draft.directory, &free));
        }
    }

    async fn write_copy(&self, copy: InodeNumber, pack: &Pack) -> Result<(), FsError> {
        let mut retries = ChunkRetries::default();
        let mut overdraws = false;
        loop {
            let mut write = Command::of(Vec::new());
            let stored = self
                .mount
                .add_write(&mut write, Target::Inode(copy), pack, &mut retries)
                .await?;
            let session = write.chunks[0].id.session;
            let sent = if overdraws {
                self.overdraw(write, &stored).await
            } else {
                self.mount.leases.send_command(write, &stored, 0).await
            };
            match sent {
                Err(FsError::QuotaExceeded) if !overdraws => overdraws = true,
                Err(FsError::ChunkDead) => retries.record(session)?,
                sent => return sent.map(drop),
            }
        }
    }

    /// Whether `copy` can take `bytes` and leave as much for the service that has taken over, which may share
    /// its quotas.
    async fn fits_quotas(&self, copy: InodeNumber, bytes: u64) -> Result<bool, FsError> {
        let quotas = self.mount.cluster.ask(Query::quotas(copy)).await?;
        Ok(quotas.iter().all(|quota| {
            quota
                .limits
                .bytes
                .is_none_or(|limit| bytes <= limit.saturating_sub(quota.used.bytes) / 2)
        }))
    }

    /// Applies `operation`, a change of attributes or extended attributes, to the saved copy of `original`,
    /// if there is one.
    pub(super) async fn change_copy(
        &self,
        original: InodeNumber,
        mut operation: Operation,
        recovery: &Recovery,
    ) -> Result<(), FsError> {
        if let Some((copy, mask)) = recovery.copies.get(&original)
            && let Operation::SetAttributes { inode, .. }
            | Operation::SetXattr { inode, .. }
            | Operation::RemoveXattr { inode, .. } = &mut operation
        {
            *inode = Target::Inode(*copy);
            if let Operation::SetAttributes { changes, .. } = &mut operation {
                changes.mode = changes.mode.map(|mode| mode & mask);
            }
            unless_rejected(self.send_alone(operation).await)?;
        }
        Ok(())
    }

    async fn change(&self, copy: InodeNumber, changes: AttributeChanges) -> Result<(), FsError> {
        let inode = Target::Inode(copy);
        self.send_alone(Operation::SetAttributes { inode, changes })
            .await
            .map(drop)
    }

    async fn resize(&self, copy: InodeNumber, size: u64) -> Result<(), FsError> {
        let changes = AttributeChanges {
            size: Some(size),
            ..AttributeChanges::default()
        };
        self.change(copy, changes).await
    }

    /// Whether the owner of the `written` file may have the data of `source`, which may have been written for
    /// another owner, or in a place that this one could not reach.
    async fn is_for_owner(
        &self,
        source: &Attributes,
        written: &Written,
        places: &[ParentAndName],
    ) -> Result<bool, FsError> {
        if source.uid != written.seen.uid || !self.is_at(source.inode, places).await? {
            return Ok(false);
        }
        // The directories of the copy get today's permissions, which say nothing about another version.
        if let Some(snapshot) = source.inode.snapshot()
            && source.content_version != written.base.content_version
        {
            for (parent, _) in places {
                if !self.has_same_access(*parent, snapshot).await? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Whether `directory` and its ancestors have the parents and permissions that they had in `snapshot`.
    async fn has_same_access(&self, directory: InodeNumber, snapshot: SnapshotId) -> Result<bool, FsError> {
        let cluster = &*self.mount.cluster;
        let mut at = directory;
        loop {
            let now = unless_rejected(cluster.ask(Query::attributes(at)).await)?;
            let then = unless_rejected(cluster.ask(Query::attributes(at.in_snapshot(snapshot))).await)?;
            let Some((now, then)) = now.zip(then) else {
                return Ok(false);
            };
            if (now.mode, now.uid, now.gid) != (then.mode, then.uid, then.gid)
                || self.acl_of(&now).await? != self.acl_of(&then).await?
            {
                return Ok(false);
            } else if at == self.top() {
                return Ok(true);
            } else if now.parent == at || now.parent != then.parent.in_present() {
                return Ok(false);
            }
            at = now.parent;
        }
    }

    async fn acl_of(&self, directory: &Attributes) -> Result<Option<Bytes>, FsError> {
        if directory.xattr_count > 0 {
            let query = Query::xattr(directory.inode, AclKind::Access.name());
            unless_rejected(self.mount.cluster.ask(query).await)
        } else {
            Ok(None)
        }
    }

    /// Whether one of `places` names `inode`, now or in the snapshot that it belongs to.
    async fn is_at(&self, inode: InodeNumber, places: &[ParentAndName]) -> Result<bool, FsError> {
        for (parent, name) in places {
            let directory = inode.snapshot().map_or(*parent, |id| parent.in_snapshot(id));
            let found = unless_rejected(
                self.mount
                    .cluster
                    .ask(Query::lookup(directory, name.clone()))
                    .await,
            )?;
            if found.is_some_and(|found| found.inode == inode) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the copy that is being filled. If there is none, creates an empty file with the owner and mode
    /// of `seen`, which only `reader` and root can reach.
    async fn create_copy(
        &self,
        seen: &Attributes,
        parent: InodeNumber,
        name: &Name,
        reader: u32,
        recovery: &mut Recovery,
    ) -> Result<Draft, FsError> {
        if let Some(copy) = &recovery.copy
            && copy.original == seen.inode
        {
            return Ok(copy.clone());
        }
        let new = NewInode {
            kind: NewKind::File,
            mode: seen.mode & mode_mask(seen),
            uid: seen.uid,
            gid: seen.gid,
        };
        let directory = self.mirror(parent, reader, recovery).await?;
        let partial = with_suffix(name, PARTIAL, NAME_BYTES_MAX - DUPLICATE_SUFFIX_BYTES)?;
        let (inode, name) = self
            .create_numbered(directory.0, &partial, &self.permitted(new), None, &[])
            .await?;
        let draft = Draft {
            original: seen.inode,
            inode,
            directory,
            name,
        };
        Ok(recovery.copy.insert(draft).clone())
    }

    /// Returns how many of the first `bytes` it has shared.
    async fn share_content(&self, from: InodeNumber, to: InodeNumber, bytes: u64) -> Result<u64, FsError> {
        let mut offset = 0;
        while offset < bytes {
            let share = Operation::CopyRange {
                from: Target::Inode(from),
                range: FileRange {
                    offset,
                    length: bytes - offset,
                },
                to: Target::Inode(to),
                to_offset: offset,
                privileges: Privileges::Keep,
            };
            match self.send_alone(share).await?.results[..] {
                [OperationResult::Processed { bytes }, ..] if bytes > 0 => offset += bytes,
                // The original has become shorter.
                _ => break,
            }
        }
        Ok(offset)
    }

    /// Returns the counterpart of `directory` for the files of `owner`, creating missing directories on its
    /// path.
    async fn mirror(
        &self,
        directory: InodeNumber,
        owner: u32,
        recovery: &mut Recovery,
    ) -> Result<Stored, FsError> {
        let mut missing: Vec<(InodeNumber, Name, NewInode, Option<Bytes>)> = Vec::new();
        let mut at = directory;
        let mut mirror = loop {
            if let Some(mirror) = recovery.mirrors.get(&(owner, at)) {
                break mirror.clone();
            }
            if at == self.top() {
                let incident = self.create_incident_directory(owner).await?;
                recovery.mirrors.insert((owner, at), incident.clone());
                break incident;
            }
            // In a damaged saved queue, a directory may be its own ancestor.
            let is_repeated = missing.iter().any(|(directory, ..)| *directory == at);
            let (Unborn { place, new }, acl) = match recovery.unborn.get(&at).filter(|_| !is_repeated) {
                Some(unborn) => (unborn.clone(), None),
                None => self.original_of(at).await?,
            };
            missing.push((at, place.1, new, acl));
            at = place.0;
        };
        for (directory, name, new, acl) in missing.into_iter().rev() {
            let acl =
                Vec::from_iter(acl.map(|acl| set_xattr(Target::Created(0), AclKind::Access.name(), acl)));
            mirror = self
                .create_beside(&mirror, &name, &self.permitted(new), None, &acl)
                .await?;
            recovery.mirrors.insert((owner, directory), mirror.clone());
        }
        Ok(mirror)
    }

    /// Returns the place, the permissions and the ACL that the counterpart of `directory` gets.
    async fn original_of(&self, directory: InodeNumber) -> Result<(Unborn, Option<Bytes>), FsError> {
        let cluster = &*self.mount.cluster;
        if let Some(found) = unless_rejected(cluster.ask(Query::attributes(directory)).await)?
            && let Some(place) = self.place_of(directory, found.parent).await?
        {
            let Attributes { mode, uid, gid, .. } = found;
            let has_fixed_owner = cluster.scope().is_some_and(|scope| scope.owner.is_some());
            let acl = if has_fixed_owner {
                None
            } else {
                self.acl_of(&found).await?
            };
            let kind = NewKind::Directory;
            let new = NewInode { kind, mode, uid, gid };
            return Ok((Unborn { place, new }, acl));
        }
        // Another mount has removed it.
        let place = (self.top(), name_by_number("directory", directory)?);
        let new = PRIVATE_DIRECTORY;
        Ok((Unborn { place, new }, None))
    }

    async fn create_incident_directory(&self, owner: u32) -> Result<Stored, FsError> {
        let cluster = &*self.mount.cluster;
        let mut name = format!("{}-{}", timestamp(cluster.now()), cluster.session());
        let create = Operation::Create {
            parent: Target::Inode(self.top()),
            name: Name::new(RECOVERY_DIRECTORY)?,
            inode: self.permitted(NewInode {
                mode: LISTED_MODE,
                ..PRIVATE_DIRECTORY
            }),
            existing: IfExists::Open,
        };
        let parent = match self.send_alone(create).await {
            // A file has taken the name.
            Err(FsError::NotDirectory) => {
                name = format!("{RECOVERY_DIRECTORY}-{name}");
                (self.top(), String::new())
            }
            outcome => {
                let found = entry_of(&outcome?)?;
                // Earlier releases made it private, as well as each incident in it.
                if owner != 0 && (found.uid, found.mode & 0o777) == (0, PRIVATE_DIRECTORY.mode) {
                    let changes = AttributeChanges {
                        mode: Some(LISTED_MODE),
                        ..AttributeChanges::default()
                    };
                    unless_rejected(self.change(found.inode, changes).await)?;
                }
                (found.inode, format!("/{RECOVERY_DIRECTORY}"))
            }
        };
        let incident = self.permitted(NewInode {
            uid: owner,
            ..PRIVATE_DIRECTORY
        });
        self.create_beside(&parent, &Name::new(name)?, &incident, None, &[])
            .await
    }

    /// Returns the name of `directory` with its `parent`; `None` if it is no longer in that listing.
    async fn place_of(
        &self,
        directory: InodeNumber,
        parent: InodeNumber,
    ) -> Result<Option<ParentAndName>, FsError> {
        let mut after = 0;
        loop {
            let list = Query::read_directory(parent, after, DIRECTORY_REPLY_BYTES_MAX, EntryDetail::Name);
            let Some(page) = unless_rejected(self.mount.cluster.ask(list).await)? else {
                return Ok(None);
            };
            let found = page.entries.iter().find(|entry| entry.inode == directory);
            match (found, page.entries.last()) {
                (Some(found), _) => return Ok(Some((parent, found.name.clone()))),
                (None, Some(last)) if !page.end => after = last.cookie,
                (None, _) => return Ok(None),
            }
        }
    }

    /// Like [`Self::create_numbered`], but returns the path.
    async fn create_beside(
        &self,
        parent: &Stored,
        name: &Name,
        inode: &NewInode,
        marker: Option<&Operation>,
        then: &[Operation],
    ) -> Result<Stored, FsError> {
        let (created, free) = self.create_numbered(parent.0, name, inode, marker, then).await?;
        Ok((created, path_in(parent, &free)))
    }

    /// Creates `inode` in `parent` as `name`, or as `name.~N~` if that is taken. A deferred creation has
    /// a `marker`, which supplies the inode number. The operations `then` follow in the same command.
    async fn create_numbered(
        &self,
        parent: InodeNumber,
        name: &Name,
        inode: &NewInode,
        marker: Option<&Operation>,
        then: &[Operation],
    ) -> Result<(InodeNumber, Name), FsError> {
        let mut taken = 0;
        loop {
            let free = numbered(name, taken)?;
            let create = Operation::Create {
                parent: Target::Inode(parent),
                name: free.clone(),
                inode: inode.clone(),
                existing: IfExists::Refuse,
            };
            let operations = marker.into_iter().chain([&create]).chain(then);
            let command = Command::of(operations.cloned().collect());
            match self.send(command).await {
                Err(FsError::Exists) => taken += 1,
                outcome => {
                    // `send_command` assumes that a deferred creation is already cached, but this one has a
                    // different parent.
                    self.mount.leases.lock().view.forget(parent);
                    return Ok((entry_of(&outcome?)?.inode, free));
                }
            }
        }
    }

    async fn send_alone(&self, operation: Operation) -> Result<Outcome, FsError> {
        self.send(Command::single(operation)).await
    }

    /// Sends a command without chunks. It asks for an overdraft only if it needs one.
    async fn send(&self, command: Command) -> Result<Outcome, FsError> {
        match self.mount.leases.send_command(command.clone(), &[], 0).await {
            Err(FsError::QuotaExceeded) => self.overdraw(command, &[]).await,
            sent => sent,
        }
    }

    /// Sends a command again that a quota has refused.
    async fn overdraw(&self, mut command: Command, stored: &[FreshChunk]) -> Result<Outcome, FsError> {
        command.operations.push(Operation::Require(Condition::Recovering));
        self.mount.leases.send_command(command, stored, 0).await
    }

    /// Records that `name` in `parent` refers to `found`.
    pub(crate) fn note_found(&self, found: &Attributes, parent: InodeNumber, name: &Name) {
        if found.kind == FileKind::File {
            self.note_name(found.inode, parent, name.clone());
        }
    }

    pub(crate) fn name_of(&self, inode: InodeNumber) -> Option<ParentAndName> {
        self.file_names.lock().get(&inode).cloned()
    }
}

/// Returns the mode bits that a copy of `original` may have. The copy has no ACL, which may have denied what
/// the other bits grant.
fn mode_mask(original: &Attributes) -> u16 {
    if original.xattr_count > 0 { !0o077 } else { !0 }
}

/// Formats `time` for a name that sorts by it.
pub(super) fn timestamp(time: Timestamp) -> impl std::fmt::Display {
    let time = jiff::Timestamp::from_second(time.seconds).unwrap_or_default();
    time.strftime("%Y%m%dT%H%M%SZ")
}

fn set_xattr(inode: Target, name: XattrName, value: Bytes) -> Operation {
    Operation::SetXattr {
        inode,
        name,
        value,
        mode: XattrMode::Set,
    }
}

fn path_in(directory: &Stored, name: &Name) -> String {
    format!("{}/{}", directory.1, String::from_utf8_lossy(name.as_bytes()))
}

/// Returns the name to try after `taken` others.
fn numbered(name: &Name, taken: u32) -> Result<Name, FsError> {
    if taken == 0 {
        Ok(name.clone())
    } else {
        with_suffix(name, &format!(".~{taken}~"), NAME_BYTES_MAX)
    }
}

/// Appends `suffix` to as much of `name` as fits into `bytes_max`.
fn with_suffix(name: &Name, suffix: &str, bytes_max: usize) -> Result<Name, FsError> {
    let whole = name.as_bytes();
    let room = whole.len().min(bytes_max - suffix.len());
    let end = str::from_utf8(whole).map_or(room, |text| text.floor_char_boundary(room));
    Name::new([&whole[..end], suffix.as_bytes()].concat())
}

fn name_by_number(kind: &str, inode: InodeNumber) -> Result<Name, FsError> {
    Name::new(format!("{kind}-{inode}"))
}

/// Returns the value of an attempt, or `None` if the next attempt needs a new directory. After an error, the
/// caller must pause before it retries.
fn after_attempt<T>(result: Result<T, FsError>, recovery: &mut Recovery) -> Result<Option<T>, FsError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(FsError::NoSpace | FsError::QuotaExceeded) => Err(FsError::NoSpace),
        Err(error) if error.is_undecided() => Err(error),
        // The client has already logged that the mount has lost its access.
        Err(FsError::AccessDenied) => Ok(None),
        Err(error) => {
            tracing::error!(%error, "cannot store a file in the recovery directory");
            *recovery = Recovery {
                unborn: std::mem::take(&mut recovery.unborn),
                damage: std::mem::take(&mut recovery.damage),
                ..Recovery::default()
            };
            Ok(None)
        }
    }
}
