//! Moves groups, one step at a time: logs a plan, waits until the receivers have fetched its groups, and
//! commits it.
//!
//! Invariants: a group is committed only after its receivers have confirmed it under the current epoch. A
//! step is never abandoned for being slow, only if its aim has changed, a receiver is silent or full, or
//! nothing arrives any more. Abandoning a step is safe, because the current holders keep their replicas until
//! the commit.
//!
//! During a step, new chunks go to both the current and the planned holders, while the receivers fetch the
//! older ones. If a receiver is full or silent, those of its groups that need a new holder go to other
//! members, and the rest wait. A change of a weight, a zone, the members or the replica count makes the
//! leader plan the step again. After a stall, the finished groups are committed, and the others go to the end
//! of the queue.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorumfs_planner::balance::{self, receivers};
use quorumfs_planner::departure::has_groups;
use quorumfs_proto::layout::{
    GROUP_COUNT, Group, GroupId, LayoutChange, LayoutTable, MemberRecord, Participation, Slot,
};
use quorumfs_runtime::Step;
use tracing::{debug, info, warn};

use super::{Outlook, POLL_INTERVAL, Rebalancer, Reports, compute};
use quorumfs_node_cluster::membership::changes::ChangeError;

/// A receiver may be silent for this long, which is enough to restart the process, before its groups leave
/// the plan.
const RECEIVER_PATIENCE: Duration = Duration::from_secs(15);
/// A step without progress for this long gives way to other groups.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout doubles up to this many times while the same groups stall again, or a receiver is still
/// counting what it lacks.
const STALL_DOUBLINGS_MAX: u32 = 6;

type Plan = BTreeMap<GroupId, Group>;

/// What the leader remembers between rounds. A new leader does without it.
#[derive(Default)]
pub(super) struct Steps {
    /// The outlook of the latest attempt to plan, and the members that could not receive then.
    basis: Option<(Arc<Outlook>, BTreeSet<Slot>)>,
    /// Whether that attempt found groups to take from a member that is out.
    can_rebuild: bool,
    /// Whether data has been moved since the cluster was last balanced.
    is_moving: bool,
    /// When the step last made progress, and the bytes that were missing then.
    progress: Option<(Instant, u64)>,
    stalls: BTreeMap<GroupId, u32>,
    stalls_in_row: u32,
}

impl Steps {
    /// Whether the rebuild of a member is in progress. One that cannot advance does not count, so that it
    /// delays no other.
    pub(super) fn is_rebuilding(&self, outlook: &Outlook) -> bool {
        let table = &outlook.table;
        (self.can_rebuild || self.basis.is_none() || self.has_other_aim(outlook))
            && table
                .members
                .keys()
                .any(|slot| is_out(table, *slot) && has_groups(table, *slot))
    }

    /// Whether the members or the number of replicas have changed since the latest attempt to plan.
    fn has_other_aim(&self, outlook: &Outlook) -> bool {
        let aim = |outlook: &Outlook| {
            let place = |(slot, record): (&Slot, &MemberRecord)| {
                (
                    *slot,
                    record.weight_bytes(),
                    record.zone.clone(),
                    record.participation,
                )
            };
            (
                outlook.goal.copies,
                Vec::from_iter(outlook.table.members.iter().map(place)),
            )
        };
        self.basis
            .as_ref()
            .is_some_and(|(old, _)| aim(old) != aim(outlook))
    }

    fn is_stalled(&mut self, missing_bytes: u64, is_fetching: bool) -> bool {
        self.progress
            .take_if(|(_, before)| is_fetching || missing_bytes < *before);
        let (since, _) = self.progress.get_or_insert((Instant::now(), missing_bytes));
        since.elapsed() >= STALL_TIMEOUT * (1 << self.stalls_in_row.min(STALL_DOUBLINGS_MAX))
    }
}

