//! Decides when the absence of a member or of a disk changes the member's record.
//!
//! Every node keeps these counters, so they survive a change of leader. Invariants: time counts only while
//! the cluster has a leader, so members that return one by one from a power failure are not rebuilt. Free
//! space never changes a weight.
//!
//! A member is absent while it is silent, and also while it responds without following the log, as with a
//! hung disk. It is marked in as soon as it follows the log again.

use std::collections::BTreeMap;
use std::time::Duration;

use quorumfs_proto::layout::{LayoutTable, MemberRecord, Participation, Slot};

use crate::balance::Goal;

/// A capacity within one part in this many of the recorded one is unchanged. ZFS, btrfs and quotas report
/// sizes that drift.
const CAPACITY_PRECISION: u64 = 20;
/// Maximum time before a smaller capacity is recorded, if no disk is lost.
const SHRINK_DELAY: Duration = Duration::from_hours(1);
/// A longer interval between observations means that the observer itself was paused.
const INTERVAL_MAX: Duration = Duration::from_secs(2);

/// What a member that responds says about itself.
#[derive(Clone, Copy, Debug, Default)]
pub struct Presence {
    /// The size of its working disks.
    pub capacity_bytes: u64,
    /// Whether it follows the log.
    pub participates: bool,
    /// Whether one of its disks has failed, is missing or is read-only.
    pub has_lost_disk: bool,
    /// Whether an administrator is taking one of its disks out of use.
    pub drains_disk: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counters {
    presence: Option<Presence>,
    silent: Duration,
    shrunk: Duration,
}

/// How long each member has been absent, or smaller than its record says.
#[derive(Clone, Debug, Default)]
pub struct Absences(BTreeMap<Slot, Counters>);

impl Absences {
    /// Records the state of all `members`, which is `None` for a silent one. `led` is the time since the
    /// previous call, or zero if the cluster has no leader.
    pub fn observe(
        &mut self,
        table: &LayoutTable,
        members: &BTreeMap<Slot, Option<Presence>>,
        led: Duration,
    ) {
        let count = |counter: &mut Duration, holds: bool| {
            *counter = if holds {
                *counter + led.min(INTERVAL_MAX)
            } else {
                Duration::ZERO
            };
        };
        self.0.retain(|slot, _| table.members.contains_key(slot));
        for (slot, record) in &table.members {
            let counters = self.0.entry(*slot).or_default();
            counters.presence = members.get(slot).copied().flatten();
            let participates = counters.presence.is_some_and(|presence| presence.participates);
            count(&mut counters.silent, !participates);
            if let Some(presence) = counters.presence {
                count(
                    &mut counters.shrunk,
                    exceeds(record.capacity_bytes, presence.capacity_bytes),
                );
            }
        }
    }

    /// Returns how long the member has been absent.
    pub fn silence(&self, slot: Slot) -> Duration {
        self.0
            .get(&slot)
            .map_or(Duration::ZERO, |counters| counters.silent)
    }

