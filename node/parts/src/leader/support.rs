//! Whether all nodes understand a command, given the feature level of the cluster. Pure.

use quorumfs_metadata::level;
use quorumfs_proto::command::RenameMode;
use quorumfs_proto::{AclKind, Command, Operation};

/// See [`support_of`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    /// All nodes understand the command.
    Full,
    /// They will, and the client waits.
    Later,
    /// They will when the last member runs a new program. Until then programs do without.
    None,
}

/// Returns whether `command` is supported at the feature level `level`.
pub fn support_of(command: &Command, level: u32) -> Support {
    let is_missing = |needed_level: u32, operation: fn(&Operation) -> bool| {
        level < needed_level && command.operations.iter().any(operation)
    };
    let waits = is_missing(level::LOCKS, |operation| {
        matches!(operation, Operation::Locks { .. } | Operation::HeldBack { .. })
    });
    if waits {
        return Support::Later;
    }
    let has_substitute = is_missing(level::RANGES, |operation| match operation {
        Operation::Allocate { .. } | Operation::CopyRange { .. } | Operation::Accessed { .. } => true,
        Operation::Rename { mode, .. } => *mode == RenameMode::Whiteout,
        Operation::SetXattr { name, .. } | Operation::RemoveXattr { name, .. } => AclKind::of(name).is_some(),
        _ => false,
    });
    let has_substitute = has_substitute
        || is_missing(level::QUOTAS, |operation| {
            matches!(operation, Operation::SetQuota { .. })
        })
        || is_missing(level::SNAPSHOTS, |operation| {
            matches!(operation, Operation::Snapshot(_))
        })
        || is_missing(level::CONDITIONS, |operation| {
            matches!(
                operation,
                Operation::Remove { .. }
                    | Operation::CreateApart { .. }
                    | Operation::Require(_)
                    | Operation::LockPath { .. }
            )
        });
    match has_substitute {
        false => Support::Full,
        // A new cluster reaches its level within moments.
        true if level == level::FIRST => Support::Later,
        true => Support::None,
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::command::{FileRange, Privileges, Target};
    use quorumfs_proto::lock::LockAction;
    use quorumfs_proto::{InodeNumber, Name};

    use super::*;

    #[test]
    fn what_programs_can_do_without_is_refused_while_members_are_replaced() {
        let inode = InodeNumber(7);
        let allocate = Command::single(Operation::Allocate {
            inode: Target::Inode(inode),
            range: FileRange { offset: 0, length: 1 },
            clears: true,
            extends: false,
            privileges: Privileges::Keep,
        });
        assert_eq!(support_of(&allocate, level::FIRST), Support::Later);
        assert_eq!(support_of(&allocate, level::RANGES - 1), Support::None);
        assert_eq!(support_of(&allocate, level::RANGES), Support::Full);
        let lock = Command::single(Operation::Locks {
            inode,
            action: LockAction::State { locks: Vec::new() },
        });
        assert_eq!(support_of(&lock, level::LOCKS - 1), Support::Later);
        let old = Command::single(Operation::RemoveDirectory {
            parent: Target::Inode(inode),
            name: Name::new("a").unwrap(),
        });
        assert_eq!(support_of(&old, level::FIRST), Support::Full);
    }
}
