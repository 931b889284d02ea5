//! Restarts the containers that hold a dead or replaced mount, which an engine still counts as running.
//! Also starts those whose start has failed during an outage.
//!
//! Invariants:
//! - A slow mount restarts nothing, nor does a revoked one that is still in place. Containers without a
//!   restart policy are left alone.
//! - A container stays stopped unless the plugin has stopped it, or knows that its start has failed.
//! - All affected containers stop before any starts, so no running process is given the new mount.
//! - Their list is stored before the first one stops, so a plugin that was killed starts them later.
//! - No engine is called under a volume's lock, because the engine calls the plugin.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use quorumfs_local::file_errors::FileContext as _;
use quorumfs_local::output::say_aside;
use quorumfs_local::programs::{self, outside_service, run_within};
use quorumfs_runtime::Backoff;
use quorumfs_runtime::atomic_file::{self, PRIVATE};
use serde::{Deserialize, Serialize};

use super::single::MOVED;
use crate::binds::namespace_of;
use crate::host::Host;
use crate::request::VolumeName;

/// The error of a start during an outage. Docker keeps it in the container's state.
pub const DEFERRED: &str =
    "the QuorumFS cluster is unavailable; a container with a restart policy starts once it is back";
/// No volume can have this name.
const FILE: &str = ".restarts.json";
/// The pause before the next restart for a volume. It doubles with each, until the volume has worked for
/// longer than the maximum.
const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// After this time, an engine's command is repeated later.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display)]
#[serde(rename_all = "lowercase")]
enum Engine {
    #[display("docker")]
    Docker,
    #[display("podman")]
    Podman,
}

/// An engine, and the ID of one of its containers.
type Container = (Engine, String);

/// What an engine reports about a container.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct State {
    running: bool,
    /// Why the last start has failed. Podman 4.3 keeps no error.
    error: String,
    /// Only Podman has this. It does not tell whether the stop came before the failed start, or after it.
    stopped_by_user: bool,
    started_at: String,
}

impl State {
    /// Whether only an outage keeps the container from running. With `is_boot`, Podman has tried to start all
    /// that have the policy `always`, whatever had stopped them.
    fn is_deferred(&self, policy: &str, is_boot: bool) -> bool {
        let has_failed = self.error.contains(DEFERRED);
        let has_run = !self.started_at.starts_with("0001");
        match policy {
            _ if self.running => false,
            "" | "no" => false,
            "always" if is_boot => has_failed || (self.error.is_empty() && has_run && !self.stopped_by_user),
            _ => has_failed && !self.stopped_by_user,
        }
    }
}

pub struct Restarts {
    file: PathBuf,
    /// The containers that are to be started, for each volume.
    pending: BTreeMap<VolumeName, BTreeSet<Container>>,
    /// The earliest time of each volume's next attempt, and the pauses after that.
    attempts: HashMap<VolumeName, (Instant, Backoff)>,
    /// The outdated bind mounts of containers that are not restarted, so that the engines are not asked about
    /// them again.
    tolerated: HashMap<VolumeName, BTreeSet<(String, PathBuf)>>,
}

impl Restarts {
    /// Loads the unfinished restarts from the local directory `location`.
    pub fn load(location: &Path) -> Restarts {
        let file = location.join(FILE);
        Restarts {
            pending: serde_json::from_slice(&fs::read(&file).unwrap_or_default()).unwrap_or_default(),
            file,
            attempts: HashMap::new(),
            tolerated: HashMap::new(),
        }
    }

