//! Programs that work on all mounts at once. Each notes what its calls returned, outside of the machines, and judges that.

mod appends;
mod counter;
mod diaries;
mod flood;
mod races;
mod register;

use futures::future::LocalBoxFuture;
use rand::seq::SliceRandom as _;

use self::register::{Held, Register};
use crate::files::{Mount, Outcome};
use crate::plan::{Fault, Plan};

pub type Work<'a> = LocalBoxFuture<'a, Outcome>;

pub trait Program: Send + Sync {
    /// The file or directory that it works on.
    fn path(&self) -> &'static str;
    /// Whether it uses what ends with a session: locks, and files that have no name any more.
    fn needs_session(&self) -> bool {
        false
    }
    /// Makes its files, before the storm.
    fn prepare<'a>(&'a self, mount: &'a Mount) -> Work<'a>;
    /// Does a little. It may end at any wait, with its mount.
    fn step<'a>(&'a self, mount: &'a Mount) -> Work<'a>;
    /// Compares what is there after the storm with what was returned in it.
    fn judge<'a>(&'a self, mount: &'a Mount) -> Work<'a>;
}

/// Chooses the programs of a storm.
pub fn draw(plan: &Plan) -> Vec<Box<dyn Program>> {
    let mut all: Vec<Box<dyn Program>> = vec![
        Box::new(Register::new(Held::AsOwner, plan.is_gentle)),
        Box::new(Register::new(Held::InPlace, plan.is_gentle)),
        Box::new(Register::new(Held::ByName, plan.is_gentle)),
        Box::new(appends::Appends::default()),
        Box::new(races::Races::new(plan.is_gentle)),
        Box::new(counter::Counter::default()),
        Box::new(diaries::Diaries::new(
            plan.has(Fault::FullDisks) || plan.has(Fault::MountLongAway),
        )),
    ];
    all.shuffle(&mut rand::rng());
    if plan.has(Fault::MountLongAway) {
        // The end of a session matters most to locks.
        all.sort_by_key(|program| program.path() != counter::PATH);
    }
    all.truncate(rand::random_range(1..=4));
    // It costs as much as several storms.
    let has_new_node = plan.has(Fault::Wipe) || plan.has(Fault::Members);
    if rand::random_bool(if has_new_node { 0.15 } else { 0.02 }) {
        all.push(Box::new(flood::Flood::default()));
    }
    all
}
