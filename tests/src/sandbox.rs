//! Isolates a test with a private directory, private ports and a share of the machine, and cleans up after
//! it.
//!
//! - Ports are allocated in blocks below the ephemeral range, each guarded by a lock file. Binding to port 0
//!   would yield ports that another test's outgoing connection could take a moment later.
//! - At most five light tests run on a machine at a time, across all test runners. A heavy test counts as
//!   two, and a test that measures pauses runs alone.
//! - A guard process kills, unmounts and removes everything under the directory when the sandbox is dropped
//!   or the test process is killed. It waits for end-of-file on a pipe that only the test process holds open.
//! - A watchdog kills the test's child processes if the test neither ends nor reports progress in time. A
//!   call that is blocked in a mount then fails, so the test fails and prints its logs.

use std::fs::File;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use nix::fcntl::{Flock, FlockArg};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::environment::target_directory;
use crate::process::{processes_under, read_log, spawn_surviving};
use crate::simulated::World;

/// First port of the first block; below 32768, where Linux' ephemeral ports begin.
const PORTS_FIRST: u16 = 20_000;
/// The number of ports in a block: enough for three clusters of seven nodes with two ports each.
const PORTS_PER_BLOCK: u16 = 48;
const PORT_BLOCKS: u16 = 250;
/// The number of shares into which the machine's capacity is divided. A test takes as many as it needs.
const SHARES: usize = 5;
const LIGHT_SHARES: usize = 1;
const HEAVY_SHARES: usize = 2;
/// The interval between attempts to take a share.
const SHARES_POLL: Duration = Duration::from_millis(50);
/// A light test that has not ended by then never will.
const LIGHT_LIMIT: Duration = Duration::from_secs(900);
const HEAVY_LIMIT: Duration = Duration::from_secs(1200);
/// The texts that mark a panic, before and after logging is set up.
const PANICS: [&str; 2] = ["panicked at", "a task panicked"];
/// Lines of each log that are printed when a test fails; the whole logs are kept.
const LOG_LINES_PRINTED: usize = 80;