    /// Restarts what is due. `replace` gives a volume a new mount if its present one is dead.
    pub fn run(
        &mut self,
        host: &Host,
        replace: impl Fn(&VolumeName) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut outdated = host.outdated_binds()?;
        self.tolerated.retain(|name, _| outdated.contains_key(name));
        self.attempts.retain(|_, (due, _)| due.elapsed() < PAUSE_MAX);
        for name in self.pending.keys() {
            outdated.entry(name.clone()).or_default();
        }
        for (name, binds) in outdated {
            let is_tolerated = !self.pending.contains_key(&name) && self.tolerated.get(&name) == Some(&binds);
            if is_tolerated
                || self
                    .attempts
                    .get(&name)
                    .is_some_and(|(due, _)| Instant::now() < *due)
            {
                continue;
            }
            match self.restart(&name, &binds, || replace(&name)) {
                Ok(0) => {
                    self.tolerated.insert(name, binds);
                    continue;
                }
                Ok(count) => say_aside!("restarted the containers of the volume {name} ({count})"),
                Err(error) => say_aside!("cannot restart the containers of the volume {name} yet: {error:#}"),
            }
            let first = (Instant::now(), Backoff::new(PAUSE_MIN, PAUSE_MAX));
            let (due, pauses) = self.attempts.entry(name).or_insert(first);
            *due = Instant::now() + pauses.take();
        }
        Ok(())
    }

    /// Returns the number of containers that were started.
    fn restart(
        &mut self,
        name: &VolumeName,
        binds: &BTreeSet<(String, PathBuf)>,
        replace: impl Fn() -> anyhow::Result<()>,
    ) -> anyhow::Result<usize> {
        let mut affected = BTreeSet::new();
        let mut unasked = Ok(());
        for engine in [Engine::Docker, Engine::Podman] {
            // An engine that is installed but stopped must not keep the other from recovering.
            match engine.affected(name, binds) {
                Ok(containers) => affected.extend(containers),
                Err(error) => unasked = Err(error),
            }
        }
        if !affected.is_empty() {
            say_aside!("the containers of the volume {name} have lost their mount; stopping them");
            self.pending
                .entry(name.clone())
                .or_default()
                .extend(affected.iter().cloned());
            self.save()?;
        }
        for (engine, id) in &affected {
            engine.run(&["stop", id])?;
        }
        if let Err(error) = replace() {
            if has_moved(&error) {
                self.pending.remove(name);
                self.save()?;
            }
            return Err(error);
        }
        let Some(pending) = self.pending.remove(name) else {
            return unasked.map(|()| 0);
        };
        let mut result = Ok(pending.len());
        for (engine, id) in pending {
            if let Err(error) = engine.start(&id) {
                if !has_moved(&error) {
                    self.pending.entry(name.clone()).or_default().insert((engine, id));
                }
                result = Err(error);
            }
        }
        self.save().and(result)
    }

    fn save(&self) -> anyhow::Result<()> {
        let bytes = serde_json::to_vec(&self.pending)?;
        atomic_file::save(&self.file, &bytes, PRIVATE).or_cannot("write", &self.file)
    }
}

/// A worker must not lie in wait for a volume that another one has taken.
fn has_moved(error: &anyhow::Error) -> bool {
    format!("{error:#}").contains(MOVED)
}

/// Starts the containers that could not get the volume during an outage. A failure is not repeated, so that a
/// worker does not lie in wait for a volume that has moved. An engine that is down starts them itself.
pub fn start_deferred(name: &VolumeName, is_boot: bool) {
    for engine in [Engine::Docker, Engine::Podman] {
        if programs::find(&engine.to_string()).is_none() {
            continue;
        }
        let listed = engine.containers_of(name, &["--all"]);
        let listed = listed.inspect_err(|error| say_aside!("{error:#}"));
        for id in listed.unwrap_or_default().split_whitespace() {
            if let Err(error) = engine.start_if_deferred(id, is_boot) {
                say_aside!("cannot start the container {id} after the outage: {error:#}");
            }
        }
    }
}

impl Engine {
    /// Returns the IDs of the volume's containers that `ps` lists with `options`, one on each line.
    fn containers_of(self, name: &VolumeName, options: &[&str]) -> anyhow::Result<String> {
        let filter = format!("volume={name}");
        self.run(&[&["ps"], options, &["--quiet", "--no-trunc", "--filter", &filter]].concat())
    }

