//! Mount tokens: random trees against a walk of each scope, and single rules. Session 1 is not confined.

mod lasting;
mod links;
mod resources;
mod withdrawn;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;
use quorumfs_proto::command::*;
use quorumfs_proto::lock::{Lock, LockAction, LockMode, LockOwner, LockRange};
use quorumfs_proto::query::{EntryDetail, PastQuery};
use quorumfs_proto::scope::{Owner, Scope};
use quorumfs_proto::snapshot::{SnapshotAction, SnapshotId, SnapshotKind};
use quorumfs_proto::*;

use super::quotas::{check_quotas, count_all, directory, limits, link, rename, set_quota};
use super::support::*;
use crate::store::overlay::KeyRange;
use crate::tokens::scope_index::ScopeIndex;
use crate::tokens::tables::Reservations;
use crate::{ApplyResult, ClusterKey, Failure, LogBody, MountToken, TokenId, View};

const ROOT: InodeNumber = InodeNumber::ROOT;
const TOKEN: TokenId = TokenId(2);
const EXPIRY: Timestamp = Timestamp {
    seconds: 100,
    nanoseconds: 0,
};

fn writable(root: InodeNumber) -> Scope {
    Scope {
        root,
        is_read_only: false,
        owner: None,
    }
}

fn create_token(node: &mut Node, id: u64, scope: Scope) -> ApplyResult {
    let token = MountToken {
        secret: Sha256::of(b"secret"),
        name: String::new(),
        directory: Vec::new(),
        scope,
        created: Timestamp::default(),
        expires: Some(EXPIRY),
    };
    let (id, cluster_key) = (TokenId(id), ClusterKey([id as u8; 32]));
    node.apply(LogBody::CreateMountToken {
        id,
        token,
        cluster_key,
    })
    .result
}

fn open(node: &mut Node, session: u64, token: u64) -> ApplyResult {
    let session = SessionId(session);
    let token = TokenId(token);
    let description = String::new();
    node.apply(LogBody::OpenScopedSession {
        session,
        description,
        key: key(session),
        token,
    })
    .result
}

/// Creates a token, and a session with the same number.
fn mount(node: &mut Node, id: u64, scope: Scope) {
    assert_eq!(create_token(node, id, scope), ApplyResult::Done);
    count_all(node, 2);
    assert_eq!(open(node, id, id), ApplyResult::Done);
}

/// Revokes a token, and ends all scopes without tokens except that of `kept`.
fn revoke(node: &mut Node, id: u64, kept: InodeNumber) {
    node.apply(LogBody::RemoveMountToken { id: TokenId(id) });
    for root in node.view().unused_scopes().filter(|root| *root != kept) {
        node.operate(Operation::EndScope(root)).unwrap();
    }
}

/// Returns a node with the directories `a` and `b`, and the file `f` of each.
fn projects() -> (Node, [InodeNumber; 4]) {
    let mut node = Node::at_newest_level(1);
    let [a, b] = ["a", "b"].map(|text| directory(&mut node, ROOT, text));
    let [own, other] = [a, b].map(|parent| node.entry(create(parent, "f", NewKind::File)));
    (node, [a, b, own, other])
}

fn run(node: &mut Node, operation: Operation) -> Result<Outcome, FsError> {
    node.call(2, Command::single(operation)).0
}

fn ask<A>(node: &Node, query: query::TypedQuery<A>) -> Result<A, FsError> {
    let (query, take) = query.into_parts();
    Failure::split(node.view().answer_scoped(TOKEN, &query))
        .unwrap()
        .map(|reply| take(reply).unwrap())
}

fn snapshot(node: &mut Node, text: &str) -> SnapshotId {
    node.apply(LogBody::Snapshot(SnapshotAction::Create(
        name(text),
        SnapshotKind::Manual,
    )));
    node.view().summary.snapshots.last_id()
}

