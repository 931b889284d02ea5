//! `quorumfs leave`: undoes `join`, for a mount or for this machine's node.
//!
//! Invariants: a mount's token is deleted only after an ordinary unmount, which commits its changes. A node
//! stops only after the cluster has confirmed its removal; the leader decides when its vote and its replicas
//! can be spared. Silence is no such confirmation. An only node leaves if its cluster has no files and no
//! mounts. No data is deleted, and what a repetition needs is removed last.

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use quorumfs_api::endpoints::{GetStatus, ListMounts, ListSnapshots, RemoveMembers};
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::files::FileEntry;
use quorumfs_api::membership::{MembershipView, RemoveRequest};
use quorumfs_api::snapshots::SnapshotsView;
use quorumfs_api_client::files;
use quorumfs_api_client::files::entries;
use quorumfs_api_client::{Connection, Node, has_error_code};
use quorumfs_local::joined_mounts::{FILESYSTEM_TYPE, FSTAB, JoinedMount, identity_file, resolved};
use quorumfs_local::output::{operands, print_result, say_aside};
use quorumfs_local::settings::{CA_DIRECTORY, DEFAULT_FILE, Settings};
use quorumfs_local::system::{self, systemctl};
use quorumfs_runtime::mount_string::MountString;
use quorumfs_runtime::saved_queues::SavedQueue;
use quorumfs_runtime::{Retry, mount_table};
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use serde_json::json;

use super::members;
use crate::setup::data_directory::DataDirectory;
use crate::setup::local_node::{self, LocalNode, POLL_INTERVAL, query};
use crate::setup::worker;

/// Holds the incarnation of a removed node while its setup is being undone, because it cannot ask the cluster
/// again.
const REMOVED_FILE: &str = "/etc/quorumfs/removed";
/// Follows the incarnation in [`REMOVED_FILE`] if the cluster ends with this node.
const WAS_ALONE: &str = " alone";
/// How long to retry without a response from the cluster. A node learns of its own removal within this time.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug, Args)]
pub struct LeaveArgs {
    /// The mount to remove. Not needed if this machine has only one, and no node.
    pub directory: Option<PathBuf>,
    /// Take this machine's node out of the cluster. Not needed if the machine has no mount.
    #[arg(long, conflicts_with = "directory")]
    pub cluster: bool,
    /// Remove the node without asking, even if only two remain, which cannot tolerate a failure.
    #[arg(long, short)]
    pub yes: bool,
}

pub fn run(connection: &Connection, wanted: &LeaveArgs, json: bool) -> anyhow::Result<()> {
    system::require_local_root(&connection.config)?;
    let directory = chosen_directory(wanted)?;
    let _lock = system::lock()?;
    let message = match (directory, &JoinedMount::all()[..]) {
        (Some(directory), _) => leave_mount(&directory)?,
        // The data directory counts too, so that a repetition does not go on to a former node's mount.
        _ if settings()?.http.is_some() || DataDirectory::configured()?.identity()?.cluster.is_some() => {
            ensure!(
                connection.node.is_empty(),
                "this command removes this machine's own node; omit --node and QUORUMFS_NODE, or use `quorumfs members remove`"
            );
            leave_cluster(wanted)?
        }
        _ if wanted.cluster => "This machine has no node; nothing was changed.".into(),
        (None, []) if worker::has_joined() => bail!(
            "this machine is a worker, whose containers may need their volumes; to remove it, run `systemctl disable --now quorumfs-volumes`, \
             and revoke its tokens, which `quorumfs token list` on a node shows"
        ),
        (None, []) => {
            "This machine has no node and no mount from `quorumfs join`; nothing was changed.".into()
        }
        (None, [only]) => leave_mount(&only.directory)?,
        (None, [first, ..]) => bail!(
            "this machine has several mounts; name one, as in `quorumfs leave {}`",
            operands([&first.directory])
        ),
    };
    print_result(json, json!({"message": message}), &message);
    Ok(())
}

