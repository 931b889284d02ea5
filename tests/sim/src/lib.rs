//! Deterministic fault injection for whole clusters on simulated machines. See
//! `node/docs/internals/testing.md` for usage.
//!
//! In a [`random_run`], the seed determines a [`plan`], the [`nodes`] and [`mounts`] start, and the workloads
//! in [`programs`] run while [`faults`] are injected. The workloads and the [`checkers`] then verify the
//! final state, and panic on a violation. Each run has its own process ([`seeds`]), whose output is its
//! [`trace`]. Two seeds in five change and destroy unequal [`hardware`] instead. Both kinds use any subset of
//! the [`features`], and are compared with the ground [`truth`]. With `--days`, a run is a [`year`] of use.
//! In a few seeds, a mount only leaves and [`returns`]. There and in random runs, the [`judge`] requires a
//! cause for every error. With `--full`, metadata makes the disks [`full`], and is then deleted.
//!
//! # Mutation testing
//!
//! Removing any one of these rules from the source has made a randomized run fail. The words in parentheses
//! are a `--with` filter that finds such a run sooner. The first failing seed was always below 1,000, but
//! seeds change with the source.
//!
//! - Raft: a vote is flushed before the reply, and an append before its acknowledgement (`Blackout`); reads
//!   wait for the barrier (`Terminate`); a node that is behind the log installs a snapshot (`flood`); a node
//!   without metadata votes with its log, and a quorum is confirmed before a node discards its state
//!   (`Rotten`).
//! - Calls: a repeated call is not applied again; changes wait for recalls, which cover the inodes that a
//!   command finds by name; writes under a lost lock are fenced (`LongAway`).
//! - Data: it is durable before metadata references it (`Blackout`); missing chunks are fetched.
//! - Deferred changes (`Fsync`): they are committed in order (`MountCrash,diaries`), stay within the granted
//!   quota (`/quota`), and stay queued on full disks (`/moves,FullDisks`); write leases last for the eviction
//!   time, and a new leader takes them over (`/moves,MountAwayAtFailover`).
//! - Evictions (`Fsync,/moves,MountEvicted`): late writes and removals require the version that their mount
//!   saw; after a rejection, later entries remove nothing, the data goes to the recovery directory, and only
//!   the affected files report the error.
//! - Placement, with `--hardware`: a chunk is acknowledged on f + 1 members, in two zones (`attic`), and
//!   never as a single replica with a witness (`Witness,Full`); an excess replica is deleted only after all
//!   holders have confirmed the chunk; data gets its replicas before the voters change (`Join`) or a member
//!   is removed (`Remove`); the status claims that a zone may fail only if a majority votes outside it
//!   (`attic`).
//! - Disks, with `--hardware`: a directory without a marker is a missing disk (`UnmountedDisk`; removed
//!   together with the next rule); two stores do not share a filesystem, and another node's disk is rejected
//!   (`WrongDisk`); a node with marked disks does not bootstrap a cluster (`homes: true`); the log depends
//!   only on the home store, and the chunks of a lost disk are fetched again (`edDisk`); failed and hung
//!   disks are taken out and acknowledge no put (`FailedDisk`, `HungDisk`); the mover flushes a copy before
//!   it discards the original (`Drain`); a discard goes to every disk (`tidiness: true`).
//!
//! Other rules concern rare coincidences, or are backed by a second rule. Removing one makes this test fail:
//!
//! - Holders confirm a chunk under the same epoch: `p2_a_member_with_an_outdated_table_deletes_no_replica`.
//! - The replicas of a leaving member do not count:
//!   `quorum_counts_distinct_staying_members`.
//! - A step is committed only after its receivers have confirmed it:
//!   `rebalance_survives_receiver_and_leader_faults`.
//! - A chunk on unreachable holders is not reported as deleted:
//!   `read_outlasts_restarted_holders`.
//! - A mount's silence counts only with a quorum, and a running mount keeps its connection open:
//!   `p5_quorum_pause_keeps_write_lease`.
//! - The queue holds only what can be committed in a second:
//!   `p5_closed_files_are_visible_at_2_mbit`.

