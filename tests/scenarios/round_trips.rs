//! The requests and round trips that shell commands need on a tree of 300 small files, from mounts that are
//! 5 ms from the nodes.
//!
//! Every figure is printed beside its bound. A scenario fails at its end, so that one run shows all of them.

mod shell;

use std::cell::Cell;
use std::thread::sleep;
use std::time::{Duration, Instant};

use futures::future::try_join;
use quorumfs_proto::quota::QuotaLimits;
use quorumfs_proto::{InodeNumber, Query};
use quorumfs_sim::files::Outcome;
use quorumfs_sim::time::sleep_ms;
use quorumfs_tests::mount_tokens::MountToken;
use quorumfs_tests::{Cluster, Sandbox};
use serde_json::json;

use self::shell::{FILE_BYTES, ROUND_TRIP, Remote, Shell};
use super::lan::Job;
use super::stage::{machine_of, stage};

/// Queries, prefetch batches, commands, data reads, and the elapsed time in round trips.
type Cost = [u64; 5];
const COLUMNS: [&str; 5] = ["queries", "prefetches", "commands", "reads", "round trips"];
const COMMANDS: usize = 2;

// The figures are exact for a seed. The bounds leave about a third for other seeds.
const FIRST_READ: Cost = [14, 18, 0, 22, 45];
const LATER_READ: Cost = [14, 5, 0, 0, 20];
const READ_OF_OWN_FILES: Cost = [0, 0, 0, 0, 0];
const CHMOD: Cost = [9, 15, 14, 0, 42];
const REWRITE: Cost = [8, 15, 25, 0, 50];
const REMOVAL: Cost = [7, 8, 12, 0, 24];
/// For each of two mounts, which create `SHARED_FILES` each. A file takes two commands.
const SHARED_FILLING: Cost = [20, 5, 110, 0, 230];
const POLLED_COPY: Cost = [5, 2, 90, 0, 120];
/// For `RANDOM_FILES` files.
const RANDOM_READS: Cost = [36, 18, 0, 34, 64];
/// The seed decides how much is prefetched, so the nodes send 3.2 to 4.2 times the size of the files.
const RANDOM_READ_BYTES_MAX: usize = 5 * RANDOM_FILES * FILE_BYTES;
/// Timing decides where the queue is cut into commands.
const COMMAND_JITTER: u64 = 2;
const SLOW_LINK_STAT_MS_MAX: u64 = 20;

const TREE: &str = "/tree";
const DIRECTORIES: usize = 20;
const FILES_PER_DIRECTORY: usize = 15;
const SHARED_FILES: usize = 50;
const RANDOM_FILES: usize = 20;
/// The directory that readers leave out, although they are expected to use it.
const SKIPPED: usize = 12;
/// After this time, an earlier use no longer keeps other mounts from getting write leases.
const USE_EXPIRY: Duration = Duration::from_secs(11);
const FIRST: u32 = 1;
const SECOND: u32 = 2;

#[test]
fn reading_a_tree_takes_few_round_trips() {
    let sandbox = stage("round-trips-read");
    let mut report = Report::default();
    let (cluster, writer) = start_with_tree(&sandbox);
    report.check("own files", measure(&writer, read_tree), READ_OF_OWN_FILES);
    writer.unmount();

    let reader = Remote::new(&cluster);
    let by_name = async |shell| read_directories(shell, 0..DIRECTORIES).await;
    report.check("name order", measure(&reader, by_name), FIRST_READ);
    reader.unmount();

    let fields = json!({"name": "tree", "directory": "tree", "scope": "write"});
    let reader = Remote::confined(&cluster, &MountToken::create(&sandbox, &cluster, fields));
    let from_root = async |shell| walk(shell, "", Action::Read(FIRST)).await;
    report.check("confined", measure(&reader, from_root), FIRST_READ);
    reader.unmount();

    let reader = Remote::new(&cluster);
    report.check("listing order", measure(&reader, read_tree), FIRST_READ);
    sleep(Duration::from_secs(75));
    report.check("after 75 s", measure(&reader, read_tree), LATER_READ);
    cluster.kill(cluster.leader());
    // A change returns only when the mount has found the new leader.
    reader.run(async |shell| shell.0.mkdir("/other").await.and(shell.sync().await));
    reader.wait_for_lease();
    report.check("new leader", measure(&reader, read_tree), LATER_READ);
    report.finish();
}

