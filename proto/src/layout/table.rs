//! The layout table: the replicated record of each member's weight and zone, and of the holders of each
//! placement group. Its *epoch* is the log index of the last change of members or layout.
//!
//! Invariants, which [`LayoutTable::changed`] maintains: there are [`GROUP_COUNT`] valid groups, every slot
//! in a group or in the plan has a [`MemberRecord`], and the epoch never decreases. The order of fields and
//! variants is part of the format.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::groups::{GROUP_COUNT, Group, GroupId, Slot, group_of};
use crate::{ChunkId, level};

/// Whether a member is meant to hold groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Participation {
    /// The member holds groups in proportion to its weight.
    #[default]
    In,
    /// The member has been silent for too long, so its groups go to other members until it returns.
    Out,
    /// The member is being removed. Its replicas do not count for new commands.
    Leaving,
}

/// What the table records about a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRecord {
    /// The size of the member's disks.
    pub capacity_bytes: u64,
    /// The weight that an administrator has set in place of the capacity. A witness has 0.
    pub fixed_weight_bytes: Option<u64>,
    /// The member's zone. A member without one is a zone of its own.
    pub zone: Option<String>,
    /// Whether the member is meant to hold groups.
    pub participation: Participation,
    /// The date, in seconds since 1970, until which the member's silence or missing disks cause no
    /// re-replication.
    pub maintenance_until_s: Option<i64>,
}

impl MemberRecord {
    /// Returns the member's weight.
    pub fn weight_bytes(&self) -> u64 {
        self.fixed_weight_bytes.unwrap_or(self.capacity_bytes)
    }

    /// Whether the member stores file data only in place of an absent member.
    pub fn is_witness(&self) -> bool {
        self.fixed_weight_bytes == Some(0)
    }

    /// Whether the planner may assign groups to the member.
    pub fn takes_groups(&self) -> bool {
        self.participation == Participation::In && self.weight_bytes() > 0
    }
}

/// A set of members that may fail together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Zone<'a> {
    /// A zone that an administrator has named.
    Named(&'a str),
    /// A member without a zone.
    Alone(Slot),
}

/// The cluster's settings for rebalancing. The first two variants encode like the optional time that earlier
/// releases stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LayoutSettings {
    /// The data of an absent member or disk is never re-replicated automatically.
    NeverRebuild,
    /// That data is re-replicated on other members after this many seconds.
    RebuildAfter(u32),
    /// The planner is paused: data is hashed evenly over the voters, without weights, zones or automatic
    /// rebuilds.
    Paused,
}

impl LayoutSettings {
    /// Returns how long a member or a disk may be absent before its data is re-replicated. `None` means
    /// never.
    pub fn rebuild_after_s(self) -> Option<u32> {
        match self {
            LayoutSettings::RebuildAfter(seconds) => Some(seconds),
            LayoutSettings::NeverRebuild | LayoutSettings::Paused => None,
        }
    }
}

impl Default for LayoutSettings {
    fn default() -> LayoutSettings {
        LayoutSettings::RebuildAfter(3600)
    }
}

/// The layout table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutTable {
    /// The log index of the last change.
    pub epoch: u64,
    /// The members.
    pub members: BTreeMap<Slot, MemberRecord>,
    /// The holders of each group, indexed by [`GroupId`].
    pub groups: Vec<Group>,
    /// The future holders of the groups that are being moved. New chunks go to both the current and the
    /// future holders.
    pub plan: BTreeMap<GroupId, Group>,
    /// The settings.
    pub settings: LayoutSettings,
}

/// A change of the layout table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LayoutChange {
    /// Creates the table.
    Begin {
        /// The members.
        members: BTreeMap<Slot, MemberRecord>,
        /// The holders that all groups have at first.
        group: Group,
    },
    /// Adds, replaces or removes the record of a member. A member that still has groups cannot be removed.
    SetMember(Slot, Option<MemberRecord>),
    /// Replaces the plan.
    Plan(BTreeMap<GroupId, Group>),
    /// Makes the planned holders of these groups their current holders, and removes the groups from the plan.
    Commit(Vec<GroupId>),
    /// Replaces the settings.
    SetSettings(LayoutSettings),
    /// Creates the table as [`LayoutTable::paused`] does.
    BeginPaused(Group),
    /// Replaces all records, and starts the paused planner with the default settings.
    Resume(BTreeMap<Slot, MemberRecord>),
}

