//! Scenarios for the lease table: which sessions get leases, which must wait, and for how long.

use quorumfs_proto::Name;
use quorumfs_proto::lease::ContentChange;

use super::*;

const A: SessionId = SessionId(1);
const B: SessionId = SessionId(2);
const C: SessionId = SessionId(3);
const FILE: InodeNumber = InodeNumber(10);
const DIRECTORY: InodeNumber = InodeNumber(11);
/// The number of the first recall of term 1.
const FIRST: u64 = 1 << 32;

const OPTIONS: LeaseOptions = LeaseOptions {
    length: Duration::from_secs(2),
    grants_max: 100,
    changes_max: 1000,
    contended_recalls: 4,
    contended_for: Duration::from_secs(1),
    shared_for: Duration::from_secs(10),
    idle_check: Duration::from_millis(500),
};

fn ms(milliseconds: u64) -> Time {
    Duration::from_millis(milliseconds)
}

/// The table of a leader whose sessions A, B and C hold a lease since `ms(0)`.
fn leading() -> LeaseTable {
    let mut table = LeaseTable::new(OPTIONS);
    table.begin_term(1, std::iter::empty(), 0, ms(0));
    for session in [A, B, C] {
        assert!(table.renew(session, ms(0), ms(0)));
    }
    table
}

fn file_changed() -> Vec<ChangedInode> {
    vec![ChangedInode {
        inode: FILE,
        names: Vec::new(),
        other_names: OtherNames::Gone,
        content: ContentChange::Changed,
    }]
}

fn name_changed(name: &'static str) -> Vec<ChangedInode> {
    vec![ChangedInode {
        inode: DIRECTORY,
        names: vec![Name::new(name).unwrap()],
        other_names: OtherNames::Kept,
        content: ContentChange::Same,
    }]
}

fn holders(recalls: &[(SessionId, Recall)]) -> Vec<SessionId> {
    recalls.iter().map(|(session, _)| *session).collect()
}

#[test]
fn closed_session_blocks_no_call() {
    let mut table = leading();
    assert!(table.grant(B, &[FILE], 0, ms(1)) && table.grant_write(B, DIRECTORY, 0, Some(1), &[], 0, ms(1)));
    table.changed(1, A, &file_changed(), ms(10));
    assert!(table.must_wait(A, &ShownInodes::Any, 1, ms(11)).is_some());
    table.close(B, ms(12));
    assert_eq!(
        table.recall_writes(A, &ShownInodes::Any, ms(12), &mut Vec::new()),
        None
    );
    assert_eq!(table.must_wait(A, &ShownInodes::Any, 1, ms(12)), None);
}

#[test]
fn change_waits_for_recalls() {
    let mut table = leading();
    for session in [A, B, C] {
        assert!(table.grant(session, &[FILE], 0, ms(1)));
    }
    let recalls = table.changed(1, A, &file_changed(), ms(10));
    assert_eq!(holders(&recalls), [B, C], "not the one that changed it");
    let shown = &ShownInodes::These(vec![FILE]);
    assert_eq!(table.must_wait(A, shown, 1, ms(11)), Some(ms(2000)));
    assert_eq!(table.must_wait(A, shown, 0, ms(11)), None, "the earlier state");
    assert_eq!(
        table.must_wait(A, &ShownInodes::These(vec![DIRECTORY]), 1, ms(11)),
        None
    );
    assert_eq!(table.must_wait(A, &ShownInodes::Any, 1, ms(11)), Some(ms(2000)));
    table.returned(B, FIRST, &[]);
    assert_eq!(
        table.must_wait(C, shown, 1, ms(12)),
        None,
        "only C itself still knows the old state"
    );
    assert!(table.must_wait(B, shown, 1, ms(12)).is_some());
    table.returned(C, FIRST, &[]);
    assert!(
        table.must_wait(B, shown, 1, ms(12)).is_some(),
        "that was another's recall"
    );
    table.returned(C, FIRST + 1, &[]);
    assert_eq!(table.must_wait(B, shown, 1, ms(12)), None);
    assert!(
        table.changed(2, A, &file_changed(), ms(20)).is_empty(),
        "nobody holds it any more"
    );
    assert!(
        !table.changed(3, B, &file_changed(), ms(20)).is_empty(),
        "but A does"
    );
}

