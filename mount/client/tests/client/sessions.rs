//! How a session is maintained: its responses, and its authentication on streams.

use std::time::{Duration, Instant};

use bytes::Bytes;
use quorumfs_client::ClusterExt as _;
use quorumfs_proto::{ClientRequest, ClientResponse, Command, InodeNumber, Operation, Refusal, level};
use quorumfs_wire::{CallResponse, SessionHello, UnlinkedQuestion};

use crate::calls::{connect, created, make};
use crate::fake::{Act, Fake};
use crate::waiting::Stopwatch;
use quorumfs_client::{Client, ClientOptions, Cluster as _, ConnectError};

const MS: Duration = Duration::from_millis(1);

async fn try_to_connect(fake: &Fake) -> Result<Client, ConnectError> {
    let options = ClientOptions {
        addresses: fake.addresses(),
        ..ClientOptions::default()
    };
    Client::connect(options).await
}

#[tokio::test(crate = "quorumfs_machines")]
async fn old_cluster_is_refused_until_its_upgrade() {
    let fake = Fake::start(1).await;
    for level in [None, Some(level::OLDEST - 1)] {
        fake.world.lock().level = level;
        assert_eq!(try_to_connect(&fake).await.unwrap_err(), ConnectError::TooOld);
        assert!(fake.world.lock().sessions.is_empty(), "{level:?}");
    }
    fake.world.lock().level = Some(level::OLDEST);
    try_to_connect(&fake).await.unwrap();
}

#[tokio::test(crate = "quorumfs_machines")]
async fn refusal_of_old_cluster_is_explained_by_its_age() {
    let fake = Fake::start(1).await;
    let reason = "cannot decode the call";
    fake.on_call(move |_, _| {
        Act::ScriptedReply(
            Refusal::Invalid {
                reason: reason.into(),
            }
            .into(),
        )
    });
    let refused = ConnectError::Refused {
        reason: reason.into(),
    };
    assert_eq!(try_to_connect(&fake).await.unwrap_err(), refused);
    fake.world.lock().level = None;
    assert_eq!(try_to_connect(&fake).await.unwrap_err(), ConnectError::TooOld);
}

#[tokio::test(crate = "quorumfs_machines")]
async fn nudged_client_replies_immediately() {
    let fake = Fake::start(1).await;
    let client = connect(&fake, None).await;
    client.set_unlinked_handler(Box::new(|inodes| {
        let is_free = |inode: &InodeNumber| inode.0 != 7;
        inodes.iter().copied().filter(is_free).collect()
    }));
    let began = Stopwatch::start();
    let question = UnlinkedQuestion {
        from: 3,
        through: 9,
        inodes: vec![6, 7, 8],
    };
    nudge(&fake, question).await;
    while fake.world.lock().answers.is_empty() {
        assert!(began.elapsed() < 4_000 * MS, "it waited for its time");
        tokio::time::sleep(10 * MS).await;
    }
    assert_eq!(fake.world.lock().answers, [(3, 9, vec![InodeNumber(7)])]);
}

fn nudge(fake: &Fake, question: UnlinkedQuestion) -> impl Future<Output = ()> + use<> {
    let back = {
        let mut world = fake.world.lock();
        world.question = Some(question);
        world.back.as_ref().and_then(|back| back.upgrade()).unwrap()
    };
    async move {
        let nudge = CallResponse {
            keep_alive_now: true,
            ..CallResponse::default()
        };
        back.send(Ok(nudge)).await.unwrap();
    }
}

/// A release that overtakes the response "held" would have no effect, and the inode would stay held.
#[tokio::test(crate = "quorumfs_machines")]
async fn a_release_does_not_overtake_the_answer_that_says_held() {
    let fake = Fake::start(1).await;
    let client = connect(&fake, None).await;
    let taken = 300 * MS;
    let mut answered: Option<Instant> = None;
    let (released, mut is_released) = tokio::sync::mpsc::unbounded_channel();
    fake.on_call(move |_, call| match call {
        ClientRequest::UnlinkedReplies { .. } => {
            // A resent reply takes effect together with the original, so record only the first arrival.
            answered.get_or_insert_with(Instant::now);
            Act::After(taken)
        }
        ClientRequest::Mutate(_) => {
            released.send(answered.map(|since| since.elapsed())).unwrap();
            Act::Normal
        }
        _ => Act::Normal,
    });
    let (asked, mut is_asked) = tokio::sync::mpsc::unbounded_channel();
    client.set_unlinked_handler(Box::new(move |_| {
        asked.send(()).unwrap();
        Vec::new()
    }));
    let question = UnlinkedQuestion {
        from: 3,
        through: 9,
        inodes: vec![7],
    };
    nudge(&fake, question).await;
    is_asked.recv().await.unwrap();
    let release = Operation::ReleaseUnlinked {
        inodes: vec![InodeNumber(7)],
    };
    client.mutate(Command::single(release), &[]).await.unwrap();
    let after = is_released
        .recv()
        .await
        .unwrap()
        .expect("the answer was sent first");
    assert!(after >= taken, "after {after:?} it was not decided");
}

#[tokio::test(crate = "quorumfs_machines")]
async fn session_is_announced_once_per_stream() {
    let fake = Fake::start(1).await;
    let client = connect(&fake, None).await;
    for name in ["a", "b", "c"] {
        created(client.mutate(make(name), &[]).await);
    }
    let (session, secret) = client.credential();
    let hello = SessionHello {
        session: session.0,
        secret: Bytes::copy_from_slice(&secret.0),
    };
    assert_eq!(fake.world.lock().hellos, std::slice::from_ref(&hello));
    fake.cut(0);
    let next = tokio::spawn({
        let client = client.clone();
        async move { client.mutate(make("d"), &[]).await }
    });
    while client.leader().is_some() {
        tokio::time::sleep(10 * MS).await;
    }
    fake.heal(0);
    created(next.await.unwrap());
    let hellos = fake.world.lock().hellos.clone();
    assert!(hellos.len() > 1, "the next stream is told too");
    assert!(hellos.iter().all(|told| *told == hello));
}

#[tokio::test(crate = "quorumfs_machines")]
async fn session_ended_while_opening_is_replaced() {
    let fake = Fake::start(1).await;
    let mut ended = None;
    fake.on_call(move |_, call| match call {
        ClientRequest::OpenSessionWithKey { session, .. } if *ended.get_or_insert(*session) == *session => {
            Act::ScriptedReply(ClientResponse::Refused(Refusal::UnknownSession))
        }
        _ => Act::Normal,
    });
    let client = connect(&fake, None).await;
    assert!(fake.world.lock().sessions.contains(&client.session()));
}

/// The leader behaves like one that has lost its quorum.
#[tokio::test(crate = "quorumfs_machines")]
async fn refusing_leader_causes_backoff() {
    const STREAMS_MAX: usize = 40;
    let fake = Fake::start(1).await;
    let client = connect(&fake, None).await;
    fake.on_call(|_, call| match call {
        // The leader queries other nodes first, and responds to a keep-alive in the meantime.
        ClientRequest::CloseSession { .. } => Act::ReplyAfter(
            5 * MS,
            ClientResponse::Refused(Refusal::NotLeader { leader: None }),
        ),
        _ => Act::Normal,
    });
    let before = fake.world.lock().calls_streams;
    client.close().await;
    let streams = fake.world.lock().calls_streams - before;
    println!("{streams} streams");
    assert!(streams < STREAMS_MAX, "{streams} streams until it gave up");
}
