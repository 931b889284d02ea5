//! The calls on an open file. Each successful `fsync` is checked: the file must still extend to the end of
//! the data that was written.

use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use quorumfs_fs::{Handle, Transfer, WantedLock, WritePosition};
use quorumfs_machines::elapsed;
use quorumfs_proto::command::{AttributeChanges, FileRange, Privileges};
use quorumfs_proto::lock::{LockMode, LockOwner, LockRange};
use quorumfs_proto::{FsError, InodeNumber};

use super::{Mount, Mounted, Outcome};
use crate::calls::{blocking_call, call, note_commit};
use crate::history::{self, Act, Entry};
use crate::judge::{self, Subject};
use crate::risk::{Risk, next_sequence};
use crate::{content, processes};

/// Maximum size of a kernel request.
const REQUEST_BYTES: usize = 1 << 20;

pub struct File<'a> {
    fs: &'a Arc<Mounted>,
    risk: &'static Risk,
    path: String,
    pub(super) inode: InodeNumber,
    opened: Duration,
    /// The records that last until the file is closed.
    entries: RefCell<Vec<Entry>>,
    pub(crate) handle: Handle,
    /// The end of the data that was written at an offset since the last `fsync`.
    written_to: Cell<u64>,
}

impl<'a> File<'a> {
    pub(super) fn new(
        mount: &'a Mount,
        path: &str,
        handle: Handle,
        opened: Duration,
        entry: Option<Entry>,
    ) -> Outcome<File<'a>> {
        Ok(File {
            fs: &mount.fs,
            risk: mount.risk,
            path: path.to_owned(),
            inode: mount.fs.known_attributes(handle)?.inode,
            opened,
            entries: Vec::from_iter(entry).into(),
            handle,
            written_to: Cell::default(),
        })
    }

    /// Sometimes closes an inherited descriptor, whose result no process sees.
    async fn let_child_exit(&self) {
        if processes::child_exits() {
            let _ = self.call("a child closes", self.fs.flush(self.handle)).await;
        }
    }

    /// Has the result of a call judged.
    async fn judged<T>(&self, verb: &str, work: impl Future<Output = Outcome<T>>) -> Outcome<T> {
        let began = elapsed();
        let outcome = work.await;
        let subject = Subject::Handle {
            inode: self.inode,
            opened: self.opened,
            reports: matches!(verb, "fsync" | "close" | "a child closes"),
        };
        judge::check(
            self.risk,
            verb,
            &self.path,
            subject,
            began,
            outcome.as_ref().err(),
        );
        outcome
    }

    fn begin(&self, act: Act) -> Entry {
        history::begin(self.risk, act, &self.path).found(self.inode)
    }

    pub(super) async fn change<T: std::fmt::Debug>(
        &self,
        verb: &str,
        act: Act,
        work: impl Future<Output = Outcome<T>>,
    ) -> Outcome<T> {
        let entry = self.begin(act);
        entry.returned(self.call(verb, work).await)
    }

    async fn call<T: std::fmt::Debug>(
        &self,
        verb: &str,
        work: impl Future<Output = Outcome<T>>,
    ) -> Outcome<T> {
        let began = elapsed();
        let calling = call(format!("{verb} {}", self.path), work.boxed_local());
        let result = self.judged(verb, calling).await;
        if matches!((verb, &result), ("fsync" | "close", Err(FsError::NoSpace))) {
            history::note_no_space(self.risk, self.inode);
        }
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

    /// Writes back pages of a shared mapping.
    pub async fn write_pages(&self, offset: usize, bytes: Bytes) -> Outcome {
        let writing = self.fs.write_pages(self.handle, offset as u64, bytes);
        self.change(
            &format!("write pages at {offset} to"),
            Act::Write,
            writing.map_ok(drop),
        )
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
                .write(self.handle, at, bytes, Privileges::Keep, Transfer::default());
            let length = self
                .change(&format!("write {what} to"), Act::Write, writing)
                .await?;
            if let WritePosition::At(offset) = at {
                self.written_to.update(|end| end.max(offset + u64::from(length)));
            }
            Ok(())
        })
    }

    /// Reads and checks all of it; returns the values of its pieces.
    pub async fn read(&self) -> Outcome<Vec<u32>> {
        self.call(
            "read",
            self.bytes()
                .map_ok(|bytes| content::values_in(&self.path, &bytes)),
        )
        .await
    }

    pub fn read_at(&self, offset: usize, length: usize) -> LocalBoxFuture<'_, Outcome<Bytes>> {
        Box::pin(async move {
            let reading = self
                .fs
                .read(self.handle, offset as u64, length as u32, Transfer::default());
            self.judged("read", reading).await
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

    /// Truncates the file to zero. The kernel passes a handle for ftruncate(2), but not for O_TRUNC.
    pub async fn empty(&self, handle: Option<Handle>) -> Outcome {
        self.set_size(handle, 0).await
    }

    pub async fn truncate(&self, size: u64) -> Outcome {
        self.set_size(Some(self.handle), size).await
    }

    async fn set_size(&self, handle: Option<Handle>, size: u64) -> Outcome {
        let changes = AttributeChanges {
            size: Some(size),
            ..AttributeChanges::default()
        };
        self.allow_truncation();
        self.change(
            &format!("truncate to {size}"),
            Act::Truncate,
            self.fs.set_attributes(self.inode, handle, changes).map_ok(drop),
        )
        .await
    }

    /// Keeps the next `fsync` from expecting the data written so far, which a truncation may have removed.
    pub fn allow_truncation(&self) {
        self.written_to.set(0);
    }

    pub async fn reserve(&self, length: u64) -> Outcome {
        self.reserve_range(0..length).await
    }

    pub async fn reserve_range(&self, bytes: Range<u64>) -> Outcome {
        let range = FileRange {
            offset: bytes.start,
            length: bytes.end - bytes.start,
        };
        let how = quorumfs_fs::Allocation {
            clears: false,
            extends: true,
        };
        let entry = self.begin(Act::Write);
        let reserving = self.fs.allocate(self.handle, range, how, Privileges::Keep);
        entry.returned(self.judged("reserve space in", reserving).await)
    }

    pub async fn punch_hole(&self, offset: u64, length: u64) -> Outcome {
        let how = quorumfs_fs::Allocation {
            clears: true,
            extends: false,
        };
        let punching = self
            .fs
            .allocate(self.handle, FileRange { offset, length }, how, Privileges::Keep);
        self.change(&format!("punch a hole at {offset} in"), Act::Write, punching)
            .await
    }

    pub fn fsync(&self) -> LocalBoxFuture<'_, Outcome> {
        Box::pin(async move {
            self.let_child_exit().await;
            let began = next_sequence();
            let written_to = self.written_to.take();
            let began_at = elapsed();
            self.call("fsync", self.fs.fsync(self.handle)).await?;
            history::note_sync(self.risk, Some(self.inode), began_at);
            self.risk.note_sync(began);
            let size = self.fs.known_attributes(self.handle)?.size;
            assert!(
                size >= written_to,
                "P1: fsync succeeded, but {} has {size} of {written_to} bytes",
                self.path
            );
            Ok(())
        })
    }

    async fn take_lock(&self, act: Act, owner: LockOwner) -> Outcome {
        let wanted = whole_file(owner);
        self.entries.borrow_mut().push(self.begin(act));
        let lock = || self.fs.locks().lock(self.handle, wanted, true).boxed_local();
        let what = format!("lock {}", self.path);
        self.judged("lock", blocking_call(&what, processes::restartable(&lock)))
            .await
    }

    /// Takes an `fcntl` write lock, which the caller must release before it closes the file.
    pub async fn lock_records(&self) -> Outcome {
        self.take_lock(Act::RecordLock, this_process()).await
    }

    pub async fn unlock_records(&self) -> Outcome {
        let unlocking = self
            .fs
            .locks()
            .unlock(self.handle, this_process(), LockRange::WHOLE);
        self.call("unlock", unlocking).await
    }

    /// Calls F_GETLK.
    pub async fn test_lock(&self) -> Outcome {
        let testing = self.fs.locks().find_lock(self.handle, whole_file(this_process()));
        self.call("test the locks of", testing).await.map(drop)
    }

    pub async fn lock(&self) -> Outcome {
        self.take_lock(Act::Flock, LockOwner::Flock(self.handle)).await?;
        processes::note_locked(self.inode, self.risk, self.handle);
        Ok(())
    }

    pub async fn unlock(&self) -> Outcome {
        processes::note_unlocking(self.inode, self.risk, self.handle);
        self.call(
            "unlock",
            self.fs
                .locks()
                .unlock(self.handle, LockOwner::Flock(self.handle), LockRange::WHOLE),
        )
        .await
    }

    pub async fn close(self) -> Outcome {
        self.let_child_exit().await;
        processes::note_unlocking(self.inode, self.risk, self.handle);
        let closing = self.call("close", async {
            self.fs
                .flush(self.handle)
                .await
                .and(self.fs.release(self.handle).await)
        });
        let closed = closing.await;
        self.entries.take().into_iter().for_each(Entry::end);
        closed
    }
}

fn this_process() -> LockOwner {
    LockOwner::Process(processes::current_id().into())
}

fn whole_file(owner: LockOwner) -> WantedLock {
    WantedLock {
        owner,
        range: LockRange::WHOLE,
        mode: LockMode::Exclusive,
        process: processes::current_id(),
    }
}
