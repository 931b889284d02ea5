//! Runs containers and pods on a few workers with the real plugin, amid random faults. [`Rule`] lists what
//! must hold.
//!
//! The truth comes from the steps that the judge has taken, from the ledger in which the writers note their
//! confirmed records, and from the files as a node reads them. No token or attachment is ever looked at.
//!
//! `QUORUMFS_TEST_SEED` is the first seed, and `QUORUMFS_TEST_VOLUMES` the number of seeds. A seed fixes the
//! choices, but not the timing. One that breaks a rule prints its history.

mod kubernetes;
mod site;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorumfs_tests::environment::{HANG, wait_until};
use quorumfs_tests::{Random, Sandbox};

use self::kubernetes::Claim;
use self::site::{Rule, Site, WORKERS, log_name};
use crate::setup::machines::{eventually, run};

/// A history mostly waits for the plugin's timers, so this many run at a time.
const PARALLEL: usize = 7;
/// A sandbox takes no further seeds after this time, so that the tests that must run alone get their turn.
const SANDBOX_TIME: Duration = Duration::from_secs(600);
/// The plugin pauses between its restarts of a volume's containers.
const RECOVERY_LIMIT: Duration = Duration::from_secs(120);
const STEPS: usize = 16;

/// A volume of Docker.
#[derive(Default)]
struct Volume {
    name: &'static str,
    is_single: bool,
    /// The workers that have created or used it, and not removed it since.
    users: BTreeSet<usize>,
    /// The workers that have a container for it.
    containers: BTreeSet<usize>,
    /// For a single-worker volume that is wanted: the worker that was last seen to have it.
    owner: Option<usize>,
    /// Whether the owner has written since the last fault, so that it must still have the volume.
    is_steady: bool,
    /// The length of the ledger at its creation.
    created: usize,
}

/// The run of one seed.
struct Judge<'a> {
    site: &'a Site,
    claims: &'a [Claim; 2],
    volumes: [Volume; 2],
    random: Random,
    is_cluster_on: bool,
    serial: usize,
    /// The name of a snapshot with today's volumes, and the length of the ledger before it.
    snapshot: Option<(String, usize)>,
    /// The parts of the ledger that restores have undone.
    undone: Vec<Range<usize>>,
}

/// Returns the first record whose writer has come back after another one.
fn interleaved(log: &str) -> Option<&str> {
    let mut writers = Vec::new();
    log.lines().find(|record| {
        let writer = record.rsplit_once(' ').map(|(writer, _)| writer);
        let is_back = writers.last() != Some(&writer) && writers.contains(&writer);
        writers.push(writer);
        is_back
    })
}

/// Returns the command in a refusal that names the holder.
fn moving_command(refusal: &str, at: usize) -> Option<&str> {
    let names_holder = WORKERS
        .iter()
        .any(|name| *name != WORKERS[at] && refusal.contains(name));
    let mut quoted = refusal.split('`').skip(1).step_by(2);
    quoted.find(|text| names_holder && text.starts_with("quorumfs "))
}

