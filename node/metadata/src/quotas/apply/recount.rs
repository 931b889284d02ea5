//! Corrects the boundary that inodes record, in bounded steps, after a directory has become or ceased to be
//! one.
//!
//! A recount visits the subtree of that directory, and the trees without a name: they are detached or
//! removed, so no entry leads to them. For the root, and below [`level::SUBTREES`], it visits all directory
//! entries in key order instead, which no rename can disturb.
//!
//! Invariant: an entry whose record is stale follows the cursor in [`QuotaCount`], or lies in or below the
//! remaining entries of an [`Uncounted`] directory.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorumfs_proto::{FileKind, InodeNumber};

use super::links::follow_names;
use crate::apply::transaction::Transaction;
use crate::apply::writer::{KeptFor, RowWriter};
use crate::fault::{Failure, StorageFault};
use crate::limits::{COUNTED_ANCESTORS_MAX, level};
use crate::quotas::queries::ANCESTORS_MAX;
use crate::quotas::state::has_uncounted;
use crate::quotas::tables::Uncounted;
use crate::store::overlay::KeyRange;
use crate::tables::{Dirents, InodeRecord, Key as _, QuotaCount, Rows as _, Unlinked};

/// The [`Uncounted`] directory whose entries are the unlinked inodes.
const NAMELESS: InodeNumber = InodeNumber(0);

/// The progress of one step.
#[derive(Default)]
struct Step {
    rows_left: usize,
    /// The boundaries of the ancestors that were read.
    known: BTreeMap<InodeNumber, InodeNumber>,
    /// The number of ancestors and foreign names that were read.
    reads: u32,
}

pub(crate) fn has_entries(record: &InodeRecord) -> bool {
    record.attributes.kind == FileKind::Directory && record.attributes.size > 0
}

/// Keeps a directory in the recount if it is leaving a place that has yet to be visited. It must still record
/// its old parent.
pub(crate) fn keep_in_recount(transaction: &mut Transaction, inode: InodeNumber) -> Result<(), Failure> {
    let summary = &transaction.writer.summary;
    if !summary.quotas.is_counting
        || summary.feature_level < level::SUBTREES
        || !transaction.peek(inode)?.as_ref().is_some_and(has_entries)
    {
        return Ok(());
    }
    let (mut at, mut is_uncounted) = (inode, transaction.writer.contains::<Uncounted>(&NAMELESS)?);
    for _ in 0..ANCESTORS_MAX {
        if is_uncounted {
            break;
        }
        match transaction.peek(at)? {
            Some(record) if at != InodeNumber::ROOT => at = record.attributes.parent,
            _ => return Ok(()),
        }
        is_uncounted = transaction.writer.contains::<Uncounted>(&at)?;
    }
    transaction.writer.put_uncounted(inode);
    Ok(())
}

/// Applies [`crate::LogBody::CountForQuotas`].
pub(crate) fn count_for_quotas(writer: &mut RowWriter, entries_max: u32) -> Result<(), StorageFault> {
    if !writer.summary.quotas.is_counting {
        return Ok(());
    }
    // Directories may have moved since a snapshot, so today's boundaries would put its files into the wrong
    // scopes.
    let newest = writer.snapshots().next_back();
    if !newest.is_some_and(|newest| writer.summary.scopes.depends_on(newest.id)) {
        writer.kept_for = KeptFor::None;
    }
    let mut step = Transaction::new(writer, 0);
    let done = count_some(&mut step, entries_max.max(1) as usize);
    step.finish_step(done, "counting for quotas")
}

fn count_some(transaction: &mut Transaction, entries_max: usize) -> Result<(), Failure> {
    let mut step = Step {
        rows_left: entries_max,
        ..Step::default()
    };
    if let Some(after) = transaction.writer.get::<QuotaCount>(&())? {
        match count_entries(transaction, KeyRange::ALL.after(&after[..]), false, &mut step)? {
            Some(last) => transaction.writer.put::<QuotaCount>(&(), &last),
            None => transaction.writer.remove::<QuotaCount>(&()),
        }
    }
    // A search from the start would have to skip the tombstones of all directories that are done.
    let mut rest = KeyRange::prefix(Uncounted::PREFIX);
    while step.rows_left > 0
        && step.reads < COUNTED_ANCESTORS_MAX
        && let Some((directory, after)) = transaction.writer.layers.first::<Uncounted>(rest)?
    {
        let last = match directory {
            NAMELESS => find_nameless_trees(transaction, &after, &mut step)?,
            _ => count_entries(
                transaction,
                KeyRange::prefix(&directory).after(&after[..]),
                true,
                &mut step,
            )?,
        };
        match last {
            Some(last) => transaction.writer.put::<Uncounted>(&directory, &last),
            None => transaction.writer.remove::<Uncounted>(&directory),
        }
        rest = KeyRange::prefix(Uncounted::PREFIX).after(&Uncounted::key(&directory)[..]);
    }
    if !has_uncounted(&transaction.writer.layers)? {
        transaction.writer.quotas_mut().is_counting = false;
        transaction.writer.finish_scopes();
    }
    Ok(())
}

