//! The first pass of a restore in place. It changes nothing, and finds what the later passes must know in advance.
//!
//! A restore adds before it removes, so a moved file counts twice against a quota for a while. That is allowed only if this pass
//! finds that the final state fits.

use std::collections::HashMap;
use std::sync::Arc;

use quorumfs_proto::quota::{Quota, QuotaUse};
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Query};

use super::pairs::{Pair, Pairs, is_hard_linked};
use super::spared::Spared;
use crate::files::access::Access;
use crate::files::error::CallError;

/// The differences between a live tree and its state in a snapshot.
#[derive(Default)]
pub(super) struct Survey {
    /// Maps each hard-linked file that stays in place from its inode in the snapshot to its live inode. This must be known before
    /// any of its links is changed, because that changes its ctime.
    pub(super) kept_links: HashMap<InodeNumber, InodeNumber>,
    /// The directories with entries that are not in the snapshot: the state in the snapshot, and the live inode.
    pub(super) with_added: Vec<(Attributes, InodeNumber)>,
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

impl Survey {
    /// Compares the two states of `top`, which is an entry of `parent`, and everything below it.
    pub(super) async fn of(
        access: &Access,
        spared: &Spared,
        parent: InodeNumber,
        top: &Pair,
    ) -> Result<Survey, CallError> {
        let (mut survey, mut left) = (Survey::default(), Vec::new());
        match top.directories() {
            Some((wanted, present)) => left.push((wanted.clone(), present.inode)),
            None if top.other.is_some() => survey.count_change(access, parent, &mut None, top).await?,
            None => {}
        }
        while let Some((directory, inode)) = left.pop() {
            let mut pairs = Pairs::of(directory.inode, Some(inode));
            let (mut quotas, mut has_added) = (None, false);
            while let Some(pair) = spared.next(&mut pairs, access).await? {
                has_added |= pair.wanted.is_none();
                if let Some((wanted, present)) = pair.directories() {
                    left.push((wanted.clone(), present.inode));
                } else if let (Some(wanted), Some(present)) = (&pair.wanted, &pair.other)
                    && pair.is_kept_hard_link()
                {
                    survey.kept_links.insert(wanted.inode, present.inode);
                } else if !pair.is_unchanged() {
                    survey.count_change(access, inode, &mut quotas, &pair).await?;
                }
            }
            survey.with_added.extend(has_added.then_some((directory, inode)));
        }
        for (inode, (bytes, quotas)) in std::mem::take(&mut survey.wanted_links) {
            if !survey.kept_links.contains_key(&inode) {
                survey.charge(&quotas, inode, bytes);
            }
        }
        Ok(survey)
    }

    /// Whether the restore releases quota usage, and ends within all quotas.
    pub(super) fn may_overdraw_quotas(&self) -> bool {
        self.forecasts
            .values()
            .any(|forecast| forecast.removed.inodes > 0)
            && self.forecasts.values().all(Forecast::fits)
    }

    /// Counts both sides of `pair`, with their subtrees. `quotas` caches the quotas of `parent`.
    async fn count_change(
        &mut self,
        access: &Access,
        parent: InodeNumber,
        quotas: &mut Option<Arc<[Quota]>>,
        pair: &Pair,
    ) -> Result<(), CallError> {
        let quotas = match quotas {
            Some(known) => known,
            None => quotas.insert(access.query(Query::quotas(parent)).await?.into()),
        };
        if quotas.is_empty() {
            return Ok(());
        }
        let mut left = Vec::new();
        for side in pair.wanted.iter().chain(&pair.other) {
            left.extend(self.count(quotas, side));
        }
        while let Some(directory) = left.pop() {
            let mut entries = Pairs::of(directory, None);
            while let Some(entry) = entries.next(access).await? {
                left.extend(entry.wanted.and_then(|entry| self.count(quotas, &entry)));
            }
        }
        Ok(())
    }

    /// Counts one name, and returns its inode if it is a directory.
    fn count(&mut self, quotas: &Arc<[Quota]>, entry: &Attributes) -> Option<InodeNumber> {
        let (inode, bytes) = (entry.inode, entry.allocated_bytes);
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
        (entry.kind == FileKind::Directory).then_some(inode)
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
