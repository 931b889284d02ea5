//! Runs many seeds, each in a process of its own, and reports their failures.

use std::io::Write as _;
use std::num::NonZero;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use nix::sys::resource::{Resource, setrlimit};

use crate::Arguments;
use crate::trace::{FAILURE, FAULT};

/// A run that uses this much CPU time is stuck in a loop. A wall-clock limit could be exceeded on a busy
/// machine.
const CPU_S_MAX: u64 = 600;
/// Allocator tuning: only one thread runs at a time, freed memory is needed again immediately, and huge pages
/// save page faults.
const ALLOCATOR: &str = "glibc.malloc.arena_max=1:glibc.malloc.top_pad=67108864:glibc.malloc.mmap_threshold=33554432:\
    glibc.malloc.hugetlb=1:glibc.malloc.tcache_count=1000:glibc.malloc.mxfast=0";

pub fn run(arguments: &Arguments) -> ExitCode {
    let start = Instant::now();
    let [begun, passed, failed] = [0; 3].map(AtomicU64::new);
    let work = || {
        while failed.load(Relaxed) < arguments.max_failures.get() {
            let number = begun.fetch_add(1, Relaxed);
            if number >= arguments.count.get() {
                return;
            }
            let seed = arguments.seed.wrapping_add(number);
            match check_seed(seed, arguments) {
                Ok(has_run) => passed.fetch_add(has_run.into(), Relaxed),
                Err(failure) => {
                    say(&format!("seed {seed}: {failure}"));
                    failed.fetch_add(1, Relaxed)
                }
            };
        }
    };
    let jobs = arguments.jobs.or(std::thread::available_parallelism().ok());
    std::thread::scope(|scope| (0..jobs.map_or(1, NonZero::get)).for_each(|_| drop(scope.spawn(work))));
    let passed = passed.into_inner();
    let failed = failed.into_inner();
    let per_minute = (passed + failed) as f64 * 60.0 / start.elapsed().as_secs_f64();
    say(&format!(
        "seeds from {}: {passed} passed, {failed} failed; {per_minute:.0} a minute",
        arguments.seed
    ));
    if passed + failed == 0 {
        say("no plan has all words of --with: check their spelling, or raise --count");
        return ExitCode::FAILURE;
    }
    if failed == 0 {
        return ExitCode::SUCCESS;
    }
    let program = std::env::args().next().unwrap_or_default();
    let kind = match arguments.days {
        Some(days) => format!(" --days {days}"),
        None if arguments.hardware => " --hardware".to_owned(),
        None if arguments.full => " --full".to_owned(),
        None if arguments.returns => " --returns".to_owned(),
        None => String::new(),
    };
    say(&format!(
        "`{program}{kind} --seed SEED --trace ''` reproduces a run and prints its trace"
    ));
    ExitCode::FAILURE
}

/// Returns whether the seed was run, or its failure.
fn check_seed(seed: u64, arguments: &Arguments) -> Result<bool, String> {
    let (trace, result) = run_one(seed, arguments)?;
    if trace.is_empty() {
        return result.and(Ok(false));
    }
    if let Some(text) = &arguments.trace {
        say(&Vec::from_iter(
            trace
                .lines()
                .filter(|line| mentions(line, text) || line.contains(FAULT)),
        )
        .join("\n"));
    }
    if arguments.twice {
        let (again, _) = run_one(seed, arguments)?;
        if trace != again {
            let (one, other) = trace
                .lines()
                .zip(again.lines())
                .find(|(one, other)| one != other)
                .unwrap_or_default();
            return Err(format!("two runs differ:\n{one}\n{other}"));
        }
    }
    result.and(Ok(true))
}

/// Whether `line` has `text`, and not only as the start of a longer number: chunk 1 is not chunk 10.
fn mentions(line: &str, text: &str) -> bool {
    let is_digit = |sign: char| sign.is_ascii_digit();
    line.match_indices(text)
        .any(|(at, _)| !(text.ends_with(is_digit) && line[at + text.len()..].starts_with(is_digit)))
}

/// Returns the trace of a seed, and its failure.
fn run_one(seed: u64, arguments: &Arguments) -> Result<(String, Result<(), String>), String> {
    // This path works even if the binary has been rebuilt in the meantime.
    let mut command = Command::new("/proc/self/exe");
    command.args([
        "--here",
        "--seed",
        &seed.to_string(),
        "--log",
        &arguments.log.to_string(),
    ]);
    command.args(arguments.with.iter().map(|word| format!("--with={word}")));
    command.args(arguments.no_deferring.then_some("--no-deferring"));
    command.args(arguments.hardware.then_some("--hardware"));
    command.args(arguments.returns.then_some("--returns"));
    command.args(arguments.full.then_some("--full"));
    command.args(arguments.days.map(|days| format!("--days={days}")));
    // Nodes take settings from the environment.
    command
        .env_clear()
        .env("GLIBC_TUNABLES", ALLOCATOR)
        .stderr(Stdio::inherit());
    // SAFETY: it makes one system call and touches no memory.
    unsafe { command.pre_exec(|| Ok(setrlimit(Resource::RLIMIT_CPU, CPU_S_MAX, CPU_S_MAX + 1)?)) };
    let output = command
        .output()
        .map_err(|error| format!("cannot start its process: {error}"))?;
    let trace = String::from_utf8_lossy(&output.stdout).into_owned();
    let result = match trace.split_once(FAILURE) {
        Some((_, failure)) => Err(failure.trim().to_owned()),
        None if output.status.success() => Ok(()),
        None => Err(format!("its process ended with {}", output.status)),
    };
    Ok((trace, result))
}

/// Prints lines, and exits if standard output is closed.
fn say(lines: &str) {
    if writeln!(std::io::stdout(), "{lines}").is_err() {
        std::process::exit(1);
    }
}
