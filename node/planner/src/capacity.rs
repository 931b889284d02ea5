//! Predicts how much file data still fits. `df`, the status, the metrics, admission and snapshot retention
//! all use [`forecast`].
//!
//! The forecast follows what the write path does. Each member fills at the rate of its share. The replicas of
//! a full or silent member go to the other data members, and to witnesses only if there are too few of those.
//! Writes end when the members with free space are no longer [enough](ContentQuorum::is_enough). The cost
//! depends on the number of members, not on the number of groups.

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_proto::NodeId;
use quorumfs_proto::layout::{Participation, Slot};

use crate::quorum::ContentQuorum;
use crate::spread::Spread;

/// Stands for free space that must not limit a forecast. Unlike infinity, it survives sums and differences.
pub const UNLIMITED_BYTES: u64 = 1 << 56;

/// What a member reports about its space for file data.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemberSpace {
    /// Bytes available for replicas.
    pub free_bytes: u64,
    /// Bytes of its replicas.
    pub stored_bytes: u64,
    /// Whether the member rejects new data. It may have a few free bytes nevertheless.
    pub is_full: bool,
}

/// Amounts of file data, each byte counted once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Forecast {
    /// What the reporting data members store. Missing replicas make this too low.
    pub stored_bytes: u64,
    /// What fits before a full member costs new data a replica.
    pub replicated_bytes: u64,
    /// What fits before writes fail.
    pub writable_bytes: u64,
    /// What fits before the data members are too full for writes. The size of a witness has no effect on
    /// this.
    pub data_bytes: u64,
    /// What the reporting witnesses can still take, if there are any.
    pub witness_bytes: Option<u64>,
    /// Whether so many data members are silent that writes depend on a witness.
    pub needs_witness: bool,
    /// The data member that is full or fills first.
    pub limiting_slot: Option<Slot>,
}

impl Forecast {
    /// Returns the free space to show while `fallocate` has reserved `reserved_bytes`: what fits with all
    /// replicas, and once that is used up, what fits at all. The result is therefore 0 only if writes fail.
    pub fn available_bytes(&self, reserved_bytes: u64) -> u64 {
        if self.replicated_bytes > reserved_bytes {
            self.replicated_bytes - reserved_bytes
        } else if reserved_bytes == 0 {
            self.writable_bytes
        } else {
            self.writable_bytes
                .min(self.data_bytes.saturating_sub(reserved_bytes))
        }
    }
}

/// A member that is being filled.
#[derive(Clone, Copy)]
struct Store {
    share: f64,
    free: f64,
    is_witness: bool,
}

type Stores = BTreeMap<NodeId, Store>;

/// Returns the forecast for the members in `reports`. All other members are silent.
///
/// If too few members report for any write, writes wait and do not fail. The silent members are then assumed
/// to be as full as the fullest one that reports.
pub fn forecast(
    quorum: &ContentQuorum,
    spread: &Spread,
    reports: &BTreeMap<NodeId, MemberSpace>,
) -> Forecast {
    let stores = stores(quorum, spread, reports);
    let is_enough = |open: &Stores| quorum.is_enough(|id| open.contains_key(id));
    let (witnesses, mut data): (Stores, Stores) = stores.iter().partition(|(_, store)| store.is_witness);
    let needs_witness = !witnesses.is_empty() && !is_enough(&data);
    let accepting = |stores: &Stores| -> Stores {
        let mut stores = stores.clone();
        stores.retain(|id, _| reports.get(id).is_none_or(|report| !report.is_full));
        stores
    };
    let copies = spread.copies().max(1);
    let attainable_copies = copies.min(data.len());
    let stored = Vec::from_iter(
        data.keys()
            .filter_map(|id| Some(reports.get(id)?.stored_bytes as f64)),
    );
    let witness_bytes = accepting(&witnesses)
        .values()
        .map(|store| store.free)
        .sum::<f64>() as u64;
    let replicated_bytes = fill(accepting(&data), copies, |open| {
        open.len() >= attainable_copies && is_enough(open)
    });
    let limiting_slot = first_full(&data, &rates(&data, copies)).map(|(id, _)| id.slot);
    if needs_witness {
        let free = UNLIMITED_BYTES as f64;
        data.extend(
            witnesses
                .iter()
                .map(|(id, store)| (*id, Store { free, ..*store })),
        );
    }
    Forecast {
        stored_bytes: (stored.iter().sum::<f64>() / stored.len().clamp(1, copies) as f64) as u64,
        replicated_bytes,
        writable_bytes: fill(accepting(&stores), copies, is_enough),
        data_bytes: fill(data, copies, is_enough),
        witness_bytes: (!witnesses.is_empty()).then_some(witness_bytes),
        needs_witness,
        limiting_slot,
    }
}

