//! The simulated service meets its quota, or moves to another mount while one kind of change is waiting. The
//! checks are those of a randomized run; see `tests/sim/src/programs/service.rs`.

use quorumfs_fs::Durability;
use quorumfs_machines::{seed_of_test, simulate};
use tracing::Level;
use tracing_subscriber::filter::Targets;

use quorumfs_sim::random_run::{Action, Script, run_service};
use quorumfs_sim::trace;

/// Returns a service without a lock, which is cut off for the eviction time if it moves.
fn doing(actions: &[Action]) -> Script {
    Script {
        actions: actions.to_vec(),
        block_bytes: 4_096,
        spare_bytes: 300_000,
        locks: false,
        rewrites_all: true,
        freezes: false,
        evicts: false,
    }
}

fn run(script: Script, durability: Durability, moves: bool) {
    trace::begin(Targets::new().with_target("quorumfs", Level::INFO));
    simulate(seed_of_test(), move || run_service(script, durability, moves));
}

fn assert_moves(script: Script, durability: Durability) {
    run(script, durability, true);
}

#[test]
fn p1_late_writes_undo_nothing() {
    let script = doing(&[Action::Overwrite, Action::WriteDirectly, Action::WritePages]);
    assert_moves(script, Durability::Fsync);
}

#[test]
fn p1_late_append_undoes_nothing() {
    let script = doing(&[Action::Append]);
    assert_moves(script, Durability::Close);
}

#[test]
fn p1_late_truncation_undoes_nothing() {
    let script = Script {
        evicts: true,
        ..doing(&[Action::Truncate, Action::PunchHole])
    };
    assert_moves(script, Durability::Fsync);
}

#[test]
fn p1_waiting_rename_undoes_nothing() {
    let script = doing(&[Action::Rename]);
    assert_moves(script, Durability::Close);
}

#[test]
fn p1_waiting_removal_undoes_nothing() {
    let script = Script {
        evicts: true,
        ..doing(&[Action::Remove])
    };
    assert_moves(script, Durability::Close);
}

#[test]
fn p1_one_conflict_fences_all_files() {
    let script = Script {
        freezes: true,
        rewrites_all: false,
        ..doing(&[Action::Overwrite])
    };
    assert_moves(script, Durability::Fsync);
}

#[test]
fn p1_lost_lock_fences_all_files() {
    let script = Script {
        locks: true,
        freezes: true,
        evicts: true,
        ..doing(&Action::ALL)
    };
    assert_moves(script, Durability::Fsync);
}

#[test]
fn p1_full_quota_drops_no_accepted_write() {
    let script = doing(&[
        Action::FillQuota,
        Action::Grow,
        Action::Grow,
        Action::Truncate,
        Action::Append,
        Action::Overwrite,
    ]);
    run(script, Durability::Fsync, false);
}
