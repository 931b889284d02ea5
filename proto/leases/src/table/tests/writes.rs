//! Write leases: who gets them, when they end, and what they may add to a quota.

use std::assert_matches;

use quorumfs_proto::lease::Allowance;

use super::*;

const QUOTA: InodeNumber = InodeNumber(5);
const MIB: u64 = 1 << 20;

/// Grants a lease outside quotas that the log has recorded after the index `as_of`.
fn grant_write(
    table: &mut LeaseTable,
    session: SessionId,
    inode: InodeNumber,
    as_of: u64,
    now: Time,
) -> bool {
    table.grant_write(session, inode, as_of, Some(as_of + 1), &[], as_of, now)
}

/// Returns whether a call of `session` on the directory must wait, and the recalls that it causes.
fn recall_writes(table: &mut LeaseTable, session: SessionId, now: Time) -> (bool, Vec<(SessionId, Recall)>) {
    let mut recalls = Vec::new();
    let needed = ShownInodes::These(vec![DIRECTORY]);
    let until = table.recall_writes(session, &needed, now, &mut recalls);
    (until.is_some(), recalls)
}

fn silence_of(table: &LeaseTable, session: SessionId) -> Option<Time> {
    let mut holders = table.write_holders();
    holders
        .find(|(holder, _)| *holder == session)
        .map(|(_, silence)| silence)
}

fn room(bytes: u64) -> [QuotaSpace; 1] {
    let directory = QUOTA;
    let inodes = u64::MAX;
    [QuotaSpace {
        directory,
        left: Allowance { bytes, inodes },
    }]
}

#[test]
fn a_write_lease_excludes_every_other_session() {
    let mut table = leading();
    assert!(table.grant(A, &[DIRECTORY], 0, ms(1)));
    assert!(table.grant(B, &[DIRECTORY], 0, ms(1)));
    assert!(
        !grant_write(&mut table, A, DIRECTORY, 0, ms(2)),
        "B has a lease on it"
    );
    let recalls = table.changed(1, A, &name_changed("a"), ms(3));
    assert!(
        !grant_write(&mut table, A, DIRECTORY, 1, ms(3)),
        "B has not answered"
    );
    table.returned(B, recalls[0].1.number, &[DIRECTORY]);
    assert!(
        !grant_write(&mut table, A, DIRECTORY, 0, ms(4)),
        "that is an older state"
    );
    assert!(grant_write(&mut table, A, DIRECTORY, 1, ms(4)));
    assert!(!table.grant(B, &[DIRECTORY], 1, ms(5)));

    assert_eq!(
        recall_writes(&mut table, A, ms(5)),
        (false, Vec::new()),
        "its own"
    );
    let (waits, recalls) = recall_writes(&mut table, B, ms(5));
    assert_eq!((waits, holders(&recalls)), (true, vec![A]));
    assert_eq!(
        recall_writes(&mut table, C, ms(6)),
        (true, Vec::new()),
        "it is asked once"
    );
    assert!(
        !grant_write(&mut table, A, DIRECTORY, 1, ms(6)),
        "it is being recalled"
    );
    table.returned(A, recalls[0].1.number, &[]);
    assert_eq!(recall_writes(&mut table, B, ms(7)), (false, Vec::new()));
    assert!(table.grant(B, &[DIRECTORY], 1, ms(7)));
}

#[test]
fn needed_inode_gets_no_write_lease() {
    let mut table = leading();
    for needed in [DIRECTORY, ANY_DIRECTORY] {
        table.begin_call(B, &[needed]);
        table.begin_call(A, &[needed]);
        assert!(!grant_write(&mut table, A, DIRECTORY, 0, ms(1)));
        table.end_call(B, &[needed]);
        assert!(
            grant_write(&mut table, A, DIRECTORY, 0, ms(1)),
            "only A itself needs it"
        );
        table.end_call(A, &[needed]);
    }
}

