//! A *run of many days*: months of mixed use on small disks, with the default snapshot schedule.
//!
//! The run checks that a write never fails while the live data and the protected snapshots fit, that no
//! protected snapshot is lost, and that snapshots keep their contents. A [`user`] works for a few seconds at
//! a time, and the [`oracle`] judges each call. In between, all machines are suspended for hours, which costs
//! no heartbeats.
//!
//! One mount works about twice a day on three nodes with disks of 256 MiB. It edits documents, overwrites an
//! image, replaces scratch files, and reads, locks and creates snapshots. Every few months, a flood of writes
//! destroys the documents and keeps the disks full for three days; the last good state must survive it.
//! Leaders are killed, and dates are wrong by up to a year for 3 s.
//!
//! A write may fail only with ENOSPC, and only if the live data and the protected snapshots exceed 192 MiB.
//! The rest of each disk is left for the log, the metadata, the reserves and dead bytes that await
//! compaction. A deletion never fails. One deletion that is in flight when the machines are suspended is
//! judged by the time before the suspension.

mod oracle;
mod user;

use std::iter::once;
use std::time::Duration;

use quorumfs_fs::Durability;
use quorumfs_machines::{Hardware, Machine};
use quorumfs_proto::snapshot::{Schedule, SnapshotAction, SnapshotId, SnapshotKind};
use quorumfs_proto::{FsError, Name, Timestamp};
use rand::seq::IteratorRandom as _;
use rand::{random_bool, random_range};

use self::oracle::{DAY_S, HOUR_S, MINUTE_S, Oracle};
use self::user::{Counts, DIRECTORIES, DISK_BYTES, FITTING_BYTES, User, now_s};
use crate::files::Mount;
use crate::nodes::Nodes;
use crate::plan::one_of;
use crate::time::{sleep_ms, sleep_up_to, wait_until};
use crate::trace::{tell, tell_fault};
use crate::{checkers, content};

const IMAGE: &str = "/images/disk";
const IMAGE_BLOCKS: usize = 192;
/// The number of blocks in the largest write that the kernel sends.
const REQUEST_BLOCKS: usize = 16;
/// The time that the leader needs to notice a new minute and to take its snapshot.
const SCHEDULE_MS: u64 = 1_200;
/// The time that a proposed command needs to be applied.
const COMMIT_MS: u64 = 50;

struct Year<'a> {
    nodes: &'a Nodes,
    user: User,
    began_s: i64,
}

/// Simulates `days` of use.
pub fn run(days: u32) {
    crate::time::block_on(live(days));
}

async fn live(days: u32) {
    let hardware = || Hardware {
        disk_bytes: DISK_BYTES,
        ..Hardware::default()
    };
    // With frequent probes, a wrong date is confirmed by the peers before it is corrected.
    let nodes = Nodes::start(3, hardware, "--probe-interval-ms 1000");
    tokio::select! {
        () = Box::pin(async { Year::begin(&nodes).await.live(days.into()).await }) => {}
        () = nodes.supervise(|_| false) => {}
        () = sleep_ms(600_000 + u64::from(days) * 30_000) => panic!("P6: a call waits forever"),
    }
}

/// Splits the first `blocks` of a file into writes.
fn requests(blocks: usize) -> impl Iterator<Item = std::ops::Range<usize>> {
    (0..blocks)
        .step_by(REQUEST_BLOCKS)
        .map(move |at| at..blocks.min(at + REQUEST_BLOCKS))
}

