//! Files that are written first and linked last, so that their name never refers to partial data.
//!
//! [`Filesystem::tmpfile`] serves O_TMPFILE. Uploads use [`Filesystem::create_unnamed_in`] and
//! [`Filesystem::link_into`], or [`Filesystem::store`] if all data is available. These create missing
//! directories, and replace an existing file if [`Destination::existing`] allows it. The command that creates
//! the name carries the last bytes, and is sent only after all earlier bytes are committed. It is not sent if
//! the caller was interrupted meanwhile, because it could then replace a newer file.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::OptionFuture;
use quorumfs_proto::command::{AttributeChanges, IfExists, NewInode, NewKind, SetTime, Target, XattrMode};
use quorumfs_proto::object::ObjectChange;
use quorumfs_proto::rules::xattrs::inherit;
use quorumfs_proto::{
    Acl, Attributes, Command, FsError, InodeNumber, Name, Operation, OperationResult, Sha256, Timestamp,
    XattrName,
};

use super::Filesystem;
use super::open::{NewFile, Opened};
use crate::handles::Handle;
use crate::kernel::interrupt::{check_interrupted, interruptible};
use crate::kernel::open_flags::OpenFlags;
use crate::state::buffer::{Pack, PackRange, Scope};
use crate::state::queue::Deferral;
use crate::write::send::{ChunkRetries, Part, Requester, entry_of};

/// Maximum number of directories created by one command, which holds at most 256 operations. Longer paths
/// take several commands.
const DIRECTORIES_PER_COMMAND_MAX: usize = 200;
/// The maximum that applies if each directory is also marked as implicit.
const IMPLICIT_DIRECTORIES_PER_COMMAND_MAX: usize = 50;
/// The smaller maximum that applies if each directory inherits two ACLs of up to 4 KiB.
const INHERITING_DIRECTORIES_PER_COMMAND_MAX: usize = 8;

/// The path at which a file is linked.
#[derive(Clone, Debug)]
pub struct Destination {
    /// An existing directory.
    pub directory: InodeNumber,
    /// Names of directories below it, each the parent of the next. Missing ones are created.
    pub missing: Vec<Name>,
    /// Owner and permissions of created directories.
    pub new_directory: NewFile,
    /// The default ACL of `directory`, which new directories inherit. If it is set and another client creates
    /// one of them first, the call fails with [`FsError::Exists`] rather than change the permissions of that
    /// directory.
    pub default_acl: Option<Acl>,
    /// The name of the file in the last directory.
    pub name: Name,
    /// The extended attributes of the file. An ACL overrides its permissions.
    pub attributes: Vec<(XattrName, Bytes)>,
    /// The modification time; `None` keeps the time of the write.
    pub mtime: Option<Timestamp>,
    /// What S3 records about the file. If this is set, the directories that are created are marked as
    /// implicit.
    pub object: Option<ObjectChange>,
    /// Operations that precede the link in the same command: conditions, and the removal of a directory that
    /// is replaced.
    pub before: Vec<Operation>,
    /// The behaviour if the name exists. [`IfExists::Open`] replaces a file, as rename(2) does.
    pub existing: IfExists,
}

/// A file that was stored.
#[derive(Clone, Debug)]
pub struct Stored {
    /// Attributes of the file.
    pub attributes: Attributes,
    /// SHA-256 of the file's data.
    pub sha256: Sha256,
}

impl Destination {
    /// Adds the operations that create the missing directories; returns the innermost directory.
    fn add_directories(&self, operations: &mut Vec<Operation>, names: &[Name]) -> Target {
        let mut parent = Target::Inode(self.directory);
        for name in names {
            let index = operations.len() as u16;
            let mut inode = new_inode(NewKind::Directory, self.new_directory);
            let mut lists = Vec::new();
            if let Some(default) = &self.default_acl {
                inode.mode = self.new_directory.mode;
                lists = inherit(default, &mut inode, Target::Created(index));
            }
            operations.push(Operation::Create {
                parent,
                name: name.clone(),
                inode,
                existing: match self.default_acl {
                    Some(_) => IfExists::Refuse,
                    None => IfExists::Open,
                },
            });
            parent = Target::Created(index);
            operations.extend(lists);
            if self.object.is_some() {
                operations.push(Operation::SetObject {
                    inode: parent,
                    change: ObjectChange::ImplicitIfNew,
                });
            }
        }
        parent
    }

    /// Adds the operations that link `inode` at the destination.
    fn add_link(&self, operations: &mut Vec<Operation>, inode: Target) {
        operations.extend(self.attributes.iter().map(|(name, value)| Operation::SetXattr {
            inode,
            name: name.clone(),
            value: value.clone(),
            mode: XattrMode::Set,
        }));
        if let Some(mtime) = self.mtime {
            let changes = AttributeChanges {
                mtime: Some(SetTime::At(mtime)),
                ..AttributeChanges::default()
            };
            operations.push(Operation::SetAttributes { inode, changes });
        }
        operations.extend(
            self.object
                .clone()
                .map(|change| Operation::SetObject { inode, change }),
        );
        operations.extend_from_slice(&self.before);
        let parent = self.add_directories(operations, &self.missing);
        operations.push(Operation::Link {
            inode,
            parent,
            name: self.name.clone(),
            existing: self.existing,
        });
    }
}

