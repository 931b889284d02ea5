//! A real FUSE mount, served by the `quorumfs-mount` binary.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::Sandbox;
use crate::environment::{HANG, binary};
use crate::process::{ManagedProcess, read_log};

/// Maximum time from the start of the process until the mount is usable.
const READY_LIMIT: Duration = HANG;
/// Maximum time for a mount to flush and exit after it is told to stop.
const UNMOUNT_LIMIT: Duration = Duration::from_secs(60);

const NO_SYNC_LISTENER: &str = "nosync-listener";

/// How a mount is made.
#[derive(Clone, Debug, Default)]
pub struct MountOptions {
    /// The argument of `-o`.
    pub options: Option<String>,
    /// If false, the mount has `durability=close` unless `options` override it, because most tests check what
    /// a call has made durable.
    pub has_default_durability: bool,
    /// The subdirectory of the cluster to mount, such as `/below`.
    pub subdirectory: Option<String>,
    /// The mount point; a new directory by default.
    pub directory: Option<PathBuf>,
    /// Environment variables of its process.
    pub variables: Vec<(String, String)>,
    /// The binary to run instead of the current build.
    pub program: Option<PathBuf>,
    /// If false, the mount has `nosync-listener`, because sync(2) in one test would commit the mounts of all.
    pub listens_for_sync: bool,
}

impl MountOptions {
    /// With this argument of `-o`.
    pub fn options(options: &str) -> MountOptions {
        MountOptions {
            options: Some(options.to_string()),
            ..MountOptions::default()
        }
    }

    /// Uses the cluster's default durability, which is `fsync` in a new cluster.
    pub fn by_default() -> MountOptions {
        MountOptions {
            has_default_durability: true,
            ..MountOptions::default()
        }
    }

    /// Mounts at `directory`.
    pub fn at(directory: &Path) -> MountOptions {
        MountOptions {
            directory: Some(directory.to_path_buf()),
            ..MountOptions::default()
        }
    }
}

/// A mounted cluster. Dropping it kills the process and unmounts lazily; [`Mount::unmount`] shuts it down
/// cleanly.
#[derive(Debug)]
pub struct Mount {
    directory: PathBuf,
    process: ManagedProcess,
}

impl Mount {
    /// Mounts and waits until it can be used.
    #[track_caller]
    pub fn start(sandbox: &Sandbox, members: &str, options: MountOptions) -> Mount {
        static COUNT: AtomicUsize = AtomicUsize::new(1);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let directory = options
            .directory
            .unwrap_or_else(|| sandbox.make_directory(format!("mount-{number}")));
        let below = options
            .subdirectory
            .map(|path| format!(":{path}"))
            .unwrap_or_default();
        let program = options.program.unwrap_or_else(|| binary("quorumfs-mount"));
        let mut command = Command::new(&program);
        command
            .arg(format!("{members}{below}"))
            .arg(&directory)
            .arg("--foreground")
            .env("RUST_BACKTRACE", "1")
            .env("NO_COLOR", "1");
        command.envs(options.variables);
        if !options.has_default_durability {
            command.args(["-o", "durability=close"]);
        }
        if !options.listens_for_sync && knows_option(&program, NO_SYNC_LISTENER) {
            command.args(["-o", NO_SYNC_LISTENER]);
        }
        if let Some(options) = &options.options {
            command.args(["-o", options]);
        }
        let log = sandbox.log_path(&format!("mount-{number}"));
        let mut process = ManagedProcess::start(&format!("mount {number}"), command, &log);
        let start = Instant::now();
        // A dead mount may be removed after the first check, in which case `metadata` sees the underlying
        // directory.
        while !(is_mounted(&directory) && std::fs::metadata(&directory).is_ok() && is_mounted(&directory)) {
            if let Some(status) = process.ended() {
                panic!("the mount ended ({status}): {}", read_log(&log));
            }
            assert!(
                start.elapsed() < READY_LIMIT,
                "not mounted after {READY_LIMIT:?}: {}",
                read_log(&log)
            );
            std::thread::sleep(Duration::from_millis(10));
        }
        Mount { directory, process }
    }