impl Rebalancer {
    /// Plans the next step, in place of the current one if there is one.
    pub(super) async fn plan_step(
        &self,
        outlook: &Arc<Outlook>,
        steps: &mut Steps,
    ) -> Result<Step, ChangeError> {
        let Outlook { table, goal, .. } = &**outlook;
        let tried = steps
            .basis
            .as_ref()
            .filter(|(old, _)| Arc::ptr_eq(old, outlook) && table.plan.is_empty());
        if tried.is_some() && outlook.is_at_rest {
            return Ok(Step::Idle);
        }
        let mut conditions = self.conditions(table, &self.reports());
        if tried.is_some_and(|(_, blocked)| *blocked == conditions.blocked(table)) {
            return Ok(Step::Idle);
        }
        let is_empty = self
            .context
            .view()
            .chunks_after(None, 1)
            .is_ok_and(|chunks| chunks.is_empty());
        if !is_empty && self.group_bytes() == 0.0 {
            // This node has just started and is still counting the data, so it cannot tell what fits.
            return Ok(Step::Idle);
        }
        if !outlook.is_at_rest && conditions.room.values().any(|room| *room < GROUP_COUNT) {
            // The reports may predate the previous step.
            self.health.refresh().await;
            conditions = self.conditions(table, &self.reports());
        }
        conditions.stalls = steps.stalls.clone();
        let blocked = conditions.blocked(table);
        let is_hindered = blocked.iter().any(|slot| table.members[slot].takes_groups());
        let is_final = outlook.target == table.groups;
        let basis = outlook.clone();
        let hindering = blocked.clone();
        let target = if is_hindered && !is_final {
            compute(move || balance::target(&basis.table, &basis.goal, &hindering)).await
        } else if is_empty && !is_hindered && !(is_final && table.groups.iter().all(Group::is_listed)) {
            compute(move || balance::fresh_target(&basis.table, &basis.goal)).await
        } else {
            outlook.target.clone()
        };
        let plan = if is_empty {
            (0..)
                .zip(target)
                .filter(|(id, new)| {
                    let old = current(table, *id);
                    new != old && receivers(table, old, new).all(|(slot, _)| !blocked.contains(&slot))
                })
                .collect()
        } else {
            balance::next_step(table, goal, &target, &conditions)
        };
        let is_new = plan != table.plan;
        if is_new
            && !self
                .propose(table.epoch, LayoutChange::Plan(plan.clone()))
                .await?
        {
            return Ok(Step::Busy);
        }
        steps.can_rebuild = plan.iter().any(|(id, new)| {
            let old = current(table, *id);
            conditions.doubt(*id, old) == 0
                && old.slots.difference(&new.slots).any(|slot| is_out(table, *slot))
        });
        steps.basis = Some((outlook.clone(), blocked));
        steps.progress = None;
        if outlook.is_at_rest {
            steps.stalls.clear();
            if std::mem::take(&mut steps.is_moving) {
                info!("rebalancing has finished");
            }
        } else if !is_empty && !plan.is_empty() && !std::mem::replace(&mut steps.is_moving, true) {
            info!("rebalancing has begun");
        }
        Ok(if is_new { Step::Busy } else { Step::Idle })
    }

