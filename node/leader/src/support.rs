//! Checks whether the cluster's feature level supports a command.

use quorumfs_metadata::level;
use quorumfs_proto::command::RenameMode;
use quorumfs_proto::{AclKind, Command, Operation};

/// Whether the cluster can execute a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    /// All nodes understand the command.
    Full,
    /// The command is not supported yet, and the client should retry.
    Later,
    /// The command fails as unsupported until the last member has been upgraded.
    None,
}

/// Returns whether `command` is supported at the feature level `level`.
pub fn support_of(command: &Command, level: u32) -> Support {
    let missing = command.operations.iter().map(level_of);
    let mut missing = missing.filter(|needed| *needed > level).peekable();
    if missing.peek().is_none() {
        return Support::Full;
    }
    // The client should retry in two cases: a new cluster raises its level within moments, and applications
    // have no fallback for unsupported locks.
    if level == level::FIRST || missing.any(|needed| needed == level::LOCKS) {
        Support::Later
    } else {
        Support::None
    }
}

/// Returns the feature level that introduced `operation` with these arguments.
fn level_of(operation: &Operation) -> u32 {
    match operation {
        Operation::Rename { mode, .. } if *mode == RenameMode::Whiteout => level::RANGES,
        Operation::SetXattr { name, .. } | Operation::RemoveXattr { name, .. }
            if AclKind::of(name).is_some() =>
        {
            level::RANGES
        }
        _ => operation.signature().level,
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::command::{FileRange, Privileges, Target};
    use quorumfs_proto::lock::LockAction;
    use quorumfs_proto::{InodeNumber, Name};

    use super::*;

    #[test]
    fn optional_features_are_refused_during_upgrade() {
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
