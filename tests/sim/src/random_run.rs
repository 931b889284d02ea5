//! An *ordinary run*, which is randomized and has equal nodes: starts the cluster, injects faults while the
//! workloads run, and checks the result.
//!
//! In the runs where one node fails at a time (one in seven), a call may block for at most 3 s. In the
//! others, a limit applies only after the faults have ended and all nodes participate again: 10 s, plus the
//! eviction time if a mount has crashed. Lock and snapshot calls only have to return eventually. Calls may
//! fail only after full disks, an eviction or a lost session. No mount may be evicted while at most one node
//! fails.

use std::time::Duration;

use quorumfs_fs::Durability;
use quorumfs_machines::elapsed;
use quorumfs_proto::snapshot::{Schedule, SnapshotAction};
use quorumfs_proto::{FsError, Name};

use crate::calls::limit_pauses;
use crate::faults::Faults;
use crate::features::Features;
use crate::files::{Mount, Outcome};
use crate::mounts::Mounts;
use crate::nodes::{Nodes, SLOTS};
use crate::plan::{Fault, Plan, one_of};
use crate::programs::Program;
use crate::programs::service::Service;
pub use crate::programs::service::{Action, Script};
use crate::programs::survivors::judge_recovered;
use crate::risk::EVICTION_TIME;
use crate::time::{block_on, sleep_ms, sleep_up_to};
use crate::trace::tell_fault;
use crate::truth::site::{Equipment, Site};
use crate::truth::{self, oracle, user};
use crate::{checkers, cues, history, processes, programs};

/// Maximum pause of a call while one node fails (P6).
pub const FAILOVER_PAUSE: Duration = Duration::from_secs(3);
/// Maximum pause after the last fault. TCP retransmissions and timeouts delay recovery by a few seconds.
const LAST_PAUSE: Duration = Duration::from_secs(10);
/// A run that takes this long is hung.
const RUN_MS_MAX: u64 = 900_000;
const CENSUS_MS: u64 = 200;
/// The number of files whose replicas are counted.
const COUNTED_FILES: usize = 6;

/// Executes the run if its plan contains all `words`. Otherwise the trace stays empty.
pub async fn run(words: Vec<String>, no_deferring: bool) {
    let plan = &*Box::leak(Box::new(Plan::draw(no_deferring)));
    let programs = &*programs::draw(plan, rand::random_range(1..=4)).leak();
    let told = format!(
        "{plan:?} on {:?}",
        Vec::from_iter(programs.iter().map(|program| program.path()))
    );
    if !words.iter().all(|word| told.contains(word)) {
        return;
    }
    tell_fault(told);
    execute(plan, programs).await;
}

/// Executes a run with only a service, for a scenario. Its only fault is the move of the service, if it
/// `moves`.
pub fn run_service(script: Script, durability: Durability, moves: bool) {
    let plan = Box::new(Plan::plain(durability, moves.then_some(Fault::ServiceMoves)));
    let service: Box<dyn Program> = Box::new(Service::new(script, true));
    block_on(execute(Box::leak(plan), vec![service].leak()));
}

async fn execute(plan: &'static Plan, programs: &'static [Box<dyn Program>]) {
    processes::enable();
    history::enable();
    plan.set_limits();
    let nodes = Nodes::prepare(SLOTS, plan.founders, 1, || plan.some_hardware());
    let site = Site::start(nodes, &<[Equipment; SLOTS]>::default(), plan.flags());
    let work = async {
        let mount = truth::watch(&site, CENSUS_MS, Box::pin(course(plan, programs, &site))).await?;
        // Sessions of machines that lost power expire after a minute, which is longer than most runs.
        if rand::random_bool(0.15) {
            delete_everything(&site.nodes, &mount).await?;
        }
        Outcome::Ok(())
    };
    tokio::select! {
        outcome = Box::pin(work) => outcome.expect("a call succeeds in a healthy cluster"),
        () = site.nodes.supervise(|fault| plan.has(fault)) => {}
        () = sleep_ms(RUN_MS_MAX) => panic!("P6: a call waits forever"),
    }
    site.nodes.tell_checksums();
}

