//! A register that all mounts write and read. It checks that attributes, data, names and snapshot creation
//! are linearizable (P1, P5).

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorumfs_machines::elapsed;
use quorumfs_proto::snapshot::{SnapshotAction, SnapshotKind};
use quorumfs_proto::{FsError, Name};
use rand::random_bool;

use quorumfs_proto::AclKind;

use super::teams::{acl_for, group_of};
use super::{Program, Work};
use crate::calls::blocking_call;
use crate::content::{some_length, unique};
use crate::files::{Mount, Outcome};
use crate::linearizable::History;
use crate::risk::Receipt;
use crate::time::sleep_up_to;

/// The size of a file with two chunks that are large enough for a chain or a relay.
const LARGE_BYTES: usize = 1_320_000;

/// How the value is kept.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Storage {
    /// As the owner of a file.
    AsOwner,
    /// As a group in the ACL of a file.
    InAcl,
    /// As content that is overwritten: close-to-open.
    InPlace,
    /// As a file that replaces the one before, which others may have open.
    ByName,
}

struct Write {
    mount: u32,
    began: Duration,
    /// Set if the write has returned without an `fsync`.
    unsynced: Option<Receipt>,
    /// Whether its `close` has failed. Its bytes may still wait on its mount, where other mounts need not see
    /// them.
    is_unclosed: bool,
}

/// A call that has written or read `value`.
struct Call {
    mount: u32,
    value: u32,
    began: Duration,
    returned: Duration,
}

#[derive(Default)]
struct Calls {
    writes: BTreeMap<u32, Write>,
    returned: Vec<Call>,
    history: History,
}

impl Calls {
    fn begin_write(&mut self, mount: u32, value: u32) {
        let write = Write {
            mount,
            began: elapsed(),
            unsynced: None,
            is_unclosed: false,
        };
        self.history.begin_write(value, write.began);
        self.writes.insert(value, write);
    }

    fn add(&mut self, call: Call) -> Result<(), String> {
        let outcome = self.history.returned(call.value, call.began, call.returned);
        self.returned.push(call);
        outcome.or_else(|_| self.rebuild_history())
    }

    /// A deferred write may be lost or late once its mount has crashed or may be evicted. It then counts as a
    /// write that never returned, and its own mount's reads of the value prove nothing. All other calls must
    /// still be linearizable.
    fn rebuild_history(&mut self) -> Result<(), String> {
        self.history = History::default();
        for (value, write) in &self.writes {
            self.history.begin_write(*value, write.began);
        }
        for call in &self.returned {
            let is_void = self.writes.get(&call.value).is_some_and(|write| {
                write.mount == call.mount
                    && (write.is_unclosed || write.unsynced.is_some_and(|receipt| !receipt.is_binding()))
            });
            if !is_void {
                self.history.returned(call.value, call.began, call.returned)?;
            }
        }
        Ok(())
    }
}

pub struct Register {
    held: Storage,
    length: usize,
    makes_snapshots: bool,
    has_large_files: bool,
    calls: Mutex<Calls>,
}

impl Register {
    pub fn new(held: Storage, has_large_files: bool) -> Register {
        Register {
            held,
            length: some_length(),
            makes_snapshots: random_bool(0.3),
            has_large_files,
            calls: Mutex::default(),
        }
    }

    /// Records and checks a call that returns the value that it wrote or read.
    async fn checked(&self, mount: &Mount, call: impl Future<Output = Outcome<u32>>) -> Outcome {
        let began = elapsed();
        let call = Call {
            mount: mount.number,
            value: call.await?,
            began,
            returned: elapsed(),
        };
        if let Err(why) = self.calls.lock().add(call) {
            panic!("P5: {} is not linearizable: {why}", self.path());
        }
        Ok(())
    }

    async fn write(&self, mount: &Mount) -> Outcome<u32> {
        let path = self.path();
        let value = unique();
        let syncs = self.held == Storage::InPlace && random_bool(0.3);
        self.calls.lock().begin_write(mount.number, value);
        match self.held {
            Storage::AsOwner => mount.chown(path, value).await?,
            Storage::InAcl => {
                // An ACL is deferred only behind another change.
                mount.chown(path, 0).await?;
                mount
                    .set_xattr(path, AclKind::Access.name().as_bytes(), acl_for(value))
                    .await?
            }
            Storage::InPlace => {
                let closed = mount
                    .with_file(path, libc::O_WRONLY, async |file| {
                        file.write(value, self.length).await?;
                        if syncs { file.fsync().await } else { Ok(()) }
                    })
                    .await;
                if let Some(write) = self.calls.lock().writes.get_mut(&value) {
                    // On full disks, even a strict mount keeps the data that it has accepted.
                    write.is_unclosed =
                        closed.is_err_and(|error| error == FsError::NoSpace || !mount.is_strict());
                }
                closed?
            }
            Storage::ByName => {
                let new = format!("{path}.{value}");
                let length = if self.has_large_files && random_bool(0.03) {
                    LARGE_BYTES
                } else {
                    some_length()
                };
                mount.create(&new, value, length).await?;
                mount.rename(&new, path).await?;
            }
        }
        if !syncs && let Some(write) = self.calls.lock().writes.get_mut(&value) {
            write.unsynced = Some(mount.risk.receipt());
        }
        Ok(value)
    }

    async fn read(&self, mount: &Mount, path: &str) -> Outcome<u32> {
        if self.held == Storage::AsOwner {
            return mount.stat(path, |file| file.uid).await;
        }
        if self.held == Storage::InAcl {
            return Ok(group_of(
                &mount.xattr(path, AclKind::Access.name().as_bytes()).await?,
            ));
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
        let name = Name::new(text.clone().into_bytes())?;
        let path = format!("/.snapshots/{text}{}", self.path());
        let change = async |action| {
            blocking_call(&format!("{action:?}"), async {
                mount.fs.snapshots().change_snapshots(action).await.map(drop)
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
            Storage::AsOwner => "/owned",
            Storage::InAcl => "/granted",
            Storage::InPlace => "/overwritten",
            Storage::ByName => "/replaced",
        }
    }

    fn needs_session(&self) -> bool {
        self.held == Storage::ByName
    }

    fn may_conflict(&self) -> bool {
        !matches!(self.held, Storage::AsOwner | Storage::InAcl)
    }

    fn prepare<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        self.calls.lock().begin_write(mount.number, 0);
        Box::pin(self.checked(mount, async {
            mount.create(self.path(), 0, self.length).await?;
            if self.held == Storage::InAcl {
                mount
                    .set_xattr(self.path(), AclKind::Access.name().as_bytes(), acl_for(0))
                    .await?;
            }
            Ok(0)
        }))
    }

    fn step<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        if random_bool(0.35) {
            Box::pin(self.checked(mount, self.write(mount)))
        } else if self.makes_snapshots && random_bool(0.1) {
            Box::pin(self.checked(mount, self.read_in_snapshot(mount)))
        } else {
            self.check_result(mount)
        }
    }

    fn check_result<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(self.checked(mount, self.read(mount, self.path())))
    }
}