/// Returns the members whose new replicas count.
fn stores(quorum: &ContentQuorum, spread: &Spread, reports: &BTreeMap<NodeId, MemberSpace>) -> Stores {
    let store = |id: &NodeId, free: f64| {
        let (counts, is_witness) = match &quorum.table {
            Some(table) => {
                let record = table.members.get(&id.slot)?;
                (
                    record.participation != Participation::Leaving,
                    record.is_witness(),
                )
            }
            None => (quorum.voter_sets.iter().any(|voters| voters.contains(id)), false),
        };
        let share = spread.share(id.slot);
        counts.then_some((
            *id,
            Store {
                share,
                free,
                is_witness,
            },
        ))
    };
    let mut stores = Stores::from_iter(
        reports
            .iter()
            .filter_map(|(id, report)| store(id, report.free_bytes as f64)),
    );
    if !quorum.is_enough(|id| reports.contains_key(id)) {
        let shares = Vec::from_iter(stores.values().map(|store| store.share));
        let fits = first_full(&stores, &shares).map_or(0.0, |(_, bytes)| bytes);
        let silent = quorum.members.iter().filter(|id| !reports.contains_key(id));
        stores.extend(silent.filter_map(|id| store(id, fits * spread.share(id.slot))));
    }
    // Two incarnations of a slot have the same disks and the same share.
    let mut slots = BTreeSet::new();
    stores.retain(|id, _| slots.insert(id.slot));
    stores
}

/// Returns the file data that fits while the members with free space satisfy `suffice`.
fn fill(mut open: Stores, copies: usize, suffice: impl Fn(&Stores) -> bool) -> u64 {
    let mut total = 0.0;
    while suffice(&open) {
        let mut data = open.clone();
        data.retain(|_, store| !store.is_witness);
        // A witness gets a replica only if the write needs it.
        let rates = rates(
            &open,
            if suffice(&data) {
                copies.min(data.len())
            } else {
                copies
            },
        );
        let Some((full, bytes)) = first_full(&open, &rates) else {
            break;
        };
        for (store, rate) in open.values_mut().zip(rates) {
            store.free = (store.free - bytes * rate).max(0.0);
        }
        open.remove(&full);
        total += bytes;
    }
    total.round() as u64
}

/// Returns the member that fills first at `rates`, and the file data that fits until then.
fn first_full(open: &Stores, rates: &[f64]) -> Option<(NodeId, f64)> {
    let fits = open
        .iter()
        .zip(rates)
        .map(|((id, store), rate)| (*id, store.free / rate));
    fits.filter(|(_, bytes)| bytes.is_finite())
        .min_by(|one, other| one.1.total_cmp(&other.1))
}