fn lock(inode: InodeNumber, mode: LockMode) -> Operation {
    let lock = Lock {
        session: SessionId(2),
        owner: LockOwner::Flock(1),
        range: LockRange::WHOLE,
        mode,
        process: 1,
    };
    Operation::Locks {
        inode,
        action: LockAction::Take { lock, waits: false },
    }
}

fn copy(from: InodeNumber, to: InodeNumber) -> Operation {
    Operation::CopyRange {
        from: Target::Inode(from),
        range: FileRange { offset: 0, length: 1 },
        to: Target::Inode(to),
        to_offset: 0,
        privileges: Privileges::Keep,
    }
}

fn chmod(inode: InodeNumber, mode: u16) -> Operation {
    set(
        inode,
        AttributeChanges {
            mode: Some(mode),
            ..AttributeChanges::default()
        },
    )
}

fn set_xattr(inode: InodeNumber, text: &'static str) -> Operation {
    Operation::SetXattr {
        inode: Target::Inode(inode),
        name: XattrName::new(text).unwrap(),
        value: Bytes::new(),
        mode: XattrMode::Set,
    }
}

/// Returns the inodes that can be reached by name from `top`, which is included if it exists.
fn tree(view: &View, top: InodeNumber) -> BTreeSet<InodeNumber> {
    let page = view
        .read_directory(top, 0, u32::MAX, EntryDetail::Name)
        .unwrap_or_default();
    let below = page.entries.iter().flat_map(|entry| tree(view, entry.inode));
    below.chain(view.attributes(top).ok().map(|_| top)).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]
    #[test]
    fn a_scope_is_the_tree_below_its_root(steps in prop::collection::vec((0..14u8, 0..60usize, 0..60usize), 30..90)) {
        let mut node = Node::at_newest_level(1);
        let mut directories = vec![ROOT];
        let mut places = vec![(ROOT, String::from("none"))];
        // The tokens that were ready when each snapshot was created.
        let mut viewers: BTreeMap<SnapshotId, Vec<(TokenId, MountToken)>> = BTreeMap::new();
        let ready = |view: &View| Vec::from_iter(view.mount_tokens().into_iter().filter(|(id, _)| view.is_mount_token_ready(*id)));
        let check = |view: &View, id: TokenId, root: InodeNumber, snapshot: SnapshotId| {
            let inside = tree(view, root.in_snapshot(snapshot));
            for inode in tree(view, ROOT.in_snapshot(snapshot)) {
                assert_eq!(view.is_in_scope(id, inode).unwrap(), inside.contains(&inode), "{inode} below {root}");
            }
        };
        for (number, (step, first, second)) in steps.into_iter().enumerate() {
            let at = directories[first % directories.len()];
            let text = number.to_string();
            let id = second as u64 % 3;
            match step {
                0..=2 => {
                    directories.push(directory(&mut node, at, &text));
                    places.push((at, text));
                }
                3..=7 => {
                    let moved = second % places.len();
                    let (parent, text) = &mut places[moved];
                    if node.operate(rename((*parent, text.as_str()), (at, text.as_str()))).is_ok() {
                        *parent = at;
                    }
                }
                8 => drop(create_token(&mut node, id, writable(at))),
                9 => revoke(&mut node, id, at),
                10 => {
                    let toggled = if node.view().has_quota(at) { None } else { limits(None, None) };
                    let _rejected = node.operate(set_quota(at, toggled));
                }
                11 => drop(viewers.insert(snapshot(&mut node, &text), ready(&node.view()))),
                _ => drop(node.apply(LogBody::CountForQuotas { entries_max: second as u32 / 3 })),
            }
            let view = node.view();
            for (id, token) in ready(&view) {
                check(&view, id, token.scope.root, SnapshotId(0));
            }
        }
        count_all(&mut node, 5);
        let view = node.view();
        for (snapshot, tokens) in viewers {
            for (id, token) in tokens.iter().filter(|(id, token)| view.mount_token(*id) == Some(token)) {
                check(&view, *id, token.scope.root, snapshot);
            }
        }
        check_quotas(&view, &BTreeSet::new());
        prop_assert_eq!(&ScopeIndex::load(&view.layers).unwrap(), &*view.summary.scopes);
    }
}

