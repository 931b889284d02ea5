//! Moves a mount that root makes in a login session into a systemd scope of its own.
//!
//! At shutdown, systemd ends sessions early, so the mount would stop before the services that use it. The
//! scope stops after them, and before the network and this machine's node. The process is not started again,
//! so it keeps its arguments, descriptors and messages.
//!
//! Invariants: a mount that a unit or a container has started stays where it is. A failure leaves the mount
//! in its session, and a program that hangs is given up. No thread is started, because the process has yet to
//! fork.

use std::fs;
use std::io::Read as _;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use quorumfs_runtime::mount_table;

use crate::mountpoint::FILESYSTEM_TYPE;

/// Maximum time that one of systemd's programs may be silent.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

const OWN_GROUPS: &str = "/proc/self/cgroup";
const HIERARCHIES: &str = "/sys/fs/cgroup";

/// Hands this process and its later children to systemd, if it is about to mount `source` on `directory` in a
/// login session. Returns whether it has done so.
pub fn leave_session(source: &str, directory: &Path) -> anyhow::Result<bool> {
    let namespace = |process| fs::read_link(format!("/proc/{process}/ns/mnt")).ok();
    // Only root can order a unit among the system's, and systemd sees only the mounts of its own namespace.
    if !nix::unistd::geteuid().is_root()
        || !Path::new("/run/systemd/system").is_dir()
        || namespace("self") != namespace("1")
    {
        return Ok(false);
    }
    let groups = fs::read_to_string(OWN_GROUPS).unwrap_or_default();
    if !is_session(&groups, fs::File::open("/dev/tty").is_ok()) {
        return Ok(false);
    }
    let users = units_to_outlast(source, directory)?;
    // `systemd-run` can put only itself into a scope, and the mount must survive its failure. It therefore
    // runs a placeholder, which reports the scope's control groups and keeps them alive until this process
    // has joined them.
    let mut command = Command::new("systemd-run");
    command
        .args(["--scope", "--quiet", "--collect", "--property=Delegate=yes"])
        .arg("--property=After=network.target network-online.target quorumfs-node.service")
        .arg(format!("--property=Before=remote-fs.target {users}"))
        .arg(format!("--description=QuorumFS at {}", directory.display()))
        .args(["sh", "-c", &format!("cat {OWN_GROUPS}; exec cat >/dev/null 2>&1")]);
    let (_placeholder, said) = Helper::start(command)?;
    let is_new = |line: &&str| line.ends_with(".scope") && !groups.lines().any(|own| own == *line);
    let scope = Vec::from_iter(said.lines().filter(is_new).filter_map(members_file));
    ensure!(!scope.is_empty(), "systemd-run failed: {}", said.trim());
    for file in scope {
        fs::write(&file, "0").with_context(|| format!("cannot write {}", file.display()))?;
    }
    Ok(true)
}

/// Waits until systemd has noticed the mount on `directory`, without which it orders nothing at shutdown.
pub fn wait_until_noticed(directory: &Path) {
    wait_while(directory, &["inactive", "failed"]);
}