    fn start_if_deferred(self, id: &str, is_boot: bool) -> anyhow::Result<()> {
        let format = "{{.HostConfig.RestartPolicy.Name}} {{json .State}}";
        let facts = self.run(&["inspect", "--format", format, id])?;
        let (policy, state) = facts.split_once(' ').unwrap_or_default();
        let state: State = serde_json::from_str(state).context("cannot read its state")?;
        if state.is_deferred(policy, is_boot && self == Engine::Podman) {
            self.start(id)?;
        }
        Ok(())
    }

    fn run(self, arguments: &[&str]) -> anyhow::Result<String> {
        self.run_as(Command::new(self.to_string()), arguments)
    }

    fn run_as(self, mut command: Command, arguments: &[&str]) -> anyhow::Result<String> {
        run_within(command.args(arguments), ENGINE_TIMEOUT)
            .and_then(|output| output.context("it has not finished in time"))
            .with_context(|| format!("`{self} {}` failed", arguments[0]))
    }

    /// Returns the running containers of a volume that have a restart policy, and one of the devices in
    /// `binds`.
    fn affected(
        self,
        name: &VolumeName,
        binds: &BTreeSet<(String, PathBuf)>,
    ) -> anyhow::Result<Vec<Container>> {
        let mut affected = Vec::new();
        if binds.is_empty() || programs::find(&self.to_string()).is_none() {
            return Ok(affected);
        }
        let listed = self.containers_of(name, &[])?;
        for id in listed.split_whitespace() {
            let facts = self.run(&[
                "inspect",
                "--format",
                "{{.State.Pid}} {{.HostConfig.AutoRemove}} {{.HostConfig.RestartPolicy.Name}}",
                id,
            ])?;
            // Stopping a container that was started with `--rm` would delete it.
            if let [process, "false", policy] = Vec::from_iter(facts.split_whitespace())[..]
                && policy != "no"
                && let Some((table, _)) = namespace_of(&Path::new("/proc").join(process))?
                && table
                    .iter()
                    .any(|mount| binds.iter().any(|(device, _)| *device == mount.device))
            {
                affected.push((self, id.to_string()));
            }
        }
        Ok(affected)
    }

    /// Starts a container, unless somebody has removed it.
    fn start(self, id: &str) -> anyhow::Result<()> {
        if self.run(&["ps", "--all", "--quiet", "--no-trunc"])?.contains(id) {
            // If a container's monitor gets no cgroup of its own, Podman leaves it in the caller's. It would
            // do so for every container if it saw the variable that `systemd-run` sets.
            let order = ["After=quorumfs-volumes.service"];
            let mut command = outside_service("env", &format!("Container {id}"), &order);
            command.args(["--unset=INVOCATION_ID", &self.to_string()]);
            self.run_as(command, &["start", id])?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_a_failed_start_is_repeated() {
        let is_started = |state: Value, policy, is_boot| {
            serde_json::from_value::<State>(state)
                .unwrap()
                .is_deferred(policy, is_boot)
        };
        assert!(is_started(json!({"Error": DEFERRED}), "unless-stopped", false));
        assert!(!is_started(json!({"Error": DEFERRED}), "no", true));
        assert!(!is_started(json!({"Error": MOVED}), "always", true));
        assert!(!is_started(json!({"Error": ""}), "always", false));
        assert!(is_started(json!({"Error": ""}), "always", true));
        assert!(!is_started(
            json!({"StartedAt": "0001-01-01T00:00:00Z"}),
            "always",
            true
        ));
        let stopped = json!({"Error": DEFERRED, "StoppedByUser": true});
        assert!(!is_started(stopped.clone(), "always", false));
        assert!(!is_started(stopped.clone(), "unless-stopped", true));
        assert!(is_started(stopped, "always", true));
    }
}