#[test]
fn nothing_outside_is_changed_or_shown() {
    let (mut node, [a, b, own, other]) = projects();
    mount(&mut node, 2, writable(a));
    let past = snapshot(&mut node, "s");
    let before = node.attributes(other);
    let probe = Operation::DeferredWriteV1 {
        inode: other,
        content_version: 1,
    };
    for operation in [
        create(b, "new", NewKind::File),
        unlink(b, "f", OpenBySender::No),
        link(other, (a, "new")),
        link(own, (b, "new")),
        rename((b, "f"), (a, "new")),
        rename((a, "f"), (b, "new")),
        rename((ROOT, "a"), (ROOT, "new")),
        truncate(other, 1),
        set_xattr(other, "user.a"),
        copy(other, own),
        copy(own, other),
        copy(other.in_snapshot(past), own),
    ] {
        let command = Command::single(operation);
        let checked = Failure::split(node.view().check_command(TOKEN, &command)).unwrap();
        assert_eq!(checked, Err(FsError::Stale), "{command}");
        assert_eq!(node.call(2, command).0, Err(FsError::Stale));
    }
    assert_eq!(run(&mut node, probe), Err(FsError::Stale));
    assert_eq!(run(&mut node, lock(other, LockMode::Shared)), Err(FsError::Stale));
    assert_eq!(run(&mut node, set_quota(a, None)), Err(FsError::NotPermitted));
    let files = vec![(other, EXPIRY)];
    run(&mut node, Operation::Accessed { files }).unwrap();
    assert_eq!(node.attributes(other), before);
    for inode in [
        ROOT,
        b,
        other,
        b.in_snapshot(past),
        b.in_snapshot(SnapshotId::LIST),
    ] {
        assert_eq!(ask(&node, Query::attributes(inode)), Err(FsError::Stale));
    }
    assert!(
        node.view()
            .check_query(TOKEN, &Query::Past(PastQuery::List))
            .is_err()
    );

    run(&mut node, copy(own.in_snapshot(past), own)).unwrap();
    assert_eq!(run(&mut node, chmod(a, 0o700)).unwrap().touched[0].parent, a);
    assert_eq!(ask(&node, Query::attributes(a)).unwrap().parent, a);
}

#[test]
fn token_works_until_revoked() {
    let rejected = |error| ApplyResult::Outcome(Err(error));
    assert_eq!(
        create_token(&mut Node::new(), 2, writable(ROOT)),
        rejected(FsError::NotSupported)
    );
    let (mut node, [a, _, own, _]) = projects();
    assert_eq!(
        create_token(&mut node, 9, writable(own)),
        rejected(FsError::NotDirectory)
    );
    create_token(&mut node, 2, writable(a));
    assert_eq!(open(&mut node, 2, 2), ApplyResult::UnknownSession);
    mount(&mut node, 2, writable(a));
    mount(&mut node, 3, writable(a));
    assert_eq!(node.view().cluster_key(), Some(ClusterKey([2; 32])));
    node.operate(set_quota(a, limits(Some(1), None))).unwrap();
    node.operate(set_quota(a, None)).unwrap();
    node.apply(LogBody::RemoveMountToken { id: TokenId(3) });
    assert!(!node.view().counts_for_quotas());
    assert_eq!(node.view().revoked_sessions(Timestamp::default()), [SessionId(3)]);
    let change = Command::single(chmod(own, 0o600));
    assert_eq!(node.call(3, change.clone()).0, Err(FsError::AccessDenied));
    node.call(2, change.clone()).0.unwrap();
    let late = LogBody::Call(node.mutation(SessionId(2), change));
    assert_eq!(
        node.apply_at(EXPIRY, late).result,
        rejected(FsError::AccessDenied)
    );
    node.apply(LogBody::RemoveMountToken { id: TOKEN });
    node.operate(Operation::EndScope(a)).unwrap();
    count_all(&mut node, 2);
    assert!(!node.view().has_quotas());
}

