//! The volumes that are mounted on this machine. Each has its own `quorumfs-mount` process, which outlives
//! the plugin.
//!
//! `STATE/NAME` contains the mount point and the list of users, which counts only while the volume is
//! mounted. The mount string and the identity outlast reboots: the first tells which directory was mounted,
//! and the second keeps a restarted container fenced. The caller holds a volume's turn during each change.
//!
//! Invariants:
//! - A volume never has two live mounts, because they would share no mapped pages or locks. So a live mount
//!   ends only when no mount namespace has a bind mount of it.
//! - The mount point is removed with the mount, so that a container cannot write to the empty directory
//!   beneath.
//! - Nothing here removes a directory recursively, because that could reach into a volume.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nix::mount::{MntFlags, umount2};
use quorumfs_api_client::token_id;
use quorumfs_local::file_errors::{FileContext as _, if_exists};
use quorumfs_local::output::say_aside;
use quorumfs_local::programs::{mount_program, outside_service, run, run_within};
use quorumfs_local::system;
use quorumfs_proto::Sha256;
use quorumfs_runtime::atomic_file::{self, Flush, ORDINARY, PRIVATE};
use quorumfs_runtime::mount_string::MountString;
use quorumfs_runtime::mount_table::{self, Mount};
use quorumfs_runtime::processes;
use quorumfs_runtime::saved_queues::{self, SavedQueue};

use super::binds;
use super::cluster::Cluster;
use super::probes::{Condition, Probes};
use super::request::VolumeName;
use super::turns::Turns;

const MOUNT_POINT: &str = "mount";
const USERS: &str = "users";
/// A file that version 0.3 has kept beside the mount point, and which must not block the clean-up.
const OLD_TOKEN: &str = "token";
/// The durable directories. No volume can have these names.
const IDENTITIES: &str = ".identities";
const TOKENS: &str = ".tokens";
/// A longer name leaves no room for the extension of a draft.
const FILE_NAME_BYTES_MAX: usize = 251;

/// Maximum time that an unmount waits for its commit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// At shutdown, a mount stops after the engines, and while it can still reach the cluster.
const MOUNT_ORDER: [&str; 2] = [
    "After=network.target network-online.target quorumfs-node.service",
    "Before=quorumfs-volumes.service",
];

/// The result of an attempt to end a mount.
#[derive(PartialEq, Eq)]
pub enum Unmount {
    Done,
    InUse,
    /// The cluster has not confirmed the mount's last changes yet.
    Committing,
}