/// Returns the mount through which it has checked the result.
async fn course(plan: &'static Plan, programs: &'static [Box<dyn Program>], site: &Site) -> Outcome<Mount> {
    let nodes = &site.nodes;
    checkers::all_take_part(nodes).await;
    site.wait_for_view().await;
    let mount = Mount::new(nodes.addresses(), Durability::Close).await;
    for _ in 0..COUNTED_FILES {
        user::write(site, &mount).await;
    }
    for program in programs {
        program.prepare(&mount).await?;
    }
    let features = Features::prepare(site, &plan.features, &mount).await?;
    mount.unmount().await?;
    oracle::wait_until_safe(site).await;

    let mounts = Mounts::start(plan, programs, nodes.addresses());
    tokio::select! {
        () = Box::pin(strike_and_recover(Faults { plan, site, mounts }, &features)) => {}
        () = mounts.watch(nodes) => {}
    }

    let mount = Mount::new(nodes.addresses(), Durability::Close).await;
    user::read_all(site, &mount).await;
    judge_recovered(&mount).await?;
    for program in programs {
        program.check_result(&mount).await?;
    }
    oracle::wait_until_safe(site).await;
    features.check_result(&mount).await?;
    checkers::chunks_are_in_place(nodes).await;
    checkers::states_are_equal(nodes).await;
    Ok(mount)
}

async fn delete_everything(nodes: &Nodes, mount: &Mount) -> Outcome {
    let off = SnapshotAction::SetSchedule(Schedule::default());
    mount.fs.snapshots().administer(off).await?;
    for name in mount.list("/.snapshots").await? {
        mount
            .fs
            .snapshots()
            .administer(SnapshotAction::Delete(Name::new(name.into_bytes())?))
            .await?;
    }
    empty(mount, "").await?;
    mount.unmount().await?;
    checkers::fence_absent_mounts(nodes).await;
    checkers::nothing_is_left(nodes).await;
    checkers::states_are_equal(nodes).await;
    Ok(())
}

async fn strike_and_recover(faults: Faults<'_>, features: &Features<'_>) {
    if faults.plan.is_gentle {
        features
            .use_during(inject_single_faults(faults.plan, &faults))
            .await;
    } else {
        inject_faults(faults.plan, &faults, features).await;
    }
    tell_fault("all faults have ended");
    checkers::all_take_part(&faults.site.nodes).await;
    if faults.mounts.has_any_crashed() {
        // A leader that did not see the mount's connection close keeps its write leases for the eviction
        // time.
        limit_pauses(LAST_PAUSE + EVICTION_TIME);
    } else {
        limit_pauses(LAST_PAUSE);
    }
    faults.mounts.end().await;
    assert!(
        !(faults.plan.is_gentle && cues::has_evicted()),
        "P6: a healthy mount was evicted"
    );
}

/// Injects one fault at a time, letting the cluster settle in between.
async fn inject_single_faults(plan: &Plan, faults: &Faults<'_>) {
    limit_pauses(FAILOVER_PAUSE);
    if plan.faults.is_empty() {
        return tokio::time::sleep(plan.length).await;
    }
    let end = elapsed() + plan.length;
    while elapsed() < end {
        sleep_ms(rand::random_range(500..2_000)).await;
        faults.strike(one_of(&plan.faults)).await;
        checkers::all_take_part(&faults.site.nodes).await;
        tokio::time::sleep(FAILOVER_PAUSE).await;
    }
}

/// Injects two faults at a time, plus the plan's severe fault if it has one.
async fn inject_faults(plan: &Plan, faults: &Faults<'_>, features: &Features<'_>) {
    let end = elapsed() + plan.length;
    let again_and_again = async || {
        while elapsed() < end {
            sleep_up_to(3_000).await;
            if !plan.faults.is_empty() {
                faults.strike(one_of(&plan.faults)).await;
            }
        }
    };
    // These faults leave no node to spare, or must not be ended early by another.
    let comes_last = |grave: &Fault| {
        matches!(
            grave,
            Fault::RottenMajority | Fault::Shutdown | Fault::ServiceMoves
        )
    };
    let once = async {
        if let Some(grave) = plan.grave.filter(|grave| !comes_last(grave)) {
            tokio::time::sleep(plan.length.mul_f64(rand::random())).await;
            faults.strike(grave).await;
        }
    };
    features
        .use_during(async {
            tokio::join!(again_and_again(), again_and_again(), once);
        })
        .await;
    if let Some(grave) = plan.grave.filter(comes_last) {
        checkers::all_take_part(&faults.site.nodes).await;
        faults.strike(grave).await;
    }
}

/// Removes everything below `directory`. The recovery directory in the root is removed like any other.
async fn empty(mount: &Mount, directory: &str) -> Outcome {
    for name in mount.list(directory).await? {
        let path = format!("{directory}/{name}");
        match mount.remove(&path).await {
            Err(FsError::NotEmpty) => {
                Box::pin(empty(mount, &path)).await?;
                mount.remove(&path).await?;
            }
            removed => removed?,
        }
    }
    Ok(())
}
