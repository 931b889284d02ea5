//! Compares a live tree with its state in a snapshot. This is the first pass of a restore in place, and the only pass of a dry run.
//!
//! It changes nothing, and finds what the later passes must know in advance.

use std::collections::HashMap;

use quorumfs_proto::{Attributes, InodeNumber, Name};

use super::spared::Spared;
use crate::files::access::Access;
use crate::files::error::CallError;
use crate::files::pairs::{Pair, Pairs};

/// Adds up the changes that a survey finds.
pub(super) trait Tally {
    /// Counts an entry that would be added, replaced or removed with everything below it. It is at `path`, in the live directory
    /// `parent`. The entries of one directory arrive consecutively.
    async fn add(
        &mut self,
        access: &Access,
        parent: InodeNumber,
        path: &[Name],
        pair: &Pair,
    ) -> Result<(), CallError>;
}

/// The differences between a live tree and its state in a snapshot.
#[derive(Default)]
pub(super) struct Survey {
    /// Maps each hard-linked file that stays in place from its inode in the snapshot to its live inode. This must be known before
    /// any of its links is changed, because that changes its ctime.
    pub(super) kept_links: HashMap<InodeNumber, InodeNumber>,
    /// The directories with entries that are not in the snapshot: the state in the snapshot, and the live inode.
    pub(super) with_added: Vec<(Attributes, InodeNumber)>,
}

impl Survey {
    /// Compares the two states of `top`, which is at `path` in the directory `parent`, and everything below it.
    pub(super) async fn of(
        access: &Access,
        spared: &Spared,
        parent: InodeNumber,
        path: &[Name],
        top: &Pair,
        tally: &mut impl Tally,
    ) -> Result<Survey, CallError> {
        let (mut survey, mut left) = (Survey::default(), Vec::new());
        if let Some((wanted, present)) = top.directories() {
            left.push((path.to_vec(), wanted.clone(), present.inode));
        } else if !top.is_unchanged() {
            tally.add(access, parent, path, top).await?;
        }
        while let Some((mut path, directory, inode)) = left.pop() {
            let (mut pairs, mut has_added) = (Pairs::of(directory.inode, Some(inode)), false);
            while let Some(pair) = spared.next(&mut pairs, access).await? {
                has_added |= pair.wanted.is_none();
                path.push(pair.name.clone());
                if let Some((wanted, present)) = pair.directories() {
                    left.push((path.clone(), wanted.clone(), present.inode));
                } else if let (Some(wanted), Some(present)) = (&pair.wanted, &pair.other)
                    && pair.is_kept_hard_link()
                {
                    survey.kept_links.insert(wanted.inode, present.inode);
                } else if !pair.is_unchanged() {
                    tally.add(access, inode, &path, &pair).await?;
                }
                path.pop();
            }
            survey.with_added.extend(has_added.then_some((directory, inode)));
        }
        Ok(survey)
    }
}
