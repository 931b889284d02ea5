//! The parameters of a run, drawn from its seed before it starts.
//!
//! Each run enables only some kinds of faults, because rare interleavings need many faults of a few kinds
//! (swarm testing). No plan exceeds the failures that the guarantees tolerate.
//!
//! The faults are SIGKILL, SIGTERM and SIGSTOP of nodes, and followers that stay stopped for longer than the
//! eviction time; membership changes; an orderly shutdown of everything; power failures that lose or tear
//! unflushed data; clock jumps and drift; busy CPUs; partitions, including one-way and single-pair ones;
//! delay and packet loss; mount uplinks of 2 and 10 Mbit/s; slow, nearly full, full and wiped disks; flipped
//! bits; and crashes and pauses of mounts, alone or together with the leader. A mount is away for 3 s, 20 s,
//! 70 s or a day, usually right after a burst of work. A day lasts 75 simulated seconds, during which the
//! clocks advance by a day.
//!
//! A run has three or five equal nodes. Links between nodes
//! have no bandwidth limit, and runs with a slow uplink write no file larger than 70 kB. Two thirds of the
//! mounts have `durability=fsync`.

use std::time::Duration;

use quorumfs_fs::Durability;
use quorumfs_machines::Hardware;
use rand::seq::IndexedRandom as _;
use rand::{random_bool, random_range};

/// A kind of fault. Each ends by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL of a node.
    Kill,
    /// SIGTERM of a node.
    Terminate,
    /// SIGSTOP of a node.
    Pause,
    /// A node loses power.
    PowerCut,
    /// A node is partitioned from all other machines.
    Isolation,
    /// The wall clock of a machine is wrong by up to a day.
    ClockJump,
    /// All nodes lose power.
    Blackout,
    /// The same, at the moment at which a leader was elected.
    BlackoutAtElection,
    /// Nodes and mounts fall into two groups.
    Partition,
    /// A machine can only send, or only receive: replies are lost.
    OneWay,
    /// Two machines do not reach each other.
    CutPair,
    /// The links of a machine delay and lose packets.
    BadLinks,
    /// The threads of a machine wait for a CPU.
    Busy,
    SlowDisks,
    FullDisks,
    /// The free disk space is slightly above or below the reserve that the nodes keep.
    NearlyFullDisks,
    /// A mount is killed, or loses power.
    MountCrash,
    /// A mount is stopped or partitioned, for 3 s or another time of up to 6 s: its read leases expire, but
    /// it is not evicted.
    MountAway,
    /// The same for 20 s, so that it is evicted.
    MountEvicted,
    /// The same, for longer than its session lasts.
    MountLongAway,
    /// A mount is stopped until its session has expired, and the clocks then say that a day has passed.
    MountAwayForADay,
    /// A mount and the leader lose power at the same moment.
    MountDiesWithLeader,
    /// A mount is stopped for up to 6 s, and the leader is killed at the same moment.
    MountAwayAtFailover,
    /// All followers are stopped for longer than the eviction time, and then perhaps a mount for up to 6 s.
    QuorumAway,
    /// A node gets an empty disk.
    Wipe,
    /// Bits flip in the log, the metadata or the content of a node.
    FlippedBits,
    /// Bits flip in the metadata of a majority, while all are off.
    RottenMajority,
    /// The cluster grows from three members to five, or shrinks from five to three.
    Members,
    /// All nodes get SIGTERM in a random order, and the mounts end without another commit.
    Shutdown,
    /// The mount of the service is stopped or partitioned until another mount has taken the service over.
    ServiceMoves,
}

/// With only one of these faults at a time, the pause limit of P6 applies.
const GENTLE: [Fault; 6] = [
    Fault::Kill,
    Fault::Terminate,
    Fault::Pause,
    Fault::PowerCut,
    Fault::Isolation,
    Fault::ClockJump,
];
const ROUGH: [Fault; 12] = [
    Fault::Blackout,
    Fault::Partition,
    Fault::OneWay,
    Fault::CutPair,
    Fault::BadLinks,
    Fault::Busy,
    Fault::SlowDisks,
    Fault::FullDisks,
    Fault::NearlyFullDisks,
    Fault::MountCrash,
    Fault::MountAway,
    Fault::MountAway,
];
/// A run has at most one of these faults: together they would destroy a majority or hide violations from a
/// checker. The numbers are weights.
const GRAVE: [(Fault, u32); 13] = [
    (Fault::BlackoutAtElection, 4),
    (Fault::MountEvicted, 12),
    (Fault::MountLongAway, 4),
    (Fault::MountAwayForADay, 1),
    (Fault::MountDiesWithLeader, 3),
    (Fault::MountAwayAtFailover, 3),
    (Fault::QuorumAway, 3),
    (Fault::Wipe, 4),
    (Fault::FlippedBits, 4),
    (Fault::RottenMajority, 4),
    (Fault::Members, 4),
    (Fault::Shutdown, 4),
    (Fault::ServiceMoves, 10),
];
/// The flush time in a run whose disks are slow throughout.
const SLOW_FLUSH_TIME: Duration = Duration::from_millis(60);

/// A part of the product that a run uses in addition to its workloads. Any subset may be drawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// The schedule is on, and an unprotected snapshot retains data.
    Snapshots,
    Quotas,
    Tokens,
    Uploads,
    Compaction,
    Restore,
    Purge,
    /// The state machine divides its work into tiny steps.
    SmallSteps,
}

