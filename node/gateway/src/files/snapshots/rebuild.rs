//! Restores a live tree to its state in a snapshot, using ordinary commands that share the snapshot's chunks.
//!
//! Existing directories keep their inodes, so their snapshots, quotas, mounts and the processes working in them are unaffected.
//! Unchanged files also keep their inodes. Every other entry is replaced by one command, or by several for a file with over a
//! thousand extents. The restore as a whole is not atomic; if it is interrupted, it must be run again.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::stream::{FuturesUnordered, StreamExt as _};
use quorumfs_proto::command::{AttributeChanges, IfExists, NewInode, SetTime, Target, XattrMode};
use quorumfs_proto::{
    Attributes, FileKind, FsError, InodeNumber, Operation, OperationResult, Query, XattrName,
};
use tokio::sync::Mutex;

use super::pairs::{Pair, Pairs, is_hard_linked, is_unchanged};
use crate::files::access::Access;
use crate::files::copying::{
    COMMAND_BYTES_MAX, CopyProgress, OPERATIONS_MAX, is_unprivileged_xattr, kind_like, processed, share,
    share_rest,
};
use crate::files::error::CallError;

/// The number of directories that are restored concurrently, so that small ones share log flushes.
const DIRECTORIES_MAX: usize = 4;
/// How long to retry after a quota error, because removed trees release their quota usage gradually.
const RECLAIMING_TIME: Duration = Duration::from_secs(30);
const SET_ID_BITS: u16 = 0o6000;

/// A live directory to restore to the state `wanted`.
pub(super) struct Directory {
    pub(super) wanted: Attributes,
    pub(super) inode: InodeNumber,
    /// The current attributes; `None` if the directory was just created.
    pub(super) present: Option<Attributes>,
}

/// The next command for one directory, and the subdirectories that remain to be restored.
#[derive(Default)]
struct Batch {
    operations: Vec<Operation>,
    /// The source of each inode that the command creates, with the index of the creating operation.
    made: Vec<(usize, Attributes)>,
    bytes: u64,
    below: Vec<Directory>,
}

/// One restore.
pub(super) struct Rebuild {
    pub(super) access: Access,
    pub(super) listed: CopyProgress,
    /// Whether to also restore setuid and setgid bits, file capabilities and `trusted.` attributes.
    pub(super) is_privileged: bool,
    /// Maps each hard-linked file in the snapshot to its live inode.
    pub(super) linked: Mutex<HashMap<InodeNumber, InodeNumber>>,
    /// The number of entries removed because they are not in the snapshot.
    pub(super) removed: AtomicU64,
}

impl Rebuild {
    /// Restores one entry. If it is a directory, returns it without restoring its contents.
    pub(super) async fn name(&self, parent: InodeNumber, pair: Pair) -> Result<Option<Directory>, CallError> {
        let mut batch = Batch::default();
        self.add(&mut batch, parent, pair).await?;
        self.send(&mut batch).await?;
        Ok(batch.below.pop())
    }

    /// Restores a directory recursively.
    pub(super) async fn tree(&self, top: Directory) -> Result<(), CallError> {
        self.remove_added(&top).await?;
        let (mut left, mut running) = (vec![top], FuturesUnordered::new());
        loop {
            while running.len() < DIRECTORIES_MAX
                && let Some(directory) = left.pop()
            {
                running.push(self.directory(directory));
            }
            match running.next().await {
                Some(below) => left.extend(below?),
                None => return Ok(()),
            }
        }
    }

