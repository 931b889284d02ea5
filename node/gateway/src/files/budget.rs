//! The memory budget that all requests of a node share.
//!
//! A request reserves an estimate of the bytes that it holds, for a [`Purpose`]. If they do not fit, it
//! preempts the requests whose clients have stalled longest; if all clients are active, it waits. One client
//! gets at most three quarters of each limit. The chunk cache, the dirty data and the buffers of connections
//! have their own limits, and a response that is already encoded is not counted.
//!
//! Nested reservations cannot deadlock, because of three rules:
//!
//! 1. A reservation waits only when it is made. Growing it succeeds or fails immediately.
//! 2. A request waits only for a purpose with a higher [ceiling](Purpose::ceiling) than all that it holds.
//!    Debug builds assert this.
//! 3. Such a reservation fits into a client's share of the room between its ceiling and the next lower one.
//!
//! A request that holds memory therefore needs only the holders of higher ceilings to finish, and those of
//! the highest wait for no memory. Only the lowest ceiling is held while waiting for a client, so slow
//! clients cannot block listings or small requests.
//!
//! A buffered body is exempt from the second rule: it is the first reservation of its request, and its quota
//! leaves most of the budget to the others.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::error::ApiError;
use crate::connections::{ClientAddress, ClientProgress};

/// The size of the budget.
const BUDGET_BYTES: usize = 1280 << 20;
/// The memory of a transfer without a chunk buffer: one short chunk, or a few blocks.
pub(crate) const TRANSFER_BYTES: usize = 256 << 10;
/// The memory of a small transfer: its data, and the copy that goes to or comes from the cluster.
pub(crate) const SMALL_TRANSFER_BYTES: usize = 2 * super::SMALL_BYTES_MAX;
/// The memory of a directory entry with its attributes and a typical name.
pub(crate) const ENTRY_BYTES: usize = 320;
/// The maximum that one traversal of a tree is charged, so that no tree is too large for an idle node.
const TRAVERSAL_BYTES_MAX: usize = 128 << 20;

/// The use of a reservation, which decides how much of the budget is open to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// An upload or a streamed response.
    Transfer,
    /// A buffered request body, with its parsed form.
    Document,
    /// The index of a ZIP archive, until it has been sent.
    ZipIndex,
    /// Whole chunks, without which a download costs more CPU time.
    DownloadChunks,
    /// Whole chunks, without which an upload is stored in shorter ones.
    UploadChunks,
    /// Sorted entries, without which a walk reads large directories more often.
    WalkEntries,
    /// Listing or parsing, which needs the CPU and never waits for the client.
    Work,
    /// Completing a multipart upload, which may take minutes but never waits for the client.
    Completion,
    /// One query for the next directory page of a streamed response.
    PageRead,
    /// A small download or upload, which never waits for the client.
    Small,
}

impl Purpose {
    const COUNT: usize = Purpose::Small as usize + 1;

    /// Returns the level up to which this purpose may fill the budget.
    pub(crate) fn ceiling(self) -> usize {
        match self {
            Purpose::Transfer
            | Purpose::Document
            | Purpose::ZipIndex
            | Purpose::DownloadChunks
            | Purpose::UploadChunks
            | Purpose::WalkEntries => BUDGET_BYTES - (128 << 20),
            Purpose::Work | Purpose::Completion => BUDGET_BYTES - (32 << 20),
            Purpose::PageRead => BUDGET_BYTES - (16 << 20),
            Purpose::Small => BUDGET_BYTES,
        }
    }

    /// Returns the usage at which this purpose gets no more, so that a burst of one kind neither fills the
    /// budget nor floods the leader. The last reservation may exceed it, or small ones would starve large
    /// ones.
    pub(super) fn quota(self) -> usize {
        match self {
            Purpose::Transfer => self.ceiling(),
            Purpose::ZipIndex => 384 << 20,
            Purpose::Document | Purpose::Completion => 256 << 20,
            Purpose::WalkEntries => 128 << 20,
            Purpose::Work | Purpose::DownloadChunks | Purpose::UploadChunks => 64 << 20,
            Purpose::Small => 32 << 20,
            Purpose::PageRead => 5 << 20,
        }
    }
}

