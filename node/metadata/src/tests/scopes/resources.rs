//! The limits on what the holder of a mount token can take from the rest of the cluster.

use super::*;
use crate::tokens::tables::DeadChunks;

/// Returns `operation` with the marker of a deferred change to `inode`.
fn deferred(at: Timestamp, inode: InodeNumber, operation: Operation) -> Command {
    let other = None;
    Command::of(vec![Operation::Deferred { at, inode, other }, operation])
}

fn reserve(node: &mut Node, count: u32) -> Result<u64, FsError> {
    let first = node.view().summary.next_inode;
    run(node, Operation::ReserveInodes { count }).map(|_| first)
}

#[test]
fn deferred_changes_exceed_a_quota_only_by_a_fixed_amount() {
    let (mut node, [a, _, own, _]) = projects();
    node.operate(set_quota(a, limits(Some(0), Some(1)))).unwrap();
    mount(&mut node, 2, writable(a));
    let mut write = |session, mib: u64| {
        let mut command = write_chunks(Target::Inode(own), session, mib, &[mib << 20], 1 << 20);
        let marker = Operation::DeferredWriteV1 {
            inode: own,
            content_version: node.attributes(own).content_version,
        };
        command.operations.insert(0, marker);
        node.call(session, command).0.err()
    };
    for mib in 1..=64 {
        assert_eq!(write(2, mib), None);
    }
    assert_eq!([write(2, 65), write(1, 65)], [Some(FsError::QuotaExceeded), None]);

    let first = reserve(&mut node, 3).unwrap();
    let errors = [first, first + 1, first + 2].map(|number| {
        let creation = create(a, &number.to_string(), NewKind::File);
        node.call(2, deferred(EXPIRY, InodeNumber(number), creation))
            .0
            .err()
    });
    assert_eq!(errors, [None, None, Some(FsError::QuotaExceeded)]);
}

#[test]
fn tokens_cannot_use_up_the_sessions() {
    let (mut node, [a, b, ..]) = projects();
    mount(&mut node, 2, writable(a));
    mount(&mut node, 3, writable(b));
    let is_opened = [(4, 2), (5, 2), (6, 2), (7, 3), (8, 3), (5, 2)]
        .map(|(session, token)| open(&mut node, session, token) == ApplyResult::Done);
    assert_eq!(is_opened, [true, true, false, true, false, true]);
    let session = SessionId(4);
    node.apply(LogBody::EndSession { session });
    assert_eq!(open(&mut node, 6, 2), ApplyResult::Done);
}

#[test]
fn a_token_cannot_use_up_the_inode_numbers() {
    let (mut node, [a, ..]) = projects();
    mount(&mut node, 2, writable(a));
    let [first, _, last] = [(); 3].map(|()| reserve(&mut node, 1024).unwrap());
    assert_eq!(reserve(&mut node, 1024), Err(FsError::NoSpace));
    assert_eq!(node.view().summary.next_inode, last + 1024);
    let creation = deferred(EXPIRY, InodeNumber(first), create(a, "new", NewKind::File));
    node.call(2, creation).0.unwrap();
}

#[test]
fn reports_cannot_add_locks_without_limit() {
    let (mut node, [a, _, inode, _]) = projects();
    mount(&mut node, 2, writable(a));
    open(&mut node, 3, 2);
    let errors = [(2, 2048), (3, 1)].map(|(session, count)| {
        let locks = Vec::from_iter((0..count).map(|owner| Lock {
            session: SessionId(session),
            owner: LockOwner::Flock(owner),
            range: LockRange::WHOLE,
            mode: LockMode::Shared,
            process: 1,
        }));
        let action = LockAction::State { locks };
        node.call(session, Command::single(Operation::Locks { inode, action }))
            .0
            .err()
    });
    assert_eq!(errors, [None, Some(FsError::NoLocks)]);
}

#[test]
fn a_deep_tree_is_counted_in_short_steps() {
    let (mut node, [a, ..]) = projects();
    let deepest = (0..120).fold(a, |parent, _| directory(&mut node, parent, "d"));
    create_token(&mut node, 2, writable(a));
    node.apply(LogBody::CountForQuotas { entries_max: 4096 });
    assert!(node.view().counts_for_quotas());
    count_all(&mut node, 4096);
    assert!(node.view().is_in_scope(TOKEN, deepest).unwrap());
    check_quotas(&node.view(), &BTreeSet::new());
}

