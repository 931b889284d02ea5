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
