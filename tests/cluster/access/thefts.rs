//! Gives a few machines random roles, names and histories, and steals one. [`Rule`] lists what must hold.
//!
//! `QUORUMFS_TEST_SEED` is the first seed, and `QUORUMFS_TEST_THEFTS` the number of seeds. Each seed has its
//! own network and cluster, so it can be replayed alone. A seed that breaks a rule prints its history.

mod loot;
mod roles;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use quorumfs_tests::environment::HANG;
use quorumfs_tests::machines::{Machine, network};
use quorumfs_tests::{Random, Sandbox, shell};
use serde_json::{Value, json};

use self::loot::{Attempt, Loot, Target};
use self::roles::{Kind, Role};
use crate::manual::examples::programs;
use crate::setup::machines::{boot, eventually, run};

/// A history mostly waits for revocations and rotations, so this many run at a time.
const PARALLEL: usize = 12;
/// A sandbox takes no further seeds after this time, so that the tests that must run alone get their turn.
const SANDBOX_TIME: Duration = Duration::from_secs(600);
/// The time that the thief gives each attempt. A mount with an obsolete CA would wait forever.
const PATIENCE: Duration = Duration::from_secs(8);
/// The names in /etc/hosts. The nodes come first.
const ADDRESSES: [&str; 6] = ["thief", "ash", "birch", "cedar", "elm", "fir"];
/// The host name that several machines may have.
const COMMON: &str = "raspberrypi";
/// The secret from which a machine's ID is computed.
const KEY_FILE: &str = "etc/quorumfs/machine-key";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rule {
    /// Every step of the history succeeds.
    SetUp,
    /// `quorumfs machines` has each machine's ID, host name, roles and credentials.
    Listed,
    /// The thief finds secrets that work before the command. Otherwise their refusal would prove nothing.
    LootWorks,
    /// `stolen` exits with 0, or with 1 if the history gives it a reason.
    Succeeds,
    /// After it has exited with 0, no secret or service of the machine reads a new file.
    ShutOut,
    /// A role that shares neither name nor credential with the stolen machine, and can follow a rotation,
    /// keeps working.
    OthersWork,
    /// Any other role keeps working too, unless the command names its machine.
    Named,
}

struct Host {
    machine: Machine,
    /// Its host names; the last is the current one.
    hosts: Vec<String>,
    roles: Vec<Role>,
    /// Its own ID, once it has contacted the cluster.
    id: Option<String>,
    /// The machine whose key it has put in place of its own.
    claim: Option<usize>,
}

impl Host {
    fn host(&self) -> &str {
        self.hosts.last().expect("a host name")
    }

    fn has(&self, kind: Kind) -> bool {
        self.roles.iter().any(|role| role.kind == kind)
    }

    fn names(&self) -> BTreeSet<&str> {
        let labels = self.roles.iter().map(|role| &role.label);
        self.hosts.iter().chain(labels).map(String::as_str).collect()
    }
}

/// The run of one seed.
struct Judge {
    random: Random,
    hosts: Vec<Host>,
    thief: Machine,
    /// The hosts in the addresses of the nodes, which are the first machines.
    nodes: Vec<String>,
    /// The node on which the administrator works.
    operator: usize,
    victim: usize,
    /// The name of the newest file, whose content is [`Judge::content`].
    file: String,
    serial: usize,
    began: Instant,
    history: Vec<String>,
    broken: BTreeSet<Rule>,
}

/// Returns what `script` prints within `limit`. A process that hangs in a mount is left behind.
fn output_within(machine: &Machine, script: &str, limit: Duration) -> String {
    let seconds = limit.as_secs();
    run(
        machine,
        &format!("read -r -d '' -t {seconds} said < <(exec 2>&1\n{script}\n) || :; echo \"$said\""),
    )
}

/// Returns whether `is_true` holds within [`HANG`].
fn soon(mut is_true: impl FnMut() -> bool) -> bool {
    let began = Instant::now();
    while !is_true() {
        if began.elapsed() > HANG {
            return false;
        }
        std::thread::sleep(Duration::from_millis(100) + began.elapsed() / 4);
    }
    true
}

