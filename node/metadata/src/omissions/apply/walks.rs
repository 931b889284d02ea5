//! Walks the trees that are being purged or marked as excluded, in bounded steps. The queue and its cursors
//! are rows, so a new leader continues where the previous one stopped.

use bytes::Bytes;
use quorumfs_proto::InodeNumber;

use crate::apply::writer::RowWriter;
use crate::fault::StorageFault;
use crate::omissions::tables::{WalkKind, Walks};
use crate::store::overlay::KeyRange;
use crate::tables::{Dirents, Inodes, Key as _};

/// Examining an entry in this many snapshots takes about as long as writing a row.
const SNAPSHOTS_PER_UNIT: usize = 16;

impl RowWriter {
    /// Applies [`crate::LogBody::WalkOmissions`].
    pub(crate) fn walk_omissions(&mut self, work_max: u32) -> Result<(), StorageFault> {
        let mut work_left = work_max.max(1) as usize;
        for key in self.collect_keys::<Walks>(KeyRange::ALL, work_left)? {
            if work_left == 0 {
                break;
            }
            work_left = work_left.saturating_sub(1 + self.walk_directory(key, work_left)?);
        }
        Ok(())
    }

    /// Visits the next entries of a directory, at least one. Returns the work done.
    fn walk_directory(
        &mut self,
        key: (WalkKind, InodeNumber),
        work_max: usize,
    ) -> Result<usize, StorageFault> {
        let (kind, directory) = key;
        let mut walk = self.get::<Walks>(&key)?.unwrap_or_default();
        let mut range = KeyRange::prefix(&directory);
        if let Some(after) = &walk.after {
            range = range.after(&after[..]);
        }
        let (entries, mark) = if kind == WalkKind::Purge {
            let entries = self.entries_ever(range)?;
            (entries.take(work_max).collect::<Result<_, _>>()?, None)
        } else if let Some(mark) = self
            .get::<Inodes>(&directory)?
            .and_then(|record| self.mark_within(&record))
        {
            (self.collect_keys::<Dirents>(range, work_max)?, Some(mark))
        } else {
            (Vec::new(), None)
        };
        let mut work = 0;
        for entry in entries {
            let written = self.write_count();
            if let Some(mark) = mark {
                self.mark_entry(&entry, mark)?;
            } else {
                self.purge_entry(&entry, &walk.snapshots)?;
                work += self.summary.snapshots.count() / SNAPSHOTS_PER_UNIT;
            }
            work += 1 + self.write_count() - written;
            if work >= work_max {
                walk.after = Some(Bytes::from(entry.to_key()));
                self.put::<Walks>(&key, &walk);
                return Ok(work);
            }
        }
        self.remove::<Walks>(&key);
        Ok(work)
    }
}