impl Judge<'_> {
    fn below(&mut self, end: usize) -> usize {
        self.random.below(end as u64) as usize
    }

    fn workers(&self) -> Range<usize> {
        0..self.site.workers.len()
    }

    fn is_up(&self, at: usize) -> bool {
        self.site.workers[at].is_up.load(Ordering::Relaxed)
    }

    fn reaches_cluster(&self, at: usize) -> bool {
        self.is_cluster_on && self.site.workers[at].is_linked()
    }

    fn ledger(&self) -> Vec<String> {
        let text = fs::read_to_string(self.site.directory.join("ledger")).expect("read the ledger");
        text.lines().map(String::from).collect()
    }

    /// Makes every writer append a record.
    fn tick(&self) {
        let now = format!("{:?}", self.site.began.elapsed());
        fs::write(self.site.directory.join("tick"), now).expect("write the tick");
    }

    /// Returns whether `is_true` holds within `limit`. The writers go on meanwhile.
    fn soon(&self, limit: Duration, mut is_true: impl FnMut() -> bool) -> bool {
        let began = Instant::now();
        while !is_true() {
            if began.elapsed() > limit {
                return false;
            }
            self.tick();
            std::thread::sleep(
                (Duration::from_millis(200) + began.elapsed() / 4).min(Duration::from_secs(2)),
            );
        }
        true
    }

    /// Returns a file as the node has it.
    fn read(&self, path: &str) -> Option<String> {
        wait_until("the node reads a file", HANG, || {
            let output = self.site.node.run(&format!("quorumfs get {path}"));
            let errors = String::from_utf8_lossy(&output.stderr).to_lowercase();
            match output.status.success() {
                true => Some(Some(String::from_utf8_lossy(&output.stdout).into_owned())),
                false => ["not found", "no such", "not exist"]
                    .iter()
                    .any(|words| errors.contains(words))
                    .then_some(None),
            }
        })
    }

    fn fault(&mut self, text: &str) {
        self.site.note(text);
        self.volumes
            .iter_mut()
            .for_each(|volume| volume.is_steady = false);
    }

    /// Runs `docker volume create` on a worker that reaches the cluster.
    fn create(&mut self, index: usize, at: usize) {
        let Volume { name, is_single, .. } = self.volumes[index];
        let options = if is_single { "" } else { "access=shared" };
        let mut result = Ok(());
        self.soon(HANG, || {
            result = self.site.docker(at, &format!("volume create {name} {options}"));
            result.as_ref().err().is_none_or(|error| error.contains("option"))
        });
        if let Err(error) = result {
            self.site.violate(Rule::SetUp, &error);
            // This shows what the option would have prevented.
            self.site
                .docker(at, &format!("volume create {name}"))
                .expect("create a plain volume");
        }
        self.volumes[index].users.insert(at);
    }

    fn create_anew(&mut self, index: usize, at: usize) {
        for other in self.volumes[index].containers.clone() {
            self.remove_container(index, other);
        }
        self.volumes[index].created = self.ledger().len();
        self.snapshot = None;
        self.create(index, at);
        eventually(
            &self.site.node,
            &format!("quorumfs put hosts volumes/{}/marker", self.volumes[index].name),
        );
    }

    fn remove_volume(&mut self, index: usize, at: usize) {
        let name = self.volumes[index].name;
        self.remove_container(index, at);
        let _ = self.site.docker(at, &format!("volume rm {name}"));
        self.volumes[index].users.remove(&at);
        if self.read(&format!("volumes/{name}/marker")).is_some() {
            return;
        }
        if let Some(user) = self.volumes[index].users.first() {
            self.site.violate(
                Rule::Spared,
                &format!("{name} is gone, which {} uses", WORKERS[*user]),
            );
            self.heal();
        }
        self.volumes[index].users.clear();
        self.create_anew(index, at);
    }

    fn remove_container(&mut self, index: usize, at: usize) {
        let volume = &mut self.volumes[index];
        if volume.containers.remove(&at) {
            let _ = self.site.docker(at, &format!("rm app-{}", volume.name));
            // The other containers may have been refused, and nothing promises them another start.
            if !volume.is_steady || volume.owner == Some(at) {
                volume.owner = None;
                volume.is_steady = false;
            }
        }
    }

    /// Gives a worker a new container. A user who sees its start fail removes it.
    fn run_container(&mut self, index: usize, at: usize) {
        let reaches_cluster = self.reaches_cluster(at);
        if reaches_cluster {
            self.create(index, at);
        } else if !self.volumes[index].users.contains(&at) {
            return;
        }
        self.remove_container(index, at);
        let site = self.site;
        let volume = &self.volumes[index];
        let Volume { name, is_single, .. } = *volume;
        let may_be_held = is_single
            && (!volume.containers.is_empty() || self.workers().any(|other| !self.reaches_cluster(other)));
        let _ = site.docker(
            at,
            &format!("create app-{name} {name} {}", log_name(is_single, at)),
        );
        let start = || site.docker(at, &format!("start app-{name}"));
        let mut result = start();
        if let Err(refusal) = &result
            && moving_command(refusal, at).is_some()
            && !refusal.contains(&format!("`quorumfs volume access {name} shared`"))
        {
            site.violate(Rule::Starts, &format!("a remedy is missing: {refusal}"));
        }
        if result.is_ok() && volume.is_steady {
            site.violate(
                Rule::Refused,
                &format!("{} starts a second writer of {name}", WORKERS[at]),
            );
        }
        if reaches_cluster {
            // The engine restarts a container that has lost the volume, which it gets if that is still free.
            let moves_max = if may_be_held {
                volume.containers.len().max(1)
            } else {
                0
            };
            let mut moves = 0;
            self.soon(HANG, || {
                let Err(refusal) = &result else { return true };
                if let Some(command) = moving_command(refusal, at).filter(|_| moves < moves_max) {
                    let output = site.node.run(&format!("{command} 2>&1"));
                    site.note(&format!("{command}: {}", String::from_utf8_lossy(&output.stdout)));
                    moves += usize::from(output.status.success());
                }
                result = start();
                result.is_ok()
            });
        }
        let volume = &mut self.volumes[index];
        match result {
            Ok(()) => {
                volume.containers.insert(at);
                volume.owner = is_single.then_some(at);
                volume.is_steady = false;
            }
            Err(error) => {
                if reaches_cluster {
                    site.violate(Rule::Starts, &error);
                }
                let _ = site.docker(at, &format!("rm app-{name}"));
            }
        }
    }

    fn schedule(&mut self, index: usize, at: usize, is_wanted: bool) {
        self.serial += 1;
        let claim = &self.claims[index];
        let pod = is_wanted.then_some(self.serial);
        self.site.note(&format!(
            "the pod of {} on {} is {pod:?}",
            claim.name, WORKERS[at]
        ));
        claim.schedule(at, pod);
    }

    fn switch_on(&mut self, at: usize) {
        self.fault(&format!("{} boots", WORKERS[at]));
        self.site.switch_on(at);
    }

    fn set_cut(&mut self, at: usize, is_cut: bool) {
        self.fault(&format!(
            "{} is {}",
            WORKERS[at],
            if is_cut { "cut off" } else { "linked" }
        ));
        self.site.set_cut(at, is_cut);
    }

    fn toggle_cluster(&mut self) {
        self.is_cluster_on ^= true;
        if self.is_cluster_on {
            self.fault("the cluster is on");
            self.site.start_node();
        } else {
            self.fault("the cluster is off");
            self.site.node.kill("quorumfs-node");
        }
    }

    fn heal(&mut self) {
        // Sometimes the fault outlasts the pending calls, so that their limit is tested.
        if self.below(4) == 0 {
            drop(self.site.calls.write());
        }
        for at in self.workers() {
            if self.site.workers[at].is_cut.load(Ordering::Relaxed) {
                self.set_cut(at, false);
            }
            if !self.is_up(at) {
                self.switch_on(at);
            }
        }
        if !self.is_cluster_on {
            self.toggle_cluster();
        }
    }

    /// Ends all faults, and requires that everything that is wanted works.
    fn settle(&mut self) {
        self.heal();
        self.site.note("all is well");
        let from = self.ledger().len();
        let mut idle = Vec::new();
        let mut owner = None;
        self.soon(RECOVERY_LIMIT, || {
            let ledger = self.ledger();
            // A writer's first record may have been in flight before.
            let writes = |name: &str, at: usize| {
                let start = format!("{name} {} ", WORKERS[at]);
                ledger[from..]
                    .iter()
                    .filter(|line| line.starts_with(&start))
                    .count()
                    > 1
            };
            idle.clear();
            for volume in &self.volumes {
                let containers = volume.containers.iter().copied();
                let (busy, others): (Vec<_>, Vec<_>) = containers.partition(|at| writes(volume.name, *at));
                if !volume.is_single {
                    idle.extend(
                        others
                            .iter()
                            .map(|at| format!("{} on {}", volume.name, WORKERS[*at])),
                    );
                } else if volume.owner.is_some() {
                    owner = busy.first().copied();
                    idle.extend(owner.is_none().then(|| volume.name.to_string()));
                }
            }
            for claim in self.claims {
                let others = self
                    .workers()
                    .filter(|at| claim.has_pod(*at) && !writes(claim.name, *at));
                idle.extend(others.map(|at| format!("{} on {}", claim.name, WORKERS[at])));
                idle.extend((!claim.is_tidy()).then(|| format!("the old pod of {}", claim.name)));
            }
            idle.is_empty()
        });
        if !idle.is_empty() {
            self.site.violate(Rule::Recovers, &format!("{idle:?}"));
        }
        self.volumes[0].owner = owner;
        self.volumes[0].is_steady = owner.is_some();
    }

    /// Compares the volumes with the ledger.
    fn audit(&self) {
        let ledger = self.ledger();
        let volumes = self
            .volumes
            .iter()
            .map(|it| (it.name, it.is_single, format!("volumes/{}", it.name), it.created));
        let claims = self
            .claims
            .iter()
            .map(|it| (it.name, it.is_single, it.directory(), 0));
        for (name, is_single, directory, created) in volumes.chain(claims) {
            let files = BTreeSet::from_iter(self.workers().map(|at| log_name(is_single, at)));
            let log = String::from_iter(
                files
                    .iter()
                    .filter_map(|file| self.read(&format!("{directory}/{file}"))),
            );
            if is_single && let Some(record) = interleaved(&log) {
                self.site.violate(
                    Rule::OneWriter,
                    &format!("{name} has {record:?} after another writer's record"),
                );
            }
            let present = BTreeSet::from_iter(log.lines());
            let start = format!("{name} ");
            let due = (created..ledger.len()).filter(|at| !self.undone.iter().any(|part| part.contains(at)));
            let confirmed = due.filter_map(|at| ledger[at].strip_prefix(&start));
            let lost = Vec::from_iter(confirmed.filter(|record| !present.contains(record)));
            if !lost.is_empty() {
                self.site
                    .violate(Rule::Kept, &format!("{name} has lost {lost:?}"));
            }
        }
    }

    /// Leaves the volumes as an upgrade from 0.5.0 finds them: mounted as shared ones, and without marks. The
    /// database runs on one worker, and the uploads on two.
    fn upgrade(&mut self) {
        self.run_container(1, 0);
        self.run_container(1, 1);
        let processes = |site: &Site| {
            let list = |at: usize| site.workers[at].machine().run("cat /run/engine/*.pid").stdout;
            Vec::from_iter((0..site.workers.len()).map(list))
        };
        let before = processes(self.site);
        self.site.note("the workers are upgraded");
        self.site.node.run("quorumfs rm -r $(quorumfs ls -C /csi/attachments | grep -o '[.]shared-[^/]*' | sed s,^,/csi/attachments/,)");
        self.workers().for_each(|at| self.site.crash_plugin(at));
        self.settle();
        if processes(self.site) != before {
            self.site
                .violate(Rule::Undisturbed, "the upgrade has ended a container");
        }
        let other = self.workers().find(|at| !self.volumes[0].containers.contains(at));
        self.run_container(0, other.expect("there are several workers"));
    }

    /// Shares the database while no other worker wants it, and takes that back.
    fn change_access(&mut self) {
        self.settle();
        if self.volumes[0].containers.len() <= 1 {
            self.site.note("the database is shared for a moment");
            run(&self.site.node, "quorumfs volume access database shared");
            eventually(&self.site.node, "quorumfs volume access database single");
        }
    }

    fn take_snapshot(&mut self) {
        self.serial += 1;
        let name = format!("state{}", self.serial);
        let length = self.ledger().len();
        self.site.note(&format!("the snapshot {name} is taken"));
        eventually(&self.site.node, &format!("quorumfs snapshot create {name}"));
        self.snapshot = Some((name, length));
    }

    /// Restores the whole tree while the writers pause, as the manual demands.
    fn restore(&mut self) {
        let Some((name, length)) = self.snapshot.clone() else {
            return;
        };
        self.settle();
        let gate = File::open(self.site.directory.join("ledger")).expect("open the ledger");
        wait_until("the writers pause", HANG, || gate.try_lock().ok());
        self.audit();
        self.site.note(&format!("the snapshot {name} is restored"));
        run(&self.site.node, &format!("quorumfs restore / --at {name}"));
        self.undone.push(length..self.ledger().len());
    }

    fn step(&mut self) {
        let at = self.below(self.workers().len());
        let index = self.below(3) / 2;
        let kind = self.below(24);
        let site = self.site;
        let host = WORKERS[at];
        let choice = self.below(6);
        let is_cut = site.workers[at].is_cut.load(Ordering::Relaxed);
        match kind {
            0..=2 => self.schedule(index, at, choice > 0),
            3 => self.toggle_cluster(),
            4 | 5 => self.set_cut(at, !is_cut),
            6 if choice < 3 => self.settle(),
            6 => self.change_access(),
            7 => self.restore(),
            8 if self.is_cluster_on && choice < 3 => self.take_snapshot(),
            8 | 9 if !self.is_cluster_on => self.toggle_cluster(),
            _ if !self.is_up(at) => self.switch_on(at),
            9..=11 => {
                if choice < 2 {
                    let _ = site.docker(at, "shutdown");
                }
                self.fault(&format!("{host} loses power"));
                site.switch_off(at);
                if choice.is_multiple_of(2) {
                    self.switch_on(at);
                }
            }
            12 => {
                self.fault(&format!("the plugin of {host} crashes"));
                site.crash_plugin(at);
            }
            13 | 14 => {
                self.fault(&format!("mounts of {host} crash"));
                // The machine has its own processes, so these are the mounts of its plugin.
                let which = ["--oldest", "--newest", ""][choice % 3];
                site.workers[at]
                    .machine()
                    .run(&format!("kill -9 $(pgrep {which} -x quorumfs-mount)"));
            }
            15 => self.remove_container(index, at),
            16 | 17 if self.reaches_cluster(at) => {
                // Another worker asks for the volume first, and starts no container.
                let other = (at + 1) % self.workers().len();
                if choice < 4 && self.reaches_cluster(other) {
                    self.create(choice % 2, other);
                }
                self.remove_volume(choice % 2, at);
            }
            18 if self.volumes[index].containers.contains(&at) => {
                let _ = site.docker(at, &format!("cp app-{}", self.volumes[index].name));
            }
            16..=18 => drop(site.docker(at, "volume ls")),
            _ => self.run_container(index, at),
        }
        // The next step meets the writers and the kubelets at any point of their work.
        self.tick();
        std::thread::sleep(Duration::from_millis(self.random.below(600)));
    }

    fn live(&mut self, is_upgraded: bool) {
        for index in 0..2 {
            let [creator, host] = [(); 2].map(|()| self.below(self.workers().len()));
            self.schedule(index, host, true);
            if is_upgraded {
                let create = format!("volume create {} access=shared", self.volumes[index].name);
                self.soon(HANG, || self.site.docker(creator, &create).is_ok());
            }
            self.create_anew(index, creator);
            self.run_container(index, creator);
        }
        if is_upgraded {
            self.upgrade();
        }
        self.settle();
        self.take_snapshot();
        for _ in 0..STEPS {
            self.step();
            if self
                .site
                .broken
                .lock()
                .expect("no thread has panicked")
                .contains(&Rule::Recovers)
            {
                return self.audit();
            }
        }
        self.settle();
        if !self
            .site
            .broken
            .lock()
            .expect("no thread has panicked")
            .contains(&Rule::Recovers)
        {
            // Whatever has happened, an orderly move takes no command.
            let holder = self.workers().find(|at| self.claims[0].has_pod(*at));
            let at = holder.map_or(0, |at| (at + 1) % self.workers().len());
            self.schedule(0, at, true);
            self.workers().for_each(|other| self.remove_container(0, other));
            self.run_container(0, at);
            self.settle();
        }
        self.audit();
    }
}

