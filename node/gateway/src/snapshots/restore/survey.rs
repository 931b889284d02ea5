//! Compares a live tree with its state in a snapshot. This is the first pass of a restore in place, and the
//! only pass of a dry run.
//!
//! It changes nothing, and finds what the later passes must know in advance.

use std::collections::HashMap;
use std::sync::Arc;

use quorumfs_api::snapshots::{RestoreAction, RestoreChange};
use quorumfs_proto::query::FILES_ASKED_MAX;
use quorumfs_proto::quota::{Quota, QuotaUse};
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name, Query};

use super::spared::Spared;
use crate::files::access::{Access, if_present};
use crate::files::error::{ApiError, CallError};
use crate::files::pairs::{Comparison, Pair, is_hard_linked};
use crate::files::path::{child_path, display, joined};
use crate::files::walk::Descendants;

/// Maximum number of changes that are listed.
const CHANGES_MAX: usize = 1000;

/// Adds up the changes that a survey finds.
pub(super) trait Tally {
    type Error: From<CallError>;

    /// Counts an entry that would be added, replaced or removed with everything below it. It is at `path`, in
    /// the live directory `parent`. The entries of one directory arrive consecutively.
    async fn add(
        &mut self,
        access: &Access,
        parent: InodeNumber,
        path: &[u8],
        pair: &Pair,
    ) -> Result<(), Self::Error>;
}

/// The differences between a live tree and its state in a snapshot.
#[derive(Default)]
pub(super) struct Survey {
    /// Maps each hard-linked file that stays in place from its inode in the snapshot to its live inode. This
    /// must be known before any of its links is changed, because that changes its ctime.
    pub(super) kept_links: HashMap<InodeNumber, InodeNumber>,
    /// The directories with entries that are not in the snapshot: the state in the snapshot, and the live
    /// inode.
    pub(super) with_added: Vec<(Attributes, InodeNumber)>,
}

impl Survey {
    /// Compares the two states of `top`, which is at `path` in the directory `parent`, and everything below
    /// it.
    pub(super) async fn of<T: Tally>(
        access: &Access,
        spared: &Spared,
        parent: InodeNumber,
        path: &[Name],
        top: &Pair,
        tally: &mut T,
    ) -> Result<Survey, T::Error> {
        let mut survey = Survey::default();
        let mut comparison = Comparison::default();
        if let Some((wanted, present)) = top.directories() {
            comparison.enter(joined(path), wanted, Some(present));
        } else if !top.is_unchanged() {
            tally.add(access, parent, &joined(path), top).await?;
        }
        while let Some(directory) = comparison.next_directory() {
            let mut pairs = directory.pairs();
            let inode = directory.other.expect("only live directories are entered").inode;
            let mut has_added = false;
            while let Some(pair) = spared.next(&mut pairs, access).await? {
                has_added |= pair.wanted.is_none();
                let path = || child_path(&directory.place, &pair.name);
                if let Some((wanted, present)) = pair.directories() {
                    comparison.enter(path(), wanted, Some(present));
                } else if let Some((wanted, present)) = pair.kept_hard_link() {
                    survey.kept_links.insert(wanted.inode, present.inode);
                } else if !pair.is_unchanged() {
                    tally.add(access, inode, &path(), &pair).await?;
                }
            }
            survey
                .with_added
                .extend(has_added.then_some((directory.wanted, inode)));
        }
        Ok(survey)
    }
}

/// Calls `visit` with `top` and everything below it, in no particular order.
async fn visit_tree(
    access: &Access,
    top: &Attributes,
    mut visit: impl FnMut(&Attributes),
) -> Result<(), CallError> {
    visit(top);
    if top.kind == FileKind::Directory {
        let mut below = Descendants::of(vec![(Vec::new(), top.inode)]);
        while let Some(entry) = below.next(access).await? {
            visit(&entry.attributes);
        }
    }
    Ok(())
}