impl Judge {
    /// Chooses the machines, their names and the victim.
    fn new(sandbox: &Sandbox, seed: u64) -> Judge {
        let mut random = Random::seeded(seed);
        let mut below = |end: usize| random.below(end as u64) as usize;
        let (nodes, count) = if below(5) < 2 { (3, 5) } else { (1, 4) };
        let operator = below(nodes);
        let victim = match nodes == 3 && below(4) > 0 {
            true => (operator + 1 + below(2)) % 3,
            false => nodes + below(count - nodes),
        };
        // Two nodes of one name would both be removed, which leaves no quorum.
        let namesake = if victim < nodes { victim } else { operator };
        let mut machines = network(
            sandbox,
            &format!("seed-{seed}-"),
            &programs(),
            &ADDRESSES[..=count],
        );
        let thief = machines.remove(0);
        let hosts = Vec::from_iter(machines.into_iter().enumerate().map(|(at, machine)| Host {
            machine,
            hosts: vec![match below(3) {
                0 if at >= nodes || at == namesake => COMMON.into(),
                1 => format!("host{at}"),
                _ => ADDRESSES[at + 1].into(),
            }],
            roles: Vec::new(),
            id: None,
            claim: None,
        }));
        let has_numbers = below(3) == 0;
        let address = |at: usize| match has_numbers {
            true => format!("10.99.0.{}", at + 2),
            false => ADDRESSES[at + 1].into(),
        };
        Judge {
            random,
            hosts,
            thief,
            nodes: (0..nodes).map(address).collect(),
            operator,
            victim,
            file: String::new(),
            serial: 0,
            began: Instant::now(),
            history: Vec::new(),
            broken: BTreeSet::new(),
        }
    }

    fn below(&mut self, end: usize) -> usize {
        self.random.below(end as u64) as usize
    }

    fn choose(&mut self, is_fit: impl Fn(&Judge, usize) -> bool) -> Option<usize> {
        let fit = Vec::from_iter((0..self.hosts.len()).filter(|at| is_fit(self, *at)));
        (!fit.is_empty()).then(|| fit[self.below(fit.len())])
    }

    fn fresh(&mut self, stem: &str) -> String {
        self.serial += 1;
        format!("{stem}{}", self.serial)
    }

    fn note(&mut self, at: usize, text: &str) {
        let seconds = self.began.elapsed().as_secs();
        let address = ADDRESSES[at + 1];
        let host = self.hosts[at].host();
        let text = text.trim().replace('\n', "\n        ");
        self.history
            .push(format!("{seconds:3} s {address} ({host}): {text}"));
    }

    fn violate(&mut self, rule: Rule, at: usize, text: &str) {
        self.broken.insert(rule);
        self.note(at, &format!("BREAKS {rule:?}: {text}"));
    }

    fn desk(&self) -> &Machine {
        &self.hosts[self.operator].machine
    }

    /// Runs a command as the administrator. Returns its exit status and all its output.
    fn command(&mut self, words: &str) -> (Option<i32>, String) {
        let output = self.desk().run(&format!("quorumfs {words} 2>&1"));
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        self.note(
            self.operator,
            &format!("quorumfs {words}: {}\n{said}", output.status),
        );
        (output.status.code(), said)
    }

    fn content(&self) -> String {
        format!("content of {}.", self.file)
    }

    /// Writes a new file into `data` and into each volume.
    fn write(&mut self) {
        self.file = self.fresh("file");
        let roles = self.hosts.iter().flat_map(|host| &host.roles);
        let volumes = roles.filter(|role| role.kind == Kind::Worker);
        let volumes = String::from_iter(volumes.map(|role| format!(" volumes/{}", role.id)));
        let content = self.content();
        let file = &self.file;
        eventually(
            self.desk(),
            &format!(
                "echo {content} >new; for place in data{volumes}; do quorumfs put new $place/{file}; done"
            ),
        );
    }

    /// Requires that a role reads the newest file.
    fn require(&mut self, rule: Rule, at: usize, index: usize) {
        let Host { machine, roles, .. } = &self.hosts[at];
        let script = roles[index].reader(&self.nodes[self.operator], &self.file);
        let mut said = String::new();
        let works = soon(|| {
            said = output_within(machine, &script, HANG);
            said.contains(&self.content())
        });
        if !works {
            self.violate(rule, at, &format!("{:?} fails: {said}", roles[index]));
            self.hosts[at].roles[index].is_lost = true;
        }
    }

