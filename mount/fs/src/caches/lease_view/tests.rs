//! Cache hits and invalidation in the lease view.

use quorumfs_proto::Timestamp;
use quorumfs_proto::lease::ContentChange;

use super::*;

const DIRECTORY: InodeNumber = InodeNumber(9);
const FILE: InodeNumber = InodeNumber(5);

fn name(text: &'static str) -> Name {
    Name::new(text).unwrap()
}

fn attributes(inode: InodeNumber, ctime: i64) -> Attributes {
    let time = |seconds| Timestamp {
        seconds,
        nanoseconds: 0,
    };
    Attributes {
        inode,
        kind: FileKind::File,
        mode: 0o644,
        uid: 0,
        gid: 0,
        links: 1,
        size: 0,
        allocated_bytes: 0,
        rdev: 0,
        atime: time(0),
        mtime: time(0),
        ctime: time(ctime),
        birth_time: time(0),
        content_version: 0,
        xattr_count: 0,
        has_capability: false,
        parent: InodeNumber(0),
    }
}

fn lookup(text: &'static str) -> Query {
    Query::Lookup {
        parent: DIRECTORY,
        name: name(text),
    }
}

const STAT: Query = Query::Attributes { inode: FILE };

fn found(ctime: i64) -> Result<Reply, FsError> {
    Ok(Reply::Attributes(attributes(FILE, ctime)))
}

