//! Sessions: whom the cluster waits for before it frees what was unlinked, and who speaks for whom.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use nix::sys::signal::Signal;
use nix::sys::statvfs::statvfs;
use quorumfs_proto::call::{ClientRequest, ClientResponse, Refusal};
use quorumfs_proto::command::{IfExists, NewInode, NewKind, Operation, Target};
use quorumfs_proto::{InodeNumber, Name};
use quorumfs_tests::environment::{Finally, HANG, wait_for, wait_until, wait_within};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::proxy::{Fault, Victim};
use quorumfs_tests::wire_client::WireClient;
use quorumfs_tests::{Cluster, Mount, Sandbox, Stopwatch};

/// For what takes a second or two on a machine that has nothing else to do. What this file is about takes a minute or never
/// ends where it does not work.
const SOON: Duration = Duration::from_secs(30);

#[track_caller]
fn wait_soon(what: &str, mut look: impl FnMut() -> bool) {
    wait_within(what, SOON, || look().then_some(()));
}

/// Inodes in use.
fn inodes(mount: &Mount) -> u64 {
    let space = statvfs(mount.directory()).expect("statvfs");
    space.files() - space.files_free()
}

/// Sessions that live, as a node knows.
fn sessions(cluster: &Cluster<'_>, slot: usize) -> Option<u64> {
    let reply = cluster.http(slot).try_get("/status").ok()?;
    let status: serde_json::Value = serde_json::from_slice(&reply.body).ok()?;
    status["sessions"].as_u64()
}

#[track_caller]
fn wait_for_sessions(cluster: &Cluster<'_>, count: u64) {
    let what = format!("{count} sessions live");
    wait_soon(&what, || sessions(cluster, cluster.leader()) == Some(count));
}

#[test]
fn p8_unlinked_files_are_freed_although_a_session_holds_many() {
    const HELD: usize = 1_500;
    const FREE: usize = 2_000;
    let sandbox = Sandbox::light("unlinked");
    let cluster = Cluster::start(&sandbox);
    // Many changes in one command: it is about what becomes of them.
    let quick = || cluster.mount_with(MountOptions::options("durability=fsync"));
    let (mount, other) = (quick(), quick());
    let before = inodes(&mount);
    let name = |n: usize| format!("held-{n}");
    for n in 0..HELD {
        fs::write(mount.path(name(n)), format!("{n}")).expect("write");
    }
    let open = |n: usize| File::open(other.path(name(n))).expect("open");
    let held: Vec<File> = (0..HELD).map(open).collect();
    for n in 0..HELD {
        fs::remove_file(mount.path(name(n))).expect("unlink");
    }
    for n in 0..FREE {
        fs::write(mount.path(format!("free-{n}")), "x").expect("write");
    }
    for n in 0..FREE {
        fs::remove_file(mount.path(format!("free-{n}"))).expect("unlink");
    }
    wait_soon("what nobody holds is freed", || {
        inodes(&mount) <= before + HELD as u64
    });
    for (n, mut file) in held.into_iter().enumerate() {
        let mut content = String::new();
        file.read_to_string(&mut content).expect("it is held");
        assert_eq!(content, format!("{n}"));
    }
    wait_soon("what was held is freed", || inodes(&mount) <= before);
    other.unmount();
    mount.unmount();
}

/// Whether a node says that; which one leads may change at any time.
fn any_log_says(cluster: &Cluster, text: &str) -> bool {
    cluster.slots().any(|slot| cluster.log(slot).contains(text))
}

/// So long the leader is without a quorum: it notices that after 0.8 s, and looks at the sessions twice a second.
const ALONE: Duration = Duration::from_secs(2);

