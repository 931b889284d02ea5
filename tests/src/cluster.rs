//! A test cluster of real or simulated nodes, with methods to inspect it and inject faults.

mod builder;
mod s3;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use nix::sys::signal::Signal;

use serde::Deserialize;

pub use self::builder::ClusterBuilder;
use crate::Sandbox;
use crate::environment::{HANG, binary, wait_for, wait_until};
use crate::http::Http;
use crate::mount::{Mount, MountOptions};
use crate::process::{ManagedProcess, read_log};
pub use crate::responses::{MemberView, RecoveryStatus, Status, StatusLeader, StatusNode, StatusWal};
use crate::s3::Keys;
use crate::shell::FAILS;
use crate::simulated::Host;
use crate::stopwatch::Stopwatch;

/// Maximum time from a start or a failure until a leader can commit. It is generous, for loaded machines.
const READY_LIMIT: Duration = HANG;
/// Maximum time until every node has all its data.
const REST_LIMIT: Duration = Duration::from_secs(60);

/// A node's configuration, and its process while it runs.
#[derive(Debug)]
struct Node {
    slot: usize,
    http: Http,
    /// The address of its S3 port, if it has one.
    s3: Option<String>,
    data: PathBuf,
    log: PathBuf,
    arguments: Vec<String>,
    environment: Vec<(String, String)>,
    /// Its machine, in a simulation.
    host: Option<Box<dyn Host>>,
    process: Mutex<Option<ManagedProcess>>,
}

/// Whether the leader may change while a test runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Leadership {
    /// The election timeout is several seconds, so that load does not cause elections. The test must not
    /// inject node faults.
    Steady,
    /// The default election timeout applies.
    MayFail,
}

/// A cluster. Nodes are named by their slot, from 1. All methods take `&self`: helper threads kill and start
/// nodes while the test continues.
#[derive(Debug)]
pub struct Cluster<'a> {
    sandbox: &'a Sandbox,
    founders: usize,
    leadership: Leadership,
    nodes: Vec<Node>,
    members: Vec<String>,
    s3_keys: OnceLock<Keys>,
}

