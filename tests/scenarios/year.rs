//! Runs [`quorumfs_sim::year`] with the seed of the tests.

use quorumfs_machines::{seed_of_test, simulate};
use tracing_subscriber::filter::Targets;

use quorumfs_sim::{trace, year};

#[test]
fn p8_for_a_year_writes_succeed_while_they_fit_and_protected_snapshots_stay() {
    trace::begin(Targets::new());
    trace::tell_only_faults();
    simulate(seed_of_test(), || year::run(365));
}