/// The effect of the restore on all quotas.
///
/// A restore adds before it removes, so a moved file counts twice against a quota for a while. That is
/// allowed only if the final state fits.
#[derive(Default)]
pub(super) struct QuotaForecast {
    /// The directory of the last change, and its quotas.
    last: Option<(InodeNumber, Arc<[Quota]>)>,
    forecasts: HashMap<InodeNumber, Forecast>,
    /// The size and quotas of each hard-linked file to restore. It counts once, and only if it is not kept.
    wanted_links: HashMap<InodeNumber, (u64, Arc<[Quota]>)>,
    /// The number of names that each live hard-linked file loses.
    lost_links: HashMap<InodeNumber, u32>,
}

/// The effect of the restore on one quota.
struct Forecast {
    quota: Quota,
    added: QuotaUse,
    removed: QuotaUse,
}

impl Forecast {
    /// As for any command, usage above a limit is accepted if it has not grown.
    fn fits(&self) -> bool {
        let fits = |limit: Option<u64>, of: fn(QuotaUse) -> u64| {
            let growth = of(self.added).saturating_sub(of(self.removed));
            limit.is_none_or(|limit| growth <= limit.saturating_sub(of(self.quota.used)))
        };
        let limits = self.quota.limits;
        fits(limits.bytes, |used| used.bytes) && fits(limits.inodes, |used| used.inodes)
    }
}

/// Checks that no mount uses a file that the restore would replace or remove, and forecasts the quotas.
#[derive(Default)]
pub(super) struct Preflight {
    pub(super) quotas: QuotaForecast,
    /// The files that the mounts have yet to be asked about, with their paths.
    unasked: Vec<(InodeNumber, String)>,
}

impl Preflight {
    async fn note(&mut self, access: &Access, path: &[u8], entry: &Attributes) -> Result<(), ApiError> {
        if entry.kind == FileKind::File {
            self.unasked.push((entry.inode, display(path)));
        }
        if self.unasked.len() == FILES_ASKED_MAX {
            self.ask(access).await?;
        }
        Ok(())
    }

    /// Asks the mounts about the files that were found since the last call.
    pub(super) async fn ask(&mut self, access: &Access) -> Result<(), ApiError> {
        access.require_unused(&std::mem::take(&mut self.unasked)).await
    }
}

impl Tally for Preflight {
    type Error = ApiError;

    async fn add(
        &mut self,
        access: &Access,
        parent: InodeNumber,
        path: &[u8],
        pair: &Pair,
    ) -> Result<(), ApiError> {
        if let Some(present) = &pair.other {
            self.note(access, path, present).await?;
            if present.kind == FileKind::Directory {
                let mut below = Descendants::of(vec![(path.to_vec(), present.inode)]);
                while let Some(entry) = below.next(access).await? {
                    self.note(access, &entry.path, &entry.attributes).await?;
                }
            }
        }
        Ok(self.quotas.add(access, parent, pair).await?)
    }
}

impl QuotaForecast {
    async fn quotas_of(&mut self, access: &Access, parent: InodeNumber) -> Result<Arc<[Quota]>, CallError> {
        let quotas = match self.last.take() {
            Some((directory, quotas)) if directory == parent => quotas,
            _ => access.query(Query::quotas(parent)).await?.into(),
        };
        self.last = Some((parent, Arc::clone(&quotas)));
        Ok(quotas)
    }

    /// Counts an entry of `parent` without those below it.
    pub(super) async fn add_single(
        &mut self,
        access: &Access,
        parent: InodeNumber,
        entry: &Attributes,
    ) -> Result<(), CallError> {
        // The change fails later if its directory is gone.
        if let Some(quotas) = if_present(self.quotas_of(access, parent).await)? {
            self.count(&quotas, entry);
        }
        Ok(())
    }

    async fn add(&mut self, access: &Access, parent: InodeNumber, pair: &Pair) -> Result<(), CallError> {
        let quotas = self.quotas_of(access, parent).await?;
        if !quotas.is_empty() {
            for side in pair.wanted.iter().chain(&pair.other) {
                visit_tree(access, side, |entry| self.count(&quotas, entry)).await?;
            }
        }
        Ok(())
    }