#[test]
fn a_session_id_is_never_taken_over() {
    let (mut node, [a, b, _, other]) = projects();
    mount(&mut node, 2, writable(a));
    mount(&mut node, 3, writable(b));
    assert_eq!(open(&mut node, 2, 2), ApplyResult::Done);
    assert_eq!(open(&mut node, 1, 2), ApplyResult::WrongKey);
    assert_eq!(open(&mut node, 3, 2), ApplyResult::WrongKey);
    node.call(3, write_chunks(Target::Inode(other), 3, 1, &[0], 1))
        .0
        .unwrap();
    let session = SessionId(3);
    node.apply(LogBody::EndSession { session });
    node.apply(LogBody::ForgetSession { session });
    assert_eq!(node.view().session_token(session), None);
    assert_eq!(open(&mut node, 3, 2), ApplyResult::WrongKey);
}

#[test]
fn a_reserved_number_works_once_and_only_with_its_token() {
    let (mut node, [a, ..]) = projects();
    mount(&mut node, 2, writable(a));
    open(&mut node, 3, 2);
    let [foreign, own] = [1, 3].map(|session| {
        let reserve = Command::single(Operation::ReserveInodes { count: 1024 });
        node.call(session, reserve).0.unwrap();
        InodeNumber(node.view().summary.next_inode - 1)
    });
    let deferred = |inode| {
        let marker = Operation::Deferred {
            at: EXPIRY,
            inode,
            other: None,
        };
        Command::of(vec![marker, create(a, "new", NewKind::File)])
    };
    assert_eq!(node.call(2, deferred(foreign)).0, Err(FsError::Stale));
    node.view().check_command(TOKEN, &deferred(own)).unwrap();
    node.call(2, deferred(own)).0.unwrap();
    node.operate(rename((a, "new"), (ROOT, "new"))).unwrap();
    node.unlink_for_all("new");
    node.reclaim(10);
    assert!(node.view().attributes(own).is_err());
    assert_eq!(node.call(2, deferred(own)).0, Err(FsError::Stale));
    node.apply(LogBody::RemoveMountToken { id: TOKEN });
    node.reclaim(1);
    assert_eq!(
        node.view()
            .layers
            .scan::<Reservations>(KeyRange::ALL)
            .unwrap()
            .count(),
        0
    );
}

#[test]
fn files_without_a_name_stay_in_their_scope() {
    let (mut node, [a, b, ..]) = projects();
    mount(&mut node, 2, writable(a));
    mount(&mut node, 3, writable(b));
    let inode = new_inode(NewKind::File);
    let unnamed = run(&mut node, Operation::CreateUnlinked { inode })
        .unwrap()
        .touched[0]
        .inode;
    let nested = directory(&mut node, a, "nested");
    node.operate(set_quota(nested, limits(None, None))).unwrap();
    let unlinked = node.entry(create(nested, "f", NewKind::File));
    run(&mut node, unlink(nested, "f", OpenBySender::Yes)).unwrap();
    node.operate(rename((a, "nested"), (b, "nested"))).unwrap();
    for file in [unnamed, unlinked] {
        run(&mut node, truncate(file, 1)).unwrap();
        assert!(!node.view().is_in_scope(TokenId(3), file).unwrap());
    }
    run(&mut node, link(unnamed, (a, "named"))).unwrap();
    check_quotas(&node.view(), &BTreeSet::new());
}

