//! Path-based calls on a mount's real filesystem code. This module replaces the kernel and the FUSE adapter,
//! and caches nothing. Every change is recorded in the [`history`], and every error goes to the [`judge`].
//!
//! The calls that move data return boxed futures, so that they are compiled here and not again, unoptimized,
//! in the scenarios.

mod open_file;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, LocalBoxFuture, ready};
use quorumfs_client::ClusterExt as _;
use quorumfs_client::{Client, ClientOptions, Cluster as _, LeaseHolder, MountToken};
use quorumfs_fs::{Durability, Filesystem, FsOptions, Handle, NewFile, OpenFlags, Saving};
use quorumfs_machines::elapsed;
use quorumfs_proto::command::{
    AttributeChanges, FileRange, NewInode, NewKind, Privileges, RenameMode, SetTime, XattrMode,
};
use quorumfs_proto::lease::ChangedInode;
use quorumfs_proto::limits::XATTR_VALUE_BYTES_MAX;
use quorumfs_proto::query::PastQuery;
use quorumfs_proto::snapshot::Snapshot;
use quorumfs_proto::{Attributes, FsError, InodeNumber, MountId, Query, Reply, SessionClient, SessionId};
use quorumfs_runtime::Tasks;

pub use self::open_file::File;
use crate::calls::call;
use crate::content;
use crate::history::{self, Act};
use crate::judge::{self, Subject};
use crate::processes::{self, restartable};
use crate::risk::{Risk, next_sequence};

pub type Outcome<T = ()> = Result<T, FsError>;
type Mounted = Filesystem;

/// One mount, from its start to its end.
pub struct Mount {
    /// Unique among the mounts of a run.
    pub number: u32,
    pub durability: Durability,
    pub fs: Arc<Mounted>,
    pub risk: &'static Risk,
    pub client: Client,
}

struct NoKernel(Weak<Mounted>);

