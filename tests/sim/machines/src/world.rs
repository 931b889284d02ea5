//! The state of one simulation: machines, threads, descriptors and scheduled events.
//!
//! This module never blocks, and its behaviour does not depend on memory addresses or real time.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::{OsString, c_int};
use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};

use crate::disk::Disk;
use crate::turns::Turn;

/// The result of a system call, or its error number.
pub type Reply<T = usize> = Result<T, c_int>;

/// Simulated descriptors begin here, above all real ones. None is used twice.
pub const DESCRIPTOR_FIRST: c_int = 1 << 30;

/// The time of an event, and a sequence number that orders simultaneous events.
pub type EventId = (Duration, u64);
type Event = Box<dyn FnOnce(&mut World) + Send>;

/// One direction of the network path between two machines.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Link {
    /// A packet takes between 50% and 100% of this time.
    pub delay: Duration,
    /// The fraction of packets that are lost and retransmitted; 1 is a partition.
    pub loss: f64,
    /// A firewall resets the connections that are made in this direction; those of the other direction work.
    pub refuses: bool,
    /// Longer packets are always lost, as behind a switch port with too small an MTU.
    pub packet_bytes_max: usize,
}

impl Default for Link {
    fn default() -> Link {
        Link {
            delay: Duration::from_micros(400),
            loss: 0.0,
            refuses: false,
            packet_bytes_max: usize::MAX,
        }
    }
}

/// One direction of a machine's connection to the network.
#[derive(Clone, Copy, Debug, Default)]
pub struct Wire {
    /// Its bandwidth, if that is limited.
    pub bits_per_s: Option<u64>,
    /// The time at which it has carried all packets in its queue.
    pub free_at: Duration,
    /// The bytes of all packets so far, with their headers.
    pub carried_bytes: u64,
}

/// The state of a machine's only process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// The machine drops all packets.
    WithoutPower,
    /// There is no process; connections are refused.
    Idle,
    Running,
    /// As after SIGSTOP.
    Paused,
}

pub struct Host {
    pub name: String,
    pub activity: Activity,
    /// The speed of the machine's clocks relative to simulated time.
    pub clock_rate: f64,
    /// The Unix time of its wall clock when the world started.
    pub epoch: Duration,
    /// The time by which all of its clocks were advanced.
    pub skipped: Duration,
    /// The time that its wall clock and boot clock have counted, but not its monotonic clock.
    pub suspended: Duration,
    /// All outgoing connections share the uplink, and all incoming ones the downlink.
    pub uplink: Wire,
    pub downlink: Wire,
    /// Maximum time that one of its threads waits for a CPU.
    pub lag: Duration,
    /// The index of its root filesystem in [`World::disks`].
    pub disk: usize,
    pub port_last: u16,
}

pub struct Thread {
    pub host: usize,
    pub turn: &'static Turn,
    pub handle: libc::pthread_t,
    pub waits: bool,
    pub timeout: Option<EventId>,
    pub joiner: Option<usize>,
}

pub struct Descriptor {
    pub host: usize,
    pub object: Object,
    /// The poller that watches it, and the token by which it is reported.
    pub watched: Option<(c_int, u64)>,
}

pub enum Object {
    /// epoll(7), edge-triggered: the events since the last poll, with their tokens.
    Poller {
        ready: BTreeMap<c_int, (u64, c_int)>,
        waiter: Option<usize>,
    },
    /// A second descriptor of a poller.
    Duplicate(c_int),
    /// eventfd(2), only to wake a poller.
    Waker,
    /// io_setup(2): the results of completed writes.
    Completions(VecDeque<i64>),
    Socket(Socket),
    File(OpenFile),
    Listing(Listing),
}

pub struct OpenFile {
    /// The index into [`World::disks`].
    pub disk: usize,
    pub inode: u64,
    pub offset: u64,
    pub flags: c_int,
}

pub struct Listing {
    pub path: PathBuf,
    pub left: Vec<(OsString, u64)>,
    /// The entry that readdir(3) returned last.
    pub entry: Box<libc::dirent64>,
}

pub struct Socket {
    pub local: SocketAddrV4,
    pub remote: Option<SocketAddrV4>,
    /// The socket at the other end, once it is connected.
    pub peer: Option<c_int>,
    /// If it listens: the connections that wait to be accepted.
    pub backlog: Option<VecDeque<c_int>>,
    pub received: VecDeque<u8>,
    /// Bytes that it has sent and the other end has not read.
    pub unread_bytes: usize,
    /// The maximum of `unread_bytes`, as of the latest send.
    pub window_bytes: usize,
    /// The option `TCP_NOTSENT_LOWAT`.
    pub unsent_bytes_max: Option<usize>,
    /// The other end sends no more.
    pub is_at_end: bool,
    pub error: Option<c_int>,
    /// Its calls wait instead of failing with EAGAIN.
    pub blocks: bool,
}

