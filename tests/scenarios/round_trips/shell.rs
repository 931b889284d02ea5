//! Shell commands on a distant mount, as the calls that the kernel makes for them when it has cached nothing.

use std::sync::mpsc;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use quorumfs_fs::{Durability, FsOptions, Handle, NewFile, Transfer, WritePosition};
use quorumfs_machines::{Hardware, Link, Machine};
use quorumfs_proto::command::{AttributeChanges, Privileges};
use quorumfs_proto::query::EntryDetail;
use quorumfs_proto::{FsError, InodeNumber};
use quorumfs_runtime::mount_string::MountString;
use quorumfs_sim::content;
use quorumfs_sim::files::{Mount, Outcome};
use quorumfs_sim::risk::Risk;
use quorumfs_sim::time::{block_on, wait_until};
use quorumfs_tests::Cluster;
use quorumfs_tests::mount_tokens::MountToken;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use crate::lan::Job;
use crate::stage::machine_of;

pub const ROUND_TRIP: Duration = Duration::from_millis(5);
/// The mean size of a file.
pub const FILE_BYTES: usize = 4_000;
/// The buffer of readdir(3).
const LISTING_BYTES: usize = 32 << 10;
const PAGE_BYTES: u64 = 4_096;

type Command = Box<dyn FnOnce(Shell) -> LocalBoxFuture<'static, ()> + Send>;

/// A deferring mount on a machine of its own, one [`ROUND_TRIP`] from the nodes.
pub struct Remote {
    pub machine: Machine,
    commands: UnboundedSender<Command>,
}

impl Remote {
    pub fn new(cluster: &Cluster) -> Remote {
        Remote::with_token(cluster, None)
    }

    pub fn confined(cluster: &Cluster, token: &MountToken) -> Remote {
        let string = MountString::read(&token.file).expect("a mount string");
        Remote::with_token(cluster, quorumfs_client::MountToken::new(&string.token))
    }

    fn with_token(cluster: &Cluster, token: Option<quorumfs_client::MountToken>) -> Remote {
        let machine = Machine::new(&format!("mount-{}", content::unique()), Hardware::default());
        // Packets take three quarters of the delay on average.
        let link = Link {
            delay: ROUND_TRIP * 2 / 3,
            ..Link::default()
        };
        for node in cluster.slots().map(|slot| machine_of(cluster, slot)) {
            machine.set_link(node, link);
            node.set_link(machine, link);
        }
        let addresses = cluster.members().split(',').map(String::from).collect();
        let (commands, mut received) = unbounded_channel::<Command>();
        machine.start(move || {
            block_on(async {
                let options = FsOptions {
                    durability: Durability::Fsync,
                    access_times: true,
                    ..FsOptions::default()
                };
                let mount = Mount::with_options(addresses, token, options, Risk::new(true)).await;
                let shell = Shell(Box::leak(Box::new(mount)));
                while let Some(command) = received.recv().await {
                    command(shell).await;
                }
            });
        });
        let remote = Remote { machine, commands };
        remote.wait_for_lease();
        remote
    }

    /// Waits until the mount can cache metadata.
    pub fn wait_for_lease(&self) {
        self.run(async |Shell(mount)| {
            wait_until("the mount has a lease", async || {
                mount.fs.attributes(mount.fs.root(), None).await?;
                Ok(mount.fs.cluster().lease().map(drop).ok_or(FsError::Stale)?)
            })
            .await;
            Ok(())
        });
    }

    /// Starts `work` after all earlier work of this mount. It must succeed.
    pub fn start<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(Shell) -> Outcome<T> + Send + 'static,
    ) -> Job<T> {
        let (result, job) = mpsc::channel();
        let command: Command = Box::new(move |shell| {
            Box::pin(async move {
                let done = work(shell).await.expect("the calls succeed");
                result.send(done).expect("the scenario waits");
            })
        });
        self.commands.send(command).expect("the mount runs");
        Job(job)
    }

    pub fn run<T: Send + 'static>(&self, work: impl AsyncFnOnce(Shell) -> Outcome<T> + Send + 'static) -> T {
        self.start(work).wait()
    }

    pub fn unmount(self) {
        self.run(async |Shell(mount)| mount.unmount().await);
    }
}