    fn working_roles(&self, at: usize) -> Vec<(usize, Role)> {
        let roles = self.hosts[at].roles.iter().cloned().enumerate();
        roles.filter(|(_, role)| !role.is_lost).collect()
    }

    /// Uses all roles of a machine, and waits until the cluster has recorded that.
    fn work(&mut self, at: usize) {
        for (index, _) in self.working_roles(at) {
            self.require(Rule::OthersWork, at, index);
        }
        let host = &self.hosts[at];
        let roles = self.working_roles(at);
        if host.claim.is_some() || roles.is_empty() || self.broken.contains(&Rule::Listed) {
            return;
        }
        if !host.machine.disk().join(KEY_FILE).exists() {
            return self.violate(Rule::Listed, at, "it has no ID");
        }
        let printed = run(&host.machine, "quorumfs machines id");
        let id = self.hosts[at].id.get_or_insert(printed.trim().into()).clone();
        let host = &self.hosts[at];
        let has = |list: &Value, word: &str| list.as_array().is_some_and(|list| list.contains(&json!(word)));
        let is_it = |found: &Value| {
            found["id"] == id
                && has(&found["hosts"], host.host())
                && roles
                    .iter()
                    .all(|(_, role)| has(&found["roles"], role.kind.listed_as()))
                && found["credentials"].as_array().map_or(0, Vec::len) >= roles.len()
        };
        let mut list = String::new();
        if !soon(|| {
            list = output_within(self.desk(), "quorumfs --json machines", HANG);
            serde_json::from_str::<Vec<Value>>(&list).is_ok_and(|list| list.iter().any(is_it))
        }) {
            self.violate(Rule::Listed, at, &format!("{id} with {roles:?} is not in {list}"));
        }
    }

    fn switch_on(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        host.machine.switch_on();
        boot(&host.machine, &programs(), host.host());
        self.note(at, "is switched on");
    }

    fn switch_off(&mut self, at: usize) {
        if self.hosts[at].machine.is_on() {
            self.keep_memory(at);
            self.hosts[at].machine.switch_off();
            self.note(at, "is switched off");
        }
    }

    /// Saves /run and the logs on the disk. A thief may get them from swap space or a running machine.
    fn keep_memory(&self, at: usize) {
        let script = "find /run /var/log -xdev -type f -exec cat {} + >>memory || :";
        output_within(&self.hosts[at].machine, script, PATIENCE);
    }

    fn create_cluster(&mut self) {
        boot(&self.thief, &programs(), "thief");
        for host in &self.hosts {
            boot(&host.machine, &programs(), host.host());
        }
        for (at, label) in self.nodes.clone().into_iter().enumerate() {
            self.note(at, &format!("becomes the node {label}"));
            let role = Role {
                kind: Kind::Node,
                id: self.fresh("role"),
                label,
                is_lost: false,
            };
            let first = &self.hosts[0].machine;
            let machine = &self.hosts[at].machine;
            match at {
                0 => drop(run(
                    first,
                    &format!("quorumfs init {} --s3-port 9000", role.label),
                )),
                _ => role.set_up(first, machine, &self.nodes[0]),
            }
            self.hosts[at].roles.push(role);
        }
        self.wait_for_nodes();
        self.write();
        for at in 0..self.nodes.len() {
            self.work(at);
        }
    }

    fn wait_for_nodes(&self) {
        if self.nodes.len() > 1 {
            eventually(
                self.desk(),
                "quorumfs --json members | grep 'failures_tolerated\":1'",
            );
        }
    }