pub enum Packet {
    Connect(SocketAddrV4),
    Accepted,
    Data(Vec<u8>),
    End,
    Reset,
}

/// Packets of one socket on their way, in order, each with the earliest time of its arrival. They outlive
/// their socket.
pub struct Flight {
    pub hosts: (usize, usize),
    pub packets: VecDeque<(Duration, Option<c_int>, Packet)>,
    /// How many times the first packet was lost.
    pub losses: u32,
}

pub struct World {
    pub now: Duration,
    pub random: Xoshiro256PlusPlus,
    pub hosts: Vec<Host>,
    pub disks: Vec<Disk>,
    /// The links that differ from the default.
    pub links: BTreeMap<(usize, usize), Link>,
    pub threads: BTreeMap<usize, Thread>,
    pub runnable: Vec<usize>,
    /// Futex addresses and their waiting threads, in FIFO order.
    pub futexes: Vec<(usize, usize)>,
    pub descriptors: BTreeMap<c_int, Descriptor>,
    pub flights: BTreeMap<c_int, Flight>,
    pub events: BTreeMap<EventId, Event>,
    numbers: u64,
}

impl World {
    pub fn new(seed: u64) -> World {
        World {
            now: Duration::ZERO,
            random: Xoshiro256PlusPlus::seed_from_u64(seed),
            hosts: Vec::new(),
            disks: Vec::new(),
            links: BTreeMap::new(),
            threads: BTreeMap::new(),
            runnable: Vec::new(),
            futexes: Vec::new(),
            descriptors: BTreeMap::new(),
            flights: BTreeMap::new(),
            events: BTreeMap::new(),
            numbers: 0,
        }
    }

    pub fn disk(&mut self, host: usize) -> &mut Disk {
        &mut self.disks[self.hosts[host].disk]
    }

    /// Returns the indexes of all mounted filesystems of a machine.
    pub fn disks_of(&self, host: usize) -> Vec<usize> {
        let root = self.hosts[host].disk;
        let mounted = self.disks[root].mounts.values().copied();
        std::iter::once(root).chain(mounted).collect()
    }

    /// Returns the filesystem that a path leads to, and the path within it.
    pub fn resolve(&self, host: usize, path: &Path) -> (usize, PathBuf) {
        let root = self.hosts[host].disk;
        let mut mounts = self.disks[root].mounts.iter().rev();
        mounts
            .find_map(|(point, disk)| Some((*disk, Path::new("/").join(path.strip_prefix(point).ok()?))))
            .unwrap_or_else(|| (root, path.to_owned()))
    }

    /// Returns a number above all earlier ones.
    pub fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    /// Returns a random time between 50% and 100% of `longest`.
    pub fn about(&mut self, longest: Duration) -> Duration {
        self.random.random_range(longest / 2..=longest)
    }

    pub fn at(&mut self, time: Duration, event: impl FnOnce(&mut World) + Send + 'static) -> EventId {
        let id = (time, self.number());
        self.events.insert(id, Box::new(event));
        id
    }

    /// Ends the wait of a thread, if it lives and waits.
    pub fn wake(&mut self, id: usize) {
        let Some(thread) = self.threads.get_mut(&id).filter(|thread| thread.waits) else {
            return;
        };
        thread.waits = false;
        if let Some(timeout) = thread.timeout.take() {
            self.events.remove(&timeout);
        }
        self.runnable.push(id);
    }

    pub fn new_descriptor(&mut self) -> c_int {
        DESCRIPTOR_FIRST + self.number() as c_int
    }

    pub fn open(&mut self, host: usize, object: Object) -> c_int {
        let number = self.new_descriptor();
        self.descriptors.insert(
            number,
            Descriptor {
                host,
                object,
                watched: None,
            },
        );
        number
    }

    pub fn object(&mut self, descriptor: c_int) -> Reply<&mut Object> {
        Ok(&mut self.descriptors.get_mut(&descriptor).ok_or(libc::EBADF)?.object)
    }

    /// Tells the poller that watches `descriptor` of these events.
    pub fn notify(&mut self, descriptor: c_int, events: c_int) {
        if let Some((poller, token)) = self.descriptors.get(&descriptor).and_then(|known| known.watched)
            && let Ok(Object::Poller { ready, waiter }) = self.object(poller)
            && events != 0
        {
            ready.entry(descriptor).or_insert((token, 0)).1 |= events;
            if let Some(waiter) = waiter.take() {
                self.wake(waiter);
            }
        }
    }

    /// No poller reports `descriptor` from now on: its token may be an address that is freed.
    pub fn unwatch(&mut self, descriptor: c_int) {
        if let Some((poller, _)) = self
            .descriptors
            .get_mut(&descriptor)
            .and_then(|known| known.watched.take())
            && let Ok(Object::Poller { ready, .. }) = self.object(poller)
        {
            ready.remove(&descriptor);
        }
    }
}