#[derive(Clone, Copy)]
pub struct Shell(pub &'static Mount);

impl Shell {
    /// The kernel needs the attributes of a directory to check the permission to search it.
    async fn lookup(self, parent: InodeNumber, name: &str) -> Outcome<InodeNumber> {
        self.0.fs.attributes(parent, None).await?;
        Ok(self.0.fs.lookup(parent, name.as_bytes()).await?.inode)
    }

    pub async fn resolve(self, path: &str) -> Outcome<InodeNumber> {
        let mut inode = self.0.fs.root();
        for name in path.split('/').skip(1) {
            inode = self.lookup(inode, name).await?;
        }
        Ok(inode)
    }

    /// Returns the paths of the entries, in listing order.
    pub async fn list(self, path: &str) -> Outcome<Vec<String>> {
        let directories = self.0.fs.directories();
        let handle = directories.open_directory(self.resolve(path).await?).await?;
        let mut paths = Vec::new();
        let mut offset = 0;
        let mut detail = EntryDetail::Attributes;
        loop {
            let items = directories
                .read_directory(handle, offset, detail, LISTING_BYTES)
                .await?;
            let Some(last) = items.last() else {
                return directories.release_directory(handle).and(Ok(paths));
            };
            offset = last.cookie;
            detail = EntryDetail::Name;
            let entries = items.iter().filter(|item| !item.name.starts_with(b"."));
            paths.extend(entries.map(|item| format!("{path}/{}", String::from_utf8_lossy(&item.name))));
        }
    }

    /// Reads a file, which must contain `value`.
    pub async fn read(self, path: &str, value: u32) -> Outcome {
        let fs = &self.0.fs;
        let inode = self.resolve(path).await?;
        let handle = fs.open(inode, libc::O_RDONLY.into()).await?.handle;
        let length = fs
            .attributes(inode, Some(handle))
            .await?
            .size
            .next_multiple_of(PAGE_BYTES);
        let bytes = Box::pin(fs.read(handle, 0, length as u32, Transfer::default())).await?;
        assert_eq!(content::values_in(path, &bytes), [value], "P5: {path}");
        self.close(handle).await
    }

    /// Creates or truncates a file, and writes `value` to it.
    pub async fn write(self, path: &str, value: u32) -> Outcome {
        let (parent, name) = path.rsplit_once('/').expect("paths begin with a slash");
        let fs = &self.0.fs;
        let parent = self.resolve(parent).await?;
        let flags = libc::O_WRONLY.into();
        let handle = match self.lookup(parent, name).await {
            Ok(inode) => {
                let handle = fs.open(inode, flags).await?.handle;
                let changes = AttributeChanges {
                    size: Some(0),
                    ..AttributeChanges::default()
                };
                Box::pin(fs.set_attributes(inode, None, changes)).await?;
                handle
            }
            Err(FsError::NotFound) => {
                let new = NewFile {
                    mode: 0o644,
                    umask: 0,
                    uid: 0,
                    gid: 0,
                };
                Box::pin(fs.create_for(0, parent, name.as_bytes(), new, flags))
                    .await?
                    .1
                    .handle
            }
            Err(error) => return Err(error),
        };
        let bytes = content::of(value, rand::random_range(FILE_BYTES / 2..FILE_BYTES * 3 / 2));
        Box::pin(fs.write(
            handle,
            WritePosition::At(0),
            bytes,
            Privileges::Keep,
            Transfer::default(),
        ))
        .await?;
        self.close(handle).await
    }

    async fn close(self, handle: Handle) -> Outcome {
        Box::pin(self.0.fs.flush(handle)).await?;
        self.0.fs.release(handle).await
    }

    pub async fn chmod(self, path: &str, mode: u16) -> Outcome {
        self.resolve(path).await?;
        self.0.chmod(path, mode).await
    }

    pub async fn remove(self, path: &str) -> Outcome {
        self.resolve(path).await?;
        self.0.remove(path).await
    }

    pub async fn sync(self) -> Outcome {
        self.0.sync_directory("").await
    }
}
