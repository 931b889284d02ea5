//! The volumes that are mounted on this machine. Each has its own `quorumfs-mount` process, which outlives the plugin.
//!
//! `STATE/NAME` contains the mount point, the token and the list of users. The list counts only while the volume is mounted. The
//! mount point is removed with the mount, so that a container cannot write to the empty directory beneath. Nothing here removes
//! a directory recursively, because that could reach into a volume. The caller serializes the calls for each volume.
//!
//! An engine that restarts a container has its volume mounted again, which must not end a fence. So each volume keeps its identity
//! in a file that outlasts its mounts and reboots.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use anyhow::{Context as _, ensure};
use nix::mount::{MntFlags, umount2};
use quorumfs_runtime::atomic_file::{self, Flush, ORDINARY};
use quorumfs_runtime::mount_string::MountString;
use quorumfs_runtime::mount_table;

use super::request::VolumeName;
use crate::file_errors::{FileContext as _, if_exists};
use crate::output::complain;

const PROGRAM: &str = "quorumfs-mount";

const MOUNT_POINT: &str = "mount";
const TOKEN: &str = "token";
const USERS: &str = "users";
/// The directory of the identity files. No volume can have this name.
const IDENTITIES: &str = ".identities";

/// The arguments of `systemd-run` that move a mount out of the plugin's service, whose processes end with it. At shutdown, the
/// mount stops after the engines, and while it can still reach the cluster.
const SCOPE: [&str; 5] = [
    "--scope",
    "--quiet",
    "--collect",
    "--property=After=network.target network-online.target quorumfs-node.service",
    "--property=Before=quorumfs-volumes.service",
];

pub struct Host {
    state: PathBuf,
    program: PathBuf,
    mount_options: Option<String>,
    /// Keeps other plugins out of the state directory.
    _lock: File,
}

impl Host {
    pub fn open(state: &Path, mount_options: Option<String>) -> anyhow::Result<Host> {
        let program = mount_program()?;
        let state = fs::create_dir_all(state)
            .and_then(|()| state.canonicalize())
            .or_cannot("create", state)?;
        check_state(&state)?;
        let lock = File::open(&state)?;
        lock.try_lock().with_context(|| {
            format!(
                "another volume plugin uses {}; stop it, or pass --state and --socket",
                state.display()
            )
        })?;
        Ok(Host {
            state,
            program,
            mount_options,
            _lock: lock,
        })
    }

    fn path(&self, name: &VolumeName, entry: &str) -> PathBuf {
        self.state.join(name.to_string()).join(entry)
    }

    /// Returns the mount point if the volume is mounted. Never waits for the cluster.
    pub fn mounted_at(&self, name: &VolumeName) -> anyhow::Result<Option<PathBuf>> {
        let path = self.path(name, MOUNT_POINT);
        let mounts = mount_table::read().context("cannot read the mount table")?;
        Ok(mount_table::topmost(&mounts, &path).is_some().then_some(path))
    }

    /// Returns the mount string of a volume whose mount works. Like that mount, it waits for a quorum.
    pub fn token_of(&self, name: &VolumeName) -> Option<MountString> {
        check_mount(&self.mounted_at(name).ok()??).ok()?;
        MountString::read(&self.path(name, TOKEN)).ok()
    }

    /// Returns the mount string that was written last, if that was after `time`. Mounts keep the CA in theirs up to date.
    pub fn token_newer_than(&self, time: SystemTime) -> Option<MountString> {
        let files = fs::read_dir(&self.state)
            .ok()?
            .flatten()
            .map(|volume| volume.path().join(TOKEN));
        let dated = files.filter_map(|file| Some((file.metadata().ok()?.modified().ok()?, file)));
        let (_, newest) = dated.max().filter(|(written, _)| *written > time)?;
        MountString::read(&newest).ok()
    }

    /// Adds a user. Unless the volume has a working mount, mounts it with the mount string that `token` returns.
    pub fn acquire(
        &self,
        name: &VolumeName,
        user: &str,
        token: impl FnOnce() -> anyhow::Result<String>,
    ) -> anyhow::Result<()> {
        let mut users = self.users(name)?;
        self.detach_if_broken(name)?;
        if self.mounted_at(name)?.is_none()
            && let Err(error) = token().and_then(|token| self.mount(name, &token))
        {
            // The cause of the failure matters more than a failure to clean up.
            let _ = self.clean_up(name);
            return Err(error.context(format!("cannot mount the volume {name}")));
        }
        users.insert(user.to_string());
        self.save_users(name, &users)
    }

    /// Removes a user, and unmounts the volume after the last one.
    pub fn release(&self, name: &VolumeName, user: &str) -> anyhow::Result<()> {
        let mut users = self.users(name)?;
        if users.remove(user) {
            self.save_users(name, &users)?;
        }
        self.unmount_if_unused(name)
    }

    /// Commits all changes and unmounts, unless the volume has users.
    pub fn unmount_if_unused(&self, name: &VolumeName) -> anyhow::Result<()> {
        if !self.users(name)?.is_empty() {
            return Ok(());
        }
        self.detach_if_broken(name)?;
        if let Some(path) = self.mounted_at(name)? {
            run(Command::new(&self.program).arg0("umount.fuse.quorumfs").arg(path))?;
        }
        self.clean_up(name).or_cannot("remove", &self.path(name, ""))
    }

    /// Removes the identity of a volume that no longer exists.
    pub fn forget(&self, name: &VolumeName) -> anyhow::Result<()> {
        let file = self.identity_file(name);
        if_exists(fs::remove_file(&file))
            .map(drop)
            .or_cannot("remove", &file)
    }

