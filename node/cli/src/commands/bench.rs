//! `quorumfs bench`: runs a few common workloads in a directory.
//!
//! It uses only ordinary system calls, so it works on any filesystem and the results can be compared.

use std::fs::{self, File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::{Args, value_parser};
use quorumfs_local::output::Column::{Left, Right};
use quorumfs_local::output::{print, say, say_aside, table};
use rand::rngs::SmallRng;
use rand::{Rng as _, RngExt as _};
use serde::Serialize;

use crate::values;

/// The size of a small file and of a random read or write.
const SMALL: usize = 4096;
/// The size of a sequential read or write.
const LARGE: usize = 1 << 20;

#[derive(Debug, Args)]
pub struct BenchArgs {
    /// Directory to benchmark. The test files are removed afterwards.
    pub directory: PathBuf,
    /// Duration of each timed workload, in seconds.
    #[arg(long, default_value_t = 2.0, value_name = "SECONDS", value_parser = values::seconds)]
    pub time: f64,
    /// Size of the large test file, in MiB.
    #[arg(long, default_value_t = 256, value_name = "MIB", value_parser = value_parser!(u16).range(1..))]
    pub size: u16,
}

#[derive(Serialize)]
struct Row {
    workload: &'static str,
    value: f64,
    unit: &'static str,
}

/// The temporary directory for the workloads; removed on drop.
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            say_aside!("cannot remove {}: {error}", self.0.display());
        }
    }
}

/// Benchmarks `directory` and prints the results. Each timed workload runs for `time`, and the large file has
/// `mib` MiB.
pub fn run(wanted: &BenchArgs, json: bool) -> anyhow::Result<()> {
    let directory = &wanted.directory;
    let scratch = Scratch(directory.join(format!(".quorumfs-bench-{}", std::process::id())));
    fs::create_dir(&scratch.0).with_context(|| format!("cannot create {}", scratch.0.display()))?;
    let rows = measure(
        &scratch.0,
        Duration::from_secs_f64(wanted.time),
        wanted.size.into(),
    )
    .with_context(|| format!("the benchmark of {} failed", directory.display()))?;
    if json {
        say!("{}", serde_json::to_string(&rows)?);
    } else {
        let rows = rows
            .iter()
            .map(|row| [row.workload.into(), format!("{:.0}", row.value), row.unit.into()]);
        print(&table(1, [Left("", 40), Right("", 10), Left("", 0)], rows));
    }
    Ok(())
}

fn measure(dir: &Path, time: Duration, mib: usize) -> std::io::Result<Vec<Row>> {
    let large = dir.join("large");
    // Random data defeats compression and deduplication.
    let mut random: SmallRng = rand::make_rng();
    let mut block = vec![0; LARGE];
    let mut rows = Vec::new();
    let mut add = |workload, value, unit| {
        rows.push(Row {
            workload,
            value,
            unit,
        })
    };

    let begin = Instant::now();
    let mut file = File::create(&large)?;
    for _ in 0..mib {
        random.fill_bytes(&mut block);
        file.write_all(&block)?;
    }
    file.sync_all()?;
    add("sequential write + fsync", mib as f64 / seconds(begin), "MiB/s");

    let begin = Instant::now();
    let mut file = File::open(&large)?;
    while file.read(&mut block)? > 0 {}
    add(
        "sequential read (may be cached)",
        mib as f64 / seconds(begin),
        "MiB/s",
    );

    let mut small = vec![0; SMALL];
    let file = OpenOptions::new().read(true).write(true).open(&large)?;
    let blocks = (mib * LARGE / SMALL) as u64;
    let rate = repeat(time, |_| {
        let at = random.random_range(0..blocks);
        file.read_exact_at(&mut small, at * SMALL as u64)
    })?;
    add("random 4 KiB read", rate, "per s");
    let rate = repeat(time, |_| {
        let at = random.random_range(0..blocks);
        file.write_all_at(&small, at * SMALL as u64)?;
        file.sync_data()
    })?;
    add("random 4 KiB write + fdatasync", rate, "per s");

    let name = |number: u64| dir.join(format!("small-{number}"));
    let mut made = 0;
    let rate = repeat(time, |number| {
        made = number + 1;
        fs::write(name(number), &small)
    })?;
    add("create 4 KiB file", rate, "per s");
    let rate = repeat(time, |number| fs::metadata(name(number % made)).map(drop))?;
    add("stat", rate, "per s");
    let rate = repeat(time, |number| {
        let (from, to) = (name(number % made), dir.join("renamed"));
        fs::rename(&from, &to)?;
        fs::rename(&to, &from)
    })?;
    add("rename", 2.0 * rate, "per s");
    let begin = Instant::now();
    (0..made).try_for_each(|number| fs::remove_file(name(number)))?;
    add("unlink", made as f64 / seconds(begin), "per s");
    let rate = repeat(time, |number| fs::create_dir(dir.join(format!("dir-{number}"))))?;
    add("mkdir", rate, "per s");
    Ok(rows)
}

/// Calls `work` with the iteration number for about `time`, and returns the iterations per second.
fn repeat(time: Duration, mut work: impl FnMut(u64) -> std::io::Result<()>) -> std::io::Result<f64> {
    let begin = Instant::now();
    let mut rounds = 0;
    while begin.elapsed() < time {
        work(rounds)?;
        rounds += 1;
    }
    Ok(rounds as f64 / seconds(begin))
}

fn seconds(begin: Instant) -> f64 {
    begin.elapsed().as_secs_f64()
}