/// Runs `work`, and counts a panic as a broken rule.
fn guarded(site: &Site, work: impl FnOnce()) {
    if let Err(panic) = catch_unwind(AssertUnwindSafe(work)) {
        site.violate(
            Rule::SetUp,
            panic.downcast_ref::<String>().map_or("", String::as_str),
        );
    }
}

fn run_history(site: &Site, mut random: Random, is_upgraded: bool) {
    site.install();
    let manifest = run(
        &site.node,
        "quorumfs put hosts site/marker >&2; quorumfs kubernetes manifest",
    );
    let republishes = manifest.contains("requiresRepublish: true");
    let dynamic = wait_until("the claim is bound", HANG, || Claim::dynamic(site, "claim"));
    let claims = &[dynamic, Claim::fixed("site")];
    std::thread::scope(|scope| {
        for claim in claims {
            let own = Random::seeded(random.number());
            scope.spawn(move || claim.run_attacher(site, own));
            for at in 0..site.workers.len() {
                let own = Random::seeded(random.number());
                scope.spawn(move || claim.run_kubelet(site, at, republishes, own));
            }
        }
        let mut judge = Judge {
            site,
            claims,
            volumes: [("database", true), ("uploads", false)].map(|(name, is_single)| Volume {
                name,
                is_single,
                ..Volume::default()
            }),
            random,
            is_cluster_on: true,
            serial: 0,
            snapshot: None,
            undone: Vec::new(),
        };
        guarded(site, || judge.live(is_upgraded));
        site.is_over.store(true, Ordering::Relaxed);
    });
}

