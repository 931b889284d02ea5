//! A node returns to a busy cluster, and needs a snapshot that takes long to arrive.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorumfs_blocks::disk::Disk;
use quorumfs_blocks::disk::reserve::{self, Reserve};
use quorumfs_machines::Machine;
use quorumfs_planner::thresholds::spare_bytes;
use quorumfs_proto::NodeId;

use super::super::open_session;
use super::is_installed;
use super::node::{Cluster, steady};
use crate::Consensus;

const COMMAND_BYTES: u64 = 32 << 10;
/// The metadata has this many rows of [`COMMAND_BYTES`], so a snapshot has 16 parts.
const ROWS: u64 = 128;

/// A cluster whose node `away` has been stopped, and can no longer catch up from the log.
struct Outage {
    cluster: Cluster,
    leader: Consensus,
    away: NodeId,
}

impl Outage {
    async fn new(hold_log_bytes_max: u64) -> Outage {
        let mut cluster = Cluster::start(3, |options| {
            steady(options);
            options.wal.file_bytes = 128 << 10;
            options.snapshot_entries = 8;
            options.keep_log_bytes = 128 << 10;
            options.hold_log_bytes_max = hold_log_bytes_max;
        })
        .await;
        let leader = cluster.node(cluster.leader().await).consensus();
        let away = cluster.others(leader.id())[0];
        cluster.kill(away);
        let outage = Outage {
            cluster,
            leader,
            away,
        };
        for session in 1..=ROWS {
            outage.open(session).await;
        }
        while outage.leader.status().purged < Some(ROWS) {
            outage.write(200).await;
        }
        outage
    }

    async fn open(&self, session: u64) {
        let command = open_session(session, "s".repeat(COMMAND_BYTES as usize));
        self.cluster.propose(command).await;
    }

    /// Lengthens the log but not the metadata, as overwriting a file does, and then pauses.
    async fn write(&self, pause_ms: u64) {
        self.open(1).await;
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
    }

    async fn end(&mut self, part_delay_ms: u64) {
        let delay = &self.cluster.node(self.away).part_delay_ms;
        delay.store(part_delay_ms, Ordering::Relaxed);
        self.cluster.restart(self.away).await;
    }

    fn delay_flushes(&self, ms: u64) {
        let delay = self.cluster.node(self.away).flush_delay_ms();
        delay.store(ms, Ordering::Relaxed);
    }

    fn log_bytes(&self) -> u64 {
        self.leader.status().log.bytes
    }

    /// Writes until the node has caught up. Returns the reasons that it gave meanwhile for not participating.
    async fn catch_up(&self) -> BTreeSet<String> {
        let began = Instant::now();
        let mut reasons = BTreeSet::new();
        while self.leader.lag_of(self.away) > Some(2) {
            assert!(began.elapsed() < Duration::from_secs(150), "it has not caught up");
            self.write(200).await;
            reasons.extend(self.cluster.node(self.away).consensus().why_not_participating());
        }
        reasons
    }

    fn installations(&mut self) -> usize {
        let effects = self.cluster.node_mut(self.away).take_effects();
        effects.iter().filter(|effects| is_installed(effects)).count()
    }
}

#[tokio::test(crate = "quorumfs_machines", flavor = "multi_thread")]
async fn p7_slow_transfer_catches_up_under_load() {
    let mut outage = Outage::new(512 << 10).await;
    outage.end(3_000).await;
    // Replaying the log takes a while too.
    outage.delay_flushes(100);
    let reasons = outage.catch_up().await;
    assert_eq!(outage.installations(), 1);
    let half = "it is receiving the metadata to catch up (5";
    let shows_half = |reason: &String| reason.starts_with(half) && reason.ends_with(" %, 2 MiB so far)");
    assert!(reasons.iter().any(shows_half), "{reasons:?}");
    for _ in 0..20 {
        outage.write(200).await;
    }
    assert!(outage.log_bytes() < 1 << 20, "{} bytes", outage.log_bytes());
    assert_eq!(
        outage
            .cluster
            .node(outage.away)
            .consensus()
            .why_not_participating(),
        None
    );
    outage.cluster.shutdown().await;
}

#[tokio::test(crate = "quorumfs_machines", flavor = "multi_thread")]
async fn p7_replay_survives_a_broken_stream() {
    let mut outage = Outage::new(64 << 20).await;
    outage.end(2_000).await;
    outage.delay_flushes(200);
    let began = Instant::now();
    while outage.installations() == 0 {
        assert!(began.elapsed() < Duration::from_secs(60), "no snapshot");
        outage.write(200).await;
    }
    outage.write(1_000).await;
    assert!(outage.leader.lag_of(outage.away) > Some(50), "it still replays");
    // The leader ends a stream after 10 s of silence.
    outage.delay_flushes(15_000);
    outage.write(1_000).await;
    outage.delay_flushes(0);
    outage.catch_up().await;
    assert_eq!(outage.installations(), 0);
    outage.cluster.shutdown().await;
}

#[tokio::test(crate = "quorumfs_machines", flavor = "multi_thread")]
async fn p8_stalled_or_silent_follower_does_not_keep_log() {
    let mut outage = Outage::new(64 << 20).await;
    outage.end(3_600_000).await;
    for _ in 0..200 {
        outage.write(1_000).await;
        // A stall is noticed within a minute.
        assert!(
            outage.log_bytes() < 90 * COMMAND_BYTES,
            "{} bytes",
            outage.log_bytes()
        );
    }
    outage.cluster.kill(outage.away);
    for _ in 0..40 {
        outage.write(1_000).await;
    }
    assert!(outage.log_bytes() < 1 << 20, "{} bytes", outage.log_bytes());
    outage.cluster.shutdown().await;
}

#[tokio::test(crate = "quorumfs_machines", flavor = "multi_thread")]
async fn p8_kept_log_does_not_make_space_low() {
    const SPARE_BYTES: u64 = 16 << 20;
    let mut outage = Outage::new(64 << 20).await;
    outage.end(10_000).await;
    let disk = Disk::of(&outage.cluster.node(outage.away).log_directory()).unwrap();
    let spare = || {
        let space = disk.space().unwrap();
        let reserved_bytes = Reserve::of(&space, reserve::BYTES_MAX).after_writes;
        spare_bytes(space.available_bytes - reserved_bytes, space.capacity_bytes)
    };
    let free_bytes = disk.space().unwrap().available_bytes - spare().unsigned_abs() + SPARE_BYTES;
    Machine::on_this_disk("another program").fill_disk(Some(free_bytes));
    let mut longest = 0;
    for _ in 0..SPARE_BYTES * 5 / 4 / COMMAND_BYTES {
        outage.write(100).await;
        longest = longest.max(outage.log_bytes());
        assert!(spare() > 0, "space is low, and the log has {longest} bytes");
    }
    assert!(
        longest > SPARE_BYTES / 8,
        "the log is kept while there is room: {longest} bytes"
    );
    outage.cluster.shutdown().await;
}