impl Year<'_> {
    async fn begin(nodes: &Nodes) -> Year<'_> {
        checkers::all_take_part(nodes).await;
        let mount = Mount::new(nodes.addresses(), Durability::Close).await;
        for directory in DIRECTORIES {
            mount.mkdir(directory).await.expect("create a directory");
        }
        wait_until("the schedule is set", async || {
            let schedule = Schedule {
                time_zone: Some("UTC".to_owned()),
                ..Schedule::USUAL
            };
            Ok(mount
                .fs
                .snapshots()
                .administer(SnapshotAction::SetSchedule(schedule))
                .await?)
        })
        .await;
        let mut user = User {
            mount,
            oracle: Oracle::default(),
            counts: Counts::default(),
        };
        user.write(IMAGE, requests(IMAGE_BLOCKS)).await;
        Year {
            nodes,
            user,
            began_s: now_s(),
        }
    }

    fn day(&self) -> i64 {
        (now_s() - self.began_s) / DAY_S
    }

    async fn live(mut self, days: i64) {
        let nodes = self.nodes;
        let mut flood_day = random_range(5..40);
        while self.day() < days {
            self.pass(one_of(&[15 * MINUTE_S, 2 * HOUR_S, 9 * HOUR_S, DAY_S, DAY_S]))
                .await;
            if self.day() >= flood_day {
                self.flood().await;
                flood_day = self.day() + random_range(50..130);
            }
            tokio::join!(self.work(), strike(nodes, 0.06));
            self.use_snapshots().await;
        }
        self.user.compare(None, usize::MAX).await;
        checkers::states_are_equal(nodes).await;
        let counts = &self.user.counts;
        tell_fault(format_args!("after {days} days: {counts:?}"));
        // A cluster that took no snapshots or stayed full would satisfy the oracle.
        assert!(
            counts.snapshots >= days as u64 / 2,
            "too few snapshots were taken"
        );
        assert!(
            days < 45 || counts.refused_changes < counts.changes / 10,
            "the disks were full for too long"
        );
        assert!(days < 45 || counts.deleted_early > 0, "space was never short");
    }

    /// Lets about `seconds` pass.
    async fn pass(&mut self, seconds: i64) {
        self.user.look().await;
        let oracle = &mut self.user.oracle;
        let from_s = now_s();
        let needed = oracle.needed_bytes(from_s);
        match needed > FITTING_BYTES {
            true => oracle.short_since_s.push(from_s),
            false => oracle.short_since_s.clear(),
        }
        // Work begins well inside an hour, so that the oracle knows in which hour each snapshot was taken.
        let mut to_s = (from_s + seconds) / MINUTE_S * MINUTE_S + random_range(5..20);
        while !(5..45).contains(&(to_s % HOUR_S / MINUTE_S)) {
            to_s += 7 * MINUTE_S;
        }
        let machines = self.nodes.all.iter().map(|node| node.machine);
        for machine in machines.chain(Machine::current()) {
            machine.suspend_for(Duration::from_secs((to_s - from_s) as u64));
        }
        let hour = to_s % DAY_S / HOUR_S;
        let minute = to_s % HOUR_S / MINUTE_S;
        let free = self.nodes.all[0].machine.free_bytes();
        tell(format_args!(
            "day {} {hour:02}:{minute:02}: {} MiB needed, {} MiB free",
            self.day(),
            needed >> 20,
            free >> 20
        ));
        sleep_ms(COMMIT_MS).await;
        self.user.note_deletion_in_flight(from_s).await;
        sleep_ms(SCHEDULE_MS - COMMIT_MS).await;
        self.user.look().await;
    }

    /// Does the ordinary work of one sitting. Thirty days of it exceed the disks.
    async fn work(&mut self) {
        let user = &mut self.user;
        let document = format!("/documents/{}", random_range(0..30));
        if random_bool(0.2) && user.oracle.live.contains_key(&document) {
            user.remove(&document).await;
        } else {
            user.write(&document, requests(random_range(1..4))).await;
        }
        if random_bool(0.5) {
            let blocks = (0..IMAGE_BLOCKS).sample(&mut rand::rng(), random_range(1..24));
            user.write(IMAGE, blocks.into_iter().map(|at| at..at + 1)).await;
        }
        if random_bool(0.4) {
            for path in user.files_in("/scratch") {
                user.remove(&path).await;
            }
            let path = format!("/scratch/{}", content::unique());
            user.write(&path, requests(random_range(16..240))).await;
        }
    }

    /// Sometimes reads or manages snapshots.
    async fn use_snapshots(&mut self) {
        self.user.look().await;
        match random_range(0..40) {
            0..6 => self.user.compare(self.some_snapshot(), 3).await,
            6 => self.browse().await,
            7 => self.lock().await,
            8 => self.toggle_manual_snapshot().await,
            _ => {}
        }
    }

    fn some_snapshot(&self) -> Option<SnapshotId> {
        self.user
            .oracle
            .snapshots
            .keys()
            .copied()
            .choose(&mut rand::rng())
    }

    /// Lists every snapshot. Being listed must not make a snapshot protected.
    async fn browse(&mut self) {
        for id in Vec::from_iter(self.user.oracle.snapshots.keys().copied()) {
            if self.user.oracle.snapshots.contains_key(&id) {
                self.user.compare(Some(id), 0).await;
            }
        }
    }

    async fn administer(&self, action: SnapshotAction) -> Result<(), FsError> {
        let outcome = self
            .user
            .mount
            .fs
            .snapshots()
            .administer(action.clone())
            .await
            .map(drop);
        tell(format_args!("snapshot action {action:?} = {outcome:?}"));
        outcome
    }

    /// Locks a snapshot, often beyond its expiry, and tries to delete it.
    async fn lock(&mut self) {
        let all = self.user.oracle.snapshots.values();
        let unlocked = all.filter(|known| !known.is_manual && known.locked_until_s == 0);
        let Some((id, name)) = unlocked
            .map(|known| (known.id, known.name.clone()))
            .choose(&mut rand::rng())
        else {
            return;
        };
        let until = Timestamp {
            seconds: now_s() + random_range(1..20) * DAY_S,
            nanoseconds: 0,
        };
        match self
            .administer(SnapshotAction::Lock {
                name: name.clone(),
                until,
            })
            .await
        {
            Ok(()) => {
                self.user
                    .oracle
                    .snapshots
                    .entry(id)
                    .and_modify(|known| known.locked_until_s = until.seconds);
                assert_eq!(
                    self.administer(SnapshotAction::Delete(name)).await,
                    Err(FsError::NotPermitted)
                );
            }
            Err(FsError::NotFound) => {}
            Err(error) => self.user.require_excuse("a lock", error, 0),
        }
    }

    async fn toggle_manual_snapshot(&mut self) {
        let manual = self.user.oracle.snapshots.values().find(|known| known.is_manual);
        if let Some((id, name)) = manual.map(|known| (known.id, known.name.clone())) {
            self.user.compare(Some(id), usize::MAX).await;
            self.administer(SnapshotAction::Delete(name))
                .await
                .expect("delete a snapshot");
            self.user.oracle.snapshots.remove(&id);
        } else {
            let name = Name::new(format!("manual-{}", content::unique())).expect("a name");
            if let Err(error) = self
                .administer(SnapshotAction::Create(name, SnapshotKind::Manual))
                .await
            {
                self.user.require_excuse("a snapshot", error, 0);
            }
        }
        self.user.look().await;
    }

    /// A program destroys the documents and fills the disks, and nobody notices for a weekend. The last good
    /// state must survive.
    async fn flood(&mut self) {
        self.pass(DAY_S).await;
        tell_fault("a flood begins");
        let unexpired = self.user.oracle.unexpired(now_s());
        let good = unexpired.iter().rfind(|known| known.taken_s < now_s() - HOUR_S);
        let good = good.expect("a snapshot is older than an hour").id;
        for path in self.user.files_in("/documents") {
            self.user.write(&path, once(0..1)).await;
        }
        // The next snapshot contains the damage, and retains this part of the flood after its deletion.
        for _ in 0..random_range(0..25) {
            self.user
                .write(&format!("/flood/{}", content::unique()), requests(64))
                .await;
        }
        self.pass(MINUTE_S).await;
        for _ in 0..3 {
            let nodes = self.nodes;
            let user = &mut self.user;
            let filling = async {
                while user
                    .write(&format!("/flood/{}", content::unique()), requests(64))
                    .await
                {}
            };
            tokio::join!(filling, strike(nodes, 0.4));
            sleep_ms(SCHEDULE_MS).await;
            self.pass(DAY_S).await;
        }
        assert!(
            self.user.oracle.snapshots.contains_key(&good),
            "the last snapshot before a flood was lost"
        );
        self.user.compare(Some(good), usize::MAX).await;
        tell_fault("the flood is deleted");
        for path in self.user.files_in("/flood") {
            self.user.remove(&path).await;
        }
    }
}

