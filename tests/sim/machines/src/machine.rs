//! The interface for tests: creates machines, starts processes on them and injects faults.

use std::net::Ipv4Addr;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Barrier, Mutex};
use std::time::Duration;

use crate::disk::Disk;
use crate::network::address_of;
use crate::scheduler::{self, Call, Caller};
use crate::world::{Activity, Host, Link, Wire, World};

/// The Unix time at which a simulation starts.
const EPOCH: Duration = Duration::from_secs(1_800_000_000);
/// The stack size of a process's main thread.
const STACK_BYTES: usize = 8 << 20;

/// The hardware parameters of a machine.
#[derive(Clone, Copy, Debug)]
pub struct Hardware {
    /// The size of its disk.
    pub disk_bytes: u64,
    /// A flush takes between 50% and 100% of this time, and occasionally longer.
    pub flush_time: Duration,
    /// Whether the filesystem supports O_DIRECT.
    pub writes_directly: bool,
    /// The speed of the machine's clocks relative to simulated time.
    pub clock_rate: f64,
}

impl Default for Hardware {
    fn default() -> Hardware {
        Hardware {
            disk_bytes: 512 << 20,
            flush_time: Duration::from_millis(2),
            writes_directly: true,
            clock_rate: 1.0,
        }
    }
}

/// A machine with one address, a root filesystem and at most one process. Only threads of its simulation may
/// use it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Machine(pub(crate) usize);

/// Runs `test` on the first machine of a new world, and then freezes the world. Libraries keep process-wide
/// state, so a seed reproduces a run only if each run has its own process.
pub fn simulate<T: Send + 'static>(seed: u64, test: impl FnOnce() -> T + Send + 'static) -> T {
    // A new thread has drawn no random number yet.
    spawn(move || simulate_here(seed, test))
        .join()
        .unwrap_or_else(|panic| resume_unwind(panic))
}

pub(crate) fn simulate_here<T>(seed: u64, test: impl FnOnce() -> T) -> T {
    let _simulation = Simulation::enter(seed, Hardware::default());
    test()
}

/// A guard that keeps the thread that created it on the first machine of a new world.
#[derive(Debug)]
pub struct Simulation(());

impl Simulation {
    /// Like [`simulate`], for a thread that has drawn no random number yet. The same thread must drop it.
    pub fn enter(seed: u64, hardware: Hardware) -> Simulation {
        let mut world = World::new(seed);
        let host = world.add_host("test", hardware);
        world.hosts[host].activity = Activity::Running;
        let (thread, turn) = world.add_thread(host);
        world.next_turn().take_first();
        let world = &*Box::leak(Box::new(Mutex::new(world)));
        scheduler::adopt(Caller {
            world,
            thread,
            host,
            turn,
        });
        Simulation(())
    }
}

impl Drop for Simulation {
    fn drop(&mut self) {
        scheduler::freeze();
    }
}

/// Returns `QUORUMFS_TEST_SEED`, or 1, and prints it.
pub fn seed_of_test() -> u64 {
    let seed =
        std::env::var("QUORUMFS_TEST_SEED").map_or(1, |seed| seed.parse().expect("the seed is a number"));
    eprintln!("QUORUMFS_TEST_SEED={seed}");
    seed
}

/// Returns the simulated time since the world started.
pub fn elapsed() -> Duration {
    call().now
}

pub(crate) fn call() -> Call {
    Call::begin().expect("this thread belongs to a simulation")
}

fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> std::thread::JoinHandle<T> {
    std::thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(work)
        .expect("start a thread")
}

impl World {
    fn add_host(&mut self, name: &str, hardware: Hardware) -> usize {
        self.hosts.push(Host {
            name: name.to_owned(),
            activity: Activity::Idle,
            clock_rate: hardware.clock_rate,
            epoch: EPOCH,
            skipped: Duration::ZERO,
            suspended: Duration::ZERO,
            uplink: Wire::default(),
            downlink: Wire::default(),
            lag: Duration::ZERO,
            disk: self.disks.len(),
            port_last: 0,
        });
        self.disks.push(Disk::new(
            hardware.disk_bytes,
            hardware.writes_directly,
            hardware.flush_time,
        ));
        self.hosts.len() - 1
    }
}

impl Machine {
    /// Adds a machine with an empty disk.
    pub fn new(name: &str, hardware: Hardware) -> Machine {
        Machine(call().add_host(name, hardware))
    }

    /// Adds a machine that shares the caller's disk, so that a test can inspect and corrupt its files.
    pub fn on_this_disk(name: &str) -> Machine {
        let mut call = call();
        let host = call.add_host(name, Hardware::default());
        call.hosts[host].disk = call.host().disk;
        Machine(host)
    }

    /// Returns the machine of this thread, if it is simulated.
    pub fn current() -> Option<Machine> {
        Call::begin().map(|call| Machine(call.caller.host))
    }

    /// Returns the machine that has this address.
    pub fn at(address: Ipv4Addr) -> Machine {
        Machine(
            (0..call().hosts.len())
                .find(|host| address_of(*host) == address)
                .expect("the address of a machine"),
        )
    }

    /// Returns the name that it was given.
    pub fn name(self) -> String {
        call().hosts[self.0].name.clone()
    }

    /// Returns its address in the simulated network.
    pub fn address(self) -> Ipv4Addr {
        address_of(self.0)
    }

