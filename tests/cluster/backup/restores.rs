//! Restores random parts of random generations into a tree that users have changed and damaged, beside backup
//! runs, other restores, kills, files in use and failing disks. [`rules`] decides whether each result is
//! acceptable.
//!
//! `QUORUMFS_TEST_SEED` is the first seed, and `QUORUMFS_TEST_RESTORES` the number of seeds. Seeds share a
//! cluster, but each starts with an empty filesystem and its own job, so it can be replayed alone. A seed
//! ends at its first violation, and prints its history.

mod model;
mod rules;

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use quorumfs_tests::environment::{HANG, binary, wait_for};
use quorumfs_tests::process::{processes_under, spawn};
use quorumfs_tests::{Cluster, Random, Sandbox, Stopwatch, posix, shell};
use serde_json::{Value, json};

use self::model::{Data, Editor, Tree, join, keeping_time, moved, one_in, pick, scan};
use self::rules::{Change, Checked, Ended, Request, Rule, State, require, usage};

/// Between two clusters, the tests that must run alone get their turn.
const SEEDS_PER_CLUSTER: usize = 50;
const JOB: &str = "vault";
/// How long a restore stays paused for another command, which may be waiting for one of its locks.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The libc crate lacks this command of fcntl(2).
const F_SETSIG: libc::c_int = 10;

/// What happens during a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Nothing,
    Nights,
    Rival,
    Kill,
    KillAndNights,
    FileInUse,
    DiskVanishes,
    SourceRots,
    SourceIsLost,
}

/// A generation, and the truth about it.
struct Night {
    path: PathBuf,
    tree: Tree,
    exclusions: Vec<PathBuf>,
    cluster: State,
    /// The cluster's path whose restore was unfinished meanwhile.
    half_restored: Option<PathBuf>,
}

/// A `quorumfs` command. Its output goes to files, because its children may outlive it.
struct Running {
    child: Child,
    output: PathBuf,
}

impl Running {
    fn has_ended(&mut self) -> bool {
        self.child.try_wait().expect("wait").is_some()
    }

    fn signal(&mut self, signal: Signal) {
        if !self.has_ended() {
            kill(Pid::from_raw(self.child.id() as i32), signal).expect("signal a child");
        }
    }

    /// Returns false after `limit`. It polls often, because a command takes only milliseconds.
    fn wait(&mut self, limit: Duration, mut is_enough: impl FnMut() -> bool) -> bool {
        let start = Stopwatch::start();
        while !self.has_ended() && !is_enough() {
            if start.elapsed() > limit {
                return false;
            }
            std::thread::sleep(Duration::from_millis(4));
        }
        true
    }
}

/// A lease (see fcntl(2)) that makes the next `open` of a file wait, so that an event hits a restore in the
/// middle of even a tiny tree.
struct Tripwire(File);

impl Tripwire {
    fn new(place: &Path) -> Tripwire {
        let wire = Tripwire(File::open(place).expect("open"));
        // SIGIO would end the test, whereas SIGURG is ignored.
        assert_eq!(wire.control(F_SETSIG, libc::SIGURG), 0);
        wait_for("nobody has the file open", HANG, || {
            wire.control(libc::F_SETLEASE, libc::F_WRLCK) == 0
        });
        wire
    }

    fn control(&self, command: libc::c_int, argument: libc::c_int) -> libc::c_int {
        // SAFETY: the descriptor is open, and these commands take an integer.
        unsafe { libc::fcntl(self.0.as_raw_fd(), command, argument) }
    }

    fn is_tripped(&self) -> bool {
        self.control(libc::F_GETLEASE, 0) != libc::F_WRLCK
    }
}

fn url(route: &str, path: &Path) -> String {
    let names = path
        .iter()
        .map(|name| percent_encode(name.as_bytes(), NON_ALPHANUMERIC).to_string());
    format!("/{route}/{}", Vec::from_iter(names).join("/"))
}

/// Finds the directory that a response names, in which bytes that are not UTF-8 are replaced.
fn path_in(tree: &Tree, item: &Value) -> PathBuf {
    let text = item["path"].as_str().expect("a path").trim_start_matches('/');
    let found = tree.keys().find(|path| path.to_string_lossy() == text);
    found
        .unwrap_or_else(|| panic!("{item} names no directory"))
        .clone()
}

