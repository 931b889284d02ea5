//! The rebalancer: keeps the layout table in line with the members, and moves groups until it is balanced.
//!
//! Every node watches the members and derives the [`progress`]. The leader also maintains the members'
//! [`records`] and carries out the [`steps`]. The decisions themselves are in [`quorumfs_planner`].
//!
//! Invariants: only this module plans and commits moves. Each proposal names the epoch that it was decided
//! on, so a stale decision has no effect. The rebalancer deletes no replica, and in a balanced cluster it
//! sends, logs and plans nothing.

mod progress;
mod records;
mod steps;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use parking_lot::Mutex;
use quorumfs_node_cluster::replication::report::MemberReport;
use quorumfs_node_storage::DiskState;
use quorumfs_planner::absence::{Absences, Presence};
use quorumfs_planner::balance::{self, Conditions, Goal};
use quorumfs_planner::departure::headroom_percent;
use quorumfs_planner::space::SpaceView;
use quorumfs_planner::voters;
use quorumfs_proto::layout::{GROUP_COUNT, Group, LayoutChange, LayoutTable, Participation, Slot};
use quorumfs_runtime::{Step, StepResult};
use tokio::sync::Notify;
use tracing::debug;

use self::progress::Meter;
use self::steps::Steps;
use quorumfs_node_cluster::health::HealthMonitor;
use quorumfs_node_cluster::membership::changes::{ChangeError, MembershipChanges};
use quorumfs_node_cluster::replication::Context;
use quorumfs_node_cluster::replication::space::SpaceMonitor;

pub use self::records::MemberChange;

/// Interval at which the members' reports are examined. Steps follow each other without this pause.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval while there is nothing to move, all members respond, and no entries are applied.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Maintains the layout table.
pub struct Rebalancer {
    context: Arc<Context>,
    health: Arc<HealthMonitor>,
    space: Arc<SpaceMonitor>,
    changes: Arc<MembershipChanges>,
    wakeup: Notify,
    /// Held while an outlook is computed, so that each is computed once.
    planning: tokio::sync::Mutex<()>,
    // No two of these locks are held together.
    absences: Mutex<Absences>,
    outlook: Mutex<Option<Arc<Outlook>>>,
    meter: Mutex<Meter>,
}

/// A table, and the groups that it would end up with if every member could receive.
struct Outlook {
    table: Arc<LayoutTable>,
    replicas: u8,
    goal: Goal,
    target: Vec<Group>,
    /// The members that should hold nothing, but have no successor.
    stranded: BTreeSet<Slot>,
    /// Whether there is no plan, and the groups are the target.
    is_at_rest: bool,
}

impl Outlook {
    fn new(
        table: Arc<LayoutTable>,
        replicas: u8,
        voters: Vec<Slot>,
        previous: Option<Arc<Outlook>>,
    ) -> Arc<Outlook> {
        // The replicas must exist before the voters that need them.
        let voter_count = voters
            .len()
            .max(voters::wanted_count(&table, replicas, voters.len()));
        let goal = Goal {
            copies: balance::replica_count(&table, replicas, voter_count),
            voters,
        };
        let began = Instant::now();
        let previous = previous.filter(|old| old.has_target_for(&table, &goal));
        let target = previous.map_or_else(
            || balance::target(&table, &goal, &BTreeSet::new()),
            |old| old.target.clone(),
        );
        debug!(
            epoch = table.epoch,
            planning_us = began.elapsed().as_micros() as u64,
            "the final holders were computed"
        );
        let holders = target.iter().flat_map(|group| &group.slots).copied();
        let stranded = holders
            .filter(|slot| !table.members[slot].takes_groups())
            .collect();
        let is_at_rest = table.plan.is_empty() && target == table.groups;
        Arc::new(Outlook {
            table,
            replicas,
            goal,
            target,
            stranded,
            is_at_rest,
        })
    }

    /// Whether the target is still right for `table`, because groups have only moved towards it. Otherwise
    /// every member would plan again after every step. On arrival the target is computed once more, so that
    /// all members agree that the cluster is at rest.
    fn has_target_for(&self, table: &LayoutTable, goal: &Goal) -> bool {
        let mut groups = table
            .groups
            .iter()
            .zip(self.table.groups.iter().zip(&self.target));
        (&self.goal, &self.table.members) == (goal, &table.members)
            && groups.all(|(now, (before, target))| now == before || now == target)
            && (self.is_at_rest || table.groups != self.target)
    }
}

