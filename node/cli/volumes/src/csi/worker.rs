//! The node service: staging mounts a volume in the state directory, and publishing binds that mount to a
//! pod's directory.
//!
//! The staging path only names a user of the mount, so a volume with several such paths still has one mount.
//!
//! Invariants: publishing succeeds only when the mount table shows the volume's live mount on the target, so
//! no pod writes to the bare directory. Unpublishing needs neither the cluster nor a live mount, and removes
//! only an empty directory. The kubelet repeats a publish about once a minute, which replaces a dead mount,
//! but never attaches a volume or obtains a token: it would undo a fence.

use std::collections::BTreeSet;
use std::fs;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use nix::NixPath as _;
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use parking_lot::Mutex;
use quorumfs_csi::*;
use quorumfs_local::file_errors::{FileContext as _, if_exists};
use quorumfs_local::joined_mounts::FILESYSTEM_TYPE;
use quorumfs_local::output::say_aside;
use quorumfs_runtime::mount_table::Mount;
use tonic::Status;

use super::attachments::new_token;
use super::checks::{Access, required, signed, take, volume_id};
use super::drafts::Drafts;
use super::ids::VolumeId;
use super::store;
use crate::cluster::QUORUM_TIMEOUT;
use crate::contact::Contact;
use crate::holding::Holding;
use crate::host::{Host, Unmount, mounted_on};
use crate::previous_release::Record;
use crate::probes::Condition;

/// The prefixes of the two kinds of paths in a volume's list of users. A target is listed once it is
/// complete.
const STAGED: &str = "staged at ";
const PUBLISHED: &str = "published at ";
/// Each level of a walk holds two descriptors.
const DEPTH_MAX: usize = 256;

pub struct Worker {
    /// The host name, which is the node ID.
    pub name: String,
    pub contact: Arc<Contact>,
    pub host: Arc<Host>,
    pub drafts: Arc<Drafts>,
    /// The dead mounts that were logged, each as its device and a process.
    pub reported: Mutex<BTreeSet<(String, PathBuf)>>,
}

impl Worker {
    pub fn stage(&self, request: &StageRequest) -> anyhow::Result<Empty> {
        let staging = required("staging path", &request.staging_target_path)?;
        let access = Access::of(request.volume_capability.as_ref())?;
        let id = volume_id(&request.volume_id)?;
        let turn = self.host.turns.of(&id.key());
        let _turn = take(&turn)?;
        self.acquire(&id, staging, &access, false).map(|_| Empty {})
    }

    /// Returns the volume's live mount. The kubelet does not stage again after a crash or a reboot, so
    /// publishing also calls this. With `is_repeated`, a new mount must do with the stored token.
    fn acquire(
        &self,
        id: &VolumeId,
        staging: &str,
        access: &Access,
        is_repeated: bool,
    ) -> anyhow::Result<Mount> {
        let key = id.key();
        self.host.acquire(&key, Some(&format!("{STAGED}{staging}")), || {
            let timeout = if is_repeated {
                Duration::ZERO
            } else {
                QUORUM_TIMEOUT
            };
            let cluster = self.contact.connect(timeout)?;
            let holding = Holding::of(&cluster, id);
            store::require(&cluster, id)?;
            let mut kept = None;
            // A new token could not commit a saved queue.
            if is_repeated || self.host.has_saved_queue(&key) {
                let mut tokens = cluster.tokens()?.into_iter().map(|(token, _)| token);
                kept = tokens.find(|token| self.host.has_token(&key, &token.id));
            }
            let top = if let Some(kept) = kept {
                kept.directory
            } else {
                ensure!(!is_repeated, refusal(id));
                let top = store::token_directory(&cluster, id)?;
                let created = new_token(holding, &self.name, &top, access)?;
                cluster.switch_to(&created, |string| self.host.store(&key, string))?;
                top
            };
            if access.is_single_node()
                && let Err(error) = Record::of(holding).require(&self.name)
            {
                // No mount gets the token. If this fails, the next call or a detach revokes it.
                let own = holding.role(&self.name);
                let _ = cluster.revoke_where(|token, is_used| token.role == own && !is_used);
                return self.host.forget_mount_string(&key).and(Err(error));
            }
            let directory = PathBuf::from(id.directory());
            let below = directory.strip_prefix(top).map_err(|_| refusal(id))?;
            self.host
                .mount_below(&key, &below.to_string_lossy(), &access.options)
        })
    }