impl Feature {
    fn draw(probability: f64) -> Vec<Feature> {
        let mut all = vec![
            Feature::Snapshots,
            Feature::Quotas,
            Feature::Tokens,
            Feature::Uploads,
            Feature::Compaction,
            Feature::Restore,
            Feature::Purge,
        ];
        all.retain(|_| random_bool(probability));
        all.extend(random_bool(0.3).then_some(Feature::SmallSteps));
        all
    }
}

#[derive(Debug)]
pub struct Plan {
    pub features: Vec<Feature>,
    pub founders: usize,
    pub mounts: Vec<Durability>,
    /// The bandwidth of each mount's uplink, if it is limited.
    pub uplinks_mbit: Vec<Option<u64>>,
    pub has_slow_disks: bool,
    /// One node fails at a time, and the pauses of calls are checked.
    pub is_gentle: bool,
    /// The faults that are injected repeatedly. Some gentle runs have none.
    pub faults: Vec<Fault>,
    /// A severe fault that is injected once, alongside the others.
    pub grave: Option<Fault>,
    pub length: Duration,
}

impl Plan {
    pub fn draw(no_deferring: bool) -> Plan {
        let is_gentle = random_bool(0.15);
        let kinds = if is_gentle {
            GENTLE.to_vec()
        } else {
            [&GENTLE[..], &ROUGH].concat()
        };
        let mut mounts = Vec::from_iter(
            (0..random_range(2..=3))
                .map(|_| one_of(&[Durability::Close, Durability::Fsync, Durability::Fsync])),
        );
        if no_deferring {
            mounts.fill(Durability::Close);
        }
        let kinds_count = if is_gentle && random_bool(0.15) {
            0
        } else {
            random_range(2..=5)
        };
        let uplink = |_| (!is_gentle && random_bool(0.15)).then(|| one_of(&[2, 10]));
        let grave = GRAVE.choose_weighted(&mut rand::rng(), |(_, weight)| *weight);
        let (grave, _) = *grave.expect("the weights are positive");
        Plan {
            // Restores and tokens make the mounts commit, so half of the runs leave the queues alone.
            features: Feature::draw(one_of(&[0.0, 0.0, 0.2, 0.5])),
            founders: one_of(&[3, 3, 3, 5]),
            uplinks_mbit: mounts.iter().map(uplink).collect(),
            has_slow_disks: !is_gentle && random_bool(0.1),
            mounts,
            is_gentle,
            faults: (0..kinds_count).map(|_| one_of(&kinds)).collect(),
            grave: (!is_gentle && random_bool(0.6)).then_some(grave),
            length: Duration::from_secs(random_range(4..=12)),
        }
    }

    /// Draws only the mounts and the features, for a run that has its own nodes and faults.
    pub fn without_faults(no_deferring: bool) -> Plan {
        let mut plan = Plan::draw(no_deferring);
        plan.mounts.truncate(2);
        Plan {
            features: Feature::draw(one_of(&[0.2, 0.4, 0.8])),
            uplinks_mbit: vec![None; plan.mounts.len()],
            has_slow_disks: false,
            is_gentle: false,
            faults: Vec::new(),
            grave: None,
            length: Duration::from_secs(2),
            ..plan
        }
    }

    /// Returns a plan for two mounts on a small cluster, which only `grave` strikes.
    pub fn plain(durability: Durability, grave: Option<Fault>) -> Plan {
        Plan {
            features: Vec::new(),
            founders: 3,
            mounts: vec![durability; 2],
            uplinks_mbit: vec![None; 2],
            has_slow_disks: false,
            is_gentle: grave.is_none(),
            faults: Vec::new(),
            grave,
            length: Duration::from_secs(if grave.is_none() { 12 } else { 2 }),
        }
    }

    /// Returns further flags for the nodes. With the data that snapshots retain, a low recovery rate stands
    /// in for large disks.
    pub fn flags(&self) -> &'static str {
        if self.features.contains(&Feature::Snapshots) {
            "--recovery-mib-per-s 1"
        } else {
            ""
        }
    }

    /// Sets the limits of all nodes, which must not have started yet.
    pub fn set_limits(&self) {
        if self.features.contains(&Feature::SmallSteps) {
            quorumfs_metadata::simulation::use_small_steps();
        }
    }

    pub fn has_slow_uplink(&self) -> bool {
        self.uplinks_mbit.iter().any(Option::is_some)
    }

    /// Returns a flush time for a node's disk while no fault slows it down.
    pub fn some_flush_time(&self) -> Duration {
        if self.has_slow_disks {
            SLOW_FLUSH_TIME
        } else {
            Duration::from_micros(one_of(&[200, 2_000, 15_000]))
        }
    }

    pub fn some_hardware(&self) -> Hardware {
        Hardware {
            flush_time: self.some_flush_time(),
            writes_directly: random_bool(0.7),
            // Leases tolerate a 5% difference in clock rate between two machines.
            clock_rate: random_range(0.98..1.02),
            ..Hardware::default()
        }
    }

    /// Whether it has a fault that is aimed at the write-back queue of a mount, and lasts long enough to
    /// conflict with it.
    pub fn endangers_queues(&self) -> bool {
        matches!(
            self.grave,
            Some(
                Fault::MountEvicted
                    | Fault::MountLongAway
                    | Fault::MountAwayForADay
                    | Fault::MountAwayAtFailover
                    | Fault::QuorumAway
                    | Fault::Shutdown
            )
        )
    }

    pub fn has(&self, fault: Fault) -> bool {
        self.faults.contains(&fault) || self.grave == Some(fault)
    }
}

pub fn one_of<T: Clone>(all: &[T]) -> T {
    all.choose(&mut rand::rng()).expect("there is a choice").clone()
}