/// The latest report from the slot of each member; `None` if it is silent, or is out and does not follow the
/// log.
type Reports = BTreeMap<Slot, Option<Arc<MemberReport>>>;

impl Rebalancer {
    /// Starts to watch the members, and to rebalance while this node leads.
    pub fn start(
        context: &Arc<Context>,
        health: &Arc<HealthMonitor>,
        space: &Arc<SpaceMonitor>,
        changes: &Arc<MembershipChanges>,
    ) -> Arc<Rebalancer> {
        let rebalancer = Arc::new(Rebalancer {
            context: context.clone(),
            health: health.clone(),
            space: space.clone(),
            changes: changes.clone(),

            wakeup: Notify::new(),
            planning: tokio::sync::Mutex::default(),
            absences: Mutex::default(),
            outlook: Mutex::default(),
            meter: Mutex::default(),
        });
        context
            .tasks
            .worker("rebalancer", &rebalancer)
            .now_and_every(IDLE_INTERVAL)
            .on_notify(|rebalancer| &rebalancer.wakeup)
            .while_leading(&context.consensus)
            .logging(|line| debug!("{line}"))
            .start_with_state(Self::lead);
        context
            .tasks
            .worker("rebalancer-absences", &rebalancer)
            .now_and_every(IDLE_INTERVAL)
            .on(|rebalancer| rebalancer.context.consensus.next_applied())
            .gathering(POLL_INTERVAL)
            .start_with_state(Self::watch);
        rebalancer
    }

    async fn watch(self: Arc<Self>, idle_since: &mut Option<Instant>) -> StepResult {
        let reports = self.reports();
        let led = match idle_since {
            Some(since) if self.health.why_no_leader().is_none() => since.elapsed(),
            _ => Duration::ZERO,
        };
        self.observe(&reports, led);
        self.refresh().await;
        // The estimate needs samples even while nobody asks for it.
        let progress = self.progress();
        let is_calm = progress.is_none()
            && reports
                .values()
                .all(|report| report.as_ref().is_some_and(|report| report.participates()));
        // A step in progress keeps its own pace.
        if progress.is_none_or(|progress| progress.groups_moving == 0) {
            self.wakeup.notify_one();
        }
        *idle_since = Some(Instant::now());
        Ok(if is_calm {
            Step::Idle
        } else {
            Step::Rest(POLL_INTERVAL)
        })
    }

    fn observe(&self, reports: &Reports, led: Duration) {
        let Some(table) = self.context.metadata.layout() else {
            return;
        };
        let members = reports
            .iter()
            .map(|(slot, report)| {
                (
                    *slot,
                    report.as_deref().map(|report| presence(&table, *slot, report)),
                )
            })
            .collect();
        self.absences.lock().observe(&table, &members, led);
    }

    async fn lead(self: Arc<Self>, steps: &mut Steps) -> StepResult {
        self.advance(steps)
            .await
            .context("cannot change the layout table")
    }

    /// Makes at most one change to the table.
    async fn advance(&self, steps: &mut Steps) -> Result<Step, ChangeError> {
        if self.context.placement.enabled_table().is_none() && self.enable().await? {
            return Ok(Step::Busy);
        }
        let Some(outlook) = self.outlook().await else {
            return self.begin_paused().await.map(|()| Step::Idle);
        };
        if let Some((slot, record)) = self.next_record(&outlook, steps.is_rebuilding(&outlook)) {
            self.write_record(&outlook.table, slot, record).await?;
            return Ok(Step::Busy);
        }
        if outlook.table.plan.is_empty() {
            self.plan_step(&outlook, steps).await
        } else {
            self.follow_step(&outlook, steps).await
        }
    }

    /// Brings [`Rebalancer::progress`] and [`Rebalancer::notices`] up to date with the applied table.
    /// Otherwise they lag briefly.
    #[quorumfs_macros::compiled_once]
    pub async fn refresh(&self) {
        // A change during the computation must not leave the impression that there is nothing to move.
        while self
            .outlook()
            .await
            .is_some_and(|outlook| outlook.is_at_rest && !self.is_current(&outlook))
        {}
    }

    /// Returns the outlook for the applied table. It is computed only when its inputs have changed.
    async fn outlook(&self) -> Option<Arc<Outlook>> {
        let _turn = self.planning.lock().await;
        let previous = self.latest_outlook();
        if previous.as_ref().is_some_and(|old| self.is_current(old)) {
            return previous;
        }
        let (table, replicas, voters) = self.inputs()?;
        let outlook = compute(move || Outlook::new(table, replicas, voters, previous)).await;
        Some(self.outlook.lock().insert(outlook).clone())
    }

