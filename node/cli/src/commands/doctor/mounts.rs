//! Checks how `sync` and `updatedb` treat the mounts of this machine, however they were made, and what
//! they have left on its disk.
//!
//! Invariant: the findings are only notices, and a mount that does not reply causes none.

use std::collections::HashSet;
use std::path::Path;
use std::time::{Duration, Instant};

use quorumfs_api::load::SYNC_LISTENER_ATTRIBUTE;
use quorumfs_local::joined_mounts::{FILESYSTEM_TYPE, JoinedMount};
use quorumfs_local::output::quoted;
use quorumfs_local::progress::in_background;
use quorumfs_local::updatedb;
use quorumfs_runtime::mount_table::{self, Mount};
use quorumfs_runtime::saved_queues::SavedQueue;

use super::CheckResult::Notice;
use super::Examination;

/// The reply needs no cluster, but the mount process may be stopped.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

const IS_OFF: &str = "that needs a mount by root without `nosync-listener`, and access to loop devices \
    (`modprobe loop`). `journalctl -t quorumfs-mount` shows what is missing; fix it, and mount again";

pub(super) fn check(found: &mut Examination) {
    let table = mount_table::read().unwrap_or_default();
    let has_mounts =
        table.iter().any(|mount| mount.kind == FILESYSTEM_TYPE) || !JoinedMount::all().is_empty();
    if has_mounts && updatedb::enters_mounts() {
        found.note(Notice, "locate", updatedb::advice());
    }
    for saved in SavedQueue::all() {
        found.note(Notice, "saved queue", crate::commands::sync::describe(&saved));
    }
    let replies = Vec::from_iter(writable(&table).into_iter().map(|path| {
        let root = path.to_owned();
        (path, in_background(move || ignores_sync(&root)))
    }));
    let deadline = Instant::now() + REPLY_TIMEOUT;
    for (path, reply) in replies {
        if reply.recv_timeout(deadline.saturating_duration_since(Instant::now())) == Ok(true) {
            let path = path.to_string_lossy();
            let text = format!(
                "plain `sync` commits nothing here: {IS_OFF}. Until then, use `quorumfs sync {}`",
                quoted(&*path)
            );
            found.note(Notice, &path, text);
        }
    }
}

/// Returns one visible root of each writable mount.
fn writable(table: &[Mount]) -> Vec<&Path> {
    let mut devices = HashSet::new();
    table
        .iter()
        .filter(|mount| mount.kind == FILESYSTEM_TYPE && mount.root == "/" && mount.option("ro").is_none())
        .filter(|mount| mount_table::topmost(table, &mount.path) == Some(*mount))
        .filter(|mount| devices.insert(mount.device.clone()))
        .map(|mount| mount.path.as_path())
        .collect()
}

fn ignores_sync(root: &Path) -> bool {
    let mut value = [0u8; 16];
    rustix::fs::getxattr(root, SYNC_LISTENER_ATTRIBUTE, &mut value[..])
        .is_ok_and(|length| value[..length] == *b"off")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_writable_mount_is_asked_once_at_its_root() {
        let table = mount_table::parse_mounts(
            b"1 0 0:1 /sub /part rw - fuse.quorumfs q rw
2 0 0:1 / /whole rw - fuse.quorumfs q rw
3 0 0:1 / /again rw - fuse.quorumfs q rw
4 0 0:2 / /snapshot ro - fuse.quorumfs q ro
5 0 0:3 / /hidden rw - fuse.quorumfs q rw
6 5 0:4 / /hidden rw - tmpfs none rw",
        );
        assert_eq!(writable(&table), [Path::new("/whole")]);
    }
}
