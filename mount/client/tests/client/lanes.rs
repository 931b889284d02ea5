//! The lanes bound the mutations in flight, and one of them is reserved for the answers to recalls.

use std::time::Duration;

use quorumfs_client::ClusterExt as _;
use quorumfs_client::with_reserve;
use quorumfs_proto::ClientRequest;
use quorumfs_proto::limits::LANES_MAX;

use crate::calls::{assert_once_and_in_order, connect, created, first_mutation, make};
use crate::fake::{Act, Fake};

pub const ORDINARY_LANES: u16 = LANES_MAX - 1;
const MS: Duration = Duration::from_millis(1);

#[tokio::test(crate = "quorumfs_machines")]
async fn lanes_limit_mutations_in_flight() {
    let fake = Fake::start(1).await;
    let client = connect(&fake, None).await;
    fake.on_call(|_, call| match call {
        ClientRequest::Mutate(_) => Act::After(20 * MS),
        _ => Act::Normal,
    });
    let calls = (0..300).map(|call| {
        let client = client.clone();
        tokio::spawn(async move { client.mutate(make(format!("{call}")), &[]).await })
    });
    for call in calls.collect::<Vec<_>>() {
        created(call.await.unwrap());
    }
    assert_once_and_in_order(&fake, 300);
    let world = fake.world.lock();
    assert_eq!(world.mutations_in_flight_max, usize::from(ORDINARY_LANES));
    assert_eq!(world.lanes.len(), usize::from(ORDINARY_LANES));
}

#[tokio::test(crate = "quorumfs_machines")]
async fn blocked_calls_leave_a_lane_for_recalls() {
    let fake = Fake::start(1).await;
    let client = connect(&fake, None).await;
    fake.on_call(|_, call| match call {
        ClientRequest::Mutate(mutation) if mutation.command != make("queue") => Act::After(60_000 * MS),
        _ => Act::Normal,
    });
    for call in 0..2 * LANES_MAX {
        let client = client.clone();
        tokio::spawn(async move { client.mutate(make(format!("{call}")), &[]).await });
    }
    tokio::time::sleep(100 * MS).await;
    let committing = with_reserve(client.mutate(make("queue"), &[]));
    created(
        tokio::time::timeout(500 * MS, committing)
            .await
            .expect("a lane is free"),
    );
}

#[tokio::test(crate = "quorumfs_machines")]
async fn a_dropped_call_is_decided_and_frees_its_lane() {
    let fake = Fake::start(1).await;
    let client = connect(&fake, None).await;
    fake.on_call(first_mutation(|| Act::DoAndBreak));
    for dropped in 0..100 {
        let call = client.mutate(make(format!("{dropped}")), &[]);
        let _ = tokio::time::timeout(Duration::from_micros(dropped * 20), call).await;
    }
    created(client.mutate(make("last"), &[]).await);
    tokio::time::sleep(500 * MS).await;
    let started = fake.world.lock().executed.len();
    assert_once_and_in_order(&fake, started);
    // All lanes are free again.
    fake.on_call(|_, call| match call {
        ClientRequest::Mutate(_) => Act::After(300 * MS),
        _ => Act::Normal,
    });
    let calls = (0..usize::from(ORDINARY_LANES)).map(|call| {
        let client = client.clone();
        tokio::spawn(async move { client.mutate(make(format!("full-{call}")), &[]).await })
    });
    for call in calls.collect::<Vec<_>>() {
        created(call.await.unwrap());
    }
    assert_eq!(
        fake.world.lock().mutations_in_flight_max,
        usize::from(ORDINARY_LANES),
        "no lane was lost"
    );
}
