//! Path-based calls on a mount's real filesystem code. This module replaces the kernel and the FUSE adapter, and caches nothing.
//!
//! The calls that move data return boxed futures, so that they are compiled here and not again, unoptimized, in the scenarios.

use std::fmt::Display;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, LocalBoxFuture, ready};
use futures::{FutureExt as _, TryFutureExt as _};
use quorumfs_client::{Client, ClientOptions, Cluster as _, LeaseHolder, MountToken};
use quorumfs_fs::{
    Durability, Filesystem, FsOptions, Handle, NewFile, Order, Reader, WantedLock, WritePosition,
};
use quorumfs_machines::elapsed;
use quorumfs_proto::command::{AttributeChanges, FileRange, NewInode, NewKind, Privileges, RenameMode};
use quorumfs_proto::lease::RecalledInode;
use quorumfs_proto::lock::{LockMode, LockOwner, LockRange};
use quorumfs_proto::query::PastQuery;
use quorumfs_proto::snapshot::Snapshot;
use quorumfs_proto::{Attributes, FsError, InodeNumber, Query, Reply};
use quorumfs_runtime::Tasks;

use crate::calls::{blocking_call, call, note_commit};
use crate::content;
use crate::risk::{Risk, next_sequence};

const NEW_FILE: NewFile = NewFile {
    mode: 0o644,
    umask: 0,
    uid: 0,
    gid: 0,
};

pub type Outcome<T = ()> = Result<T, FsError>;
type Mounted = Filesystem<Client>;

/// Maximum size of a kernel request.
const REQUEST_BYTES: usize = 1 << 20;

/// One mount, from its start to its end.
pub struct Mount {
    /// Unique among the mounts of a run.
    pub number: u32,
    pub durability: Durability,
    pub fs: Arc<Mounted>,
    pub risk: &'static Risk,
    client: Client,
}

struct NoKernel(Weak<Mounted>);

impl LeaseHolder for NoKernel {
    fn recall(&self, _index: u64, recalled: &[RecalledInode]) -> BoxFuture<'static, Vec<InodeNumber>> {
        let released = recalled.iter().map(|recalled| recalled.inode).collect();
        match self.0.upgrade() {
            Some(fs) => fs.pages().recall_content(recalled).map(|()| released).boxed(),
            None => ready(released).boxed(),
        }
    }

    fn forget_all(&self) -> BoxFuture<'static, bool> {
        ready(true).boxed()
    }
}

impl Mount {
    /// Starts a mount that is exempt from faults.
    pub async fn new(addresses: Vec<String>, durability: Durability) -> Mount {
        Mount::at_risk(
            addresses,
            None,
            durability,
            Risk::new(durability == Durability::Fsync),
        )
        .await
    }

