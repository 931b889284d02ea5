//! Decides whether and when a crashed mount starts again.
//!
//! Invariants: by default, a mount that has lost something keeps failing, because a script could otherwise
//! delete an original whose copy is gone. A mount that somebody has unmounted or replaced in the meantime
//! never comes back.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::mount::MsFlags;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use quorumfs_runtime::Backoff;
use quorumfs_runtime::mount_table::{self, Mount, topmost};
use quorumfs_text::quoted;

use crate::guard::Crash;
use crate::mountpoint::{FILESYSTEM_TYPE, MountPoint, shown_flags};
use crate::options::{MountRequest, NO_TIMEOUT, Restart};

/// The pause before a restart. It doubles with each crash, until a process has lived for longer than the
/// maximum.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// The history of a mount's crashes.
#[derive(Debug)]
pub struct Restarts {
    repair_command: String,
    started: Instant,
    pauses: Backoff,
}

impl Restarts {
    /// Must be called before the process leaves its working directory.
    pub fn new(mount_point: &MountPoint) -> Restarts {
        Restarts {
            repair_command: repair_command(mount_point.path()),
            started: Instant::now(),
            pauses: Backoff::new(PAUSE_MIN, PAUSE_MAX),
        }
    }

    /// Logs `crash`. If the mount is to start again, pauses and returns what to mount.
    pub fn after(
        &mut self,
        crash: &Crash,
        mut request: MountRequest,
        mount_point: &MountPoint,
    ) -> Option<(MountRequest, MountPoint)> {
        let lost = match &crash.lost[..] {
            [] => "nothing was lost".to_owned(),
            lost => format!("it had {}", lost.join(", ")),
        };
        tracing::error!(
            "the mount process of {} has died; {lost}",
            mount_point.path().display()
        );
        let result = self.wait_for_restart(crash, &request, mount_point.path());
        request.options.flags = result.unwrap_or_else(|obstacle| {
            let command = &self.repair_command;
            tracing::error!(
                "the mount keeps failing, because {obstacle}. Stop its applications, then run `{command}`"
            );
            None
        })?;
        request.mount_timeout = NO_TIMEOUT;
        Some((request, mount_point.after_crash()))
    }

    /// Returns the mount's flags after the pause, `None` as soon as it is gone, or the reason why it must not
    /// restart.
    fn wait_for_restart(
        &mut self,
        crash: &Crash,
        request: &MountRequest,
        path: &Path,
    ) -> Result<Option<MsFlags>, &'static str> {
        const UNREADABLE: &str = "the mount table cannot be read";
        let changes = File::open(mount_table::PATH).map_err(|_| UNREADABLE)?;
        let mut end = None;
        loop {
            let mounts = mount_table::read().map_err(|_| UNREADABLE)?;
            let Some(flags) = current_flags(&mounts, path, crash.connection) else {
                return Ok(None);
            };
            if let Some(obstacle) = obstacle(request, crash, has_inner_mounts(&mounts, path)) {
                return Err(obstacle);
            }
            let end = *end.get_or_insert_with(|| self.begin_pause());
            let Some(left) = end.checked_duration_since(Instant::now()) else {
                return Ok(Some(flags));
            };
            // An interrupted wait is repeated.
            let _ = poll(
                &mut [PollFd::new(changes.as_fd(), PollFlags::POLLPRI)],
                PollTimeout::try_from(left + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX),
            );
        }
    }

    /// Returns the end of the pause.
    fn begin_pause(&mut self) -> Instant {
        if self.started.elapsed() > PAUSE_MAX {
            self.pauses = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        }
        let pause = self.pauses.take();
        tracing::warn!("restarting the mount in {} s", pause.as_secs());
        self.started = Instant::now() + pause;
        self.started
    }
}

fn obstacle(request: &MountRequest, crash: &Crash, has_inner_mounts: bool) -> Option<&'static str> {
    match request.options.restart {
        Restart::Never => Some("it has restart=never"),
        Restart::Safe if !crash.lost.is_empty() => Some("applications might not notice the loss otherwise"),
        Restart::Safe if has_inner_mounts => Some("a restart would remove the mounts inside it"),
        // Whoever started the process has seen it exit, and may start another.
        _ if request.foreground => Some("it ran with --foreground"),
        _ if !nix::unistd::geteuid().is_root() => {
            Some("only root can replace it without exposing the directory below")
        }
        _ => None,
    }
}

/// Whether something is mounted inside the topmost mount on `path`. The table lists the mounts that it hides
/// before it.
fn has_inner_mounts(mounts: &[Mount], path: &Path) -> bool {
    let mut later = mounts.iter().rev().take_while(|mount| mount.path != path);
    later.any(|mount| mount.path.starts_with(path))
}

/// Returns the flags of the mount, which a remount may have changed, if it is still the topmost one on
/// `path`.
fn current_flags(mounts: &[Mount], path: &Path, connection: u32) -> Option<MsFlags> {
    let mount = topmost(mounts, path)
        .filter(|top| top.kind == FILESYSTEM_TYPE && top.device == format!("0:{connection}"))?;
    let mut flags = shown_flags(mount);
    // The table has no word for this one.
    flags.set(
        MsFlags::MS_STRICTATIME,
        !flags.intersects(MsFlags::MS_RELATIME | MsFlags::MS_NOATIME),
    );
    Some(flags)
}

/// Returns a shell command that mounts on `path` as this process does.
fn repair_command(path: &Path) -> String {
    let words = Vec::from_iter(std::env::args_os().map(quoted));
    let is_helper = words.first().is_some_and(|program| program.contains("/mount."));
    let fstab = std::fs::read_to_string("/etc/fstab").unwrap_or_default();
    let is_entry = |line: &str| {
        !line.trim_start().starts_with('#') && line.split_whitespace().nth(1).map(Path::new) == Some(path)
    };
    if is_helper && nix::unistd::geteuid().is_root() && fstab.lines().any(is_entry) {
        return format!("mount {}", quoted(path));
    }
    let directory = std::env::current_dir().unwrap_or_else(|_| "/".into());
    format!("env -C {} {}", quoted(directory), words.join(" "))
}
