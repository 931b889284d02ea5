//! Makes a present tree like one of a snapshot, with ordinary commands that share its content.
//!
//! Directories that exist stay the same inodes, with their snapshots, quotas, mounts and the programs in them; so do files that have
//! not changed. Any other entry is replaced in one command, or a file of over a thousand extents in several. The tree as a whole is
//! not replaced at one moment: a restore that was interrupted is made again.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::stream::{FuturesUnordered, StreamExt as _};
use quorumfs_proto::command::{AttributeChanges, IfExists, NewInode, SetTime, Target, XattrMode};
use quorumfs_proto::{
    Attributes, FileKind, FsError, InodeNumber, Operation, OperationResult, Query, XattrName,
};
use tokio::sync::Mutex;

use super::pairs::{Pair, Pairs, has_several_names, is_unchanged};
use crate::files::access::Access;
use crate::files::copying::{
    COMMAND_BYTES_MAX, Listed, OPERATIONS_MAX, kind_like, processed, share, share_rest,
};
use crate::files::error::CallError;

/// Directories that are worked on at once, so that small ones share the flushes of the log.
const DIRECTORIES_MAX: usize = 4;
/// Time that removed trees get to leave their quotas, which they do in steps.
const RECLAIMING_TIME: Duration = Duration::from_secs(30);
const SET_ID_BITS: u16 = 0o6000;

/// A present directory that is to be like `wanted`.
pub(super) struct Directory {
    pub(super) wanted: Attributes,
    pub(super) inode: InodeNumber,
    /// How it is; `None` if it was just made.
    pub(super) present: Option<Attributes>,
}

/// The next command for one directory, and the directories found in it.
#[derive(Default)]
struct Batch {
    operations: Vec<Operation>,
    /// What it makes, by the index of the operation.
    made: Vec<(usize, Attributes)>,
    bytes: u64,
    below: Vec<Directory>,
}

/// One restore.
pub(super) struct Rebuild {
    pub(super) access: Access,
    pub(super) listed: Listed,
    /// Whether set-id bits, capabilities and trusted attributes come back too.
    pub(super) is_privileged: bool,
    /// The present inodes of files with several names.
    pub(super) linked: Mutex<HashMap<InodeNumber, InodeNumber>>,
    /// Names that the snapshot does not have.
    pub(super) removed: AtomicU64,
}

impl Rebuild {
    /// Rebuilds one name. Returns the directory that it has then, if any, whose entries are not looked at yet.
    pub(super) async fn name(&self, parent: InodeNumber, pair: Pair) -> Result<Option<Directory>, CallError> {
        let mut batch = Batch::default();
        self.add(&mut batch, parent, pair).await?;
        self.send(&mut batch).await?;
        Ok(batch.below.pop())
    }

    /// Rebuilds a directory with all below it.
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

    /// Comes first, or a file that was moved would count twice towards a quota.
    async fn remove_added(&self, top: &Directory) -> Result<(), CallError> {
        let mut left = Vec::from_iter(top.present.as_ref().map(|_| (top.wanted.inode, top.inode)));
        while let Some((wanted, inode)) = left.pop() {
            let (mut pairs, mut batch) = (Pairs::of(wanted, Some(inode)), Batch::default());
            while let Some(pair) = pairs.next(&self.access).await? {
                left.extend(
                    pair.directories()
                        .map(|(wanted, present)| (wanted.inode, present.inode)),
                );
                // The other names of a file that stays become links to it. Noted now, because removing one of them changes its ctime.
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
            // It is younger than the restore.
            if pair.wanted.is_none() {
                continue;
            }
            has_changed |= pair.directories().is_none() && !pair.is_unchanged();
            self.add(&mut batch, inode, pair).await?;
            if batch.operations.len() >= OPERATIONS_MAX || batch.bytes >= COMMAND_BYTES_MAX {
                self.send(&mut batch).await?;
            }
        }
        // Last, because each entry moves its time.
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
            && has_several_names(wanted)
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
        let linked = match has_several_names(&wanted) {
            true => Some(self.linked.lock().await),
            false => None,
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
        // Its other names need its number.
        if let Some(mut linked) = linked {
            linked.extend(self.send(batch).await?.map(|made| (source, made)));
        }
        Ok(())
    }

    /// Returns the last inode that was made.
    async fn send(&self, batch: &mut Batch) -> Result<Option<InodeNumber>, CallError> {
        if batch.operations.is_empty() {
            return Ok(None);
        }
        let (operations, began) = (std::mem::take(&mut batch.operations), Instant::now());
        let outcome = loop {
            match self.access.together(operations.clone()).await {
                Err(CallError::PreconditionResult(FsError::QuotaExceeded))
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
                return Err(CallError::PreconditionResult(FsError::Io));
            };
            let shared = processed(outcome.results.get(index + 1));
            if wanted.kind == FileKind::File && shared < wanted.size {
                share_rest(&self.access, wanted.inode, inode, shared, wanted.size).await?;
                self.access
                    .together(vec![self.set_attributes(&wanted, Target::Inode(inode))])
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

    /// Gives `to`, which has so many extended attributes now, those of `wanted`.
    async fn set_xattrs(
        &self,
        wanted: &Attributes,
        to: InodeNumber,
        present_count: u32,
    ) -> Result<(), CallError> {
        if wanted.xattr_count + present_count == 0 {
            return Ok(());
        }
        let is_permitted = |name: &XattrName| {
            self.is_privileged
                || [&b"user."[..], b"system."]
                    .iter()
                    .any(|own| name.as_bytes().starts_with(own))
        };
        let (inode, mode, values) = (
            Target::Inode(to),
            XattrMode::Set,
            self.access.xattrs(wanted.inode).await?,
        );
        let present = match present_count {
            0 => Vec::new(),
            _ => self.access.ask(Query::xattr_names(to)).await?,
        };
        for name in present {
            if is_permitted(&name) && values.iter().all(|(stays, _)| *stays != name) {
                self.access
                    .together(vec![Operation::RemoveXattr { inode, name }])
                    .await?;
            }
        }
        // Each may have 64 KiB, and a command not many of them.
        for (name, value) in values {
            if is_permitted(&name) {
                self.access
                    .together(vec![Operation::SetXattr {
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