#[test]
fn changing_a_tree_takes_few_round_trips() {
    let sandbox = stage("round-trips-change");
    let mut report = Report::default();
    let (cluster, writer) = start_with_tree(&sandbox);
    writer.unmount();
    change_tree(&cluster, &mut report);

    let mounts = [Remote::new(&cluster), Remote::new(&cluster)];
    let [writer, poller] = &mounts;
    writer.run(async |shell| {
        shell.0.mkdir("/shared").await?;
        shell.0.mkdir("/polled").await?;
        shell.sync().await
    });
    // Otherwise one mount would get a write lease, and finish before the other begins.
    for mount in &mounts {
        mount.run(async |shell| shell.list("/shared").await);
    }
    let jobs = [0, 1].map(|number| {
        measure(&mounts[number], async move |shell| {
            fill(shell, &format!("/shared/{number}-"), SHARED_FILES).await
        })
    });
    for job in jobs {
        report.check("shared directory", job, SHARED_FILLING);
    }
    assert_eq!(
        poller.run(async |shell| shell.list("/shared").await).len(),
        2 * SHARED_FILES
    );

    let count = DIRECTORIES * FILES_PER_DIRECTORY;
    let polling = poller.start(async move |shell| {
        while shell.list("/polled").await?.len() < count {
            sleep_ms(1_000).await;
        }
        Ok(())
    });
    // The copy begins shortly after the first listing.
    sleep(Duration::from_millis(100));
    let copy = measure(writer, async move |shell| fill(shell, "/polled/", count).await);
    report.check("polled directory", copy, POLLED_COPY);
    polling.wait();
    report.finish();
}

fn change_tree(cluster: &Cluster, report: &mut Report) {
    for (what, action, bounds) in [
        ("chmod -R", Action::Chmod, CHMOD),
        ("rewrite", Action::Write(SECOND), REWRITE),
        ("rewritten files", Action::Read(SECOND), FIRST_READ),
        ("rm -r", Action::Remove, REMOVAL),
    ] {
        sleep(USE_EXPIRY);
        let mount = Remote::new(cluster);
        report.check(
            what,
            measure(&mount, async move |shell| walk(shell, TREE, action).await),
            bounds,
        );
        mount.unmount();
    }
}

#[test]
fn tight_quota_adds_no_round_trips() {
    let sandbox = stage("round-trips-quota");
    let mut report = Report::default();
    let (cluster, writer) = start_with_tree(&sandbox);
    let copy = |prefix: &'static str| {
        sleep(USE_EXPIRY);
        measure(&writer, async move |shell| {
            shell.0.mkdir(prefix).await?;
            fill(shell, &format!("{prefix}/"), DIRECTORIES * FILES_PER_DIRECTORY).await
        })
    };
    // A single copy takes 13 to 22 round trips, with or without a quota. The cost of a quota would show in
    // every copy, so the fastest ones are compared.
    let fastest = |prefixes: [&'static str; 5]| {
        let costs = prefixes.map(|prefix| copy(prefix).wait());
        costs
            .into_iter()
            .min_by_key(|[.., round_trips]| *round_trips)
            .expect("five copies")
    };
    let unlimited = fastest([
        "/unlimited1",
        "/unlimited2",
        "/unlimited3",
        "/unlimited4",
        "/unlimited5",
    ]);
    let limits = QuotaLimits {
        bytes: Some(32 << 20),
        inodes: None,
    };
    writer.run(async move |shell| shell.0.fs.set_quota(InodeNumber::ROOT, Some(limits)).await);
    let limited = fastest(["/limited1", "/limited2", "/limited3", "/limited4", "/limited5"]);
    for ((column, figure), without) in COLUMNS.into_iter().zip(limited).zip(unlimited) {
        report.limit(&format!("copy, {column}"), figure, without + COMMAND_JITTER);
    }
    writer.unmount();
    change_tree(&cluster, &mut report);
    report.finish();
}

#[test]
fn prefetches_do_no_harm() {
    let sandbox = stage("round-trips-prefetches");
    let mut report = Report::default();
    let (cluster, writer) = start_with_tree(&sandbox);
    writer.unmount();
    // The order matters: nobody has read the skipped directory during the first three.
    write_beside_prefetches(&cluster, &mut report);
    read_beside_write_lease(&cluster, &mut report);
    check_access_times(&cluster);
    read_at_random(&cluster, &mut report);
    stat_on_slow_link(&cluster, &mut report);
    report.finish();
}

