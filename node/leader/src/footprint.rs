//! Computes the inodes, quotas and disk space that a command affects, for write-lease decisions. Changes
//! nothing.

use std::collections::BTreeSet;

use quorumfs_leases::table::QuotaSpace;
use quorumfs_metadata::View;
use quorumfs_proto::command::{Condition, NameUse, Signature, Target};
use quorumfs_proto::lease::Allowance;
use quorumfs_proto::query::EntryDetail;
use quorumfs_proto::{Attributes, Command, FileKind, InodeNumber, Name, Operation, SessionId};

/// Maximum number of entries of a removed directory whose leases are recalled individually. A multipart
/// upload has no more parts.
const REMOVED_FILES_MAX: u64 = 10_000;
/// Maximum number of ancestors that are read to compare two trees.
const ANCESTORS_MAX: usize = 256;

/// Returns the inodes that `command` reads or writes. If that list is incomplete, also returns the trees that
/// it removes.
pub fn concerned_inodes(view: &View, command: &Command) -> (Vec<InodeNumber>, Vec<Attributes>) {
    let lookup = |parent, name: &_| Some(view.lookup(parent, name).ok()?.inode);
    let mut inodes = command.concerned_inodes(lookup);
    let trees = command
        .operations
        .iter()
        .filter(|operation| matches!(operation, Operation::Remove { .. }))
        .flat_map(|operation| found_by(view, operation))
        .filter(|found| found.kind == FileKind::Directory && found.size > 0);
    let trees = Vec::from_iter(trees);
    for (index, tree) in trees.iter().enumerate() {
        // Reading at most one directory bounds the work.
        let Some(files) = (index == 0).then(|| removed_files(view, command, tree)).flatten() else {
            return (inodes, trees);
        };
        inodes.extend(files);
        inodes.sort_unstable();
        inodes.dedup();
    }
    (inodes, Vec::new())
}

/// Returns all inodes below `directory`, if it has no subdirectories and `command` fails once it gains an
/// entry. The end of a multipart upload is such a command, and must not wait for mounts that work elsewhere.
fn removed_files(view: &View, command: &Command, directory: &Attributes) -> Option<Vec<InodeNumber>> {
    let requires_version = |operation: &Operation| match operation {
        Operation::Require(Condition::Entry { seen: Some(seen), .. }) => {
            seen.inode == directory.inode
                && seen
                    .content_version
                    .is_some_and(|version| version <= directory.content_version)
        }
        _ => false,
    };
    if directory.size > REMOVED_FILES_MAX || !command.operations.iter().any(requires_version) {
        return None;
    }
    let page = view
        .read_directory(directory.inode, 0, u32::MAX, EntryDetail::Name)
        .ok()
        .filter(|page| page.end)?;
    page.entries
        .iter()
        .map(|entry| (entry.kind != FileKind::Directory).then_some(entry.inode))
        .collect()
}

/// Returns the directories below which `command` invalidates the allowances of write leases, including the
/// sender's, because it changes which quotas apply there, or moves a tree into their quota.
pub fn trees_with_outdated_allowances(view: &View, command: &Command) -> Vec<InodeNumber> {
    let innermost = |directory| Some(quota_spaces_of(view, directory).first()?.directory);
    let mut trees = Vec::new();
    for (held, operation) in command.with_deferred() {
        match operation {
            Operation::SetQuota { directory, .. } | Operation::EndScope(directory) => trees.push(*directory),
            Operation::RebindScopes(copies) => {
                trees.extend(view.restored_scopes(copies).unwrap_or_default().into_values());
            }
            Operation::Rename {
                from_parent: Target::Inode(from),
                to_parent: Target::Inode(to),
                ..
            } if held.is_none() && from != to && innermost(*from) != innermost(*to) => {
                let directories = found_by(view, operation).filter(|found| found.kind == FileKind::Directory);
                let moved = Vec::from_iter(directories.map(|found| found.inode));
                if !moved.is_empty() {
                    trees.extend(moved);
                    // Their usage may still grow before the move, so no claim could cover it.
                    trees.extend(limits_between(view, *from, *to));
                }
            }
            _ => {}
        }
    }
    trees
}

/// Returns the quotas with limits that apply to only one of two directories. An exchange moves usage in both
/// directions.
fn limits_between(view: &View, one: InodeNumber, other: InodeNumber) -> Vec<InodeNumber> {
    let [one, other] = [one, other].map(|directory| {
        let spaces = quota_spaces_of(view, directory).into_iter();
        BTreeSet::from_iter(spaces.filter(has_limit).map(|space| space.directory))
    });
    one.symmetric_difference(&other).copied().collect()
}

fn has_limit(space: &QuotaSpace) -> bool {
    space.left.bytes.min(space.left.inodes) < u64::MAX
}

/// Whether `session` is confined to a tree that overlaps none of `trees`.
pub fn is_confined_outside(
    view: &View,
    session: SessionId,
    trees: impl IntoIterator<Item = InodeNumber>,
) -> bool {
    trees
        .into_iter()
        .all(|tree| is_confined_elsewhere(view, session, tree, &[]))
}