/// The run of one seed.
struct Judge<'a> {
    cluster: &'a Cluster<'a>,
    mount: &'a Path,
    /// Holds the backup disk, the job's state, the local targets and the output of commands.
    home: PathBuf,
    /// The directory that the job backs up.
    top: PathBuf,
    keep: u64,
    random: Random,
    nights: Vec<Night>,
    history: Vec<String>,
    /// Whether commands run without the capability to change owners.
    refuses_owners: bool,
}

impl Judge<'_> {
    fn start(&mut self, arguments: &[impl AsRef<str>], input: Option<&Path>) -> Running {
        let arguments = Vec::from_iter(arguments.iter().map(AsRef::as_ref));
        let output = self.home.join(format!("output-{}", self.history.len()));
        self.history.push(format!("quorumfs backup {arguments:?}"));
        let mut command = Command::new("setpriv");
        command
            .args(self.refuses_owners.then_some("--bounding-set=-chown"))
            .arg(binary("quorumfs"))
            .arg("backup")
            .args(arguments)
            .current_dir(&self.home)
            .env("QUORUMFS_NODE", self.cluster.http(1).address())
            .env("QUORUMFS_BACKUP_STATE", self.home.join("state"))
            .stdin(File::open(input.unwrap_or(Path::new("/dev/null"))).expect("open"))
            .stdout(File::create(&output).expect("create"))
            .stderr(File::create(output.with_extension("errors")).expect("create"));
        let child = spawn(command).expect("start quorumfs");
        Running { child, output }
    }

    fn finish(&mut self, mut running: Running) -> Ended {
        assert!(running.wait(HANG, || false), "a command hangs");
        let read = |path: &Path| String::from_utf8_lossy(&fs::read(path).expect("read")).into_owned();
        let ended = Ended {
            code: running.child.wait().expect("wait").code(),
            summary: serde_json::from_str(&read(&running.output)).unwrap_or_default(),
            stderr: read(&running.output.with_extension("errors")),
        };
        let said = format!("  exit {:?}: {}\n{}", ended.code, ended.summary, ended.stderr);
        self.history.push(said.trim_end().into());
        ended
    }

    fn must(&mut self, arguments: &[&str], input: Option<&Path>) -> PathBuf {
        let running = self.start(arguments, input);
        let output = running.output.clone();
        assert_eq!(self.finish(running).code, Some(0), "{arguments:?}");
        output
    }

    fn list(&self, route: &str, field: Option<&str>) -> Vec<Value> {
        let reply: Value = self.cluster.http(1).get(route).expect(&[200]).json();
        let items = field.map_or(&reply, |field| &reply[field]);
        items.as_array().expect("a list").clone()
    }

    fn snapshots(&self) -> impl Iterator<Item = String> {
        let all = self.list("/snapshots", Some("snapshots")).into_iter();
        all.map(|one| one["name"].as_str().expect("a name").into())
    }

    fn tokens(&self) -> Vec<Value> {
        let mut all = self.list("/tokens", None);
        all.retain(|token| {
            token["name"]
                .as_str()
                .is_some_and(|name| name.starts_with("client-"))
        });
        all
    }

    fn root(&self, is_local: bool) -> PathBuf {
        if is_local {
            self.home.join("local")
        } else {
            self.mount.into()
        }
    }

    fn state(&self, is_local: bool) -> State {
        let tree = scan(&self.root(is_local));
        if is_local {
            return State {
                tree,
                ..State::default()
            };
        }
        let quota = |item: &Value| {
            let limit = |name: &str| item[name].as_u64().unwrap_or(u64::MAX);
            (path_in(&tree, item), (limit("bytes"), limit("inodes")))
        };
        let buckets = self.list("/status", Some("public_buckets"));
        let served = buckets.iter().filter(|bucket| bucket["served"] == true);
        let text = |item: &Value, field: &str| {
            item[field]
                .as_str()
                .expect("a text")
                .trim_matches('/')
                .to_string()
        };
        let tokens = self.tokens().into_iter();
        let tokens = tokens.map(|token| {
            (
                text(&token, "name"),
                (text(&token, "directory"), token["missing"] == false),
            )
        });
        State {
            public: served.map(|bucket| path_in(&tree, bucket)).collect(),
            tokens: tokens
                .map(|(name, (path, exists))| {
                    (
                        name,
                        (
                            if exists {
                                path_in(&tree, &json!({"path": path}))
                            } else {
                                path.into()
                            },
                            exists,
                        ),
                    )
                })
                .collect(),
            snapshot_settings: self.cluster.http(1).get("/snapshot-settings").json(),
            exclusions: self
                .list("/snapshot-exclusions", Some("exclusions"))
                .iter()
                .map(|item| path_in(&tree, item))
                .collect(),
            quotas: self
                .list("/quotas/", None)
                .iter()
                .filter(|item| item["has_quota"] == true)
                .map(quota)
                .collect(),
            snapshots: self.snapshots().collect(),
            tree,
        }
    }

    fn edit(&mut self, is_local: bool, changes: u64, only_adds: bool) {
        let root = self.root(is_local);
        let mut editor = Editor {
            random: &mut self.random,
            root: &root,
            top: if is_local { Path::new("") } else { &self.top },
        };
        let place = if is_local { "local" } else { "cluster" };
        self.history
            .extend((0..changes).map(|_| format!("{place}: {}", editor.change(only_adds))));
    }

    fn change_setting(&mut self) {
        let state = self.state(false);
        let directories = state
            .tree
            .iter()
            .filter(|(path, entry)| entry.is_directory() && path.parent().is_some());
        let Some((path, _)) = pick(&mut self.random, directories) else {
            return;
        };
        let (bytes, inodes) = usage(&state.tree, path);
        let at = |route: &str| url(route, path);
        let (method, url, body) = match self.random.below(9) {
            0..=3 if state.exclusions.contains(path) => ("DELETE", at("snapshot-exclusions"), None),
            0..=3 if state.quotas.contains_key(path) => ("DELETE", at("quota"), None),
            0..=6 if state.public.contains(path) => ("DELETE", at("public-buckets"), None),
            0 | 1 if *path != self.top => ("PUT", at("snapshot-exclusions"), None),
            2 => ("PUT", at("quota"), Some(json!({"inodes": inodes}))),
            4 | 5 => ("PUT", at("public-buckets"), None),
            6 | 7 if path.to_str().is_some() => {
                let name = format!("client-{}.", self.history.len());
                let token = json!({"name": name, "scope": "write", "mount": true, "directory": path});
                ("POST", "/tokens".into(), Some(token))
            }
            8 => (
                "PUT",
                "/snapshot-settings".into(),
                Some(json!({"cap_percent": 1 + self.random.below(99)})),
            ),
            _ => ("PUT", at("quota"), Some(json!({"bytes": bytes}))),
        };
        let body = body.map_or(String::new(), |body| body.to_string());
        let http = self.cluster.http(1);
        let status = http.ask(method, &url, &body).status;
        self.history.push(format!("{method} {url} {body}: {status}"));
        wait_for("the setting is in force", HANG, || {
            let exclusions: Value = http.get("/snapshot-exclusions").json();
            let quotas = self.list("/quotas/", None);
            exclusions["in_progress"] != true
                && self
                    .tokens()
                    .iter()
                    .all(|token| token["ready"] == true || token["missing"] == true)
                && quotas.iter().all(|quota| quota["counting"] != true)
        });
    }

    fn day(&mut self) {
        for _ in 0..self.random.below(3) {
            self.change_setting();
        }
        let changes = 1 + self.random.below(5);
        self.edit(false, changes, false);
    }

    /// Empties the directory `path` of the cluster.
    fn wipe(&self, path: &Path) {
        for found in join(self.mount, path).read_dir().expect("list") {
            model::remove(&found.expect("list").path()).expect("remove");
        }
    }

    fn finish_night(&mut self, running: Running) -> Checked<PathBuf> {
        let ended = self.finish(running);
        self.nights.retain(|night| night.path.exists());
        let path = ended.summary["generation"]["path"]
            .as_str()
            .filter(|_| ended.code == Some(0));
        path.map(PathBuf::from).ok_or((Rule::Night, ended.stderr))
    }

    /// Makes as many generations as the job keeps, while `request` is unfinished or has ended.
    fn nights_beside(&mut self, request: &Request, is_unfinished: bool) -> Checked {
        let notices = self.cluster.http(1).get("/status").json::<Value>()["health"]["notices"].to_string();
        require!(
            !is_unfinished || notices.contains("--abandon"),
            Unfinished,
            "the status has only {notices}"
        );
        (0..self.keep).try_for_each(|_| self.night(is_unfinished.then(|| request.to.clone())))
    }

    fn night(&mut self, half_restored: Option<PathBuf>) -> Checked {
        let state = self.state(false);
        let running = self.start(&["run", JOB, "--json"], None);
        let path = self.finish_night(running)?;
        let mut tree = moved(&state.tree, &self.top, Path::new(""));
        let exclusions = state
            .exclusions
            .iter()
            .filter_map(|path| path.strip_prefix(&self.top).ok());
        let exclusions = Vec::from_iter(exclusions.map(Path::to_path_buf));
        // Below an exclusion, the truth is the earlier copy that the run has carried forward.
        let is_carried = |path: &Path| exclusions.iter().any(|top| path != top && path.starts_with(top));
        if !exclusions.is_empty() {
            tree.retain(|path, _| !is_carried(path));
            tree.extend(
                scan(&path.join("files"))
                    .into_iter()
                    .filter(|(path, _)| is_carried(path)),
            );
        }
        self.nights.push(Night {
            path,
            tree,
            exclusions,
            cluster: state,
            half_restored,
        });
        Ok(())
    }

    fn any_request(&mut self, is_local: bool, event: Event, live: &Tree) -> Request {
        let random = &mut self.random;
        let night = pick(random, &self.nights).expect("a generation");
        let name = night.path.file_name().expect("a name").to_string_lossy();
        let mut arguments = vec![
            "restore".into(),
            pick(random, [JOB, "disk"]).expect("two").to_string(),
        ];
        let parts = night.tree.keys().filter(|path| path.to_str().is_some());
        let only = pick(random, parts)
            .filter(|_| one_in(random, 2))
            .cloned()
            .unwrap_or_default();
        let original = join(&self.top, &only);
        let elsewhere = ["copy", "new/deep/copy", "top/aa", "top/bb/cc"].map(PathBuf::from);
        // A target that the user names follows symbolic links, and a file goes into it if it is a directory.
        let is_plain = |to: &PathBuf| {
            let has_link = to.ancestors().any(|step| {
                live.get(step)
                    .is_some_and(|found| matches!(found.data, Data::Symlink(_)))
            });
            !has_link
                && (night.tree[&only].is_directory()
                    || !live.get(to).is_some_and(|found| found.is_directory()))
        };
        let named = pick(random, elsewhere.into_iter().filter(is_plain))
            .unwrap_or_else(|| format!("fresh-{}", self.history.len()).into());
        let is_in_place = !is_local && !one_in(random, 4);
        let to = if is_in_place { original.clone() } else { named };
        if is_local {
            arguments.push(format!("local/{}", to.display()));
        } else if !is_in_place {
            arguments.push(format!("--to={}", to.display()));
        }
        let avoids = |night: &&Night| {
            night
                .half_restored
                .as_ref()
                .is_some_and(|path| original.starts_with(path))
        };
        let default = self
            .nights
            .iter()
            .rfind(|night| !avoids(night))
            .or(self.nights.last());
        let is_default = default.is_some_and(|default| default.path == night.path);
        // A rival would continue the generation of the first restore.
        if !is_default || event == Event::Rival || one_in(random, 4) {
            arguments.push(format!("--generation={name}"));
        }
        if only.parent().is_some() {
            arguments.push(format!("--only={}", only.display()));
        }
        let overwrite = !one_in(random, 3);
        let delete = overwrite && !is_local && one_in(random, 2);
        let is_half_restored = night
            .half_restored
            .as_ref()
            .is_some_and(|path| original.starts_with(path) || path.starts_with(&original));
        // The model does not know what such a generation has.
        let dry_run = one_in(random, 8) || is_half_restored;
        let flags = [
            ("--overwrite", overwrite),
            ("--delete", delete),
            ("--dry-run", dry_run),
            ("--json", true),
        ];
        arguments.extend(flags.iter().filter(|flag| flag.1).map(|flag| flag.0.to_string()));

        // Elsewhere, an ancestor may follow the backup's directory at its path, or the one above the source.
        let mut ancestors = moved(&night.tree, Path::new(""), &self.top);
        ancestors.retain(|path, entry| entry.is_directory() && to.starts_with(path) && *path != to);
        for (step, source) in to.ancestors().zip(only.ancestors()).skip(1) {
            ancestors
                .entry(step.into())
                .or_insert_with(|| night.tree[source].clone());
        }
        let omitted = night.exclusions.iter().filter_map(|top| {
            let below = if only.starts_with(top) {
                Path::new("")
            } else {
                top.strip_prefix(&only).ok()?
            };
            Some(join(&to, below))
        });
        Request {
            arguments,
            source: join(&night.path.join("files"), &only),
            is_local,
            selected: moved(&night.tree, &only, &to),
            ancestors,
            is_in_place: to == original && !is_local,
            omitted: omitted.collect(),
            then: night.cluster.clone(),
            original,
            is_half_restored,
            to,
            overwrite,
            delete,
            dry_run,
        }
    }

    /// Returns a file in the generation that the restore will have to read.
    fn any_source(&mut self, request: &Request, live: &Tree) -> Option<PathBuf> {
        let needed = request.selected.iter().filter(|(path, wanted)| {
            wanted.data.tag().is_some()
                && live
                    .get(*path)
                    .is_none_or(|found| request.overwrite && found.data != wanted.data)
        });
        let (path, _) = pick(&mut self.random, needed)?;
        Some(join(
            &request.source,
            path.strip_prefix(&request.to).expect("it is selected"),
        ))
    }

    /// Starts a restore, and stops it when it opens `source`. Without one, the restore just runs. Also
    /// returns whether it was stopped half-way.
    fn start_paused(&mut self, request: &Request, source: Option<&Path>) -> (Running, bool) {
        let wire = source.map(Tripwire::new);
        let mut running = self.start(&request.arguments, None);
        let Some(wire) = wire else {
            return (running, false);
        };
        assert!(running.wait(HANG, || wire.is_tripped()), "a restore hangs");
        running.signal(Signal::SIGSTOP);
        self.history
            .push(format!("  paused at {source:?}: {}", wire.is_tripped()));
        (running, wire.is_tripped())
    }

    /// Opens a file of the target for writing or locks it, preferably one that the restore will change.
    fn use_file(&mut self, request: &Request, live: &Tree) -> Option<(PathBuf, File)> {
        let files = live
            .iter()
            .filter(|(path, found)| matches!(found.data, Data::File(_)) && path.starts_with(&request.to));
        let differing = files.clone().filter(|(path, found)| {
            request
                .selected
                .get(*path)
                .is_none_or(|wanted| wanted.data != found.data)
        });
        let (path, _) = pick(&mut self.random, files.chain(differing.clone()).chain(differing))?;
        let writes = one_in(&mut self.random, 2);
        let place = self.root(request.is_local).join(path);
        let file = File::options()
            .read(true)
            .write(writes)
            .open(place)
            .expect("open");
        if !writes {
            file.lock_shared().expect("lock");
        }
        self.history
            .push(format!("  {path:?} is in use; for writing: {writes}"));
        Some((path.clone(), file))
    }

    /// Runs a restore while the file `source` is corrupt or missing.
    fn restore_from_bad_disk(&mut self, request: &Request, source: &Path, event: Event) -> Ended {
        let aside = self.home.join("aside");
        let bytes = fs::read(source).expect("read");
        let last = bytes.len() - 1;
        let set_bad = |is_bad: bool| {
            let done = if event == Event::SourceRots {
                keeping_time(source, || {
                    model::write_at(source, &[bytes[last] ^ u8::from(is_bad)], last as u64)
                })
            } else {
                let (from, to) = if is_bad {
                    (source, &*aside)
                } else {
                    (&*aside, source)
                };
                keeping_time(source.parent().expect("a parent"), || fs::rename(from, to))
            };
            done.expect("change the generation");
        };
        self.history.push(format!("  the bad file is {source:?}"));
        set_bad(true);
        let running = self.start(&request.arguments, None);
        let ended = self.finish(running);
        set_bad(false);
        ended
    }

    /// Runs a restore with `event`, and returns how it and its rival ended.
    fn disturb(
        &mut self,
        request: &Request,
        event: Event,
        live: &Tree,
    ) -> Checked<(Ended, Option<(Request, Ended)>)> {
        let is_disturbed = !matches!(event, Event::Nothing | Event::FileInUse) && !request.is_half_restored;
        let source = self.any_source(request, live).filter(|_| is_disturbed);
        if let (Event::SourceRots | Event::SourceIsLost, Some(source)) = (event, &source) {
            return Ok((self.restore_from_bad_disk(request, source, event), None));
        }
        let (mut running, is_paused) = self.start_paused(request, source.as_deref());
        let is_recorded = is_paused && !request.is_local && !request.dry_run;
        let disk = self.home.join("disk");
        let away = self.home.join("away");
        let mut rival = None;
        match event {
            Event::Kill | Event::KillAndNights => running.signal(Signal::SIGKILL),
            Event::DiskVanishes => fs::rename(&disk, &away).expect("rename"),
            Event::Nights => {
                assert!(is_paused || running.wait(HANG, || false), "a restore hangs");
                if !is_paused {
                    self.abandon();
                }
                self.nights_beside(request, is_recorded)
                    .inspect_err(|_| running.signal(Signal::SIGKILL))?;
            }
            Event::Rival => {
                // A file would go into a directory that the first restore has created at its target.
                let mut either = live.clone();
                either.extend(
                    request
                        .selected
                        .clone()
                        .into_iter()
                        .filter(|(_, entry)| entry.is_directory()),
                );
                either.extend(
                    live.clone()
                        .into_iter()
                        .filter(|(_, entry)| matches!(entry.data, Data::Symlink(_))),
                );
                let other = self.any_request(request.is_local, event, &either);
                let mut second = self.start(&other.arguments, None);
                if one_in(&mut self.random, 2) {
                    second.wait(PAUSE_MAX, || false);
                }
                rival = Some((other, second));
            }
            Event::Nothing | Event::FileInUse | Event::SourceRots | Event::SourceIsLost => {}
        }
        running.signal(Signal::SIGCONT);
        let ended = self.finish(running);
        let rival = rival.map(|(other, second)| (other, self.finish(second)));
        if event == Event::DiskVanishes {
            fs::rename(&away, &disk).expect("rename");
        }
        if matches!(event, Event::Kill | Event::KillAndNights) {
            self.wait_for_mounts();
        }
        if event == Event::KillAndNights && is_recorded {
            self.nights_beside(request, true)?;
        }
        Ok((ended, rival))
    }

    /// Gives up the unfinished restores, and returns whether there were any.
    fn abandon(&mut self) -> bool {
        let notices = self.cluster.http(1).get("/status").json::<Value>()["health"]["notices"].to_string();
        let is_reported = notices.contains("--abandon");
        if is_reported {
            self.must(&["restore", "--abandon"], None);
        }
        let _ = fs::remove_dir_all(self.home.join("state/.local-restores"));
        is_reported
    }

    /// Checks that the cluster reports a restore that has failed to write an entry, and none that has
    /// succeeded.
    fn check_record(&mut self, request: &Request, ended: &Ended) -> Checked {
        let is_reported = self.abandon();
        let has_failed =
            ended.summary["entries"]["failed"].as_u64() > Some(0) && !request.is_local && !request.dry_run;
        let has_left_nothing = ended.code == Some(0) || ended.stderr.contains("nothing was");
        require!(
            if is_reported {
                !has_left_nothing
            } else {
                !has_failed
            },
            Unfinished,
            "the status reports it: {is_reported}"
        );
        Ok(())
    }

    /// Restores the newest generation to a new disk, which refuses owners or is full at first.
    fn restore_to_poor_disk(&mut self) -> Checked {
        let Some(night) = self.nights.iter().rfind(|night| night.half_restored.is_none()) else {
            return Ok(());
        };
        let wanted = night.tree.clone();
        let generation = format!(
            "--generation={}",
            night.path.file_name().expect("a name").display()
        );
        let disk = self.home.join("poor");
        fs::create_dir(&disk).expect("mkdir");
        let limits = format!(
            "size={}k,nr_inodes={}",
            4 << self.random.below(8),
            3 + self.random.below(12)
        );
        self.history.push(format!("the disk has {limits}"));
        shell(&format!("mount -t tmpfs -o {limits} none '{}'", disk.display()));
        self.refuses_owners = one_in(&mut self.random, 2);
        let checked = [false, true].into_iter().try_for_each(|has_space| {
            if has_space {
                shell(&format!(
                    "mount -o remount,size=64m,nr_inodes=9999 '{}'",
                    disk.display()
                ));
            }
            let running = self.start(&["restore", JOB, "poor/copy", &generation, "--json"], None);
            let ended = self.finish(running);
            let found = moved(&scan(&disk), Path::new("copy"), Path::new(""));
            for (path, entry) in &found {
                let saved = wanted.get(path).filter(|saved| saved.data == entry.data);
                let is_right = saved.is_some_and(|saved| {
                    entry.is_directory() || entry.mode & 0o6000 == 0 || entry.owner == saved.owner
                });
                require!(
                    is_right,
                    PoorDisk,
                    "{path:?} is {entry:?}, and in the backup {saved:?}"
                );
            }
            let is_complete = found.len() == wanted.len();
            require!(
                if ended.code == Some(0) {
                    is_complete
                } else {
                    !has_space
                },
                PoorDisk,
                "it ended with {:?}, and is complete: {is_complete}",
                ended.code
            );
            require!(
                ended.stderr.matches("cannot store").count() <= 1,
                PoorDisk,
                "it warns more than once"
            );
            Ok(())
        });
        self.refuses_owners = false;
        shell(&format!("umount '{}'", disk.display()));
        checked
    }

    fn wait_for_mounts(&self) {
        wait_for("the mount of a killed restore has ended", HANG, || {
            processes_under(&self.home).is_empty()
        });
    }

    fn check(&mut self, change: &Change<'_>, more: impl FnOnce() -> Checked) -> Checked {
        let is_saved = |path: &Path, data: &Data| {
            change.after.snapshots.iter().rev().any(|name| {
                let place = self.mount.join(".snapshots").join(name).join(path);
                model::read_entry(&place).is_ok_and(|saved| saved.data == *data)
            })
        };
        change
            .is_harmless(&is_saved)
            .and_then(|()| more())
            .inspect_err(|_| {
                let trees = [
                    ("selected", &change.requests[0].selected),
                    ("before", &change.before.tree),
                    ("after", &change.after.tree),
                ];
                for (name, tree) in trees {
                    self.history.extend(
                        tree.iter()
                            .map(|(path, entry)| format!("{name}: {path:?} {entry:?}")),
                    );
                }
                for state in [change.before, change.after] {
                    self.history.push(format!(
                        "excluded {:?}, quotas {:?}, public {:?}, tokens {:?}",
                        state.exclusions, state.quotas, state.public, state.tokens
                    ));
                }
            })
    }

    fn restore(&mut self) -> Checked {
        let is_local = one_in(&mut self.random, 5);
        if is_local {
            self.edit(true, 3, false);
        }
        let before = self.state(is_local);
        let event = match self.random.below(18) {
            0 | 1 => Event::Nights,
            2 | 3 => Event::Rival,
            4 | 5 => Event::Kill,
            6 => Event::DiskVanishes,
            7 => Event::SourceRots,
            8 => Event::SourceIsLost,
            9 | 10 => Event::KillAndNights,
            11 | 12 => Event::FileInUse,
            _ => Event::Nothing,
        };
        let request = self.any_request(is_local, event, &before.tree);
        self.history.push(format!("during the next restore: {event:?}"));
        let held = (event == Event::FileInUse)
            .then(|| self.use_file(&request, &before.tree))
            .flatten();
        let (ended, rival) = self.disturb(&request, event, &before.tree)?;
        let held = held.map(|(path, _file)| path);
        let after = self.state(is_local);
        let other = rival.as_ref().map(|(other, _)| other);
        let change = Change {
            before: &before,
            after: &after,
            requests: &Vec::from_iter([&request].into_iter().chain(other)),
        };
        self.check(&change, || {
            change.is_honest(&request, &ended, other)?;
            let is_refused = held.map_or(Ok(false), |held| change.spares(&held, &request, &ended))?;
            match &rival {
                Some((other, ended)) => change.is_honest(other, ended, Some(&request)),
                None if matches!(event, Event::Nothing | Event::FileInUse) && !is_refused => {
                    change.is_complete(&request, &ended, &before)
                }
                None => Ok(()),
            }
        })?;
        if matches!(event, Event::Rival | Event::Nights) {
            self.abandon();
            return Ok(());
        }
        if !matches!(event, Event::Kill | Event::KillAndNights | Event::DiskVanishes) {
            return self.check_record(&request, &ended);
        }
        let running = self.start(&request.arguments, None);
        let ended = self.finish(running);
        let change = Change {
            after: &self.state(is_local),
            ..change
        };
        self.check(&change, || {
            change.is_honest(&request, &ended, None)?;
            change.is_complete(&request, &ended, &after)
        })?;
        if ended.summary.is_null() {
            // The killed attempt may have been recorded before it could be refused too.
            self.abandon();
        }
        self.check_record(&request, &ended)
    }

    fn run(&mut self) -> Checked {
        fs::create_dir_all(self.root(true)).expect("mkdir");
        fs::create_dir_all(join(self.mount, &self.top)).expect("mkdir");
        let directory = format!("--directory=/{}", self.top.display());
        let invitation = self.must(&["add", JOB, &directory], None);
        let keep = format!("--keep={}", self.keep);
        self.must(&["init", "disk", "--no-timer", &keep], Some(&invitation));
        self.edit(false, 10, true);
        for _ in 0..self.random.below(3) {
            self.change_setting();
        }
        for _ in 0..3 {
            if self.nights.is_empty() || one_in(&mut self.random, 2) {
                self.night(None)?;
            }
            if one_in(&mut self.random, 8) {
                self.history.push("cluster: remove everything".into());
                self.wipe(&self.top);
            } else {
                self.day();
            }
            self.restore()?;
        }
        if one_in(&mut self.random, 3) {
            self.restore_to_poor_disk()?;
        }
        Ok(())
    }

    /// Leaves the cluster as it was when new.
    fn clean_up(&mut self) {
        self.wait_for_mounts();
        self.abandon();
        let http = self.cluster.http(1);
        for token in self.tokens() {
            http.delete(&format!("/tokens/{}", token["id"].as_str().expect("an ID")))
                .expect(&[200, 204]);
        }
        for bucket in self.list("/status", Some("public_buckets")) {
            let path = Path::new(bucket["path"].as_str().expect("a path"));
            http.delete(&url("public-buckets", path)).expect(&[204]);
        }
        http.delete(&format!("/backups/{JOB}")).expect(&[200, 204]);
        self.wipe(Path::new(""));
        for name in posix::list_xattrs(self.mount).expect("list") {
            posix::remove_xattr(self.mount, &name).expect("remove");
        }
        chown(self.mount, Some(0), Some(0)).expect("chown");
        fs::set_permissions(self.mount, Permissions::from_mode(0o755)).expect("chmod");
        for name in self.snapshots() {
            http.delete(&format!("/snapshots/{name}"))
                .expect(&[200, 204, 404]);
        }
        fs::remove_dir_all(&self.home).expect("remove");
    }
}

