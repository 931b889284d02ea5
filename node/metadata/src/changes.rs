//! Which inodes an applied entry changed, as far as clients can see it. Pure.

use quorumfs_proto::command::Target;
use quorumfs_proto::lease::{ChangedInode, ContentChange, OtherNames};
use quorumfs_proto::{Command, FileKind, InodeNumber, Operation, OperationResult, Outcome, SessionId};

use super::command::{ApplyResult, LogBody, LogCommand};

/// Returns who changed which inodes with the entry at `index`; `None` if no client can see a change.
pub fn changes_of(
    index: u64,
    command: &LogCommand,
    result: &ApplyResult,
) -> Option<(SessionId, Vec<ChangedInode>)> {
    if let ApplyResult::Outcome(Ok(outcome)) = result
        && outcome.changed_snapshots().next().is_some()
    {
        return Some((
            SessionId(0),
            outcome
                .changed_snapshots()
                .map(ChangedInode::without_names)
                .collect(),
        ));
    }
    let LogBody::Call(mutation) = &command.body else {
        // Of the other entries a rewrite changes what clients know: the chunks of a file. Attributes that the cluster adjusts by
        // itself are among the effects.
        let LogBody::Rewrite { inode, .. } = &command.body else {
            return None;
        };
        let change = ChangedInode::without_names(*inode);
        return Some((SessionId(0), vec![change]));
    };
    let ApplyResult::Outcome(Ok(outcome)) = result else {
        return None;
    };
    // The result of a mutation that was applied before has the index of that time.
    if outcome.index != index {
        return None;
    }
    let earlier = changed_earlier(&mutation.command);
    // An operation that changes an inode sets its ctime to the time of the command, unless programs saw the change before;
    // other inodes are only reported.
    let changed = outcome
        .touched
        .iter()
        .filter(|inode| inode.ctime >= command.stamp || earlier.contains(&inode.inode));
    let mut changes: Vec<ChangedInode> = changed
        .map(|attributes| ChangedInode {
            inode: attributes.inode,
            names: Vec::new(),
            other_names: match (attributes.kind, attributes.links) {
                (FileKind::Directory, 1..) => OtherNames::Kept,
                _ => OtherNames::Gone,
            },
            content: ContentChange::Same,
        })
        .collect();
    for (at, operation) in mutation.command.operations.iter().enumerate() {
        for (parent, name) in operation.names() {
            let parent = match parent {
                Target::Inode(inode) => Some(*inode),
                Target::Created(earlier) => entry(outcome, usize::from(*earlier)),
            };
            let directory = changes.iter_mut().find(|change| Some(change.inode) == parent);
            if let Some(directory) = directory {
                directory.names.push(name.clone());
            }
        }
        let written = operation.written_file();
        if let Some(file) = changes.iter_mut().find(|change| Some(change.inode) == written) {
            file.content = ContentChange::Changed;
        }
        // An inode that no session holds any more is not among those touched.
        let gone = match outcome.results.get(at) {
            Some(OperationResult::Removed { inode, .. }) => Some(*inode),
            Some(OperationResult::Renamed { other, .. }) => *other,
            _ => None,
        };
        if let Some(inode) = gone.filter(|gone| changes.iter().all(|change| change.inode != *gone)) {
            changes.push(ChangedInode::without_names(inode));
        }
    }
    Some((mutation.request.session, changes))
}

/// Returns the inodes whose change programs of the sender may have seen before the command.
fn changed_earlier(command: &Command) -> Vec<InodeNumber> {
    let written = command.operations.iter().filter_map(|operation| match operation {
        Operation::Write { inode, .. } => inode.number(),
        _ => None,
    });
    written.chain(command.held_back_inodes()).collect()
}

/// Returns the inode that the operation number `at` of a command made or found.
fn entry(outcome: &Outcome, at: usize) -> Option<InodeNumber> {
    match outcome.results.get(at) {
        Some(OperationResult::Entry { inode, .. }) => Some(*inode),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::command::{AttributeChanges, Held, NewKind, RenameMode};

    use super::super::tests::support::{Node, create, name, set, truncate, unlink};
    use super::*;

    /// Applies a command of session 1 and returns the inodes that it changed, with the names.
    fn changed(node: &mut Node, operation: Operation) -> Vec<(u64, usize)> {
        let body = LogBody::Call(node.mutation(SessionId(1), Command::single(operation)));
        let result = node.apply(body.clone()).result;
        let (index, stamp) = (node.index, node.view().last_stamp());
        let command = LogCommand { stamp, body };
        let (session, changes) = changes_of(index, &command, &result).unwrap();
        assert_eq!(session, SessionId(1));
        assert_eq!(
            changes_of(index + 1, &command, &result),
            None,
            "a repeated result"
        );
        changes
            .iter()
            .map(|change| (change.inode.0, change.names.len()))
            .collect()
    }

    #[test]
    fn a_change_names_the_inodes_that_it_touched_and_the_names_in_them() {
        let mut node = Node::with_sessions(1);
        let root = InodeNumber::ROOT;
        let directory = node.entry(create(root, "directory", NewKind::Directory));
        let file = node.entry(create(root, "file", NewKind::File));
        let found = changed(&mut node, create(directory, "new", NewKind::File));
        assert_eq!(found.len(), 2);
        assert!(found.contains(&(directory.0, 1)));
        let renamed = Operation::Rename {
            from_parent: Target::Inode(root),
            from_name: name("file"),
            to_parent: Target::Inode(directory),
            to_name: name("new"),
            mode: RenameMode::Replace,
            held: Held::NotOpen,
        };
        let found = changed(&mut node, renamed);
        for touched in [(root.0, 1), (directory.0, 1), (file.0, 0)] {
            assert!(found.contains(&touched), "{touched:?} in {found:?}");
        }
        assert_eq!(found.len(), 4, "the replaced file, too: {found:?}");
        assert_eq!(
            changed(&mut node, unlink(directory, "new", Held::NotOpen)).len(),
            2
        );
    }

    #[test]
    fn only_truncation_and_writes_change_content() {
        let mut node = Node::with_sessions(1);
        let file = node.entry(create(InodeNumber::ROOT, "file", NewKind::File));
        let chmod = AttributeChanges {
            mode: Some(0o600),
            ..AttributeChanges::default()
        };
        for (operation, content) in [
            (truncate(file, 10), ContentChange::Changed),
            (set(file, chmod), ContentChange::Same),
        ] {
            let body = LogBody::Call(node.mutation(SessionId(1), Command::single(operation)));
            let result = node.apply(body.clone()).result;
            let stamp = node.view().last_stamp();
            let changes = changes_of(node.index, &LogCommand { stamp, body }, &result);
            let of_file = changes.unwrap().1.into_iter().find(|change| change.inode == file);
            assert_eq!(of_file.map(|change| change.content), Some(content));
        }
    }
}
