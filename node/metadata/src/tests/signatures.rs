//! Asserts that a command changes only what its signatures declare. All other tests call this for every
//! entry.

use quorumfs_proto::command::{NameUse, Target};
use quorumfs_proto::lease::ContentChange;
use quorumfs_proto::{InodeNumber, OperationResult};

use crate::{Applied, ApplyResult, LogBody};

pub fn assert_kept(body: &LogBody, applied: &Applied) {
    let (Some(mutation), ApplyResult::Outcome(Ok(outcome))) = (body.mutation(), &applied.result) else {
        return;
    };
    let command = &mutation.command;
    let results = |at: usize| match outcome.results[at] {
        OperationResult::Entry { inode, .. } | OperationResult::Removed { inode, .. } => vec![inode],
        OperationResult::Renamed { inode, other } => Vec::from_iter(other.into_iter().chain([inode])),
        _ => Vec::new(),
    };
    let is = |target: Target, inode: InodeNumber| match target {
        Target::Inode(number) => number == inode,
        Target::Created(at) => results(at.into()) == [inode],
    };
    let names = || command.signatures().flat_map(|signature| signature.names());
    for change in &applied.effects.changed {
        let inode = change.inode;
        // No client can query an inode that has no name.
        if outcome.attributes_of(inode).is_none_or(|after| after.links == 0) {
            continue;
        }
        for name in &change.names {
            let is_stated = names().any(|(directory, stated, _)| is(directory, inode) && stated == name);
            assert!(is_stated, "{command} changes {name:?} in {inode}");
        }
        let is_made = outcome
            .results
            .contains(&OperationResult::Entry { inode, created: true });
        let mut written = command.signatures().filter_map(|signature| signature.content);
        assert!(
            change.content == ContentChange::Same || is_made || written.any(|(file, _)| is(file, inode)),
            "{command} changes the content of {inode}"
        );
        let is_stated = command.signatures().enumerate().any(|(at, signature)| {
            let is_found = |(_, _, used)| {
                used != NameUse::New && used != NameUse::Removed || results(at).contains(&inode)
            };
            signature.inodes().any(|target| is(target, inode)) || signature.names().any(is_found)
        });
        assert!(is_stated || is_made, "{command} changes {inode}");
    }
}
