//! Tests of fences, and of the records of absent mounts.

use quorumfs_proto::command::*;
use quorumfs_proto::lock::*;
use quorumfs_proto::*;

use super::support::*;
use crate::*;

const DONE: ApplyResult = ApplyResult::Done;
const FENCED: ApplyResult = ApplyResult::Outcome(Err(FsError::AccessDenied));

fn open(node: &mut Node, mount: u64, session: u64) -> ApplyResult {
    let session = SessionId(session);
    let description = SessionClient::mount(MountId(mount), None, "a", "/mnt".as_ref()).description;
    let key = key(session);
    node.apply(LogBody::OpenSessionWithKey {
        session,
        description,
        key,
    })
    .result
}

fn fence(node: &mut Node, session: u64) -> ApplyResult {
    let session = SessionId(session);
    node.apply(LogBody::FenceMount { session }).result
}

fn forget(node: &mut Node, session: u64) {
    let session = SessionId(session);
    node.apply(LogBody::ExpireSession { session });
    node.apply(LogBody::ForgetSession { session });
    assert_eq!(node.view().session(session).unwrap(), None);
}

fn absent(node: &Node) -> Vec<u64> {
    let mounts = node.view().absent_mounts().unwrap();
    mounts.iter().map(|mount| mount.session.0).collect()
}

#[test]
fn fence_ends_all_sessions_and_dormant_locks() {
    let mut node = Node::at_newest_level(0);
    let session = SessionId(1);
    for (mount, session) in [(7, 1), (7, 2), (7, 3), (8, 4)] {
        open(&mut node, mount, session);
    }
    let inode = node.entry(create(InodeNumber::ROOT, "file", NewKind::File));
    let lock = super::locks::lock(1, 1, 0);
    let waits = false;
    let action = LockAction::Take { lock, waits };
    node.operate(Operation::Locks { inode, action }).unwrap();
    node.apply(LogBody::ExpireSession { session });
    let is_locked = |node: &Node| node.view().contains::<tables::Locks>(&inode).unwrap();
    assert!(is_locked(&node) && absent(&node).is_empty());
    for _ in 0..2 {
        assert_eq!(fence(&mut node, 2), DONE);
        assert!(!is_locked(&node));
        assert!(node.view().living_sessions().eq([SessionId(4)]));
        assert_eq!(open(&mut node, 7, 5), FENCED);
    }
    node.apply(LogBody::CloseSession { session });
    assert_eq!(open(&mut node, 7, 5), FENCED);
    assert_eq!(open(&mut node, 8, 5), DONE);
}

#[test]
fn fence_outlives_sessions_and_reaches_a_new_node() {
    let mut node = Node::at_newest_level(0);
    for session in [1, 2] {
        open(&mut node, 7, session);
        forget(&mut node, session);
    }
    assert_eq!(absent(&node), [2]);
    assert_eq!(fence(&mut node, 1), DONE);
    node.store.freeze();
    node.store.flush().unwrap();
    let rows: Vec<Row> = node.store.snapshot().rows().map(Result::unwrap).collect();
    let mut other = Node::new();
    let mut installation = other.store.begin_install().unwrap();
    installation.add(&rows).unwrap();
    other.store.install(installation.finish().unwrap()).unwrap();
    other.index = node.index;
    assert_eq!(open(&mut other, 7, 3), FENCED);
}

#[test]
fn fence_needs_the_level_and_an_identity() {
    let mut node = Node::with_sessions(1);
    let level = level::FAILOVER;
    node.apply(LogBody::RaiseFeatureLevel { level: level - 1 });
    open(&mut node, 7, 2);
    open(&mut node, 8, 3);
    node.apply(LogBody::ExpireSession {
        session: SessionId(3),
    });
    let failed = |error| ApplyResult::Outcome(Err(error));
    assert_eq!(fence(&mut node, 2), failed(FsError::NotSupported));
    assert!(absent(&node).is_empty());
    node.apply(LogBody::RaiseFeatureLevel { level });
    assert_eq!(fence(&mut node, 1), failed(FsError::NotSupported));
    assert_eq!(fence(&mut node, 9), failed(FsError::NotFound));
    for (mount, session) in [(7, 2), (8, 3)] {
        assert_eq!(fence(&mut node, session), DONE);
        assert_eq!(open(&mut node, mount, 9), FENCED);
    }
}

#[test]
fn records_are_bounded() {
    let mut node = Node::at_newest_level(0);
    for number in 1..=10 {
        open(&mut node, number, number);
        if number <= 4 {
            fence(&mut node, number);
        } else if number == 10 {
            node.apply(LogBody::CloseSession {
                session: SessionId(10),
            });
        }
        forget(&mut node, number);
    }
    assert_eq!(absent(&node), [2, 3, 4, 7, 8, 9]);
    assert_eq!(open(&mut node, 2, 11), FENCED);
}

#[test]
fn last_sessions_of_mounts_are_awaited_first() {
    let mut node = Node::at_newest_level(0);
    for (mount, number) in [(7, 1), (8, 2), (8, 3), (9, 4), (10, 5)] {
        let session = SessionId(number);
        open(&mut node, mount, number);
        node.apply(LogBody::ExpireSession { session });
    }
    fence(&mut node, 4);
    node.apply(LogBody::CloseSession {
        session: SessionId(5),
    });
    open(&mut node, 7, 6);
    let awaited = |max| Vec::from_iter(node.view().awaited_sessions(max).unwrap());
    assert_eq!(awaited(9), [1, 2, 3].map(SessionId));
    assert_eq!(awaited(2), [1, 3].map(SessionId));
}

