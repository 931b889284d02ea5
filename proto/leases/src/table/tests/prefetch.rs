//! Leases from prefetches, and directories that several sessions use.

use super::*;

/// Lets `by` change a name at `index`. Returns the session whose recall may carry attributes, and the open
/// recalls.
fn turn(table: &mut LeaseTable, index: u64, by: SessionId) -> (Option<SessionId>, Vec<(SessionId, Recall)>) {
    let partner = table.take_turn(DIRECTORY, index, by, |_| true, ms(index));
    (partner, table.changed(index, by, &name_changed("a"), ms(index)))
}

fn acknowledge(table: &mut LeaseTable, recalls: Vec<(SessionId, Recall)>) {
    for (session, recall) in recalls {
        table.returned(session, recall.number, &[]);
    }
}

#[test]
fn prefetch_reveals_no_unsettled_state() {
    let mut table = leading();
    assert!(table.grant_write(A, DIRECTORY, 0, Some(1), &[], 0, ms(1)));
    assert!(!table.grant_prefetch(B, DIRECTORY, 1, ms(2)));
    assert!(table.open_recalls(A).is_empty());
    assert!(table.grant(C, &[FILE], 1, ms(2)));
    let recalls = table.changed(2, A, &file_changed(), ms(3));
    assert!(
        !table.grant_prefetch(B, FILE, 2, ms(4)),
        "C may serve the old state"
    );
    acknowledge(&mut table, recalls);
    assert!(!table.grant_prefetch(B, FILE, 1, ms(5)));
    assert!(table.grant_prefetch(B, FILE, 2, ms(5)));
}

/// Lets A ask the readers of `FILE` to yield, with a batch that is recorded at `index`.
fn ask(table: &mut LeaseTable, index: u64, now: Time) -> Vec<(SessionId, Recall)> {
    table.ask_to_yield(A, &file_changed(), index, now)
}

#[test]
fn each_reader_yields_with_one_recall() {
    let mut table = leading();
    let files = [20, 21, 22].map(InodeNumber);
    assert!(table.grant(A, &files, 0, ms(1)) && table.grant(B, &files, 0, ms(1)));
    assert!(table.grant_prefetch(C, files[0], 0, ms(1)));
    let recalls = table.ask_to_yield(A, &files.map(ChangedInode::without_names), 1, ms(2));
    assert_eq!(holders(&recalls), [B, C]);
    let grant =
        |table: &mut LeaseTable| files.map(|file| table.grant_write(A, file, 0, Some(1), &[], 0, ms(3)));
    assert_eq!(grant(&mut table), [false; 3]);
    table.returned(B, recalls[0].1.number, &[]);
    assert_eq!(grant(&mut table), [false, true, true]);
    table.returned(C, recalls[1].1.number, &[]);
    assert_eq!(grant(&mut table), [true; 3]);
}

#[test]
fn silent_reader_delays_one_batch() {
    let mut table = leading();
    let patience = ms(250);
    assert!(table.grant(B, &[FILE, DIRECTORY], 0, ms(1)));
    assert_eq!(holders(&ask(&mut table, 1, ms(10))), [B]);
    assert_eq!(table.awaits_yield(B, FIRST, patience, ms(10)), Some(ms(260)));
    assert_eq!(table.must_wait(C, &ShownInodes::Any, 1, ms(10)), None);
    assert_eq!(
        holders(&table.ask_to_yield(A, &name_changed("a"), 2, ms(260))),
        [B]
    );
    assert_eq!(table.awaits_yield(B, FIRST + 1, patience, ms(260)), None);
    assert_eq!(holders(&table.changed(3, A, &file_changed(), ms(300))), [B]);
    assert_eq!(table.must_wait(A, &ShownInodes::Any, 3, ms(300)), Some(ms(2_000)));
}

/// The reply with such a lease may show the batch's own index, so its holder would cache it after the recall.
#[test]
fn lease_granted_during_batch_stays() {
    let mut table = leading();
    assert!(table.grant(B, &[FILE], 0, ms(1)));
    table.begin_call(A, &[FILE]);
    assert!(table.grant(B, &[FILE], 1, ms(2)));
    assert!(ask(&mut table, 1, ms(3)).is_empty());
}