    /// Asks the receivers of the current step once, and commits, reduces or replaces the step if it is time
    /// to.
    pub(super) async fn follow_step(
        &self,
        outlook: &Arc<Outlook>,
        steps: &mut Steps,
    ) -> Result<Step, ChangeError> {
        let table = &*outlook.table;
        if steps.basis.is_none() {
            steps.basis = Some((outlook.clone(), BTreeSet::new()));
            steps.can_rebuild = true;
        }
        if steps.has_other_aim(outlook) {
            return self.plan_step(outlook, steps).await;
        }
        let reports = self.reports();
        let viable = self.viable_part(outlook, &reports);
        if viable != table.plan {
            debug!(groups = table.plan.len() - viable.len(), "groups leave the plan");
            self.propose(table.epoch, LayoutChange::Plan(viable)).await?;
            return Ok(Step::Busy);
        }
        let confirmers = BTreeMap::from_iter(
            table
                .plan
                .iter()
                .map(|(id, new)| (*id, confirmers(table, current(table, *id), new, &reports))),
        );
        let mut asked = BTreeSet::from_iter(confirmers.values().flatten().copied());
        asked.retain(|slot| responds(&reports, *slot));
        let survey = tokio::select! {
            biased;
            survey = self.changes.surveyor.survey(table, asked.clone()) => survey,
            () = self.context.consensus.until(|| !self.is_current(outlook)) => return Ok(Step::Busy),
            () = self.silence_among(&asked) => return Ok(Step::Busy),
        };
        if !self.is_current(outlook) {
            return Ok(Step::Busy);
        }
        let is_confirmed = |id: &GroupId| confirmers[id].iter().all(|slot| survey.has_group(*slot, *id));
        let (done, open): (Vec<GroupId>, Vec<GroupId>) = table.plan.keys().copied().partition(is_confirmed);
        if !open.is_empty() {
            let mut busy = asked
                .iter()
                .filter(|slot| !survey.is_complete(**slot))
                .flat_map(|slot| &reports[slot]);
            let is_fetching = busy.any(|report| report.said.recovery_seconds_to_go.is_some());
            // Each commit makes members compare their chunks with the metadata, so the finished groups wait
            // for the rest.
            if !steps.is_stalled(survey.missing_bytes(), is_fetching) {
                return Ok(Step::IdleFor(POLL_INTERVAL));
            }
        }
        if done.is_empty() {
            if survey.answers.values().any(Result::is_err)
                || open.iter().all(|id| steps.stalls.contains_key(id))
            {
                steps.stalls_in_row += 1;
            }
            if steps.stalls.is_empty() {
                warn!(groups = open.len(), nodes = ?asked, "nodes cannot fetch their new groups; other groups are moved first");
            }
            open.iter()
                .for_each(|id| *steps.stalls.entry(*id).or_default() += 1);
            steps.progress = None;
            return self.plan_step(outlook, steps).await;
        }
        steps.stalls_in_row = 0;
        self.propose(table.epoch, LayoutChange::Commit(done)).await?;
        Ok(Step::Busy)
    }

    /// Returns the planned moves that are still allowed, and whose receivers can complete them.
    fn viable_part(&self, outlook: &Outlook, reports: &Reports) -> Plan {
        let table = &outlook.table;
        let can_receive = |slot: Slot| {
            table.members[&slot].takes_groups()
                && match reports.get(&slot) {
                    Some(Some(report)) => report.space.has_space(),
                    _ => self.absences.lock().silence(slot) < RECEIVER_PATIENCE,
                }
        };
        let mut plan = table.plan.clone();
        plan.retain(|id, new| {
            let old = current(table, *id);
            outlook.goal.allows(table, old, new)
                && receivers(table, old, new).all(|(slot, _)| can_receive(slot))
        });
        plan
    }

    /// Waits until a member in `asked` stops responding.
    async fn silence_among(&self, asked: &BTreeSet<Slot>) {
        loop {
            let reported = self.health.reported.notified();
            let reports = self.reports();
            if !asked.iter().all(|slot| responds(&reports, *slot)) {
                return;
            }
            reported.await;
        }
    }
}

/// Returns the members that must have a group before `new` replaces `old`. A silent holder that stays is not
/// among them, because it would block the rebuild that its silence makes urgent.
fn confirmers(table: &LayoutTable, old: &Group, new: &Group, reports: &Reports) -> Vec<Slot> {
    let mut slots = Vec::from_iter(receivers(table, old, new).map(|(slot, _)| slot));
    if slots.is_empty() {
        slots.extend(new.slots.iter().filter(|slot| responds(reports, **slot)));
    }
    slots
}

fn current(table: &LayoutTable, id: GroupId) -> &Group {
    &table.groups[usize::from(id)]
}

fn responds(reports: &Reports, slot: Slot) -> bool {
    matches!(reports.get(&slot), Some(Some(_)))
}

fn is_out(table: &LayoutTable, slot: Slot) -> bool {
    table.members[&slot].participation == Participation::Out
}
