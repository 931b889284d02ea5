//! Immutable views of the metadata, which serve all queries.
//!
//! A view never waits for writers. Its rejections ([`Failure::Rejected`]) are the same on every node at that
//! log index, unlike storage faults. An inode's number determines whether it is read from the live filesystem
//! or from a snapshot.

use std::collections::BTreeMap;

use crate::tokens::links::Link;
use crate::tokens::tables::Links;
use bytes::Bytes;
use quorumfs_proto::limits::{DIRECTORY_REPLY_BYTES_MAX, EXTENTS_REPLY_MAX};
use quorumfs_proto::lock::FileLocks;
use quorumfs_proto::path_lock::LockedPath;
use quorumfs_proto::permissions::{User, depends_on_acl};
use quorumfs_proto::query::{DirectoryEntry, DirectoryPage, EntryDetail, ExtentsPage, NAMES_ASKED_MAX};
use quorumfs_proto::{Acl, AclKind};
use quorumfs_proto::{
    Attributes, ChunkId, FileKind, FsError, InodeNumber, Name, Query, Reply, SessionId, SymlinkTarget,
    Timestamp, XattrName,
};

use super::fault::{Failure, StorageFault};
use super::limits::level;
use super::tables::{
    ChunkRecord, Chunks, DirentKey, DirentRecord, Dirents, HiddenRow, InodeRecord, LockSessions, Locks,
    OpenUntilToken, PathLocks, Pins, Position, Reclaimable, RowOf, Rows, SessionRecord, Sessions, Symlinks,
    Xattrs,
};
use super::tokens::TokenId;
use crate::store::overlay::{KeyRange, Layers};
use crate::store::summary::{NamedChange, Summary};

/// Entries of a directory in the order of their cookies, without attributes.
type Entries<'a> = Box<dyn Iterator<Item = Result<DirectoryEntry, StorageFault>> + 'a>;

/// The state at one moment. Cheap to make and to clone.
#[derive(Clone, quorumfs_macros::ThreadSafe)]
pub struct View {
    pub(super) layers: Layers,
    pub(super) summary: Summary,
}

impl View {
    /// Executes a query. [`Query::Space`] and [`Query::SpaceAdvice`] depend on the disks, and
    /// [`Query::Prefetch`] on the leases, so they fail here with [`FsError::NotSupported`].
    pub fn answer(&self, query: &Query) -> Result<Reply, Failure> {
        match query {
            Query::Lookup { parent, name } => self.lookup(*parent, name).map(Reply::Attributes),
            Query::LookupAll(parent, names) => self.lookup_all(*parent, names).map(Reply::Entries),
            Query::Attributes { inode } | Query::Identify { inode } => {
                self.attributes(*inode).map(Reply::Attributes)
            }
            Query::Resolve { from, path } => self.resolve(*from, path).map(Reply::Attributes),
            Query::ReadDirectory {
                inode,
                after,
                bytes_max,
                detail,
            } => self
                .read_directory(*inode, *after, *bytes_max, *detail)
                .map(Reply::Entries),
            Query::Object { from, path, detail } => Ok(Reply::Object(Box::new(
                self.look_up_object(*from, path, *detail)?,
            ))),
            Query::ReadLink { inode } => self.read_link(*inode).map(Reply::Target),
            Query::GetXattr { inode, name } => self.xattr(*inode, name).map(Reply::XattrValue),
            Query::ListXattrs { inode } => self.xattr_names(*inode).map(Reply::XattrNames),
            Query::Extents {
                inode,
                from,
                to,
                extents_max,
            } => self.extents(*inode, *from, *to, *extents_max).map(Reply::Extents),
            Query::Unchanged {
                inode,
                version,
                range,
            } => self.is_unchanged(*inode, *version, range).map(Reply::Unchanged),
            Query::Space | Query::SpaceAdvice | Query::Prefetch(_) | Query::FileUser(_) => {
                Err(FsError::NotSupported.into())
            }
            Query::Locks { inode } => Ok(Reply::Locks(self.locks(*inode)?)),
            Query::Quotas { inode } if inode.is_past() => Ok(Reply::Quotas(Vec::new())),
            Query::Quotas { inode } => {
                let mut quotas = self.quotas(*inode)?;
                quotas.retain(|quota| self.summary.has_quota(quota.directory));
                Ok(Reply::Quotas(quotas))
            }
            Query::PathLocks { path } => Ok(Reply::PathLocks(self.path_locks(path)?)),
            Query::Fate { inode, directory } => self.fate(*inode, *directory).map(Reply::Fate),
            Query::Journal(query) => Ok(Reply::Journal(self.journal_page(query)?)),
            Query::Past(query) => self.query_snapshots(query),
            Query::ListKeys(query) => self.list_keys(query, None).map(Reply::Keys),
            Query::ListKeysFor(query, reader) => self.list_keys(query, Some(reader)).map(Reply::Keys),
            Query::Settings => Ok(Reply::Settings(self.settings()?)),
            Query::Durability => Ok(Reply::Durability(self.durability()?)),
            Query::WriteBack => Ok(Reply::WriteBack(self.write_back()?)),
            Query::DefersRewrites => Ok(Reply::DefersRewrites(self.defers_rewrites()?)),
        }
    }

