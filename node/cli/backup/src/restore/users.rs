//! Refuses a restore that would replace or remove a file that is locked or open for writing. Its application
//! would go on writing to a file without a name, and lose what it confirms. A WebDAV lock is ended
//! instead, because it can outlive its client by an hour.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;

use anyhow::bail;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use quorumfs_api::endpoints::{CheckReplacedFiles, OverrideLocks};
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::restores::{OverriddenFiles, ReplacedFile, ReplacedFiles};
use quorumfs_api_client::{encoded, has_error_code, unless};
use quorumfs_local::output::{printable, say_aside};
use quorumfs_local::tree::Entry;
use quorumfs_proto::query::FILES_ASKED_MAX;
use quorumfs_runtime::processes;

use super::plan::Action::Replace;
use super::plan::Plan;
use super::plan::State::Planned;
use super::target::{Storage, Target};
use super::views::{Live as _, Saved as _};
use crate::local::child;

/// Keeps a request within the node's limit, however its paths are escaped.
const PATH_BYTES_MAX: usize = 128 << 10;

/// A path in the target, and the status of the file there.
type Found = (Vec<u8>, fs::Metadata);

#[derive(Debug, derive_more::Display)]
struct InUse(String);

/// Whether a restore, from a backup or a snapshot, has failed only because a file is in use.
pub fn is_in_use(error: &anyhow::Error) -> bool {
    error.is::<InUse>() || has_error_code(error, ErrorCode::FileInUse)
}

pub(super) fn require_none(plan: &Plan) -> anyhow::Result<()> {
    for_replaced_files(plan, |files| require_unused(plan.target, files))
}

/// Names the WebDAV locks on the files that `plan` replaces or removes, and ends them unless it is a
/// `dry_run`.
pub(super) fn override_locks(plan: &Plan, dry_run: bool) -> anyhow::Result<()> {
    let Storage::Cluster(state) = &plan.target.storage else {
        return Ok(());
    };
    let verb = if dry_run { "would end" } else { "ended" };
    let mut named = BTreeSet::new();
    for_replaced_files(plan, |files| {
        let body = OverriddenFiles {
            path: encoded(&plan.target.to),
            files: files.iter().map(|(path, _)| encoded(path)).collect(),
            dry_run,
        };
        // A node of 0.6.0 has refused the restore if there is a lock.
        let locks = state.cluster.node.call(OverrideLocks { body: &body });
        for lock in unless(ErrorCode::NoSuchEndpoint, locks)?.unwrap_or_default() {
            let (holder, path) = (printable(&lock.holder), printable(&lock.path));
            let line = format!("{verb} the WebDAV lock of {holder} on /{path}");
            if named.insert(line.clone()) {
                say_aside!("{line}");
            }
        }
        Ok(())
    })
}

/// Passes the files that `plan` replaces or removes to `visit`, as many at a time as fit a request.
fn for_replaced_files(
    plan: &Plan,
    mut visit: impl FnMut(&[Found]) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let target = plan.target;
    let replaced = plan.items().filter(|item| item.state == Planned(Replace));
    let replaced = replaced.map(|item| anyhow::Ok(target.path_of(&plan.source.record(item.offset)?.path)));
    let may_delete = plan.may_delete();
    let removed = plan.unwanted().filter(|_| may_delete).cloned().map(Ok);
    let mut files = Vec::new();
    let mut path_bytes = 0;
    for top in replaced.chain(removed) {
        let mut left = vec![top?];
        while let Some(path) = left.pop() {
            // The writer reports an entry that it cannot reach.
            let Ok(Some((_, found))) = target.root.find(&path) else {
                continue;
            };
            if found.is_dir() && !target.is_excluded(&path) {
                let names = target.root.below(&path).and_then(|directory| directory.names());
                left.extend(names.iter().flatten().map(|name| child(&path, name)));
            } else if found.is_file() {
                path_bytes += path.len();
                files.push((path, found));
            }
            if files.len() == FILES_ASKED_MAX || path_bytes > PATH_BYTES_MAX {
                visit(&std::mem::take(&mut files))?;
                path_bytes = 0;
            }
        }
    }
    if files.is_empty() { Ok(()) } else { visit(&files) }
}

fn require_unused(target: &Target, files: &[Found]) -> anyhow::Result<()> {
    if let Storage::Cluster(state) = &target.storage {
        let files = files.iter().map(|(path, found)| ReplacedFile {
            inode: found.ino(),
            path: encoded(path),
        });
        let body = ReplacedFiles {
            path: encoded(&target.to),
            files: files.collect(),
        };
        let node = state.cluster.node;
        return node.call(CheckReplacedFiles { body: &body });
    }
    let local = processes::all()?.find_map(|id| {
        let name = printable(&processes::name(id)?);
        Some((format!("the process {id} ({name})"), used_by(id, files)?))
    });
    let locked = || files.iter().find(|(path, _)| is_locked(target, path));
    if let Some((user, (path, _))) = local.or_else(|| Some(("another process".into(), locked()?))) {
        bail!(InUse(format!(
            "{user} has {} locked or open for writing, so nothing was restored; stop it, and repeat the restore",
            target.shown(path)
        )));
    }
    Ok(())
}

/// Returns one of `files` that the process `id` has locked or opened for writing.
fn used_by(id: u32, files: &[Found]) -> Option<&Found> {
    fs::read_dir(format!("/proc/{id}/fdinfo"))
        .ok()?
        .flatten()
        .find_map(|descriptor| {
            let text = fs::read_to_string(descriptor.path()).ok()?;
            let field = |name| {
                text.lines()
                    .find_map(|line| line.strip_prefix(name))
                    .map(str::trim)
            };
            let flags = i32::from_str_radix(field("flags:")?, 8).ok()?;
            if flags & libc::O_ACCMODE == libc::O_RDONLY && field("lock:").is_none() {
                return None;
            }
            // The number comes first, because the status of a file on a dead mount would hang.
            let inode: u64 = field("ino:")?.parse().ok()?;
            let link = format!("/proc/{id}/fd/{}", descriptor.file_name().display());
            files.iter().find(|(_, found)| {
                found.ino() == inode && fs::metadata(&link).is_ok_and(|open| open.dev() == found.dev())
            })
        })
}

/// Finds the locks that `/proc` does not show: those of other users, and on a network filesystem those of
/// other machines.
fn is_locked(target: &Target, path: &[u8]) -> bool {
    let mut lock = libc::flock {
        l_type: libc::F_WRLCK as _,
        l_whence: libc::SEEK_SET as _,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    let file = target.root.place(path).and_then(|place| Entry::open(&place));
    let file = file.and_then(|entry| File::open(entry.path()));
    file.is_ok_and(|file| fcntl(&file, FcntlArg::F_OFD_GETLK(&mut lock)).is_ok())
        && i32::from(lock.l_type) != libc::F_UNLCK
}