    pub fn at_risk(
        addresses: Vec<String>,
        token: Option<MountToken>,
        durability: Durability,
        risk: &'static Risk,
    ) -> LocalBoxFuture<'static, Mount> {
        Box::pin(async move {
            let tasks = Arc::new(Tasks::default());
            let options = ClientOptions {
                addresses,
                token,
                connect_timeout: Duration::from_secs(600),
                tasks: tasks.clone(),
                ..ClientOptions::default()
            };
            let client = match Client::connect(options.clone()).await {
                // The timeout has expired while the machine was suspended, and its user mounts again.
                Err(_) if risk.was_away_for_a_day() => Client::connect(options).await,
                connected => connected,
            };
            let client = client.expect("a mount starts");
            client.set_statistics_source(Default::default);
            let options = FsOptions {
                durability,
                root: client.scope().map_or(InodeNumber::ROOT, |scope| scope.root),
                ..FsOptions::default()
            };
            let fs = Filesystem::with_leases(client.clone(), options, &tasks);
            fs.leases()
                .share_leases_with(Box::new(NoKernel(Arc::downgrade(&fs))));
            Mount {
                number: content::unique(),
                durability,
                fs,
                risk,
                client,
            }
        })
    }

    /// Whether an operation is durable when it returns.
    pub fn is_strict(&self) -> bool {
        self.durability == Durability::Close
    }

    pub async fn unmount(&self) -> Outcome {
        let flushed = call("umount".to_owned(), self.fs.flush_all().boxed_local()).await;
        self.client.close().await;
        flushed
    }

    /// Returns the snapshots, oldest first.
    pub async fn snapshots(&self) -> Vec<Snapshot> {
        match self.client.query(Query::Past(PastQuery::List)).await {
            Ok(Reply::Snapshots(list)) => list.snapshots,
            other => panic!("P6: listing the snapshots got {other:?}"),
        }
    }

    async fn walk(&self, path: &str) -> Outcome<InodeNumber> {
        let mut inode = self.fs.root();
        for name in path.split('/').skip(1) {
            inode = self.fs.lookup(inode, name.as_bytes()).await?.inode;
        }
        Ok(inode)
    }

    /// Makes a call on a name in a directory.
    async fn at<T: std::fmt::Debug>(
        &self,
        verb: &str,
        path: &str,
        work: impl AsyncFnOnce(InodeNumber, &[u8]) -> Outcome<T>,
    ) -> Outcome<T> {
        let (parent, name) = path.rsplit_once('/').expect("paths begin with a slash");
        call(
            format!("{verb} {path}"),
            async { work(self.walk(parent).await?, name.as_bytes()).await }.boxed_local(),
        )
        .await
    }

    /// Makes a call on an inode.
    pub async fn on<T: std::fmt::Debug>(
        &self,
        verb: &str,
        path: &str,
        work: impl AsyncFnOnce(InodeNumber) -> Outcome<T>,
    ) -> Outcome<T> {
        call(
            format!("{verb} {path}"),
            async { work(self.walk(path).await?).await }.boxed_local(),
        )
        .await
    }

    pub async fn stat<T: std::fmt::Debug>(&self, path: &str, field: fn(Attributes) -> T) -> Outcome<T> {
        self.at("stat", path, async |parent, name| {
            self.fs.lookup(parent, name).await.map(field)
        })
        .await
    }

    pub async fn chown(&self, path: &str, uid: u32) -> Outcome {
        let changes = AttributeChanges {
            uid: Some(uid),
            ..AttributeChanges::default()
        };
        self.on(&format!("chown {uid}"), path, async |inode| {
            self.fs.set_attributes(inode, None, changes).await.map(drop)
        })
        .await
    }

    /// The kernel looks up a name before creating it, and a mount defers a creation only if it knows that the name is free.
    async fn require_free(&self, parent: InodeNumber, name: &[u8]) -> Outcome {
        match self.fs.lookup(parent, name).await {
            Err(FsError::NotFound) => Ok(()),
            found => found.and(Err(FsError::Exists)),
        }
    }

    pub async fn mkdir(&self, path: &str) -> Outcome {
        let new = NewInode {
            kind: NewKind::Directory,
            mode: 0o755,
            uid: 0,
            gid: 0,
        };
        self.at("mkdir", path, async |parent, name| {
            self.require_free(parent, name).await?;
            self.fs.make_node(parent, name, new, 0, &[]).await.map(drop)
        })
        .await
    }

    /// Creates the directory `path` unless the name exists. Its parent must exist.
    pub async fn mkdir_if_missing(&self, path: &str) -> Outcome {
        match self.mkdir(path).await {
            Err(FsError::Exists) => Ok(()),
            made => made,
        }
    }

    /// Removes a file or an empty directory.
    pub async fn remove(&self, path: &str) -> Outcome {
        self.at("remove", path, async |parent, name| {
            match self.fs.lookup(parent, name).await?.kind {
                quorumfs_proto::FileKind::Directory => self.fs.remove_directory(parent, name).await,
                _ => self.fs.unlink(parent, name).await,
            }
        })
        .await
    }

    pub async fn rename(&self, from: &str, to: &str) -> Outcome {
        let (from_parent, from_name) = from.rsplit_once('/').expect("paths begin with a slash");
        self.at(&format!("rename {from}"), to, async |parent, name| {
            self.walk(from).await?;
            let _either = self.require_free(parent, name).await;
            self.fs
                .rename(
                    self.walk(from_parent).await?,
                    from_name.as_bytes(),
                    parent,
                    name,
                    RenameMode::Replace,
                )
                .await
                .map(drop)
        })
        .await
    }

    pub async fn link(&self, inode: InodeNumber, to: &str) -> Outcome {
        self.at(&format!("link {inode:?} as"), to, async |parent, name| {
            self.require_free(parent, name).await?;
            self.fs.link(inode, parent, name).await.map(drop)
        })
        .await
    }

    pub async fn sync_directory(&self, path: &str) -> Outcome {
        let began = next_sequence();
        self.on("fsync", path, async |directory| {
            self.fs.fsync_directory(directory).await
        })
        .await
        .inspect(|()| self.risk.note_sync(began))
    }

    pub async fn list(&self, path: &str) -> Outcome<Vec<String>> {
        self.on("list", path, async |directory| {
            let (mut names, mut after) = (Vec::new(), 0);
            loop {
                let page = self.fs.directories().list_directory(directory, after).await?;
                after = page.entries.last().map_or(after, |last| last.cookie);
                names.extend(
                    page.entries
                        .iter()
                        .map(|entry| String::from_utf8_lossy(entry.name.as_bytes()).into_owned()),
                );
                if page.end {
                    return Ok(names);
                }
            }
        })
        .await
    }

    /// Opens a file, uses it, and closes it in any case. O_EXCL creates it.
    pub async fn with_file<T>(
        &self,
        path: &str,
        flags: i32,
        work: impl AsyncFnOnce(&File<'_>) -> Outcome<T>,
    ) -> Outcome<T> {
        let file = File {
            fs: &self.fs,
            risk: self.risk,
            path,
            handle: self.open(path, flags).await?,
        };
        let result = work(&file).boxed_local().await;
        let closed = file.close().await;
        result.and_then(|value| closed.and(Ok(value)))
    }

    async fn open(&self, path: &str, flags: i32) -> Outcome<Handle> {
        let creates = flags & libc::O_EXCL != 0;
        self.at(
            if creates { "create" } else { "open" },
            path,
            async |parent, name| {
                if creates {
                    self.require_free(parent, name).await?;
                    return Ok(self
                        .fs
                        .create_for(0, parent, name, NEW_FILE, flags.into())
                        .await?
                        .1
                        .handle);
                }
                loop {
                    match self
                        .fs
                        .open(self.fs.lookup(parent, name).await?.inode, flags.into())
                        .await
                    {
                        // The name was replaced long after the lookup.
                        Err(FsError::Stale) => crate::time::sleep_ms(1).await,
                        opened => return Ok(opened?.handle),
                    }
                }
            },
        )
        .await
    }

    pub async fn create(&self, path: &str, value: u32, length: usize) -> Outcome {
        self.with_file(path, libc::O_WRONLY | libc::O_EXCL, async |file| {
            file.write(value, length).await
        })
        .await
    }

    /// Creates `to` as a clone of `from`.
    pub async fn copy(&self, from: &str, to: &str) -> Outcome {
        let size = self.stat(from, |file| file.size).await?;
        self.with_file(from, libc::O_RDONLY, async |source| {
            self.with_file(to, libc::O_WRONLY | libc::O_EXCL, async |copy| {
                let mut offset = 0;
                while offset < size {
                    let range = FileRange {
                        offset,
                        length: size - offset,
                    };
                    let copying =
                        self.fs
                            .copy_range((source.handle, range), (copy.handle, offset), Privileges::Keep);
                    offset += copy.call("copy to", copying).await?;
                }
                Ok(())
            })
            .await
        })
        .await
    }

    pub async fn read(&self, path: &str) -> Outcome<Vec<u32>> {
        self.with_file(path, libc::O_RDONLY, async |file| file.read().await)
            .await
    }
}

