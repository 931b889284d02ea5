//! The modes of the entries that HTTP and S3 create, whose clients have no umask.
//!
//! A *team directory* is setgid, is writable by its group, and has no default ACL. New entries in it are
//! writable by that group too. The state machine uses this rule to recognize the directories that S3 created,
//! so changing it needs a new feature level.

use crate::acl::Acl;

/// The umask outside team directories. It does not apply if the directory has a default ACL.
pub const UMASK: u16 = 0o022;
/// The umask in a team directory.
pub const TEAM_UMASK: u16 = 0o002;

/// Whether a directory with this mode is setgid and seems writable by its group. If not, its ACLs do not
/// affect [`umask_in`].
pub fn has_team_mode(mode: u16) -> bool {
    mode & 0o2020 == 0o2020
}

/// Returns the umask in a directory with this mode and these encoded ACLs.
pub fn umask_in(mode: u16, access_acl: Option<&[u8]>, default_acl: Option<&[u8]>) -> u16 {
    // Granting a named user write permission sets the group's bit of the mode, but gives the group nothing.
    let lets_group_write = |encoded| {
        Acl::decode(encoded).is_ok_and(|list| list.is_none_or(|list| list.lets_owning_group_write()))
    };
    if has_team_mode(mode) && default_acl.is_none() && access_acl.is_none_or(lets_group_write) {
        TEAM_UMASK
    } else {
        UMASK
    }
}

/// Returns the permissions of a copy. A team may write what the owner could write and the group could read,
/// so private and read-only entries stay so.
pub fn mode_of_copy(original: u16, is_for_team: bool) -> u16 {
    let is_shared = is_for_team && original & 0o240 == 0o240;
    original & 0o777 | if is_shared { 0o020 } else { 0 }
}