    /// Names, once, each container that has a dead mount. Only its restart helps it.
    pub fn report_dead_mounts(&self) -> anyhow::Result<()> {
        let namespace = |process: &Path| fs::read_link(process.join("ns/mnt")).ok();
        let outdated = self.host.outdated_binds()?;
        let mut reported = self.reported.lock();
        let before = std::mem::take(&mut *reported);
        for (name, binds) in outdated {
            for bind @ (_, process) in &binds {
                if !before.contains(bind) && namespace(process) != namespace("/proc/self".as_ref()) {
                    // The control group has the pod's ID.
                    let groups = fs::read_to_string(process.join("cgroup")).unwrap_or_default();
                    let group = groups
                        .lines()
                        .filter_map(|line| line.rsplit(':').next())
                        .max_by_key(|path| path.len());
                    say_aside!(
                        "{} in {} still has a dead mount of the volume {name}; restart its container, or delete its pod",
                        process.display(),
                        group.unwrap_or_default()
                    );
                }
            }
            reported.extend(binds);
        }
        Ok(())
    }

    pub fn unstage(&self, request: &PathRequest) -> anyhow::Result<Empty> {
        let staging = format!("{STAGED}{}", required("staging path", &request.path)?);
        let key = volume_id(&request.volume_id)?.key();
        let turn = self.host.turns.of(&key);
        let _turn = take(&turn)?;
        self.host.set_user(&key, &staging, false)?;
        if self.host.users(&key)?.iter().any(|user| user.starts_with(STAGED)) {
            return Ok(Empty {});
        }
        // The detach that follows would discard uncommitted changes, so this call never succeeds early.
        match self.host.unmount(&key)? {
            Unmount::Done => self.host.forget(&key).map(|()| Empty {}),
            Unmount::InUse => bail!(
                "the volume {} is still mounted in a pod or container",
                request.volume_id
            ),
            Unmount::Committing => bail!("the volume {} is still committing its changes", request.volume_id),
        }
    }

    pub fn publish(&self, request: &PublishRequest) -> anyhow::Result<Empty> {
        let target = resolved(required("target path", &request.target_path)?)?;
        let access = Access::of(request.volume_capability.as_ref())?;
        let id = volume_id(&request.volume_id)?;
        ensure!(
            !request.staging_target_path.is_empty(),
            Status::failed_precondition("the request lacks the staging path")
        );
        let key = id.key();
        let is_read_only = request.readonly || access.is_read_only;
        let turn = self.host.turns.of(&key);
        let _turn = take(&turn)?;
        let present = mounted_on(&target)?;
        let is_repeated = present
            .as_ref()
            .is_some_and(|bind| Path::new(&bind.source) == self.host.source(&key));
        if access.mode == Mode::MultiNodeSingleWriter && !is_read_only && !is_repeated {
            let cluster = self.contact.connect(QUORUM_TIMEOUT)?;
            store::require(&cluster, &id)?;
            Record::of(Holding::of(&cluster, &id)).write(&self.name, &self.drafts)?;
        }
        let source = self.acquire(&id, &request.staging_target_path, &access, is_repeated)?;
        let user = format!("{PUBLISHED}{}", target.display());
        let users = self.host.users(&key)?;
        let is_live = |bind: &Mount| bind.device == source.device;
        if let Some(bind) = present {
            let is_finished = is_live(&bind) && users.contains(&user);
            if is_finished && bind.option("ro").is_some() == is_read_only {
                return Ok(Empty {});
            }
            ensure!(
                !is_finished && bind.source == source.source,
                Status::already_exists(format!("{} has another volume, or other flags", target.display()))
            );
            // Running processes keep the old mount.
            umount2(&target, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)
                .or_cannot("detach", &target)?;
        }
        if access.mode == Mode::SingleNodeSingleWriter {
            for other in users.iter().filter_map(|user| user.strip_prefix(PUBLISHED)) {
                ensure!(
                    mounted_on(other.as_ref())?.is_none_or(|bind| !is_live(&bind)),
                    Status::failed_precondition(format!(
                        "the volume {id} permits one user, and is published at {other}"
                    ))
                );
            }
        }
        self.host.set_user(&key, &user, false)?;
        if let Some(group) = access.group
            && access.is_single_node()
            && !is_read_only
            && !is_repeated
        {
            give_to_group(&source.path, group, 0).or_cannot("apply fsGroup to", &source.path)?;
        }
        let attributes = (u64::from(is_read_only) * libc::MOUNT_ATTR_RDONLY)
            | (u64::from(access.is_noexec) * libc::MOUNT_ATTR_NOEXEC);
        bind(&source, &target, attributes)?;
        self.host.set_user(&key, &user, true).map(|()| Empty {})
    }