    fn identity_file(&self, name: &VolumeName) -> PathBuf {
        durable_location(&self.state)
            .join(IDENTITIES)
            .join(name.to_string())
    }

    fn mount(&self, name: &VolumeName, token: &str) -> anyhow::Result<()> {
        let (path, token_file) = (self.path(name, MOUNT_POINT), self.path(name, TOKEN));
        fs::create_dir_all(&path)
            .and_then(|()| fs::write(&token_file, token))
            .or_cannot("write", &token_file)?;
        let mut command = Command::new(&self.program);
        if Path::new("/run/systemd/system").exists() {
            command = Command::new("systemd-run");
            command
                .args(SCOPE)
                .arg(format!("--description=QuorumFS volume {name}"))
                .arg(&self.program);
        }
        let further = self.mount_options.as_deref().unwrap_or("defaults");
        let mut options = format!("nosuid,nodev,{further},token-file={}", token_file.display());
        // The program comes in another package, and may be older. The cluster then refuses to fence its mounts.
        let help = Command::new(&self.program).arg("--help").env_clear().output();
        if String::from_utf8_lossy(&help.or_cannot("run", &self.program)?.stdout).contains("identity-file=") {
            options += &format!(",identity-file={}", self.identity_file(name).display());
        }
        run(command.arg(name.to_string()).arg(path).args(["-o", &options]))
    }

    /// Detaches a mount whose process has died, whose token was revoked or whose directory was deleted. A mount without a quorum
    /// waits instead of failing.
    fn detach_if_broken(&self, name: &VolumeName) -> anyhow::Result<()> {
        if let Some(path) = self.mounted_at(name)?
            && let Err(error) = check_mount(&path)
        {
            complain!("detaching the failed mount of the volume {name}: {error}");
            umount2(&path, MntFlags::MNT_DETACH).or_cannot("detach", &path)?;
        }
        Ok(())
    }

    fn clean_up(&self, name: &VolumeName) -> io::Result<()> {
        if_exists(remove_mount_point(&self.path(name, MOUNT_POINT)))?;
        // A process that was killed may have left drafts beside the token and the users.
        for entry in if_exists(fs::read_dir(self.path(name, "")))?
            .into_iter()
            .flatten()
        {
            let path = entry?.path();
            if path
                .file_stem()
                .is_some_and(|stem| stem == TOKEN || stem == USERS)
            {
                if_exists(fs::remove_file(path))?;
            }
        }
        if_exists(fs::remove_dir(self.path(name, ""))).map(drop)
    }

    fn users(&self, name: &VolumeName) -> anyhow::Result<BTreeSet<String>> {
        let file = self.path(name, USERS);
        let read = || match if_exists(fs::read(&file))? {
            Some(list) if self.mounted_at(name)?.is_some() => anyhow::Ok(serde_json::from_slice(&list)?),
            _ => Ok(BTreeSet::new()),
        };
        read().or_cannot("read", &file)
    }

    fn save_users(&self, name: &VolumeName, users: &BTreeSet<String>) -> anyhow::Result<()> {
        let file = self.path(name, USERS);
        atomic_file::replace(&file, &serde_json::to_vec(users)?, ORDINARY, Flush::Nothing)
            .or_cannot("write", &file)
    }
}

/// Returns the path of `quorumfs-mount`.
pub fn mount_program() -> anyhow::Result<PathBuf> {
    let beside = std::env::current_exe()?.with_file_name(PROGRAM);
    let search = std::env::var_os("PATH").unwrap_or_default();
    std::iter::once(beside)
        .chain(std::env::split_paths(&search).map(|directory| directory.join(PROGRAM)))
        .find(|program| program.is_file())
        .context("cannot find quorumfs-mount; install the package of that name")
}

fn check_mount(path: &Path) -> anyhow::Result<()> {
    rustix::fs::statfs(path)?;
    ensure!(path.metadata()?.nlink() > 0, "its directory was deleted");
    Ok(())
}

/// Returns the `state` directory, or its counterpart in /var/lib if a reboot empties it.
pub fn durable_location(state: &Path) -> PathBuf {
    let volatile = state
        .strip_prefix("/run")
        .or_else(|_| state.strip_prefix("/var/run"));
    volatile.map_or_else(|_| state.into(), |rest| Path::new("/var/lib").join(rest))
}

/// Removes a directory, even if a mount with `mount-timeout=none` has made it immutable.
fn remove_mount_point(path: &Path) -> io::Result<()> {
    match fs::remove_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            let directory = File::open(path)?;
            let flags = rustix::fs::ioctl_getflags(&directory)?;
            rustix::fs::ioctl_setflags(&directory, flags - rustix::fs::IFlags::IMMUTABLE)?;
            fs::remove_dir(path)
        }
        result => result,
    }
}

/// Checks the path of the state directory.
pub fn check_state(state: &Path) -> anyhow::Result<()> {
    ensure!(
        state.to_str().is_some_and(|path| !path.contains(',')),
        "--state becomes part of a mount option, so it must be UTF-8 without commas"
    );
    Ok(())
}

/// Runs a command without this process's environment, which may contain an administrator's token.
pub fn run(command: &mut Command) -> anyhow::Result<()> {
    let kept = std::env::vars_os().filter(|(name, _)| name == "PATH" || name == "QUORUMFS_LOG");
    let output = command
        .env_clear()
        .envs(kept)
        .output()
        .or_cannot("run", command.get_program().as_ref())?;
    ensure!(
        output.status.success(),
        "{} ({})",
        String::from_utf8_lossy(&output.stderr).trim(),
        output.status
    );
    Ok(())
}