/// With the given probability, kills the leader or makes dates wrong for a few seconds.
async fn strike(nodes: &Nodes, probability: f64) {
    if !random_bool(probability) {
        return;
    }
    sleep_up_to(300).await;
    let Some((leader, _)) = nodes.leader().await else {
        return;
    };
    if random_bool(0.6) {
        tell_fault(format_args!("the leader node-{} is killed", leader.slot));
        leader.machine.kill();
        sleep_up_to(4_000).await;
        nodes.revive(leader);
    } else {
        let victims = if random_bool(0.5) {
            vec![leader]
        } else {
            nodes.members()
        };
        let error_s = one_of(&[365 * DAY_S, 2 * DAY_S, -365 * DAY_S]);
        tell_fault(format_args!(
            "the date of {} nodes is wrong by {error_s} s",
            victims.len()
        ));
        victims
            .iter()
            .for_each(|node| node.machine.set_clock_error(error_s));
        sleep_ms(3_000).await;
        victims.iter().for_each(|node| node.machine.set_clock_error(0));
    }
    // Otherwise the next suspension would turn the fault into an outage of hours.
    wait_until("all nodes follow one leader", async || {
        let all = nodes.get_all("/status").await?;
        let is_led = all.iter().any(|status| status["is_leader"] == true);
        anyhow::ensure!(is_led && all.iter().all(|status| status["leader"] == all[0]["leader"]));
        Ok(())
    })
    .await;
    sleep_ms(2 * SCHEDULE_MS).await;
}
