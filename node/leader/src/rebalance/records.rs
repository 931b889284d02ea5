//! Creates the layout table, and changes its settings and the members' records, automatically or for an
//! administrator.
//!
//! Invariants: the first table describes the placement that the cluster already has. Whether a member is
//! leaving is decided in [`quorumfs_node_cluster::membership::changes`], never here. All operations are
//! idempotent, and fail on a node that does not lead.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorumfs_api::membership::{check_spelling, other_spelling};
use quorumfs_planner::departure::has_groups;
use quorumfs_proto::layout::{LayoutChange, LayoutSettings, LayoutTable, MemberRecord, Participation, Slot};
use tracing::{info, warn};

use super::{Outlook, Rebalancer};
use quorumfs_node_cluster::config::check_zone;
use quorumfs_node_cluster::membership::changes::{AWAITS_TABLE, ChangeError};

/// An administrator's change of a member. Fields that are `None` stay as they are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberChange {
    /// The new zone; `Some(None)` makes the member a zone of its own.
    pub zone: Option<Option<String>>,
    /// The new weight; `Some(None)` makes it follow the capacity, and 0 makes the member a witness.
    pub fixed_weight_bytes: Option<Option<u64>>,
}

impl Rebalancer {
    /// Gives the cluster a table of its present placement, so that it can be repaired while a member is
    /// silent.
    pub(super) async fn begin_paused(&self) -> Result<(), ChangeError> {
        let _turn = self.settled_turn().await?;
        let change = LayoutChange::BeginPaused(self.context.placement.hashed_group());
        self.propose(0, change).await.map(drop)
    }

    /// Puts the weights and zones of the members' settings into effect, in a new or a hashed cluster. Returns
    /// false while a member that stores data or votes is silent.
    pub(super) async fn enable(&self) -> Result<bool, ChangeError> {
        if self.context.metadata.layout().is_none() {
            // Spares a healthy cluster the paused table.
            self.health.refresh().await;
        }
        let _turn = self.settled_turn().await?;
        let table = self.context.metadata.layout();
        let group = self.context.placement.hashed_group();
        let paused = table
            .clone()
            .unwrap_or_else(|| Arc::new(LayoutTable::paused(group.clone())));
        let Some(members) = self.configured_records(&paused) else {
            return Ok(false);
        };
        let (based_on, change) = match table {
            Some(table) => (table.epoch, LayoutChange::Resume(members)),
            None => (0, LayoutChange::Begin { members, group }),
        };
        if self.propose(based_on, change).await? {
            info!("the cluster now places its data by a layout table");
        }
        Ok(true)
    }

