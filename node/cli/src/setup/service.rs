//! Starts and stops this machine's node: through systemd, or else as a background process, as in a container.
//!
//! The node never runs as root.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, User, getgrouplist, setgid, setgroups, setsid, setuid};
use quorumfs_local::output::say_aside;
use quorumfs_local::settings::DEFAULT_FILE;
use quorumfs_local::system::{self, systemctl};
use quorumfs_runtime::Retry;
use rustix::thread::{self, CapabilitySet, CapabilitySets};

pub const UNIT: &str = "quorumfs-node.service";
/// These two files exist only without systemd.
const PID_FILE: &str = "/run/quorumfs-node.pid";
const LOG_FILE: &str = "/var/log/quorumfs-node.log";
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Makes `command` run as the unit does: as `user`, and with the right to listen on ports below 1024.
pub fn run_as(command: &mut Command, user: &User) -> std::io::Result<()> {
    let (uid, gid) = (user.uid, user.gid);
    let groups = getgrouplist(&std::ffi::CString::new(&*user.name)?, gid)?;
    let become_user = move || {
        let _ = thread::set_keep_capabilities(true);
        setgroups(&groups).and(setgid(gid)).and(setuid(uid))?;
        let only = CapabilitySet::NET_BIND_SERVICE;
        let sets = CapabilitySets {
            effective: only,
            permitted: only,
            inheritable: only,
        };
        // A container may lack the capability, and most nodes do not need it.
        let _ = thread::set_capabilities(None, sets)
            .and_then(|()| thread::configure_capability_in_ambient_set(only, true));
        Ok(())
    };
    // SAFETY: between fork and exec only system calls are made.
    unsafe { command.pre_exec(become_user) };
    Ok(())
}

pub struct Service {
    pub user: User,
    program: PathBuf,
    has_unit: bool,
}

impl Service {
    /// Fails if the node is not installed.
    pub fn find() -> anyhow::Result<Service> {
        let program = std::env::current_exe()?.with_file_name("quorumfs-node");
        let has_unit = system::has_systemd() && systemctl(&["cat", UNIT]).is_ok();
        ensure!(
            has_unit || program.exists(),
            "{} does not exist; install the package quorumfs-node",
            program.display()
        );
        let user = User::from_name("quorumfs")?.context(
            "the user quorumfs does not exist; install the package quorumfs-node, or run `useradd --system quorumfs`",
        )?;
        Ok(Service {
            user,
            program,
            has_unit,
        })
    }

    /// Starts the node unless it is running, and lets it start at boot.
    pub fn start(&self) -> anyhow::Result<()> {
        if self.has_unit {
            // Earlier attempts may have exhausted the unit's limit of starts.
            let _ = systemctl(&["reset-failed", UNIT]);
            return systemctl(&["enable", UNIT])
                .and_then(|()| systemctl(&["start", UNIT]))
                .map_err(|error| anyhow!("{error:#}\n{}", self.last_lines()));
        }
        if self.is_running() {
            return Ok(());
        }
        let log = File::options()
            .append(true)
            .create(true)
            .mode(0o640)
            .open(LOG_FILE);
        let mut command = Command::new(&self.program);
        command
            .args(["--config", DEFAULT_FILE])
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log.with_context(|| format!("cannot open {LOG_FILE}"))?);
        // These are the administrator's credentials, and would override the node's own.
        for name in ["TLS_CA", "TLS_CERT", "TLS_KEY", "TOKEN"] {
            command.env_remove(format!("QUORUMFS_{name}"));
        }
        run_as(&mut command, &self.user)?;
        // SAFETY: between fork and exec only a system call is made.
        unsafe { command.pre_exec(|| Ok(setsid().map(drop)?)) };
        let node = command
            .spawn()
            .with_context(|| format!("the user quorumfs cannot run {}", self.program.display()))?;
        system::rewrite(PID_FILE, &format!("{}\n", node.id()))
    }

    /// Stops the node, and waits until it has exited.
    pub fn stop(&self) -> anyhow::Result<()> {
        if self.has_unit {
            return systemctl(&["stop", UNIT]);
        }
        if let Some(process) = self.process() {
            let _ = kill(process, Signal::SIGTERM);
            let retry = Retry::every(POLL_INTERVAL).within(STOP_TIMEOUT);
            while self.is_running() {
                ensure!(
                    retry.again_blocking(),
                    "the node (process {process}) does not stop"
                );
            }
        }
        system::remove(PID_FILE.as_ref())
    }

    pub fn restart(&self) -> anyhow::Result<()> {
        if self.has_unit {
            return systemctl(&["restart", UNIT]);
        }
        self.stop()?;
        self.start()
    }

    /// Keeps the node from starting at boot.
    pub fn disable(&self) -> anyhow::Result<()> {
        if self.has_unit {
            systemctl(&["disable", UNIT])?;
        }
        Ok(())
    }

    pub fn is_running(&self) -> bool {
        if self.has_unit {
            systemctl(&["is-active", UNIT]).is_ok()
        } else {
            self.process().is_some()
        }
    }

    /// Returns the background process, unless it has exited or its ID now belongs to another user's process.
    fn process(&self) -> Option<Pid> {
        let id: i32 = system::read(PID_FILE).ok()?.trim().parse().ok()?;
        let status = quorumfs_runtime::processes::status(id)?;
        let has_exited = status.state.starts_with('Z') && status.threads == 1;
        (status.ruid == self.user.uid.as_raw() && !has_exited).then(|| Pid::from_raw(id))
    }

    /// Returns the end of the node's log.
    pub fn last_lines(&self) -> String {
        if self.has_unit {
            system::journal(UNIT)
        } else {
            system::run("tail", &["-n", "3", LOG_FILE]).unwrap_or_default()
        }
    }

    pub fn warn_if_unmanaged(&self) {
        if !self.has_unit {
            say_aside!(
                "systemd does not manage the node, so it runs in the background and logs to {LOG_FILE}. At boot, have \
                 `quorumfs-node --config {DEFAULT_FILE}` started as the user quorumfs."
            );
        }
    }
}
