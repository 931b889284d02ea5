//! Removes a tree for a user entry by entry, like `rm -r`. One command cannot do that, because a private file
//! could arrive in the tree after the decision.
//!
//! Invariant: a tree that is being replaced loses nothing until its replacement has its name, and is not
//! replaced unless the user may remove all of it.

use quorumfs_proto::command::{Condition, OpenBySender, RenameMode, Target};
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name, Operation};

use super::{Access, if_present, unless_outdated};
use crate::files::error::CallError;

/// The number of files that one command removes. Each takes up to three operations.
const BATCH_FILES_MAX: usize = 64;

/// A tree, and the name that it gets if it is replaced.
pub(super) struct Aside {
    top: Attributes,
    name: Name,
}

enum Step {
    Empty(Attributes),
    Remove(InodeNumber, Name),
}

impl Access {
    /// Prepares `operations`, which will end with `last`, so that they remove only empty directories. A tree
    /// that they replace is moved aside instead, and returned for [`Access::discard`]. Any other is emptied
    /// now.
    pub(super) async fn dismantle(
        &self,
        operations: &mut [Operation],
        last: Option<&Operation>,
    ) -> Result<Vec<Aside>, CallError> {
        if self.caller.rights.user().is_none() {
            return Ok(Vec::new());
        }
        let replaces = operations.iter().chain(last).any(|operation| {
            matches!(
                operation,
                Operation::Create { .. } | Operation::Link { .. } | Operation::Rename { .. }
            )
        });
        let mut trees = Vec::new();
        for operation in &mut *operations {
            if let Operation::Remove {
                parent: Target::Inode(directory),
                name,
            } = &*operation
                && Some(*directory) != self.unchecked_in
                && let Some(found) = self.known_entry(*directory, name).await?
                && found.kind == FileKind::Directory
            {
                let (parent, name) = (Target::Inode(*directory), name.clone());
                let aside =
                    Name::new(format!(".replaced-{:016x}", rand::random::<u64>())).expect("it is a name");
                let has_entries = found.size > 0;
                *operation = match replaces && has_entries {
                    true => Operation::Rename {
                        from_parent: parent,
                        from_name: name,
                        to_parent: parent,
                        to_name: aside.clone(),
                        mode: RenameMode::NoReplace,
                        held: OpenBySender::Yes,
                    },
                    false => Operation::RemoveDirectory { parent, name },
                };
                trees.extend(has_entries.then_some(Aside {
                    top: found,
                    name: aside,
                }));
            }
        }
        if trees.is_empty() {
            return Ok(trees);
        }
        let mut required = Vec::from_iter(operations.iter().chain(last).cloned());
        self.decide(&required).await?;
        if replaces {
            for tree in &trees {
                self.empty(&tree.top, None).await?;
            }
            return Ok(trees);
        }
        required.retain(|operation| {
            matches!(
                operation,
                Operation::Require(Condition::Entry { .. } | Condition::Unlocked { .. })
            )
        });
        if !required.is_empty() {
            self.apply_unchecked(required.clone()).await?;
        }
        required.retain(|operation| matches!(operation, Operation::Require(Condition::Unlocked { .. })));
        for tree in &trees {
            self.empty(&tree.top, Some(&required)).await?;
        }
        for operation in operations {
            if let Operation::Require(Condition::Entry { seen: Some(seen), .. }) = operation
                && trees.iter().any(|tree| tree.top.inode == seen.inode)
            {
                seen.content_version = None;
            }
        }
        Ok(Vec::new())
    }

    /// Removes trees that have been replaced, even if the client disconnects. What has become private since
    /// [`Access::dismantle`] stays under the hidden name.
    pub(super) async fn discard(&self, trees: Vec<Aside>) {
        for Aside { top, name } in trees {
            let access = self.clone();
            let removal = quorumfs_runtime::spawn(async move {
                access.empty(&top, Some(&[])).await?;
                let parent = Target::Inode(top.parent);
                access
                    .remove(Some(&[]), &[Operation::RemoveDirectory { parent, name }])
                    .await
            });
            if let Ok(Err(error)) = removal.await {
                tracing::warn!(%error, "a replaced directory remains under a name that begins with .replaced-");
            }
        }
    }

    /// Removes what the user may remove below `top`, with commands that begin with `required`, and then fails
    /// if that was not all. With `None`, it only checks.
    async fn empty(&self, top: &Attributes, required: Option<&[Operation]>) -> Result<(), CallError> {
        let mut is_complete = true;
        let mut note = |result: Result<(), CallError>| match unless_outdated(result) {
            Err(CallError::Denied(_)) => {
                is_complete = false;
                Ok(false)
            }
            result => result.map(|_| true),
        };
        let mut steps = vec![Step::Empty(top.clone())];
        while let Some(step) = steps.pop() {
            let directory = match step {
                Step::Empty(directory) => directory,
                Step::Remove(parent, name) => {
                    let parent = Target::Inode(parent);
                    note(
                        self.remove(required, &[Operation::RemoveDirectory { parent, name }])
                            .await,
                    )?;
                    continue;
                }
            };
            let (parent, held) = (Target::Inode(directory.inode), OpenBySender::Yes);
            let mut after = (directory.size > 0).then_some(0);
            while let Some(cookie) = after {
                let page = match if_present(self.page(directory.inode, cookie, None).await) {
                    Ok(page) => page.unwrap_or_default(),
                    Err(error) => {
                        note(Err(error))?;
                        break;
                    }
                };
                after = page.entries.last().filter(|_| !page.end).map(|last| last.cookie);
                let mut files = Vec::new();
                for entry in page.entries {
                    match entry.attributes.filter(|found| found.kind == FileKind::Directory) {
                        Some(found) => {
                            steps.extend([Step::Remove(directory.inode, entry.name), Step::Empty(found)])
                        }
                        None => files.push(Operation::Unlink {
                            parent,
                            name: entry.name,
                            held,
                        }),
                    }
                }
                for batch in files.chunks(BATCH_FILES_MAX) {
                    if !note(self.remove(required, batch).await)? {
                        // In a sticky directory, some of them may be the user's own.
                        for file in batch.chunks(1) {
                            note(self.remove(required, file).await)?;
                        }
                    }
                }
            }
        }
        is_complete.ok_or_else(|| self.denial())
    }

    async fn remove(&self, required: Option<&[Operation]>, removals: &[Operation]) -> Result<(), CallError> {
        match required {
            Some(required) => self.apply_decided(&[required, removals].concat()).await.map(drop),
            None => self.decide(removals).await.map(drop),
        }
    }
}
