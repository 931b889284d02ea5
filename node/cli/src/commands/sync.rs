//! `quorumfs sync`: waits until the cluster has committed all changes of a mount. Also tells the user about
//! the saved queues of this machine.

use std::path::PathBuf;

use anyhow::bail;
use clap::Args;
use quorumfs_api::load::SYNC_ATTRIBUTE;
use quorumfs_local::output::{printable, printable_path, quoted, say_aside};
use quorumfs_proto::codec;
use quorumfs_runtime::saved_queues::{QUEUE, SALVAGED, SavedQueue};
use rustix::io::Errno;

#[derive(Debug, Args)]
pub struct SyncArgs {
    /// A file or directory in each mount that is to commit.
    #[arg(required = true)]
    pub paths: Vec<PathBuf>,
}

pub fn run(wanted: &SyncArgs) -> anyhow::Result<()> {
    for path in &wanted.paths {
        let shown = printable_path(path);
        match rustix::fs::getxattr(path, SYNC_ATTRIBUTE, &mut [0u8; 0][..]) {
            Ok(_) => {}
            Err(Errno::NODATA | Errno::OPNOTSUPP) => {
                bail!(
                    "{shown} is no file or directory in a QuorumFS mount; check that it is mounted, and name its mount point"
                )
            }
            Err(error @ (Errno::IO | Errno::NOSPC | Errno::DQUOT)) => bail!(
                "the mount of {shown} could not commit all changes: {error}; `journalctl -t quorumfs-mount` shows which, and why"
            ),
            Err(error) => bail!("cannot sync {shown}: {error}"),
        }
    }
    Ok(())
}

/// Describes a saved queue, and what to do about it.
pub fn describe(saved: &SavedQueue) -> String {
    let (path, mount_point) = (printable_path(&saved.path), printable_path(&saved.mount_point));
    let fate = match &saved.refusal {
        Some(reason) if reason == SALVAGED => return format!("uncommitted changes of {mount_point} are kept in {path}, because {reason}"),
        Some(reason) => format!("They are not applied in place, because {}. To keep their data", printable(reason)),
        None if is_damaged(saved) => "No mount will commit them, because their file is damaged. To keep what is intact".to_owned(),
        None => "A mount of the same directory there, with the same token, commits them. If none ever will, and you need their data".to_owned(),
    };
    format!(
        "uncommitted changes of {mount_point} wait in {path}. {fate}, run `mount -o recover={} {}`, or add that option to any \
         command that mounts the cluster. This stores the data among the recovered files",
        quoted(&saved.path),
        quoted(&saved.mount_point)
    )
}

/// Whether the changes cannot be read, or fail the checksum with which every format ends.
fn is_damaged(saved: &SavedQueue) -> bool {
    match std::fs::read(saved.path.join(QUEUE)) {
        Ok(file) => codec::open_checked::<SavedQueue>(&file).is_err(),
        Err(error) => Errno::from_io_error(&error) == Some(Errno::IO),
    }
}

/// Names the saved queues of this user on standard error, which works without the cluster.
pub fn name_saved_queues() {
    for saved in SavedQueue::all() {
        say_aside!("{}", describe(&saved));
    }
}