    fn add_role(&mut self, at: usize) {
        let mut kind = Kind::OF_CLIENTS[self.below(Kind::OF_CLIENTS.len())];
        let host = self.hosts[at].host().to_string();
        let is_worker = |other: &Host| other.has(Kind::Worker) && other.hosts.contains(&host);
        if kind == Kind::Worker && self.hosts.iter().any(is_worker) {
            kind = Kind::TokenMount;
        }
        let is_taken = self
            .hosts
            .iter()
            .flat_map(|host| &host.roles)
            .any(|role| role.label == host);
        let role = Role {
            kind,
            id: self.fresh("role"),
            label: match self.below(2) == 0 && !is_taken {
                true => host,
                false => self.fresh("label"),
            },
            is_lost: false,
        };
        let issuer = self.below(self.nodes.len());
        self.note(
            at,
            &format!("gets {kind:?} {} from {}", role.label, ADDRESSES[issuer + 1]),
        );
        role.set_up(
            &self.hosts[issuer].machine,
            &self.hosts[at].machine,
            &self.nodes[self.operator],
        );
        self.hosts[at].roles.push(role);
        if kind == Kind::Worker {
            self.write();
        }
        self.work(at);
    }

    /// Copies a token of another machine to this one.
    fn share_token(&mut self, at: usize) {
        let is_new = |role: &Role| self.hosts[at].roles.iter().all(|own| own.id != role.id);
        let mut all = (0..self.hosts.len())
            .flat_map(|from| self.hosts[from].roles.iter().map(move |role| (from, role)));
        // The token's name would otherwise take the third node with the victim, which leaves no quorum.
        let may_share = |at: usize| at >= self.nodes.len() || at == self.operator || at == self.victim;
        let found = all.find(|(from, role)| {
            may_share(*from)
                && may_share(at)
                && !role.is_lost
                && is_new(role)
                && role.shared_files().is_some()
        });
        let Some((from, role)) = found.map(|(from, role)| (from, role.clone())) else {
            return self.add_role(at);
        };
        let [source, copy] = [from, at].map(|index| self.hosts[index].machine.home().display());
        let files = role.shared_files().expect("it can be shared");
        shell(&format!(
            "cd '{source}'; cp -r --parents {files} '{copy}'; mkdir '{copy}/../mnt/{}'",
            role.id
        ));
        self.note(
            at,
            &format!(
                "copies {:?} {} from {}",
                role.kind,
                role.label,
                ADDRESSES[from + 1]
            ),
        );
        self.hosts[at].roles.push(role);
        self.work(at);
    }

    /// Leaves an unused invitation for the machine's host name on its disk.
    fn leave_invitation(&mut self, at: usize) {
        let host = self.hosts[at].host().to_string();
        let may_be_node = at >= self.nodes.len() && host == ADDRESSES[at + 1];
        let option = ["--mount", "--volumes", ""][self.below(2 + usize::from(may_be_node))];
        self.note(at, &format!("keeps an unused `invite {host} {option}`"));
        let invitation = run(self.desk(), &format!("quorumfs invite {host} {option}"));
        let name = self.fresh("unused");
        fs::write(self.hosts[at].machine.home().join(name), invitation).expect("pass the invitation on");
    }

    fn restart_after(&mut self, at: usize, text: &str, change: impl FnOnce(&mut Host)) {
        self.switch_off(at);
        change(&mut self.hosts[at]);
        self.note(at, text);
        self.switch_on(at);
        self.work(at);
        self.wait_for_nodes();
    }

    fn rename(&mut self, at: usize) {
        if self.hosts[at].has(Kind::Worker) {
            // A renamed worker cannot be told from a clone, so it must not inherit a single volume. The
            // administrator frees the volume, as the refusal advises.
            self.switch_off(at);
            let held = format!("volume on {} for CSI", self.hosts[at].host());
            let tokens: Vec<Value> =
                serde_json::from_str(&run(self.desk(), "quorumfs --json token list")).expect("JSON");
            for token in tokens {
                if token["name"].as_str().is_some_and(|name| name.starts_with(&held)) {
                    let (status, said) = self.command(&format!("token revoke {}", token["id"]));
                    assert_eq!(status, Some(0), "{said}");
                }
            }
        }
        let name = self.fresh("renamed");
        self.restart_after(at, "has a new name", |host| host.hosts.push(name));
    }

    fn claim_id(&mut self) {
        let is_client = |judge: &Judge, at: usize| at >= judge.nodes.len();
        let (claimant, owner) = match self.below(3) {
            0 => (
                self.choose(|judge, at| is_client(judge, at) && at != judge.victim),
                Some(self.victim),
            ),
            _ => (Some(self.victim), self.choose(|judge, at| at != judge.victim)),
        };
        let (claimant, owner) = claimant.zip(owner).expect("there are other machines");
        let Ok(key) = fs::read(self.hosts[owner].machine.disk().join(KEY_FILE)) else {
            return;
        };
        self.restart_after(
            claimant,
            &format!("claims the ID of {}", ADDRESSES[owner + 1]),
            |host| {
                fs::write(host.machine.disk().join(KEY_FILE), key).expect("replace the key");
                host.claim = Some(owner);
            },
        );
    }

