//! One process of the service. It records each call in the ledger, and goes on with the same handles when
//! space runs out.
//!
//! Once it has been replaced, it begins no change by name. Only `quorumfs mounts fence` could stop that.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;

use futures::FutureExt as _;
use quorumfs_proto::FsError;
use quorumfs_proto::command::RenameMode;
use rand::{random_bool, random_range};

use super::ledger::NOTHING;
use super::{
    Action, BALLAST, BLOCKS, CHECKED, DIRECT, HEAP, LOG, MANIFEST, MAPPED, OPEN, OVERWRITTEN, PATH, Phase,
    Service, State, TABLE, read,
};
use crate::bursts;
use crate::calls::call;
use crate::content::{self, unique};
use crate::files::{File, Mount, Outcome};
use crate::history::{self, Act};
use crate::judge::Subject;
use crate::plan::one_of;
use crate::programs::Work;
use crate::time::{sleep_ms, sleep_up_to};
use crate::trace::tell;

const RECORD_BYTES: usize = 64;
/// After this many actions a server slows down, which bounds the CPU time of a long run.
const QUICK_ACTIONS: usize = 80;

struct Server<'a> {
    service: &'a Service,
    mount: &'a Mount,
    generation: u32,
    files: BTreeMap<&'static str, File<'a>>,
    had_no_space: Cell<bool>,
}

/// Runs a server until the run ends or it has been replaced. Returns ENOSPC if any call did, for which the
/// caller knows the excuses.
pub async fn run(service: &Service, mount: &Mount, generation: u32) -> Outcome {
    let mut server = Server {
        service,
        mount,
        generation,
        files: BTreeMap::new(),
        had_no_space: Cell::new(false),
    };
    let mut outcome = server.serve().boxed_local().await;
    if !server.is_owner() {
        server.work_late().boxed_local().await;
    }
    for (path, file) in std::mem::take(&mut server.files) {
        let closed = server.within_quota("close", path, file.close().await);
        outcome = outcome.and(server.despite_limits(closed));
    }
    if !server.is_owner() {
        // This waits for its deferred changes, most of which are rejected.
        let _ = mount.sync_directory(PATH).await;
        service.state.lock().former = None;
        return Ok(());
    }
    match outcome {
        Err(FsError::Io | FsError::Stale) if service.may_fail(mount.risk) => {
            server.enter(Phase::Failed);
            Ok(())
        }
        Ok(()) if server.had_no_space.get() => Err(FsError::NoSpace),
        outcome => outcome,
    }
}

fn name_of(path: &str) -> &[u8] {
    &path.as_bytes()[PATH.len() + 1..]
}