/// Whether `session` is confined to a tree that neither contains `path`, below the directory `from`, nor lies
/// inside it.
pub fn is_confined_elsewhere(view: &View, session: SessionId, from: InodeNumber, path: &[Name]) -> bool {
    let Some(token) = view.session_token(session).and_then(|id| view.mount_token(id)) else {
        return false;
    };
    let root = token.scope.root;
    // The session may have deferred the creation of the rest of the path.
    match path.iter().try_fold(from, |at, name| {
        view.lookup(at, name).map(|found| found.inode).map_err(|_| at)
    }) {
        Ok(directory) => !may_contain(view, root, directory) && !may_contain(view, directory, root),
        Err(ancestor) => !may_contain(view, root, ancestor),
    }
}

/// Returns false if the directory `inner` is known to be outside the tree of `outer`.
fn may_contain(view: &View, outer: InodeNumber, inner: InodeNumber) -> bool {
    let ancestors = ancestors(view, inner);
    ancestors.contains(&outer) || !ancestors.contains(&InodeNumber::ROOT)
}

/// Returns `directory` and its ancestors. The list is complete only if it ends with the root.
pub fn ancestors(view: &View, directory: InodeNumber) -> Vec<InodeNumber> {
    let parent = |at: &InodeNumber| {
        if *at == InodeNumber::ROOT {
            return None;
        }
        Some(view.attributes(*at).ok()?.parent)
    };
    std::iter::successors(Some(directory), parent)
        .take(ANCESTORS_MAX)
        .collect()
}

/// Returns the bytes that `command` reserves on the disks without writing them.
pub fn reserved_bytes(command: &Command) -> u64 {
    let reserved = command.operations.iter().map(|operation| match operation {
        Operation::Allocate {
            range, clears: false, ..
        } => range.length,
        _ => 0,
    });
    reserved.fold(0, u64::saturating_add)
}

/// Returns the quotas that apply to `inode`, innermost first.
pub fn quota_spaces_of(view: &View, inode: InodeNumber) -> Vec<QuotaSpace> {
    if !view.has_quotas() {
        return Vec::new();
    }
    // Errors can be ignored: a missing inode has no quotas, and corruption stops the node.
    let quotas = view.quotas_for_leases(inode).unwrap_or_default();
    Vec::from_iter(quotas.iter().map(QuotaSpace::from))
}

/// Returns the directories whose quotas `command` may change. A quota without limits, such as the directory
/// of a mount token, is left out, because nothing has to wait for it.
pub fn quotas_of(view: &View, command: &Command) -> Vec<InodeNumber> {
    if !view.has_quotas() {
        return Vec::new();
    }
    let inodes = command.signatures().flat_map(Signature::inodes);
    let mut inodes = Vec::from_iter(inodes.filter_map(Target::number));
    inodes.sort_unstable();
    inodes.dedup();
    Vec::from_iter(
        quota_spaces_of_all(view, &inodes)
            .iter()
            .filter(|space| has_limit(space))
            .map(|space| space.directory),
    )
}

/// Returns the distinct quotas that apply to any of `inodes`.
pub fn quota_spaces_of_all(view: &View, inodes: &[InodeNumber]) -> Vec<QuotaSpace> {
    let mut spaces = Vec::from_iter(inodes.iter().flat_map(|inode| quota_spaces_of(view, *inode)));
    spaces.sort_unstable_by_key(|space| space.directory);
    spaces.dedup();
    spaces
}

/// Returns the remaining quota of each of these directories.
pub fn spaces(view: &View, quotas: &[InodeNumber]) -> Vec<QuotaSpace> {
    let own = |directory: &InodeNumber| {
        let innermost = quota_spaces_of(view, *directory).into_iter().next();
        innermost.filter(|space| space.directory == *directory)
    };
    quotas.iter().filter_map(own).collect()
}

/// Returns the quotas that `command` affects, and an upper bound on the usage that it adds beyond the
/// allowance of its sender. That includes files that it moves or links into the tree.
pub fn growth_below_quotas(view: &View, command: &Command) -> (Vec<InodeNumber>, Allowance) {
    let quotas = quotas_of(view, command);
    if quotas.is_empty() || command.is_deferred() {
        return (quotas, Allowance::default());
    }
    let mut growth = command.growth_max();
    for operation in &command.operations {
        let signature = operation.signature();
        if signature.names().any(|(.., used)| used == NameUse::Given) {
            let linked = signature
                .inodes()
                .filter_map(|inode| view.attributes(inode.number()?).ok());
            let bytes = linked
                .chain(found_by(view, operation))
                .map(|file| file.allocated_bytes);
            growth.bytes = bytes.fold(growth.bytes, u64::saturating_add);
        }
    }
    (quotas, growth)
}

/// Whether `command` has names, and all of them refer to large files that no snapshot contains.
pub fn names_only_unkept_files(view: &View, command: &Command) -> bool {
    let operations = command.operations.iter();
    let mut found = operations
        .flat_map(|operation| found_by(view, operation))
        .peekable();
    found.peek().is_some() && found.all(|file| matches!(view.is_large_and_unkept(file.inode), Ok(true)))
}

/// Returns the inodes to which the names of `operation` refer.
fn found_by(view: &View, operation: &Operation) -> impl Iterator<Item = Attributes> {
    let names = operation.signature().names();
    names.filter_map(|(parent, name, _)| view.lookup(parent.number()?, name).ok())
}
