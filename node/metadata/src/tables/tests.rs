//! Tests of the encoding of keys.

use super::*;

#[test]
fn keys_sort_as_their_parts_and_parse_back() {
    let low = Extents::key(&(InodeNumber(1), u64::MAX));
    let high = Extents::key(&(InodeNumber(2), 0));
    assert!(low < high);
    assert_eq!(Extents::parse(&low), Some((InodeNumber(1), u64::MAX)));
    let name = Name::new(vec![b'x'; 255]).unwrap();
    let key = DirentKey::new(InodeNumber(7), &name);
    let parsed = Dirents::parse(&Dirents::key(&key)).unwrap();
    let parts = (key.directory, key.cookie, name);
    assert_eq!((parsed.directory, parsed.cookie, parsed.name), parts);
    for table in Table::ALL {
        assert_eq!(Table::from_number(table.number()), Some(table));
    }
    assert_eq!(Table::from_number(Table::COUNT as u8), None);
}

#[test]
fn keys_keep_their_released_bytes() {
    use quorumfs_proto::snapshot::SnapshotId;

    use crate::compaction::tables::CopySources;
    use crate::omissions::tables::{WalkKind, Walks};
    use crate::snapshots::tables::{History, HistoryKey};

    fn check<R: Rows>(key: R::Key, parts: &[&[u8]]) {
        let bytes = parts.concat();
        assert_eq!(R::key(&key)[..], bytes);
        assert_eq!(R::key(&R::parse(&bytes).unwrap())[..], bytes);
    }

    let inode = InodeNumber(7);
    let session = SessionId(1);
    let name = Name::new("a").unwrap();
    let [one, seven, cookie] = [1, 7, name.cookie()].map(u64::to_be_bytes);
    check::<Meta>((), &[b"state"]);
    check::<CopySources>(258, &[b"copied", &[1, 2]]);
    check::<Lanes>((session, Lane(3)), &[&one, &[0, 3]]);
    check::<Chunks>(ChunkId { session, counter: 7 }, &[&one, &seven]);
    check::<Walks>((WalkKind::Mark, inode), &[&one, &seven]);
    check::<Dirents>(DirentKey::new(inode, &name), &[&seven, &cookie, b"a"]);
    check::<PathLocks>(Vec::new(), &[b"/"]);
    check::<PathLocks>(vec![name; 2], &[b"/a/a/"]);
    let saved = HistoryKey {
        table: Table::Inodes,
        row: Inodes::key(&inode),
        until: SnapshotId(2),
    };
    check::<History>(saved, &[&[1], &seven, &[0], &[0, 0, 0, 2]]);
    assert_eq!(PendingPurge::parse(b"purge_horizon"), None);
    assert_eq!(PathLocks::parse(b"/a"), None);
}