    pub fn unpublish(&self, request: &PathRequest) -> anyhow::Result<Empty> {
        let target = resolved(required("target path", &request.path)?)?;
        let key = volume_id(&request.volume_id)?.key();
        let turn = self.host.turns.of(&key);
        let _turn = take(&turn)?;
        if mounted_on(&target)?.is_none_or(|bind| Path::new(&bind.source) == self.host.source(&key)) {
            unbind(&target)?;
        }
        let user = format!("{PUBLISHED}{}", target.display());
        self.host.set_user(&key, &user, false).map(|()| Empty {})
    }

    pub fn statistics(&self, request: &PathRequest) -> anyhow::Result<VolumeStats> {
        let path = required("volume path", &request.path)?;
        let id = volume_id(&request.volume_id)?;
        let key = id.key();
        let bind = resolved(path)
            .ok()
            .map(|target| mounted_on(&target))
            .transpose()?
            .flatten();
        let bind = bind.filter(|bind| Path::new(&bind.source) == self.host.source(&key));
        ensure!(
            bind.is_some() || self.host.users(&key)?.contains(&format!("{STAGED}{path}")),
            Status::not_found(format!("the volume {id} is not at {path}"))
        );
        let current = self
            .host
            .mounted(&key)?
            .filter(|mount| bind.is_none_or(|bind| bind.device == mount.device));
        let (usage, problem) = match current.map(|mount| self.host.condition(&mount)) {
            Some(Condition::Working(space)) => {
                let usage = |unit: Unit, scale: u64, [total, free, available]: [u64; 3]| VolumeUsage {
                    available: signed(available.saturating_mul(scale)),
                    total: signed(total.saturating_mul(scale)),
                    used: signed(total.saturating_sub(free).saturating_mul(scale)),
                    unit: unit.into(),
                };
                let blocks = [space.blocks(), space.blocks_free(), space.blocks_available()];
                let inodes = [space.files(), space.files_free(), space.files_available()];
                (
                    vec![
                        usage(Unit::Bytes, space.fragment_size(), blocks),
                        usage(Unit::Inodes, 1, inodes),
                    ],
                    None,
                )
            }
            Some(Condition::Silent) => (Vec::new(), Some("the volume is waiting for the cluster".into())),
            Some(broken) => (
                Vec::new(),
                Some(format!(
                    "the volume has failed, because {broken}; restart its containers, or delete the pod"
                )),
            ),
            None => (
                Vec::new(),
                Some("the volume's mount has ended or was replaced; restart its containers".into()),
            ),
        };
        Ok(VolumeStats {
            usage,
            volume_condition: Some(VolumeCondition {
                abnormal: problem.is_some(),
                message: problem.unwrap_or_else(|| "the volume works".into()),
            }),
        })
    }
}

/// Lets `group` read and write a tree, as the kubelet does with `OnRootMismatch`. The root comes last, so an
/// interrupted walk is repeated.
fn give_to_group(path: &Path, group: u32, depth: usize) -> std::io::Result<()> {
    // A running pod could replace any name with a symbolic link.
    let entry = fs::File::options()
        .read(true)
        .custom_flags(libc::O_PATH | libc::O_NOFOLLOW)
        .open(path)?;
    let found = entry.metadata()?;
    let pinned = format!("/proc/self/fd/{}", entry.as_raw_fd());
    let mode = found.mode() | if found.is_dir() { 0o2770 } else { 0o660 };
    let is_done = found.gid() == group && found.mode() == mode;
    if depth > DEPTH_MAX {
        return Err(Errno::ENAMETOOLONG.into());
    }
    if found.is_dir() && !(is_done && depth == 0) {
        for child in fs::read_dir(&pinned)? {
            if_exists(give_to_group(&child?.path(), group, depth + 1))?;
        }
    }
    if !is_done && !found.is_symlink() {
        chown(&pinned, None, Some(group))?;
        fs::set_permissions(&pinned, fs::Permissions::from_mode(mode))?;
    }
    Ok(())
}