/// Kills a mount that holds unlinked files, does `meanwhile` to the followers, and waits until the files are freed: because the
/// leader saw the connection end, not because a minute passed without a keep-alive.
fn assert_a_killed_mount_is_noticed(cluster: &Cluster, mount: &Mount, meanwhile: impl FnOnce(&[usize])) {
    let before = inodes(mount);
    let mut doomed = cluster.mount();
    let files: Vec<File> = (0..10)
        .map(|n| {
            let path = doomed.path(format!("{n}"));
            let file = File::create(&path).expect("create");
            fs::remove_file(path).expect("unlink");
            file
        })
        .collect();
    wait_for_sessions(cluster, 5);
    let (leads, others) = cluster.roles();
    let place = format!("{} ", doomed.directory().display());
    let start = Stopwatch::start();
    doomed.kill();
    meanwhile(&others);
    let (slot, ended) = wait_until("its session ends", 2 * HANG, || {
        cluster.slots().find_map(|slot| {
            let log = cluster.log(slot);
            let mut lines = log.lines().filter(|line| line.contains("session ended"));
            lines
                .find(|line| line.contains(&place))
                .map(|line| (slot, line.to_string()))
        })
    });
    eprintln!("measured: ended after {:?}", start.elapsed());
    assert_eq!(slot, leads, "another has not seen the connection end: {ended}");
    assert!(ended.contains("its process has ended"), "{ended}");
    wait_for("what it held is freed", HANG, || inodes(mount) <= before);
    wait_for_sessions(cluster, 4);
    drop(files);
}

#[test]
fn p7_processes_that_are_gone_are_not_waited_for() {
    let sandbox = Sandbox::light("gone");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mount = cluster.mount();
    wait_for_sessions(&cluster, 4);
    // A node that ends in order says so.
    let follower = cluster.followers()[0];
    assert!(cluster.terminate(follower).success());
    wait_for_sessions(&cluster, 3);
    cluster.start_node(follower);
    wait_for_sessions(&cluster, 4);
    // So does a leader, although there is another after it.
    let leader = cluster.leader();
    assert!(cluster.terminate(leader).success());
    wait_for_sessions(&cluster, 3);
    cluster.start_node(leader);
    cluster.wait_ready();
    wait_for_sessions(&cluster, 4);
    // One that was killed says what it was when it starts again.
    let follower = cluster.followers()[0];
    cluster.restart(follower);
    cluster.wait_log(follower, "ended the session of the previous process", SOON);
    wait_for_sessions(&cluster, 4);
    mount.unmount();
}

#[test]
fn p7_a_killed_mount_is_not_waited_for_even_by_a_leader_that_was_alone() {
    let sandbox = Sandbox::light("killed-mount");
    // Node 1 leads: it notices soon that nobody answers, and the others do not stand for election meanwhile.
    let builder = Cluster::builder(&sandbox).for_faults();
    let builder = builder.variable(2, "QUORUMFS_ELECTION_MS", "5000");
    let cluster = builder.variable(3, "QUORUMFS_ELECTION_MS", "5000").start();
    while cluster.leader() != 1 {
        cluster.restart(cluster.leader());
    }
    let mount = cluster.mount();
    wait_for_sessions(&cluster, 4);
    // A mount that was killed is seen to be gone.
    assert_a_killed_mount_is_noticed(&cluster, &mount, |_| {});
    // A leader that no quorum answers for a moment remembers whose connections have ended.
    assert_a_killed_mount_is_noticed(&cluster, &mount, |others| {
        let signal_all = |signal| others.iter().for_each(|slot| cluster.signal(*slot, signal));
        signal_all(Signal::SIGSTOP);
        std::thread::sleep(ALONE);
        signal_all(Signal::SIGCONT);
    });
    mount.unmount();
}