    /// Returns the attributes of an inode, with or without a name.
    ///
    /// # Errors
    /// [`FsError::Stale`] if it does not exist.
    pub fn attributes(&self, inode: InodeNumber) -> Result<Attributes, Failure> {
        Ok(self.inode(inode)?.reply())
    }

    /// Returns the attributes of the inode with this name in the directory.
    pub fn lookup(&self, parent: InodeNumber, name: &Name) -> Result<Attributes, Failure> {
        self.directory(parent)?;
        if parent.is_list() {
            let snapshot = self.snapshot_named(name)?;
            return Ok(self.listed(parent, snapshot)?.ok_or(FsError::NotFound)?);
        }
        let snapshot = self.summary.snapshot_of(parent)?;
        let key = DirentKey::new(parent.in_present(), name);
        let entry = self.get_at::<Dirents>(snapshot, &key)?.ok_or(FsError::NotFound)?;
        let Some(snapshot) = snapshot else {
            return self.attributes(entry.inode);
        };
        if self.summary.hides_entries(parent) || !self.has_inode(snapshot, entry.inode)? {
            return Err(FsError::NotFound.into());
        }
        self.attributes(entry.inode.in_snapshot(snapshot.id))
    }

    fn lookup_all(&self, parent: InodeNumber, names: &[Name]) -> Result<DirectoryPage, Failure> {
        if names.len() > NAMES_ASKED_MAX {
            return Err(FsError::InvalidArgument.into());
        }
        let mut entries = Vec::new();
        for name in names {
            match Failure::split(self.lookup(parent, name))? {
                Ok(found) => entries.push(DirectoryEntry {
                    name: name.clone(),
                    inode: found.inode,
                    kind: found.kind,
                    cookie: name.cookie(),
                    attributes: Some(found),
                }),
                Err(FsError::NotFound) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(DirectoryPage { entries, end: true })
    }

    /// Returns the attributes of the inode at this path, starting at `from`; symbolic links are not followed.
    pub fn resolve(&self, from: InodeNumber, path: &[Name]) -> Result<Attributes, Failure> {
        let mut found = self.attributes(from)?;
        for name in path {
            found = self.lookup(found.inode, name)?;
        }
        Ok(found)
    }

    /// Returns the directories that a path query searches, whether or not it succeeds.
    pub fn passed_by(&self, query: &Query) -> Vec<InodeNumber> {
        let Query::Resolve { from, path } = query else {
            return Vec::new();
        };
        let mut passed = vec![*from];
        for name in &path[..path.len().saturating_sub(1)] {
            // The query's own reply reports the error.
            match self.lookup(passed[passed.len() - 1], name) {
                Ok(found) => passed.push(found.inode),
                Err(_) => break,
            }
        }
        passed
    }

    /// Returns entries after a cookie, about `bytes_max` bytes of them and at least one. Entries with equal
    /// cookies are never split across pages.
    pub fn read_directory(
        &self,
        directory: InodeNumber,
        after: u64,
        bytes_max: u32,
        detail: EntryDetail,
    ) -> Result<DirectoryPage, Failure> {
        self.directory(directory)?;
        let bytes_max = bytes_max.min(DIRECTORY_REPLY_BYTES_MAX) as usize;
        let mut page = DirectoryPage {
            entries: Vec::new(),
            end: true,
        };
        let mut bytes = 0;
        for entry in self.entries_after(directory, after)? {
            let mut entry = entry?;
            let same_as_last = page
                .entries
                .last()
                .is_some_and(|last| last.cookie == entry.cookie);
            if bytes >= bytes_max && !page.entries.is_empty() && !same_as_last {
                page.end = false;
                break;
            }
            bytes += entry.reply_bytes(detail);
            if detail == EntryDetail::Attributes {
                entry.attributes = Some(self.named(entry.inode)?);
            }
            page.entries.push(entry);
        }
        Ok(page)
    }

    pub(super) fn entries_after(&self, directory: InodeNumber, after: u64) -> Result<Entries<'_>, Failure> {
        if directory.is_list() {
            let entries = self.list_entries(directory, after)?;
            return Ok(Box::new(entries.into_iter().map(Ok)));
        }
        if self.summary.hides_entries(directory) {
            return Ok(Box::new(std::iter::empty()));
        }
        let snapshot = self.summary.snapshot_of(directory)?;
        let live = directory.in_present();
        // Saturating is safe, because no cookie reaches `u64::MAX`.
        let first = (live, after.saturating_add(1));
        let rows = self.scan_at::<Dirents>(snapshot, KeyRange::prefix(&live).starting_at(&first))?;
        let entry = move |(key, record): (DirentKey, Option<DirentRecord>)| {
            if let Some((snapshot, record)) = snapshot.zip(record)
                && !self.has_inode(snapshot, record.inode)?
            {
                return Ok(None);
            }
            Ok(record.map(|DirentRecord { inode, kind }| DirectoryEntry {
                name: key.name,
                inode: snapshot.map_or(inode, |snapshot| inode.in_snapshot(snapshot.id)),
                kind,
                cookie: key.cookie,
                attributes: None,
            }))
        };
        Ok(Box::new(
            rows.filter_map(move |row| row.and_then(entry).transpose()),
        ))
    }

    /// Returns the target of a symbolic link.
    ///
    /// # Errors
    /// [`FsError::InvalidArgument`] if the inode is not a symbolic link.
    pub fn read_link(&self, inode: InodeNumber) -> Result<SymlinkTarget, Failure> {
        if self.attributes(inode)?.kind != FileKind::Symlink {
            return Err(FsError::InvalidArgument.into());
        }
        let target = self.get_at::<Symlinks>(self.summary.snapshot_of(inode)?, &inode.in_present())?;
        Ok(target
            .ok_or_else(|| StorageFault::inconsistent(format!("symbolic link {inode} has no target")))?)
    }

    /// Returns the value of an extended attribute.
    pub fn xattr(&self, inode: InodeNumber, name: &XattrName) -> Result<Bytes, Failure> {
        if self.attributes(inode)?.xattr_count == 0 || HiddenRow::has_name(name) {
            return Err(FsError::NoAttribute.into());
        }
        let snapshot = self.summary.snapshot_of(inode)?;
        let key = (inode.in_present(), name.clone());
        let value = self.get_at::<Xattrs>(snapshot, &key)?;
        Ok(value.ok_or(FsError::NoAttribute)?)
    }

    /// Returns the names of all extended attributes, sorted.
    pub fn xattr_names(&self, inode: InodeNumber) -> Result<Vec<XattrName>, Failure> {
        if self.attributes(inode)?.xattr_count == 0 {
            return Ok(Vec::new());
        }
        let range = KeyRange::prefix(&inode.in_present());
        let mut names: Vec<XattrName> = if let snapshot @ Some(_) = self.summary.snapshot_of(inode)? {
            let rows = self.scan_at::<Xattrs>(snapshot, range)?;
            let names =
                rows.filter_map(|row| row.map(|((_, name), value)| value.and(Some(name))).transpose());
            names.collect::<Result<_, _>>()?
        } else {
            let keys = self.layers.scan_keys::<Xattrs>(range)?;
            keys.map(|key| key.map(|(_, name)| name))
                .collect::<Result<_, _>>()?
        };
        names.retain(|name| !HiddenRow::has_name(name));
        Ok(names)
    }

    /// Returns a file's attributes and the extents that overlap `from..to`. The extents are not clipped to
    /// the range.
    pub fn extents(
        &self,
        inode: InodeNumber,
        from: u64,
        to: u64,
        extents_max: u32,
    ) -> Result<ExtentsPage, Failure> {
        let record = self.inode(inode)?;
        record.require_file()?;
        let extents_max = extents_max.clamp(1, EXTENTS_REPLY_MAX) as usize;
        let (extents, known_to) = self.content_within(&record, from..to, extents_max)?;
        Ok(ExtentsPage {
            attributes: record.reply(),
            extents,
            known_to,
        })
    }

    /// Returns the locks on a file, except dormant ones; none if it does not exist.
    pub fn locks(&self, inode: InodeNumber) -> Result<FileLocks, Failure> {
        let mut file = self.get::<Locks>(&inode)?.unwrap_or_default();
        file.retain_sessions(|session| self.is_living(session));
        Ok(file)
    }

    /// Returns the locks on and below a path, and the recursive locks on its ancestors. Locks on paths that
    /// no longer exist are omitted.
    pub fn path_locks(&self, path: &[Name]) -> Result<Vec<LockedPath>, Failure> {
        let mut rows = Vec::new();
        for above in 0..path.len() {
            let names = path[..above].to_vec();
            let mut locks = self.get::<PathLocks>(&names)?.unwrap_or_default();
            locks.retain(|lock| lock.covers_below);
            rows.push((names, locks));
        }
        let below = KeyRange::prefix(&path.to_vec());
        rows.extend(self.collect::<PathLocks>(below, usize::MAX)?);
        let mut living = Vec::new();
        for (path, mut locks) in rows {
            locks.retain(|lock| !self.has_lost_user(lock));
            if !locks.is_empty() && Failure::split(self.resolve(InodeNumber::ROOT, &path))?.is_ok() {
                living.extend(locks.into_iter().map(|lock| LockedPath {
                    path: path.clone(),
                    lock,
                }));
            }
        }
        Ok(living)
    }

    /// Returns the record of a chunk that files refer to.
    pub fn chunk(&self, id: ChunkId) -> Result<Option<ChunkRecord>, Failure> {
        Ok(self.get::<Chunks>(&id)?)
    }

    /// Returns the chunks that files refer to, in order, after a given one.
    pub fn chunks_after(
        &self,
        after: Option<ChunkId>,
        max: usize,
    ) -> Result<Vec<(ChunkId, ChunkRecord)>, Failure> {
        Ok(self.collect::<Chunks>(KeyRange::following(after), max)?)
    }

    /// Like [`View::chunks_after`], but beginning with `first`.
    pub fn chunks_from(&self, first: ChunkId, max: usize) -> Result<Vec<(ChunkId, ChunkRecord)>, Failure> {
        Ok(self.collect::<Chunks>(KeyRange::ALL.starting_at(&first), max)?)
    }

    /// Returns a known session, alive or ended.
    pub fn session(&self, session: SessionId) -> Result<Option<SessionRecord>, Failure> {
        Ok(self.get::<Sessions>(&session)?)
    }

    /// Returns the number of files with recorded locks. Changes that a session manages locally are not
    /// reflected.
    pub fn locked_files(&self) -> Result<usize, Failure> {
        let mut count = 0;
        for row in self.layers.scan::<Locks>(KeyRange::ALL)? {
            let (_, mut file) = row?;
            file.retain_sessions(|session| self.is_living(session));
            count += usize::from(file != FileLocks::default());
        }
        Ok(count)
    }

    /// Counts the files on which `session` holds or manages locks, looking at no more than `max` files.
    pub fn files_locked_by(&self, session: SessionId, max: usize) -> Result<usize, Failure> {
        let range = KeyRange::prefix(&session);
        let mut count = 0;
        for (_, inode) in self.collect_keys::<LockSessions>(range, max)? {
            let file = self.locks(inode)?;
            count += usize::from(
                file.delegate == Some(session) || file.held.iter().any(|lock| lock.session == session),
            );
        }
        Ok(count)
    }

    /// Returns all known sessions.
    pub fn sessions(&self) -> Result<Vec<(SessionId, SessionRecord)>, Failure> {
        Ok(self.layers.all::<Sessions, _>()?)
    }

    /// Returns unlinked inodes that are kept until the session states that it does not have them open.
    pub fn unlinked_waiting_for(&self, session: SessionId, max: usize) -> Result<Vec<InodeNumber>, Failure> {
        let range = KeyRange::prefix(&session);
        let pins = self.collect_keys::<Pins>(range, max)?;
        Ok(pins.into_iter().map(|(_, inode)| inode).collect())
    }

    /// Returns inodes for which a [`super::LogBody::ReclaimUnlinked`] has work to do.
    pub fn reclaimable(&self, max: usize) -> Result<Vec<InodeNumber>, Failure> {
        let mut inodes = self.collect_keys::<Reclaimable>(KeyRange::ALL, max)?;
        // Pins that were too many to drop when their session ended.
        for (session, record) in self.sessions()? {
            if inodes.len() >= max {
                break;
            }
            if record.ended.is_some() {
                inodes.extend(self.unlinked_waiting_for(session, max - inodes.len())?);
            }
        }
        inodes.sort_unstable();
        inodes.dedup();
        Ok(inodes)
    }

    /// Returns the log position of this view.
    pub fn position(&self) -> &Position {
        &self.summary.position
    }

    /// Returns the log index of this view.
    pub fn index(&self) -> u64 {
        self.summary.position.index
    }

    /// Returns the effective time of the last command.
    pub fn last_stamp(&self) -> Timestamp {
        self.summary.last_stamp
    }

    /// Returns the feature level: it determines what `apply` does and is raised once all members support it.
    pub fn feature_level(&self) -> u32 {
        self.summary.feature_level
    }

    /// Rejects what needs a higher feature level, because some nodes may not support it yet.
    pub(crate) fn require_level(&self, level: u32) -> Result<(), FsError> {
        if self.summary.feature_level < level {
            return Err(FsError::NotSupported);
        }
        Ok(())
    }

    /// Returns a share link of the token `issuer`.
    pub fn link(&self, issuer: TokenId, id: TokenId) -> Result<Option<Link>, Failure> {
        Ok(self.get::<Links>(&(issuer, id))?)
    }

    /// Returns all share links, each with its issuer and its ID. Some may have expired.
    pub fn links(&self) -> Result<BTreeMap<(TokenId, TokenId), Link>, Failure> {
        Ok(self
            .layers
            .scan::<Links>(KeyRange::prefix(<Links as Rows>::PREFIX))?
            .collect::<Result<_, _>>()?)
    }

    /// Whether `user` has the `wanted` permissions on `inode`.
    pub(crate) fn permits(&self, user: &User, inode: &Attributes, wanted: u16) -> Result<bool, Failure> {
        let mut acl = None;
        if depends_on_acl(inode, Some(user.uid))
            && let Ok(value) = Failure::split(self.xattr(inode.inode, &AclKind::Access.name()))?
        {
            acl = Acl::decode(&value)?;
        }
        Ok(user.may(inode, acl.as_ref(), wanted))
    }

    /// Whether the REST API needs no token, because the cluster predates tokens and none has been created
    /// yet.
    pub fn is_open_until_token(&self) -> Result<bool, Failure> {
        let is_from_then = (level::AUDITS..level::TOKENS).contains(&self.summary.feature_level);
        Ok(is_from_then || self.get::<OpenUntilToken>(&())?.is_some())
    }

    /// Returns the number of inodes in use, including those without a name.
    pub fn inode_count(&self) -> u64 {
        self.summary.inode_count
    }

    /// Returns the change of the number of chunks that files refer to; see [`NamedChange`].
    pub fn named_change(&self) -> NamedChange {
        self.summary.named_change
    }

    pub(crate) fn get<R: Rows>(&self, key: &R::Key) -> Result<Option<R::Value>, StorageFault> {
        self.layers.get::<R>(key)
    }

    /// Returns the keys and values of at most `max` rows.
    pub(crate) fn collect<R: Rows>(
        &self,
        range: KeyRange,
        max: usize,
    ) -> Result<Vec<RowOf<R>>, StorageFault> {
        self.layers.scan::<R>(range)?.take(max).collect()
    }

    /// Returns at most `max` keys. Values, which may be large, are not read.
    pub(crate) fn collect_keys<R: Rows>(
        &self,
        range: KeyRange,
        max: usize,
    ) -> Result<Vec<R::Key>, StorageFault> {
        let keys = self.layers.scan_keys::<R>(range)?;
        keys.take(max).collect()
    }

    pub(crate) fn contains<R: Rows>(&self, key: &R::Key) -> Result<bool, StorageFault> {
        self.layers.contains::<R>(key)
    }

    pub(super) fn directory(&self, inode: InodeNumber) -> Result<(), Failure> {
        match self.attributes(inode)?.kind {
            FileKind::Directory => Ok(()),
            _ => Err(FsError::NotDirectory.into()),
        }
    }

    /// Returns the attributes of an inode that a directory entry references. A missing inode is a storage
    /// fault.
    pub(super) fn named(&self, inode: InodeNumber) -> Result<Attributes, Failure> {
        match Failure::split(self.inode(inode))? {
            Ok(record) => Ok(record.reply()),
            Err(_) => Err(StorageFault::inconsistent(format!(
                "a directory entry refers to the missing inode {inode}"
            ))
            .into()),
        }
    }

    pub(super) fn inode(&self, inode: InodeNumber) -> Result<InodeRecord, Failure> {
        if !inode.is_list() {
            return self.shown_inode(inode);
        }
        Ok(InodeRecord::new(self.list_attributes(inode)?))
    }
}
