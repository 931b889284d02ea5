//! Sessions: which ones the cluster waits for before it frees unlinked files, and how they are authenticated.

use std::assert_matches;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use quorumfs_proto::call::{ClientRequest, ClientResponse, Refusal};
use quorumfs_proto::command::NewKind;
use quorumfs_proto::{codec, level};
use quorumfs_tests::Cluster;
use quorumfs_tests::environment::wait_until;
use quorumfs_tests::healing::wait_for_sessions;
use quorumfs_tests::wire_client::{WireClient, create_in_root};

use super::mount::Mount;
use super::stage::stage;

/// The events in this file take a second or two when they work, and at least a minute when they do not.
const SOON: Duration = Duration::from_secs(30);

#[test]
fn p7_processes_that_are_gone_are_not_waited_for() {
    let sandbox = stage("gone");
    let cluster = Cluster::start(&sandbox);
    let mount = Mount::new(&cluster);
    wait_for_sessions(&cluster, 4);
    // A node closes its session on a clean shutdown. Otherwise the session would expire only after 10 s.
    let end_in_order = |slot: usize| {
        assert!(cluster.terminate(slot).success());
        let ended = Instant::now();
        wait_for_sessions(&cluster, 3);
        assert!(ended.elapsed() < Duration::from_secs(5), "{:?}", ended.elapsed());
    };
    let follower = cluster.followers()[0];
    end_in_order(follower);
    cluster.start_node(follower);
    wait_for_sessions(&cluster, 4);
    // A leader does so too, although leadership moves to another node.
    let leader = cluster.leader();
    end_in_order(leader);
    cluster.start_node(leader);
    cluster.wait_ready();
    wait_for_sessions(&cluster, 4);
    // A killed node reports its previous session when it restarts.
    let follower = cluster.followers()[0];
    cluster.restart(follower);
    cluster.wait_log(follower, "ended the session of the previous process", SOON);
    wait_for_sessions(&cluster, 4);
    mount.unmount();
}

#[test]
fn a_pause_of_the_leader_does_not_count_as_session_silence() {
    let sandbox = stage("paused-leader");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let client = WireClient::connect(&cluster.members());
    wait_for_sessions(&cluster, 2);
    // Let the leader check its sessions before and after a pause that is longer than the session timeout of
    // 60 s.
    std::thread::sleep(Duration::from_secs(3));
    cluster.signal(1, Signal::SIGSTOP);
    std::thread::sleep(Duration::from_secs(70));
    cluster.signal(1, Signal::SIGCONT);
    std::thread::sleep(Duration::from_secs(3));
    let reply = client.call(&ClientRequest::KeepAlive {
        session: client.session(),
    });
    assert!(matches!(reply, ClientResponse::Session(_)), "{reply:?}");
    // Real silence still ends the session.
    std::thread::sleep(Duration::from_secs(50));
    wait_for_sessions(&cluster, 1);
}

#[test]
fn status_and_invalid_calls_report_feature_level() {
    let sandbox = stage("level");
    let cluster = Cluster::start(&sandbox);
    let client = WireClient::connect(&cluster.members());
    wait_until("the newest level", SOON, || {
        let status = cluster.status(cluster.leader()).ok()?;
        (status.feature_level == Some(level::NEWEST)).then_some(())
    });
    let unknown_variant = codec::encode(&127_u8);
    let foreign = codec::encode(&ClientRequest::KeepAlive {
        session: client.session(),
    });
    for call in [unknown_variant, foreign] {
        let response = client
            .impostor()
            .send_encoded(cluster.grpc_address(cluster.leader()), call);
        assert_eq!(response.expect("the leader responds").level, Some(level::NEWEST));
    }
}

#[test]
fn a_session_is_spoken_for_by_its_own_client_only() {
    let sandbox = stage("impostor");
    let cluster = Cluster::start(&sandbox);
    let client = WireClient::connect(&cluster.members());
    let impostor = client.impostor();
    let session = client.session();
    let make = |sequence| {
        let operation = create_in_root(&format!("file-{sequence}"), NewKind::File);
        client.operation(0, sequence, operation)
    };
    let attempts = [
        ClientRequest::CloseSession { session },
        ClientRequest::KeepAlive { session },
        ClientRequest::Mutate(make(1)),
        ClientRequest::UnlinkedReplies {
            session,
            from: 0,
            through: 0,
            held: Vec::new(),
        },
        impostor.opening(),
    ];
    for attempt in attempts {
        let reply = impostor.call(&attempt);
        assert!(
            matches!(reply, ClientResponse::Refused(Refusal::Invalid { .. })),
            "{attempt:?} is answered {reply:?}"
        );
    }
    // The session's real client can do all of this, on a new stream each time and after a leader change.
    assert_matches!(client.mutate(&make(1)), ClientResponse::Outcome(Ok(_)));
    assert_matches!(client.call(&client.opening()), ClientResponse::Session(_));
    cluster.kill(cluster.leader());
    cluster.leader();
    let reply = impostor.call(&ClientRequest::CloseSession { session });
    assert!(
        matches!(reply, ClientResponse::Refused(Refusal::Invalid { .. })),
        "{reply:?}"
    );
    assert_matches!(client.mutate(&make(2)), ClientResponse::Outcome(Ok(_)));
    client.close();
}
