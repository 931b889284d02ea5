//! Compaction survives the loss of leaders, is invisible to readers, leaves slow links to clients, and then
//! comes to rest.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::Duration;

use quorumfs_proto::Name;
use quorumfs_proto::snapshot::{Schedule, SnapshotAction, SnapshotKind};
use quorumfs_tests::healing::{ask, assert_same_metadata, number};
use quorumfs_tests::{Cluster, Random};
use serde_json::Value;

use super::lan::{Lan, MIB, link_time};
use super::stage::stage;
use quorumfs_sim::files::Mount;
use quorumfs_sim::time::sleep_ms;

const PIECE_BYTES: usize = 16 << 10;
const IMAGE_BYTES: usize = 6 * MIB;

async fn administer(mount: &Mount, action: SnapshotAction) {
    mount
        .fs
        .snapshots()
        .administer(action)
        .await
        .expect("a snapshot action");
}

/// Overwrites `bytes` of the image in random pieces.
async fn overwrite(mount: &Mount, image: &mut [u8], bytes: usize) {
    let mut random = Random::seeded(rand::random());
    let written = mount.with_file("/image", libc::O_WRONLY, async |file| {
        for _ in 0..bytes / PIECE_BYTES {
            let at = rand::random_range(0..=IMAGE_BYTES - PIECE_BYTES);
            let piece = random.bytes(PIECE_BYTES);
            image[at..at + PIECE_BYTES].copy_from_slice(&piece);
            file.write_at(at, piece.into()).await?;
        }
        Ok(())
    });
    written.await.expect("write");
}

/// Creates an image of which half the stored bytes are dead, and returns its contents.
async fn worn_image(mount: &Mount) -> Vec<u8> {
    administer(mount, SnapshotAction::SetSchedule(Schedule::default())).await;
    mount.create("/image", 1, IMAGE_BYTES).await.expect("create");
    let mut image = quorumfs_sim::content::of(1, IMAGE_BYTES).to_vec();
    overwrite(mount, &mut image, IMAGE_BYTES).await;
    image
}

fn progress(cluster: &Cluster) -> Value {
    ask(cluster, cluster.leader(), "/metrics")["compaction"].clone()
}

fn wait_for_progress(cluster: &Cluster, is_reached: impl Fn(&Value) -> bool) {
    for _ in 0..400 {
        if is_reached(&progress(cluster)) {
            return;
        }
        sleep(Duration::from_millis(500));
    }
    panic!("compaction is stuck at {}", progress(cluster));
}

#[test]
fn compaction_survives_killed_leaders_and_keeps_shared_data_shared() {
    let sandbox = stage("compaction-kills");
    let cluster = Cluster::builder(&sandbox)
        .for_faults()
        .arguments(&["--sweep-interval-s", "5"])
        .start();
    let lan = Lan::new(&cluster, 2);
    let prepared = lan.start(0, async |mount| {
        let old = worn_image(mount).await;
        mount.copy("/image", "/clone").await.expect("copy");
        let name = Name::new(&b"then"[..]).expect("a name");
        administer(mount, SnapshotAction::Create(name, SnapshotKind::Manual)).await;
        let mut new = old.clone();
        overwrite(mount, &mut new, MIB).await;
        (old, new)
    });
    let (old, mut new) = prepared.wait();
    lan.shape(20, 0);

    // This reader learns the extents now, and uses them when their chunks are gone.
    let is_done = Arc::new(AtomicBool::new(false));
    let expected = old.clone();
    let may_read = is_done.clone();
    let reader = lan.start(1, async move |mount| {
        let read = mount.with_file("/.snapshots/then/image", libc::O_RDONLY, async |file| {
            file.read_at(5 * MIB, 1).await?;
            while !may_read.load(Ordering::Relaxed) {
                sleep_ms(500).await;
            }
            file.bytes().await
        });
        read.await == Ok(expected)
    });
    for _ in 0..4 {
        wait_for_progress(&cluster, |now| number(now, "pending_bytes") > 0);
        let writer = lan.start(0, async move |mount| {
            overwrite(mount, &mut new, MIB / 8).await;
            new
        });
        sleep(Duration::from_millis(rand::random_range(0..1_000)));
        let leader = cluster.leader();
        cluster.kill(leader);
        new = writer.wait();
        cluster.start_node(leader);
        cluster.wait_ready();
    }
    lan.shape(1_000, 0);
    wait_for_progress(&cluster, |now| now["active"] == false && now["moved_bytes"] != 0);
    let surveys = number(&progress(&cluster), "surveys");
    // The chunks that killed leaders had not committed are freed when their sessions expire.
    let needed = (IMAGE_BYTES + 3 * MIB / 2) as u64;
    let stored = |slot| number(&ask(&cluster, slot, "/metrics")["content"], "bytes");
    wait_for_progress(&cluster, |_| {
        cluster.slots().all(|slot| stored(slot) <= needed * 8 / 7)
    });
    sleep(Duration::from_secs(15));
    assert_eq!(
        number(&progress(&cluster), "surveys"),
        surveys,
        "an idle cluster is not surveyed"
    );
    assert_same_metadata(&cluster);

    cluster.kill(cluster.followers()[0]);
    is_done.store(true, Ordering::Relaxed);
    assert!(reader.wait(), "the snapshot has changed");
    let read = lan.start(0, async |mount| {
        let read = async |path| {
            mount
                .with_file(path, libc::O_RDONLY, async |file| file.bytes().await)
                .await
        };
        (read("/clone").await, read("/image").await)
    });
    assert!(read.wait() == (Ok(old), Ok(new)), "a live file has changed");
}

#[test]
fn compaction_yields_slow_link() {
    let sandbox = stage("compaction-slow-link");
    let cluster = Cluster::start(&sandbox);
    let lan = Lan::new(&cluster, 1);
    lan.start(0, async |mount| worn_image(mount).await).wait();
    lan.shape(10, 0);
    wait_for_progress(&cluster, |now| number(now, "pending_bytes") > 0);
    let before = number(&progress(&cluster), "moved_bytes");
    let time = lan
        .write(0, "file", 1, 24 * MIB)
        .wait()
        .div_duration_f64(link_time(10, 24 * MIB));
    let moved = number(&progress(&cluster), "moved_bytes") - before;
    eprintln!("measured: {time:.2} of the link's time, {moved} bytes compacted");
    assert!(time <= 1.3 && (1..=4 * MIB as u64).contains(&moved));
}

#[test]
fn a_dead_node_does_not_slow_compaction_down() {
    let sandbox = stage("compaction-dead-node");
    let cluster = Cluster::start(&sandbox);
    let lan = Lan::new(&cluster, 1);
    // The leader's last measurement of the dead node's link is a slow one.
    lan.shape(10, 0);
    lan.write(0, "slow", 1, 4 * MIB).wait();
    cluster.kill(cluster.followers()[0]);
    lan.shape(1_000, 0);
    lan.write(0, "fast", 1, 12 * MIB).wait();
    sleep(Duration::from_secs(10));
    lan.start(0, async |mount| worn_image(mount).await).wait();
    let began = std::time::Instant::now();
    wait_for_progress(&cluster, |now| number(now, "moved_bytes") >= 5 * MIB as u64);
    assert!(began.elapsed() < Duration::from_secs(8), "{:?}", began.elapsed());
}