/// Returns the rules that the seed breaks.
fn judge(sandbox: &Sandbox, seed: u64) -> BTreeSet<Rule> {
    let mut random = Random::seeded(seed);
    let site = Site::new(sandbox, seed, 2 + random.below(3) as usize / 2);
    guarded(&site, || run_history(&site, random, seed % 2 == 1));
    let broken = site.broken.lock().expect("no thread has panicked").clone();
    if broken.is_empty() {
        println!("seed {seed} has passed in {:.0?}", site.began.elapsed());
    } else {
        let history = site.history.lock().expect("no thread has panicked").join("\n");
        eprintln!("--- QUORUMFS_TEST_SEED={seed} QUORUMFS_TEST_VOLUMES=1\n{history}");
    }
    site.clean_up(sandbox, seed);
    sandbox.report_progress();
    broken
}

#[test]
fn volumes_have_one_writer_and_recover() {
    let number = |name: &str, default: u64| {
        std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
    };
    let first = number("QUORUMFS_TEST_SEED", 0);
    let count = number("QUORUMFS_TEST_VOLUMES", 3);
    let left = Mutex::new(0..count);
    let violations = Mutex::new(BTreeMap::<Rule, BTreeSet<u64>>::new());
    while !left.lock().expect("no thread has panicked").is_empty() {
        let sandbox = Sandbox::heavy("volume-histories");
        let began = Instant::now();
        let next = || {
            (began.elapsed() < SANDBOX_TIME).then(|| left.lock().expect("no thread has panicked").next())?
        };
        std::thread::scope(|scope| {
            for _ in 0..PARALLEL {
                scope.spawn(|| {
                    while let Some(seed) = next().map(|index| first.wrapping_add(index)) {
                        for rule in judge(&sandbox, seed) {
                            violations
                                .lock()
                                .expect("no thread has panicked")
                                .entry(rule)
                                .or_default()
                                .insert(seed);
                        }
                    }
                });
            }
        });
        // The sandbox keeps its logs only if the test fails while it exists.
        let violations = violations.lock().expect("no thread has panicked");
        let untried = left.lock().expect("no thread has panicked").clone().count();
        assert!(
            violations.is_empty(),
            "the seeds that break each rule: {violations:?}; {untried} are untried"
        );
    }
}