impl LayoutChange {
    /// Returns the feature level that the change needs.
    pub fn level(&self) -> u32 {
        match self {
            LayoutChange::BeginPaused(_) | LayoutChange::Resume(_) => level::PAUSED_LAYOUT,
            _ => level::LAYOUT,
        }
    }
}

impl LayoutTable {
    /// Returns a paused table in which all groups have the holders of `group`. The members have yet to report
    /// their sizes.
    pub fn paused(group: Group) -> LayoutTable {
        let record = MemberRecord {
            capacity_bytes: 1,
            ..MemberRecord::default()
        };
        LayoutTable {
            members: group.slots.iter().map(|slot| (*slot, record.clone())).collect(),
            groups: vec![group; GROUP_COUNT],
            settings: LayoutSettings::Paused,
            ..LayoutTable::default()
        }
    }

    /// Whether the planner is paused, as it is until all members have responded in a new or hashed
    /// cluster.
    pub fn is_paused(&self) -> bool {
        self.settings == LayoutSettings::Paused
    }

    /// Returns a cheap copy without groups, for decisions that depend only on the members.
    pub fn without_groups(&self) -> LayoutTable {
        LayoutTable {
            members: self.members.clone(),
            settings: self.settings,
            ..LayoutTable::default()
        }
    }

    /// Returns the table that the log entry at `index` makes of `table`, or `None` if the change would break
    /// an invariant.
    pub fn changed(table: Option<&LayoutTable>, change: &LayoutChange, index: u64) -> Option<LayoutTable> {
        if table.is_some() == matches!(change, LayoutChange::Begin { .. } | LayoutChange::BeginPaused(_)) {
            return None;
        }
        let mut next = table.cloned().unwrap_or_default();
        match change {
            LayoutChange::Begin { members, group } => {
                next.members = members.clone();
                next.groups = vec![group.clone(); GROUP_COUNT];
            }
            LayoutChange::SetMember(slot, Some(record)) => _ = next.members.insert(*slot, record.clone()),
            LayoutChange::SetMember(slot, None) => _ = next.members.remove(slot),
            LayoutChange::Plan(plan) => next.plan = plan.clone(),
            LayoutChange::Commit(ids) => {
                for id in ids {
                    *next.groups.get_mut(usize::from(*id))? = next.plan.remove(id)?;
                }
            }
            LayoutChange::SetSettings(settings) => next.settings = *settings,
            LayoutChange::BeginPaused(group) => next = LayoutTable::paused(group.clone()),
            LayoutChange::Resume(members) => {
                next.members = members.clone();
                next.settings = LayoutSettings::default();
            }
        }
        next.epoch = index;
        next.is_valid().then_some(next)
    }

    /// Whether the invariants hold.
    pub fn is_valid(&self) -> bool {
        let is_valid = |group: &Group| {
            group.is_valid() && group.slots.iter().all(|slot| self.members.contains_key(slot))
        };
        self.groups.len() == GROUP_COUNT
            && self.plan.keys().all(|id| usize::from(*id) < GROUP_COUNT)
            && self.groups.iter().chain(self.plan.values()).all(is_valid)
    }

    /// Returns the current holders of a group, followed by its planned holders if it is being moved.
    pub fn current_and_planned(&self, id: GroupId) -> impl Iterator<Item = &Group> {
        self.groups
            .get(usize::from(id))
            .into_iter()
            .chain(self.plan.get(&id))
    }

    /// Like [`LayoutTable::current_and_planned`], for the group of `chunk`.
    pub fn groups_of(&self, chunk: ChunkId) -> impl Iterator<Item = &Group> {
        self.current_and_planned(group_of(chunk))
    }

    /// Returns the zone of a slot.
    pub fn zone_of(&self, slot: Slot) -> Zone<'_> {
        let name = self.members.get(&slot).and_then(|member| member.zone.as_deref());
        name.map_or(Zone::Alone(slot), Zone::Named)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::encode;

    #[test]
    fn settings_keep_their_released_encoding() {
        for settings in [LayoutSettings::NeverRebuild, LayoutSettings::RebuildAfter(3600)] {
            assert_eq!(encode(&settings), encode(&settings.rebuild_after_s()));
        }
    }
}
