//! Predicts the effect of a restore on quotas.
//!
//! A restore adds before it removes, so a moved file counts twice against a quota for a while. That is allowed only if the
//! final state fits.

use std::collections::HashMap;
use std::sync::Arc;

use quorumfs_proto::quota::{Quota, QuotaUse};
use quorumfs_proto::{Attributes, InodeNumber, Name, Query};

use super::survey::{Survey, Tally};
use crate::files::access::Access;
use crate::files::entries::visit_tree;
use crate::files::error::CallError;
use crate::files::pairs::{Pair, is_hard_linked};

/// The effect of the restore on all quotas.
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

impl Tally for QuotaForecast {
    async fn add(
        &mut self,
        access: &Access,
        parent: InodeNumber,
        _: &[Name],
        pair: &Pair,
    ) -> Result<(), CallError> {
        let quotas = match self.last.take() {
            Some((directory, quotas)) if directory == parent => quotas,
            _ => access.query(Query::quotas(parent)).await?.into(),
        };
        if !quotas.is_empty() {
            for side in pair.wanted.iter().chain(&pair.other) {
                visit_tree(access, side, |entry| self.count(&quotas, entry)).await?;
            }
        }
        self.last = Some((parent, quotas));
        Ok(())
    }
}

impl QuotaForecast {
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
