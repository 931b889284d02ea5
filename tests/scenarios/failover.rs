//! P6: calls wait and do not fail; with a quorum they wait for seconds at most.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use quorumfs_machines::Machine;
use quorumfs_tests::Cluster;
use quorumfs_tests::environment::{Finally, HANG, wait_for};
use quorumfs_tests::healing::assert_same_metadata;

use super::mount::Mount;
use super::stage::{machine_of, set_cut, stage};
use quorumfs_sim::files::{self, File, Outcome};
use quorumfs_sim::random_run::FAILOVER_PAUSE;
use quorumfs_sim::time::sleep_ms;

/// Small writes are inlined in their command; large ones are stored as chunks first.
const LENGTHS: [usize; 2] = [100, 40_000];

/// Appends to one open file and syncs it while `fail` breaks things; returns the longest pause. Each piece
/// must be there once, in order.
fn longest_pause_while(cluster: &Cluster, lengths: &[usize], fail: impl FnOnce()) -> Duration {
    let mount = Mount::new(cluster);
    let is_over = AtomicBool::new(false);
    let pieces = AtomicUsize::new(0);
    mount.write("log", "").expect("create");
    let append = async |file: &File<'_>| {
        let mut pauses = Vec::new();
        while !is_over.load(Relaxed) {
            let began = Instant::now();
            file.append(pauses.len() as u32, lengths[pauses.len() % lengths.len()])
                .await?;
            file.fsync().await?;
            pauses.push(began.elapsed());
            pieces.fetch_add(1, Relaxed);
            sleep_ms(50).await;
        }
        Ok(pauses)
    };
    let written = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            mount.at("log", async |files, path| {
                files
                    .with_file(path, libc::O_WRONLY | libc::O_APPEND, append)
                    .await
            })
        });
        let end = Finally(|| is_over.store(true, Relaxed));
        sleep(Duration::from_secs(1));
        fail();
        sleep(FAILOVER_PAUSE);
        let enough = pieces.load(Relaxed) + 20;
        wait_for("the writer goes on", HANG, || {
            pieces.load(Relaxed) >= enough || writer.is_finished()
        });
        drop(end);
        writer.join().expect("no panic")
    });
    let pauses = written.expect("no call fails");
    let found = Mount::new(cluster).at("log", files::Mount::read).expect("read");
    assert_eq!(found, Vec::from_iter(0..pauses.len() as u32));
    cluster.wait_at_rest();
    assert_same_metadata(cluster);
    pauses.into_iter().max().expect("something was written")
}

/// Makes, renames, reads and removes a directory with a file; each step must succeed in time.
fn use_names(mount: &Mount, round: usize) {
    let made = format!("/names/a{round}");
    let moved = format!("/names/b{round}");
    let file = format!("names/b{round}/file");
    let content = round.to_string();
    let step = |what: &str, call: &dyn Fn() -> Outcome| {
        let began = Instant::now();
        call().expect(what);
        assert!(began.elapsed() <= FAILOVER_PAUSE, "{what}: {:?}", began.elapsed());
    };
    step("mkdir", &|| mount.mkdir(&made[1..]));
    step("rename", &|| {
        mount.at(&moved[1..], async |files, to| files.rename(&made, to).await)
    });
    step("create", &|| mount.write(&file, &content));
    step("read", &|| {
        let found = mount.read(&file);
        found.map(|found| assert_eq!(found, content.as_bytes()))
    });
    step("unlink", &|| mount.at(&file, files::Mount::remove));
    step("rmdir", &|| mount.at(&moved[1..], files::Mount::remove));
}

/// Asserts that `fail` causes nothing worse than a pause for appends and namespace operations.
fn assert_unnoticed(cluster: &Cluster, fail: impl FnOnce()) {
    let mount = Mount::new(cluster);
    let is_over = AtomicBool::new(false);
    mount.mkdir("names").expect("mkdir");
    let pause = longest_pause_while(cluster, &LENGTHS, || {
        std::thread::scope(|scope| {
            let worker = scope.spawn(|| {
                for round in (0..).take_while(|_| !is_over.load(Relaxed)) {
                    use_names(&mount, round);
                    sleep(Duration::from_millis(50));
                }
            });
            let end = Finally(|| is_over.store(true, Relaxed));
            sleep(Duration::from_millis(500));
            fail();
            sleep(Duration::from_secs(1));
            drop(end);
            worker.join().expect("no call fails or is late");
        });
    });
    assert!(pause <= FAILOVER_PAUSE, "{pause:?}");
    assert!(mount.list("names").is_empty());
}

#[test]
fn p6_a_leader_stopped_for_ten_seconds_goes_unnoticed() {
    let sandbox = stage("p6-stop-leader");
    let cluster = Cluster::start(&sandbox);
    assert_unnoticed(&cluster, || {
        let leader = cluster.leader();
        cluster.signal(leader, Signal::SIGSTOP);
        sleep(Duration::from_secs(10));
        cluster.signal(leader, Signal::SIGCONT);
    });
}

#[test]
fn p6_a_restart_of_one_node_after_the_other_goes_unnoticed() {
    let sandbox = stage("p6-rolling-restart");
    let cluster = Cluster::start(&sandbox);
    assert_unnoticed(&cluster, || {
        for slot in cluster.slots().chain(cluster.slots()) {
            assert!(cluster.terminate(slot).success());
            cluster.start_node(slot);
            wait_for("the node serves again", HANG, || {
                cluster
                    .http(slot)
                    .try_get("/readyz")
                    .is_ok_and(|reply| reply.status == 200)
            });
            sleep(Duration::from_millis(500));
        }
    });
}

/// The session expires during the partition, and the cluster reports that the write in flight was never
/// applied.
#[test]
fn p6_write_outlasts_its_session() {
    let sandbox = stage("long-cut");
    let cluster = Cluster::start(&sandbox);
    let here = Machine::current().expect("the test is simulated");
    let set_cut_off = |is_cut| {
        cluster
            .slots()
            .for_each(|slot| set_cut(here, machine_of(&cluster, slot), is_cut))
    };
    // Use small writes, so that the request in flight is a command and not a chunk upload.
    let pause = longest_pause_while(&cluster, &LENGTHS[..1], || {
        let leader = cluster.leader();
        set_cut_off(true);
        cluster.wait_log(leader, "it sent no keep-alive in time", 2 * HANG);
        set_cut_off(false);
    });
    assert!(pause > Duration::from_secs(50), "nothing waited: {pause:?}");
}
