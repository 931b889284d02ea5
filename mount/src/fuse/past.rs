//! The checks in snapshots that the kernel cannot make, because it sees only the attributes of that time.
//!
//! Invariant: attributes in a snapshot are never altered, so that backups preserve them. Today's permissions
//! are therefore checked when a file or directory is opened, and when a link or an attribute is read.

use quorumfs_fs::Filesystem;
use quorumfs_proto::{Attributes, FsError, InodeNumber, Name};

use super::credentials::Credentials;
use super::delegated_ids::is_delegated;

/// A request to open an inode in a snapshot.
pub struct Visit {
    pub visitor: Credentials,
    /// False on a mount of one snapshot, which its administrator has chosen to show.
    pub is_in_snapdir: bool,
    /// A directory at which the snapshot was entered, and the entries from there, if they are known.
    pub path: Option<(InodeNumber, Vec<(Name, InodeNumber)>)>,
}

impl Visit {
    /// Fails unless the visitor has the `wanted` permissions today too.
    pub async fn require(self, fs: &Filesystem, wanted: u16) -> Result<(), FsError> {
        let visitor = self.visitor;
        if is_privileged(visitor) {
            return Ok(());
        }
        if self.is_in_snapdir {
            require_person(fs, visitor)?;
        }
        // After ESTALE, the kernel looks the path up again.
        let (top, path) = self.path.ok_or(FsError::Stale)?;
        fs.snapshots()
            .require_open_today(top, &path, wanted, visitor.uid(), |gid| visitor.is_in(gid))
            .await
    }
}

/// Fails unless `visitor` may enter `top`, which is an entry of a `.snapshots` directory.
pub async fn require_entrance(
    fs: &Filesystem,
    visitor: Credentials,
    top: &Attributes,
) -> Result<(), FsError> {
    if is_privileged(visitor) {
        return Ok(());
    }
    require_person(fs, visitor)?;
    let is_in_group = |gid| visitor.is_in(gid);
    fs.snapshots()
        .require_reachable(top, visitor.uid(), is_in_group)
        .await
}

fn is_privileged(visitor: Credentials) -> bool {
    visitor.is_root() || visitor.may_search_everywhere()
}

fn require_person(fs: &Filesystem, visitor: Credentials) -> Result<(), FsError> {
    let is_admitted = visitor
        .local_uid()
        .is_none_or(|uid| fs.snapshots().admits(uid, is_delegated));
    is_admitted.ok_or(FsError::AccessDenied)
}
