//! Runs the cluster test harness on simulated machines.

use std::ffi::OsString;
use std::fs::File;
use std::net::Ipv4Addr;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Command, ExitStatus};
use std::sync::{Arc, Once, OnceLock};
use std::time::Duration;

use clap::Parser as _;
use nix::sys::signal::Signal;
use quorumfs_machines::{Hardware, Link, Machine, Simulation, Volume, seed_of_test};
use quorumfs_node::server::StartAgain;
use quorumfs_node_cluster::config::{Config, Settings};
use quorumfs_tests::environment::wait_for;
use quorumfs_tests::process::Process;
use quorumfs_tests::simulated::{Host, World};
use quorumfs_tests::{Cluster, Sandbox};
use tokio::sync::Notify;
use tracing_subscriber::filter::{Targets, filter_fn};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::layer;
use tracing_subscriber::fmt::writer::EitherWriter;
use tracing_subscriber::prelude::*;

use quorumfs_sim::nodes::run_node;

/// Moves the test into a new world; this must be its first step.
pub fn stage(name: &str) -> Sandbox {
    static LOGGING: Once = Once::new();
    let hardware = Hardware {
        disk_bytes: 4 << 30,
        ..Hardware::default()
    };
    let stage = Stage {
        _simulation: Simulation::enter(seed_of_test(), hardware),
    };
    let sandbox = Sandbox::simulated(name, Box::new(stage));
    LOGGING.call_once(|| log_by_machine(&sandbox));
    sandbox
}

/// Each machine logs to a file of its name, panics included.
fn log_by_machine(sandbox: &Sandbox) {
    let any = sandbox.log_path("any");
    let log = move || {
        let name = Machine::current().expect("only simulated threads log").name();
        let path = any.with_file_name(name).with_extension("log");
        // A machine with a disk of its own does not have that directory.
        let file = File::options().create(true).append(true).open(path);
        file.map_or_else(|_| EitherWriter::B(std::io::stderr()), EitherWriter::A)
    };
    let filter = |text: &str| {
        let targets = text.parse::<Targets>().expect("a log filter");
        move |line: &tracing::Metadata<'_>| targets.would_enable(line.target(), line.level())
    };
    // The files take space and time on the simulated disk, so more lines in them would change the run.
    let is_usual = filter("info,openraft=off");
    let is_wanted = filter(&std::env::var("QUORUMFS_TEST_LOG").unwrap_or_else(|_| "off".into()));
    // The writers filter, because a layer with its own filter loses the line that follows a
    // `tracing::enabled!`.
    let files = log.with_filter(is_usual.clone());
    let details = std::io::stderr.with_filter(is_wanted.clone());
    let time: fn(&mut Writer<'_>) -> std::fmt::Result =
        |line| line.write_str(&quorumfs_sim::trace::when_and_where());
    tracing_subscriber::registry()
        .with(filter_fn(move |line| is_usual(line) || is_wanted(line)))
        .with(layer().with_ansi(false).with_writer(files))
        .with(layer().with_ansi(false).with_timer(time).with_writer(details))
        .init();
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if Machine::current().is_some() {
            tracing::error!("{panic}");
        }
        print(panic);
    }));
}

pub fn machine_of(cluster: &Cluster, slot: usize) -> Machine {
    let address: std::net::SocketAddrV4 = cluster.grpc_address(slot).parse().expect("an address");
    Machine::at(*address.ip())
}

/// Gives each node a home disk of its own.
pub fn add_homes(cluster: &Cluster, mib: &[u64]) -> Vec<Volume> {
    let add = |(slot, mib): (usize, &u64)| {
        machine_of(cluster, slot).add_volume(cluster.data_directory(slot), mib << 20)
    };
    cluster.slots().zip(mib).map(add).collect()
}

/// Starts the first `count` nodes, which bootstrap the cluster.
pub fn bootstrap(cluster: &Cluster, count: usize) {
    (1..=count).for_each(|slot| cluster.start_node(slot));
    cluster.wait_ready();
    cluster.wait_feature_level();
}

