//! The layout table: the replicated record of each member's weight and zone, and of the holders of each placement group.
//!
//! Invariants, which [`LayoutTable::changed`] maintains: there are [`GROUP_COUNT`] valid groups, every slot in a group or in the plan
//! has a [`MemberRecord`], and the epoch never decreases. The order of fields and variants is part of the format.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::groups::{GROUP_COUNT, Group, GroupId, Slot, group_of};
use crate::ChunkId;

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
    /// The date, in seconds since 1970, until which the member's silence or missing disks cause no re-replication.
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

/// The cluster's settings for rebalancing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutSettings {
    /// How long a member or a disk may be absent before its data is re-replicated on other members. `None` means never.
    pub rebuild_after_s: Option<u32>,
}

impl Default for LayoutSettings {
    fn default() -> LayoutSettings {
        LayoutSettings {
            rebuild_after_s: Some(3600),
        }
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
    /// The future holders of the groups that are being moved. New chunks go to both the current and the future holders.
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
}

impl LayoutTable {
    /// Returns the table that the log entry at `index` makes of `table`, or `None` if the change would break an invariant.
    pub fn changed(table: Option<&LayoutTable>, change: &LayoutChange, index: u64) -> Option<LayoutTable> {
        if table.is_some() == matches!(change, LayoutChange::Begin { .. }) {
            return None;
        }
        let mut next = table.cloned().unwrap_or_default();
        next.epoch = index;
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
        }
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