pub struct Host {
    pub turns: Turns,
    pub state: PathBuf,
    program: PathBuf,
    mount_options: Option<String>,
    probes: Probes,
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
            turns: Turns::default(),
            state,
            program,
            mount_options,
            probes: Probes::default(),
            _lock: lock,
        })
    }

    fn path(&self, name: &VolumeName, entry: &str) -> PathBuf {
        self.state.join(name.to_string()).join(entry)
    }

    fn durable_file(&self, directory: &str, name: &VolumeName) -> PathBuf {
        let mut name = name.to_string();
        if name.len() > FILE_NAME_BYTES_MAX {
            name = Sha256::of(name.as_bytes()).to_string();
        }
        durable_location(&self.state).join(directory).join(name)
    }

    /// Returns the volume's mount, if any. Never waits for the cluster.
    pub fn mounted(&self, name: &VolumeName) -> anyhow::Result<Option<Mount>> {
        mounted_on(&self.path(name, MOUNT_POINT))
    }

    pub fn condition(&self, mount: &Mount) -> Condition {
        self.probes.condition(&mount.device, &mount.path)
    }

    pub fn is_dead(&self, mount: &Mount) -> bool {
        self.probes.is_dead(&mount.device, &mount.path)
    }

    /// Returns the device and a user of each bind mount whose mount process has died, or whose volume has
    /// another mount now.
    pub fn outdated_binds(&self) -> anyhow::Result<BTreeMap<VolumeName, BTreeSet<(String, PathBuf)>>> {
        let mut outdated = BTreeMap::<_, BTreeSet<_>>::new();
        for bind in binds::outside(&self.state)? {
            let name = Path::new(&bind.source).strip_prefix(&self.state).ok();
            let Some(name) = name.and_then(|name| VolumeName::try_from(name.to_str()?.to_string()).ok())
            else {
                continue;
            };
            let is_outdated = self
                .mounted(&name)?
                .is_some_and(|mount| mount.device != bind.device)
                || bind
                    .path()
                    .is_some_and(|path| self.probes.is_dead(&bind.device, &path));
            if is_outdated {
                outdated
                    .entry(name)
                    .or_default()
                    .insert((bind.device, bind.process));
            }
        }
        Ok(outdated)
    }

    pub fn mount_string(&self, name: &VolumeName) -> Option<MountString> {
        MountString::read(&self.durable_file(TOKENS, name)).ok()
    }

    /// Stores the mount string for the volume's next mount.
    pub fn store(&self, name: &VolumeName, string: &MountString) -> anyhow::Result<()> {
        let file = self.durable_file(TOKENS, name);
        if MountString::read(&file).is_ok_and(|stored| stored == *string) {
            return Ok(());
        }
        fs::create_dir_all(file.with_file_name(""))
            .and_then(|()| atomic_file::save(&file, string.encode().as_bytes(), PRIVATE))
            .or_cannot("write", &file)
    }

    /// Whether the volume's last mount had the token `id`.
    pub fn has_token(&self, name: &VolumeName, id: &str) -> bool {
        self.mount_string(name)
            .is_some_and(|string| token_id(&string.token) == Some(id))
    }

    /// Whether changes of the volume's last mount wait on the local disk. Only a mount with the stored token
    /// can commit them.
    pub fn has_saved_queue(&self, name: &VolumeName) -> bool {
        self.mount_string(name).is_some_and(|string| {
            let credential = saved_queues::credential(Some(&string.token));
            let mount_point = self.path(name, MOUNT_POINT);
            SavedQueue::all()
                .iter()
                .any(|saved| saved.awaits(&mount_point, &credential))
        })
    }

    /// Whether the process of the volume's last mount has exited. The cluster learns that only when the
    /// session expires, if the mount has ended during an outage or with the machine.
    pub fn has_exited(&self, name: &VolumeName) -> bool {
        let option = self.token_option(name) + ",";
        processes::all().is_ok_and(|mut all| !all.any(|process| is_mount_with(process, &option)))
    }

    fn token_option(&self, name: &VolumeName) -> String {
        format!("token-file={}", self.durable_file(TOKENS, name).display())
    }

    /// Gives the mount strings the present nodes and CAs. A mount does that for its own, unless it has missed
    /// a rotation: then it waits for this.
    pub fn update_mount_strings(&self, cluster: &Cluster) -> anyhow::Result<()> {
        let names = names_in(&durable_location(&self.state).join(TOKENS));
        if names.is_empty() {
            return Ok(());
        }
        let directions = cluster.directions()?;
        for name in names {
            if let Some(_turn) = self.turns.of(&name).try_lock()
                && let Some(string) = self.mount_string(&name)
                && (directions.has_newer_authority(&string) || self.mounted(&name)?.is_none())
            {
                self.store(&name, &directions.apply(&string))?;
            }
        }
        Ok(())
    }

    /// Adds `user`, if any, and returns the mount. Unless the volume has a live one, it calls `start`, which
    /// uses [`Host::mount`].
    pub fn acquire(
        &self,
        name: &VolumeName,
        user: Option<&str>,
        start: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<Mount> {
        let mut users = self.users(name)?;
        self.detach_if_broken(name)?;
        if self.mounted(name)?.is_none()
            && let Err(error) = self.require_no_earlier_mount(name).and_then(|()| start())
        {
            // The cause of the failure matters more than a failure to clean up.
            let _ = self.clean_up(name);
            return Err(error.context(format!("cannot mount the volume {name}")));
        }
        users.extend(user.map(String::from));
        self.save_users(name, &users)?;
        self.mounted(name)?
            .with_context(|| format!("the mount of the volume {name} has ended"))
    }

    /// Fails if a live mount of the volume was unmounted by hand, and is still in use.
    fn require_no_earlier_mount(&self, name: &VolumeName) -> anyhow::Result<()> {
        for bind in binds::outside(&self.state)? {
            ensure!(
                Path::new(&bind.source) != self.source(name)
                    || bind
                        .path()
                        .is_none_or(|path| self.probes.condition(&bind.device, &path).is_broken()),
                "its earlier mount is still in use at {} in {}; stop that container first",
                bind.point.display(),
                bind.process.display()
            );
        }
        Ok(())
    }

    /// Records whether `user` uses the volume.
    pub fn set_user(&self, name: &VolumeName, user: &str, is_using: bool) -> anyhow::Result<()> {
        let mut users = self.users(name)?;
        let is_changed = if is_using {
            users.insert(user.into())
        } else {
            users.remove(user)
        };
        if is_changed {
            self.save_users(name, &users)?;
        }
        Ok(())
    }

    /// Commits all changes and unmounts, unless the volume has users.
    pub fn unmount_if_unused(&self, name: &VolumeName) -> anyhow::Result<Unmount> {
        if self.users(name)?.is_empty() {
            self.unmount(name)
        } else {
            Ok(Unmount::InUse)
        }
    }

    /// Commits all changes and unmounts, unless the kernel knows of a user. An idle mount needs no cluster
    /// for this.
    pub fn unmount(&self, name: &VolumeName) -> anyhow::Result<Unmount> {
        if let Some(mount) = self.mounted(name)? {
            let is_bound = binds::outside(&self.state)?
                .iter()
                .any(|bind| bind.device == mount.device);
            if is_bound && !self.is_dead(&mount) {
                return Ok(Unmount::InUse);
            }
            match run_within(
                Command::new(&self.program)
                    .arg0("umount.fuse.quorumfs")
                    .arg(&mount.path),
                COMMIT_TIMEOUT,
            ) {
                // At shutdown, the helper only waits until the changes are saved.
                Ok(Some(_)) if self.has_saved_queue(name) => return Ok(Unmount::Committing),
                Ok(Some(_)) => {}
                Ok(None) => return Ok(Unmount::Committing),
                Err(error) => match self.detach_if_broken(name)? {
                    Some(Condition::Working(_)) => return Err(error),
                    // An unanswered probe keeps the mount busy.
                    Some(Condition::Silent) => return Ok(Unmount::Committing),
                    _ => {}
                },
            }
        }
        self.clean_up(name).or_cannot("remove", &self.path(name, ""))?;
        Ok(Unmount::Done)
    }

    /// Ends the mounts whose unmount was postponed.
    pub fn tidy(&self) {
        for name in names_in(&self.state) {
            if let Some(_turn) = self.turns.of(&name).try_lock()
                && let Err(error) = self.unmount_if_unused(&name)
            {
                say_aside!("cannot tidy up the volume {name} yet: {error:#}");
            }
        }
    }

    pub fn forget_mount_string(&self, name: &VolumeName) -> anyhow::Result<()> {
        system::remove(&self.durable_file(TOKENS, name))
    }

    /// Removes the files of a volume that this machine no longer uses.
    pub fn forget(&self, name: &VolumeName) -> anyhow::Result<()> {
        self.forget_mount_string(name)?;
        system::remove(&self.durable_file(IDENTITIES, name))
    }

    /// The source in the mount table, by which bind mounts are recognized after their mount has left the
    /// state directory.
    pub fn source(&self, name: &VolumeName) -> PathBuf {
        self.state.join(name.to_string())
    }

    /// Mounts with the stored mount string. `options` override those of the plugin.
    pub fn mount(&self, name: &VolumeName, options: &str) -> anyhow::Result<()> {
        self.mount_below(name, "", options)
    }

    /// Like [`Host::mount`], for the path `below` in the token's directory.
    pub fn mount_below(&self, name: &VolumeName, below: &str, options: &str) -> anyhow::Result<()> {
        let path = self.path(name, MOUNT_POINT);
        fs::create_dir_all(&path).or_cannot("create", &path)?;
        let mut command = outside_service(&self.program, &format!("QuorumFS volume {name}"), &MOUNT_ORDER);
        let further = self.mount_options.as_deref().unwrap_or("defaults");
        let options = format!(
            "nosuid,nodev,nosnapdir,{further},{options},fsname={},{},identity-file={}",
            self.source(name).display(),
            self.token_option(name),
            self.durable_file(IDENTITIES, name).display()
        );
        run(command
            .arg(format!("{name}:/{below}"))
            .arg(path)
            .args(["-o", &options]))
    }

    /// Detaches the volume's mount if it will never work again. Returns the condition that it had.
    fn detach_if_broken(&self, name: &VolumeName) -> anyhow::Result<Option<Condition>> {
        let mut first = None;
        // Before Linux 6.5, a mount that has restarted lies on top of its dead predecessors.
        while let Some(mount) = self.mounted(name)? {
            let condition = self.condition(&mount);
            if !condition.is_broken() {
                return Ok(Some(condition));
            }
            say_aside!("detaching the volume {name}, because {condition}");
            umount2(&mount.path, MntFlags::MNT_DETACH).or_cannot("detach", &mount.path)?;
            first.get_or_insert(condition);
        }
        Ok(first)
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
                .is_some_and(|stem| stem == OLD_TOKEN || stem == USERS)
            {
                if_exists(fs::remove_file(path))?;
            }
        }
        if_exists(fs::remove_dir(self.path(name, ""))).map(drop)
    }

    pub fn users(&self, name: &VolumeName) -> anyhow::Result<BTreeSet<String>> {
        let file = self.path(name, USERS);
        let read = || match if_exists(fs::read(&file))? {
            Some(list) if self.mounted(name)?.is_some() => anyhow::Ok(serde_json::from_slice(&list)?),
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

/// Whether `process` is a mount that was started with `option`, which ends with a comma.
fn is_mount_with(process: u32, option: &str) -> bool {
    // Reading an application's arguments can hang while it waits for a mapped file on another mount.
    processes::name(process).is_some_and(|name| name.starts_with("quorumfs"))
        && (processes::arguments(process).join(",") + ",").contains(option)
}

fn names_in(directory: &Path) -> Vec<VolumeName> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().into_string().ok()?.try_into().ok())
        .collect()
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

/// Returns the topmost mount on `path`. Never waits for the cluster.
pub fn mounted_on(path: &Path) -> anyhow::Result<Option<Mount>> {
    let mounts = mount_table::read().context("cannot read the mount table")?;
    Ok(mounts.into_iter().rfind(|mount| mount.path == path))
}
