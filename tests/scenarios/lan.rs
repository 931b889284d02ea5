//! Mounts on machines of their own, which transfer large files over links with a limited bandwidth.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use quorumfs_fs::Durability;
use quorumfs_machines::{Hardware, Link, Machine};
use quorumfs_tests::Cluster;

use super::stage::machine_of;
use quorumfs_sim::files::Mount;
use quorumfs_sim::time::block_on;

pub const MIB: usize = 1 << 20;
/// No work of these scenarios takes this long unless it is stuck.
const STUCK_AFTER: Duration = Duration::from_secs(1_000);

/// A cluster and some machines for mounts.
pub struct Lan<'a> {
    pub cluster: &'a Cluster<'a>,
    pub clients: Vec<Machine>,
}

/// Work that a mount is doing.
pub struct Job<T>(pub mpsc::Receiver<T>);

impl<T> Job<T> {
    pub fn wait(self) -> T {
        self.0.recv_timeout(STUCK_AFTER).expect("P6: the work ends")
    }
}

impl<'a> Lan<'a> {
    pub fn new(cluster: &'a Cluster<'a>, clients: usize) -> Lan<'a> {
        // The nodes measure their distances before there is any load.
        std::thread::sleep(Duration::from_secs(10));
        // With a disk of its own, a mount cannot read the files of the nodes.
        let client = |number| Machine::new(&format!("mount-{number}"), Hardware::default());
        Lan {
            cluster,
            clients: (0..clients).map(client).collect(),
        }
    }

    fn machines(&self) -> Vec<Machine> {
        let nodes = self.cluster.slots().map(|slot| machine_of(self.cluster, slot));
        nodes.chain(self.clients.iter().copied()).collect()
    }

    /// Gives every machine a link of `mbit` in each direction, and every pair of them this round trip.
    pub fn shape(&self, mbit: u64, round_trip_ms: u64) {
        // Packets take three quarters of the delay on average.
        let delay = Link::default().delay + Duration::from_millis(round_trip_ms) * 2 / 3;
        for machine in self.machines() {
            machine.set_bandwidth(Some(mbit * 1_000_000));
            for other in self.machines().into_iter().filter(|other| *other != machine) {
                machine.set_link(
                    other,
                    Link {
                        delay,
                        ..Link::default()
                    },
                );
            }
        }
    }

    /// Returns the bytes that all machines have sent.
    pub fn sent_bytes(&self) -> u64 {
        self.machines().into_iter().map(Machine::sent_bytes).sum()
    }

    /// Mounts on the machine `client`, and does `work` there.
    pub fn start<T: Send + 'static>(
        &self,
        client: usize,
        work: impl AsyncFnOnce(&Mount) -> T + Send + 'static,
    ) -> Job<T> {
        let addresses = self.cluster.members().split(',').map(String::from).collect();
        let (result, job) = mpsc::channel();
        let machine = self.clients[client];
        machine.kill();
        machine.start(move || {
            let done = block_on(Box::pin(async {
                let mount = Mount::new(addresses, Durability::Close).await;
                let done = work(&mount).await;
                mount.unmount().await.expect("unmount");
                done
            }));
            result.send(done).expect("the scenario waits");
        });
        Job(job)
    }

    /// Writes `streams` files of `bytes` each concurrently. The result is the elapsed time.
    pub fn write(&self, client: usize, name: &str, streams: usize, bytes: usize) -> Job<Duration> {
        self.for_each_file(client, name, streams, async move |mount, path, value| {
            mount.create(path, value, bytes).await.expect("write");
        })
    }

    /// Reads and checks the files of [`Lan::write`] concurrently.
    pub fn read(&self, client: usize, name: &str, streams: usize) -> Job<Duration> {
        self.for_each_file(client, name, streams, async |mount, path, value| {
            assert_eq!(mount.read(path).await, Ok(vec![value]), "{path}");
        })
    }

    /// Reads the first `bytes` of a file with calls of `step` bytes.
    pub fn read_in_steps(
        &self,
        client: usize,
        path: &'static str,
        bytes: usize,
        step: usize,
    ) -> Job<Duration> {
        self.start(client, async move |mount| {
            let began = Instant::now();
            let reading = mount.with_file(path, libc::O_RDONLY, async |file| {
                for offset in (0..bytes).step_by(step) {
                    assert_eq!(file.read_at(offset, step).await?.len(), step);
                }
                Ok(())
            });
            reading.await.expect("read");
            began.elapsed()
        })
    }

    fn for_each_file(
        &self,
        client: usize,
        name: &str,
        streams: usize,
        work: impl AsyncFn(&Mount, &str, u32) + Send + 'static,
    ) -> Job<Duration> {
        let paths = Vec::from_iter((0..streams).map(|number| format!("/{name}-{number}")));
        self.start(client, async move |mount| {
            let began = Instant::now();
            join_all((1..).zip(&paths).map(|(value, path)| work(mount, path, value))).await;
            began.elapsed()
        })
    }
}

/// Returns the time that a link of `mbit` needs for `bytes`.
pub fn link_time(mbit: u64, bytes: usize) -> Duration {
    Duration::from_micros(8 * bytes as u64 / mbit)
}
