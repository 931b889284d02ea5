//! The machines of one history, and the record of what has happened to them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, RwLock, RwLockReadGuard};
use std::time::Instant;

use quorumfs_tests::Sandbox;
use quorumfs_tests::environment::HANG;
use quorumfs_tests::machines::{Machine, network};

use crate::manual::examples::programs;
use crate::setup::machines::{boot, invite, run};

pub const WORKERS: [&str; 3] = ["birch", "cedar", "maple"];

/// Gives the plugin the model of Docker, and a Podman without containers.
const ENGINES: &str =
    r#"mkdir /run/stubs; ln -s "$(realpath ../../bin/docker)" /run/stubs; ln -s /bin/true /run/stubs/podman"#;
const START_PLUGIN: &str = r#"
set -a; . /etc/quorumfs/volumes.env
PATH=/run/stubs:$PATH setsid sh -c 'echo $$ >plugin.pid; exec quorumfs volume-plugin' </dev/null >>../../plugin-$(hostname) 2>&1 &
until curl -s --noproxy '*' --unix-socket /run/docker/plugins/quorumfs.sock -d '' http://plugin/Plugin.Activate; do sleep 0.1; done"#;
const START_NODE: &str = "setsid -f setpriv --reuid quorumfs --regid quorumfs --clear-groups /run/bin/quorumfs-node \
    --config /etc/quorumfs/node.toml </dev/null >>/var/log/quorumfs-node.log 2>&1";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// The administrator's commands succeed, and volumes are created with their options.
    SetUp,
    /// No record of a single-worker volume lies between two records of another writer.
    OneWriter,
    /// A start fails while another worker writes to the single-worker volume.
    Refused,
    /// Every confirmed record is in its volume, unless the administrator has gone back to a snapshot.
    Kept,
    /// A volume keeps its files until each worker that has created or used it has removed it.
    Spared,
    /// An upgrade ends no container.
    Undisturbed,
    /// No call blocks beyond its limit.
    Prompt,
    /// A worker that reaches the cluster starts a container. Only if another one may hold the volume does
    /// that take a command, which the refusal names.
    Starts,
    /// Once all is well, every wanted volume confirms new records without a command, and other pods are gone.
    Recovers,
}

/// The workers of a shared volume write to separate files.
pub fn log_name(is_single: bool, at: usize) -> &'static str {
    if is_single { "log" } else { WORKERS[at] }
}

pub struct Worker {
    machine: RwLock<Machine>,
    /// Whether it has finished booting.
    pub is_up: AtomicBool,
    pub is_cut: AtomicBool,
    pub boots: AtomicUsize,
}

impl Worker {
    pub fn machine(&self) -> RwLockReadGuard<'_, Machine> {
        self.machine.read().expect("no thread has panicked")
    }

    pub fn is_linked(&self) -> bool {
        self.is_up.load(Ordering::Relaxed) && !self.is_cut.load(Ordering::Relaxed)
    }
}

pub struct Site {
    pub workers: Vec<Worker>,
    pub node: Machine,
    /// Contains the disks, the logs, and the files by which the judge watches the writers.
    pub directory: PathBuf,
    /// Each pending CSI call holds a read lock.
    pub calls: RwLock<()>,
    pub is_over: AtomicBool,
    pub history: Mutex<Vec<String>>,
    pub broken: Mutex<BTreeSet<Rule>>,
    pub began: Instant,
    outcomes: Mutex<BTreeMap<(usize, String), String>>,
}

impl Site {
    pub fn new(sandbox: &Sandbox, seed: u64, workers: usize) -> Site {
        let name = format!("seed-{seed}-");
        let names = [&["ash"], &WORKERS[..workers]].concat();
        let mut machines = network(sandbox, &name, &programs(), &names);
        let directory = sandbox.path(&name);
        let engine = sandbox.make_directory(format!("{name}/bin")).join("docker");
        fs::write(&engine, include_str!("engine.py")).expect("write the engine");
        fs::set_permissions(engine, fs::Permissions::from_mode(0o755)).expect("chmod");
        fs::write(directory.join("ledger"), "").expect("create the ledger");
        Site {
            node: machines.remove(0),
            workers: Vec::from_iter(machines.into_iter().map(|machine| Worker {
                machine: RwLock::new(machine),
                is_up: AtomicBool::new(true),
                is_cut: AtomicBool::new(false),
                boots: AtomicUsize::new(0),
            })),
            directory,
            calls: RwLock::default(),
            is_over: AtomicBool::new(false),
            history: Mutex::default(),
            broken: Mutex::default(),
            began: Instant::now(),
            outcomes: Mutex::default(),
        }
    }

