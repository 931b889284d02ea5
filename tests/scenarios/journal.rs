//! The judge of the journal of changes, and of the undo.
//!
//! The [`cast`] makes random [`calls`] through mounts and HTTP, amid the faults of the [`story`]. The oracle
//! applies them to its own [`tree`], and shares no code with the product. The [`ledger`] checks what an
//! administrator reads, [`readers`] what users read, and [`undo`] the result of reverting an actor's changes.
//!
//! `QUORUMFS_TEST_JOURNAL` is the number of seeds, from `QUORUMFS_TEST_SEED` on. Each has a process of its
//! own, because a simulation never frees its memory, and only the first one in a process is reproducible.

mod calls;
mod cast;
mod ledger;
mod members;
mod readers;
mod story;
mod tree;
mod undo;

use std::process::Command;

use quorumfs_machines::seed_of_test;

const COUNT: &str = "QUORUMFS_TEST_JOURNAL";
/// No more seeds are started after this many failures.
const FAILURES_MAX: usize = 10;

#[test]
fn journal_tells_who_did_what_and_undo_spares_others() {
    let first = seed_of_test();
    let count: u64 = std::env::var(COUNT).map_or(8, |count| count.parse().expect("the count is a number"));
    if count == 1 {
        return story::run(first);
    }
    let mut failed = Vec::new();
    for seed in (0..count).map(|offset| first.wrapping_add(offset)) {
        let output = Command::new(std::env::current_exe().expect("the path of this program"))
            .args([
                "--exact",
                "journal::journal_tells_who_did_what_and_undo_spares_others",
                "--nocapture",
            ])
            .env(COUNT, "1")
            .env("QUORUMFS_TEST_SEED", seed.to_string())
            .output()
            .expect("start a process");
        let story = String::from_utf8_lossy(&output.stderr);
        if output.status.success() {
            // This also shows that the name above still selects this test.
            let summary = story.lines().find(|line| line.starts_with("the undo has"));
            eprintln!(
                "seed {seed} has passed: {}",
                summary.expect("the story has reached its end")
            );
            continue;
        }
        // The nodes' logs follow, and are also kept in files.
        let calls = story.split("\n===== ").next().unwrap_or_default();
        eprintln!("{calls}\nseed {seed} has failed; its logs are in target/test-logs/journal-{seed}");
        failed.push(seed);
        if failed.len() == FAILURES_MAX {
            break;
        }
    }
    assert!(
        failed.is_empty(),
        "the seeds {failed:?} have failed; repeat one with {COUNT}=1 QUORUMFS_TEST_SEED=SEED"
    );
}