fn refusal(id: &VolumeId) -> Status {
    Status::failed_precondition(format!(
        "the token for the volume {id} was revoked, or its directory was moved; delete the pod"
    ))
}

/// Returns the spelling of `path` in the mount table. The last name is not looked up, because it may be a
/// mount that hangs.
fn resolved(path: &str) -> anyhow::Result<PathBuf> {
    let path = Path::new(path);
    let (true, Some(parent), Some(name)) = (path.is_absolute(), path.parent(), path.file_name()) else {
        bail!(Status::invalid_argument(format!(
            "{} is not an absolute path below the root",
            path.display()
        )));
    };
    let found = if_exists(parent.canonicalize()).or_cannot("resolve", parent)?;
    Ok(found.map_or_else(|| path.into(), |parent| parent.join(name)))
}

/// Binds `source` to `target`, with the further flags `MOUNT_ATTR_…`.
fn bind(source: &Mount, target: &Path, attributes: u64) -> anyhow::Result<()> {
    let attempt = || {
        if target.symlink_metadata().is_err() {
            fs::create_dir(target)?;
        }
        ensure!(target.symlink_metadata()?.is_dir(), "it is not a directory");
        if attributes == 0 {
            mount(
                Some(&source.path),
                target,
                None::<&str>,
                MsFlags::MS_BIND,
                None::<&str>,
            )?;
        } else {
            match bind_restricted(&source.path, target, attributes) {
                Err(Errno::ENOSYS) => bail!("read-only and noexec volumes need Linux 5.12 or later"),
                bound => bound?,
            }
        }
        let is_live = mounted_on(target)?.is_some_and(|bind| bind.device == source.device);
        // The bind mount would then be one of the bare mount point.
        if !is_live {
            umount2(target, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?;
        }
        ensure!(is_live, "the volume's mount has just ended");
        Ok(())
    };
    attempt()
        .inspect_err(|_| drop(unbind(target)))
        .or_cannot("mount the volume on", target)
}

/// Sets the flags before the bind mount appears, because a later remount would not reach its copies in other
/// namespaces.
fn bind_restricted(source: &Path, target: &Path, attributes: u64) -> nix::Result<()> {
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC;
    // SAFETY: the path ends with NUL.
    let tree = source.with_nix_path(|source| unsafe {
        libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, source.as_ptr(), flags)
    })?;
    // SAFETY: the call has returned a new descriptor.
    let tree = unsafe { OwnedFd::from_raw_fd(Errno::result(tree)? as RawFd) };
    let id = tree.as_raw_fd();
    let empty = c"".as_ptr();
    let change = libc::mount_attr {
        attr_set: attributes,
        attr_clr: 0,
        propagation: 0,
        userns_fd: 0,
    };
    // SAFETY: the descriptor is open, and the structure has the given size.
    Errno::result(unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            id,
            empty,
            libc::AT_EMPTY_PATH,
            &raw const change,
            size_of_val(&change),
        )
    })?;
    // SAFETY: the descriptor is open, and both paths end with NUL.
    let moved = target.with_nix_path(|target| unsafe {
        libc::syscall(
            libc::SYS_move_mount,
            id,
            empty,
            libc::AT_FDCWD,
            target.as_ptr(),
            libc::MOVE_MOUNT_F_EMPTY_PATH,
        )
    })?;
    Errno::result(moved).map(drop)
}

fn unbind(target: &Path) -> anyhow::Result<()> {
    while mounted_on(target)?.is_some_and(|bind| bind.kind == FILESYSTEM_TYPE) {
        umount2(target, MntFlags::UMOUNT_NOFOLLOW).or_cannot("unmount", target)?;
    }
    if_exists(fs::remove_dir(target))
        .map(drop)
        .or_cannot("remove", target)
}
