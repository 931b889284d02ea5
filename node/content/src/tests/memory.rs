//! The memory that the chunk index takes.

use super::*;

#[test]
#[ignore = "needs a process of its own"]
fn index_memory_is_as_documented() {
    let resident = || {
        let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
        statm.split(' ').nth(1).unwrap().parse::<u64>().unwrap() * 4096
    };
    let index = super::super::index::Index::default();
    let segment = super::super::segment::Segment::new(
        PathBuf::new(),
        1,
        1,
        super::super::segment::SegmentState::Open(super::super::record::Table::default()),
        0,
    );
    let before = resident();
    let count = 4_000_000u64;
    for counter in 0..count {
        let layout = super::super::record::Layout {
            position: counter * 4096,
            length: 4096,
        };
        index.insert(&segment, &super::super::record::Entry::new(id(counter), layout));
    }
    let bytes_per_chunk = (resident() - before) / count;
    assert!(
        bytes_per_chunk <= 60,
        "{bytes_per_chunk}; the manual says about 50"
    );
}