#[test]
fn write_lease_ends_with_eviction() {
    let mut table = leading();
    assert!(grant_write(&mut table, A, DIRECTORY, 0, ms(1)));
    assert!(recall_writes(&mut table, B, ms(1_000_000)).0);
    table.evict(A, 5, ms(1_000_000));
    assert!(!recall_writes(&mut table, B, ms(1_000_000)).0);
    assert!(table.renew(A, ms(1_000_001), ms(1_000_001)));
    assert!(
        !grant_write(&mut table, A, FILE, 5, ms(1_000_001)),
        "it may still believe in its leases"
    );
    let number = table.open_recalls(A)[0].number;
    table.returned(A, number, &[]);
    assert!(grant_write(&mut table, A, FILE, 5, ms(1_000_002)));
}

#[test]
fn only_progress_ends_the_silence_of_a_holder() {
    let mut table = leading();
    assert!(grant_write(&mut table, A, DIRECTORY, 0, ms(1)));
    table.pass_time(ms(100), ms(2));
    assert!(table.begin_work(A));
    table.pass_time(ms(5000), ms(3));
    table.end_work(A, false);
    assert_eq!(
        silence_of(&table, A),
        Some(ms(100)),
        "the cluster was slow, and the work has failed"
    );
    assert!(table.begin_work(A));
    table.end_work(A, true);
    assert_eq!(silence_of(&table, A), Some(ms(0)));
}

#[test]
fn a_holder_is_asked_about_idle_leases_until_it_answers() {
    let mut table = leading();
    for inode in [DIRECTORY, FILE] {
        assert!(grant_write(&mut table, A, inode, 0, ms(1)));
    }
    assert!(table.pass_time(ms(250), ms(250)).is_empty());
    let asked = table.pass_time(ms(250), ms(750));
    assert_matches!(&asked[..], [(A, Recall { scope: RecallScope::IdleWrites(both), .. })] if both.len() == 2);
    assert!(table.pass_time(ms(250), ms(1500)).is_empty());
    assert_eq!(table.pass_time(ms(250), ms(2750)), asked);
    table.returned(A, asked[0].1.number, &[FILE]);
    assert_eq!((table.writer(FILE), table.writer(DIRECTORY)), (None, Some(A)));
    assert_eq!(silence_of(&table, A), Some(ms(0)));
}

#[test]
fn earlier_return_spares_new_grant() {
    let mut table = leading();
    assert!(grant_write(&mut table, A, FILE, 0, ms(1)));
    let asked = table.pass_time(ms(250), ms(750));
    assert!(grant_write(&mut table, A, FILE, 0, ms(751)));
    table.returned(A, asked[0].1.number, &[FILE]);
    assert_eq!(table.writer(FILE), Some(A));
}

#[test]
fn shared_directory_gets_no_write_lease() {
    let mut table = leading();
    table.note_use(B, DIRECTORY, ms(0));
    table.note_use(B, DIRECTORY, ms(1_000));
    table.note_use(A, DIRECTORY, ms(1_001));
    assert!(!table.may_write_directory(A, DIRECTORY, ms(3_499)));
    assert!(table.may_write_directory(A, DIRECTORY, ms(3_500)));
    table.note_use(C, DIRECTORY, ms(11_000));
    table.close(C, ms(11_001));
    assert!(table.may_write_directory(A, DIRECTORY, ms(11_001)));
}

#[test]
fn new_leader_blocks_only_recorded_leases() {
    let mut table = leading();
    table.begin_term(2, std::iter::empty(), 9, ms(0));
    table.inherit_writes(C, &[DIRECTORY]);
    table.inherit_writes(A, &[DIRECTORY]);
    assert_eq!(
        holders(&recall_writes(&mut table, B, ms(5_000)).1),
        [A],
        "the later record counts"
    );
    let other = ShownInodes::These(vec![FILE]);
    assert_eq!(table.recall_writes(B, &other, ms(5_000), &mut Vec::new()), None);
}

