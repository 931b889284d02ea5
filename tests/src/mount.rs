//! A real FUSE mount, made by the real program.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use nix::mount::{MntFlags, umount2};
use nix::sys::signal::Signal;

use crate::Sandbox;
use crate::environment::{HANG, binary};
use crate::process::{ManagedProcess, read_log};

/// From the start of the program to a usable mount.
const READY_LIMIT: Duration = HANG;
/// Until a mount that was told to end has flushed and gone.
const UNMOUNT_LIMIT: Duration = Duration::from_secs(60);

/// How a mount is made.
#[derive(Clone, Debug, Default)]
pub struct MountOptions {
    /// The argument of `-o`.
    pub options: Option<String>,
    /// Otherwise it has `durability=close`, unless `options` say else: most tests judge what a call has made durable.
    pub has_default_durability: bool,
    /// `/below`: only that directory of the cluster.
    pub subdirectory: Option<String>,
    /// Where; a fresh folder unless given.
    pub directory: Option<PathBuf>,
    /// Environment variables of its process.
    pub variables: Vec<(String, String)>,
    /// The program, if it is not today's.
    pub program: Option<PathBuf>,
}

impl MountOptions {
    /// With this argument of `-o`.
    pub fn options(options: &str) -> MountOptions {
        MountOptions {
            options: Some(options.to_string()),
            ..MountOptions::default()
        }
    }

    /// As a user does who chooses nothing: with the durability of the cluster, which is `fsync` in a new one.
    pub fn by_default() -> MountOptions {
        MountOptions {
            has_default_durability: true,
            ..MountOptions::default()
        }
    }

    /// At this place.
    pub fn at(directory: &Path) -> MountOptions {
        MountOptions {
            directory: Some(directory.to_path_buf()),
            ..MountOptions::default()
        }
    }
}

/// A mounted cluster. Dropping it is kill -9 and a lazy unmount; see [`Mount::unmount`] for the proper end.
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
        let mut command = Command::new(options.program.unwrap_or_else(|| binary("quorumfs-mount")));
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
        if let Some(options) = &options.options {
            command.args(["-o", options]);
        }
        let log = sandbox.log_path(&format!("mount-{number}"));
        let mut process = ManagedProcess::start(&format!("mount {number}"), command, &log);
        let start = Instant::now();
        // A dead mount may be cleared after the first look, and then it is the bare directory that answers.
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

    /// Sends a signal to the mount program.
    pub fn signal(&self, signal: Signal) {
        self.process.signal(signal);
    }

    /// All that the mount program logged.
    pub fn log(&self) -> String {
        self.process.log()
    }

    /// SIGTERM: flushes, unmounts, ends. Panics unless all of that happens.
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

    /// kill -9. The dead mount stays in the table, as it would for a user.
    pub fn kill(&mut self) {
        self.process.kill();
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // First, because a program that hangs in the mount can keep a killed process from ending.
        unmount_lazily(&self.directory);
        self.process.kill();
    }
}

/// Whether a filesystem of ours is mounted right at `directory`.
pub fn is_mounted(directory: &Path) -> bool {
    let table = std::fs::read_to_string("/proc/self/mountinfo").expect("Linux has mountinfo");
    table.lines().any(|line| {
        let mut fields = line.split(' ');
        fields.nth(4).map(OsStr::new) == Some(directory.as_os_str()) && line.contains(" - fuse")
    })
}

/// Takes every mount away from `directory`, used or not. Calls in progress fail.
pub fn unmount_lazily(directory: &Path) {
    while is_mounted(directory) {
        if umount2(directory, MntFlags::MNT_FORCE | MntFlags::MNT_DETACH).is_err() {
            return;
        }
    }
}