#[test]
fn impossible_times_and_inode_numbers_are_rejected() {
    let (mut node, [a, ..]) = projects();
    mount(&mut node, 2, writable(a));
    let at = Timestamp {
        seconds: -1,
        nanoseconds: u32::MAX,
    };
    assert_eq!(
        node.call(2, deferred(at, a, chmod(a, 0o700))).0,
        Err(FsError::InvalidArgument)
    );
    let wildcard = Command::single(chmod(InodeNumber(0), 0o700));
    assert!(node.view().check_command(TOKEN, &wildcard).is_err());
}

#[test]
fn abandoned_reservations_stop_counting() {
    let (mut node, [a, ..]) = projects();
    mount(&mut node, 2, writable(a));
    let [first, ..] = [(); 3].map(|()| reserve(&mut node, 1024).unwrap());
    for seconds in [10, 20, 30] {
        assert_eq!(reserve(&mut node, 1024), Err(FsError::NoSpace));
        node.apply_at(Timestamp { seconds, ..EXPIRY }, LogBody::Audit);
        reserve(&mut node, 1024).unwrap();
    }
    let creation = deferred(EXPIRY, InodeNumber(first), create(a, "new", NewKind::File));
    node.call(2, creation).0.unwrap();
}

#[test]
fn used_reservations_do_not_count() {
    let (mut node, [a, ..]) = projects();
    mount(&mut node, 2, writable(a));
    for _ in 0..10 {
        let number = reserve(&mut node, 1).unwrap();
        let creation = create(a, &number.to_string(), NewKind::File);
        node.call(2, deferred(EXPIRY, InodeNumber(number), creation))
            .0
            .unwrap();
    }
}

#[test]
fn late_sessions_keep_only_their_files() {
    let (mut node, [a, b, own, other]) = projects();
    mount(&mut node, 2, writable(a));
    let session = SessionId(2);
    let before = node.index;
    node.apply(LogBody::Audit);
    for parent in [a, b] {
        node.operate(unlink(parent, "f", OpenBySender::No)).unwrap();
    }
    assert!(
        node.view()
            .presumed_reply(SessionId(1), node.index, 9)
            .unwrap()
            .is_none()
    );
    assert!(node.view().presumed_reply(session, before, 9).unwrap().is_none());
    node.answer_all(1, &[]);

    let presumed = node
        .view()
        .presumed_reply(session, node.index, 9)
        .unwrap()
        .unwrap();
    let tiny = crate::UnlinkedReply {
        through: presumed.from + 1,
        held: Vec::new(),
        ..presumed
    };
    node.apply(LogBody::UnlinkedReplies {
        answers: vec![tiny, presumed],
    });
    node.reclaim(10);
    assert_eq!(
        [own, other].map(|inode| node.view().attributes(inode).is_ok()),
        [true, false]
    );
    run(&mut node, Operation::ReleaseUnlinked { inodes: vec![own] }).unwrap();
    node.reclaim(10);
    assert!(node.view().attributes(own).is_err());
}

#[test]
fn dead_chunks_stay_dead() {
    let (mut node, [a, _, own, _]) = projects();
    mount(&mut node, 2, writable(a));
    let session = SessionId(2);
    let write = |counter| write_chunks(Target::Inode(own), 2, counter, &[0], 1 << 20);
    let errors = [2, 1, 2].map(|counter| node.call(2, write(counter)).0.err());
    assert_eq!(errors, [None, None, Some(FsError::ChunkDead)]);

    let recorded =
        |node: &Node| [1, 2].map(|counter| node.view().contains::<DeadChunks>(&(session, counter)).unwrap());
    let mut mutation = node.mutation(session, write(3));
    mutation.chunk_low_water = 2;
    node.apply(LogBody::Call(mutation));
    assert_eq!(recorded(&node), [false, true]);
    node.apply(LogBody::EndSession { session });
    node.apply(LogBody::ForgetSession { session });
    assert_eq!(recorded(&node), [false, false]);
}
