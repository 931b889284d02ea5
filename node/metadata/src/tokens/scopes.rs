//! Decides which inodes are inside the scope of a mount token, and answers the queries of confined mounts.
//!
//! So that no request walks up a path, every inode records its innermost *boundary*: a directory with a quota
//! or a mount token. An inode is inside a scope if its chain of boundaries reaches the scope's root. In a
//! snapshot, the chain is read from that snapshot's rows. A token for the root directory needs no boundary.
//!
//! Invariant: an inode outside the scope gives [`FsError::Stale`], like one that does not exist.
//!
//! A file that is created without a name belongs to its session's scope, and an unlinked file stays in its
//! last scope. A file with hard links is inside every scope that has one of its names, and is *shared* if it
//! also has a name outside.

use quorumfs_proto::query::{DirectoryPage, EntryDetail};
use quorumfs_proto::quota::{Quota, QuotaLimits};
use quorumfs_proto::scope::Scope;
use quorumfs_proto::snapshot::Snapshot;
use quorumfs_proto::{
    Attributes, Command, FileKind, FsError, InodeNumber, Name, Query, Reply, SessionId, Timestamp,
};

use super::scope_index::Confinement;
use super::{ClusterKey, MountToken, TokenId};
use crate::fault::{Failure, StorageFault};
use crate::limits::QUOTAS_MAX;
use crate::quotas::queries::NO_DIRECTORY;
use crate::quotas::tables::ForeignNames;
use crate::store::overlay::KeyRange;
use crate::tables::{Inodes, Rows as _};
use crate::view::View;

/// Maximum number of names that are read in search of a shared file.
const SEARCHED_NAMES_MAX: usize = 10_000;

/// Whether `query` reads more of its inode than the listing of its directory shows.
fn shows_contents(query: &Query) -> bool {
    !matches!(
        query,
        Query::Attributes { .. } | Query::Identify { .. } | Query::Locks { .. } | Query::Quotas { .. }
    )
}

impl View {
    /// Whether the chain of boundaries that begins with `boundary` reaches `root`.
    pub(crate) fn reaches(
        &self,
        snapshot: Option<&Snapshot>,
        boundary: InodeNumber,
        root: InodeNumber,
    ) -> Result<bool, StorageFault> {
        Ok(root == InodeNumber::ROOT || self.find_boundary(snapshot, boundary, |at| at == root)? == root)
    }

    /// Returns the first wanted boundary in the chain that begins with `boundary`, or else [`NO_DIRECTORY`].
    pub(crate) fn find_boundary(
        &self,
        snapshot: Option<&Snapshot>,
        mut boundary: InodeNumber,
        is_wanted: impl Fn(InodeNumber) -> bool,
    ) -> Result<InodeNumber, StorageFault> {
        for _ in 0..=QUOTAS_MAX {
            if is_wanted(boundary) {
                return Ok(boundary);
            }
            if boundary == NO_DIRECTORY {
                break;
            }
            boundary = match self.summary.quotas.get(boundary) {
                Some(quota) if snapshot.is_none() => quota.around,
                // Quotas have no history, and an unlinked inode may record a directory that is no longer a
                // boundary.
                _ => self
                    .get_at::<Inodes>(snapshot, &boundary)?
                    .map_or(NO_DIRECTORY, |directory| directory.quota_directory),
            };
        }
        Ok(NO_DIRECTORY)
    }