/// Gives each node a home disk of its own, and starts the first three.
pub fn start_on_disks(cluster: &Cluster, mib: &[u64]) -> Vec<Volume> {
    let disks = add_homes(cluster, mib);
    bootstrap(cluster, 3);
    disks
}

/// Waits up to two minutes for a condition that is too costly to check often.
#[track_caller]
pub fn wait_slowly(what: &str, holds: impl Fn() -> bool) {
    wait_for(what, Duration::from_secs(120), || {
        std::thread::sleep(Duration::from_millis(500));
        holds()
    });
}

/// Partitions two machines from each other in both directions, or heals the partition.
pub fn set_cut(one: Machine, other: Machine, is_cut: bool) {
    let link = Link {
        loss: is_cut.into(),
        ..Link::default()
    };
    one.set_link(other, link);
    other.set_link(one, link);
}

/// Sets the one-way delay between a node and all others. Each packet takes from half of it to all of it.
pub fn set_distance(cluster: &Cluster, slot: usize, delay_ms: u64) {
    let link = Link {
        delay: Duration::from_millis(delay_ms),
        ..Link::default()
    };
    for other in cluster.slots().filter(|other| *other != slot) {
        machine_of(cluster, slot).set_link(machine_of(cluster, other), link);
        machine_of(cluster, other).set_link(machine_of(cluster, slot), link);
    }
}

#[derive(Debug)]
struct Stage {
    _simulation: Simulation,
}

impl World for Stage {
    fn add_host(&self, log: &Path) -> Box<dyn Host> {
        let name = log.file_stem().expect("a log has a name").to_string_lossy();
        Box::new(NodeHost(Machine::on_this_disk(&name)))
    }
}

#[derive(Debug)]
struct NodeHost(Machine);

impl Host for NodeHost {
    fn address(&self) -> Ipv4Addr {
        self.0.address()
    }

    fn start_node(&self, command: &Command) -> Box<dyn Process> {
        let process = NodeProcess {
            machine: self.0,
            terminate: Arc::default(),
            ended: Arc::default(),
        };
        process.clone().start(config_of(command));
        Box::new(process)
    }
}

/// The machines share one environment, so variables become the flags of the same name.
fn config_of(command: &Command) -> Config {
    let mut flags = Vec::from(["quorumfs-node", "--insecure-plaintext"].map(OsString::from));
    flags.extend(command.get_args().map(OsString::from));
    flags.extend(command.get_envs().filter_map(|(name, value)| {
        let flag = name
            .to_str()?
            .strip_prefix("QUORUMFS_")?
            .to_lowercase()
            .replace('_', "-");
        Some(format!("--{flag}={}", value?.display()).into())
    }));
    let settings = Settings::try_parse_from(flags).expect("known flags");
    settings.resolve().expect("valid settings")
}

#[derive(Clone, Debug)]
struct NodeProcess {
    machine: Machine,
    terminate: Arc<Notify>,
    ended: Arc<OnceLock<ExitStatus>>,
}

impl NodeProcess {
    fn start(self, config: Config) {
        self.machine.start(move || {
            let ended = run_node(config.clone(), self.terminate.clone());
            match ended.inspect_err(|error| tracing::error!("{error:#}")) {
                Err(error) if error.is::<StartAgain>() => self.start(config),
                ended => {
                    _ = self
                        .ended
                        .set(ExitStatus::from_raw(libc::W_EXITCODE(ended.is_err().into(), 0)))
                }
            }
        });
    }
}

impl Process for NodeProcess {
    fn id(&self) -> i32 {
        self.machine.address().octets()[3].into()
    }

    fn signal(&self, signal: Signal) {
        match signal {
            Signal::SIGTERM => self.terminate.notify_one(),
            Signal::SIGSTOP | Signal::SIGCONT => self.machine.set_paused(signal == Signal::SIGSTOP),
            _ => {
                if self.ended.set(ExitStatus::from_raw(signal as i32)).is_ok() {
                    self.machine.kill();
                }
            }
        }
    }

    fn kill(&mut self) {
        self.signal(Signal::SIGKILL);
    }

    fn ended(&mut self) -> Option<ExitStatus> {
        self.ended.get().copied()
    }
}