/// Kills the sandbox's processes, unmounts (innermost first) and removes its directory, which is `$1`.
const GUARD: &str = r#"
trap '' INT TERM HUP
started() {
  start=0
  read -r stat 2>/dev/null <"/proc/$1/stat" || return
  set -- ${stat##*) }
  shift 19 && start=$1
}
started $$
born=$start
cat >/dev/null
# The arguments of a process with a thread that hangs (in a debugger, in someone's broken mount) cannot be read: the
# reader hangs as well. So only those are looked at that are younger than this guard, as all that it must end are.
for folder in /proc/[0-9]*; do
  process=${folder#/proc/}
  started "$process"
  [ "$start" -ge "$born" ] && [ "$process" != $$ ] || continue
  if grep -qF -f "$1/.guard" "$folder/cmdline" 2>/dev/null; then kill -9 "$process" 2>/dev/null; fi
done
for attempt in 1 2 3 4 5; do
  awk -v folder="$1/" 'index($5, folder) == 1 { print $5 }' /proc/self/mountinfo | sort -r |
    while read -r place; do umount -l "$place" 2>/dev/null; done
  rm -rf --one-file-system "$1" 2>/dev/null && break
  # `quorumfs join` leaves its mount points immutable.
  find "$1" -xdev -type d -exec chattr -i {} + 2>/dev/null
  sleep 0.3
done
"#;

/// The private resources of one test. Declare it first, so that it outlives everything that runs in it. A
/// test must have only one: each holds a share of the machine, so waiting for a second could deadlock.
#[derive(Debug)]
pub struct Sandbox {
    name: String,
    folder: PathBuf,
    ports_next: AtomicU16,
    ports_end: u16,
    place: Place,
}

/// Where the processes of a test run.
#[derive(Debug)]
enum Place {
    Real {
        watchdog: mpsc::Sender<()>,
        guard: Child,
        _ports: Flock<File>,
        _share: Vec<Flock<File>>,
    },
    /// Empty when the test's thread has left it.
    Simulated(Option<Box<dyn World>>),
}

impl Sandbox {
    /// For a test that shares the machine with four others.
    pub fn light(name: &str) -> Sandbox {
        Sandbox::new(name, LIGHT_SHARES, LIGHT_LIMIT)
    }

    /// For a test that loads the machine, or takes long: at most three light ones run beside it.
    pub fn heavy(name: &str) -> Sandbox {
        Sandbox::new(name, HEAVY_SHARES, HEAVY_LIMIT)
    }

    /// For a test that measures times: it runs alone.
    pub fn alone(name: &str) -> Sandbox {
        Sandbox::new(name, SHARES, HEAVY_LIMIT)
    }

    fn new(name: &str, shares: usize, limit: Duration) -> Sandbox {
        let share = take_shares(shares);
        let (ports, first) = take_ports();
        let base = std::env::var_os("QUORUMFS_TEST_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
        let folder = tempfile::Builder::new()
            .prefix(&format!("quorumfs-test-{name}-"))
            .tempdir_in(base)
            .expect("make a folder for the test")
            .keep();
        // Other users, such as those of pjdfstest, must be able to traverse the directory to reach the mount.
        std::fs::set_permissions(&folder, std::fs::Permissions::from_mode(0o755)).expect("chmod");
        std::fs::create_dir(folder.join("logs")).expect("make the folder for logs");
        std::fs::write(folder.join(".guard"), format!("{}/\n", folder.display()))
            .expect("write the guard's pattern");
        // SAFETY: each test has a process of its own, whose other threads do not read the environment now.
        // `status` and `doctor` would otherwise name the saved queues of other tests.
        unsafe { std::env::set_var("QUORUMFS_QUEUES", folder.join("queues")) };
        let mut guard = Command::new("sh");
        guard
            .args(["-c", GUARD, "quorumfs-test-guard"])
            .arg(&folder)
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0);
        let guard = spawn_surviving(guard).expect("start the guard");
        let watchdog = watch(name, &folder, limit);
        Sandbox {
            name: name.to_string(),
            folder,
            ports_next: AtomicU16::new(first),
            ports_end: first + PORTS_PER_BLOCK,
            place: Place::Real {
                watchdog,
                guard,
                _ports: ports,
                _share: share,
            },
        }
    }

    /// For a test whose thread runs in `world`: nothing that it makes is real.
    pub fn simulated(name: &str, world: Box<dyn World>) -> Sandbox {
        crate::stopwatch::trust_the_clock();
        let sandbox = Sandbox {
            name: name.to_string(),
            folder: PathBuf::from("/sandbox"),
            ports_next: AtomicU16::new(PORTS_FIRST),
            // A simulated network is not shared with other tests.
            ports_end: u16::MAX,
            place: Place::Simulated(Some(world)),
        };
        sandbox.make_directory("logs");
        sandbox
    }

    pub(crate) fn world(&self) -> Option<&dyn World> {
        match &self.place {
            Place::Simulated(world) => world.as_deref(),
            Place::Real { .. } => None,
        }
    }

    /// Returns the number of worker threads for this test's nodes, unless they keep their default.
    ///
    /// On a small machine the default is one, which hides races. A quarter of the tests therefore use four.
    /// The name decides, so that a failure can be repeated. Setting `TOKIO_WORKER_THREADS` overrides the
    /// choice.
    pub(crate) fn worker_threads(&self) -> Option<&'static str> {
        let is_chosen = self
            .name
            .bytes()
            .map(usize::from)
            .sum::<usize>()
            .is_multiple_of(4);
        (is_chosen && self.world().is_none() && std::env::var_os("TOKIO_WORKER_THREADS").is_none())
            .then_some("4")
    }

    /// Restarts the time limit. A test whose number of rounds is a setting calls this after each round.
    pub fn report_progress(&self) {
        if let Place::Real { watchdog, .. } = &self.place {
            watchdog.send(()).expect("the watchdog has not ended the test");
        }
    }

    /// The private directory.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// A path below it.
    pub fn path(&self, below: impl AsRef<Path>) -> PathBuf {
        self.folder.join(below)
    }

    /// Makes a directory below it.
    pub fn make_directory(&self, below: impl AsRef<Path>) -> PathBuf {
        let path = self.path(below);
        std::fs::create_dir_all(&path).expect("make a folder in the sandbox");
        path
    }

    /// Creates a directory on a separate filesystem of the given size.
    pub fn small_disk(&self, name: &str, mebibytes: u64) -> PathBuf {
        let folder = self.make_directory(name);
        let disk = folder.display();
        crate::shell(&format!("mount -t tmpfs -o size={mebibytes}m none '{disk}'"));
        folder.join("data")
    }

    /// Where the log of the process `name` goes.
    pub fn log_path(&self, name: &str) -> PathBuf {
        self.folder.join("logs").join(format!("{name}.log"))
    }

    /// A port of our block that nobody listens on. Each is handed out once.
    pub fn port(&self) -> u16 {
        loop {
            let port = self.ports_next.fetch_add(1, Ordering::Relaxed);
            assert!(
                port < self.ports_end,
                "a test uses at most {PORTS_PER_BLOCK} ports"
            );
            if TcpListener::bind(("127.0.0.1", port)).is_ok() {
                return port;
            }
        }
    }

    /// `127.0.0.1:PORT` with a fresh port.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port())
    }

    fn logs(&self) -> Vec<(String, String)> {
        let mut logs: Vec<_> = std::fs::read_dir(self.folder.join("logs"))
            .into_iter()
            .flatten()
            .filter_map(Result::ok)
            .map(|entry| {
                (
                    entry.file_name().to_string_lossy().into_owned(),
                    read_log(&entry.path()),
                )
            })
            .collect();
        logs.sort();
        logs
    }

    fn report_failure(&self, logs: &[(String, String)]) {
        let kept = target_directory().join("test-logs").join(&self.name);
        let _ = std::fs::remove_dir_all(&kept);
        let _ = std::fs::create_dir_all(&kept);
        if let Some(count) = self.worker_threads() {
            eprintln!("===== the nodes of this test default to TOKIO_WORKER_THREADS={count}");
        }
        for (name, text) in logs {
            let _ = std::fs::write(kept.join(name), text);
            // Omit backtrace frames, which are available in the saved log.
            let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with("  ")).collect();
            eprintln!(
                "===== {name} (the last lines; whole: {})",
                kept.join(name).display()
            );
            let shown = &lines[lines.len().saturating_sub(LOG_LINES_PRINTED)..];
            shown.iter().for_each(|line| eprintln!("{line}"));
        }
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        let failed = std::thread::panicking();
        let logs = self.logs();
        let mut is_left = false;
        match &mut self.place {
            Place::Real { guard, .. } => {
                drop(guard.stdin.take());
                let _ = guard.wait();
                is_left = self.folder.exists();
            }
            Place::Simulated(world) => *world = None,
        }
        let panicked = logs
            .iter()
            .find(|(_, text)| PANICS.iter().any(|words| text.contains(words)));
        if failed || panicked.is_some() {
            self.report_failure(&logs);
        }
        if let (false, Some((log, _))) = (failed, panicked) {
            panic!("a process under test panicked: see {log} above");
        }
        assert!(
            failed || !is_left,
            "the test left {} behind",
            self.folder.display()
        );
    }
}