#[test]
fn silent_holder_is_awaited_until_expiry() {
    let mut table = leading();
    assert!(table.grant(B, &[FILE], 0, ms(0)));
    let recalls = table.changed(1, A, &file_changed(), ms(500));
    assert_eq!(holders(&recalls), [B]);
    assert!(table.renew(B, ms(1000), ms(1000)), "it still makes calls");
    let shown = &ShownInodes::These(vec![FILE]);
    assert_eq!(table.must_wait(A, shown, 1, ms(1500)), Some(ms(3000)));
    assert_eq!(table.open_recalls(B).len(), 1, "it is sent again on a new stream");
    assert!(
        !table.renew(B, ms(2500), ms(2500)),
        "the recall has been open for too long"
    );
    assert_eq!(table.must_wait(A, shown, 1, ms(2999)), Some(ms(3000)));
    assert_eq!(table.must_wait(A, shown, 1, ms(3000)), None);
    assert!(table.renew(B, ms(3000), ms(3000)), "a new lease");
    assert!(table.open_recalls(B).is_empty());
}

#[test]
fn a_state_that_is_outdated_is_not_leased() {
    let mut table = leading();
    assert!(table.changed(5, A, &file_changed(), ms(1)).is_empty());
    assert!(!table.grant(B, &[DIRECTORY, FILE], 4, ms(2)));
    assert!(
        table.changed(6, A, &file_changed(), ms(3)).is_empty(),
        "B has no lease on the file"
    );
    assert_eq!(
        table.changed(7, A, &name_changed("a"), ms(3)).len(),
        1,
        "but on the directory"
    );
    assert!(table.grant(B, &[FILE], 6, ms(4)));
}

#[test]
fn expired_leases_stay_void() {
    let mut table = leading();
    assert!(table.grant(B, &[FILE, DIRECTORY], 0, ms(0)));
    assert!(!table.grant(B, &[FILE], 0, ms(2000)), "it has lapsed");
    assert!(table.renew(B, ms(2001), ms(2001)));
    assert!(table.renew(A, ms(2001), ms(2001)));
    assert!(table.grant(B, &[DIRECTORY], 0, ms(2001)));
    assert!(table.changed(1, A, &file_changed(), ms(2002)).is_empty());
    assert_eq!(table.changed(2, A, &name_changed("a"), ms(2002)).len(), 1);
}

#[test]
fn a_contended_directory_is_not_leased_again_for_a_while() {
    let mut table = leading();
    assert!(table.grant(B, &[DIRECTORY], 0, ms(0)));
    let rounds = u64::from(OPTIONS.contended_recalls);
    for round in 1..=rounds {
        assert_eq!(table.changed(round, A, &name_changed("a"), ms(round)).len(), 1);
        let released = if round == rounds { &[DIRECTORY][..] } else { &[] };
        table.returned(B, FIRST + round - 1, released);
    }
    assert!(table.changed(9, A, &name_changed("a"), ms(9)).is_empty());
    assert!(
        !table.grant(B, &[DIRECTORY], 9, ms(900)),
        "its calls go to the leader for a while"
    );
    assert!(table.grant(B, &[DIRECTORY], 9, ms(1005)));
    assert_eq!(table.changed(10, A, &name_changed("a"), ms(1006)).len(), 1);
}

#[test]
fn a_directory_stays_contended_only_while_sessions_take_turns_at_it() {
    for (changers, is_leased) in [([A, B], false), ([A, A], true)] {
        let mut table = leading();
        let rounds = u64::from(OPTIONS.contended_recalls);
        for round in 1..=rounds {
            assert!(table.grant(B, &[DIRECTORY], round - 1, ms(round)));
            table.changed(round, A, &name_changed("a"), ms(round));
            table.returned(B, FIRST + round - 1, &[DIRECTORY]);
        }
        for turn in 1..=15 {
            let by = changers[turn as usize % 2];
            table.changed(rounds + turn, by, &name_changed("a"), ms(100 * turn));
        }
        assert_eq!(table.grant(C, &[DIRECTORY], 100, ms(1600)), is_leased);
    }
}

