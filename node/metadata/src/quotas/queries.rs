//! Looks up the quotas that apply to an inode. The accounting is in `quotas::apply::accounting` and
//! `quotas::apply::unnamed`.

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::quota::Quota;
use quorumfs_proto::snapshot::Snapshot;
use quorumfs_proto::{FileKind, InodeNumber, Name, codec, level};

use super::tables::UnnamedBytes;
use crate::fault::{Failure, StorageFault};
use crate::store::overlay::KeyRange;
use crate::store::summary::Summary;
use crate::tables::{Dirents, HiddenRow, InodeRecord, Inodes, Unlinked, Xattrs};
use crate::view::View;

/// The quota directory of an inode that is outside all quotas.
pub(crate) const NO_DIRECTORY: InodeNumber = InodeNumber(0);

/// Maximum number of ancestors visited. A path of PATH_MAX bytes has far fewer components.
pub(super) const ANCESTORS_MAX: usize = 16_384;

/// The number of names of a file, by boundary.
pub(crate) type NameCounts = BTreeMap<InodeNumber, u32>;

impl Summary {
    /// Returns the directory towards whose quota the entries of `directory` count. `record` reads an inode.
    pub(crate) fn quota_within(
        &self,
        directory: InodeNumber,
        record: impl Fn(InodeNumber) -> Result<Option<InodeRecord>, StorageFault>,
    ) -> Result<InodeNumber, StorageFault> {
        self.quota_within_known(directory, &BTreeMap::new(), record)
    }

    /// Like [`Summary::quota_within`], but stops at the first directory whose result is `known`.
    pub(super) fn quota_within_known(
        &self,
        directory: InodeNumber,
        known: &BTreeMap<InodeNumber, InodeNumber>,
        mut record: impl FnMut(InodeNumber) -> Result<Option<InodeRecord>, StorageFault>,
    ) -> Result<InodeNumber, StorageFault> {
        let mut at = directory;
        for _ in 0..ANCESTORS_MAX {
            if self.quotas.records.is_empty() || self.is_boundary(at) {
                break;
            }
            if let Some(towards) = known.get(&at) {
                return Ok(*towards);
            }
            // The parent of a removed directory may be gone, but nothing can be created there anyway.
            let Some(record) = record(at)? else {
                return Ok(NO_DIRECTORY);
            };
            if !self.quotas.is_counting {
                return Ok(record.quota_directory);
            }
            // During a recount the record may be stale, so continue towards the root.
            if at == InodeNumber::ROOT {
                return Ok(NO_DIRECTORY);
            }
            at = record.attributes.parent;
        }
        Ok(if self.is_boundary(at) { at } else { NO_DIRECTORY })
    }

    /// Whether the directory has a quota or is a scope, so that the inodes below it record it.
    pub(crate) fn is_boundary(&self, directory: InodeNumber) -> bool {
        self.has_quota(directory) || self.scopes.is_root(directory)
    }

    /// Returns the first scope among `boundary` and the boundaries around it.
    pub(crate) fn innermost_scope(&self, boundary: InodeNumber) -> Option<InodeNumber> {
        self.chain(boundary).find(|at| self.scopes.is_root(*at))
    }

    /// Whether an inode would leave the scope of a mount token if it recorded the boundary `to` instead of
    /// `from`.
    pub(crate) fn leaves_scope(&self, from: InodeNumber, to: InodeNumber) -> bool {
        self.innermost_scope(from)
            .is_some_and(|root| self.chain(to).all(|at| at != root))
    }

    /// Whether an inode that records the boundary `from` is certainly outside a scope that contains `to`,
    /// even during a recount.
    pub(crate) fn enters_counted_scope(&self, from: InodeNumber, to: InodeNumber) -> bool {
        let root = self.chain(to).find(|at| self.scopes.is_counted(*at));
        root.is_some_and(|root| self.chain(from).all(|at| at != root))
    }

    /// Returns `boundary` and the boundaries around it, innermost first.
    pub(crate) fn chain(&self, boundary: InodeNumber) -> impl Iterator<Item = InodeNumber> {
        std::iter::successors(Some(boundary), |at| {
            self.quotas.get(*at).map(|quota| quota.around)
        })
    }

    /// Whether the directory has a quota of its own.
    pub(crate) fn has_quota(&self, directory: InodeNumber) -> bool {
        let quota = self.quotas.get(directory);
        quota.is_some_and(|quota| quota.limits.is_some())
    }
}