    fn latest_outlook(&self) -> Option<Arc<Outlook>> {
        self.outlook.lock().clone()
    }

    fn is_current(&self, outlook: &Outlook) -> bool {
        self.inputs().is_some_and(|(table, replicas, voters)| {
            (table.epoch, replicas, &voters) == (outlook.table.epoch, outlook.replicas, &outlook.goal.voters)
        })
    }

    /// Returns the table, the configured number of replicas, and the voters to plan for.
    fn inputs(&self) -> Option<(Arc<LayoutTable>, u8, Vec<Slot>)> {
        let table = self.context.metadata.layout()?;
        let mut voters = Vec::from_iter(self.context.consensus.voters().iter().map(|voter| voter.slot));
        if voters.len() == 2 {
            // Two voters are a step on the way to one. If the other is a witness, no groups may be enough for
            // both.
            voters.retain(|slot| table.members.get(slot).is_none_or(|record| !record.is_witness()));
        }
        Some((table, self.context.placement.replicas(), voters))
    }

    fn reports(&self) -> Reports {
        let mut reports = Reports::new();
        let table = self.context.metadata.layout();
        for member in self.health.members() {
            // Nothing may wait for a member that responds but stores nothing, as with a hung disk.
            let record = table
                .as_ref()
                .and_then(|table| table.members.get(&member.id.slot));
            let is_out = record.is_some_and(|record| record.participation == Participation::Out);
            let counts = member.participates() || !is_out;
            // A slot has two members while a voter is replaced, and only the new one responds.
            let known = reports.entry(member.id.slot).or_default();
            *known = known.take().or(if counts { member.report } else { None });
        }
        reports
    }

    /// Returns the mean size of a group.
    fn group_bytes(&self) -> f64 {
        self.space.claims().referenced_bytes as f64 / GROUP_COUNT as f64
    }

    /// Returns which members are silent, and how many groups the others have room for.
    fn conditions(&self, table: &LayoutTable, reports: &Reports) -> Conditions {
        let group_bytes = self.group_bytes().max(1.0);
        let groups_in = |bytes: u64| ((bytes as f64 / group_bytes) as usize).min(GROUP_COUNT);
        // A rebuild or removal that cannot finish would only take the last space from the writers.
        let repair_fits = self.space.judge(SpaceView::may_use_headroom);
        let mut conditions = Conditions::default();
        for slot in table.members.keys() {
            match reports.get(slot).and_then(Option::as_ref) {
                None => _ = conditions.silent.insert(*slot),
                Some(report) if report.space.has_space() && report.participates() => {
                    // Other files on the same filesystem are not part of the member's space.
                    let headroom = report
                        .space
                        .available_bytes
                        .saturating_add(report.space.stored_bytes)
                        / 100
                        * headroom_percent(table);
                    let free = report
                        .space
                        .available_bytes
                        .saturating_sub(report.said.bytes_missing);
                    let for_balance = groups_in(free.saturating_sub(headroom));
                    let room = if repair_fits { groups_in(free) } else { for_balance };
                    conditions.room.insert(*slot, room);
                    conditions.repair_room.insert(*slot, room - for_balance);
                }
                Some(_) => {}
            }
        }
        conditions
    }

    /// Logs a change of the table whose epoch is `based_on`, and continues from there. Returns false if
    /// another change came first.
    async fn propose(&self, based_on: u64, change: LayoutChange) -> Result<bool, ChangeError> {
        self.changes
            .change_layout(based_on, change)
            .await
            .inspect(|_| self.wakeup.notify_one())
    }
}

/// Returns what `report` shows of the member in `slot`. While a disk opens, the recorded capacity stands.
fn presence(table: &LayoutTable, slot: Slot, report: &MemberReport) -> Presence {
    Presence {
        capacity_bytes: match table.members.get(&slot) {
            Some(record) if report.space.awaits_disk => record.capacity_bytes,
            _ => report.usable_bytes,
        },
        participates: report.participates(),
        has_lost_disk: report.unwritable_disks() > 0,
        drains_disk: report
            .disks
            .iter()
            .any(|disk| matches!(disk.state, DiskState::Draining | DiskState::Drained)),
    }
}

/// Runs the planner on another thread: on a slow machine it would delay the heartbeats. A panic is passed on
/// to the supervisor.
async fn compute<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match quorumfs_runtime::blocking(work).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        Err(_) => std::future::pending().await,
    }
}