impl Server<'_> {
    fn is_owner(&self) -> bool {
        self.service.state.lock().generation == self.generation
    }

    fn is_wanted(&self) -> bool {
        self.is_owner() && !self.service.state.lock().is_over
    }

    /// Records something, unless this server has been replaced.
    fn record(&self, change: impl FnOnce(&mut State)) {
        if self.is_owner() {
            change(&mut self.service.state.lock());
        }
    }

    fn enter(&self, phase: Phase) {
        self.record(|state| state.owner.as_mut().expect("it is the owner").phase = phase);
    }

    /// Checks the result of a call that allocates nothing. Only an eviction takes away the room for accepted
    /// writes.
    fn within_quota(&self, verb: &str, path: &str, outcome: Outcome) -> Outcome {
        if outcome == Err(FsError::QuotaExceeded) && !self.mount.risk.may_be_evicted() {
            self.record(|state| state.complaints.push(format!("{verb} {path} got EDQUOT")));
        }
        outcome
    }

    fn despite_limits(&self, outcome: Outcome) -> Outcome {
        match outcome {
            Err(FsError::NoSpace) => self.had_no_space.set(true),
            Err(FsError::QuotaExceeded) => {}
            outcome => outcome?,
        }
        Ok(())
    }

    async fn serve(&mut self) -> Outcome {
        for path in OPEN {
            let flags = match path {
                DIRECT => libc::O_DIRECT,
                LOG => libc::O_APPEND,
                _ => 0,
            };
            self.files
                .insert(path, self.mount.open(path, libc::O_RDWR | flags).await?);
            if path == TABLE && self.service.script.locks {
                self.files[TABLE].lock().await?;
            }
        }
        while let failed @ Err(_) = self.recover().await {
            self.despite_limits(failed)?;
            sleep_ms(500).await;
        }
        self.enter(Phase::Serving);
        while self.is_owner() && self.service.script.rewrites_all && self.service.has_former_server() {
            sleep_ms(100).await;
        }
        self.despite_limits(self.verify().await)?;
        for count in (0..).take_while(|_| self.is_wanted()) {
            self.despite_limits(self.work().await)?;
            if random_bool(0.1) {
                bursts::note_end();
            }
            sleep_up_to(if count < QUICK_ACTIONS { 300 } else { 4_000 }).await;
        }
        Ok(())
    }

    /// Checks what the previous server has left, and takes the files over.
    async fn recover(&self) -> Outcome {
        self.verify().await?;
        self.write(TABLE, 0).await?;
        if self.service.script.rewrites_all {
            self.files[BALLAST].truncate(0).await?;
            for path in [TABLE, DIRECT, MAPPED, HEAP] {
                for block in 0..BLOCKS {
                    self.write(path, block).await?;
                }
            }
            self.append().await?;
            self.replace_manifest().await?;
        }
        for path in CHECKED {
            self.sync(path).await?;
        }
        Ok(())
    }

    async fn work(&self) -> Outcome {
        let outcome = self.act(one_of(&self.service.script.actions)).await;
        self.despite_limits(outcome)?;
        if outcome == Err(FsError::QuotaExceeded) || random_bool(0.1) {
            self.verify().await?;
            if random_bool(0.5) {
                self.files[BALLAST].truncate(0).await?;
            }
        }
        Ok(())
    }

    /// Goes on as a server would that ignores errors. The handles of files that the new owner has not written
    /// must fail too.
    async fn work_late(&self) {
        while self
            .service
            .owner()
            .is_none_or(|owner| owner.phase == Phase::Starting)
        {
            sleep_ms(100).await;
        }
        for action in &self.service.script.actions {
            if !matches!(action, Action::Rename | Action::Remove) {
                let _ = self.act(*action).await;
            }
        }
        for path in OVERWRITTEN {
            if self.write(path, 0).await.is_ok() && self.sync(path).await.is_ok() {
                let complaint = format!("a replaced server has synced a write to {path}");
                self.service.state.lock().complaints.push(complaint);
            }
        }
    }

    /// Makes one change, and sometimes syncs it.
    fn act(&self, action: Action) -> Work<'_> {
        Box::pin(async move {
            let block = random_range(0..BLOCKS);
            let length = self.service.script.block_bytes as u64;
            let heap = &self.files[HEAP];
            let offset = block as u64 * length;
            let (path, change): (_, Work<'_>) = match action {
                Action::Overwrite => (TABLE, self.write(TABLE, block)),
                Action::WriteDirectly => (DIRECT, self.write(DIRECT, block)),
                Action::WritePages => (MAPPED, self.write(MAPPED, block)),
                Action::Grow => (HEAP, self.write(HEAP, block)),
                Action::Append => (LOG, Box::pin(self.append())),
                Action::Truncate => {
                    let truncation = Box::pin(heap.truncate(offset));
                    (HEAP, self.change(HEAP, block..BLOCKS, NOTHING, truncation))
                }
                Action::PunchHole => {
                    let punch = Box::pin(heap.punch_hole(offset, length));
                    (HEAP, self.change(HEAP, block..block + 1, NOTHING, punch))
                }
                // A late rename cannot tell that a free name was used in between, so only the first server
                // removes it.
                Action::Remove if self.generation == 0 => (MANIFEST, Box::pin(self.remove_manifest())),
                Action::Rename | Action::Remove => (MANIFEST, Box::pin(self.replace_manifest())),
                Action::FillQuota => return self.fill_quota().await,
            };
            change.await?;
            if random_bool(0.4) {
                self.sync(path).await?;
            }
            Ok(())
        })
    }

    /// Lets a fault that waits for the next change strike first.
    async fn announce_change(&self) {
        let waiting = self.service.state.lock().next_change.take();
        if waiting.is_some_and(|waiting| waiting.send(()).is_ok()) {
            sleep_ms(1).await;
        }
    }

    /// Makes and records a call that gives `blocks` the content `value`.
    fn change<'a>(&'a self, path: &'a str, blocks: Range<usize>, value: u32, work: Work<'a>) -> Work<'a> {
        Box::pin(async move {
            self.announce_change().await;
            let is_owner = self.is_owner();
            if path == MANIFEST && !is_owner {
                return Ok(());
            }
            self.service
                .state
                .lock()
                .file(path)
                .begin(blocks.clone(), value, is_owner);
            work.await?;
            self.record(|state| state.file(path).accept(blocks, value));
            Ok(())
        })
    }

    fn write(&self, path: &'static str, block: usize) -> Work<'_> {
        let value = unique();
        let length = self.service.script.block_bytes;
        let file = &self.files[path];
        let offset = block * length;
        let bytes = content::of(value, length);
        let writing = async move {
            tell(format_args!("block {block} of {path} gets {value}"));
            match path {
                HEAP => file.write_at(offset, bytes).await,
                MAPPED => self.within_quota("overwrite", path, file.write_pages(offset, bytes).await),
                _ => self.within_quota("overwrite", path, file.write_at(offset, bytes).await),
            }
        };
        self.change(path, block..block + 1, value, Box::pin(writing))
    }

    async fn append(&self) -> Outcome {
        self.announce_change().await;
        let value = unique();
        self.service.state.lock().log.begin(value, self.generation);
        self.files[LOG].append(value, RECORD_BYTES).await?;
        self.record(|state| state.log.accept(value));
        Ok(())
    }

    /// Leaves room for at most two blocks, regardless of the writes that are not committed yet.
    async fn fill_quota(&self) -> Outcome {
        let mount = self.mount;
        let quota = mount
            .on("use of", PATH, async |inode| mount.fs.quota(inode).await)
            .await?;
        let room = (one_of(&[0, 0, 1, 2]) * self.service.script.block_bytes) as u64;
        let more = quota
            .limits
            .bytes
            .unwrap_or(0)
            .saturating_sub(quota.used.bytes + room);
        if more == 0 {
            return Ok(());
        }
        let size = mount.stat(BALLAST, |file| file.size).await?;
        let reserving = self.files[BALLAST].reserve(size + more);
        call(format!("reserve {more} more in {BALLAST}"), reserving).await
    }

    /// Makes the lookups apart from the rename, which must not begin if this server is replaced during them.
    async fn replace_manifest(&self) -> Outcome {
        let mount = self.mount;
        let value = unique();
        let new = format!("{MANIFEST}.{value}");
        let fill = async |file: &File<'_>| {
            file.write(value, RECORD_BYTES).await?;
            self.within_quota("fsync", &new, file.fsync().await)
        };
        mount.with_file(&new, libc::O_WRONLY | libc::O_EXCL, fill).await?;
        let directory = mount.stat(PATH, |found| found.inode).await?;
        mount.stat(&new, drop).await?;
        let _either = mount.stat(MANIFEST, drop).await;
        let renaming = async {
            let (from, to) = (name_of(&new), name_of(MANIFEST));
            mount
                .fs
                .rename(directory, from, directory, to, RenameMode::Replace)
                .await
                .map(drop)
        };
        let renaming = async {
            let moved = history::begin(mount.risk, Act::Move, &new);
            moved.returned(self.take_manifest(&format!("rename {new}"), renaming).await)
        };
        self.change(MANIFEST, 0..1, value, Box::pin(renaming)).await
    }

    /// Creates the manifest first if it is missing, without attracting the fault that waits for a removal.
    async fn remove_manifest(&self) -> Outcome {
        let mount = self.mount;
        if mount.stat(MANIFEST, drop).await == Err(FsError::NotFound) {
            let waiting = self.service.state.lock().next_change.take();
            let created = self.replace_manifest().await;
            self.record(|state| state.next_change = state.next_change.take().or(waiting));
            created?;
        }
        let directory = mount.stat(PATH, |found| found.inode).await?;
        let removing = async { mount.fs.unlink(directory, name_of(MANIFEST)).await };
        let removing = self.take_manifest("remove", removing);
        match self.change(MANIFEST, 0..1, NOTHING, Box::pin(removing)).await {
            // The rename that made the name has been rejected since the lookup.
            Err(FsError::NotFound) if self.service.may_fail(mount.risk) => Ok(()),
            removed => removed,
        }
    }

    /// Makes a call that removes or replaces the manifest.
    async fn take_manifest(&self, verb: &str, work: impl Future<Output = Outcome>) -> Outcome {
        let entry = history::begin(self.mount.risk, Act::Remove, MANIFEST);
        entry.returned(self.mount.call(verb, MANIFEST, Subject::Name, work).await)
    }

    async fn sync(&self, path: &str) -> Outcome {
        let synced = match self.files.get(path) {
            Some(file) => {
                file.allow_truncation();
                file.fsync().await
            }
            None => self.mount.sync_directory(PATH).await,
        };
        self.within_quota("fsync", path, synced)?;
        self.record(|state| match path {
            LOG => state.log.sync(),
            _ => state.file(path).sync(),
        });
        Ok(())
    }

    /// Reads through the open handles, because opening or closing another one may commit their writes.
    async fn verify(&self) -> Outcome {
        for path in CHECKED {
            let bytes = match self.files.get(path) {
                Some(file) => file.bytes().await?,
                None => read(self.mount, path).await?,
            };
            if self.is_owner() {
                self.service.check(path, &bytes);
            }
        }
        Ok(())
    }
}