#[test]
fn snapshots_are_judged_by_their_own_rows() {
    let (mut node, [a, b, _, other]) = projects();
    let moved = directory(&mut node, a, "moved");
    snapshot(&mut node, "old");
    mount(&mut node, 2, writable(a));
    let past = snapshot(&mut node, "new");
    let list = a.in_snapshot(SnapshotId::LIST);
    let page = ask(&node, Query::read_directory(list, 0, 1, EntryDetail::Name)).unwrap();
    assert_eq!(
        Vec::from_iter(page.entries.into_iter().map(|entry| entry.name)),
        [name("new")]
    );
    let resolve = |text| ask(&node, Query::resolve(list, vec![name(text), name("f")])).err();
    assert_eq!([resolve("old"), resolve("new")], [Some(FsError::NotFound), None]);
    // The file now counts towards a directory that was inside the scope when the snapshot was created.
    node.operate(rename((a, "moved"), (ROOT, "moved"))).unwrap();
    node.operate(rename((ROOT, "b"), (moved, "b"))).unwrap();
    node.operate(set_quota(moved, limits(None, None))).unwrap();
    count_all(&mut node, 2);
    let is_inside =
        [moved, b, other].map(|inode| ask(&node, Query::attributes(inode.in_snapshot(past))).is_ok());
    assert_eq!(is_inside, [true, false, false]);
}

#[test]
fn read_token_takes_only_shared_locks() {
    let (mut node, [a, b, own, _]) = projects();
    mount(
        &mut node,
        2,
        Scope {
            is_read_only: true,
            ..writable(a)
        },
    );
    for operation in [truncate(own, 1), lock(own, LockMode::Exclusive)] {
        assert_eq!(run(&mut node, operation), Err(FsError::ReadOnly));
    }
    run(&mut node, lock(own, LockMode::Shared)).unwrap();
    assert_eq!(node.view().locks(own).unwrap().delegate, None);
    node.operate(rename((a, "f"), (b, "moved"))).unwrap();
    let action = LockAction::State { locks: Vec::new() };
    run(&mut node, Operation::Locks { inode: own, action }).unwrap();
    assert_eq!(node.view().locked_files().unwrap(), 0);
}

#[test]
fn a_fixed_owner_gains_no_privileges() {
    let (mut node, [a, _, own, _]) = projects();
    let owner = Some(Owner { uid: 1000, gid: 1000 });
    mount(&mut node, 2, Scope { owner, ..writable(a) });
    let device = node.entry(create(a, "disk", NewKind::BlockDevice(1)));
    let chown = AttributeChanges {
        uid: Some(0),
        ..AttributeChanges::default()
    };
    for operation in [
        set(own, chown),
        chmod(own, 0o4755),
        chmod(own, 0o2755),
        chmod(device, 0o666),
        create(a, "new", NewKind::BlockDevice(1)),
        set_xattr(own, "security.capability"),
        set_xattr(own, "trusted.a"),
    ] {
        assert_eq!(run(&mut node, operation), Err(FsError::NotPermitted));
    }
    for operation in [
        chmod(a, 0o2775),
        set_xattr(own, "user.a"),
        create(a, "new", NewKind::File),
    ] {
        run(&mut node, operation).unwrap();
    }
    node.operate(chmod(own, 0o6755)).unwrap();
    node.call(2, write_chunks(Target::Inode(own), 2, 1, &[0], 1))
        .0
        .unwrap();
    assert_eq!(node.attributes(own).mode, 0o755);
}

#[test]
fn an_enclosing_quota_shows_only_its_free_space() {
    let (mut node, [a, _, own, _]) = projects();
    node.operate(set_quota(ROOT, limits(None, Some(10)))).unwrap();
    mount(&mut node, 2, writable(a));
    let quotas = ask(&node, Query::quotas(own)).unwrap();
    let shown = quotas
        .iter()
        .map(|quota| (quota.directory, quota.used.inodes, quota.limits.inodes));
    assert_eq!(Vec::from_iter(shown), [(a, 1, Some(7))]);
}

#[test]
fn no_hard_link_enters_a_scope_during_a_recount() {
    let (mut node, [a, _, own, other]) = projects();
    mount(&mut node, 2, writable(a));
    node.operate(set_quota(ROOT, limits(None, None))).unwrap();
    assert_eq!(node.operate(link(other, (a, "new"))), Err(FsError::CrossesQuota));
    node.operate(link(own, (a, "new"))).unwrap();
}