    /// Removes the entries that are not in the snapshot. This runs first; otherwise a moved file would count twice against a quota.
    async fn remove_added(&self, top: &Directory) -> Result<(), CallError> {
        let mut left = Vec::from_iter(top.present.as_ref().map(|_| (top.wanted.inode, top.inode)));
        while let Some((wanted, inode)) = left.pop() {
            let (mut pairs, mut batch) = (Pairs::of(wanted, Some(inode)), Batch::default());
            while let Some(pair) = pairs.next(&self.access).await? {
                left.extend(
                    pair.directories()
                        .map(|(wanted, present)| (wanted.inode, present.inode)),
                );
                // If a hard-linked file is kept, its other names must be restored as links to it. Record it now, because removing
                // any of its links changes its ctime.
                if let (Some(wanted), Some(present)) = (&pair.wanted, &pair.other)
                    && pair.is_kept_hard_link()
                {
                    self.linked.lock().await.insert(wanted.inode, present.inode);
                }
                if pair.wanted.is_none() {
                    self.add(&mut batch, inode, pair).await?;
                }
                if batch.operations.len() >= OPERATIONS_MAX {
                    self.send(&mut batch).await?;
                }
            }
            self.send(&mut batch).await?;
        }
        Ok(())
    }

    async fn directory(&self, directory: Directory) -> Result<Vec<Directory>, CallError> {
        let Directory {
            wanted,
            inode,
            present,
        } = directory;
        let mut pairs = Pairs::of(wanted.inode, present.as_ref().map(|_| inode));
        let (mut batch, mut has_changed) = (Batch::default(), !is_unchanged(&wanted, present.as_ref()));
        if let Some(present) = present.filter(|_| has_changed) {
            self.set_xattrs(&wanted, inode, present.xattr_count).await?;
        }
        while let Some(pair) = pairs.next(&self.access).await? {
            // This entry was created after the restore began, so leave it alone.
            if pair.wanted.is_none() {
                continue;
            }
            has_changed |= pair.directories().is_none() && !pair.is_unchanged();
            self.add(&mut batch, inode, pair).await?;
            if batch.operations.len() >= OPERATIONS_MAX || batch.bytes >= COMMAND_BYTES_MAX {
                self.send(&mut batch).await?;
            }
        }
        // Set the directory's attributes last, because changing its entries updates its mtime.
        batch
            .operations
            .extend(has_changed.then(|| self.set_attributes(&wanted, Target::Inode(inode))));
        self.send(&mut batch).await?;
        Ok(batch.below)
    }

    async fn add(&self, batch: &mut Batch, parent: InodeNumber, pair: Pair) -> Result<(), CallError> {
        if let Some((wanted, present)) = pair.directories() {
            batch.below.push(Directory {
                wanted: wanted.clone(),
                inode: present.inode,
                present: Some(present.clone()),
            });
            return Ok(());
        }
        if pair.is_unchanged() {
            return Ok(());
        }
        if let (Some(wanted), Some(present)) = (&pair.wanted, &pair.other)
            && is_hard_linked(wanted)
            && self.linked.lock().await.get(&wanted.inode) == Some(&present.inode)
        {
            return Ok(());
        }
        let (parent, existing) = (Target::Inode(parent), IfExists::Refuse);
        batch.operations.extend(pair.other.map(|_| Operation::Remove {
            parent,
            name: pair.name.clone(),
        }));
        let (name, Some(wanted)) = (pair.name, pair.wanted) else {
            self.removed.fetch_add(1, Ordering::Relaxed);
            return Ok(());
        };
        let linked = if is_hard_linked(&wanted) {
            Some(self.linked.lock().await)
        } else {
            None
        };
        if let Some(made) = linked.as_ref().and_then(|linked| linked.get(&wanted.inode)) {
            batch.operations.push(Operation::Link {
                inode: Target::Inode(*made),
                parent,
                name,
                existing,
            });
            self.listed.count(1, 0);
            return Ok(());
        }
        let inode = NewInode {
            kind: kind_like(&self.access, &wanted).await?,
            mode: 0,
            uid: wanted.uid,
            gid: wanted.gid,
        };
        let (index, source) = (batch.operations.len(), wanted.inode);
        let made = Target::Created(index as u16);
        batch.operations.push(Operation::Create {
            parent,
            name,
            inode,
            existing,
        });
        if wanted.kind == FileKind::File {
            batch.operations.push(share(source, made, 0, wanted.size));
            batch.bytes += wanted.size;
        }
        batch.operations.push(self.set_attributes(&wanted, made));
        batch.made.push((index, wanted));
        // Send the batch now, because the file's other hard links need the new inode number.
        if let Some(mut linked) = linked {
            linked.extend(self.send(batch).await?.map(|made| (source, made)));
        }
        Ok(())
    }