pub struct File<'a> {
    fs: &'a Arc<Mounted>,
    risk: &'a Risk,
    path: &'a str,
    handle: Handle,
}

impl File<'_> {
    async fn call<T: std::fmt::Debug>(
        &self,
        verb: &str,
        work: impl Future<Output = Outcome<T>>,
    ) -> Outcome<T> {
        let began = elapsed();
        let result = call(format!("{verb} {}", self.path), work.boxed_local()).await;
        if verb != "read" && elapsed() > began {
            note_commit();
        }
        result
    }

    /// Writes the content of `value` at the start.
    pub async fn write(&self, value: u32, length: usize) -> Outcome {
        self.write_bytes(&value, content::of(value, length)).await
    }

    /// Writes at the start; the trace calls the bytes `what`.
    pub async fn write_bytes(&self, what: &dyn Display, bytes: Bytes) -> Outcome {
        for at in (0..bytes.len()).step_by(REQUEST_BYTES) {
            self.send(
                what,
                WritePosition::At(at as u64),
                bytes.slice(at..bytes.len().min(at + REQUEST_BYTES)),
            )
            .await?;
        }
        Ok(())
    }

    pub async fn write_at(&self, offset: usize, bytes: Bytes) -> Outcome {
        self.send(&format!("at {offset}"), WritePosition::At(offset as u64), bytes)
            .await
    }

    pub async fn append(&self, value: u32, length: usize) -> Outcome {
        let offset = self.fs.known_attributes(self.handle)?.size;
        self.send(
            &value,
            WritePosition::End {
                offset,
                more_bytes: None,
            },
            content::of(value, length),
        )
        .await
    }

    fn send<'b>(
        &'b self,
        what: &'b dyn Display,
        at: WritePosition,
        bytes: Bytes,
    ) -> LocalBoxFuture<'b, Outcome> {
        Box::pin(async move {
            let writing = self
                .fs
                .write(self.handle, at, bytes, Privileges::Keep, Order::default());
            self.call(&format!("write {what} to"), writing).map_ok(drop).await
        })
    }

    /// Reads and checks all of it; returns the values of its pieces.
    pub async fn read(&self) -> Outcome<Vec<u32>> {
        self.call(
            "read",
            self.bytes().map_ok(|bytes| content::values_in(self.path, &bytes)),
        )
        .await
    }

    pub fn read_at(&self, offset: usize, length: usize) -> LocalBoxFuture<'_, Outcome<Bytes>> {
        Box::pin(async move {
            self.fs
                .read(
                    self.handle,
                    offset as u64,
                    length as u32,
                    Order::default(),
                    Reader::default(),
                )
                .await
        })
    }

    pub async fn bytes(&self) -> Outcome<Vec<u8>> {
        let mut bytes = Vec::new();
        loop {
            let part = self.read_at(bytes.len(), REQUEST_BYTES).await?;
            bytes.extend_from_slice(&part);
            if part.len() < REQUEST_BYTES {
                return Ok(bytes);
            }
        }
    }

    pub async fn reserve(&self, length: u64) -> Outcome {
        let range = FileRange { offset: 0, length };
        let how = quorumfs_fs::Allocation {
            clears: false,
            extends: true,
        };
        self.fs.allocate(self.handle, range, how, Privileges::Keep).await
    }

    pub fn fsync(&self) -> LocalBoxFuture<'_, Outcome> {
        Box::pin(async move {
            let began = next_sequence();
            self.call("fsync", self.fs.fsync(self.handle))
                .await
                .inspect(|()| self.risk.note_sync(began))
        })
    }

    pub async fn lock(&self) -> Outcome {
        let wanted = WantedLock {
            owner: LockOwner::Flock(self.handle),
            range: LockRange::WHOLE,
            mode: LockMode::Exclusive,
            process: 1,
        };
        blocking_call(
            &format!("lock {}", self.path),
            self.fs.locks().lock(self.handle, wanted, true).boxed_local(),
        )
        .await
    }

    pub async fn unlock(&self) -> Outcome {
        self.call(
            "unlock",
            self.fs
                .locks()
                .unlock(self.handle, LockOwner::Flock(self.handle), LockRange::WHOLE),
        )
        .await
    }

    async fn close(self) -> Outcome {
        self.call("close", async {
            self.fs
                .flush(self.handle)
                .await
                .and(self.fs.release(self.handle).await)
        })
        .await
    }
}
