//! The judge of folders: four people work in their homes and in three teams' folders, through every door.
//!
//! A *door* is a way to the files, such as WebDAV or a laptop's mount. Each file holds one *marker*, a text
//! that was written only once, so a response shows whose data it has. The [`Property`] lists what is checked.
//!
//! All seeds share one cluster, which each leaves as it has found it. `QUORUMFS_TEST_SEED` is the first seed,
//! and `QUORUMFS_TEST_FOLDERS` their number.

mod doors;
mod fault;
mod office;
mod oracle;
mod probes;
mod state;
mod trial;
mod work;

use std::collections::BTreeMap;
use std::time::Instant;

use quorumfs_tests::{Cluster, Random, Sandbox};

use self::fault::{Fault, Property};
use self::office::Office;
use self::trial::Trial;

const SEEDS_DEFAULT: u64 = 40;
const STEPS: usize = 36;
/// The number of failed seeds after which a run ends.
const FAILURES_MAX: usize = 40;

fn run(trial: &mut Trial<'_, '_>) -> Result<(), Fault> {
    for _ in 0..STEPS {
        work::step(trial)?;
        // A download makes the laptops commit, so it must not follow each of their changes.
        if trial.one_in(3) {
            probes::follow_links(trial)?;
        }
        if trial.one_in(4) {
            probes::pry(trial, 2)?;
        }
    }
    probes::follow_links(trial)?;
    probes::pry(trial, 12)?;
    probes::recall(trial)?;
    work::change_every_file(trial)?;
    probes::follow_links(trial)?;
    probes::take_stock(trial)?;
    work::move_a_colleagues_secret(trial)
}

#[test]
fn teams_share_their_work_and_nothing_else() {
    let sandbox = Sandbox::heavy("permissions-folders");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().guarded().start();
    let mut office = Office::open(&sandbox, &cluster);
    let number = |name| Some(std::env::var(name).ok()?.parse::<u64>().expect("a number"));
    let first = number("QUORUMFS_TEST_SEED").unwrap_or_else(|| Random::announced().below(1 << 32));
    let count = number("QUORUMFS_TEST_FOLDERS").unwrap_or(SEEDS_DEFAULT);
    let began = Instant::now();
    let mut failures = Vec::<(u64, Property)>::new();
    let mut checks = BTreeMap::<Property, u64>::new();
    for seed in (0..count).map(|offset| first.wrapping_add(offset)) {
        let mut trial = Trial::new(&mut office, seed);
        if let Err(fault) = run(&mut trial) {
            trial.report(&fault.to_string());
            failures.push((seed, fault.property));
        }
        for (property, passed) in trial.finish() {
            *checks.entry(property).or_default() += passed;
        }
        sandbox.report_progress();
        if failures.len() == FAILURES_MAX {
            break;
        }
    }
    println!(
        "seeds from {first} have passed these checks in {:?}: {checks:?}",
        began.elapsed()
    );
    assert!(
        failures.is_empty(),
        "repeat each with QUORUMFS_TEST_FOLDERS=1: {failures:?}"
    );
    // A few seeds may by chance have no link or no snapshot.
    if count >= SEEDS_DEFAULT {
        for property in Property::ALL {
            assert!(
                checks.get(&property).is_some_and(|passed| *passed >= count),
                "{checks:?}"
            );
        }
    }
}