    /// Whether `inode`, which records `boundary`, has a name below `root`, or had its last name there.
    pub(crate) fn has_name_in(
        &self,
        snapshot: Option<&Snapshot>,
        inode: InodeNumber,
        boundary: InodeNumber,
        root: InodeNumber,
    ) -> Result<bool, StorageFault> {
        if self.reaches(snapshot, boundary, root)? {
            return Ok(true);
        }
        for boundary in self.foreign_names(snapshot, inode)?.into_keys() {
            if self.reaches(snapshot, boundary, root)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether the live `file`, which records `boundary`, has a name that is not below `root`.
    pub(crate) fn has_name_outside(
        &self,
        file: InodeNumber,
        boundary: InodeNumber,
        root: InodeNumber,
    ) -> Result<bool, StorageFault> {
        for boundary in self.foreign_names(None, file)?.into_keys().chain([boundary]) {
            if !self.reaches(None, boundary, root)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether `file` has names both inside and outside the token's scope.
    pub fn is_shared(&self, token: TokenId, file: InodeNumber) -> Result<bool, Failure> {
        let root = self.summary.scopes.confinement(token)?.scope.root;
        let record = self.inode(file)?;
        Ok(record.attributes.links > 1
            && self.has_name_outside(file, record.quota_directory, root)?
            && self.has_name_in(None, file, record.quota_directory, root)?)
    }

    /// Whether a brief search finds a shared file in the token's scope.
    pub fn finds_shared_file(&self, token: TokenId) -> Result<bool, Failure> {
        let names = KeyRange::prefix(ForeignNames::PREFIX);
        for (file, _) in self.collect_keys::<ForeignNames>(names, SEARCHED_NAMES_MAX)? {
            if self.is_shared(token, file)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether `inode` exists and is inside the scope. A `.snapshots` directory is inside if its parent is.
    pub(crate) fn is_inside(
        &self,
        confinement: &Confinement,
        inode: InodeNumber,
    ) -> Result<bool, StorageFault> {
        let live = inode.in_present();
        let root = confinement.scope.root;
        let Ok(snapshot) = self
            .summary
            .snapshot_of(if inode.is_list() { live } else { inode })
        else {
            return Ok(false);
        };
        if let Some(snapshot) = snapshot
            && self.predates_access(confinement.token, snapshot)?
        {
            return Ok(false);
        }
        let Some(root) = snapshot.map_or(Some(root), |snapshot| {
            self.summary.scopes.root_in(root, snapshot.id)
        }) else {
            return Ok(false);
        };
        let Some(record) = self.get_at::<Inodes>(snapshot, &live)? else {
            return Ok(false);
        };
        Ok(live == root || self.has_name_in(snapshot, live, record.quota_directory, root)?)
    }

    /// Returns a mount token, even if it has expired or is not ready.
    pub fn mount_token(&self, id: TokenId) -> Option<&MountToken> {
        self.summary.scopes.tokens.get(&id)
    }

    /// Returns all mount tokens.
    pub fn mount_tokens(&self) -> Vec<(TokenId, MountToken)> {
        let tokens = self.summary.scopes.tokens.iter();
        tokens.map(|(id, token)| (*id, token.clone())).collect()
    }

    /// Whether the token exists and its directory has been counted. Later recounts do not change this.
    pub fn is_mount_token_ready(&self, id: TokenId) -> bool {
        self.summary.scopes.confinement(id).is_ok()
    }

    /// Returns the cluster key, which is stored with the first mount token and never changes.
    pub fn cluster_key(&self) -> Option<ClusterKey> {
        self.summary.scopes.cluster_key
    }

    /// Returns the mount token with which a known session was opened. The token may have been removed since.
    pub fn session_token(&self, session: SessionId) -> Option<TokenId> {
        self.summary.scopes.sessions.get(&session).copied()
    }

    /// Returns the live sessions whose mount token has been removed or has expired.
    pub fn revoked_sessions(&self, now: Timestamp) -> Vec<SessionId> {
        let living = self.living_sessions();
        living
            .filter(|session| self.summary.scopes.of_session(*session, now).is_err())
            .collect()
    }

    /// Whether the token is ready, and `inode` exists inside its scope.
    pub fn is_in_scope(&self, token: TokenId, inode: InodeNumber) -> Result<bool, StorageFault> {
        match self.summary.scopes.confinement(token) {
            Ok(confinement) => self.is_inside(&confinement, inode),
            Err(_) => Ok(false),
        }
    }

    /// Removes what lies outside the token's scope from the attributes of `directory`. Returns false if they
    /// must not be shown at all.
    pub fn confine(&self, token: TokenId, directory: &mut Attributes) -> bool {
        self.summary.scopes.confinement(token).is_ok_and(|confinement| {
            self.summary.scopes.hide_parent(&confinement, directory);
            // The attributes may be newer than this view, and show that the directory has been moved out.
            [directory.inode, directory.parent]
                .iter()
                .all(|inode| self.is_inside(&confinement, *inode).unwrap_or(false))
        })
    }

    /// Checks a command before the leader recalls leases for it, so that it cannot disturb mounts outside the
    /// scope. `apply` makes the final decision. Inodes that do not exist pass, because this command or one in
    /// flight may create them.
    pub fn check_command(&self, token: TokenId, command: &Command) -> Result<(), Failure> {
        let confinement = self.summary.scopes.confinement(token)?;
        self.require_part_in_place(token)?;
        for operation in &command.operations {
            match confinement.scope.permits(operation) {
                Err(_) if self.is_for_person(token)? => confinement.scope.permits_person(operation)?,
                decided => decided?,
            }
        }
        if confinement.scope.root == InodeNumber::ROOT {
            return Ok(());
        }
        // Names in a directory that is inside need no lookup: the mount may recall their leases by listing it
        // anyway.
        for inode in command.concerned_inodes(|_, _| None) {
            // To the lease table, the number 0 means every inode.
            let may_be_new = inode != NO_DIRECTORY && !inode.is_past() && !self.contains::<Inodes>(&inode)?;
            if !may_be_new && !self.is_inside(&confinement, inode)? {
                return Err(FsError::Stale.into());
            }
        }
        Ok(())
    }

    /// Checks that the token allows `query`. The caller checks the token's secret and expiry.
    pub fn check_query(&self, token: TokenId, query: &Query) -> Result<(), Failure> {
        let confinement = self.summary.scopes.confinement(token)?;
        self.require_part_in_place(token)?;
        match Scope::inode_required_by(query)? {
            Some(inode) if !self.is_inside(&confinement, inode)? => Err(FsError::Stale.into()),
            Some(inode) if shows_contents(query) => self.require_unwithdrawn(&confinement, inode),
            _ => Ok(()),
        }
    }

    /// Like [`View::answer`], but checks the query first, and leaves everything outside the scope out of the
    /// reply.
    pub fn answer_scoped(&self, token: TokenId, query: &Query) -> Result<Reply, Failure> {
        self.check_query(token, query)?;
        let confinement = &self.summary.scopes.confinement(token)?;
        let resolve = |from, path: &[Name]| {
            self.resolve_inside(confinement, from, path)
                .map(Reply::Attributes)
        };
        match query {
            _ if confinement.scope.root == InodeNumber::ROOT => self.answer(query),
            Query::Attributes { inode } | Query::Identify { inode } => resolve(*inode, &[]),
            Query::Lookup { parent, name } => resolve(*parent, std::slice::from_ref(name)),
            Query::Resolve { from, path } => resolve(*from, path),
            Query::ReadDirectory {
                inode,
                after,
                bytes_max,
                detail,
            } => self
                .list_inside(confinement, *inode, *after, *bytes_max, *detail)
                .map(Reply::Entries),
            Query::Fate { inode, directory } => {
                self.fate_inside(confinement, *inode, *directory).map(Reply::Fate)
            }
            Query::Quotas { inode } if !inode.is_past() => self
                .quotas_inside(confinement.scope.root, *inode)
                .map(Reply::Quotas),
            _ => self.answer(query),
        }
    }

    fn resolve_inside(
        &self,
        confinement: &Confinement,
        from: InodeNumber,
        path: &[Name],
    ) -> Result<Attributes, Failure> {
        let mut at = from;
        let mut last = None;
        for name in path {
            let found = self.lookup(at, name)?;
            if !self.is_found_inside(confinement, &found)? {
                let error = if at.is_list() {
                    FsError::NotFound
                } else {
                    FsError::AccessDenied
                };
                return Err(error.into());
            }
            if self.is_withdrawn(confinement, found.inode)? {
                return Err(FsError::NotFound.into());
            }
            at = found.inode;
            last = Some(found);
        }
        let mut found = last.map_or_else(|| self.attributes(from), Ok)?;
        self.summary.scopes.hide_parent(confinement, &mut found);
        Ok(found)
    }

    /// Whether an entry of a directory that is inside is inside too. It may be a hidden snapshot, or a hard
    /// link that is not tracked yet.
    fn is_found_inside(&self, confinement: &Confinement, found: &Attributes) -> Result<bool, StorageFault> {
        if found.inode.is_past() {
            return self.is_inside(confinement, found.inode);
        }
        // A reply has the boundary of a file in `parent`, which saves a second read for each entry of a
        // listing.
        Ok(found.kind == FileKind::Directory
            || self.has_name_in(None, found.inode, found.parent, confinement.scope.root)?)
    }

    fn list_inside(
        &self,
        confinement: &Confinement,
        directory: InodeNumber,
        mut after: u64,
        bytes_max: u32,
        detail: EntryDetail,
    ) -> Result<DirectoryPage, Failure> {
        let mut shown = DirectoryPage::default();
        // Only the last page may be empty, because a client continues after the last entry that it has
        // received.
        while shown.entries.is_empty() && !shown.end {
            let page = self.read_directory(directory, after, bytes_max, detail)?;
            shown.end = page.end;
            for mut entry in page.entries {
                after = entry.cookie;
                let is_hidden = directory.is_list() && !self.is_inside(confinement, entry.inode)?;
                if is_hidden || self.is_withdrawn(confinement, entry.inode)? {
                    continue;
                }
                if let Some(mut found) = entry.attributes.take()
                    && self.is_found_inside(confinement, &found)?
                {
                    self.summary.scopes.hide_parent(confinement, &mut found);
                    entry.attributes = Some(found);
                }
                shown.entries.push(entry);
            }
        }
        Ok(shown)
    }

    /// Returns the quotas of an inode. Each quota above `root` appears as a quota of `root` with the same
    /// free space.
    fn quotas_inside(&self, root: InodeNumber, inode: InodeNumber) -> Result<Vec<Quota>, Failure> {
        let mut shown = Vec::new();
        let mut of_root = None::<Quota>;
        for quota in self.quotas(inode)? {
            if self.summary.has_quota(quota.directory) {
                let rebase = |limit: Option<u64>, used: u64, inside: u64| {
                    limit.map(|limit| limit.saturating_sub(used).saturating_add(inside))
                };
                shown.push(of_root.map_or(quota, |own| Quota {
                    limits: QuotaLimits {
                        bytes: rebase(quota.limits.bytes, quota.used.bytes, own.used.bytes),
                        inodes: rebase(quota.limits.inodes, quota.used.inodes, own.used.inodes),
                    },
                    ..own
                }));
            }
            if quota.directory == root {
                of_root = Some(quota);
            }
        }
        Ok(if of_root.is_some() { shown } else { Vec::new() })
    }
}
