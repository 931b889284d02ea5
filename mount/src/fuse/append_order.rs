//! Keeps the parts of an asynchronous append in order.
//!
//! The kernel splits a long write into several requests. For AIO and io_uring it sends them all at once, so
//! another thread may deliver a later part first. Each request states the offset that the kernel expects. A
//! part whose offset is beyond the size that the kernel was told therefore has a predecessor, and waits for
//! it.
//!
//! Invariants: the parts of one call run one at a time, in the order of their offsets, and those that are
//! waiting fail with an earlier one. The kernel holds the inode's lock throughout an append, so all
//! concurrent parts of one inode and thread belong to one call.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use fuser::INodeNo;
use parking_lot::Mutex;
use quorumfs_fs::interrupt::interruptible;
use quorumfs_proto::FsError;
use tokio::sync::Notify;

/// How long a part waits for a predecessor that has not arrived. It exceeds the scheduling delays of a busy
/// machine. There may be no predecessor, if the kernel has ignored a reply with a smaller size.
const PREDECESSOR_WAIT: Duration = Duration::from_millis(200);

/// An inode and the thread that appends to it.
type Key = (INodeNo, u32);

#[derive(Default)]
struct Parts {
    /// The offsets and request ids of the unfinished parts.
    unfinished: BTreeSet<(u64, u64)>,
    is_running: bool,
    /// The offset of a part that has failed, and its error.
    failure: Option<(u64, FsError)>,
}

/// The appends in progress.
#[derive(Default)]
pub(super) struct AppendOrder {
    calls: Mutex<HashMap<Key, Parts>>,
    finished: Notify,
}

/// One request of an append. Later parts wait until it is dropped.
pub(super) struct AppendPart {
    order: Arc<AppendOrder>,
    key: Key,
    place: (u64, u64),
    is_running: bool,
}

impl AppendOrder {
    /// Registers the `request` that the kernel expects to append at `offset`.
    pub(super) fn arrive(self: &Arc<Self>, key: Key, offset: u64, request: u64) -> AppendPart {
        let place = (offset, request);
        self.calls.lock().entry(key).or_default().unfinished.insert(place);
        AppendPart {
            order: Arc::clone(self),
            key,
            place,
            is_running: false,
        }
    }
}

impl AppendPart {
    /// Waits until the earlier parts are done. `reported_size` returns the size that the kernel was last
    /// told.
    ///
    /// # Errors
    /// That of an earlier part.
    pub(super) async fn wait_for_turn(
        &mut self,
        reported_size: impl Fn() -> Option<u64>,
    ) -> Result<(), FsError> {
        let order = Arc::clone(&self.order);
        let offset = self.place.0;
        let mut has_waited = false;
        loop {
            let finished = order.finished.notified();
            let follows = has_waited || reported_size().is_none_or(|size| offset <= size);
            let is_next = {
                let calls = &mut *order.calls.lock();
                let parts = calls.entry(self.key).or_default();
                if let Some((_, error)) = parts.failure.filter(|(failed_at, _)| *failed_at < offset) {
                    return Err(error);
                }
                let is_next = !parts.is_running && parts.unfinished.first() == Some(&self.place);
                if is_next && follows {
                    parts.is_running = true;
                    self.is_running = true;
                    return Ok(());
                }
                is_next
            };
            let waiting = async { Ok(tokio::time::timeout(PREDECESSOR_WAIT, finished).await) };
            has_waited = Box::pin(interruptible(waiting)).await?.is_err() && is_next;
        }
    }

    /// Makes the later parts fail too. The kernel reports the error for the whole call.
    pub(super) fn fail(&self, error: FsError) {
        if let Some(parts) = self.order.calls.lock().get_mut(&self.key) {
            parts.failure.get_or_insert((self.place.0, error));
        }
    }
}

impl Drop for AppendPart {
    fn drop(&mut self) {
        let calls = &mut *self.order.calls.lock();
        let Some(parts) = calls.get_mut(&self.key) else {
            return;
        };
        parts.unfinished.remove(&self.place);
        parts.is_running &= !self.is_running;
        if parts.unfinished.is_empty() {
            calls.remove(&self.key);
        } else {
            self.order.finished.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Key = (INodeNo(2), 1);

    #[tokio::test]
    async fn early_part_waits_for_its_predecessor() {
        let order = Arc::<AppendOrder>::default();
        let size = Mutex::new(10);
        let reported = || Some(*size.lock());
        let mut second = order.arrive(KEY, 20, 4);
        let mut third = order.arrive(KEY, 30, 6);
        {
            let mut waiting = Box::pin(second.wait_for_turn(reported));
            assert!(futures::poll!(&mut waiting).is_pending());
            let mut first = order.arrive(KEY, 10, 2);
            first.wait_for_turn(reported).await.unwrap();
            *size.lock() = 20;
            assert!(futures::poll!(&mut waiting).is_pending());
            drop(first);
            assert_eq!(futures::poll!(waiting), std::task::Poll::Ready(Ok(())));
        }
        second.fail(FsError::NoSpace);
        drop(second);
        assert_eq!(third.wait_for_turn(reported).await, Err(FsError::NoSpace));
        drop(third);
        // The kernel may know a larger size than the last one reported.
        assert_eq!(order.arrive(KEY, 99, 8).wait_for_turn(reported).await, Ok(()));
    }
}
