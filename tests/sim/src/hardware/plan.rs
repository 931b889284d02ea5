//! The parameters of a run on unequal hardware, drawn from its seed before it starts.
//!
//! A run has one to seven members with up to three disks each, weights, zones and perhaps a witness, and one
//! to three rounds. The events of a round overlap. In two rounds out of three, a silent member is rebuilt
//! after one or two seconds.
//!
//! - One change: a member joins, is removed, or both; a weight, a zone or the number of
//!   replicas changes; a disk is added or drained, or a wrong one is offered; or a member is stopped for
//!   maintenance.
//! - At most one loss: a node or a zone is destroyed; a home disk is replaced; another disk fails, hangs, or
//!   is unmounted or erased; a node cannot read its replicas for a while; or one of a node's two replicas is
//!   corrupted during a move.
//! - Up to three outages: crashes, power failures, pauses, partitions of nodes and zones, leadership
//!   transfers, and slow, hung or full disks. Losses and outages prefer the node that took the last step of
//!   the change.
//!
//! One run in five also has a [`Mishap`] after its rounds.

use std::time::Duration;

use rand::seq::IndexedRandom as _;
use rand::{random_bool, random_range};

use crate::plan::one_of;
use crate::truth::site::{Equipment, Weight};

pub const ZONES: [&str; 3] = ["attic", "basement", "cellar"];
const MEMBERS_MAX: usize = 7;

/// What an administrator does. A change that does not suit the cluster is skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Nothing,
    Join,
    Remove,
    /// One member joins while another is removed.
    Swap,
    /// A member's weight changes several times, so that groups move back and forth.
    Reweigh,
    Rezone,
    /// The number of replicas changes.
    Recount,
    AddDisk,
    /// A disk is drained, forgotten and taken away.
    Drain,
    /// Adding another member's disk, or a second directory on one filesystem, must be refused.
    WrongDisk,
    /// A member is put into maintenance, and is stopped for longer than the wait before a rebuild.
    Maintenance,
}

/// What is destroyed permanently. A loss that the guarantees do not cover is skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    DeadNode,
    DeadZone,
    /// The disk of the log and the metadata is replaced by an empty one.
    NewHome,
    FailedDisk,
    /// Flushes fail for a while, and then the whole disk does.
    FailedFlush,
    HungDisk,
    UnmountedDisk,
    /// The files on a disk are deleted.
    ErasedDisk,
    /// A node cannot read its replicas for a while. It may replace them meanwhile, so they count as
    /// destroyed.
    UnreadableNode,
    /// A node is killed while it has a chunk on two disks, and one of the two is corrupted.
    BadDuplicate,
}

/// A fault that ends by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    Kill,
    PowerCut,
    /// All nodes lose power.
    Blackout,
    Pause,
    /// A node is partitioned from the other nodes, but not from the mount.
    Isolation,
    /// The same for a whole zone.
    ZoneApart,
    /// Two nodes do not reach each other.
    CutPair,
    /// The packets that a node receives from one other node are late.
    Lag,
    /// An administrator transfers leadership.
    Transfer,
    SlowFlushes,
    /// A disk hangs, but not for long enough to be taken out.
    Stall,
    /// A node loses power, and an added disk responds only some time after its start.
    SlowStart,
    /// A node has no space for file data.
    Full,
    /// A home disk hangs until the status of the other nodes allows for that.
    Freeze,
}

/// A fault that strikes an idle cluster, because it may leave a file with one intact replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mishap {
    /// Replicas are corrupted, and reads of the intact ones fail for a while.
    ReadErrors {
        /// How often nodes restart between the damage and its repair.
        restarts: usize,
        /// All replicas of one file are corrupted.
        loses_file: bool,
    },
    /// A member is restored from an image while all others run.
    OldImage,
    /// A restored voter and lagging ones form a majority while the up-to-date members are off.
    ForkedHistory {
        /// The side whose log is purged beyond the fork.
        purges: Option<Side>,
        /// The side whose history the administrator keeps.
        keeps: Side,
    },
}

/// One of two histories that have forked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The members that were up to date.
    Newer,
    /// The restored voter and the lagging ones.
    Restored,
}

const CHANGES: [(Change, u32); 11] = [
    (Change::Maintenance, 3),
    (Change::Nothing, 2),
    (Change::Join, 6),
    (Change::Remove, 6),
    (Change::Swap, 2),
    (Change::Reweigh, 4),
    (Change::Rezone, 2),
    (Change::Recount, 1),
    (Change::AddDisk, 1),
    (Change::Drain, 4),
    (Change::WrongDisk, 1),
];
/// A hung disk is rare because it takes a minute to be noticed.
const LOSSES: [(Loss, u32); 9] = [
    (Loss::DeadNode, 12),
    (Loss::DeadZone, 10),
    (Loss::NewHome, 10),
    (Loss::FailedDisk, 4),
    (Loss::FailedFlush, 4),
    (Loss::HungDisk, 1),
    (Loss::UnmountedDisk, 4),
    (Loss::ErasedDisk, 3),
    (Loss::UnreadableNode, 4),
];
const OUTAGES: [(Outage, u32); 14] = [
    (Outage::Freeze, 1),
    (Outage::Kill, 3),
    (Outage::PowerCut, 3),
    (Outage::Blackout, 1),
    (Outage::Pause, 2),
    (Outage::Isolation, 2),
    (Outage::ZoneApart, 2),
    (Outage::CutPair, 1),
    (Outage::Lag, 2),
    (Outage::Transfer, 2),
    (Outage::SlowFlushes, 2),
    (Outage::Stall, 1),
    (Outage::SlowStart, 2),
    (Outage::Full, 2),
];