fn write_beside_prefetches(cluster: &Cluster, report: &mut Report) {
    let mut commands_after_reading = |what, directories: usize, mode| {
        sleep(USE_EXPIRY);
        let reader = Remote::new(cluster);
        let writer = Remote::new(cluster);
        reader.run(async move |shell| read_directories(shell, 0..directories).await);
        let statistics = reader.run(async |shell| Ok(shell.0.fs.request_statistics()));
        assert!(
            directories == 0 || statistics.guesses > statistics.prefetch_hits,
            "no prefetch is unused"
        );
        let changing = measure(&writer, async move |shell| {
            for path in (SKIPPED..DIRECTORIES).flat_map(files_in) {
                shell.chmod(&path, mode).await?;
            }
            Ok(())
        });
        let cost = report.check(what, changing, CHMOD);
        reader.unmount();
        writer.unmount();
        cost[COMMANDS]
    };
    let alone = commands_after_reading("chmod alone", 0, 0o600);
    let beside = commands_after_reading("chmod beside prefetches", SKIPPED, 0o640);
    report.limit("commands beside prefetches", beside, alone + COMMAND_JITTER);
}

fn read_beside_write_lease(cluster: &Cluster, report: &mut Report) {
    let read_others =
        async |shell| read_directories(shell, (0..DIRECTORIES).filter(|number| *number != SKIPPED)).await;
    // Returns the number of changes that were not deferred.
    let change = |count: u16| {
        async move |shell: Shell| {
            let mut waits = 0;
            for mode in 0..count {
                let began = Instant::now();
                shell.chmod(&file(SKIPPED, 3), mode).await?;
                waits += u64::from(began.elapsed() > ROUND_TRIP / 2);
                sleep_ms(10).await;
            }
            Ok(waits)
        }
    };
    sleep(USE_EXPIRY);
    let [holder, first, second] = [(); 3].map(|()| Remote::new(cluster));
    holder.run(async |shell| shell.write(&file(SKIPPED, 3), FIRST).await);
    assert!(holder.run(change(5)) < 5, "the holder has no write lease");
    let changing = holder.start(change(60));
    report.check("beside a lease", measure(&first, read_others), FIRST_READ);
    report.limit("waits of the holder", changing.wait(), 0);

    holder.machine.set_paused(true);
    report.check("beside a paused lease", measure(&second, read_others), FIRST_READ);
    holder.machine.set_paused(false);
    [holder, first, second].into_iter().for_each(Remote::unmount);
}

/// The readers have sent their access times when they unmounted.
fn check_access_times(cluster: &Cluster) {
    let mount = Remote::new(cluster);
    mount.run(async |shell| {
        for number in [SKIPPED - 1, SKIPPED] {
            for path in files_in(number) {
                let was_read = shell
                    .0
                    .stat(&path, |file| file.atime.seconds > file.mtime.seconds + 1)
                    .await?;
                assert_eq!(was_read, number != SKIPPED, "the atime of {path}");
            }
        }
        Ok(())
    });
    mount.unmount();
}

fn read_at_random(cluster: &Cluster, report: &mut Report) {
    let reader = Remote::new(cluster);
    let sent = || {
        cluster
            .slots()
            .map(|slot| machine_of(cluster, slot).sent_bytes())
            .sum::<u64>()
    };
    let before = sent();
    let reading = measure(&reader, async |shell| {
        for step in 0..RANDOM_FILES {
            // The same for every seed, with several files in some directories.
            let index = (step * step * 37 + step * 101) % 293;
            shell
                .read(
                    &file(index / FILES_PER_DIRECTORY, index % FILES_PER_DIRECTORY),
                    FIRST,
                )
                .await?;
        }
        Ok(())
    });
    report.check("random files", reading, RANDOM_READS);
    report.limit(
        "bytes sent by the nodes",
        sent() - before,
        RANDOM_READ_BYTES_MAX as u64,
    );
    reader.unmount();
}

fn stat_on_slow_link(cluster: &Cluster, report: &mut Report) {
    let reader = Remote::new(cluster);
    reader.machine.set_bandwidth(Some(10_000_000));
    let slowest = reader.run(async |shell| {
        let is_reading = Cell::new(true);
        let reading = async { read_tree(shell).await.map(|()| is_reading.set(false)) };
        let probing = async {
            let fs = &shell.0.fs;
            let mut slowest = Duration::ZERO;
            while is_reading.get() {
                let began = Instant::now();
                // Unlike a `stat`, this query is never answered from the cache, which the reader fills.
                fs.metadata().ask(Query::durability()).await?;
                slowest = slowest.max(began.elapsed());
                sleep_ms(20).await;
            }
            Ok(slowest)
        };
        Ok(try_join(reading, probing).await?.1)
    });
    report.limit(
        "slowest stat at 10 Mbit/s, in ms",
        slowest.as_millis() as u64,
        SLOW_LINK_STAT_MS_MAX,
    );
}

