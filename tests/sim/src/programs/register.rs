//! One value that all mounts write and read: attributes, content and names are linearizable, and so is the moment of a snapshot (P1, P5).

use parking_lot::Mutex;
use quorumfs_machines::elapsed;
use quorumfs_proto::Name;
use quorumfs_proto::snapshot::{SnapshotAction, SnapshotKind};
use rand::random_bool;

use super::{Program, Work};
use crate::calls::blocking_call;
use crate::content::{some_length, unique};
use crate::files::{Mount, Outcome};
use crate::linearizable::History;
use crate::time::sleep_up_to;

/// Of a file with several chunks.
const LARGE_BYTES: usize = 1_200_000;

/// How the value is kept.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Held {
    /// As the owner of a file.
    AsOwner,
    /// As content that is overwritten: close-to-open.
    InPlace,
    /// As a file that replaces the one before, which others may have open.
    ByName,
}

pub struct Register {
    held: Held,
    length: usize,
    makes_snapshots: bool,
    /// Whether no mount is cut off or killed: then nobody can tell what it holds back.
    keeps_leases: bool,
    history: Mutex<History>,
}

impl Register {
    pub fn new(held: Held, keeps_leases: bool) -> Register {
        Register {
            held,
            length: some_length(),
            makes_snapshots: random_bool(0.3),
            keeps_leases,
            history: Mutex::default(),
        }
    }

    /// Notes and judges a call that writes or reads the value that it returns.
    async fn judged(&self, call: impl Future<Output = Outcome<u32>>) -> Outcome {
        let began = elapsed();
        let value = call.await?;
        if let Err(why) = self.history.lock().returned(value, began, elapsed()) {
            panic!("P5: {} is not linearizable: {why}", self.path());
        }
        Ok(())
    }

    async fn write(&self, mount: &Mount) -> Outcome<u32> {
        let (path, value) = (self.path(), unique());
        self.history.lock().begin_write(value, elapsed());
        match self.held {
            Held::AsOwner => mount.chown(path, value).await?,
            Held::InPlace => {
                mount
                    .with_file(path, libc::O_WRONLY, async |file| {
                        file.write(value, self.length).await?;
                        if mount.is_strict() || self.keeps_leases {
                            Ok(())
                        } else {
                            file.fsync().await
                        }
                    })
                    .await?
            }
            Held::ByName => {
                let new = format!("{path}.{value}");
                mount
                    .create(
                        &new,
                        value,
                        if random_bool(0.03) {
                            LARGE_BYTES
                        } else {
                            some_length()
                        },
                    )
                    .await?;
                mount.rename(&new, path).await?;
            }
        }
        Ok(value)
    }

    async fn read(&self, mount: &Mount, path: &str) -> Outcome<u32> {
        if self.held == Held::AsOwner {
            return mount.stat(path, |file| file.uid).await;
        }
        let values = mount
            .with_file(path, libc::O_RDONLY, async |file| {
                if random_bool(0.05) {
                    sleep_up_to(8_000).await;
                }
                file.read().await
            })
            .await?;
        assert_eq!(values.len(), 1, "P5: {path} was seen without its content");
        Ok(values[0])
    }

    async fn read_in_snapshot(&self, mount: &Mount) -> Outcome<u32> {
        let text = format!("s{}", unique());
        let (name, path) = (
            Name::new(text.clone().into_bytes())?,
            format!("/.snapshots/{text}{}", self.path()),
        );
        let change = async |action| {
            blocking_call(&format!("{action:?}"), async {
                mount.fs.change_snapshots(action).await.map(drop)
            })
            .await
        };
        change(SnapshotAction::Create(name.clone(), SnapshotKind::Manual)).await?;
        let value = self.read(mount, &path).await?;
        sleep_up_to(4_000).await;
        assert_eq!(self.read(mount, &path).await?, value, "{path} has changed");
        change(SnapshotAction::Delete(name)).await.and(Ok(value))
    }
}

impl Program for Register {
    fn path(&self) -> &'static str {
        match self.held {
            Held::AsOwner => "/owned",
            Held::InPlace => "/overwritten",
            Held::ByName => "/replaced",
        }
    }

    fn needs_session(&self) -> bool {
        self.held == Held::ByName
    }

    fn prepare<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        self.history.lock().begin_write(0, elapsed());
        Box::pin(self.judged(async { mount.create(self.path(), 0, self.length).await.and(Ok(0)) }))
    }

    fn step<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        // A rename that is held back may be refused after it has returned.
        if random_bool(0.35) && (mount.is_strict() || self.keeps_leases || self.held != Held::ByName) {
            Box::pin(self.judged(self.write(mount)))
        } else if self.makes_snapshots && random_bool(0.1) {
            Box::pin(self.judged(self.read_in_snapshot(mount)))
        } else {
            self.judge(mount)
        }
    }

    fn judge<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(self.judged(self.read(mount, self.path())))
    }
}
