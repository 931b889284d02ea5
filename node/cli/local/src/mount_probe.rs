//! Finds out whether a mount is in contact with its cluster.
//!
//! During an outage, a mount answers stat(2), statfs(2) and opendir(3) of its root from memory. Their success
//! therefore proves nothing, and neither does that of the attributes which the mount process computes itself.

use std::path::Path;

use nix::errno::Errno;
use nix::sys::statvfs::{Statvfs, statvfs};

/// Mounts of every version ask the leader for this attribute, also if the directory has no quota.
const QUOTA_ATTRIBUTE: &str = "user.quorumfs.quota";

/// What a mount has replied.
pub enum Contact {
    /// The cluster has responded.
    Confirmed(Statvfs),
    /// This user may not read the root, and so gets only answers that may come from memory.
    Unknown(Statvfs),
    /// The mount has not reached its cluster since it was started.
    NotYet,
}

/// Asks the cluster through the mount at `root`. During an outage this waits, so call it on its own thread.
/// Fails with ENOENT or ESTALE if the mounted directory was deleted.
pub fn ask(root: &Path) -> Result<Contact, Errno> {
    let space = statvfs(root)?;
    if space.blocks() == 0 && space.files() == 0 {
        return Ok(Contact::NotYet);
    }
    let asked = rustix::fs::getxattr(root, QUOTA_ATTRIBUTE, &mut [0u8; 0][..]);
    let contact = match asked.map_err(|errno| Errno::from_raw(errno.raw_os_error())) {
        Err(errno @ (Errno::EIO | Errno::EINTR | Errno::ENOTCONN | Errno::ECONNABORTED)) => {
            return Err(errno);
        }
        // If the cluster has refused the token, the next call fails too.
        Err(Errno::EACCES) => Contact::Unknown(space),
        // Any other error, such as ENODATA, is a response.
        _ => Contact::Confirmed(space),
    };
    // The space is reported even for a deleted directory.
    match nix::sys::stat::stat(root)?.st_nlink {
        0 => Err(Errno::ENOENT),
        _ => Ok(contact),
    }
}