#![allow(missing_docs, reason = "the modules are public only for tests/scenarios")]

mod bursts;
mod calls;
mod checkers;
pub mod content;
mod cues;
mod faults;
mod features;
pub mod files;
mod full;
mod hardware;
mod history;
mod judge;
mod linearizable;
mod mounts;
pub mod nodes;
mod plan;
mod processes;
mod programs;
pub mod random_run;
mod returns;
pub mod risk;
mod seeds;
pub mod time;
pub mod trace;
mod truth;
pub mod year;

use std::num::NonZero;
use std::process::ExitCode;

use clap::Parser;

/// Runs whole clusters on simulated machines with random faults. A seed reproduces its run exactly.
#[derive(Debug, Parser)]
struct Arguments {
    /// The first seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of seeds, including skipped ones
    #[arg(long, default_value = "1")]
    count: NonZero<u64>,
    /// Skip seeds whose plan lacks one of these words: `Wipe,/counter,Fsync`
    #[arg(long, value_name = "WORD,…", value_delimiter = ',')]
    with: Vec<String>,
    /// Give every mount durability=close: a failure that remains is not caused by deferring
    #[arg(long)]
    no_deferring: bool,
    /// Simulate N days of use with snapshots on small disks, instead of a minute of dense faults
    #[arg(long, value_name = "N", conflicts_with_all = ["with", "no_deferring"])]
    days: Option<u32>,
    /// Simulate changes and losses of members, disks and zones with every seed, instead of two in five
    #[arg(long, conflicts_with = "days")]
    hardware: bool,
    /// Simulate the absence and return of one mount with every seed, instead of one in 9
    #[arg(long, conflicts_with_all = ["days", "hardware"])]
    returns: bool,
    /// Fill small disks with metadata and delete it all, instead of injecting dense faults
    #[arg(long, conflicts_with_all = ["days", "hardware", "returns", "no_deferring"])]
    full: bool,
    /// Print the faults and every trace line that contains TEXT: a path, a chunk, `node-2`, or '' for all
    /// lines
    #[arg(long, value_name = "TEXT")]
    trace: Option<String>,
    /// Log filter for nodes and mounts, in the syntax of a node's --log
    #[arg(long, value_name = "FILTER", default_value = "info,chunks=debug,openraft=off")]
    log: tracing_subscriber::filter::Targets,
    /// Run each seed twice, and compare the traces and the disks
    #[arg(long)]
    twice: bool,
    /// Start no more runs after N failures
    #[arg(long, value_name = "N", default_value = "5")]
    max_failures: NonZero<u64>,
    /// Number of concurrent runs (default: one per core)
    #[arg(long, value_name = "N")]
    jobs: Option<NonZero<usize>>,
    /// Run the seed in this process, for a debugger, and print the whole trace (unset all QUORUMFS_*
    /// variables first)
    #[arg(long, conflicts_with_all = ["count", "trace", "twice"])]
    here: bool,
}

/// Runs the simulator with the arguments of this process.
pub fn run() -> ExitCode {
    let arguments = Arguments::parse();
    if !arguments.here {
        return seeds::run(&arguments);
    }
    trace::begin(arguments.log);
    quorumfs_metadata::simulation::check_invariants_in_audits();
    quorumfs_machines::simulate(arguments.seed, move || match arguments.days {
        Some(days) => year::run(days),
        None if arguments.full => time::block_on(full::run(arguments.with)),
        None if arguments.returns => time::block_on(returns::run(arguments.with, arguments.no_deferring)),
        None if arguments.hardware || rand::random_bool(0.4) => {
            time::block_on(hardware::run(arguments.with, arguments.no_deferring))
        }
        None if rand::random_bool(0.2) => {
            time::block_on(returns::run(arguments.with, arguments.no_deferring))
        }
        None => time::block_on(random_run::run(arguments.with, arguments.no_deferring)),
    });
    ExitCode::SUCCESS
}