    /// Returns the next record to change at the date `now_s`. While a member `is_rebuilding`, no other goes
    /// out.
    pub fn next_change(
        &self,
        table: &LayoutTable,
        goal: &Goal,
        now_s: i64,
        is_rebuilding: bool,
    ) -> Option<(Slot, MemberRecord)> {
        let limit = table
            .settings
            .rebuild_after_s()
            .map_or(Duration::MAX, |seconds| Duration::from_secs(seconds.into()));
        table.members.iter().find_map(|(&slot, old)| {
            if old.participation == Participation::Leaving {
                return None;
            }
            let counters = self.0.get(&slot)?;
            let mut new = old.clone();
            new.maintenance_until_s.take_if(|until_s| *until_s <= now_s);
            let is_excused = new.maintenance_until_s.is_some();
            if let Some(presence) = counters.presence {
                if presence.participates {
                    new.participation = Participation::In;
                }
                let is_lasting = if presence.has_lost_disk {
                    !is_excused && counters.shrunk >= limit
                } else {
                    presence.drains_disk || (!is_excused && counters.shrunk >= limit.min(SHRINK_DELAY))
                };
                // With a capacity of zero, the member would stop counting as one that stores data.
                let reported = presence.capacity_bytes.max(1);
                if exceeds(reported, old.capacity_bytes)
                    || (is_lasting && exceeds(old.capacity_bytes, reported))
                {
                    new.capacity_bytes = reported;
                }
            }
            let is_overdue = counters.silent >= limit && !counters.silent.is_zero();
            if is_overdue && !is_excused && !is_rebuilding && goal.can_spare(table, slot) {
                new.participation = Participation::Out;
            }
            (new != *old).then_some((slot, new))
        })
    }
}

fn exceeds(larger: u64, smaller: u64) -> bool {
    larger.saturating_sub(smaller) > smaller / CAPACITY_PRECISION
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::layout::LayoutSettings;

    use super::*;

    #[derive(Default)]
    struct Cluster {
        table: LayoutTable,
        members: BTreeMap<Slot, Option<Presence>>,
        absences: Absences,
        now_s: i64,
        is_rebuilding: bool,
    }

    fn present(capacity_bytes: u64) -> Presence {
        Presence {
            capacity_bytes,
            participates: true,
            ..Presence::default()
        }
    }

    impl Cluster {
        fn new(count: Slot) -> Cluster {
            let mut cluster = Cluster::default();
            for slot in 1..=count {
                cluster.record(slot).capacity_bytes = 1000;
                cluster.members.insert(slot, Some(present(1000)));
            }
            cluster
        }

        fn record(&mut self, slot: Slot) -> &mut MemberRecord {
            self.table.members.entry(slot).or_default()
        }

        /// Lets time pass with `slot` in this state, and returns the number of changed records.
        fn pass(&mut self, seconds: u32, slot: Slot, presence: Option<Presence>) -> usize {
            self.members.insert(slot, presence);
            let goal = Goal {
                copies: 3,
                voters: vec![1, 2, 3],
            };
            let mut changes = 0;
            for _ in 0..seconds {
                self.now_s += 1;
                self.absences
                    .observe(&self.table, &self.members, Duration::from_secs(1));
                let change = self
                    .absences
                    .next_change(&self.table, &goal, self.now_s, self.is_rebuilding);
                changes += usize::from(change.is_some());
                self.table.members.extend(change);
            }
            changes
        }
    }

    #[test]
    fn member_goes_out_after_an_hour() {
        let mut cluster = Cluster::new(4);
        assert_eq!(
            cluster.pass(3000, 4, None) + cluster.pass(1, 4, Some(present(1000))),
            0
        );
        assert_eq!([cluster.pass(3599, 4, None), cluster.pass(1, 4, None)], [0, 1]);
        assert_eq!(
            cluster.pass(9000, 3, None),
            0,
            "two members cannot keep three replicas"
        );
        cluster.pass(
            9,
            4,
            Some(Presence {
                participates: false,
                ..present(1000)
            }),
        );
        assert_eq!(cluster.record(4).participation, Participation::Out);
        cluster.pass(1, 4, Some(present(1000)));
        assert_eq!(cluster.record(4).participation, Participation::In);
    }

    #[test]
    fn inactive_member_goes_out() {
        let mut cluster = Cluster::new(4);
        let hung = Some(Presence {
            participates: false,
            ..present(1000)
        });
        assert_eq!([cluster.pass(3599, 1, hung), cluster.pass(1, 1, hung)], [0, 1]);
        assert_eq!(cluster.record(1).participation, Participation::Out);
    }

    #[test]
    fn maintenance_another_rebuild_and_the_setting_each_keep_a_member_in() {
        let mut cluster = Cluster::new(5);
        cluster.record(4).maintenance_until_s = Some(5000);
        assert_eq!(cluster.pass(4999, 4, None), 0);
        cluster.is_rebuilding = true;
        assert_eq!(cluster.pass(9, 4, None), 1, "the maintenance expires");
        cluster.is_rebuilding = false;
        cluster.table.settings = LayoutSettings::NeverRebuild;
        assert_eq!(cluster.pass(9, 4, None), 0);
        cluster.table.settings = LayoutSettings::RebuildAfter(3600);
        assert_eq!(cluster.pass(9, 4, None), 1);
    }

    #[test]
    fn a_pause_of_the_observer_is_not_silence() {
        let mut cluster = Cluster::new(4);
        cluster.pass(1, 4, None);
        cluster
            .absences
            .observe(&cluster.table, &cluster.members, Duration::from_hours(9));
        assert_eq!(cluster.pass(60, 4, None), 0);
    }

    #[test]
    fn only_a_large_and_lasting_change_of_capacity_is_recorded() {
        let mut cluster = Cluster::new(4);
        for (seconds, capacity) in [(4000, 960), (4000, 1040), (3000, 500), (1, 1000), (3000, 500)] {
            assert_eq!(cluster.pass(seconds, 1, Some(present(capacity))), 0);
        }
        assert_eq!(cluster.pass(1, 1, Some(present(2000))), 1);
        let damaged = Some(Presence {
            has_lost_disk: true,
            ..present(1000)
        });
        assert_eq!(
            [cluster.pass(3599, 1, damaged), cluster.pass(1, 1, damaged)],
            [0, 1]
        );
        assert_eq!(
            cluster.pass(
                9,
                1,
                Some(Presence {
                    drains_disk: true,
                    ..present(0)
                })
            ),
            1
        );
        assert!(cluster.record(1).takes_groups());
    }
}
