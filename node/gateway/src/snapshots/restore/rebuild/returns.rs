//! The parts of a restore that an undo uses. It brings back single entries, and only to free names.

use std::convert::Infallible;
use std::sync::Arc;

use quorumfs_fs::Detached;
use quorumfs_proto::command::{AttributeChanges, SetTime, Target};
use quorumfs_proto::folder::MARK_PREFIX;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name, Operation, Outcome, XattrName};

use super::{Batch, Entry, Rebuild, RestoreCommands};
use crate::files::access::Access;
use crate::files::copying::{CopyProgress, Directory, is_unprivileged_xattr};
use crate::files::error::CallError;
use crate::files::pairs::Pair;
use crate::snapshots::restore::protection::{Guarded, Guards, Protection};
use crate::snapshots::restore::spared::Spared;
use crate::snapshots::restore::survey::{QuotaForecast, Survey};

/// What the caller may do beyond the permissions of files.
#[derive(Clone, Copy)]
pub(crate) struct Powers {
    /// See [`Rebuild::is_privileged`].
    pub(crate) is_privileged: bool,
    /// Whether WebDAV locks end, and mount tokens and public access follow restored directories.
    pub(crate) is_administrator: bool,
}

impl Powers {
    /// Returns the mode that a restored version of `wanted` gets.
    pub(crate) fn restored_mode(self, wanted: &Attributes) -> u16 {
        super::restored_mode(wanted, self.is_privileged)
    }

    /// Whether an existing inode gets this extended attribute back, apart from its permissions. A public
    /// access block and a token's mark stay as they are.
    pub(crate) fn reverts_xattr(self, name: &XattrName) -> bool {
        (self.is_privileged || is_unprivileged_xattr(name))
            && !Guards::include(name)
            && !name.as_bytes().starts_with(MARK_PREFIX.as_bytes())
    }
}

/// A complete file that has no name yet.
pub(crate) struct UnnamedCopy {
    pub(crate) file: Detached,
    /// Belongs into the command that links it.
    pub(crate) record: Option<Operation>,
}

/// Brings back entries from one snapshot.
pub(crate) struct Returns {
    rebuild: Rebuild,
    directories: Vec<Directory>,
}

impl Returns {
    /// Whether quotas may be exceeded on the way to a state that fits them. `changes` has the versions in
    /// snapshots that are added and the live inodes that are removed, each with its live directory.
    pub(crate) async fn may_overdraw_quotas(
        access: &Access,
        changes: &[(InodeNumber, Attributes)],
    ) -> Result<bool, CallError> {
        let mut forecast = QuotaForecast::default();
        for (parent, entry) in changes {
            forecast.add_single(access, *parent, entry).await?;
        }
        Ok(forecast.may_overdraw_quotas(&Survey::default()))
    }

    pub(crate) async fn of(
        access: &Access,
        source: SnapshotId,
        listed: &Arc<CopyProgress>,
        powers: Powers,
    ) -> Result<Returns, CallError> {
        let rebuild = Rebuild {
            commands: RestoreCommands {
                access: access.clone(),
                source,
                overdraws_quotas: false,
            },
            listed: Arc::clone(listed),
            // They concern only the entries that a restore replaces.
            spared: Spared {
                source: Default::default(),
                live: Default::default(),
            },
            protection: Protection::of(access, source, None).await?,
            is_privileged: powers.is_privileged,
            linked: Default::default(),
            removed: Default::default(),
            copies: powers.is_administrator.then(Default::default),
        };
        Ok(Returns {
            rebuild,
            directories: Vec::new(),
        })
    }

    /// See [`Returns::may_overdraw_quotas`].
    pub(crate) fn overdraw_quotas(&mut self) {
        self.rebuild.commands.overdraws_quotas = true;
    }

    /// Applies `operations` atomically, as part of a restore.
    pub(crate) async fn apply(&self, operations: Vec<Operation>) -> Result<Outcome, CallError> {
        self.rebuild.commands.apply(operations).await
    }

    /// Returns the work that keeps the snapshot from being deleted automatically.
    pub(crate) fn keep_source(&self) -> impl Future<Output = Infallible> + Send + use<> {
        let commands = self.rebuild.commands.clone();
        async move { commands.keep_source().await }
    }

    /// Copies regular files, each for a name in a live directory. [`Pair::other`] is what it will replace.
    pub(crate) async fn files(&self, files: &[(InodeNumber, Pair)]) -> Result<Vec<UnnamedCopy>, CallError> {
        let protection = &self.rebuild.protection;
        let mut batch = Batch::default();
        for (parent, pair) in files {
            let Some(wanted) = &pair.wanted else { continue };
            let mut new = protection.for_new(None, &pair.name, wanted, None).await?;
            protection.assign(&mut new, *parent, pair.other.as_ref()).await?;
            let Guarded { attributes, guards } = new;
            batch.entries.push(Entry {
                name: pair.name.clone(),
                wanted: attributes,
                guards,
                replaces: false,
                inode: None,
            });
        }
        self.rebuild.build_files(&mut batch).await?;
        let built = batch.entries.iter().zip(batch.detached);
        Ok(Vec::from_iter(built.map(|(entry, file)| UnnamedCopy {
            record: self.rebuild.set_object(&entry.wanted, file.inode),
            file,
        })))
    }

    /// Creates a copy of `wanted` without its entries, unless the name exists. Returns a directory's number.
    pub(crate) async fn entry(
        &mut self,
        parent: InodeNumber,
        name: Name,
        wanted: Attributes,
    ) -> Result<Option<InodeNumber>, CallError> {
        let pair = Pair {
            name,
            wanted: Some(wanted),
            other: None,
        };
        let made = self.rebuild.name(parent, pair).await?;
        let inode = made.as_ref().map(|directory| directory.place);
        self.directories.extend(made);
        Ok(inode)
    }

    /// Remembers an inode that an interrupted undo has brought back, for [`Returns::finish`].
    pub(crate) fn note_earlier(&self, original: InodeNumber, copy: InodeNumber, kind: FileKind) {
        if let Some(copies) = self
            .rebuild
            .copies
            .as_ref()
            .filter(|_| kind == FileKind::Directory)
        {
            copies.lock().all.push((original, copy));
        }
    }

    /// Gives the new directories their times, and what was bound to their originals.
    pub(crate) async fn finish(&mut self) -> Result<(), CallError> {
        for directory in std::mem::take(&mut self.directories) {
            self.rebuild.note_copy(&directory);
            let changes = AttributeChanges {
                mtime: Some(SetTime::At(directory.wanted.mtime)),
                ..AttributeChanges::default()
            };
            let inode = Target::Inode(directory.place);
            let mut operations = vec![Operation::SetAttributes { inode, changes }];
            operations.extend(self.rebuild.set_object(&directory.wanted, directory.place));
            // Somebody may have removed or closed it already.
            if let Err(error @ CallError::Unavailable(_)) = self.apply(operations).await {
                return Err(error);
            }
        }
        self.rebuild.rebind().await
    }
}