    /// Whether the restore releases quota usage, and ends within all quotas.
    pub(super) fn may_overdraw_quotas(mut self, survey: &Survey) -> bool {
        for (inode, (bytes, quotas)) in std::mem::take(&mut self.wanted_links) {
            if !survey.kept_links.contains_key(&inode) {
                self.charge(&quotas, inode, bytes);
            }
        }
        self.forecasts
            .values()
            .any(|forecast| forecast.removed.inodes > 0)
            && self.forecasts.values().all(Forecast::fits)
    }

    /// Counts one name.
    fn count(&mut self, quotas: &Arc<[Quota]>, entry: &Attributes) {
        let inode = entry.inode;
        let bytes = entry.allocated_bytes;
        if !is_hard_linked(entry) {
            self.charge(quotas, inode, bytes);
        } else if inode.is_past() {
            self.wanted_links.insert(inode, (bytes, Arc::clone(quotas)));
        } else {
            let lost = self.lost_links.entry(inode).or_default();
            *lost += 1;
            if *lost == entry.links {
                self.charge(quotas, inode, bytes);
            }
        }
    }

    /// Records that `inode` is added if it is in the snapshot, and that it is removed if it is live.
    fn charge(&mut self, quotas: &[Quota], inode: InodeNumber, bytes: u64) {
        for quota in quotas {
            let forecast = self.forecasts.entry(quota.directory).or_insert(Forecast {
                quota: *quota,
                added: QuotaUse::default(),
                removed: QuotaUse::default(),
            });
            let sum = if inode.is_past() {
                &mut forecast.added
            } else {
                &mut forecast.removed
            };
            sum.bytes = sum.bytes.saturating_add(bytes);
            sum.inodes += 1;
        }
    }
}

/// The dry run of a restore, which lists and counts the changes that the survey finds.
#[derive(Debug, Default)]
pub(super) struct Preview {
    /// The number of files and directories that would be restored.
    pub(super) entries: u64,
    /// The total size of those files, in bytes.
    pub(super) bytes: u64,
    /// The number of entries that would be removed.
    pub(super) removed: u64,
    /// The first [`CHANGES_MAX`] changes.
    pub(super) changes: Vec<RestoreChange>,
    /// The size of each hard-linked file to restore. It counts once, and only if no unchanged link to it
    /// remains.
    linked_bytes: HashMap<InodeNumber, u64>,
}

impl Preview {
    /// Compares the two states of `top`, which is at `path`, and everything below it.
    pub(super) async fn of(
        access: &Access,
        spared: &Spared,
        path: &[Name],
        top: &Pair,
    ) -> Result<Preview, CallError> {
        let mut preview = Preview::default();
        // A preview ignores the parent, which may not exist yet.
        let survey = Survey::of(access, spared, InodeNumber::ROOT, path, top, &mut preview).await?;
        preview
            .linked_bytes
            .retain(|inode, _| !survey.kept_links.contains_key(inode));
        preview.bytes += preview.linked_bytes.values().sum::<u64>();
        Ok(preview)
    }

    fn count(&mut self, wanted: &Attributes) {
        self.entries += 1;
        match wanted.kind {
            FileKind::File if is_hard_linked(wanted) => {
                self.linked_bytes.insert(wanted.inode, wanted.size);
            }
            FileKind::File => self.bytes += wanted.size,
            _ => {}
        }
    }
}

impl Tally for Preview {
    type Error = CallError;

    async fn add(
        &mut self,
        access: &Access,
        _: InodeNumber,
        path: &[u8],
        pair: &Pair,
    ) -> Result<(), CallError> {
        let action = if let Some(wanted) = &pair.wanted {
            visit_tree(access, wanted, |entry| self.count(entry)).await?;
            if pair.other.is_some() {
                RestoreAction::Replace
            } else {
                RestoreAction::Add
            }
        } else {
            self.removed += 1;
            RestoreAction::Remove
        };
        if self.changes.len() < CHANGES_MAX {
            let path = display(path);
            self.changes.push(RestoreChange { path, action });
        }
        Ok(())
    }
}
