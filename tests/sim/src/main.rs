//! Runs whole clusters on simulated machines, through storms that a seed decides and repeats; `README.md` says how to use it.
//!
//! One [`random_run`]: the seed gives a [`plan`]; [`nodes`] and [`mounts`] start; [`programs`] work while [`faults`] strike; then the programs and
//! the [`checkers`] look at what is left. A finding is a panic. Each storm has a process of its own ([`seeds`]), whose output is its [`trace`].

mod bursts;
mod calls;
mod checkers;
mod content;
mod faults;
mod files;
mod linearizable;
mod mounts;
mod nodes;
mod plan;
mod programs;
mod random_run;
mod risk;
#[cfg(test)]
mod scenarios;
mod seeds;
mod time;
mod trace;

use std::num::NonZero;
use std::process::ExitCode;

use clap::Parser;

/// Runs whole clusters on simulated machines, through storms that a seed decides and repeats.
#[derive(Debug, Parser)]
struct Arguments {
    /// The first seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How many seeds, skipped ones included
    #[arg(long, default_value = "1")]
    count: NonZero<u64>,
    /// Skip seeds whose plan lacks one of these words: `Wipe,/counter,Fsync`
    #[arg(long, value_name = "WORD,…", value_delimiter = ',')]
    with: Vec<String>,
    /// Give every mount durability=close: a failure that remains is not caused by deferring
    #[arg(long)]
    no_deferring: bool,
    /// Print the faults, and each line of the story with this text: a path, a chunk, `node-2`, or '' for all
    #[arg(long, value_name = "TEXT")]
    trace: Option<String>,
    /// What nodes and mounts log into the story, as a node's --log
    #[arg(long, value_name = "FILTER", default_value = "info,chunks=debug,openraft=off")]
    log: tracing_subscriber::filter::Targets,
    /// Run each seed twice, and compare the stories and the disks
    #[arg(long)]
    twice: bool,
    /// Begin no seed after so many findings
    #[arg(long, value_name = "N", default_value = "5")]
    findings: NonZero<u64>,
    /// Seeds at a time (default: one for each core)
    #[arg(long, value_name = "N")]
    jobs: Option<NonZero<usize>>,
    /// Run the seed in this process, as a debugger needs it (unset QUORUMFS_… first), and print the whole story
    #[arg(long, conflicts_with_all = ["count", "trace", "twice"])]
    here: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if !arguments.here {
        return seeds::run(&arguments);
    }
    trace::begin(arguments.log);
    quorumfs_machines::simulate(arguments.seed, move || {
        time::block_on(random_run::run(arguments.with, arguments.no_deferring))
    });
    ExitCode::SUCCESS
}