/// The cluster ended the session meanwhile, and says that it never decided the write that was on its way.
#[test]
fn p6_a_write_waits_out_a_cut_that_is_longer_than_its_session_lives() {
    let sandbox = Sandbox::light("long-cut");
    let cluster = Cluster::builder(&sandbox).proxied().start();
    let (mount, other) = (cluster.mount(), cluster.mount());
    let path = mount.path("log");
    let lines = AtomicUsize::new(0);
    let (wanted, is_over) = (AtomicUsize::new(usize::MAX), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let _over = Finally(|| is_over.store(true, Ordering::SeqCst));
            let mut file = File::options()
                .append(true)
                .create(true)
                .open(&path)
                .expect("open");
            while lines.load(Ordering::SeqCst) < wanted.load(Ordering::SeqCst) {
                let line = format!("{}\n", lines.load(Ordering::SeqCst));
                file.write_all(line.as_bytes()).expect("write");
                file.sync_all().expect("sync");
                lines.fetch_add(1, Ordering::SeqCst);
            }
        });
        let more_lines = |count: usize| {
            let enough = lines.load(Ordering::SeqCst) + count;
            wait_for("lines are written", SOON, || {
                lines.load(Ordering::SeqCst) >= enough || is_over.load(Ordering::SeqCst)
            });
        };
        // The writer ends also when this thread panics.
        let enough = Finally(|| wanted.store(0, Ordering::SeqCst));
        more_lines(20);
        for slot in 1..=3 {
            cluster
                .proxy(slot)
                .set(Fault::Refuse, Victim::Process(mount.process_id()));
        }
        // Longer than the session can live: a minute.
        wait_for("the session has ended", 3 * SOON, || {
            any_log_says(&cluster, "it sent no keep-alive in time")
        });
        assert!(!writer.is_finished(), "the program saw an error");
        for slot in 1..=3 {
            cluster.proxy(slot).heal();
        }
        more_lines(20);
        drop(enough);
        writer.join().expect("no call failed");
    });
    let written = fs::read_to_string(other.path("log")).expect("read");
    let expected: String = (0..lines.load(Ordering::SeqCst))
        .map(|n| format!("{n}\n"))
        .collect();
    assert_eq!(written, expected, "each line once, in order");
    other.unmount();
    mount.unmount();
}

#[test]
fn a_session_is_spoken_for_by_its_own_client_only() {
    let sandbox = Sandbox::light("impostor");
    let cluster = Cluster::start_for_faults(&sandbox);
    // From then on sessions prove themselves.
    wait_for("the feature level was raised", SOON, || {
        any_log_says(&cluster, "feature level was raised")
    });
    let client = WireClient::connect(&cluster.members());
    let impostor = client.impostor();
    let session = client.session();
    let make = |sequence| {
        let operation = Operation::Create {
            parent: Target::Inode(InodeNumber::ROOT),
            name: Name::new(format!("file-{sequence}").into_bytes()).expect("a name"),
            inode: NewInode {
                kind: NewKind::File,
                mode: 0o644,
                uid: 0,
                gid: 0,
            },
            existing: IfExists::Refuse,
        };
        client.operation(0, sequence, operation)
    };
    let attempts = [
        ClientRequest::CloseSession { session },
        ClientRequest::KeepAlive { session },
        ClientRequest::Mutate(make(1)),
        ClientRequest::AnswerUnlinked {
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
    // Its own client does all that, on a stream of its own each time, and after a change of leader.
    assert!(matches!(client.mutate(&make(1)), ClientResponse::Outcome(Ok(_))));
    assert!(matches!(
        client.call(&client.opening()),
        ClientResponse::Session(_)
    ));
    cluster.kill(cluster.leader());
    cluster.leader();
    let reply = impostor.call(&ClientRequest::CloseSession { session });
    assert!(
        matches!(reply, ClientResponse::Refused(Refusal::Invalid { .. })),
        "{reply:?}"
    );
    assert!(matches!(client.mutate(&make(2)), ClientResponse::Outcome(Ok(_))));
    client.close();
}

#[test]
fn a_mount_of_a_version_before_leases_is_named_with_what_to_do() {
    let sandbox = Sandbox::light("old-mount");
    let cluster = Cluster::start(&sandbox);
    let mount = cluster.mount();
    // Like those versions it does not ask for leases.
    let old = WireClient::connect(&cluster.members());
    let keep_alive = ClientRequest::KeepAlive {
        session: old.session(),
    };
    let mounts = wait_until("both mounts have reported", SOON, || {
        old.call(&keep_alive);
        let nodes: serde_json::Value = cluster.http(1).get("/nodes").expect(&[200]).json();
        let leader = nodes.as_array()?.iter().find(|node| node["leader"] == true)?;
        let mounts = leader["says"]["mounts"].as_array()?.clone();
        (mounts.len() == 2).then_some(mounts)
    });
    let outdated: Vec<&str> = mounts
        .iter()
        .filter_map(|mount| mount.as_str())
        .filter(|mount| mount.contains("unmount, and mount again"))
        .collect();
    assert!(
        matches!(outdated[..], [one] if one.starts_with("whole-cluster test")),
        "{mounts:?}"
    );
    old.close();
    mount.unmount();
}