/// A handle to the budget of a node.
#[derive(Clone, Default)]
pub(crate) struct MemoryBudget(Arc<Mutex<Ledger>>);

impl MemoryBudget {
    /// Waits until the request with `progress` can have `bytes`. Waiting requests are served in order, as far
    /// as they fit.
    pub(crate) async fn reserve(
        &self,
        purpose: Purpose,
        bytes: usize,
        progress: &Arc<ClientProgress>,
    ) -> Reservation {
        debug_assert!(
            self.0.lock().may_wait(purpose, progress),
            "waiting for {purpose:?} could deadlock"
        );
        let reservation = self.empty(purpose, Some(progress));
        if reservation.try_grow_to(bytes) {
            return reservation;
        }
        let (wake, mut woken) = oneshot::channel();
        self.0.lock().waiting.insert(reservation.number, (bytes, wake));
        // A client that is active now may stall shortly.
        let interval = progress.timeouts().preempt_after / 4;
        while reservation.grow_to(bytes).is_err() && tokio::time::timeout(interval, &mut woken).await.is_err()
        {
        }
        self.0.lock().waiting.remove(&reservation.number);
        reservation
    }

    /// Returns a reservation of no bytes. Without `progress`, it belongs to no client and is never preempted.
    pub(crate) fn empty(&self, purpose: Purpose, progress: Option<&Arc<ClientProgress>>) -> Reservation {
        let mut ledger = self.0.lock();
        let number = ledger.next;
        ledger.next += 1;
        ledger.holdings.insert(
            number,
            Holding {
                purpose,
                bytes: 0,
                progress: progress.cloned(),
            },
        );
        Reservation {
            budget: self.clone(),
            number,
        }
    }

    pub(crate) fn used_bytes(&self, purpose: Purpose) -> usize {
        self.0.lock().usage.0[purpose as usize]
    }
}

/// A part of the budget, released when it is dropped.
pub(crate) struct Reservation {
    budget: MemoryBudget,
    number: u64,
}

impl Reservation {
    /// Grows to at least `bytes` if they are free, and returns whether it has them.
    pub(crate) fn try_grow_to(&self, bytes: usize) -> bool {
        self.budget.0.lock().grow(self.number, bytes).is_ok()
    }

    /// Grows to at least `bytes`, preempting stalled requests if necessary.
    ///
    /// # Errors
    /// 503 if active requests hold the memory.
    pub(crate) fn grow_to(&self, bytes: usize) -> Result<(), ApiError> {
        let mut ledger = self.budget.0.lock();
        while let Err(refusal) = ledger.grow(self.number, bytes) {
            let stalled = ledger.longest_stalled(refusal).ok_or_else(exhausted)?;
            // The request ends momentarily. Its reservation then passes the rest on to those who wait.
            if let Some(progress) = ledger.release(stalled).and_then(|holding| holding.progress) {
                progress.preempt();
            }
        }
        Ok(())
    }

    /// Like [`Reservation::grow_to`], for state whose size only the size of a tree limits.
    pub(crate) fn cover_traversal(&self, bytes: usize) -> Result<(), ApiError> {
        self.grow_to(bytes.min(TRAVERSAL_BYTES_MAX))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut ledger = self.budget.0.lock();
        ledger.waiting.remove(&self.number);
        ledger.release(self.number);
        ledger.serve_waiting();
    }
}

/// Creates the 503 for a request that got no memory.
pub(super) fn exhausted() -> ApiError {
    ApiError::unavailable(
        "this node has reached its limit of memory for requests, in total or from this client",
    )
}

/// The reservations by number, and their sums.
#[derive(Default)]
struct Ledger {
    holdings: HashMap<u64, Holding>,
    /// The bytes for which each empty reservation waits.
    waiting: BTreeMap<u64, (usize, oneshot::Sender<()>)>,
    usage: Usage,
    clients: HashMap<ClientAddress, Usage>,
    next: u64,
}