impl View {
    /// Returns the quotas that apply to an inode, innermost first, including a directory's own quota. The
    /// directory of a mount token counts as a quota without limits, so that no mount defers a rename or link
    /// across it. For a file without a name, the used bytes are those of all such files.
    pub fn quotas(&self, inode: InodeNumber) -> Result<Vec<Quota>, Failure> {
        let record = self.inode(inode)?;
        let innermost = match record.attributes.kind {
            FileKind::Directory => self
                .summary
                .quota_within(inode, |inode| self.get::<Inodes>(&inode))?,
            _ => record.quota_directory,
        };
        let is_unnamed = record.attributes.kind == FileKind::File
            && record.attributes.links == 0
            && self.summary.feature_level >= level::UNNAMED_QUOTAS;
        let mut boundaries = Vec::from_iter(self.summary.chain(innermost));
        if is_unnamed
            && let Some(unlinked) = self.get::<Unlinked>(&inode)?
            && !unlinked.quotas.is_empty()
        {
            boundaries = unlinked.quotas;
        }
        let mut quotas = Vec::new();
        for directory in boundaries {
            if let Some(quota) = self.summary.quotas.get(directory)
                && self.summary.is_boundary(directory)
            {
                let mut used = quota.used;
                if is_unnamed {
                    used.bytes = self.unnamed_bytes(directory)?;
                }
                quotas.push(Quota {
                    directory,
                    limits: quota.limits.unwrap_or_default(),
                    used,
                    is_counting: self.summary.quotas.is_counting,
                });
            }
        }
        Ok(quotas)
    }

    /// Like [`View::quotas`], with the bytes of the named or of the unnamed files, whichever are more. The
    /// allowance of a write lease must fit both, because its holder may spend it on either.
    pub fn quotas_for_leases(&self, inode: InodeNumber) -> Result<Vec<Quota>, Failure> {
        let mut quotas = self.quotas(inode)?;
        for quota in quotas.iter_mut().filter(|quota| quota.limits.bytes.is_some()) {
            let named_bytes = self.summary.quotas.records[&quota.directory].used.bytes;
            quota.used.bytes = named_bytes.max(self.unnamed_bytes(quota.directory)?);
        }
        Ok(quotas)
    }

    /// Counts the names of a file that are not within the boundary that it records.
    pub(crate) fn foreign_names(
        &self,
        snapshot: Option<&Snapshot>,
        file: InodeNumber,
    ) -> Result<NameCounts, StorageFault> {
        let row = self.get_at::<Xattrs>(snapshot, &HiddenRow::Links.key(file))?;
        // Below feature level 3, clients could store anything under any name.
        if self.summary.feature_level < level::IDENTITIES {
            return Ok(NameCounts::new());
        }
        Ok(row.and_then(|row| codec::decode(&row).ok()).unwrap_or_default())
    }

    fn unnamed_bytes(&self, directory: InodeNumber) -> Result<u64, StorageFault> {
        Ok(self.get::<UnnamedBytes>(&directory)?.unwrap_or(0))
    }

    /// Returns the directories that have a quota or mount tokens, with their paths, in the tree `top` whose
    /// path is `path`.
    pub fn quotas_below(
        &self,
        top: InodeNumber,
        path: Vec<Name>,
    ) -> Result<Vec<(Vec<Name>, Quota)>, Failure> {
        // A directory does not record its name. Going down reads each parent once, however many quotas it
        // contains.
        let mut parents = BTreeSet::new();
        for mut at in self.summary.quotas.records.keys().copied() {
            while at != top
                && let Some(record) = self.get::<Inodes>(&at)?
                && parents.insert(record.attributes.parent)
            {
                at = record.attributes.parent;
            }
        }
        let mut found = Vec::new();
        let mut pending = vec![(top, path)];
        while let Some((directory, path)) = pending.pop() {
            if parents.remove(&directory) {
                for row in self.scan_at::<Dirents>(None, KeyRange::prefix(&directory))? {
                    if let (key, Some(entry)) = row?
                        && (parents.contains(&entry.inode) || self.summary.is_boundary(entry.inode))
                    {
                        pending.push((entry.inode, [&path[..], &[key.name]].concat()));
                    }
                }
            }
            if let Some(quota) = self.summary.quotas.get(directory)
                && self.summary.is_boundary(directory)
            {
                let quota = Quota {
                    directory,
                    limits: quota.limits.unwrap_or_default(),
                    used: quota.used,
                    is_counting: self.summary.quotas.is_counting,
                };
                found.push((path, quota));
            }
        }
        found.sort_by(|(one, _), (other, _)| one.cmp(other));
        Ok(found)
    }

    /// Whether the directory has a quota of its own.
    pub fn has_quota(&self, directory: InodeNumber) -> bool {
        self.summary.has_quota(directory)
    }

    /// Whether any quota limits bytes.
    pub fn has_byte_quotas(&self) -> bool {
        self.summary
            .quotas
            .records
            .values()
            .any(|quota| quota.limits.is_some_and(|limits| limits.bytes.is_some()))
    }

    /// Returns the number of quotas that have less than a tenth of their bytes or inodes left. A write that
    /// does not fit is refused as a whole, so the usage seldom reaches the limit itself.
    pub fn full_quotas(&self) -> u64 {
        let is_near = |limit: Option<u64>, used: u64| limit.is_some_and(|limit| used >= limit - limit / 10);
        let full = self.summary.quotas.records.values().filter(|quota| {
            let limits = quota.limits.unwrap_or_default();
            is_near(limits.bytes, quota.used.bytes) || is_near(limits.inodes, quota.used.inodes)
        });
        full.count() as u64
    }

    /// Whether there are any quotas.
    pub fn has_quotas(&self) -> bool {
        !self.summary.quotas.records.is_empty()
    }

    /// Whether a [`crate::LogBody::CountForQuotas`] has work to do.
    pub fn counts_for_quotas(&self) -> bool {
        self.summary.quotas.is_counting
    }
}