/// Returns the mount that the user has named. If the command could mean either the node or a mount, the user
/// must choose.
fn chosen_directory(wanted: &LeaveArgs) -> anyhow::Result<Option<PathBuf>> {
    let mounts = JoinedMount::all();
    // `--yes` concerns only nodes, and a repetition finishes the removal that the cluster has confirmed.
    let means_node = wanted.cluster || wanted.yes || Path::new(REMOVED_FILE).exists();
    if wanted.directory.is_some() || means_node || mounts.is_empty() || settings()?.http.is_none() {
        return Ok(wanted.directory.clone());
    }
    let directories = Vec::from_iter(mounts.iter().map(|mount| mount.directory.to_string_lossy()));
    ensure!(
        std::io::stdin().is_terminal(),
        "this machine has both a node and a mount, so nothing was changed; run `quorumfs leave {}` to remove that mount, or \
         `quorumfs leave --cluster` to take the node out of the cluster",
        operands([&mounts[0].directory])
    );
    say_aside!(
        "This machine has both a node and a mount. Type {} to remove that mount, or cluster to take the node out of the cluster.",
        directories.join(" or ")
    );
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    if answer.trim() == "cluster" {
        return Ok(None);
    }
    let chosen = mounts
        .iter()
        .find(|mount| mount.directory == Path::new(answer.trim()));
    let chosen = chosen.context("that is not one of the choices; nothing was changed")?;
    Ok(Some(chosen.directory.clone()))
}

fn settings() -> anyhow::Result<Settings> {
    Ok(Settings::read(DEFAULT_FILE.as_ref())?.unwrap_or_default())
}

/// Removes the joined mount at `directory`, and returns what to tell the user. The caller holds the lock.
pub(super) fn leave_mount(directory: &Path) -> anyhow::Result<String> {
    let find = |path: &Path| {
        JoinedMount::all()
            .into_iter()
            .find(|mount| mount.directory == path)
    };
    let mut path = std::path::absolute(directory)?;
    // Resolving the path would hang in a mount that does not respond.
    if find(&path).is_none() {
        path = resolved(&path)?;
    }
    let Some(mount) = find(&path) else {
        let is_around =
            |mount: &mount_table::Mount| mount.kind == FILESYSTEM_TYPE && path.starts_with(&mount.path);
        let text = format!(
            "{FSTAB} has no line from `quorumfs join` for {}; nothing was changed",
            path.display()
        );
        let below = JoinedMount::all()
            .into_iter()
            .find(|mount| mount.directory.starts_with(&path));
        if let Some(below) = below {
            bail!(
                "{text}. Name each mount below it, as in `quorumfs leave {}`",
                operands([&below.directory])
            );
        }
        ensure!(
            !mount_table::read()?.iter().any(is_around),
            "{text}. Name the mount point, or use `umount`"
        );
        return Ok(text + ".");
    };
    let directory = mount.directory.to_string_lossy();
    unmount(&directory)?;
    // Their commit or recovery needs the token and the entry in fstab.
    if let Some(saved) = SavedQueue::all()
        .iter()
        .find(|saved| saved.mount_point == mount.directory)
    {
        bail!(
            "{directory} is unmounted, but still set up, because {}. To discard them instead, run `rm -r {}`. Then repeat this command",
            super::sync::describe(saved),
            quorumfs_local::output::quoted(&saved.path)
        );
    }
    if let Err(error) = make_mutable(&mount.directory) {
        say_aside!("{directory} is still immutable ({error}); to reuse it, run `chattr -i` on it");
    }
    let fstab: String = system::read(FSTAB)?
        .split_inclusive('\n')
        .filter(|line| JoinedMount::parse(line).as_ref() != Some(&mount))
        .collect();
    let mut message =
        format!("{directory} is unmounted and removed from {FSTAB}. Its files stay in the cluster.");
    if fstab
        .lines()
        .filter_map(JoinedMount::parse)
        .all(|other| other.token_file != mount.token_file)
    {
        let string = MountString::read(mount.token_file.as_ref()).ok();
        let id = string
            .as_ref()
            .and_then(|string| quorumfs_api_client::token_id(&string.token));
        message += &format!(
            "\nUnless another machine uses its token, run `quorumfs token revoke {}` on a node.",
            id.unwrap_or("NAME")
        );
        system::remove(&identity_file(&mount.token_file))?;
        system::remove(mount.token_file.as_ref())?;
    }
    system::rewrite(FSTAB, &fstab)?;
    if system::has_systemd() {
        let _ = systemctl(&["reset-failed", &directory]);
        systemctl(&["daemon-reload"])?;
    }
    Ok(message)
}

