//! Leases from guesses, and directories that several sessions use.

use super::*;

/// Lets `by` change a name at `index`. Returns the session whose recall may carry attributes, and the open recalls.
fn turn(table: &mut LeaseTable, index: u64, by: SessionId) -> (Option<SessionId>, Vec<(SessionId, Recall)>) {
    let partner = table.take_turn(DIRECTORY, (index, by), |_| true, ms(index));
    (partner, table.changed(index, by, &name_changed("a"), ms(index)))
}

fn acknowledge(table: &mut LeaseTable, recalls: Vec<(SessionId, Recall)>) {
    for (session, recall) in recalls {
        table.returned(session, recall.number, &[]);
    }
}

#[test]
fn guess_reveals_no_unsettled_state() {
    let mut table = leading();
    assert!(table.grant_write(A, DIRECTORY, (0, Some(1)), (&[], 0), ms(1)));
    assert!(!table.grant_guess(B, DIRECTORY, 1, ms(2)));
    assert!(table.open_recalls(A).is_empty());
    assert!(table.grant(C, &[FILE], 1, ms(2)));
    let recalls = table.changed(2, A, &file_changed(), ms(3));
    assert!(!table.grant_guess(B, FILE, 2, ms(4)), "C may serve the old state");
    acknowledge(&mut table, recalls);
    assert!(!table.grant_guess(B, FILE, 1, ms(5)));
    assert!(table.grant_guess(B, FILE, 2, ms(5)));
}

#[test]
fn only_guesses_yield_to_a_writer() {
    let mut table = leading();
    assert!(table.grant_guess(B, FILE, 0, ms(1)));
    assert!(table.grant(B, &[DIRECTORY], 0, ms(1)) && table.grant_guess(B, DIRECTORY, 0, ms(1)));
    assert!(!table.may_write_ahead(A, DIRECTORY, ms(2)));
    let recalls = table.recall_guesses(A, &[FILE, DIRECTORY].map(ChangedInode::without_names), 1, ms(2));
    assert!(!table.grant_write(A, FILE, (0, Some(1)), (&[], 0), ms(3)));
    acknowledge(&mut table, recalls);
    assert!(table.grant_write(A, FILE, (0, Some(1)), (&[], 0), ms(4)));
    assert!(table.is_leased_by(B, DIRECTORY, ms(4)));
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
    assert!(!table.may_write_directory(A, DIRECTORY, ms(499)));
    assert!(table.may_write_directory(A, DIRECTORY, ms(500)));
    table.note_use(B, DIRECTORY, ms(5_000));
    assert!(!table.may_write_directory(A, DIRECTORY, ms(14_999)));
    assert!(table.may_write_directory(A, DIRECTORY, ms(15_000)));
}
