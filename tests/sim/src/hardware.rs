//! A *hardware run*, which is randomized and has unequal hardware: members with disks, weights and zones,
//! which are changed and lost while mounts work.
//!
//! The seed determines a [`plan`] of rounds. In each round an administrator makes one of the [`changes`], the
//! site suffers one of the [`losses`], and [`outages`] strike at the steps that follow. Meanwhile, any of the
//! [`Features`] and a few [`programs`] are in use. Some runs end with a [`disaster`], with [`bad_replicas`],
//! or with nodes that are restored from [`images`]. A run is judged by the ground [`truth`]. It is short and
//! has little data, so that many seeds fit in an hour.

mod bad_replicas;
mod changes;
mod disaster;
mod images;
mod losses;
mod outages;
mod plan;

use std::cell::Cell;

use quorumfs_fs::Durability;
use quorumfs_machines::Hardware;

use self::plan::{Mishap, Outage, Plan, Round, some_flush_time};
use crate::checkers;
use crate::features::Features;
use crate::files::{Mount, Outcome};
use crate::mounts::Mounts;
use crate::nodes::Nodes;
use crate::plan::{Feature, Plan as Usage, one_of};
use crate::programs::{self, Program};
use crate::time::sleep_ms;
use crate::trace::tell_fault;
use crate::truth::site::{Site, Status};
use crate::truth::{self, claims, damage, last_copy, oracle, snapshots, user};

/// A run that takes this long is hung.
const RUN_MS_MAX: u64 = 500_000;
const CENSUS_MS: u64 = 10;
const FIRST_FILES: usize = 12;

/// Executes the run if its plan contains all `words`. Otherwise the trace stays empty.
pub async fn run(words: Vec<String>, no_deferring: bool) {
    let plan = Plan::draw();
    let mut usage = Usage::without_faults(no_deferring);
    let mut program_count = one_of(&[0, 0, 1, 2]);
    if plan.forks_history() {
        // Compaction of the programs' files in one history would free data that the other history needs.
        usage
            .features
            .retain(|feature| !matches!(feature, Feature::Compaction | Feature::Quotas));
        program_count = 0;
    }
    let usage = &*Box::leak(Box::new(usage));
    let programs = &*programs::draw(usage, program_count).leak();
    let paths = Vec::from_iter(programs.iter().map(|program| program.path()));
    let told = format!(
        "{plan:?} with {:?}, and {:?} on {paths:?}",
        usage.features, usage.mounts
    );
    if !words.iter().all(|word| told.contains(word)) {
        return;
    }
    tell_fault(told);
    usage.set_limits();
    let site = start(&plan, usage.flags());
    tokio::select! {
        biased;
        () = last_copy::watch(&site, CENSUS_MS) => {}
        outcome = truth::watch(&site, CENSUS_MS, Box::pin(course(&plan, usage, programs, &site))) => {
            outcome.expect("a call succeeds in a healthy cluster");
        }
        () = claims::watch_losses(&site) => {}
        () = damage::watch_health(&site) => {}
        () = site.nodes.supervise(|_| false) => {}
        () = sleep_ms(RUN_MS_MAX) => panic!("P6: a call waits forever"),
    }
    if plan.loses_all_homes {
        losses::lose_all_homes(&site).await;
    }
    site.nodes.tell_checksums();
}

fn start(plan: &Plan, flags: &str) -> Site {
    let nodes = Nodes::prepare(plan.machines.len(), plan.founders, plan.workers, || Hardware {
        disk_bytes: one_of(&[160 << 20, 256 << 20]),
        flush_time: some_flush_time(),
        writes_directly: rand::random_bool(0.3),
        clock_rate: rand::random_range(0.98..1.02),
    });
    Site::start(
        nodes,
        &plan.machines,
        &format!("--probe-interval-ms 1000 {flags}"),
    )
}

async fn course(
    plan: &Plan,
    usage: &'static Usage,
    programs: &'static [Box<dyn Program>],
    site: &Site,
) -> Outcome {
    changes::set_replicas(site, plan.replicas).await;
    if !plan.starts_early {
        oracle::wait_until_safe(site).await;
    }
    site.wait_for_view().await;
    let mount = Mount::new(site.addresses(), Durability::Close).await;
    for _ in 0..FIRST_FILES {
        user::write(site, &mount).await;
    }
    oracle::wait_until_safe(site).await;
    for program in programs {
        program.prepare(&mount).await?;
    }
    let features = Features::prepare(site, &usage.features, &mount).await?;
    settle(site).await;

    let mounts = Mounts::start(usage, programs, site.addresses());
    for (number, round) in plan.rounds.iter().enumerate() {
        if number > 0 {
            settle(site).await;
        }
        if round.outages.contains(&Outage::Full) {
            mounts.note_full_disks();
        }
        features.use_during(Box::pin(play(round, site, &mount))).await;
    }
    mounts.end().await;
    mount.unmount().await?;
    if plan.has_disaster {
        settle(site).await;
        disaster::strike_and_recover(site).await;
    }
    oracle::wait_until_safe(site).await;

    let mount = Mount::new(site.addresses(), Durability::Close).await;
    user::read_all(site, &mount).await;
    for program in programs {
        program.check_result(&mount).await?;
    }
    features.check_result(&mount).await?;
    mount.unmount().await?;
    if plan.awaits_tidiness {
        oracle::wait_until_tidy(site).await;
    }
    oracle::check_replicas(site).await;
    checkers::states_are_equal(&site.nodes).await;
    if let Some(mishap) = plan.mishap {
        settle(site).await;
        Box::pin(suffer(site, mishap)).await?;
    }
    if plan.has_bad_block {
        settle(site).await;
        losses::rebuild_with_bad_block(site).await?;
        snapshots::check(site).await;
    }
    Ok(())
}

/// Inflicts a mishap, and checks that the cluster gets over it.
async fn suffer(site: &Site, mishap: Mishap) -> Outcome {
    changes::set_rebuild_after(site, None).await;
    match mishap {
        Mishap::ReadErrors { restarts, loses_file } => {
            bad_replicas::endanger_files(site, restarts, loses_file).await?;
        }
        Mishap::OldImage => images::restore_member(site).await?,
        Mishap::ForkedHistory { purges, keeps } => images::fork_history(site, purges, keeps).await?,
    }
    oracle::wait_until_safe(site).await;
    site.flaws.take();
    damage::wait_until_unreported(site).await;
    let mount = Mount::new(site.addresses(), Durability::Close).await;
    user::read_all(site, &mount).await;
    mount.unmount().await?;
    checkers::states_are_equal(&site.nodes).await;
    Ok(())
}

/// Waits for the repairs, and removes the dead members.
async fn settle(site: &Site) {
    oracle::wait_until_safe(site).await;
    for host in site.with_status(Status::Dead) {
        changes::remove(site, &[host]).await;
        oracle::wait_until_safe(site).await;
    }
    snapshots::check(site).await;
}

async fn play(round: &Round, site: &Site, mount: &Mount) {
    changes::set_rebuild_after(site, round.rebuild_after_s).await;
    let is_over = Cell::new(false);
    let subject = changes::choose_subject(site, round.change);
    let events = async {
        tokio::join!(
            Box::pin(changes::make(site, round.change, subject)),
            Box::pin(losses::suffer(site, round, subject)),
            futures::future::join_all(
                round
                    .outages
                    .iter()
                    .map(|outage| outages::strike(site, round, *outage))
            ),
        );
        is_over.set(true);
    };
    tokio::join!(events, Box::pin(user::work(site, mount, &is_over)));
    tell_fault("the round has ended");
}