/// Returns the fraction of new data that each of the `open` members gets.
fn rates(open: &Stores, copies: usize) -> Vec<f64> {
    let data = || open.values().filter(|store| !store.is_witness);
    let count = data().count();
    let assigned = data().map(|store| store.share).sum::<f64>();
    let rate = |store: &Store| {
        if store.is_witness {
            (copies.saturating_sub(count) as f64 / (open.len() - count) as f64).min(1.0)
        } else if count <= copies {
            1.0
        } else {
            // A member can be a substitute only for the chunks that it does not hold anyway.
            let displaced = (copies as f64 - assigned).max(0.0);
            store.share + (1.0 - store.share) * displaced / (count as f64 - assigned)
        }
    };
    open.values().map(rate).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorumfs_proto::layout::{Group, LayoutTable, MemberRecord};

    use super::*;

    const SILENT: u64 = u64::MAX;

    fn node(slot: Slot) -> NodeId {
        NodeId { slot, incarnation: 1 }
    }

    /// All members vote. Without `groups` the cluster has no table; with them, members that hold nothing are
    /// witnesses.
    fn predict(free: &[u64], groups: &[&[Slot]]) -> Forecast {
        let slots = 1..=free.len() as Slot;
        let groups = Vec::from_iter(groups.iter().map(|slots| Group::listed(slots.iter().copied())));
        let spread = if groups.is_empty() {
            Spread::hashed(slots.clone(), 3)
        } else {
            Spread::of_groups(&groups)
        };
        let record = |slot| MemberRecord {
            fixed_weight_bytes: (spread.share(slot) == 0.0).then_some(0),
            ..MemberRecord::default()
        };
        let table = LayoutTable {
            members: slots.clone().map(|slot| (slot, record(slot))).collect(),
            ..LayoutTable::default()
        };
        let quorum = ContentQuorum {
            voter_sets: vec![slots.clone().map(node).collect()],
            members: slots.clone().map(node).collect(),
            table: (!groups.is_empty()).then(|| Arc::new(table)),
        };
        let space = |free_bytes| MemberSpace {
            free_bytes,
            stored_bytes: 30,
            is_full: free_bytes < 4,
        };
        let reports = slots.zip(free).filter(|(_, free)| **free != SILENT);
        forecast(
            &quorum,
            &spread,
            &reports.map(|(slot, free)| (node(slot), space(*free))).collect(),
        )
    }

    #[test]
    fn smallest_node_bounds_free_space() {
        let before = predict(&[900, 100, 700], &[]);
        assert_eq!((before.available_bytes(0), before.data_bytes), (100, 700));
        assert_eq!((before.limiting_slot, before.stored_bytes), (Some(2), 30));
        assert_eq!(
            [40, 100, 800].map(|reserved| before.available_bytes(reserved)),
            [60, 600, 0]
        );
        let after = predict(&[800, 3, 600], &[]);
        assert_eq!((after.replicated_bytes, after.available_bytes(0)), (0, 600));
        assert_eq!(predict(&[800, 3, SILENT], &[]).available_bytes(0), 0);
        assert_eq!(predict(&[800, SILENT, SILENT], &[]).available_bytes(0), 800);
    }

    #[test]
    fn substitutes_count_without_a_table_and_weights_add_more() {
        let disks = [300, 300, 1000, 1000, 2000];
        assert_eq!(predict(&disks, &[]).available_bytes(0), 500 + 700);
        let mut groups: Vec<&[Slot]> = vec![&[3, 4, 5]; 7];
        groups.extend([&[1, 3, 5][..], &[2, 4, 5]].repeat(3));
        assert_eq!(predict(&disks, &groups).available_bytes(0), 1300);
        assert_eq!(predict(&[600; 5], &[]).available_bytes(0), 1000);
        assert_eq!(
            predict(&[600, 600, 600, 600, SILENT], &[]).available_bytes(0),
            800
        );
    }

    #[test]
    fn a_witness_matters_only_while_it_stands_in() {
        for witness in [0, 50, 5000] {
            let usual = predict(&[900, 800, witness], &[&[1, 2]]);
            assert_eq!((usual.available_bytes(0), usual.data_bytes), (800, 800));
            assert_eq!((usual.witness_bytes, usual.needs_witness), (Some(witness), false));
            let outage = predict(&[900, SILENT, witness], &[&[1, 2]]);
            assert_eq!(
                (outage.available_bytes(0), outage.data_bytes),
                (witness.min(900), 900)
            );
            assert_eq!(
                (outage.available_bytes(500), outage.needs_witness),
                (witness.min(400), true)
            );
        }
    }

    #[test]
    fn nothing_fits_on_too_few_members() {
        let groups: [&[Slot]; 2] = [&[1, 2, 3], &[1, 4, 5]];
        assert_eq!(predict(&[0, 0, 90, 90, 90], &groups).available_bytes(0), 90);
        assert_eq!(predict(&[0, 0, 90, 90, 0], &groups).available_bytes(0), 0);
    }
}
