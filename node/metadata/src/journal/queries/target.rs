//! Decides which events and gaps concern a path, by the names of then and by the inodes of today.

use quorumfs_proto::journal::{Change, Location, Subject};
use quorumfs_proto::{FileKind, InodeNumber, Name};

use crate::fault::StorageFault;
use crate::journal::segments::is_naming;
use crate::journal::tables::RecordedDirectory;
use crate::tables::{DirentKey, Dirents};
use crate::view::View;

/// The path of a query, and what has it today.
pub(super) struct Target<'a> {
    pub(super) path: &'a [Name],
    /// The directories above the path, from the root on, as far as they exist.
    pub(super) ancestors: Vec<InodeNumber>,
    /// The inode that has the path.
    pub(super) subject: Option<Subject>,
}

/// How a recorded directory relates to a [`Target`].
#[derive(Clone, Copy, Default)]
pub(super) struct Relation {
    /// The number of names in its path, if the target's path begins with them.
    depth: Option<usize>,
    /// Whether it was the target, or below it.
    is_inside: bool,
}

impl<'a> Target<'a> {
    pub(super) fn resolve(view: &View, path: &'a [Name]) -> Result<Target<'a>, StorageFault> {
        let mut ancestors = Vec::new();
        let mut subject = Some(Subject {
            inode: InodeNumber::ROOT,
            kind: FileKind::Directory,
        });
        for name in path {
            let Some(directory) = subject.take().filter(is_directory) else {
                break;
            };
            ancestors.push(directory.inode);
            let entry = view.get::<Dirents>(&DirentKey::new(directory.inode, name))?;
            subject = entry.map(|entry| Subject {
                inode: entry.inode,
                kind: entry.kind,
            });
        }
        Ok(Target {
            path,
            ancestors,
            subject,
        })
    }

    /// Returns the relation of each of a row's directories.
    pub(super) fn relations(&self, directories: &[RecordedDirectory]) -> Vec<Relation> {
        let mut relations: Vec<Relation> = Vec::with_capacity(directories.len());
        for directory in directories {
            let mut relation = match &directory.entry {
                None => Relation {
                    depth: Some(0),
                    is_inside: false,
                },
                Some((parent, name)) => {
                    let above = relations.get(*parent as usize).copied().unwrap_or_default();
                    let depth = self.depth_of(above, name);
                    Relation {
                        depth: depth.filter(|_| !directory.follows_omission),
                        is_inside: above.is_inside,
                    }
                }
            };
            relation.is_inside |= relation.depth == Some(self.path.len()) || self.is(directory.inode);
            relations.push(relation);
        }
        relations
    }

    /// Whether `change` happened at or below the target, or gave or took the name of a directory above it.
    pub(super) fn matches(&self, change: &Change, relations: &[Relation]) -> bool {
        let mut subjects = change.replaced.iter().chain([&change.subject]);
        self.matches_name(change, &change.location, change.subject, relations)
            || subjects.any(|subject| self.matches_inode(change, subject.inode))
            || (change.from.as_ref())
                .is_some_and(|from| self.matches_name(change, from, change.subject, relations))
            || (change.replaced)
                .is_some_and(|replaced| self.matches_name(change, &change.location, replaced, relations))
    }

    /// Whether the name under which `change` is listed concerns the target, whichever inode has it.
    pub(super) fn has_location_of(&self, change: &Change, relations: &[Relation]) -> bool {
        self.matches_name(change, &change.location, change.subject, relations)
    }

    /// Whether the last of a gap's `directories` is above, at or below the target.
    pub(super) fn overlaps(&self, directories: &[RecordedDirectory]) -> bool {
        let innermost = directories.last().zip(self.relations(directories).pop());
        innermost.is_some_and(|(directory, relation)| {
            relation.is_inside || relation.depth.is_some() || self.ancestors.contains(&directory.inode)
        })
    }

    fn matches_inode(&self, change: &Change, inode: InodeNumber) -> bool {
        self.is(inode) || (is_naming(change.kind) && self.ancestors.contains(&inode))
    }

    fn matches_name(
        &self,
        change: &Change,
        location: &Location,
        subject: Subject,
        relations: &[Relation],
    ) -> bool {
        let Some(above) = relations.get(location.directory as usize) else {
            return false;
        };
        let depth = location
            .name
            .as_ref()
            .and_then(|name| self.depth_of(*above, name));
        let takes_tree = is_naming(change.kind) && is_directory(&subject);
        above.is_inside || depth.is_some_and(|depth| depth == self.path.len() || takes_tree)
    }

    /// Returns the number of names in the path of an entry, if the target's path begins with them.
    fn depth_of(&self, above: Relation, name: &Name) -> Option<usize> {
        let depth = above.depth?;
        (self.path.get(depth) == Some(name)).then_some(depth + 1)
    }

    fn is(&self, inode: InodeNumber) -> bool {
        self.subject.is_some_and(|subject| subject.inode == inode)
    }
}

pub(super) fn is_directory(subject: &Subject) -> bool {
    subject.kind == FileKind::Directory
}