    pub fn install(&self) {
        boot(&self.node, &programs(), "ash");
        run(&self.node, "quorumfs init ash");
        for (worker, name) in self.workers.iter().zip(WORKERS) {
            let machine = worker.machine();
            boot(&machine, &programs(), name);
            invite(&self.node, &format!("{name} --volumes"), &machine);
            run(
                &machine,
                &format!("{ENGINES}; quorumfs join <invitation; {START_PLUGIN}"),
            );
        }
    }

    pub fn note(&self, text: &str) {
        let seconds = self.began.elapsed().as_secs();
        let text = text.trim().replace('\n', "\n        ");
        self.history
            .lock()
            .expect("no thread has panicked")
            .push(format!("{seconds:3} s {text}"));
    }

    /// Notes the outcome of a call, unless it was the same the last time.
    pub fn note_change(&self, at: usize, what: &str, outcome: &str) {
        let last = self
            .outcomes
            .lock()
            .expect("no thread has panicked")
            .insert((at, what.into()), outcome.into());
        if last.as_deref() != Some(outcome) || (outcome == "succeeds" && !what.starts_with("publish")) {
            self.note(&format!("  {}: {what}: {outcome}", WORKERS[at]));
        }
    }

    pub fn violate(&self, rule: Rule, text: &str) {
        self.broken.lock().expect("no thread has panicked").insert(rule);
        self.note(&format!("BREAKS {rule:?}: {text}"));
    }

    /// Runs a command of the engine. Returns its output if it fails.
    pub fn docker(&self, at: usize, words: &str) -> Result<(), String> {
        let script = format!(
            "timeout --foreground {} /run/stubs/docker {words} 2>&1",
            HANG.as_secs()
        );
        let output = self.workers[at].machine().run(&script);
        let said = String::from_utf8_lossy(&output.stdout).trim().to_string();
        self.note_change(
            at,
            &format!("docker {words}"),
            if said.is_empty() && output.status.success() {
                "succeeds"
            } else {
                &said
            },
        );
        assert!(!said.contains("Traceback"), "the model of the engine fails");
        if output.status.code() == Some(124) {
            self.violate(
                Rule::Prompt,
                &format!("`docker {words}` hangs on {}", WORKERS[at]),
            );
        }
        output.status.success().ok_or(said)
    }

    pub fn start_node(&self) {
        run(&self.node, START_NODE);
    }

    pub fn crash_plugin(&self, at: usize) {
        let script = format!("kill -9 $(cat plugin.pid); flock /run/quorumfs-volumes true; {START_PLUGIN}");
        run(&self.workers[at].machine(), &script);
    }

    pub fn set_cut(&self, at: usize, is_cut: bool) {
        let worker = &self.workers[at];
        worker.is_cut.store(is_cut, Ordering::Relaxed);
        let machine = worker.machine();
        if machine.is_on() {
            run(
                &machine,
                &format!("ip link set eth0 {}", if is_cut { "down" } else { "up" }),
            );
        }
    }

    pub fn switch_off(&self, at: usize) {
        self.workers[at].is_up.store(false, Ordering::Relaxed);
        self.workers[at]
            .machine
            .write()
            .expect("no thread has panicked")
            .switch_off();
    }

    /// Starts the plugin, and then the engine with its containers.
    pub fn switch_on(&self, at: usize) {
        let worker = &self.workers[at];
        worker
            .machine
            .write()
            .expect("no thread has panicked")
            .switch_on();
        self.set_cut(at, worker.is_cut.load(Ordering::Relaxed));
        boot(&worker.machine(), &programs(), WORKERS[at]);
        run(&worker.machine(), &format!("{ENGINES}; {START_PLUGIN}"));
        worker.boots.fetch_add(1, Ordering::Relaxed);
        worker.is_up.store(true, Ordering::Relaxed);
        let _ = self.docker(at, "boot");
    }

    /// Ends the machines, and frees their disks. Keeps their logs if a rule is broken.
    pub fn clean_up(self, sandbox: &Sandbox, seed: u64) {
        let logs = self
            .node
            .run("tail -n 9999 /var/log/*.log ../../{plugin,engine}-* 2>&1")
            .stdout;
        // The sandbox looks for panics.
        if !self.broken.lock().expect("no thread has panicked").is_empty()
            || memchr::memmem::find(&logs, b"panicked").is_some()
        {
            fs::write(sandbox.log_path(&format!("seed-{seed}")), logs).expect("keep the logs");
        }
        for at in 0..self.workers.len() {
            if self.workers[at].machine().is_on() {
                self.switch_off(at);
            }
        }
        let data = self.node.disk().join("var");
        drop(self);
        let _ = fs::remove_dir_all(data);
    }
}