    /// Keeps the voters from changing while the result lives.
    async fn settled_turn(&self) -> Result<tokio::sync::MutexGuard<'_, ()>, ChangeError> {
        let turn = self.changes.turn().await;
        if self.context.consensus.voter_sets().are_changing() {
            return Err(ChangeError::Unavailable(
                "the voters are changing; try again".to_string(),
            ));
        }
        Ok(turn)
    }

    /// Returns the records that the members' settings call for in place of those of the `paused` table, once
    /// they are known. A setting that `quorumfs members set` would refuse is left out, and its node reports
    /// that.
    fn configured_records(&self, paused: &LayoutTable) -> Option<BTreeMap<Slot, MemberRecord>> {
        let reports = self.reports();
        let mut members = BTreeMap::new();
        for (slot, report) in &reports {
            if let Some(mut record) = report.as_ref().and_then(|report| report.first_record.clone()) {
                adopt_spelling(&mut record, &members);
                members.insert(*slot, record);
            }
        }
        let voters = self.context.consensus.voters();
        for (slot, old) in &paused.members {
            if old.participation != Participation::In {
                members.insert(*slot, old.clone());
            } else if !members.contains_key(slot)
                && (has_groups(paused, *slot) || voters.iter().any(|voter| voter.slot == *slot))
            {
                return None;
            }
        }
        // A new cluster has no replicas to lose.
        if !reports.values().flatten().any(|report| report.begins_table) {
            for slot in Vec::from_iter(members.keys().copied()) {
                if members[&slot].is_witness()
                    && has_groups(paused, slot)
                    && check_witness(&members, slot).is_err()
                {
                    members.get_mut(&slot)?.fixed_weight_bytes = None;
                }
            }
        }
        Some(members)
    }

    /// Sets how long a member or a disk may be absent before its data is rebuilt. `None` means never.
    #[quorumfs_macros::compiled_once]
    pub async fn set_rebuild_after(&self, rebuild_after_s: Option<u32>) -> Result<(), ChangeError> {
        if rebuild_after_s == Some(0) {
            return Err(ChangeError::Refused(
                "every restart would cause a rebuild: choose a time of at least one second".to_string(),
            ));
        }
        let settings = rebuild_after_s.map_or(LayoutSettings::NeverRebuild, LayoutSettings::RebuildAfter);
        loop {
            let table = self.confirmed_table().await?;
            if table.settings == settings
                || self
                    .propose(table.epoch, LayoutChange::SetSettings(settings))
                    .await?
            {
                return Ok(());
            }
        }
    }

    /// Suspends rebuilding for the member during `duration`, even if it has begun. `None` ends the
    /// maintenance.
    #[quorumfs_macros::compiled_once]
    pub async fn set_maintenance(&self, slot: Slot, duration: Option<Duration>) -> Result<(), ChangeError> {
        let seconds = duration.map(|duration| i64::try_from(duration.as_secs()).unwrap_or(i64::MAX));
        let until_s = seconds.map(|seconds| self.context.stamps.now().seconds.saturating_add(seconds));
        self.edit_record(slot, |_, record| {
            record.maintenance_until_s = until_s;
            if until_s.is_some() {
                record.participation = Participation::In;
            }
            Ok(())
        })
        .await
    }

    /// Changes the zone or the weight of a member.
    #[quorumfs_macros::compiled_once]
    pub async fn set_member(&self, slot: Slot, change: MemberChange) -> Result<(), ChangeError> {
        self.edit_record(slot, |table, record| {
            if let Some(zone) = &change.zone {
                zone.as_deref().map(check_zone).transpose()?;
                if let Some(name) = zone.as_deref().filter(|_| *zone != record.zone) {
                    check_spelling(name, &zones(&table.members, Some(slot)))?;
                }
                record.zone.clone_from(zone);
            }
            if change.fixed_weight_bytes == Some(Some(0)) && !record.is_witness() {
                check_witness(&table.members, slot)?;
            }
            record.fixed_weight_bytes = change.fixed_weight_bytes.unwrap_or(record.fixed_weight_bytes);
            Ok(())
        })
        .await
    }

    /// Returns the next record to add or change.
    pub(super) fn next_record(&self, outlook: &Outlook, is_rebuilding: bool) -> Option<(Slot, MemberRecord)> {
        let table = &outlook.table;
        let reports = self.reports();
        let mut joined = reports
            .iter()
            .filter(|(slot, _)| !table.members.contains_key(slot));
        if let Some((slot, mut record)) =
            joined.find_map(|(slot, report)| Some((*slot, report.as_ref()?.first_record.clone()?)))
        {
            if table.is_paused() {
                record.zone = None;
                record.fixed_weight_bytes = None;
            }
            adopt_spelling(&mut record, &table.members);
            return Some((slot, record));
        }
        let now_s = self.context.stamps.now().seconds;
        self.absences
            .lock()
            .next_change(table, &outlook.goal, now_s, is_rebuilding)
    }

    /// Logs a record. Returns false if the table has changed meanwhile.
    pub(super) async fn write_record(
        &self,
        table: &LayoutTable,
        slot: Slot,
        record: MemberRecord,
    ) -> Result<bool, ChangeError> {
        let is_written = self
            .propose(table.epoch, LayoutChange::SetMember(slot, Some(record.clone())))
            .await?;
        if is_written {
            let was_out = table
                .members
                .get(&slot)
                .is_some_and(|old| old.participation == Participation::Out);
            match (was_out, record.participation == Participation::Out) {
                (false, true) => warn!(
                    node = slot,
                    "a node has been silent for too long; the other members take over its data and its vote"
                ),
                (true, false) => info!(node = slot, "a node is no longer out"),
                _ => info!(
                    node = slot,
                    weight_bytes = record.weight_bytes(),
                    zone = record.zone.as_deref(),
                    maintenance = record.maintenance_until_s.is_some(),
                    "the layout table has a new record of a node"
                ),
            }
        }
        Ok(is_written)
    }

    async fn edit_record(
        &self,
        slot: Slot,
        edit: impl Fn(&LayoutTable, &mut MemberRecord) -> Result<(), String>,
    ) -> Result<(), ChangeError> {
        loop {
            let table = self.confirmed_table().await?;
            let Some(old) = table.members.get(&slot) else {
                return Err(if self.reports().contains_key(&slot) {
                    ChangeError::Unavailable(format!(
                        "node {slot} has not reported its size yet: check that it runs, and try again"
                    ))
                } else {
                    ChangeError::Refused(format!(
                        "there is no member in slot {slot}: it was removed or never joined"
                    ))
                });
            };
            if old.participation == Participation::Leaving {
                return Err(ChangeError::Refused(format!(
                    "node {slot} is being removed: cancel the removal first"
                )));
            }
            let mut new = old.clone();
            edit(&table, &mut new).map_err(ChangeError::Refused)?;
            if new == *old || self.write_record(&table, slot, new).await? {
                return Ok(());
            }
        }
    }

    /// Returns the table with all acknowledged changes.
    async fn confirmed_table(&self) -> Result<Arc<LayoutTable>, ChangeError> {
        self.changes.must_lead()?;
        self.changes.latest_table().await?;
        let table = self.context.placement.enabled_table();
        table.ok_or_else(|| ChangeError::Unavailable(AWAITS_TABLE.into()))
    }
}

/// Spells the zone of a new `record` as the other `members` do. Its node reports that its own spelling has no
/// effect.
fn adopt_spelling(record: &mut MemberRecord, members: &BTreeMap<Slot, MemberRecord>) {
    let known = zones(members, None);
    if let Some(other) = record
        .zone
        .as_deref()
        .and_then(|zone| other_spelling(zone, &known))
    {
        record.zone = Some(other.into());
    }
}

/// Returns the named zones of the members, `except` that of one.
fn zones(members: &BTreeMap<Slot, MemberRecord>, except: Option<Slot>) -> Vec<&str> {
    let others = members.iter().filter(|(slot, _)| Some(**slot) != except);
    others.filter_map(|(_, record)| record.zone.as_deref()).collect()
}

/// Checks that the data keeps two replicas if the member in `slot` becomes a witness.
fn check_witness(members: &BTreeMap<Slot, MemberRecord>, slot: Slot) -> Result<(), String> {
    let others = members
        .iter()
        .filter(|(other, record)| **other != slot && record.takes_groups());
    if others.count() < 2 {
        return Err(format!(
            "node {slot} can become a witness only if two other members store the data: add a node first"
        ));
    }
    Ok(())
}