impl Filesystem {
    /// Creates a file without a name and opens it (O_TMPFILE). The file inherits the default ACL and the
    /// setgid group of `parent`. The quotas of `parent` limit it together with their other files that have no
    /// name. It is freed after its last close, or when the session ends, unless [`Filesystem::link`] has
    /// given it a name.
    #[quorumfs_macros::compiled_once]
    pub async fn tmpfile(
        &self,
        parent: InodeNumber,
        new: NewFile,
        flags: OpenFlags,
    ) -> Result<(Attributes, Opened), FsError> {
        if parent.is_past() {
            return Err(FsError::ReadOnly);
        }
        let mut inode = new.inode(NewKind::File);
        let acls = self
            .metadata
            .inherit_permissions(parent, &mut inode, new.umask)
            .await?;
        // Until the file is open, only this guard keeps it from being reported to the cluster as unused.
        let _pending = self.mount.unlinked.begin_call();
        let create = Operation::CreateDetached {
            parent: Target::Inode(parent),
            inode,
        };
        let outcome = self
            .metadata
            .mutate_with(create, &acls, Deferral::IfAllowed)
            .await?;
        let attributes = entry_of(&outcome)?;
        let opened = self.open_created(&attributes, flags);
        Ok((attributes, opened))
    }

    /// Creates a file without a name and opens it for reading and writing. It is removed with its last handle
    /// unless it is linked before. No quota applies until then, which suits a copy that only shares existing
    /// data. The command ends with `then`.
    #[quorumfs_macros::compiled_once]
    pub async fn create_unnamed(&self, new: NewFile, then: &[Operation]) -> Result<Handle, FsError> {
        let inode = new_inode(NewKind::File, new);
        self.open_unnamed(Operation::CreateUnlinked { inode }, then).await
    }

    /// Like [`Filesystem::create_unnamed`], but the quotas of `directory` limit the file while it is written.
    #[quorumfs_macros::compiled_once]
    pub async fn create_unnamed_in(&self, directory: InodeNumber, new: NewFile) -> Result<Handle, FsError> {
        let create = Operation::CreateDetached {
            parent: Target::Inode(directory),
            inode: new_inode(NewKind::File, new),
        };
        self.open_unnamed(create, &[]).await
    }

    async fn open_unnamed(&self, create: Operation, then: &[Operation]) -> Result<Handle, FsError> {
        // Until the file is open, only this guard keeps it from being reported to the cluster as unused.
        let _pending = self.mount.unlinked.begin_call();
        let attributes = entry_of(
            &self
                .metadata
                .mutate_with(create, then, Deferral::IfAllowed)
                .await?,
        )?;
        let opened = self.open_created(&attributes, OpenFlags::from(libc::O_RDWR));
        Ok(opened.handle)
    }

    /// Commits the data of an open file. The last command also links the file and gives it the owner and
    /// permissions of `new`, atomically.
    ///
    /// # Errors
    /// If the destination is invalid, the data is kept and the file can be linked elsewhere. If earlier data
    /// was lost, this and every later call return the error of that commit.
    #[quorumfs_macros::compiled_once]
    pub async fn link_into(
        &self,
        handle: Handle,
        new: NewFile,
        destination: Destination,
    ) -> Result<Attributes, FsError> {
        let file = self.locks.file_of_request(handle)?;
        // Checked before directories are created, because these would remain.
        file.failures.pending()?;
        let open_inode = &file.open_inode;
        let destination = self.make_excess_directories(destination).await?;
        self.write_back.commit_queue().await?;
        let _lock = open_inode.lock_after_append().await?;
        let last = self.mount.dirty.seal(open_inode, Scope::Everything);
        loop {
            file.failures.pending()?;
            let packs = open_inode.state.lock().pending().batch(last);
            if packs.last().is_some_and(|youngest| youngest.sequence < last) {
                self.committer.send_batch(open_inode, &packs).await?;
                continue;
            }
            let add = |operations: &mut Vec<Operation>| {
                let inode = Target::Inode(open_inode.inode);
                let changes = AttributeChanges {
                    mode: Some(new.mode),
                    uid: Some(new.uid),
                    gid: Some(new.gid),
                    ..AttributeChanges::default()
                };
                operations.push(Operation::SetAttributes { inode, changes });
                destination.add_link(operations, inode);
            };
            // `send` checks the results of the puts.
            interruptible(open_inode.puts().map(Ok)).await?;
            check_interrupted()?;
            return entry_of(
                &self
                    .mount
                    .send(Part::buffered(open_inode, &packs), &add, Requester::Nobody)
                    .await?,
            );
        }
    }

