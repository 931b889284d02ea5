//! A mount on the test's machine, with a blocking interface. Paths are relative to its root.

use std::fmt::Display;
use std::sync::mpsc;

use quorumfs_fs::Durability;
use quorumfs_proto::Attributes;
use quorumfs_runtime::mount_string::MountString;
use quorumfs_tests::Cluster;
use quorumfs_tests::environment::HANG;
use quorumfs_tests::mount_tokens::MountToken;
use tokio::runtime::{Builder, Runtime};

use quorumfs_sim::files::{self, Outcome};
use quorumfs_sim::risk::Risk;

pub struct Mount {
    pub files: files::Mount,
    runtime: Runtime,
}

impl Mount {
    pub fn new(cluster: &Cluster) -> Mount {
        Mount::at_addresses(cluster.members().split(',').map(String::from).collect())
    }

    pub fn at_addresses(addresses: Vec<String>) -> Mount {
        Mount::start(files::Mount::new(addresses, Durability::Close))
    }

    pub fn deferring(cluster: &Cluster) -> Mount {
        let addresses = cluster.members().split(',').map(String::from).collect();
        Mount::start(files::Mount::new(addresses, Durability::Fsync))
    }

    /// Like [`Mount::deferring`], but with an identity, so the cluster awaits its return.
    pub fn awaited(cluster: &Cluster) -> Mount {
        let addresses = cluster.members().split(',').map(String::from).collect();
        Mount::start(files::Mount::saving(
            addresses,
            Durability::Fsync,
            "/queues".as_ref(),
        ))
    }

    /// Mounts with `token`, and defers changes.
    pub fn confined(token: &MountToken) -> Mount {
        let string = MountString::read(&token.file).expect("a mount string");
        let token = quorumfs_client::MountToken::new(&string.token);
        Mount::start(files::Mount::at_risk(
            string.addresses,
            token,
            Durability::Fsync,
            Risk::new(true),
        ))
    }

    pub fn start(mounting: impl Future<Output = files::Mount>) -> Mount {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("start a runtime");
        Mount {
            files: runtime.block_on(mounting),
            runtime,
        }
    }

    /// Runs the asynchronous `calls` on a path and waits for the result.
    pub fn at<T>(&self, path: impl Display, calls: impl AsyncFnOnce(&files::Mount, &str) -> T) -> T {
        let path = format!("/{path}");
        self.run(calls(&self.files, path.trim_end_matches('/')))
    }

    /// Runs the asynchronous `calls` and waits for the result.
    pub fn run<T>(&self, calls: impl Future<Output = T>) -> T {
        let calls = Box::pin(calls);
        self.runtime
            .block_on(async { tokio::time::timeout(3 * HANG, calls).await })
            .expect("P6: calls return")
    }

    /// Blocks the only thread of the mount while `meanwhile` runs, as SIGSTOP would.
    pub fn paused<T>(&self, meanwhile: impl FnOnce() -> T) -> T {
        let ((stop, stopped), (_resume, resumed)) = (mpsc::channel(), mpsc::channel::<()>());
        self.runtime.spawn(async move {
            let _ = stop.send(());
            let _ = resumed.recv();
        });
        stopped.recv().expect("the mount runs");
        meanwhile()
    }

    pub fn sync_directory(&self, path: impl Display) -> Outcome {
        self.at(path, files::Mount::sync_directory)
    }

    /// Makes a new file.
    pub fn write(&self, path: impl Display, bytes: impl AsRef<[u8]>) -> Outcome {
        self.create(path.to_string(), bytes.as_ref().to_vec())
    }

    fn create(&self, path: String, bytes: Vec<u8>) -> Outcome {
        self.at(path, async |files, path| {
            files
                .with_file(path, libc::O_WRONLY | libc::O_EXCL, async |file| {
                    file.write_bytes(&"bytes", bytes.into()).await
                })
                .await
        })
    }

    pub fn read(&self, path: impl Display) -> Outcome<Vec<u8>> {
        self.at(path, async |files, path| {
            files
                .with_file(path, libc::O_RDONLY, async |file| file.bytes().await)
                .await
        })
    }

    pub fn mkdir(&self, path: impl Display) -> Outcome {
        self.at(path, files::Mount::mkdir)
    }

    pub fn stat(&self, path: impl Display) -> Outcome<Attributes> {
        self.at(path, async |files, path| files.stat(path, |all| all).await)
    }

    pub fn list(&self, path: impl Display) -> Vec<String> {
        self.at(path, files::Mount::list).expect("list")
    }

    pub fn unmount(self) {
        self.at("", async |files, _| files.unmount().await)
            .expect("unmount");
    }
}