#[test]
fn release_spares_later_grant() {
    let mut table = leading();
    assert!(table.grant(B, &[DIRECTORY], 0, ms(0)));
    assert_eq!(table.changed(1, A, &name_changed("a"), ms(1)).len(), 1);
    assert!(
        table.grant(B, &[DIRECTORY], 1, ms(2)),
        "this answer overtakes the return"
    );
    table.returned(B, FIRST, &[DIRECTORY]);
    assert_eq!(table.changed(2, A, &name_changed("a"), ms(3)).len(), 1);
    table.returned(B, FIRST + 1, &[DIRECTORY]);
    assert!(table.changed(3, A, &name_changed("a"), ms(4)).is_empty());
}

#[test]
fn new_leader_waits_for_earlier_leases() {
    let mut table = LeaseTable::new(OPTIONS);
    table.changed(7, A, &file_changed(), ms(0));
    table.begin_term(3, [A, B].into_iter(), 7, ms(100));
    assert!(table.renew(A, ms(101), ms(101)));
    assert_eq!(
        table.must_wait(A, &ShownInodes::These(Vec::new()), 7, ms(101)),
        Some(ms(2100)),
        "for B"
    );
    table.report(B, ms(300), ms(101));
    assert_eq!(
        table.must_wait(A, &ShownInodes::These(Vec::new()), 7, ms(101)),
        Some(ms(401))
    );
    assert_eq!(
        table.must_wait(B, &ShownInodes::These(Vec::new()), 7, ms(101)),
        Some(ms(2100)),
        "for A"
    );
    table.report(A, ms(0), ms(102));
    assert_eq!(
        table.must_wait(B, &ShownInodes::These(Vec::new()), 7, ms(103)),
        None
    );
    assert_eq!(
        table.must_wait(A, &ShownInodes::These(Vec::new()), 7, ms(401)),
        None
    );
    assert!(
        !table.grant(A, &[FILE], 6, ms(402)),
        "a state from before its time"
    );
    assert!(table.grant(A, &[FILE], 7, ms(402)));
}

#[test]
fn full_share_recalls_all_leases() {
    let mut table = leading();
    let share = OPTIONS.grants_max / 4;
    let many = |from: usize| {
        (from..from + 5)
            .map(|inode| InodeNumber(inode as u64))
            .collect::<Vec<_>>()
    };
    let mut granted = 0;
    while table.recall_all_if_full(A, ms(1)).is_none() {
        assert!(table.grant(A, &many(100 + granted), 0, ms(1)));
        granted += 5;
    }
    assert!((share / 2..share).contains(&granted));
    assert_eq!(table.recall_all_if_full(A, ms(1)), None, "it is asked once");
    assert!(table.grant(A, &[InodeNumber(100)], 0, ms(2)), "after the recall");
    let changed = |inode| {
        vec![ChangedInode {
            inode: InodeNumber(inode),
            names: Vec::new(),
            other_names: OtherNames::Gone,
            content: ContentChange::Same,
        }]
    };
    assert_eq!(
        table.changed(1, B, &changed(101), ms(3)).len(),
        1,
        "not answered yet"
    );
    table.returned(A, FIRST, &[]);
    assert!(table.changed(2, B, &changed(102), ms(4)).is_empty());
    assert_eq!(table.changed(3, B, &changed(100), ms(4)).len(), 1);
}

#[test]
fn grants_are_bounded_and_void_ones_make_room() {
    let mut table = leading();
    for session in [A, B, C] {
        for inode in 0..200 {
            table.grant(session, &[InodeNumber(1000 * session.0 + inode)], 0, ms(1));
        }
    }
    assert!(table.grants_count <= OPTIONS.grants_max);
    for at in [3000, 6000, 9000, 12_000] {
        let session = SessionId(at);
        assert!(table.renew(session, ms(at), ms(at)));
        for inode in 0..20 {
            assert!(
                table.grant(session, &[InodeNumber(at + inode)], 0, ms(at)),
                "{at}"
            );
        }
    }
    assert!(table.grants_count <= OPTIONS.grants_max);
}

#[test]
fn a_node_that_does_not_lead_grants_and_recalls_nothing() {
    let mut table = LeaseTable::new(OPTIONS);
    assert!(!table.renew(A, ms(0), ms(0)));
    assert!(!table.grant(A, &[FILE], 0, ms(0)));
    assert!(table.changed(1, B, &file_changed(), ms(0)).is_empty());
}

mod prefetch;
mod writes;