impl<'a> Cluster<'a> {
    /// Starts three nodes with a stable leader, and waits until they are ready.
    pub fn start(sandbox: &'a Sandbox) -> Cluster<'a> {
        Cluster::builder(sandbox).start()
    }

    /// Starts three nodes that the test may kill, stop or restart, and waits until they are ready.
    pub fn start_for_faults(sandbox: &'a Sandbox) -> Cluster<'a> {
        Cluster::builder(sandbox).for_faults().start()
    }

    /// Returns a builder for a custom cluster.
    pub fn builder(sandbox: &'a Sandbox) -> ClusterBuilder<'a> {
        ClusterBuilder::new(sandbox)
    }

    fn node(&self, slot: usize) -> &Node {
        &self.nodes[slot - 1]
    }

    /// Faults may be injected only into a cluster with the default election timeout.
    #[track_caller]
    fn assert_may_fail(&self) {
        assert_eq!(
            self.leadership,
            Leadership::MayFail,
            "the leader of this cluster stays: make it with Cluster::start_for_faults or ClusterBuilder::for_faults"
        );
    }

    /// All slots.
    pub fn slots(&self) -> std::ops::RangeInclusive<usize> {
        1..=self.nodes.len()
    }

    /// The gRPC addresses, as `--members` and a mount take them.
    pub fn members(&self) -> String {
        self.members.join(",")
    }

    /// The gRPC address of one node.
    pub fn grpc_address(&self, slot: usize) -> &str {
        &self.members[slot - 1]
    }

    /// The REST interface of one node.
    pub fn http(&self, slot: usize) -> &Http {
        &self.node(slot).http
    }

    /// The data directory of one node.
    pub fn data_directory(&self, slot: usize) -> &Path {
        &self.node(slot).data
    }

    /// The complete log of one node.
    pub fn log(&self, slot: usize) -> String {
        read_log(&self.node(slot).log)
    }

    /// Whether any node has logged `text`. All logs are searched because the leader can change at any time.
    pub fn any_log_says(&self, text: &str) -> bool {
        self.slots().any(|slot| self.log(slot).contains(text))
    }

    /// The command that starts one node.
    pub fn command(&self, slot: usize) -> Command {
        const PROGRAM: &str = "quorumfs-node";
        match self.node(slot).host {
            Some(_) => self.command_of(Path::new(PROGRAM), slot),
            None => self.command_of(&binary(PROGRAM), slot),
        }
    }

    /// The command that starts one node with another binary, such as that of an earlier release.
    pub fn command_of(&self, program: &Path, slot: usize) -> Command {
        let node = self.node(slot);
        let founders = self.members[..self.founders].join(",");
        let mut command = Command::new(program);
        let own = node.environment.iter().find(|(name, _)| name == "QUORUMFS_LOG");
        let filter = own.map_or_else(log_level, |(_, filter)| filter.clone());
        command
            .args(["--slot", &slot.to_string()])
            .args(match slot <= self.founders {
                true => ["--members", &founders].to_vec(),
                false => ["--join", &founders, "--grpc", self.grpc_address(slot)].to_vec(),
            })
            .args(["--http", node.http.address()])
            .args(node.s3.iter().flat_map(|address| ["--s3", address.as_str()]))
            .arg("--data")
            .arg(&node.data)
            .args(["--log", &filter])
            .args(&node.arguments)
            // A flag overrides this variable, so a test can enable NTP with `--ntp`.
            .env("QUORUMFS_NTP", "none")
            .envs(
                self.sandbox
                    .worker_threads()
                    .map(|count| ("TOKIO_WORKER_THREADS", count)),
            )
            .envs(node.environment.iter().cloned())
            .env("RUST_BACKTRACE", "1")
            .env("NO_COLOR", "1");
        command
    }

    /// Starts a stopped node.
    pub fn start_node(&self, slot: usize) {
        self.start_node_by(slot, self.command(slot));
    }

    /// Starts a stopped node with this command.
    pub fn start_node_by(&self, slot: usize, command: Command) {
        let mut process = self.node(slot).process.lock().expect("no panic under the lock");
        assert!(process.is_none(), "node {slot} runs already");
        let name = format!("node {slot}");
        let Node { host, log, .. } = self.node(slot);
        *process = Some(match host {
            Some(host) => ManagedProcess::start_by(&name, command, log, |command| host.start_node(&command)),
            None => ManagedProcess::start(&name, command, log),
        });
    }

    /// Starts every node.
    pub fn start_all(&self) {
        self.slots().for_each(|slot| self.start_node(slot));
    }

    /// Kills a node with SIGKILL.
    #[track_caller]
    pub fn kill(&self, slot: usize) {
        self.assert_may_fail();
        let process = self
            .node(slot)
            .process
            .lock()
            .expect("no panic under the lock")
            .take();
        process
            .unwrap_or_else(|| panic!("node {slot} does not run"))
            .kill();
    }

    /// Kills all running nodes with SIGKILL. All are signalled before any is waited for.
    pub fn kill_all(&self) {
        for slot in self.running() {
            self.signal(slot, Signal::SIGKILL);
        }
        for slot in self.running() {
            self.kill(slot);
        }
    }

    /// Kills a node with SIGKILL and starts it again.
    pub fn restart(&self, slot: usize) {
        self.kill(slot);
        self.start_node(slot);
    }

    /// Sends SIGTERM to a node and waits for it to exit.
    pub fn terminate(&self, slot: usize) -> ExitStatus {
        self.signal(slot, Signal::SIGTERM);
        self.wait_ended(slot, HANG)
    }

    /// Waits until a node exits on its own.
    #[track_caller]
    pub fn wait_ended(&self, slot: usize, limit: Duration) -> ExitStatus {
        let mut process = self.node(slot).process.lock().expect("no panic under the lock");
        let ended = process
            .as_mut()
            .unwrap_or_else(|| panic!("node {slot} does not run"))
            .wait(limit);
        let status = ended.unwrap_or_else(|| panic!("node {slot} did not end within {limit:?}"));
        *process = None;
        status
    }

    /// Returns the exit status of a node, if it has exited.
    pub fn ended(&self, slot: usize) -> Option<ExitStatus> {
        let mut process = self.node(slot).process.lock().expect("no panic under the lock");
        process.as_mut().and_then(ManagedProcess::ended)
    }

    /// Sends a signal to one node.
    #[track_caller]
    pub fn signal(&self, slot: usize, signal: Signal) {
        self.assert_may_fail();
        let process = self.node(slot).process.lock().expect("no panic under the lock");
        process
            .as_ref()
            .unwrap_or_else(|| panic!("node {slot} does not run"))
            .signal(signal);
    }

    /// The slots of the nodes that were started and not killed.
    pub fn running(&self) -> Vec<usize> {
        let runs = |node: &&Node| node.process.lock().expect("no panic under the lock").is_some();
        self.nodes.iter().filter(runs).map(|node| node.slot).collect()
    }

    /// The process id of one node.
    pub fn process_id(&self, slot: usize) -> i32 {
        let process = self.node(slot).process.lock().expect("no panic under the lock");
        process
            .as_ref()
            .unwrap_or_else(|| panic!("node {slot} does not run"))
            .id()
    }

    /// `GET /status` of one node.
    pub fn status(&self, slot: usize) -> Result<Status, String> {
        let reply = self.http(slot).try_get("/status")?;
        serde_json::from_slice(&reply.body)
            .map_err(|e| format!("/status of node {slot}: {e} in: {}", reply.text()))
    }

    /// The number of log entries that one node has flushed since it started.
    #[track_caller]
    pub fn entries_flushed(&self, slot: usize) -> u64 {
        self.status(slot).expect("status").wal.entries_flushed
    }

    /// `GET /recovery/status` of one node.
    pub fn recovery_status(&self, slot: usize) -> Result<RecoveryStatus, String> {
        let reply = self.http(slot).try_get("/recovery/status")?;
        serde_json::from_slice(&reply.body)
            .map_err(|e| format!("/recovery/status of node {slot}: {e} in: {}", reply.text()))
    }

    /// `GET /membership` of one node.
    pub fn membership(&self, slot: usize) -> Result<Vec<MemberView>, String> {
        #[derive(Deserialize)]
        struct Membership {
            members: Vec<MemberView>,
        }
        let reply = self.http(slot).try_get("/membership")?;
        let membership: Membership = serde_json::from_slice(&reply.body)
            .map_err(|e| format!("/membership of node {slot}: {e} in: {}", reply.text()))?;
        Ok(membership.members)
    }

    /// Returns the incarnation of the member in `slot`, according to the leader.
    #[track_caller]
    pub fn incarnation(&self, slot: usize) -> Option<String> {
        let members = wait_until("the leader tells the members", HANG, || {
            self.membership(self.leader()).ok()
        });
        let member = members.into_iter().find(|member| member.slot == slot);
        member.map(|member| member.incarnation)
    }

    /// Returns the `operations` rows from `GET /metrics` of all running nodes. The leader counts the calls of
    /// mounts, and it can change at any time.
    #[track_caller]
    pub fn operations(&self) -> Vec<serde_json::Value> {
        let rows_of = |slot| -> Vec<serde_json::Value> {
            let mut metrics: serde_json::Value = self.http(slot).get("/metrics").expect(&[200]).json();
            serde_json::from_value(metrics["operations"].take()).expect("a list")
        };
        self.running().into_iter().flat_map(rows_of).collect()
    }

    /// Waits until the leader reports exactly these slots as voters, each once, and no other members.
    #[track_caller]
    pub fn wait_voters(&self, slots: &[usize], limit: Duration) {
        self.wait_members(slots, &[], limit);
    }

    /// Waits until the leader reports exactly these voters and learners.
    #[track_caller]
    pub fn wait_members(&self, voters: &[usize], learners: &[usize], limit: Duration) {
        let mut wanted = Vec::from_iter(
            voters
                .iter()
                .chain(learners)
                .map(|slot| (*slot, voters.contains(slot))),
        );
        wanted.sort_unstable();
        let start = Stopwatch::start();
        loop {
            let members = self.membership(self.leader());
            let voters = members.as_ref().map(|members| {
                let of = |member: &MemberView| (member.slot, member.voter);
                members.iter().map(of).collect::<Vec<_>>()
            });
            if voters.as_ref() == Ok(&wanted) {
                return;
            }
            assert!(
                start.elapsed() < limit.max(HANG),
                "not {wanted:?} after {limit:?}: {members:?}"
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// The slot of the running node that leads and can commit; waits for one.
    #[track_caller]
    pub fn leader(&self) -> usize {
        let mut last = String::new();
        let start = Stopwatch::start();
        loop {
            for slot in self.running() {
                match self.status(slot) {
                    Ok(status) if status.role == "leader" && status.writable => return slot,
                    Ok(status) => last = format!("{status:?}"),
                    Err(error) => last = error,
                }
            }
            assert!(
                start.elapsed() < READY_LIMIT,
                "no leader within {READY_LIMIT:?}; last seen: {last}"
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// The slots of the running nodes that do not lead.
    pub fn followers(&self) -> Vec<usize> {
        self.roles().1
    }

    /// The leader and its followers at one moment.
    pub fn roles(&self) -> (usize, Vec<usize>) {
        let leader = self.leader();
        let running = self.running().into_iter();
        (leader, running.filter(|slot| *slot != leader).collect())
    }

    /// Waits until there is a leader that can commit and every running node responds and follows it.
    #[track_caller]
    pub fn wait_ready(&self) {
        let leader = self.leader();
        for slot in self.running() {
            wait_for(&format!("node {slot} follows node {leader}"), READY_LIMIT, || {
                self.status(slot).is_ok_and(|status| status.leader.is_some())
            });
        }
    }

    /// Waits until each node of a new cluster has applied its feature level. Before that, locks and other
    /// features are unavailable.
    #[track_caller]
    pub fn wait_feature_level(&self) {
        wait_for("the cluster has its feature level", READY_LIMIT, || {
            self.any_log_says("the feature level was raised")
        });
        self.wait_first_layout();
        self.wait_at_rest();
        // A node that polled a peer during that peer's start calls it unreachable until its next poll. This
        // route polls at once.
        for slot in self.running() {
            self.http(slot).get("/nodes");
        }
    }

    /// Waits until a new cluster has spread its groups over all initial members, so that no data moves during
    /// the test.
    #[track_caller]
    fn wait_first_layout(&self) {
        wait_for("the cluster has its first layout", READY_LIMIT, || {
            let layout: serde_json::Value = self.http(self.leader()).get("/layout").json();
            let members = layout["members"].as_array().map_or(0, Vec::len);
            layout["enabled"] == true && members == self.founders && layout["rebalance"].is_null()
        });
    }

    /// Waits until the running nodes have applied all committed entries and have every referenced chunk.
    #[track_caller]
    pub fn wait_at_rest(&self) {
        let leader = self.leader();
        let goal = self.status(leader).expect("the leader answers").committed_index;
        for slot in self.running() {
            let start = Stopwatch::start();
            while let Err(why) = self.is_whole(slot, goal) {
                assert!(
                    start.elapsed() < REST_LIMIT,
                    "node {slot} is not whole after {REST_LIMIT:?}: {why}"
                );
                std::thread::sleep(Duration::from_millis(50));
            }
        }
    }

    fn is_whole(&self, slot: usize, goal: Option<u64>) -> Result<(), String> {
        let status = self.status(slot)?;
        let recovery = self.recovery_status(slot)?;
        let as_it_should = recovery.counted && recovery.missing_chunks == 0 && recovery.excess_chunks == 0;
        match status.applied_index >= goal && as_it_should {
            true => Ok(()),
            false => Err(format!(
                "applied {:?} of {goal:?}, {recovery:?}",
                status.applied_index
            )),
        }
    }

    /// Waits for a line that contains `text` in a node's log, and returns the line.
    #[track_caller]
    pub fn wait_log(&self, slot: usize, text: &str, limit: Duration) -> String {
        wait_until(&format!("the log of node {slot} says {text:?}"), limit, || {
            let log = self.log(slot);
            let mut said = log.lines().filter(|line| !line.starts_with("--- test:"));
            said.find(|line| line.contains(text)).map(ToString::to_string)
        })
    }

    /// Runs the administrator's command with these arguments, for the nodes in `slots`.
    pub fn quorumfs(&self, slots: &[usize], arguments: &[&str]) -> std::process::Output {
        let nodes: Vec<&str> = slots.iter().map(|slot| self.http(*slot).address()).collect();
        let mut command = Command::new(binary("quorumfs"));
        command.env("QUORUMFS_NODE", nodes.join(",")).args(arguments);
        command.output().expect("run quorumfs")
    }

    /// Wraps `script` so that it runs in `folder`, with `quorumfs` pointing at this cluster. The script can
    /// use `fails TEXT COMMAND…` to assert that a command fails and prints TEXT.
    pub fn script_in(&self, folder: &Path, script: &str) -> String {
        let nodes: Vec<&str> = self.slots().map(|slot| self.http(slot).address()).collect();
        format!(
            r#"export QUORUMFS_NODE={} PATH="$(dirname '{}'):$PATH"; cd '{}'
            {FAILS}
            {script}"#,
            nodes.join(","),
            binary("quorumfs").display(),
            folder.display()
        )
    }

    /// Waits until `quorumfs status` of one node prints this text; returns its exit code, and all that it
    /// printed.
    #[track_caller]
    pub fn wait_status(&self, slot: usize, text: &str) -> (i32, String) {
        let start = Stopwatch::start();
        loop {
            let output = self.quorumfs(&[slot], &["status"]);
            let shown = String::from_utf8_lossy(&output.stdout).into_owned();
            if shown.contains(text) {
                return (output.status.code().expect("it ended by itself"), shown);
            }
            assert!(
                start.elapsed() < HANG,
                "node {slot} does not say {text:?}: {output:?}"
            );
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Mounts the cluster in a fresh directory, without any option.
    #[track_caller]
    pub fn mount_by_default(&self) -> Mount {
        self.mount_with(MountOptions::by_default())
    }

    /// Mounts the cluster in a fresh directory, with `durability=close`.
    #[track_caller]
    pub fn mount(&self) -> Mount {
        self.mount_with(MountOptions::default())
    }

    /// Mounts the cluster with the given options.
    #[track_caller]
    pub fn mount_with(&self, options: MountOptions) -> Mount {
        Mount::start(self.sandbox, &self.members(), options)
    }
}

fn log_level() -> String {
    std::env::var("QUORUMFS_TEST_LOG").unwrap_or_else(|_| "info,openraft=warn".to_string())
}
