//! What a seed decides before its storm begins.
//!
//! Each storm has only some kinds of faults: a rare order needs several faults of few kinds (swarm testing). No plan breaks more than the
//! promises allow.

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
    /// A node reaches nobody.
    Isolation,
    /// The wall clock of a machine is wrong by up to a day.
    ClockJump,
    /// All nodes lose power.
    Blackout,
    /// The same, at the moment at which a leader was elected.
    BlackoutAtElection,
    /// Nodes and mounts fall into two groups.
    Partition,
    /// A machine can only send, or only receive: answers are lost.
    OneWay,
    /// Two machines do not reach each other.
    CutPair,
    /// The links of a machine delay and lose packets.
    BadLinks,
    /// The threads of a machine wait for a processor.
    Busy,
    SlowDisks,
    FullDisks,
    /// A mount is killed, or loses power.
    MountCrash,
    /// A mount is stopped or cut off, perhaps for longer than its leases last.
    MountAway,
    /// The same, for longer than its session lasts.
    MountLongAway,
    /// A node gets an empty disk.
    Wipe,
    /// Bits flip in the log, the metadata or the content of a node.
    FlippedBits,
    /// Bits flip in the metadata of a majority, while all are off.
    RottenMajority,
    /// Three members become five, or five three.
    Members,
}

/// With one of these at a time, calls pause no longer than P6 says.
const GENTLE: [Fault; 6] = [
    Fault::Kill,
    Fault::Terminate,
    Fault::Pause,
    Fault::PowerCut,
    Fault::Isolation,
    Fault::ClockJump,
];
const ROUGH: [Fault; 10] = [
    Fault::Blackout,
    Fault::Partition,
    Fault::OneWay,
    Fault::CutPair,
    Fault::BadLinks,
    Fault::Busy,
    Fault::SlowDisks,
    Fault::FullDisks,
    Fault::MountCrash,
    Fault::MountAway,
];
/// A storm has at most one of these: together they would destroy a majority, or blind a judge.
const GRAVE: [Fault; 6] = [
    Fault::BlackoutAtElection,
    Fault::MountLongAway,
    Fault::Wipe,
    Fault::FlippedBits,
    Fault::RottenMajority,
    Fault::Members,
];

#[derive(Debug)]
pub struct Plan {
    pub founders: usize,
    pub mounts: Vec<Durability>,
    /// One node fails at a time, and the pauses of calls are judged.
    pub is_gentle: bool,
    /// They strike again and again.
    pub faults: Vec<Fault>,
    /// It strikes once, beside the others.
    pub grave: Option<Fault>,
    pub length: Duration,
}

impl Plan {
    pub fn draw() -> Plan {
        let is_gentle = random_bool(0.15);
        let kinds = if is_gentle {
            GENTLE.to_vec()
        } else {
            [&GENTLE[..], &ROUGH].concat()
        };
        let durability = |_| one_of(&[Durability::Close, Durability::Fsync]);
        Plan {
            founders: one_of(&[3, 3, 3, 5]),
            mounts: (0..random_range(2..=3)).map(durability).collect(),
            is_gentle,
            faults: (0..random_range(2..=5)).map(|_| one_of(&kinds)).collect(),
            grave: (!is_gentle && random_bool(0.5)).then(|| one_of(&GRAVE)),
            length: Duration::from_secs(random_range(4..=12)),
        }
    }

    pub fn has(&self, fault: Fault) -> bool {
        self.faults.contains(&fault) || self.grave == Some(fault)
    }
}

pub fn one_of<T: Clone>(all: &[T]) -> T {
    all.choose(&mut rand::rng()).expect("there is a choice").clone()
}

pub fn some_flush_time() -> Duration {
    Duration::from_micros(one_of(&[200, 2_000, 15_000]))
}

pub fn some_hardware() -> Hardware {
    Hardware {
        flush_time: some_flush_time(),
        writes_directly: random_bool(0.7),
        // Leases allow for a twentieth between two machines.
        clock_rate: random_range(0.98..1.02),
        ..Hardware::default()
    }
}