#[test]
fn random_restores_are_right_and_harmless() {
    let number = |name: &str, default: u64| {
        std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
    };
    let first = number("QUORUMFS_TEST_SEED", 0);
    let seeds =
        Vec::from_iter((0..number("QUORUMFS_TEST_RESTORES", 15)).map(|index| first.wrapping_add(index)));
    let mut violations = BTreeMap::<Rule, Vec<u64>>::new();
    for batch in seeds.chunks(SEEDS_PER_CLUSTER) {
        let sandbox = Sandbox::light("restores");
        let cluster = Cluster::builder(&sandbox).nodes(1).start();
        // An automatic snapshot could save by chance what a restore has failed to save.
        assert!(
            cluster
                .quorumfs(&[1], &["snapshot", "schedule", "--off"])
                .status
                .success()
        );
        let mount = cluster.mount();
        for &seed in batch {
            let mut random = Random::seeded(seed);
            let mut judge = Judge {
                cluster: &cluster,
                mount: mount.directory(),
                home: sandbox.make_directory(format!("seed-{seed}")),
                top: if one_in(&mut random, 3) { "" } else { "top" }.into(),
                keep: 1 + random.below(3),
                random,
                nights: Vec::new(),
                history: Vec::new(),
                refuses_owners: false,
            };
            let checked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| judge.run()));
            if !matches!(checked, Ok(Ok(()))) {
                eprintln!(
                    "--- QUORUMFS_TEST_SEED={seed} QUORUMFS_TEST_RESTORES=1\n{}",
                    judge.history.join("\n")
                );
            }
            if let Err((rule, text)) = checked.unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
                eprintln!("seed {seed} breaks {rule:?}: {text}");
                violations.entry(rule).or_default().push(seed);
            }
            judge.clean_up();
            sandbox.report_progress();
        }
        mount.unmount();
    }
    assert!(
        violations.is_empty(),
        "the seeds that break each rule: {violations:?}"
    );
}