/// The events of a round overlap. The cluster has restored its redundancy before the next round starts.
#[derive(Debug)]
pub struct Round {
    pub change: Change,
    pub loss: Option<Loss>,
    pub outages: Vec<Outage>,
    pub rebuild_after_s: Option<u32>,
}

#[derive(Debug)]
pub struct Plan {
    pub founders: usize,
    pub replicas: usize,
    pub rounds: Vec<Round>,
    /// The first files are written while the cluster is still forming.
    pub starts_early: bool,
    /// The run waits until all excess replicas are gone, which takes longer than the rest of it.
    pub awaits_tidiness: bool,
    /// After the last round, a majority is lost and the cluster is recovered.
    pub has_disaster: bool,
    pub mishap: Option<Mishap>,
    /// The number of worker threads of each node.
    pub workers: usize,
    /// In the end, a rebuild meets a file that has no intact replica.
    pub has_bad_block: bool,
    /// In the end, all home disks are replaced at the same time.
    pub loses_all_homes: bool,
    /// The initial members, and then one machine for each round.
    pub machines: Vec<Equipment>,
}

pub fn some_flush_time() -> Duration {
    Duration::from_micros(one_of(&[200, 2_000, 15_000]))
}

fn weighted<T: Copy>(all: &[(T, u32)]) -> T {
    let chosen = all.choose_weighted(&mut rand::rng(), |(_, weight)| *weight);
    chosen.expect("the weights are positive").0
}

impl Round {
    fn draw(change: Change) -> Round {
        let loss = if change == Change::Drain && random_bool(0.3) {
            Some(Loss::BadDuplicate)
        } else {
            (change == Change::Nothing || random_bool(0.5)).then(|| weighted(&LOSSES))
        };
        Round {
            change,
            loss,
            outages: (0..random_range(1..=3)).map(|_| weighted(&OUTAGES)).collect(),
            rebuild_after_s: one_of(&[None, Some(1), Some(2)]),
        }
    }
}

impl Mishap {
    fn draw() -> Mishap {
        let read_errors = Mishap::ReadErrors {
            restarts: one_of(&[0, 1, 1, 2]),
            loses_file: random_bool(0.4),
        };
        let fork = Mishap::ForkedHistory {
            purges: one_of(&[None, None, None, Some(Side::Newer), Some(Side::Restored)]),
            keeps: one_of(&[Side::Newer, Side::Restored]),
        };
        weighted(&[(read_errors, 4), (Mishap::OldImage, 1), (fork, 5)])
    }
}

impl Plan {
    pub fn draw() -> Plan {
        let founders = weighted(&[(1, 2), (2, 3), (3, 9), (4, 9), (5, 4), (6, 2), (MEMBERS_MAX, 1)]);
        let mut rounds = Vec::new();
        while rounds.is_empty() || (rounds.len() < 3 && random_bool(0.2)) {
            rounds.push(Round::draw(weighted(&CHANGES)));
        }
        let zones = &ZONES[..one_of(&[0, 0, 2, 3, 3])];
        let mut machines = Vec::from_iter((0..founders + rounds.len()).map(|_| {
            Equipment {
                zone: zones
                    .choose(&mut rand::rng())
                    .copied()
                    .filter(|_| random_bool(0.9)),
                weight: weighted(&[(Weight::Capacity, 8), (Weight::Mib(64), 1), (Weight::Mib(512), 1)]),
                disks_mib: (0..one_of(&[0, 0, 1, 2]))
                    .map(|_| one_of(&[64, 128, 512]))
                    .collect(),
            }
        }));
        // The initial members include a witness only if they have two other members.
        if random_bool(0.35) {
            let first = if founders < 3 { founders } else { 0 };
            let witness = &mut machines[random_range(first..=founders)];
            witness.weight = Weight::Witness;
            witness.disks_mib.clear();
        }
        let has_disaster = random_bool(0.2);
        Plan {
            founders,
            // Without a spare replica, every replica that is dropped too early violates P2.
            replicas: one_of(&[2, 2, 3]),
            has_disaster,
            mishap: (!has_disaster && random_bool(0.25)).then(Mishap::draw),
            workers: if rounds.iter().any(|round| round.outages.contains(&Outage::Freeze)) {
                one_of(&[1, 4, 4])
            } else {
                1
            },
            rounds,
            starts_early: random_bool(0.2),
            awaits_tidiness: random_bool(0.25),
            loses_all_homes: random_bool(0.03),
            has_bad_block: random_bool(0.08),
            machines,
        }
    }

    pub fn forks_history(&self) -> bool {
        matches!(self.mishap, Some(Mishap::ForkedHistory { .. }))
    }
}