/// Undoes the protection that the mount gave the directory below it, if that exists and its filesystem has
/// such flags.
fn make_mutable(path: &Path) -> rustix::io::Result<()> {
    if let Ok(directory) = std::fs::File::open(path)
        && let Ok(flags) = ioctl_getflags(&directory)
        && flags.contains(IFlags::IMMUTABLE)
    {
        ioctl_setflags(&directory, flags - IFlags::IMMUTABLE)?;
    }
    Ok(())
}

fn unmount(directory: &str) -> anyhow::Result<()> {
    let table = mount_table::read()?;
    if let Some(mount) =
        mount_table::topmost(&table, directory.as_ref()).filter(|mount| mount.kind != "autofs")
    {
        ensure!(
            mount.kind == FILESYSTEM_TYPE,
            "another filesystem is mounted at {directory}; unmount it first"
        );
        if let Some(bound) = table
            .iter()
            .find(|other| other.device == mount.device && other.path != mount.path)
        {
            bail!(
                "{directory} is also mounted at {}; unmount that first",
                bound.path.display()
            );
        }
        // Its messages go to the terminal, because they say why it waits.
        let status = std::process::Command::new("umount")
            .arg(directory)
            .status()
            .context("cannot run umount")?;
        ensure!(
            status.success(),
            "cannot unmount {directory}, so nothing was changed; fix the cause, and repeat the command"
        );
    }
    // This comes second, because systemd would detach a mount that is in use.
    if table
        .iter()
        .any(|mount| mount.kind == "autofs" && mount.path == Path::new(directory))
    {
        let unit = system::run("systemd-escape", &["--path", "--suffix=automount", directory])?;
        systemctl(&["stop", &unit])?;
    }
    Ok(())
}

fn leave_cluster(wanted: &LeaveArgs) -> anyhow::Result<String> {
    let mut local = LocalNode::find().context("use `quorumfs members remove` for this node")?;
    let identity = local.data.identity()?;
    let incarnation = identity.cluster.and(identity.incarnation).with_context(|| {
        format!(
            "{} belongs to no cluster; mount its disk, or repeat `quorumfs join` to finish or undo it",
            local.data.0.display()
        )
    })?;
    let mut kept = vec![local.data.0.display().to_string()];
    kept.extend(Path::new(CA_DIRECTORY).exists().then(|| CA_DIRECTORY.into()));
    let kept = kept.join(", ");
    if system::read(REMOVED_FILE)?.trim_end_matches(WAS_ALONE) != incarnation {
        if local.address().is_none() {
            return Ok(format!(
                "No node is set up on this machine; nothing was changed. The files of an earlier one are in {kept}. To remove a \
                 mount, name its directory."
            ));
        }
        // The others may need its vote and its replicas.
        local.service.start()?;
        let suffix = if remove_member(wanted)? { WAS_ALONE } else { "" };
        system::write(REMOVED_FILE.as_ref(), &format!("{incarnation}{suffix}"), 0o600, 0)?;
    }
    local.service.stop()?;
    local.remove_setup()?;
    if system::read(REMOVED_FILE)?.ends_with(WAS_ALONE) {
        // A client may have stored a file since the check.
        let aside = local.data.set_aside(&incarnation, CA_DIRECTORY.as_ref())?;
        system::remove(REMOVED_FILE.as_ref())?;
        return Ok(format!(
            "This was the only node of a cluster without files. It is stopped, and its data directory's contents and its CA are \
             now in {}. The machine can run `quorumfs join` or `quorumfs init` again.",
            aside.display()
        ));
    }
    system::remove(REMOVED_FILE.as_ref())?;
    Ok(format!(
        "This node has left the cluster, and is stopped. Its files remain in {kept} and on any further disks. Keep them until \
         the other nodes have completed a scrub pass and report no lost data. They include the cluster's secrets, so do not \
         give them away. Move them elsewhere before the machine joins again."
    ))
}

/// Fails unless the cluster can end without loss. Directories alone do not count, because an invitation
/// creates one.
fn require_no_files(node: &Node) -> anyhow::Result<()> {
    let SnapshotsView { snapshots, .. } = query(node, ListSnapshots)?;
    let past = snapshots
        .iter()
        .map(|past| format!(".snapshots/{}/", past.snapshot.name));
    let node = &node.with_timeout(Some(SILENCE_TIMEOUT));
    for prefix in std::iter::once(String::new()).chain(past) {
        for entry in entries(node, files::with_prefix(prefix.as_bytes())) {
            let FileEntry { kind, path, .. } = entry?;
            ensure!(
                kind == "directory",
                "files such as {path:?} would be lost; let another node join first"
            );
        }
    }
    ensure!(
        query(node, ListMounts { all: None })?.is_empty(),
        "the mounts that `quorumfs mounts` lists may have uncommitted files; unmount or evict them first"
    );
    Ok(())
}