    /// A path in the mount.
    pub fn path(&self, below: impl AsRef<Path>) -> PathBuf {
        self.directory.join(below)
    }

    /// The mount point.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The process id of the mount program.
    pub fn process_id(&self) -> i32 {
        self.process.id()
    }

    /// The process id of the mount's guard, unless that has been reaped or the mount program has exited.
    pub fn guard_id(&self) -> Option<i32> {
        self.child_id("quorumfs-guard")
    }

    /// Like [`Mount::guard_id`], for the sync listener.
    pub fn listener_id(&self) -> Option<i32> {
        self.child_id("quorumfs-sync")
    }

    fn child_id(&self, name: &str) -> Option<i32> {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.process_id())).ok()?;
        let lists =
            threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("children")).ok());
        let has_name = |id: &&str| {
            std::fs::read_to_string(format!("/proc/{id}/comm")).is_ok_and(|own| own.trim() == name)
        };
        String::from_iter(lists)
            .split_whitespace()
            .find(has_name)?
            .parse()
            .ok()
    }

    /// Sends a signal to the guard, if there is one.
    pub fn signal_guard(&self, signal: Signal) {
        if let Some(id) = self.guard_id() {
            // It may have ended since.
            let _ = kill(Pid::from_raw(id), signal);
        }
    }

    /// Sends a signal to the mount program.
    pub fn signal(&self, signal: Signal) {
        self.process.signal(signal);
    }

    /// The complete log of the mount process.
    pub fn log(&self) -> String {
        self.process.log()
    }

    /// Sends SIGTERM, and asserts that the process flushes, unmounts and exits.
    #[track_caller]
    pub fn unmount(mut self) {
        let open = std::fs::read_dir("/proc/self/fd").expect("Linux has /proc");
        let mut open = open.filter_map(|entry| entry.ok()?.path().read_link().ok());
        let kept = open.find(|path| path.starts_with(&self.directory));
        assert_eq!(
            kept, None,
            "close it first: the mount would wait half a minute for that"
        );
        self.process.signal(Signal::SIGTERM);
        let status = self.wait_ended(UNMOUNT_LIMIT);
        assert!(
            status.success(),
            "unmounting {}: {status}: {}",
            self.directory.display(),
            self.process.log()
        );
        assert!(
            !is_mounted(&self.directory),
            "{} is still mounted",
            self.directory.display()
        );
    }

    /// Waits until the program ends.
    #[track_caller]
    pub fn wait_ended(&mut self, limit: Duration) -> ExitStatus {
        let ended = self.process.wait(limit);
        ended.unwrap_or_else(|| {
            panic!(
                "{} still runs after {limit:?}: {}",
                self.directory.display(),
                self.process.log()
            )
        })
    }

    /// Sends SIGKILL. The dead mount stays in the mount table, as it would for a user.
    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Kills the guard and the mount program, as a power failure would.
    pub fn kill_with_guard(&mut self) {
        self.signal_guard(Signal::SIGKILL);
        self.kill();
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // Unmount first, because an application blocked in the mount can keep the killed process from
        // exiting.
        unmount_lazily(&self.directory);
        self.process.kill();
    }
}

/// Whether the help of `program` names `option`. Earlier releases reject options that they do not know.
fn knows_option(program: &Path, option: &str) -> bool {
    let help = Command::new(program).arg("--help").output();
    String::from_utf8_lossy(&help.expect("run the mount program").stdout).contains(option)
}

/// Whether `directory` is a QuorumFS mount point.
pub fn is_mounted(directory: &Path) -> bool {
    let table = quorumfs_runtime::mount_table::read().expect("Linux has mountinfo");
    table
        .iter()
        .any(|mount| mount.path == directory && mount.kind.starts_with("fuse"))
}

/// Removes every mount at `directory`, even if it is busy. Calls in progress fail.
pub fn unmount_lazily(directory: &Path) {
    while is_mounted(directory) {
        if umount2(directory, MntFlags::MNT_FORCE | MntFlags::MNT_DETACH).is_err() {
            return;
        }
    }
}