    /// Starts a process in place of the current one. It ends, with all its threads, when `main` returns. A
    /// process may replace itself as its last step.
    pub fn start(self, main: impl FnOnce() + Send + 'static) {
        self.kill();
        let mut call = call();
        call.hosts[self.0].activity = Activity::Running;
        let caller = call.add_caller(self.0);
        // A starting thread takes locks in std that simulated threads also use. A real wait would miss a
        // simulated wake-up, so the world pauses until the thread has started.
        let begun = Arc::new(Barrier::new(2));
        let has_begun = begun.clone();
        spawn(move || {
            has_begun.wait();
            drop(has_begun);
            scheduler::enter(caller);
            // The panic hook has already reported any panic.
            let _ = catch_unwind(AssertUnwindSafe(main));
            let is_replaced = !self::call().threads.contains_key(&caller.thread);
            if !is_replaced {
                self.kill();
            }
        });
        begun.wait();
    }

    /// Whether it has a process, which may be paused.
    pub fn has_process(self) -> bool {
        matches!(
            call().hosts[self.0].activity,
            Activity::Running | Activity::Paused
        )
    }

    /// Simulates SIGKILL: connections are closed, and written data stays in the page cache.
    pub fn kill(self) {
        let world = &mut *call();
        world.threads.retain(|_, thread| thread.host != self.0);
        world.runnable.retain(|thread| world.threads.contains_key(thread));
        world
            .futexes
            .retain(|(_, thread)| world.threads.contains_key(thread));
        while let Some((open, _)) = world.descriptors.iter().find(|(_, open)| open.host == self.0) {
            world.close(*open).expect("it is open");
        }
        world.hosts[self.0].activity = Activity::Idle;
    }

    /// Simulates a power failure: peers are not notified, and unflushed data is lost or torn. Starting a
    /// process restores power.
    pub fn cut_power(self) {
        self.kill();
        let world = &mut *call();
        world.flights.retain(|_, flight| flight.hosts.0 != self.0);
        world.hosts[self.0].activity = Activity::WithoutPower;
        for disk in world.disks_of(self.0) {
            world.disks[disk].lose_power(&mut world.random);
        }
    }

    /// Simulates SIGSTOP or SIGCONT.
    pub fn set_paused(self, is_paused: bool) {
        if self.has_process() {
            call().hosts[self.0].activity = if is_paused {
                Activity::Paused
            } else {
                Activity::Running
            };
        }
    }

    /// Whether its process is stopped.
    pub fn is_paused(self) -> bool {
        call().hosts[self.0].activity == Activity::Paused
    }

    /// Advances all its clocks, as a long pause does, without the cost of simulating that time.
    pub fn skip_time(self, time: Duration) {
        call().hosts[self.0].skipped += time;
    }

    /// Advances its wall clock and boot clock, as a suspension to RAM does. No timer expires.
    pub fn suspend_for(self, time: Duration) {
        call().hosts[self.0].suspended += time;
    }

    /// Delays some of the machine's thread wake-ups by up to `lag`, as on a busy CPU.
    pub fn set_lag(self, lag: Duration) {
        call().hosts[self.0].lag = lag;
    }

    /// Offsets the wall clock by `error_s` seconds.
    pub fn set_clock_error(self, error_s: i64) {
        call().hosts[self.0].epoch = Duration::from_secs(EPOCH.as_secs().saturating_add_signed(error_s));
    }

    /// Sets the link from this machine to `to`. The reverse direction is unaffected.
    pub fn set_link(self, to: Machine, link: Link) {
        call().links.insert((self.0, to.0), link);
    }

    /// Returns the link from this machine to `to`.
    pub fn link_to(self, to: Machine) -> Link {
        call().links.get(&(self.0, to.0)).copied().unwrap_or_default()
    }

    /// Limits the bandwidth that all connections from this machine to others share.
    pub fn set_uplink(self, bits_per_s: Option<u64>) {
        call().hosts[self.0].uplink.bits_per_s = bits_per_s;
    }

    /// Limits the bandwidth in both directions.
    pub fn set_bandwidth(self, bits_per_s: Option<u64>) {
        self.set_uplink(bits_per_s);
        call().hosts[self.0].downlink.bits_per_s = bits_per_s;
    }

    /// Returns the bytes that it has sent to other machines, with the headers of their packets.
    pub fn sent_bytes(self) -> u64 {
        call().hosts[self.0].uplink.carried_bytes
    }

    /// Changes [`Hardware::flush_time`].
    pub fn set_flush_time(self, time: Duration) {
        let mut world = call();
        for disk in world.disks_of(self.0) {
            world.disks[disk].flush_time = time;
        }
    }

    /// Makes flushes at or below a path slow, so that those of other files overtake them.
    pub fn set_stalling(self, below: Option<&Path>) {
        call().disk(self.0).stalling = below.map(Path::to_owned);
    }

    /// Fills the disk until `free_bytes` remain, as another application would. `None` releases that space.
    pub fn fill_disk(self, free_bytes: Option<u64>) {
        self.root_volume().fill(free_bytes);
    }

    /// Returns the free space of its disk.
    pub fn free_bytes(self) -> u64 {
        call().disk(self.0).free_bytes()
    }

    /// Removes all files.
    pub fn wipe_disk(self) {
        call().disk(self.0).wipe();
    }

    /// Flips a bit in what was written at or below a path. Returns the file and the offset, if there is any.
    pub fn flip_bit(self, below: &Path) -> Option<(PathBuf, u64)> {
        let world = &mut *call();
        world.disks[world.hosts[self.0].disk].flip_bit(below, &mut world.random)
    }

    /// Returns a checksum of all names and bytes on its disks.
    pub fn disk_checksum(self) -> u32 {
        let world = call();
        let disks = world.disks_of(self.0).into_iter();
        disks.fold(0, |sum, disk| sum.rotate_left(1) ^ world.disks[disk].checksum())
    }
}