    fn is_shared(&self, role: &Role) -> bool {
        let roles = self.hosts.iter().flat_map(|host| &host.roles);
        roles.filter(|other| other.id == role.id).count() > 1
    }

    /// Whether `said` has a name of the machine, other than that of a token that it shares.
    fn is_named(&self, at: usize, said: &str) -> bool {
        let host = &self.hosts[at];
        let labels = host
            .roles
            .iter()
            .filter(|role| !self.is_shared(role))
            .map(|role| &role.label);
        let names = Vec::from_iter(host.hosts.iter().chain(labels).cloned().chain(host.id.clone()));
        said.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '.')
            .any(|word| names.iter().any(|name| name == word.trim_end_matches('.')))
    }

    /// Checks the machines other than `stolen` after a command that has printed `said`. It may have revoked
    /// the roles `at_risk`.
    fn check_others(
        &mut self,
        said: &str,
        has_rotated: bool,
        at_risk: &BTreeSet<String>,
        stolen: Option<usize>,
    ) {
        for at in (0..self.hosts.len()).filter(|at| Some(*at) != stolen) {
            let was_on = self.hosts[at].machine.is_on();
            if !was_on {
                self.switch_on(at);
            }
            for (index, role) in self.working_roles(at) {
                let is_stranded = has_rotated && !role.kind.follows_rotation(was_on);
                if role.kind == Kind::Node || !is_stranded && !at_risk.contains(&role.id) {
                    self.require(Rule::OthersWork, at, index);
                } else if !is_stranded && !self.is_named(at, said) {
                    self.require(Rule::Named, at, index);
                } else {
                    self.hosts[at].roles[index].is_lost = true;
                    if !self.is_named(at, said) {
                        self.violate(Rule::Named, at, &format!("{role:?} lacks the new CA"));
                    }
                }
            }
        }
    }

    fn rotate(&mut self) {
        let (status, said) = self.command("tls rotate --yes");
        assert_eq!(status, Some(0), "{said}");
        self.write();
        self.check_others(&said, true, &BTreeSet::new(), None);
    }

    fn live(&mut self) {
        self.create_cluster();
        for at in self.nodes.len()..self.hosts.len() {
            self.add_role(at);
        }
        let steps = 2 + self.below(4);
        let rotation = self.below(4 * steps);
        for step in 0..steps {
            // Half of all events concern the victim.
            let wants_victim = self.below(2) == 0 && self.hosts[self.victim].machine.is_on();
            let is_fit = |judge: &Judge, at: usize| {
                judge.hosts[at].machine.is_on() && (at == judge.victim || !wants_victim)
            };
            let at = self.choose(is_fit).expect("the nodes are on");
            // A host name reaches the cluster only with a credential that works.
            let is_active = !self.working_roles(at).is_empty();
            match self.below(7) {
                0 => self.share_token(at),
                1 | 2 => self.leave_invitation(at),
                3 if at != self.operator && is_active => self.rename(at),
                4 if at >= self.nodes.len() => self.switch_off(at),
                _ => self.add_role(at),
            }
            if step == rotation {
                if let Some(at) = self.choose(|judge, at| at >= judge.nodes.len()) {
                    self.switch_off(at);
                }
                self.rotate();
            }
        }
        if self.below(5) == 0 {
            self.claim_id();
        }
    }

    fn attempts(&self, loot: &mut Loot) -> Vec<Attempt> {
        let mut nodes = self.nodes.clone();
        if self.victim < nodes.len() {
            nodes.remove(self.victim);
        }
        let jobs = self.hosts[self.victim]
            .roles
            .iter()
            .filter(|role| role.kind.listed_as() == "backup");
        loot.attempts(&Target {
            nodes: &nodes,
            authority: &run(self.desk(), "cat /etc/quorumfs/node-tls/ca.pem"),
            jobs: &Vec::from_iter(jobs.map(|role| role.label.clone())),
            file: &self.file,
        })
    }

    fn try_as_thief(&self, attempt: &Attempt) -> String {
        let script = format!("cd $(mktemp -d -p /mnt)\n{}", attempt.script);
        output_within(&self.thief, &script, PATIENCE)
    }

    /// Lets the thief read the newest file in every way that the victim's roles permit.
    fn use_early(&mut self, loot: &mut Loot) {
        self.note(self.victim, "its secrets are used elsewhere");
        let attempts = self.attempts(loot);
        for (_, role) in self.working_roles(self.victim) {
            for way in role.kind.ways() {
                let mut said = BTreeSet::new();
                let mut works = |attempt: &Attempt| {
                    said.insert(self.try_as_thief(attempt));
                    said.iter().any(|text| text.contains(&self.content()))
                };
                if !soon(|| {
                    attempts
                        .iter()
                        .filter(|attempt| attempt.way == *way)
                        .any(&mut works)
                }) {
                    self.violate(
                        Rule::LootWorks,
                        self.victim,
                        &format!("{way:?} of {role:?}: {said:?}"),
                    );
                }
            }
        }
    }

    /// Lets the thief use the stolen tokens to create further tokens and links, in two generations.
    fn breed(&mut self, loot: &mut Loot) {
        self.note(self.victim, "the thief creates credentials with its tokens");
        let authority = run(self.desk(), "cat /etc/quorumfs/node-tls/ca.pem");
        let node = &self.nodes[self.operator];
        for _ in 0..2 {
            let mut script = format!("mkdir -p bred; cd bred; echo '{authority}' >ca.pem\n");
            for token in &loot.tokens {
                script += &format!(
                    "echo {token} >../parent; for words in 'token create bred --scope admin' 'share data'; do
                    quorumfs --node {node}:8081 --tls-ca ca.pem --token-file ../parent $words >>made || :; done\n"
                );
            }
            output_within(&self.thief, &script, HANG);
            loot.search(&self.thief.home().join("bred"));
        }
    }

    /// Revokes the thief's own tokens among those that the command has listed, as an administrator would, and
    /// returns the IDs that it offers to keep.
    fn unknown_to_thief(&mut self, said: &str) -> Option<String> {
        let (_, rest) = said.split_once("`--keep ")?;
        for line in said
            .lines()
            .filter(|line| line.contains("it may have created the token \"bred\""))
        {
            let command = line.rsplit('`').nth(1).expect("a remedy");
            self.command(command.trim_start_matches("quorumfs "));
        }
        Some(rest.split('`').next()?.to_string())
    }

    /// Runs `stolen`, and decides about the credentials that it lists. Returns the last command, its exit
    /// status, and all output.
    fn report_theft(&mut self, words: &str) -> (String, Option<i32>, String) {
        let mut command = format!("stolen {words} --yes");
        let (mut status, mut said) = self.command(&command);
        if let Some(kept) = self.unknown_to_thief(&said).filter(|_| status == Some(1)) {
            command += &format!(" --keep {kept}");
            let again = self.command(&command);
            status = again.0;
            said = said + &again.1;
        }
        (command, status, said)
    }

    /// Returns the roles that `stolen` may end, if it is given a name or else the ID.
    fn at_risk(&self, is_by_name: bool) -> BTreeSet<String> {
        let names = self.hosts[self.victim].names();
        let is_taken = |(at, host): &(usize, &Host)| {
            *at == self.victim
                || is_by_name && !host.names().is_disjoint(&names)
                || host.claim == Some(self.victim)
        };
        let taken = self.hosts.iter().enumerate().filter(is_taken);
        taken
            .flat_map(|(_, host)| &host.roles)
            .map(|role| role.id.clone())
            .collect()
    }

    /// Returns why `stolen` may exit with 1.
    fn excuse(&self, name: &str, was_used: bool) -> Option<&'static str> {
        let needs_help = |(at, host): (usize, &Host)| {
            let is_stranded = |role: &Role| role.is_lost || !role.kind.follows_rotation(host.machine.is_on());
            at != self.victim && host.roles.iter().any(is_stranded)
        };
        let is_node = self.victim < self.nodes.len();
        if self.hosts.iter().any(|host| host.claim.is_some()) {
            Some("two machines have one ID")
        } else if self.hosts[self.operator].names().contains(name) {
            Some("the administrator's node has that name too")
        } else if is_node && (was_used || self.hosts.iter().enumerate().any(needs_help)) {
            Some("a client lacks the new CA")
        } else {
            None
        }
    }

    fn steal(&mut self) {
        let victim = self.victim;
        let mut loot = Loot::default();
        let is_node = victim < self.nodes.len();
        if is_node {
            // These stand for the keys that can be computed from a node's data.
            run(
                &self.hosts[victim].machine,
                "quorumfs token create photos --s3 --directory / >s3",
            );
        }
        if self.hosts[victim].machine.is_on() {
            self.keep_memory(victim);
        }
        loot.search(self.hosts[victim].machine.disk());
        let was_used = self.below(3) == 0;
        if was_used {
            self.use_early(&mut loot);
        }
        if self.below(2) == 0 {
            self.breed(&mut loot);
        }
        if self.below(2) == 0 {
            self.switch_off(victim);
            eventually(self.desk(), "quorumfs put new elected");
        }

        // The name of an obsolete credential may be forgotten, and that of a shared one may mean the other
        // machine.
        let mut names = self.hosts[victim].hosts.clone();
        let roles = self.working_roles(victim).into_iter().map(|(_, role)| role);
        names.extend(roles.filter(|role| !self.is_shared(role)).map(|role| role.label));
        let name = names.swap_remove(self.below(names.len()));
        let wants_id = self.below(4) == 0;
        let id = self.hosts[victim].id.clone().filter(|_| wants_id);
        let at_risk = self.at_risk(id.is_none());
        let mut name = id.unwrap_or(name);
        self.note(victim, "is stolen");
        let (mut command, mut status, mut said) = self.report_theft(&name);
        if said.contains("names a credential of machines") {
            // The administrator gives the victim's ID if that is listed, and otherwise clears the suspects.
            let id = self.hosts[victim].id.clone().filter(|id| said.contains(id));
            let words = match id {
                Some(id) => {
                    name = id;
                    name.clone()
                }
                None => format!("{name} {}", said.rsplit('`').nth(1).expect("a remedy")),
            };
            (command, status, said) = self.report_theft(&words);
        }
        let excuse = self.excuse(&name, was_used);
        self.note(victim, &format!("reason for exit status 1: {excuse:?}"));
        if status != Some(0) && (status != Some(1) || excuse.is_none()) {
            self.violate(Rule::Succeeds, victim, &format!("the exit status is {status:?}"));
        }
        if status == Some(1) && is_node {
            // The administrator accepts that the named clients lose access, and repeats the command.
            if said.contains("finish with `quorumfs tls rotate`") {
                said += &self.command("tls rotate --yes").1;
            }
            let again = self.command(&command);
            status = again.0;
            said = said + &again.1;
        }
        self.write();
        if status == Some(0) {
            self.check_thief(loot);
        }
        if matches!(status, Some(0 | 1)) {
            self.check_others(&said, is_node, &at_risk, Some(victim));
        }
    }

    fn check_thief(&mut self, mut loot: Loot) {
        let victim = self.victim;
        if !self.hosts[victim].machine.is_on() {
            self.switch_on(victim);
        }
        let Host { machine, roles, .. } = &self.hosts[victim];
        let node = &self.nodes[self.operator];
        let mut results = std::thread::scope(|scope| {
            let services = Vec::from_iter(roles.iter().map(|role| {
                let script = role.reader(node, &self.file);
                (
                    role,
                    scope.spawn(move || output_within(machine, &script, PATIENCE)),
                )
            }));
            for (index, word) in loot.words.iter().enumerate() {
                let join = format!("echo {word} | quorumfs join");
                output_within(
                    &self.thief,
                    &format!("{join} /mnt/joined{index} || {join}"),
                    PATIENCE,
                );
                // A node's invitation works only at its address.
                if victim >= self.nodes.len() && word.starts_with("qfsjoin") {
                    output_within(machine, &join, PATIENCE);
                }
                // The next invitation might replace what this one has yielded.
                let keep = format!("cp -r /etc/quorumfs joined{index}");
                output_within(&self.thief, &keep, PATIENCE);
            }
            let said = |(role, thread): (&Role, std::thread::ScopedJoinHandle<'_, String>)| {
                (
                    format!("the service of {role:?}"),
                    thread.join().expect("run the service"),
                )
            };
            Vec::from_iter(services.into_iter().map(said))
        });
        self.keep_memory(victim);
        loot.search(machine.disk());
        loot.search(self.thief.home());
        let attempts = self.attempts(&mut loot);
        let judge = &*self;
        std::thread::scope(|scope| {
            let threads = Vec::from_iter(
                attempts
                    .iter()
                    .map(|attempt| scope.spawn(|| judge.try_as_thief(attempt))),
            );
            for (Attempt { way, secret, .. }, thread) in attempts.iter().zip(threads) {
                results.push((
                    format!("{way:?} with {secret}"),
                    thread.join().expect("try a secret"),
                ));
            }
        });
        self.note(victim, &format!("the thief has made {} attempts", results.len()));
        for (what, said) in results {
            if said.contains(&self.content()) {
                self.violate(Rule::ShutOut, victim, &format!("{what} reads the new file"));
            }
        }
    }

    /// Ends the machines, and frees their disks. Keeps their logs if a rule is broken.
    fn clean_up(mut self, sandbox: &Sandbox, seed: u64) {
        for (host, address) in self
            .hosts
            .iter_mut()
            .zip(&ADDRESSES[1..])
            .filter(|(host, _)| host.machine.is_on())
        {
            let logs = host.machine.run("find /var/log -type f -exec cat {} +").stdout;
            // The sandbox looks for panics.
            if !self.broken.is_empty() || memchr::memmem::find(&logs, b"panicked").is_some() {
                fs::write(sandbox.log_path(&format!("seed-{seed}-{address}")), logs).expect("keep the logs");
            }
            host.machine.switch_off();
            let _ = fs::remove_dir_all(host.machine.disk().join("var"));
        }
    }
}

