//! Finds the version of an inode in a snapshot.
//!
//! Invariant: the journal names inodes by number, but a caller with limited rights gets one only through a
//! lookup, which applies the rules for snapshots.

use quorumfs_api::journal::KeptReason;
use quorumfs_proto::permissions::READ;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{Attributes, InodeNumber};

use super::record::Slot;
use crate::files::access::{Access, if_present, if_visible};
use crate::files::error::CallError;

/// The number of an inode's names under which it is sought.
pub(super) const NAMES_TRIED_MAX: usize = 4;

/// Returns `inode` as of `snapshot`, where it may have had one of `slots`.
pub(super) async fn version_in(
    access: &Access,
    snapshot: SnapshotId,
    inode: InodeNumber,
    slots: &[Slot],
) -> Result<Result<Attributes, KeptReason>, CallError> {
    if !access.is_after_horizon(snapshot).await? {
        return Ok(Err(KeptReason::NoSnapshot));
    }
    let found = if_present(access.attributes(inode.in_snapshot(snapshot)).await)?;
    let Some(found) = found.filter(|found| found.links > 0) else {
        return Ok(Err(KeptReason::NoSnapshot));
    };
    if access.reaches_everything() {
        return Ok(Ok(found));
    }
    for Slot { directory, name } in slots {
        if if_visible(access.may_see(*directory, snapshot).await)? == Some(true)
            && let Some(entry) = if_visible(access.lookup(None, directory.in_snapshot(snapshot), name).await)?
            && entry.inode == found.inode
            && access.may(&entry, READ).await?
        {
            return Ok(Ok(entry));
        }
    }
    Ok(Err(KeptReason::NotPermitted))
}