struct Holding {
    purpose: Purpose,
    bytes: usize,
    progress: Option<Arc<ClientProgress>>,
}

impl Holding {
    fn client(&self) -> Option<ClientAddress> {
        self.progress.as_ref()?.address()
    }
}

/// The reserved bytes of each purpose.
#[derive(Default)]
struct Usage([usize; Purpose::COUNT]);

impl Usage {
    fn total(&self) -> usize {
        self.0.iter().sum()
    }

    /// Checks that `more` bytes fit. This is the usage of `client`, or of the node if that is `None`.
    fn admit(&self, client: Option<ClientAddress>, purpose: Purpose, more: usize) -> Result<(), Refusal> {
        let share = |limit: usize| if client.is_some() { limit / 4 * 3 } else { limit };
        if self.0[purpose as usize] >= share(purpose.quota()) {
            Err(Refusal::Full(client, Some(purpose)))
        } else if self.total() + more > share(purpose.ceiling()) {
            Err(Refusal::Full(client, None))
        } else {
            Ok(())
        }
    }
}

/// The reason why a reservation cannot grow.
#[derive(Clone, Copy)]
enum Refusal {
    /// The reservations of this client and purpose have reached their limit. `None` stands for all.
    Full(Option<ClientAddress>, Option<Purpose>),
    Preempted,
}

impl Ledger {
    fn grow(&mut self, number: u64, bytes: usize) -> Result<(), Refusal> {
        let holding = self.holdings.get_mut(&number).ok_or(Refusal::Preempted)?;
        if bytes <= holding.bytes {
            return Ok(());
        }
        let client = holding.client();
        let purpose = holding.purpose;
        let more = bytes - holding.bytes;
        let own = client.map(|client| self.clients.entry(client).or_default());
        // The client's share comes first, so that a client at its limit preempts only its own requests.
        if let Some(own) = &own {
            own.admit(client, purpose, more)?;
        }
        self.usage.admit(None, purpose, more)?;
        for usage in own.into_iter().chain([&mut self.usage]) {
            usage.0[purpose as usize] += more;
        }
        holding.bytes = bytes;
        Ok(())
    }

    fn release(&mut self, number: u64) -> Option<Holding> {
        let holding = self.holdings.remove(&number)?;
        self.usage.0[holding.purpose as usize] -= holding.bytes;
        if let Some(client) = holding.client()
            && let Some(own) = self.clients.get_mut(&client)
        {
            own.0[holding.purpose as usize] -= holding.bytes;
            if own.total() == 0 {
                self.clients.remove(&client);
            }
        }
        Some(holding)
    }

    fn serve_waiting(&mut self) {
        let mut waiting = std::mem::take(&mut self.waiting);
        for (_, (_, wake)) in waiting.extract_if(.., |number, (bytes, _)| self.grow(*number, *bytes).is_ok())
        {
            let _ = wake.send(());
        }
        self.waiting = waiting;
    }

    /// Returns the reservation to preempt, among those that cause `refusal`.
    fn longest_stalled(&self, refusal: Refusal) -> Option<u64> {
        let Refusal::Full(client, purpose) = refusal else {
            return None;
        };
        let causes = self.holdings.iter().filter(|(_, holding)| {
            holding.bytes > 0
                && purpose.is_none_or(|purpose| holding.purpose == purpose)
                && (client.is_none() || holding.client() == client)
        });
        let stalled = causes.filter_map(|(number, holding)| {
            let progress = holding.progress.as_ref()?;
            let stalled = progress.stalled();
            (stalled >= progress.timeouts().preempt_after).then_some((stalled, *number))
        });
        stalled.max().map(|(_, number)| number)
    }

    fn may_wait(&self, purpose: Purpose, request: &Arc<ClientProgress>) -> bool {
        self.holdings.values().all(|holding| {
            let is_own = holding
                .progress
                .as_ref()
                .is_some_and(|holder| Arc::ptr_eq(holder, request));
            !is_own || holding.purpose.ceiling() < purpose.ceiling()
        })
    }
}

#[cfg(test)]
mod tests;