/// Kills the test's processes when the returned sender has been silent for `limit`, unless it is dropped.
fn watch(name: &str, folder: &Path, limit: Duration) -> mpsc::Sender<()> {
    let name = name.to_string();
    let folder = folder.to_path_buf();
    let (sender, progress) = mpsc::channel();
    std::thread::spawn(move || {
        loop {
            match progress.recv_timeout(limit) {
                Ok(()) => {}
                Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) => break,
            }
        }
        eprintln!("watchdog: {name} takes more than {limit:?}; its processes are killed now");
        for id in processes_under(&folder) {
            let _ = kill(Pid::from_raw(id), Signal::SIGKILL);
        }
    });
    sender
}

fn locks_directory() -> PathBuf {
    let folder = std::env::temp_dir().join("quorumfs-test-locks");
    std::fs::create_dir_all(&folder).expect("make the folder for locks");
    folder
}

fn try_lock(name: &str) -> Option<Flock<File>> {
    let path = locks_directory().join(name);
    let file = File::options()
        .create(true)
        .append(true)
        .open(path)
        .expect("open a lock file");
    Flock::lock(file, FlockArg::LockExclusiveNonblock).ok()
}

/// Waits until no other test on this machine holds the lock `name`. Call this before opening a sandbox, so
/// that waiting takes no share.
pub fn exclusive(name: &str) -> Flock<File> {
    loop {
        match try_lock(name) {
            Some(lock) => return lock,
            None => std::thread::sleep(SHARES_POLL),
        }
    }
}

/// Takes `count` shares. Tests acquire shares one test at a time, so that a test that needs many is not
/// starved.
fn take_shares(count: usize) -> Vec<Flock<File>> {
    let _turn = exclusive("turn");
    let mut free: Vec<usize> = (0..SHARES).collect();
    let mut taken = Vec::new();
    while taken.len() < count {
        let got = free
            .iter()
            .enumerate()
            .find_map(|(at, share)| Some((at, try_lock(&format!("share-{share}"))?)));
        match got {
            Some((at, share)) => {
                free.swap_remove(at);
                taken.push(share);
            }
            None => std::thread::sleep(SHARES_POLL),
        }
    }
    taken
}

fn take_ports() -> (Flock<File>, u16) {
    let start = std::process::id() as u16;
    (0..PORT_BLOCKS)
        .map(|n| (start.wrapping_add(n)) % PORT_BLOCKS)
        .find_map(|block| {
            Some((
                try_lock(&format!("ports-{block}"))?,
                PORTS_FIRST + block * PORTS_PER_BLOCK,
            ))
        })
        .expect("a free block of ports")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sandbox_leaves_nothing_not_even_a_process_or_a_mount() {
        let sandbox = Sandbox::light("sandbox");
        let folder = sandbox.folder().to_path_buf();
        let inner = sandbox.make_directory("tmpfs");
        crate::shell(&format!("mount -t tmpfs none '{}'", inner.display()));
        std::fs::write(inner.join("file"), "content").unwrap();
        std::fs::write(folder.join("endless"), "").unwrap();
        let mut sleeper = Command::new("tail");
        sleeper
            .arg("-f")
            .arg(folder.join("endless"))
            .stdout(Stdio::null());
        let mut sleeper = crate::process::spawn(sleeper).unwrap();
        assert_eq!(processes_under(&folder), [sleeper.id() as i32]);
        drop(sandbox);
        assert!(!folder.exists());
        assert!(!sleeper.wait().unwrap().success());
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
        assert!(!mounts.contains(folder.to_str().unwrap()));
    }

    #[test]
    fn two_holders_never_share_a_block_of_ports() {
        let ((_one, first), (_two, second)) = (take_ports(), take_ports());
        assert!(first.abs_diff(second) >= PORTS_PER_BLOCK);
        let end = PORTS_FIRST + PORT_BLOCKS * PORTS_PER_BLOCK;
        assert!(
            end <= 32_768,
            "the blocks end below the ephemeral ports, not at {end}"
        );
    }
}