/// Returns the rules that the seed breaks.
fn judge(sandbox: &Sandbox, seed: u64) -> BTreeSet<Rule> {
    let mut judge = Judge::new(sandbox, seed);
    let steps = AssertUnwindSafe(|| {
        judge.live();
        judge.steal();
    });
    if let Err(panic) = catch_unwind(steps) {
        let text = panic.downcast_ref::<String>().map_or("", String::as_str);
        judge.violate(Rule::SetUp, judge.operator, text);
    }
    let broken = judge.broken.clone();
    if broken.is_empty() {
        println!("seed {seed} has passed in {:.0?}", judge.began.elapsed());
    } else {
        eprintln!(
            "--- QUORUMFS_TEST_SEED={seed} QUORUMFS_TEST_THEFTS=1\n{}",
            judge.history.join("\n")
        );
    }
    judge.clean_up(sandbox, seed);
    sandbox.report_progress();
    broken
}

#[test]
fn stolen_machine_is_shut_out_and_others_work() {
    let number = |name: &str, default: u64| {
        std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
    };
    let first = number("QUORUMFS_TEST_SEED", 0);
    let count = number("QUORUMFS_TEST_THEFTS", 4);
    let left = Mutex::new(0..count);
    let violations = Mutex::new(BTreeMap::<Rule, BTreeSet<u64>>::new());
    while !left.lock().unwrap().is_empty() {
        let sandbox = Sandbox::heavy("thefts");
        let began = Instant::now();
        let next = || (began.elapsed() < SANDBOX_TIME).then(|| left.lock().unwrap().next())?;
        std::thread::scope(|scope| {
            for _ in 0..PARALLEL {
                scope.spawn(|| {
                    while let Some(seed) = next().map(|index| first.wrapping_add(index)) {
                        for rule in judge(&sandbox, seed) {
                            violations.lock().unwrap().entry(rule).or_default().insert(seed);
                        }
                    }
                });
            }
        });
        // The sandbox keeps its logs only if the test fails while it exists.
        let violations = violations.lock().unwrap();
        let untried = left.lock().unwrap().clone().count();
        assert!(
            violations.is_empty(),
            "the seeds that break each rule: {violations:?}; {untried} are untried"
        );
    }
}