    /// Commits the batch, and returns the last inode that it created.
    async fn send(&self, batch: &mut Batch) -> Result<Option<InodeNumber>, CallError> {
        if batch.operations.is_empty() {
            return Ok(None);
        }
        let (operations, began) = (std::mem::take(&mut batch.operations), Instant::now());
        let outcome = loop {
            match self.access.apply(operations.clone()).await {
                Err(CallError::Rejected(FsError::QuotaExceeded))
                    if self.removed.load(Ordering::Relaxed) > 0 && began.elapsed() < RECLAIMING_TIME =>
                {
                    tokio::time::sleep(RECLAIMING_TIME / 100).await
                }
                outcome => break outcome?,
            }
        };
        self.listed
            .count(batch.made.len() as u64, std::mem::take(&mut batch.bytes));
        let mut last = None;
        for (index, wanted) in std::mem::take(&mut batch.made) {
            let Some(&OperationResult::Entry { inode, .. }) = outcome.results.get(index) else {
                return Err(CallError::Rejected(FsError::Io));
            };
            let shared = processed(outcome.results.get(index + 1));
            if wanted.kind == FileKind::File && shared < wanted.size {
                share_rest(&self.access, wanted.inode, inode, shared, wanted.size).await?;
                self.access
                    .apply(vec![self.set_attributes(&wanted, Target::Inode(inode))])
                    .await?;
            }
            self.set_xattrs(&wanted, inode, 0).await?;
            if wanted.kind == FileKind::Directory {
                batch.below.push(Directory {
                    wanted,
                    inode,
                    present: None,
                });
            }
            last = Some(inode);
        }
        Ok(last)
    }

    fn set_attributes(&self, wanted: &Attributes, inode: Target) -> Operation {
        let keeps_set_id = self.is_privileged || wanted.kind == FileKind::Directory;
        let changes = AttributeChanges {
            mode: Some(if keeps_set_id {
                wanted.mode
            } else {
                wanted.mode & !SET_ID_BITS
            }),
            uid: Some(wanted.uid),
            gid: Some(wanted.gid),
            atime: Some(SetTime::At(wanted.atime)),
            mtime: Some(SetTime::At(wanted.mtime)),
            ..AttributeChanges::default()
        };
        Operation::SetAttributes { inode, changes }
    }

    /// Replaces the extended attributes of `to`, which currently has `present_count` of them, with those of `wanted`.
    async fn set_xattrs(
        &self,
        wanted: &Attributes,
        to: InodeNumber,
        present_count: u32,
    ) -> Result<(), CallError> {
        if wanted.xattr_count + present_count == 0 {
            return Ok(());
        }
        let is_permitted = |name: &XattrName| self.is_privileged || is_unprivileged_xattr(name);
        let (inode, mode, values) = (
            Target::Inode(to),
            XattrMode::Set,
            self.access.xattrs(wanted.inode).await?,
        );
        let present = match present_count {
            0 => Vec::new(),
            _ => self.access.query(Query::xattr_names(to)).await?,
        };
        for name in present {
            if is_permitted(&name) && values.iter().all(|(stays, _)| *stays != name) {
                self.access
                    .apply(vec![Operation::RemoveXattr { inode, name }])
                    .await?;
            }
        }
        // Send one command per attribute: a value can be 64 KiB, and the size of a command is limited.
        for (name, value) in values {
            if is_permitted(&name) {
                self.access
                    .apply(vec![Operation::SetXattr {
                        inode,
                        name,
                        value,
                        mode,
                    }])
                    .await?;
            }
        }
        Ok(())
    }
}