    /// Creates and links a file in one command. `content` must fit into one chunk. If many parent directories
    /// are missing, earlier commands create the outer ones.
    ///
    /// # Errors
    /// [`FsError::FileTooLarge`], or the reason why the destination is invalid.
    #[quorumfs_macros::compiled_once]
    pub async fn store(
        &self,
        new: NewFile,
        content: Bytes,
        destination: Destination,
    ) -> Result<Stored, FsError> {
        let destination = self.make_excess_directories(destination).await?;
        let length = u32::try_from(content.len()).map_err(|_| FsError::FileTooLarge)?;
        let pack = Pack {
            sequence: 0,
            payload: content,
            ranges: vec![PackRange {
                file_offset: 0,
                length,
                pack_offset: 0,
            }],
        };

        let mut retries = ChunkRetries::default();
        loop {
            let mut command = Command::single(Operation::CreateUnlinked {
                inode: new_inode(NewKind::File, new),
            });
            let stored = match length {
                0 => Vec::new(),
                _ => {
                    self.mount
                        .add_write(&mut command, Target::Created(0), &pack, &mut retries)
                        .await?
                }
            };
            destination.add_link(&mut command.operations, Target::Created(0));
            let chunk = command.chunks.first();
            let sha256 = chunk.map_or_else(|| Sha256::of(b""), |chunk| chunk.sha256);
            let session = chunk.map(|chunk| chunk.id.session);
            check_interrupted()?;
            match self.metadata.mutate_all(command, &stored).await {
                Ok(outcome) => {
                    let attributes = entry_of(&outcome)?;
                    return Ok(Stored { attributes, sha256 });
                }
                Err(FsError::ChunkDead) => retries.record(session.ok_or(FsError::ChunkDead)?)?,
                Err(error) => return Err(error),
            }
        }
    }

    /// Starts the put of written bytes that do not fill a chunk. Returns a future that completes when the put
    /// of the file's latest chunk has ended, even if it has failed.
    pub fn put_written(&self, handle: Handle) -> Result<impl Future<Output = ()> + Send + use<>, FsError> {
        let file = self.mount.open.get(handle)?;
        let mut state = file.open_inode.state.lock();
        self.mount.dirty.put_all(&file.open_inode, &mut state);
        let put = state.pending().puts().values().next_back().cloned();
        Ok(OptionFuture::from(put).map(drop))
    }

    /// Returns the error that the next fsync of this handle would return, without consuming it.
    pub fn failure(&self, handle: Handle) -> Result<(), FsError> {
        self.mount.open.get(handle)?.failures.pending()
    }

    /// Closes a file and drops its uncommitted bytes. The future waits for the file's commits in flight, so a
    /// file without a name counts as closed as soon as this function returns: a later write that needs its
    /// quota then waits for its release instead of failing.
    pub fn discard(
        self: &Arc<Self>,
        handle: Handle,
    ) -> impl Future<Output = Result<(), FsError>> + Send + use<> {
        let file = self.mount.open.get(handle).inspect(|file| {
            let inode = file.open_inode.inode;
            let is_unlinked = file.open_inode.is_unlinked();
            if is_unlinked && self.mount.open.use_count(inode) == 1 {
                self.mount.unlinked.add_closing(inode);
            }
        });
        let filesystem = Arc::clone(self);
        async move {
            let mount = &filesystem.mount;
            let open_inode = &file?.open_inode;
            {
                // A commit in flight needs its packs until the reply arrives.
                let _lock = open_inode.commit_lock.lock().await;
                let mut state = open_inode.state.lock();
                mount.dirty.remove_all(open_inode, &mut state);
                // That commit may have linked the file, which then is never released.
                if !state.is_unlinked() {
                    mount.unlinked.remove_closed(&[open_inode.inode]);
                }
            }
            filesystem.release(handle).await
        }
    }

    /// Creates the first missing directories of `destination` if they are too many for one command; returns
    /// the remaining destination.
    async fn make_excess_directories(&self, mut destination: Destination) -> Result<Destination, FsError> {
        let count_max = match destination.default_acl {
            Some(_) => INHERITING_DIRECTORIES_PER_COMMAND_MAX,
            None if destination.object.is_some() => IMPLICIT_DIRECTORIES_PER_COMMAND_MAX,
            None => DIRECTORIES_PER_COMMAND_MAX,
        };
        while destination.missing.len() > count_max {
            let rest = destination.missing.split_off(count_max);
            let mut operations = Vec::new();
            let last = destination.add_directories(&mut operations, &destination.missing);
            let command = Command::of(operations);
            let outcome = self.metadata.mutate_all(command, &[]).await?;
            let result = match last {
                Target::Created(index) => outcome.results.get(usize::from(index)),
                Target::Inode(_) => None,
            };
            let Some(OperationResult::Entry { inode, .. }) = result else {
                tracing::error!(?outcome, "the outcome of a creation has no directory");
                return Err(FsError::Io);
            };
            destination.directory = *inode;
            destination.missing = rest;
        }
        Ok(destination)
    }
}

fn new_inode(kind: NewKind, new: NewFile) -> NewInode {
    NewInode {
        mode: new.mode & !new.umask,
        ..new.inode(kind)
    }
}