#[test]
fn trimmed_record_grants_no_lease() {
    let mut table = leading();
    assert!(
        !table.grant_write(A, FILE, 0, None, &[], 0, ms(1)),
        "it is not recorded"
    );
    assert!(grant_write(&mut table, A, DIRECTORY, 0, ms(1)));
    assert!(table.trim_records(&[(A, vec![DIRECTORY])], 5).is_empty());
    let kept = table.trim_records(&[(A, vec![DIRECTORY, FILE])], 5);
    assert_eq!(kept, BTreeMap::from([(A, vec![DIRECTORY])]));
    assert!(!table.grant_write(A, FILE, 5, Some(5), &[], 5, ms(2)));
    assert!(table.grant_write(A, FILE, 6, Some(6), &[], 6, ms(2)));
    assert!(
        table.grant_write(A, DIRECTORY, 6, None, &[], 6, ms(2)),
        "it is held, and so recorded"
    );
}

#[test]
fn allowances_and_commands_stay_within_quota() {
    let mut table = leading();
    let left = room(4 * MIB);
    assert!(table.grant_write(A, DIRECTORY, 0, Some(1), &left, 0, ms(1)));
    assert!(table.grant_write(B, FILE, 0, Some(1), &left, 0, ms(1)));
    let bytes = [A, B, C].map(|session| table.allowance(session).bytes);
    assert_eq!(bytes, [2 * MIB, MIB, Allowance::MAX.bytes]);

    let mut recalls = Vec::new();
    let growth = Allowance {
        bytes: MIB,
        inodes: 0,
    };
    table.begin_claim(&[QUOTA], growth);
    assert!(!table.recall_uncovered(&left, ms(2), &mut recalls));
    assert!(!table.grant_write(C, InodeNumber(99), 0, Some(1), &left, 0, ms(2)));
    table.begin_claim(&[QUOTA], growth);
    assert!(table.recall_uncovered(&left, ms(3), &mut recalls));
    assert_eq!(holders(&recalls), [A, B]);
    table.returned(A, recalls[0].1.number, &[]);
    assert!(
        !table.recall_uncovered(&left, ms(4), &mut recalls),
        "the allowance of A has ended"
    );
}

#[test]
fn a_new_leader_reserves_the_maximum_allowance_for_inherited_leases() {
    for (left, is_recalled) in [(room(MIB), true), (room(100 * MIB), false)] {
        let mut table = leading();
        table.begin_term(2, std::iter::empty(), 9, ms(0));
        assert!(table.renew(A, ms(0), ms(0)));
        table.inherit_writes(C, &[DIRECTORY]);
        table.inherit_writes(A, &[DIRECTORY]);
        for session in [C, A] {
            table.inherit_allowance(session, &left, ms(0));
        }
        assert_eq!(table.recall_uncovered(&left, ms(1), &mut Vec::new()), is_recalled);
        let granted = table.grant_write(A, DIRECTORY, 9, None, &left, 9, ms(1));
        assert_eq!(granted, !is_recalled);
        for recall in table.open_recalls(A) {
            table.returned(A, recall.number, &[]);
        }
        assert!(!table.recall_uncovered(&left, ms(2), &mut Vec::new()));
    }
}

#[test]
fn holder_owes_requested_commit() {
    let mut table = leading();
    assert!(grant_write(&mut table, A, DIRECTORY, 0, ms(1)));
    let of_reader = table.request_to_commit(B, ms(2)).number;
    assert!(!table.owes_commit(B, of_reader));
    let [first, second] = [0, 1].map(|_| table.request_to_commit(A, ms(2)).number);
    table.returned(A, first, &[]);
    assert_eq!(
        [first, second].map(|number| table.owes_commit(A, number)),
        [false, true]
    );
    assert_eq!(table.writer(DIRECTORY), Some(A));
    let asked = table.pass_time(ms(600), ms(602));
    assert!(
        matches!(&asked[..], [(A, recall)] if matches!(recall.scope, RecallScope::IdleWrites(_))),
        "it can still show that it is not silent: {asked:?}"
    );
    table.evict(A, 5, ms(603));
    assert!(!table.owes_commit(A, second));
}