/// Returns once the cluster has removed this machine's node, or true if the cluster can end with it.
fn remove_member(wanted: &LeaveArgs) -> anyhow::Result<bool> {
    let node = local_node::client()?;
    let patience = || Retry::every(POLL_INTERVAL).within(SILENCE_TIMEOUT);
    let mut retry = patience();
    let mut is_confirmed = wanted.yes;
    loop {
        let error = match member_status(&node) {
            Ok(MemberStatus::Removed) => return Ok(false),
            Ok(MemberStatus::Alone) => {
                require_no_files(&node).context("this is the only node, so it stays")?;
                return Ok(true);
            }
            Ok(MemberStatus::Needed(reason)) => bail!("{reason}"),
            Ok(MemberStatus::Member { slot, peer }) => {
                if !std::mem::replace(&mut is_confirmed, true) {
                    members::confirm_removal(&peer, &[slot])?;
                }
                say_aside!(
                    "waiting for the other nodes to take over; `quorumfs members remove --cancel {slot}` cancels this"
                );
                let request = RemoveRequest {
                    slots: [slot].into(),
                    ..RemoveRequest::default()
                };
                match peer.reply(RemoveMembers { body: &request }) {
                    Ok(response) => {
                        let MembershipView { removal, warning, .. } = response.decode()?;
                        for text in warning.iter().chain(&removal) {
                            say_aside!("{text}");
                        }
                        if removal.is_none() {
                            return Ok(false);
                        }
                        retry = patience();
                        continue;
                    }
                    Err(error) if has_error_code(&error, ErrorCode::MembershipRefused) => return Err(error),
                    Err(error) => error,
                }
            }
            Err(error) => error,
        };
        ensure!(
            retry.again_blocking(),
            "the cluster has not confirmed the removal, so the node was not stopped: {error:#}\nRepeat the command when the \
             cluster is available. If `quorumfs members` on another node no longer lists this one, run `systemctl disable --now \
             quorumfs-node`."
        );
    }
}

enum MemberStatus {
    Removed,
    /// It is the only member, and serves requests.
    Alone,
    /// It cannot ask for its removal, for this reason.
    Needed(&'static str),
    /// `peer` is another member, which can still reach the leader when this node's key is revoked.
    Member {
        slot: u16,
        peer: Node,
    },
}

fn member_status(node: &Node) -> anyhow::Result<MemberStatus> {
    let own = query(node, GetStatus)?;
    if own.health.is_some_and(|health| health.removed) {
        return Ok(MemberStatus::Removed);
    }
    let slot = own.node.slot;
    let incarnation = own.node.incarnation;
    if matches!(&own.members[..], [only] if only.incarnation == incarnation) {
        return local_node::confirm_quorum(node).map(|()| MemberStatus::Alone);
    }
    let mut problems = Vec::from_iter(own.reason);
    for member in own.members.iter().filter(|member| member.slot != slot) {
        let peer = node.at(&member.http_address);
        match local_node::confirm_quorum(&peer).and_then(|()| query(&peer, GetStatus)) {
            Ok(status) if status.cluster_id == own.cluster_id && !status.members.is_empty() => {
                // A removal names a slot, which may belong to another machine by now.
                let holders = Vec::from_iter(status.members.iter().filter(|member| member.slot == slot));
                let is_listed = holders.iter().any(|holder| holder.incarnation == incarnation);
                if !is_listed && !status.is_leader {
                    problems.push(format!(
                        "node {} does not list this node, but may lag",
                        member.slot
                    ));
                    continue;
                }
                return Ok(if !is_listed {
                    MemberStatus::Removed
                } else if holders.len() > 1 {
                    MemberStatus::Needed(
                        "this node's slot is being replaced; repeat the command when that has finished",
                    )
                } else {
                    MemberStatus::Member { slot, peer }
                });
            }
            Ok(_) => problems.push(format!("{} is not in this cluster", member.http_address)),
            Err(error) => problems.push(format!("{error:#}")),
        }
    }
    bail!("{}", problems.join("; "))
}