fn changed(inode: InodeNumber, names: &[&'static str]) -> [ChangedInode; 1] {
    [ChangedInode {
        inode,
        names: names.iter().map(|text| name(text)).collect(),
        other_names: match names {
            [] => OtherNames::Gone,
            _ => OtherNames::Kept,
        },
        content: ContentChange::Same,
    }]
}

#[test]
fn new_lease_clears_cache() {
    let mut view = LeaseView::default();
    view.keep(1, 10, &lookup("a"), &found(1));
    assert_eq!(view.answer(1, &STAT), Some(found(1)));
    assert_eq!(view.answer(1, &lookup("a")), Some(found(1)));
    assert_eq!(view.answer(2, &STAT), None);
    assert_eq!(view.answer(2, &lookup("a")), None);
    view.keep(1, 11, &STAT, &found(1));
    assert_eq!(
        view.answer(2, &STAT),
        None,
        "an answer under a lease that is over"
    );
}

#[test]
fn a_recall_removes_the_inode_and_refuses_answers_that_it_overtook() {
    let mut view = LeaseView::default();
    view.keep(1, 10, &STAT, &found(1));
    assert!(view.recall(12, &changed(FILE, &[]), &[]).is_empty());
    assert_eq!(view.answer(1, &STAT), None);
    view.keep(1, 11, &STAT, &found(1));
    assert_eq!(
        view.answer(1, &STAT),
        None,
        "it shows the state before the change"
    );
    view.keep(1, 12, &STAT, &found(2));
    assert_eq!(view.answer(1, &STAT), Some(found(2)));
    assert!(view.covers(1, &attributes(FILE, 2)));
    assert!(!view.covers(1, &attributes(FILE, 1)), "an older answer");
    assert!(!view.covers(2, &attributes(FILE, 2)));
}

#[test]
fn names_are_recalled_one_by_one_while_the_directory_is_used() {
    let mut view = LeaseView::default();
    view.add_empty_directory(1, 10, DIRECTORY);
    assert_eq!(view.answer(1, &lookup("a")), Some(Err(FsError::NotFound)));
    assert!(view.recall(11, &changed(DIRECTORY, &["a"]), &[]).is_empty());
    assert_eq!(view.answer(1, &lookup("a")), None);
    assert_eq!(view.answer(1, &lookup("b")), Some(Err(FsError::NotFound)));
    view.keep(1, 11, &lookup("a"), &found(1));
    assert_eq!(view.answer(1, &lookup("a")), Some(found(1)));
    assert!(view.covers_name(1, DIRECTORY, &name("a"), FILE, FileKind::File));
    assert!(view.recall(12, &changed(DIRECTORY, &["b"]), &[]).is_empty());
    assert_eq!(
        view.recall(13, &changed(DIRECTORY, &["c"]), &[]),
        [DIRECTORY],
        "nothing was used since the last change"
    );
    assert_eq!(view.answer(1, &lookup("a")), None);
    assert_eq!(view.names_bytes, 0);
}

#[test]
fn own_changes_are_kept_unless_another_session_changed_the_directory_later() {
    let mut view = LeaseView::default();
    view.add_empty_directory(1, 10, DIRECTORY);
    let state = NameState::Present(FILE, FileKind::File);
    view.changed(Some(1), 12, &[attributes(FILE, 12)]);
    view.renamed(Some(1), 12, DIRECTORY, &name("a"), state);
    assert_eq!(view.answer(1, &lookup("a")), Some(found(12)));
    // Outcomes of concurrent changes may arrive in another order.
    view.changed(Some(1), 11, &[attributes(FILE, 11)]);
    view.renamed(Some(1), 11, DIRECTORY, &name("b"), state);
    assert_eq!(
        view.answer(1, &lookup("b")),
        Some(found(12)),
        "the newest attributes stay"
    );
    view.recall(15, &changed(DIRECTORY, &["c"]), &[]);
    view.renamed(Some(1), 14, DIRECTORY, &name("c"), state);
    assert_eq!(
        view.answer(1, &lookup("c")),
        None,
        "it may have been removed since"
    );
    view.renamed(None, 16, DIRECTORY, &name("a"), state);
    assert_eq!(
        view.answer(1, &lookup("a")),
        None,
        "without a lease it may change at any time"
    );
}

#[test]
fn update_replaces_only_older_attributes() {
    let stat = Query::Attributes { inode: DIRECTORY };
    let at = |time| attributes(DIRECTORY, time);
    let mut view = LeaseView::default();
    view.add_empty_directory(1, 10, DIRECTORY);
    view.recall(11, &changed(DIRECTORY, &["a"]), &[at(11)]);
    assert_eq!(
        view.answer(1, &stat),
        None,
        "the recall may be older than the lease"
    );
    view.keep(1, 11, &stat, &Ok(Reply::Attributes(at(11))));
    assert!(view.recall(12, &changed(DIRECTORY, &["b"]), &[at(12)]).is_empty());
    assert_eq!(view.answer(1, &stat), Some(Ok(Reply::Attributes(at(12)))));
    assert_eq!(view.answer(1, &lookup("b")), None);
    view.keep(1, 20, &stat, &Ok(Reply::Attributes(at(20))));
    view.recall(13, &changed(DIRECTORY, &["c"]), &[at(13)]);
    assert_eq!(view.answer(1, &stat), None);
}

#[test]
fn files_without_attributes_of_their_own_are_known_to_have_none() {
    let mut view = LeaseView::default();
    let list = Query::ListXattrs { inode: FILE };
    assert_eq!(view.answer(1, &list), None);
    view.keep(1, 10, &STAT, &found(1));
    assert_eq!(view.answer(1, &list), Some(Ok(Reply::XattrNames(Vec::new()))));
}

#[test]
fn names_are_bounded_in_bytes() {
    let mut view = LeaseView::default();
    view.add_empty_directory(1, 10, DIRECTORY);
    let long = "x".repeat(240);
    let state = NameState::Present(FILE, FileKind::File);
    for number in 0..NAMES_BYTES_MAX / 240 {
        let name = Name::new(format!("{long}{number}").into_bytes()).unwrap();
        view.renamed(Some(1), 11, DIRECTORY, &name, state);
        assert!(view.names_bytes <= NAMES_BYTES_MAX);
    }
    assert_eq!(view.answer(1, &lookup("a")), None, "the directory is removed");
}

#[test]
fn overtaken_listing_keeps_other_names() {
    let empty = DirectoryPage {
        entries: Vec::new(),
        end: true,
    };
    let mut view = LeaseView::default();
    assert!(!view.begin_listing(1, DIRECTORY, 0));
    assert!(view.recall(11, &changed(DIRECTORY, &["a"]), &[]).is_empty());
    assert!(view.recall(12, &changed(DIRECTORY, &["b"]), &[]).is_empty());
    view.keep_page(11, DIRECTORY, 0, &empty);
    assert_eq!(view.answer(1, &lookup("a")), Some(Err(FsError::NotFound)));
    assert_eq!(view.answer(1, &lookup("b")), None);
    assert!(view.begin_listing(1, DIRECTORY, 0), "only one name is missing");
    view.changed(Some(1), 13, &[attributes(DIRECTORY, 13)]);
    view.keep_page(12, DIRECTORY, 0, &empty);
    assert_eq!(
        view.answer(1, &lookup("b")),
        None,
        "an own change has overtaken the listing"
    );
}
