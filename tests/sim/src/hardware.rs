//! One randomized run on unequal hardware: members with disks, weights and zones, which are changed and lost while a mount works.
//!
//! The seed determines a [`plan`] of rounds. In each round an administrator makes one of the [`changes`], the [`site`] suffers one of
//! the [`losses`], and [`outages`] strike at the steps that follow. The [`oracle`] judges the run by a [`census`] of the disks.
//! A run is short and has little data, so that many seeds fit in an hour.

mod census;
mod changes;
mod logs;
mod losses;
mod oracle;
mod outages;
mod plan;
mod site;
mod user;

use std::cell::Cell;

use quorumfs_fs::Durability;

use self::plan::{Plan, Round};
use self::site::{Site, Status};
use crate::files::Mount;
use crate::time::sleep_ms;
use crate::trace::tell_fault;

/// A run that takes this long is hung.
const RUN_MS_MAX: u64 = 500_000;
const FIRST_FILES: usize = 12;

/// Executes the run if its plan contains all `words`. Otherwise the trace stays empty.
pub async fn run(words: Vec<String>) {
    let plan = Plan::draw();
    let told = format!("{plan:?}");
    if !words.iter().all(|word| told.contains(word)) {
        return;
    }
    tell_fault(told);
    let site = Site::start(&plan);
    tokio::select! {
        () = Box::pin(course(&plan, &site)) => {}
        () = site.nodes.supervise(|_| false) => {}
        () = sleep_ms(RUN_MS_MAX) => panic!("P6: a call waits forever"),
    }
    if plan.loses_all_homes {
        losses::lose_all_homes(&site).await;
    }
    site.nodes.tell_checksums();
}

async fn course(plan: &Plan, site: &Site) {
    changes::set_replicas(site, plan.replicas).await;
    if !plan.starts_early {
        oracle::wait_until_safe(site).await;
    }
    site.wait_for_view().await;
    let mount = Mount::new(site.addresses(), Durability::Close).await;
    let work = async {
        for _ in 0..FIRST_FILES {
            user::write(site, &mount).await;
        }
        for round in &plan.rounds {
            oracle::wait_until_safe(site).await;
            for host in site.with_status(Status::Dead) {
                changes::remove(site, &[host]).await;
                oracle::wait_until_safe(site).await;
            }
            Box::pin(play(round, site, &mount)).await;
        }
        mount.unmount().await.expect("P6: umount succeeds");
        oracle::wait_until_safe(site).await;
        user::read_all(site).await;
        if plan.awaits_tidiness {
            oracle::wait_until_tidy(site).await;
        }
        oracle::check_replicas(site).await;
    };
    tokio::select! {
        () = Box::pin(work) => {}
        () = oracle::watch_replicas(site) => {}
        () = oracle::watch_view(site) => {}
        () = oracle::watch_claims(site) => {}
    }
}

async fn play(round: &Round, site: &Site, mount: &Mount) {
    changes::set_rebuild_after(site, round.rebuild_after_s).await;
    let is_over = Cell::new(false);
    let subject = changes::choose_subject(site, round.change);
    let events = async {
        tokio::join!(
            Box::pin(changes::make(site, round.change, subject)),
            Box::pin(losses::suffer(site, round, subject)),
            futures::future::join_all(round.outages.iter().map(|outage| outages::strike(site, *outage))),
        );
        is_over.set(true);
    };
    tokio::join!(events, Box::pin(user::work(site, mount, &is_over)));
    tell_fault("the round has ended");
}