#[test]
fn lease_granted_after_request_stays() {
    let mut table = leading();
    assert!(table.grant(B, &[FILE], 0, ms(1)));
    let recalls = ask(&mut table, 1, ms(2));
    assert!(table.grant(B, &[FILE], 1, ms(3)));
    acknowledge(&mut table, recalls);
    assert!(table.is_leased_by(B, FILE, ms(4)));
}

#[test]
fn active_reader_yields_once() {
    let yields_again = |come_back: fn(&mut LeaseTable) -> bool| {
        let mut table = leading();
        assert!(table.grant(B, &[FILE], 0, ms(1)));
        let recalls = ask(&mut table, 1, ms(2));
        acknowledge(&mut table, recalls);
        for second in 1..=12 {
            assert!(table.renew(B, ms(1_000 * second), ms(1_000 * second)));
        }
        assert!(come_back(&mut table));
        !ask(&mut table, 3, ms(12_000)).is_empty()
    };
    assert!(!yields_again(|table| table.grant(B, &[FILE], 1, ms(9_000))));
    assert!(yields_again(|table| table.grant(B, &[FILE], 1, ms(11_000))));
    assert!(yields_again(|table| table.grant_prefetch(B, FILE, 1, ms(9_000))));
    // The writer's prefetch was used, so the reader has lost nothing.
    assert!(yields_again(|table| {
        table.changed(2, A, &file_changed(), ms(3)).is_empty() && table.grant(B, &[FILE], 2, ms(9_000))
    }));
}

#[test]
fn reader_may_keep_a_directory() {
    let mut table = leading();
    assert!(table.grant(B, &[DIRECTORY], 0, ms(1)) && table.grant(C, &[DIRECTORY], 0, ms(1)));
    assert_eq!(
        holders(&table.ask_to_yield(A, &name_changed("a"), 1, ms(2))),
        [B, C]
    );
    table.returned(B, FIRST, &[]);
    table.returned(C, FIRST + 1, &[DIRECTORY]);
    assert!(table.is_leased_by(B, DIRECTORY, ms(3)) && !table.is_leased_by(C, DIRECTORY, ms(3)));
    assert!(!table.may_write_ahead(A, DIRECTORY, ms(3)));
}

#[test]
fn third_session_ends_updates() {
    let mut table = leading();
    for index in 1..20 {
        let (by, other) = if index % 2 == 0 { (A, B) } else { (B, A) };
        assert!(table.grant(other, &[DIRECTORY], index - 1, ms(index)));
        let (partner, recalls) = turn(&mut table, index, by);
        assert_eq!(partner, (index > 1).then_some(other));
        assert_eq!(table.revealed_through() == index, index > 1);
        acknowledge(&mut table, recalls);
    }
    assert!(table.grant(C, &[DIRECTORY], 19, ms(20)));
    assert_eq!(turn(&mut table, 20, A).0, None);
}

#[test]
fn sole_writer_keeps_its_read_lease() {
    let mut table = leading();
    assert!(table.grant(B, &[DIRECTORY], 0, ms(0)));
    for index in 1..=4 {
        let (_, recalls) = turn(&mut table, index, A);
        acknowledge(&mut table, recalls);
    }
    assert!(table.grant(A, &[DIRECTORY], 4, ms(5)));
    assert!(!table.grant(C, &[DIRECTORY], 4, ms(5)));
}

#[test]
fn isolated_use_counts_briefly() {
    let mut table = leading();
    table.note_use(B, DIRECTORY, ms(0));
    table.note_use(B, DIRECTORY, ms(100));
    assert!(!table.may_write_directory(A, DIRECTORY, ms(799)));
    assert!(table.may_write_directory(A, DIRECTORY, ms(800)));
    table.note_use(B, DIRECTORY, ms(5_000));
    assert!(!table.may_write_directory(A, DIRECTORY, ms(14_999)));
    assert!(table.may_write_directory(A, DIRECTORY, ms(15_000)));
}
