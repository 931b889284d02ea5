//! Describes folders and memberships in the lists of users and groups.

use quorumfs_api::people::TeamMembershipView;

/// Returns the path of a folder, with a mark if it is gone.
pub fn folder(path: &str, is_missing: bool) -> String {
    if is_missing {
        format!("/{path} (gone)")
    } else {
        format!("/{path}")
    }
}

/// Returns `name`, followed by the limits of the membership if it has any.
pub fn membership(name: &str, membership: &TeamMembershipView) -> String {
    let part = membership
        .only
        .as_ref()
        .map(|path| folder(path, membership.missing));
    match (membership.read_only, part) {
        (false, None) => name.to_string(),
        (true, None) => format!("{name} (reads)"),
        (false, Some(part)) => format!("{name} (only {part})"),
        (true, Some(part)) => format!("{name} (reads only {part})"),
    }
}