fn machine(id: u64) -> Machine {
    Machine {
        id: MachineId(id),
        host: "a".into(),
    }
}

#[test]
fn machine_fence_outlasts_only_its_starts() {
    let mut node = Node::at_newest_level(0);
    let mut sessions = (1..).map(SessionId);
    let mut open = |node: &mut Node, machine, mount, start| {
        let origin = MountOrigin {
            machine: MachineId(machine),
            start: MountId(start),
        };
        let session = sessions.next().unwrap();
        let body = LogBody::OpenSessionWithKey {
            session,
            description: SessionClient::mount(MountId(mount), Some(origin), "a", "/mnt".as_ref()).description,
            key: key(session),
        };
        node.apply(body).result == FENCED
    };
    let set_fence = |node: &mut Node, is_fenced| {
        let machine = machine(1);
        assert_eq!(
            node.apply(LogBody::FenceMachine { machine, is_fenced }).result,
            DONE
        );
    };
    // An absent mount, two starts with one identity file, and a mount on another machine.
    for (machine, mount, start) in [(1, 7, 7), (1, 8, 81), (1, 8, 82), (2, 9, 9)] {
        assert!(!open(&mut node, machine, mount, start));
    }
    forget(&mut node, 1);
    set_fence(&mut node, true);
    assert!(node.view().living_sessions().eq([SessionId(4)]));
    assert!(open(&mut node, 1, 10, 10) && open(&mut node, 1, 8, 83));
    set_fence(&mut node, false);
    for (mount, start) in [(7, 7), (8, 81), (8, 82)] {
        assert!(open(&mut node, 1, mount, start));
    }
    assert!(!open(&mut node, 1, 10, 10) && !open(&mut node, 1, 8, 83));
}

fn open_with_fields(node: &mut Node, session: u64, client: &SessionClient) -> ApplyResult {
    let session = SessionId(session);
    let body = LogBody::OpenClientSession {
        session,
        client: Box::new(client.clone()),
        key: key(session),
        token: None,
    };
    node.apply(body).result
}

#[test]
fn fields_decide_whatever_the_texts_imitate() {
    let mut node = Node::at_newest_level(0);
    let on_machine = |machine| MountOrigin {
        machine: MachineId(machine),
        start: MountId(machine),
    };
    let imitated = SessionClient::mount(MountId(1), Some(on_machine(1)), "a", "/mnt".as_ref());
    let text = &imitated.description;
    let imitator = SessionClient {
        description: text.clone(),
        ..SessionClient::mount(MountId(2), Some(on_machine(2)), text, text.as_ref())
    };
    assert_eq!(open_with_fields(&mut node, 1, &imitated), DONE);
    assert_eq!(open_with_fields(&mut node, 2, &imitator), DONE);
    node.apply(LogBody::FenceMachine {
        machine: machine(1),
        is_fenced: true,
    });
    assert!(node.view().living_sessions().eq([SessionId(2)]));
    assert_eq!(open_with_fields(&mut node, 3, &imitated), FENCED);
    assert_eq!(open_with_fields(&mut node, 4, &imitator), DONE);

    assert_eq!(fence(&mut node, 4), DONE);
    assert_eq!(open_with_fields(&mut node, 5, &imitator), FENCED);
    let absent = node.view().absent_mounts().unwrap();
    let clients: Vec<_> = absent.into_iter().map(|mount| mount.record.client).collect();
    assert_eq!(clients, [imitated, imitator]);
}

#[test]
fn fence_from_before_the_fields_still_holds() {
    let mut node = Node::with_sessions(0);
    node.apply(LogBody::RaiseFeatureLevel {
        level: level::SESSION_FIELDS - 1,
    });
    let client = SessionClient::mount(MountId(7), None, "a", "/mnt".as_ref());
    let too_early = ApplyResult::Outcome(Err(FsError::NotSupported));
    assert_eq!(open_with_fields(&mut node, 1, &client), too_early);
    assert_eq!(open(&mut node, 7, 1), DONE);
    assert_eq!(fence(&mut node, 1), DONE);
    node.apply(LogBody::RaiseFeatureLevel {
        level: level::SESSION_FIELDS,
    });
    assert_eq!(open_with_fields(&mut node, 2, &client), FENCED);
    assert_eq!(node.view().absent_mounts().unwrap()[0].record.client, client);
}

#[test]
fn uses_are_bounded_and_never_displaced() {
    let mut node = Node::at_newest_level(0);
    let note = |node: &mut Node, held, id| {
        node.apply(LogBody::NoteMachine {
            held,
            machine: machine(id),
        })
    };
    for id in [5, 4, 5, 3, 2, 1] {
        note(&mut node, machines::CredentialId::Key(1), id);
    }
    note(&mut node, machines::CredentialId::Key(2), 1);
    note(&mut node, machines::CredentialId::Token(TokenId(1)), 1);
    let recorded = node.view().machine_uses().unwrap().into_iter();
    let users = recorded.map(|(_, uses)| Vec::from_iter(uses.iter().map(|one| one.machine.id.0)));
    assert_eq!(Vec::from_iter(users), [vec![5, 4, 3], vec![1]]);
}