/// Adds the unlinked directories after the key `after`. Returns the last key, if more may follow.
fn find_nameless_trees(
    transaction: &mut Transaction,
    after: &[u8],
    step: &mut Step,
) -> Result<Option<Bytes>, Failure> {
    let inodes = transaction
        .writer
        .collect_keys::<Unlinked>(KeyRange::ALL.after(after), step.rows_left)?;
    step.rows_left -= inodes.len();
    for inode in &inodes {
        if transaction.peek(*inode)?.as_ref().is_some_and(has_entries) {
            transaction.writer.put_uncounted(*inode);
        }
    }
    Ok(inodes
        .last()
        .filter(|_| step.rows_left == 0)
        .map(|last| last.to_key().into()))
}

/// Corrects the entries in `range`, and if it `descends`, adds their subdirectories. Returns the last key, if
/// more may follow.
fn count_entries(
    transaction: &mut Transaction,
    range: KeyRange,
    descends: bool,
    step: &mut Step,
) -> Result<Option<Bytes>, Failure> {
    let entries_max = step.rows_left;
    let rows = transaction.writer.collect::<Dirents>(range, entries_max)?;
    step.rows_left -= rows.len().max(1);
    let mut last = match rows.last() {
        Some((key, _)) if rows.len() == entries_max => Some(Bytes::from(key.to_key())),
        _ => None,
    };
    let mut previous = None;
    let Step { known, reads, .. } = step;
    let is_bounded = transaction.writer.summary.feature_level >= level::MOUNT_TOKENS;
    // A step moves no directory and no boundary, so it needs to read each ancestor only once. That changes
    // where the step ends.
    let remembers_ancestors = transaction.writer.summary.feature_level >= level::TEAMS;
    for (at, (key, entry)) in rows.iter().enumerate() {
        if is_bounded && *reads >= COUNTED_ANCESTORS_MAX {
            last = Some(Bytes::from(rows[at - 1].0.to_key()));
            break;
        }
        let summary = &transaction.writer.summary;
        let mut passed = Vec::new();
        let towards = match previous {
            Some((directory, towards)) if directory == key.directory => towards,
            _ => summary.quota_within_known(key.directory, known, |inode| {
                passed.push(inode);
                transaction.peek(inode)
            })?,
        };
        previous = Some((key.directory, towards));
        *reads = reads.saturating_add(passed.len() as u32);
        // A walk that was cut off says nothing about the directories that it has passed.
        if remembers_ancestors && passed.len() < ANCESTORS_MAX {
            known.extend(passed.into_iter().map(|directory| (directory, towards)));
        }
        let Some(record) = transaction.peek(entry.inode)? else {
            continue;
        };
        if descends && has_entries(&record) {
            transaction.writer.put_uncounted(entry.inode);
        }
        let has_other_names = entry.kind != FileKind::Directory && record.attributes.links > 1;
        let is_elsewhere = record.quota_directory != towards;
        if has_other_names && transaction.writer.summary.feature_level >= level::IDENTITIES {
            if transaction
                .writer
                .set_foreign(entry.inode, key.clone(), is_elsewhere.then_some(towards))?
            {
                *reads = reads.saturating_add(follow_names(transaction, entry.inode)?);
            }
        } else if is_elsewhere
            && !(has_other_names
                && transaction
                    .writer
                    .summary
                    .leaves_scope(record.quota_directory, towards))
        {
            transaction.inode_mut(entry.inode)?.quota_directory = towards;
        }
    }
    Ok(last)
}

impl RowWriter {
    /// Starts a recount of the tree `top` from its first entry, even if one is already in progress.
    pub(crate) fn begin_recount(&mut self, top: InodeNumber) {
        if top == InodeNumber::ROOT || self.summary.feature_level < level::SUBTREES {
            self.put::<QuotaCount>(&(), &Bytes::new());
        } else {
            self.put_uncounted(top);
            self.put_uncounted(NAMELESS);
        }
        self.quotas_mut().is_counting = true;
    }

    fn put_uncounted(&mut self, directory: InodeNumber) {
        self.put::<Uncounted>(&directory, &Bytes::from(directory.to_key()));
    }
}