/// Waits while the mount unit of `directory` has one of the `outdated` states. After a burst of mounts,
/// systemd ignores the mount table for a second.
fn wait_while(directory: &Path, outdated: &[&str]) {
    let began = Instant::now();
    while began.elapsed() < REPLY_TIMEOUT {
        let mut command = Command::new("systemctl");
        command
            .args(["show", "--value", "--property=ActiveState"])
            .arg(directory);
        if !Helper::run(command).is_ok_and(|state| outdated.contains(&state.trim())) {
            return;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Whether systemd is stopping this machine.
pub(crate) fn is_shutting_down() -> bool {
    let mut command = Command::new("systemctl");
    command.arg("is-system-running");
    Path::new("/run/systemd/system").is_dir()
        && Helper::start(command).is_ok_and(|(_, said)| said.trim() == "stopping")
}

/// Whether a process with these control `groups` belongs to a login session.
fn is_session(groups: &str, has_terminal: bool) -> bool {
    let group = |hierarchy| {
        groups
            .lines()
            .find_map(|line| Some(line.split_once(hierarchy)?.1))
    };
    let unified = group("0::").filter(|path| *path != "/");
    let path = unified.or_else(|| group(":name=systemd:")).unwrap_or_default();
    let unit = path.rsplit('/').next().unwrap_or_default();
    if unit.ends_with(".scope") {
        unit.starts_with("session-") || path.starts_with("/user.slice/")
    } else {
        // Without logind, a login stays in the service of sshd or getty.
        unit.ends_with(".service") && has_terminal
    }
}

/// Returns the units that must stop before the mount's process, as a value of `Before=`.
fn units_to_outlast(source: &str, directory: &Path) -> anyhow::Result<String> {
    // The unit may still describe a local filesystem that has just been unmounted.
    if mount_table::topmost(&mount_table::read()?, directory).is_none() {
        wait_while(directory, &["active"]);
    }
    let mut command = Command::new("systemctl");
    command.args(["show", "--property=Id,Before"]).arg(directory);
    let shown = Helper::run(command)?;
    let property = |name| shown.lines().find_map(|line| line.strip_prefix(name));
    let unit = property("Id=").with_context(|| format!("systemctl named no unit: {}", shown.trim()))?;
    let later = Vec::from_iter(property("Before=").unwrap_or_default().split(' '));
    if later.contains(&"local-fs.target") {
        // A line of fstab without `_netdev` is unmounted after the network has stopped, so waiting for it
        // would be a cycle.
        let services = later
            .into_iter()
            .filter(|unit| unit.trim_end_matches('"').ends_with(".service"));
        return Ok(Vec::from_iter(services).join(" "));
    }
    // systemd would take an unknown type for a local disk too. This only records the option in the table of
    // mount(8).
    let mut command = Command::new("mount");
    command
        .args([
            "--fake",
            "--internal-only",
            "--no-canonicalize",
            "--options=_netdev",
        ])
        .args(["--types", FILESYSTEM_TYPE, "--source", source, "--target"])
        .arg(directory);
    Helper::run(command)?;
    // Each service that needs the mount stops before this unit. `systemd-run` removes one level of escapes.
    Ok(unit.replace('\\', r"\\"))
}

/// Returns the file through which a process joins the group in a `line` of [`OWN_GROUPS`]; see cgroups(7).
fn members_file(line: &str) -> Option<PathBuf> {
    let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
    let root = Path::new(HIERARCHIES);
    let hierarchy = match controllers.trim_start_matches("name=") {
        "" if !root.join("cgroup.procs").exists() => "unified",
        name => name,
    };
    Some(root.join(hierarchy).join(group).join("cgroup.procs"))
}

/// A child process, which ends when this is dropped.
struct Helper(Child);

impl Helper {
    /// Starts `command`, and returns its output and its errors once it has closed both.
    fn start(mut command: Command) -> anyhow::Result<(Helper, String)> {
        let program = command.get_program().display().to_string();
        // Unlike a pipe, a socket has a timeout.
        let (mut ours, theirs) = UnixStream::pair()?;
        ours.set_read_timeout(Some(REPLY_TIMEOUT))?;
        command.stdout(OwnedFd::from(theirs.try_clone()?));
        command.stderr(OwnedFd::from(theirs)).stdin(Stdio::piped());
        let helper = Helper(command.spawn().with_context(|| format!("cannot run {program}"))?);
        // The command holds the other end open.
        drop(command);
        let mut said = Vec::new();
        ensure!(
            ours.read_to_end(&mut said).is_ok(),
            "{program} did not respond within {} s",
            REPLY_TIMEOUT.as_secs()
        );
        Ok((helper, String::from_utf8_lossy(&said).into_owned()))
    }

    /// Returns the output of `command`, if it succeeds.
    fn run(command: Command) -> anyhow::Result<String> {
        let program = command.get_program().display().to_string();
        let (mut helper, said) = Helper::start(command)?;
        ensure!(helper.0.wait()?.success(), "{program} failed: {}", said.trim());
        Ok(said)
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_logins_count_as_sessions() {
        for (groups, without_terminal, with_terminal) in [
            ("0::/user.slice/user-0.slice/session-3.scope", true, true),
            (
                "0::/user.slice/user-7.slice/user@7.service/app.slice/tmux.scope",
                true,
                true,
            ),
            (
                "1:name=systemd:/user.slice/user-0.slice/session-3.scope\n0::/",
                true,
                true,
            ),
            ("1:name=systemd:/\n0::/system.slice/session-3.scope", true, true),
            ("0::/system.slice/ssh.service", false, true),
            ("0::/system.slice/mnt-shared.mount", false, false),
            ("0::/system.slice/run-r1.scope", false, false),
            ("0::/", false, false),
            ("", false, false),
        ] {
            assert_eq!(is_session(groups, false), without_terminal, "{groups}");
            assert_eq!(is_session(groups, true), with_terminal, "{groups}");
        }
    }
}