/// Also returns the mount that has written the tree.
fn start_with_tree(sandbox: &Sandbox) -> (Cluster<'_>, Remote) {
    let cluster = Cluster::start_for_faults(sandbox);
    cluster.wait_feature_level();
    let writer = Remote::new(&cluster);
    writer.run(async |shell| {
        shell.0.mkdir(TREE).await?;
        // Backwards, so that the order of the inodes differs from that of the names.
        for number in (0..DIRECTORIES).rev() {
            shell.0.mkdir(&directory(number)).await?;
            for path in files_in(number).rev() {
                shell.write(&path, FIRST).await?;
            }
        }
        shell.sync().await
    });
    (cluster, writer)
}

fn directory(number: usize) -> String {
    format!("{TREE}/d{number:02}")
}

fn file(parent: usize, number: usize) -> String {
    format!("{}/f{number:02}", directory(parent))
}

fn files_in(parent: usize) -> impl DoubleEndedIterator<Item = String> {
    (0..FILES_PER_DIRECTORY).map(move |number| file(parent, number))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Read(u32),
    Write(u32),
    Chmod,
    Remove,
}

/// Walks the tree at `root` in listing order.
async fn walk(shell: Shell, root: &str, action: Action) -> Outcome {
    let mut count = 0;
    for directory in shell.list(root).await? {
        if action == Action::Chmod {
            shell.chmod(&directory, 0o700).await?;
        }
        for path in shell.list(&directory).await? {
            match action {
                Action::Read(value) => shell.read(&path, value).await?,
                Action::Write(value) => shell.write(&path, value).await?,
                Action::Chmod => shell.chmod(&path, 0o600).await?,
                Action::Remove => shell.remove(&path).await?,
            }
            count += 1;
        }
        if action == Action::Remove {
            shell.remove(&directory).await?;
        }
    }
    assert_eq!(count, DIRECTORIES * FILES_PER_DIRECTORY);
    Ok(())
}

async fn read_tree(shell: Shell) -> Outcome {
    walk(shell, TREE, Action::Read(FIRST)).await
}

/// Reads in name order and without listings, as a program with an index of its files does.
async fn read_directories(shell: Shell, numbers: impl Iterator<Item = usize>) -> Outcome {
    for path in numbers.flat_map(files_in) {
        shell.read(&path, FIRST).await?;
    }
    Ok(())
}

async fn fill(shell: Shell, prefix: &str, count: usize) -> Outcome {
    for number in 0..count {
        shell.write(&format!("{prefix}{number}"), FIRST).await?;
    }
    Ok(())
}

/// Starts `work`. Its cost includes the commit of what it has deferred.
fn measure(mount: &Remote, work: impl AsyncFnOnce(Shell) -> Outcome + Send + 'static) -> Job<Cost> {
    mount.start(async move |shell| {
        let began = Instant::now();
        let before = shell.0.fs.request_statistics();
        work(shell).await?;
        shell.sync().await?;
        let after = shell.0.fs.request_statistics();
        println!(
            "{} prefetched, {} hits",
            after.guesses - before.guesses,
            after.prefetch_hits - before.prefetch_hits
        );
        Ok([
            after.queries - before.queries,
            after.prefetches - before.prefetches,
            after.commands - before.commands,
            after.reads - before.reads,
            began.elapsed().div_duration_f64(ROUND_TRIP).round() as u64,
        ])
    })
}

/// The figures that have exceeded their bounds.
#[derive(Default)]
struct Report(Vec<String>);

impl Report {
    fn check(&mut self, what: &str, job: Job<Cost>, bounds: Cost) -> Cost {
        let cost = job.wait();
        for ((column, figure), bound) in COLUMNS.into_iter().zip(cost).zip(bounds) {
            self.limit(&format!("{what}, {column}"), figure, bound);
        }
        cost
    }

    fn limit(&mut self, what: &str, figure: u64, bound: u64) {
        let line = format!("{what}: {figure} (at most {bound})");
        println!("{line}");
        if figure > bound {
            self.0.push(line);
        }
    }

    fn finish(self) {
        assert!(self.0.is_empty(), "{:#?}", self.0);
    }
}
