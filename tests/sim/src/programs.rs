//! Workloads that run on all mounts concurrently. Each records the results of its calls outside the simulated
//! machines, and checks them.

mod appends;
mod change;
mod counter;
mod crowd;
mod diaries;
mod flood;
mod guests;
mod images;
mod links;
mod moves;
mod names;
mod quota;
mod races;
mod register;
mod saves;
pub mod service;
pub mod survivors;
pub mod teams;
mod turns;
mod walks;

use std::any::Any;

use futures::future::LocalBoxFuture;
use rand::seq::SliceRandom as _;

use self::register::{Register, Storage};
use self::service::{Script, Service};
use crate::files::{Mount, Outcome};
use crate::plan::{Fault, Feature, Plan};

pub type Work<'a> = LocalBoxFuture<'a, Outcome>;

pub trait Program: Any + Send + Sync {
    /// The file or directory that it works on.
    fn path(&self) -> &'static str;
    /// Whether the workload uses state that ends with a session: locks and unlinked open files.
    fn needs_session(&self) -> bool {
        false
    }
    /// Whether an eviction may make its deferred operations fail with EIO, because they conflict, remove or
    /// overwrite.
    fn may_be_rejected(&self) -> bool {
        true
    }
    /// Whether other mounts change the files that it overwrites, replaces or removes. After an eviction, such
    /// a call may fail with EIO even if nothing was deferred.
    fn may_conflict(&self) -> bool {
        false
    }
    /// Creates the workload's files before any fault is injected.
    fn prepare<'a>(&'a self, mount: &'a Mount) -> Work<'a>;
    /// Runs one step. The mount may crash at any await point.
    fn step<'a>(&'a self, mount: &'a Mount) -> Work<'a>;
    /// Ends a step that would last for the whole run.
    fn stop(&self) {}
    /// Checks the final state against the results recorded during the run.
    fn check_result<'a>(&'a self, mount: &'a Mount) -> Work<'a>;
}

/// Chooses the programs of a run: `count` ordinary ones, or more if its features need them.
pub fn draw(plan: &Plan, count: usize) -> Vec<Box<dyn Program>> {
    let needed = [
        (Feature::Quotas, quota::PATH),
        (Feature::Compaction, images::PATH),
    ];
    let mut needed = Vec::from_iter(
        needed
            .iter()
            .filter(|(feature, _)| plan.features.contains(feature))
            .map(|(_, path)| *path),
    );
    needed.extend(plan.has(Fault::ServiceMoves).then_some(service::PATH));
    let has_flood = {
        // The flood workload costs as much as several runs.
        let has_new_node = plan.has(Fault::Wipe) || plan.has(Fault::Members);
        !plan.faults.is_empty()
            && !plan.has_slow_uplink()
            && rand::random_bool(if has_new_node { 0.15 } else { 0.02 })
    };
    // So does the crowd, which makes no sense with faults that excuse long pauses.
    let has_crowd = plan.is_gentle && rand::random_bool(if plan.faults.is_empty() { 0.5 } else { 0.05 });
    let has_large_files = !plan.has_slow_uplink();
    let is_single = count.max(needed.len()) <= 1 && !has_flood && !has_crowd;
    let mut all: Vec<Box<dyn Program>> = vec![
        Box::new(Register::new(Storage::AsOwner, has_large_files)),
        Box::new(Register::new(Storage::InPlace, has_large_files)),
        Box::new(Register::new(Storage::ByName, has_large_files)),
        Box::new(appends::Appends::default()),
        Box::new(races::Races::default()),
        Box::new(counter::Counter::default()),
        Box::new(diaries::Diaries::new(is_single)),
        Box::new(moves::Moves::default()),
        Box::new(images::Images::new()),
        Box::new(guests::Guests::new(has_large_files)),
        Box::new(links::Links::default()),
        Box::new(quota::Quota::new()),
        Box::new(Register::new(Storage::InAcl, has_large_files)),
        Box::new(teams::Teams),
        Box::new(turns::Turns::new()),
        Box::new(walks::Walks::new()),
        Box::new(saves::Saves { has_large_files }),
        Box::new(Service::new(Script::draw(has_large_files), is_single)),
    ];
    all.shuffle(&mut rand::rng());
    if plan.has(Fault::MountLongAway) {
        // Session expiry mainly affects the workloads that use locks.
        all.sort_by_key(|program| program.path() != counter::PATH);
    }
    if rand::random_bool(if plan.endangers_queues() { 0.6 } else { 0.15 }) {
        // Faults that hit a write-back queue mainly affect the moves workload.
        all.sort_by_key(|program| program.path() != moves::PATH);
    }
    if plan.endangers_queues() && rand::random_bool(0.15) {
        // Only the service has files open throughout an absence.
        all.sort_by_key(|program| program.path() != service::PATH);
    }
    all.sort_by_key(|program| !needed.contains(&program.path()));
    all.truncate(count.max(needed.len()));
    if has_flood {
        all.push(Box::new(flood::Flood::default()));
    }
    if has_crowd {
        all.push(Box::new(crowd::Crowd));
    }
    all
}
