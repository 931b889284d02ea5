//! Tests of the memory budget.

use std::net::IpAddr;
use std::time::Duration;

use futures::FutureExt as _;

use super::*;
use crate::connections::ClientTimeouts;

const TIMEOUTS: ClientTimeouts = ClientTimeouts {
    close_after: Duration::from_secs(600),
    preempt_after: Duration::from_millis(40),
};

impl MemoryBudget {
    /// Takes all that is open to transfers, except `free_bytes`.
    pub(crate) fn fill(&self, free_bytes: usize) -> Reservation {
        let used = self.0.lock().usage.total();
        let filler = self.empty(Purpose::Transfer, None);
        assert!(filler.try_grow_to(Purpose::Transfer.ceiling() - used - free_bytes));
        filler
    }
}

fn request(client: u8) -> Arc<ClientProgress> {
    let address = IpAddr::from([127, 0, 0, client]);
    Arc::new(ClientProgress::new(TIMEOUTS, Some(address.into()), None))
}

/// Reserves `count` quarters of the memory for transfers.
async fn quarters(budget: &MemoryBudget, count: usize, request: Arc<ClientProgress>) -> Reservation {
    budget
        .reserve(
            Purpose::Transfer,
            Purpose::Transfer.ceiling() / 4 * count,
            &request,
        )
        .await
}

fn stall(request: Arc<ClientProgress>) -> tokio::task::JoinHandle<Option<()>> {
    tokio::spawn(async move { request.wait_for_client(std::future::pending()).await })
}

async fn keeps_waiting(reserving: impl Future<Output = Reservation>) -> bool {
    tokio::time::timeout(TIMEOUTS.preempt_after * 3, reserving)
        .await
        .is_err()
}

#[tokio::test]
async fn one_client_leaves_a_quarter_to_others() {
    let budget = MemoryBudget::default();
    let _held = quarters(&budget, 3, request(1)).await;
    assert!(keeps_waiting(quarters(&budget, 1, request(1))).await);
    let other = quarters(&budget, 1, request(2)).await;
    assert!(keeps_waiting(quarters(&budget, 1, request(2))).await);
    assert_eq!(
        other.grow_to(Purpose::Transfer.ceiling() / 2).unwrap_err().status,
        503
    );
    drop(other);
    quarters(&budget, 1, request(2)).await;
}

#[tokio::test]
async fn released_memory_goes_to_the_first_waiter() {
    let budget = MemoryBudget::default();
    let held = budget.fill(0);
    let [mut first, mut second] = [1, 2].map(|client| Box::pin(quarters(&budget, 3, request(client))));
    assert!(keeps_waiting(&mut first).await && keeps_waiting(&mut second).await);
    drop(held);
    assert!(keeps_waiting(&mut second).await);
    drop(first.await);
    // It is cancelled after it has been served.
    drop(second);
    let ledger = budget.0.lock();
    assert!(ledger.holdings.is_empty() && ledger.waiting.is_empty() && ledger.clients.is_empty());
    assert_eq!(ledger.usage.total(), 0);
}

#[tokio::test]
async fn only_stalled_requests_are_preempted() {
    let budget = MemoryBudget::default();
    let busy = request(1);
    let stalled = request(2);
    let _busy = quarters(&budget, 3, busy.clone()).await;
    let lost = quarters(&budget, 1, stalled.clone()).await;
    let stalled = stall(stalled);
    assert!(keeps_waiting(quarters(&budget, 1, request(1))).await);
    assert!(!stalled.is_finished(), "a client at its limit preempts no other");
    let _new = quarters(&budget, 1, request(3)).await;
    assert_eq!(stalled.await.unwrap(), None);
    // Its memory was taken already; the new holder keeps it.
    assert!(!lost.try_grow_to(1));
    drop(lost);
    assert!(keeps_waiting(quarters(&budget, 1, request(4))).await);
    assert_eq!(busy.wait_for_client(tokio::task::yield_now()).await, Some(()));
}

#[tokio::test]
async fn each_ceiling_has_a_reserve() {
    let budget = MemoryBudget::default();
    let mut held = Vec::new();
    for (purpose, mebibytes) in [
        (Purpose::Transfer, 1152),
        (Purpose::Work, 64),
        (Purpose::Completion, 32),
        (Purpose::PageRead, 5),
        (Purpose::Small, 27),
    ] {
        let before = held.len();
        for client in [1, 2] {
            while let Some(more) = budget.reserve(purpose, 1 << 20, &request(client)).now_or_never() {
                held.push(more);
            }
        }
        assert_eq!(held.len() - before, mebibytes, "{purpose:?}");
    }
    assert_eq!(held.len() << 20, BUDGET_BYTES);
}

#[test]
fn bursts_stay_small_and_leave_room_for_other_kinds() {
    let budget = MemoryBudget::default();
    let mut held = Vec::new();
    for (purpose, mebibytes) in [
        (Purpose::Completion, 256),
        (Purpose::Work, 64),
        (Purpose::Document, 256),
        (Purpose::ZipIndex, 384),
        (Purpose::Small, 32),
    ] {
        let burst = std::iter::repeat_with(|| budget.empty(purpose, None));
        held.extend(burst.take_while(|more| more.try_grow_to(1 << 20)));
        assert_eq!(budget.used_bytes(purpose) >> 20, mebibytes, "{purpose:?}");
    }
}

#[tokio::test]
async fn nested_reservations_finish_on_a_full_budget() {
    let budget = &MemoryBudget::default();
    let mut holders = Vec::new();
    for request in [1, 1, 1, 2].map(request) {
        holders.push((quarters(budget, 1, request.clone()).await, request));
    }
    let nested = holders.iter().map(|(_, request)| async move {
        let _work = budget.reserve(Purpose::Work, 64 << 20, request).await;
        tokio::task::yield_now().await;
        budget.reserve(Purpose::PageRead, 1 << 20, request).await;
    });
    tokio::time::timeout(Duration::from_secs(60), futures::future::join_all(nested))
        .await
        .unwrap();
}

#[cfg(debug_assertions)]
#[tokio::test]
#[should_panic(expected = "could deadlock")]
async fn waiting_out_of_order_panics() {
    let budget = MemoryBudget::default();
    let request = request(1);
    let _held = budget.reserve(Purpose::Transfer, 1, &request).await;
    budget.reserve(Purpose::Document, 1, &request).await;
}