impl LeaseHolder for NoKernel {
    fn recall(&self, _index: u64, recalled: &[ChangedInode]) -> BoxFuture<'static, Vec<InodeNumber>> {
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
        Mount::with_options(
            addresses,
            token,
            FsOptions {
                durability,
                ..FsOptions::default()
            },
            risk,
        )
    }

    pub fn with_options(
        addresses: Vec<String>,
        token: Option<MountToken>,
        fs_options: FsOptions,
        risk: &'static Risk,
    ) -> LocalBoxFuture<'static, Mount> {
        Mount::start(addresses, token, fs_options, risk, None, None)
    }

    /// Starts a mount that tells the cluster `client` about itself.
    pub fn described_as(
        addresses: Vec<String>,
        token: Option<MountToken>,
        durability: Durability,
        client: SessionClient,
    ) -> LocalBoxFuture<'static, Mount> {
        let options = FsOptions {
            durability,
            ..FsOptions::default()
        };
        let risk = Risk::new(durability == Durability::Fsync);
        Mount::start(addresses, token, options, risk, None, Some(client))
    }

    /// Starts a mount that saves its changes in `queues`, after it has committed those that it finds there.
    pub fn saving(
        addresses: Vec<String>,
        durability: Durability,
        queues: &Path,
    ) -> LocalBoxFuture<'static, Mount> {
        let options = FsOptions {
            durability,
            ..FsOptions::default()
        };
        let risk = Risk::new(durability == Durability::Fsync);
        Mount::start(addresses, None, options, risk, Some(queues.to_owned()), None)
    }

    fn start(
        addresses: Vec<String>,
        token: Option<MountToken>,
        fs_options: FsOptions,
        risk: &'static Risk,
        queues: Option<PathBuf>,
        described: Option<SessionClient>,
    ) -> LocalBoxFuture<'static, Mount> {
        let durability = fs_options.durability;
        Box::pin(async move {
            let tasks = Arc::new(Tasks::default());
            let options = ClientOptions {
                addresses,
                token,
                client: if let Some(client) = described {
                    client
                } else if history::get().is_some() || queues.is_some() {
                    // With an identity, the cluster awaits the mount's return for 30 days.
                    SessionClient::mount(MountId(rand::random()), None, "simulation", "/mnt".as_ref())
                } else {
                    SessionClient::default()
                },
                connect_timeout: Duration::from_secs(600),
                tasks: tasks.clone(),
                ..ClientOptions::default()
            };
            let client = match Client::connect(options.clone()).await {
                // The timeout has expired while the machine was suspended, and its user mounts again.
                Err(_) if risk.was_away_for_a_day() => Client::connect(options.clone()).await,
                connected => connected,
            };
            let client = client.expect("a mount starts");
            client.set_statistics_source(Default::default);
            let saving = queues.map(|location| Saving {
                location,
                mount_point: "/mnt".into(),
                credential: String::new(),
                cluster: client.cluster(),
                client: options.client.clone(),
            });
            let fs_options = FsOptions {
                saving,
                root: client.scope().map_or(InodeNumber::ROOT, |scope| scope.root),
                ..fs_options
            };
            let fs = Filesystem::with_leases(client.clone(), fs_options, &tasks);
            fs.replay_saved_queues(options).await;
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

    pub fn session(&self) -> SessionId {
        self.client.session()
    }

    pub async fn unmount(&self) -> Outcome {
        let flushed = self
            .call("umount", "", Subject::Unmount, self.fs.flush_all())
            .await;
        self.client.close().await;
        history::note_unmount(self.risk);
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
            let lookup = move || self.fs.lookup(inode, name.as_bytes()).boxed_local();
            inode = restartable(&lookup).await?.inode;
        }
        Ok(inode)
    }

    /// Makes a call, and has its result judged.
    pub(crate) async fn call<T: std::fmt::Debug>(
        &self,
        verb: &str,
        path: &str,
        subject: Subject,
        work: impl Future<Output = Outcome<T>>,
    ) -> Outcome<T> {
        let began = elapsed();
        let outcome = call(format!("{verb} {path}"), work.boxed_local()).await;
        judge::check(self.risk, verb, path, subject, began, outcome.as_ref().err());
        outcome
    }

    /// Makes a call on a name in a directory.
    async fn at<T: std::fmt::Debug>(
        &self,
        verb: &str,
        path: &str,
        work: impl AsyncFnOnce(InodeNumber, &[u8]) -> Outcome<T>,
    ) -> Outcome<T> {
        let (parent, name) = path.rsplit_once('/').expect("paths begin with a slash");
        let work = async { work(self.walk(parent).await?, name.as_bytes()).await };
        self.call(verb, path, Subject::Name, work).await
    }

    /// Makes a call on an inode.
    pub async fn on<T: std::fmt::Debug>(
        &self,
        verb: &str,
        path: &str,
        work: impl AsyncFnOnce(InodeNumber) -> Outcome<T>,
    ) -> Outcome<T> {
        let work = async { work(self.walk(path).await?).await };
        self.call(verb, path, Subject::Name, work).await
    }

    /// Makes a call that changes an inode.
    pub(crate) async fn change(
        &self,
        verb: &str,
        act: Act,
        path: &str,
        work: impl AsyncFnOnce(InodeNumber) -> Outcome,
    ) -> Outcome {
        let entry = history::begin(self.risk, act, path);
        let work = async |inode| {
            entry.found(inode);
            work(inode).await
        };
        entry.returned(self.on(verb, path, work).await)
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
        self.change(&format!("chown {uid}"), Act::Permissions, path, async |inode| {
            self.fs.set_attributes(inode, None, changes).await.map(drop)
        })
        .await
    }

    pub async fn chmod(&self, path: &str, mode: u16) -> Outcome {
        let changes = AttributeChanges {
            mode: Some(mode),
            ..AttributeChanges::default()
        };
        self.change(&format!("chmod {mode}"), Act::Permissions, path, async |inode| {
            self.fs.set_attributes(inode, None, changes).await.map(drop)
        })
        .await
    }

    pub async fn touch(&self, path: &str) -> Outcome {
        let changes = AttributeChanges {
            mtime: Some(SetTime::Now),
            ..AttributeChanges::default()
        };
        self.change("touch", Act::Times, path, async |inode| {
            self.fs.set_attributes(inode, None, changes).await.map(drop)
        })
        .await
    }

    /// The kernel looks up a name before creating it, and a mount defers a creation only if it knows that the
    /// name is free.
    async fn require_free(&self, parent: InodeNumber, name: &[u8]) -> Outcome {
        match self.fs.lookup(parent, name).await {
            Err(FsError::NotFound) => Ok(()),
            found => found.and(Err(FsError::Exists)),
        }
    }

    /// Adds about 1 MiB to the log, and no data to the chunk stores.
    pub async fn lengthen_log(&self) -> Outcome {
        let set = async |byte: u8| {
            let value = vec![byte; XATTR_VALUE_BYTES_MAX / 2].into();
            let set = async |inode| {
                self.fs
                    .set_xattr(inode, b"user.filler", value, XattrMode::Set)
                    .await
            };
            self.on("setxattr", "", set).await
        };
        futures::future::join_all((0..32).map(set))
            .await
            .into_iter()
            .collect()
    }

    /// Returns what a new file gets. It belongs to root, unless the token has a fixed owner.
    fn new_file(&self) -> NewFile {
        let owner = self.client.scope().and_then(|scope| scope.owner);
        NewFile {
            mode: 0o644,
            umask: 0,
            uid: owner.map_or(0, |owner| owner.uid),
            gid: owner.map_or(0, |owner| owner.gid),
        }
    }

    pub async fn mkdir(&self, path: &str) -> Outcome {
        let NewFile { uid, gid, .. } = self.new_file();
        let new = NewInode {
            kind: NewKind::Directory,
            mode: 0o755,
            uid,
            gid,
        };
        let entry = history::begin(self.risk, Act::Create, path);
        let making = self.at("mkdir", path, async |parent, name| {
            self.require_free(parent, name).await?;
            self.fs.make_node(parent, name, new, 0, &[]).await.map(drop)
        });
        entry.returned(making.await)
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
        let entry = history::begin(self.risk, Act::Remove, path);
        let removing = self.at("remove", path, async |parent, name| {
            let found = self.fs.lookup(parent, name).await?;
            entry.found(found.inode);
            match found.kind {
                quorumfs_proto::FileKind::Directory => self.fs.remove_directory(parent, name).await,
                _ => self.fs.unlink(parent, name).await,
            }
        });
        entry.returned(removing.await)
    }

    pub async fn rename(&self, from: &str, to: &str) -> Outcome {
        let (from_parent, from_name) = from.rsplit_once('/').expect("paths begin with a slash");
        let moved = history::begin(self.risk, Act::Move, from);
        let replaced = history::begin(self.risk, Act::Remove, to);
        let verb = format!("rename {from}");
        let renaming = self.at(&verb, to, async |parent, name| {
            moved.found(self.walk(from).await?);
            if let Ok(found) = self.fs.lookup(parent, name).await {
                replaced.found(found.inode);
            }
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
        });
        moved.returned(replaced.returned(renaming.await))
    }

    pub async fn link(&self, inode: InodeNumber, to: &str) -> Outcome {
        let (parent, name) = to.rsplit_once('/').expect("paths begin with a slash");
        let entry = history::begin(self.risk, Act::Create, to).found(inode);
        let linking = async {
            let parent = self.walk(parent).await?;
            self.require_free(parent, name.as_bytes()).await?;
            self.fs.link(inode, parent, name.as_bytes()).await.map(drop)
        };
        let verb = format!("link {inode:?} as");
        entry.returned(self.call(&verb, to, Subject::Link(inode), linking).await)
    }

    pub async fn sync_directory(&self, path: &str) -> Outcome {
        let began = next_sequence();
        let began_at = elapsed();
        let syncing = async {
            self.fs
                .fsync_directory_for(self.walk(path).await?, crate::processes::current_id)
                .await
        };
        self.call("fsync", path, Subject::Directory, syncing).await?;
        self.risk.note_sync(began);
        history::note_sync(self.risk, None, began_at);
        Ok(())
    }

    pub async fn list(&self, path: &str) -> Outcome<Vec<String>> {
        self.on("list", path, async |directory| {
            let mut names = Vec::new();
            let mut after = 0;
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
        let file = self.open(path, flags).await?;
        let result = work(&file).boxed_local().await;
        let closed = file.close().await;
        result.and_then(|value| closed.and(Ok(value)))
    }

    /// Opens a file, which the caller must close. O_EXCL creates it.
    pub async fn open(&self, path: &str, flags: i32) -> Outcome<File<'_>> {
        let opened = elapsed();
        let begin = |act| history::begin(self.risk, act, path);
        let created = (flags & libc::O_EXCL != 0).then(|| begin(Act::Create));
        let kept = (flags & libc::O_ACCMODE != libc::O_RDONLY).then(|| begin(Act::Open));
        let handle = self.open_handle(path, flags).await;
        let mut file = handle.and_then(|handle| File::new(self, path, handle, opened, kept));
        for entry in created.into_iter().chain(kept) {
            file = entry.returned(file).inspect(|file| {
                entry.found(file.inode);
            });
        }
        if let (Err(_), Some(entry)) = (&file, kept) {
            entry.end();
        }
        file
    }

    async fn open_handle(&self, path: &str, flags: i32) -> Outcome<Handle> {
        let creates = flags & libc::O_EXCL != 0;
        let flags = OpenFlags {
            process: processes::current_id(),
            ..flags.into()
        };
        self.at(
            if creates { "create" } else { "open" },
            path,
            async |parent, name| {
                if creates {
                    self.require_free(parent, name).await?;
                    return Ok(self
                        .fs
                        .create_for(0, parent, name, self.new_file(), flags)
                        .await?
                        .1
                        .handle);
                }
                loop {
                    match self
                        .fs
                        .open(self.fs.lookup(parent, name).await?.inode, flags)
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
                            .copy_range(source.handle, range, copy.handle, offset, Privileges::Keep);
                    match copy.change("copy to", Act::Write, copying).await {
                        // The kernel reads and writes a short remainder.
                        Err(FsError::NotSupported) if offset > 0 => {
                            let rest = source.bytes().await?.split_off(offset as usize);
                            return copy.write_at(offset as usize, rest.into()).await;
                        }
                        copied => offset += copied?,
                    }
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
