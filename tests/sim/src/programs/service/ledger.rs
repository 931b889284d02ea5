//! What the files of the service may contain, judging only by the calls that its servers have made and their
//! results.
//!
//! A change that has begun may take effect, one that was accepted must be visible, and one that was synced
//! must outlast its server. A late change of a former owner may still reach a file, but only until the
//! present owner has synced a write to it.

use std::ops::Range;

/// The value of a hole, of a block beyond the end of its file, and of a missing file.
pub const NOTHING: u32 = 0;

/// The changes of the present owner that a check requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Promise {
    Accepted,
    Synced,
}

#[derive(Clone)]
struct Block {
    /// The last synced value, and all that may have followed it.
    since_synced: Vec<u32>,
    /// The same from the last accepted value on.
    since_accepted: Vec<u32>,
}

/// A file whose blocks are replaced.
pub struct Blocks {
    blocks: Vec<Block>,
    /// How far a write of the present owner has got.
    written: Option<Promise>,
}

impl Blocks {
    pub fn new(count: usize, value: u32) -> Blocks {
        let block = Block {
            since_synced: vec![value],
            since_accepted: vec![value],
        };
        Blocks {
            blocks: vec![block; count],
            written: None,
        }
    }

    fn excludes_late_changes(&self) -> bool {
        self.written == Some(Promise::Synced)
    }

    pub fn begin(&mut self, range: Range<usize>, value: u32, is_owner: bool) {
        if is_owner || !self.excludes_late_changes() {
            for block in &mut self.blocks[range] {
                block.since_synced.push(value);
                block.since_accepted.push(value);
            }
        }
    }

    pub fn accept(&mut self, range: Range<usize>, value: u32) {
        if value != NOTHING {
            self.written.get_or_insert(Promise::Accepted);
        } else if !self.excludes_late_changes() {
            // A truncation may have changed nothing, and then no late write conflicts with it.
            return;
        }
        for block in &mut self.blocks[range] {
            block.since_accepted = vec![value];
        }
    }

    pub fn sync(&mut self) {
        self.written = self.written.and(Some(Promise::Synced));
        for block in &mut self.blocks {
            block.since_synced.clone_from(&block.since_accepted);
        }
    }

    pub fn change_owner(&mut self) {
        self.written = None;
        for block in &mut self.blocks {
            block.since_accepted.clone_from(&block.since_synced);
        }
    }

    pub fn check(&self, path: &str, found: &[u32], promise: Promise) {
        assert!(
            found.len() <= self.blocks.len(),
            "P1: {path} has grown to {found:?}"
        );
        for (index, block) in self.blocks.iter().enumerate() {
            let value = found.get(index).unwrap_or(&NOTHING);
            assert!(
                block.since_synced.contains(value),
                "P1: a synced change is undone: block {index} of {path} has {value}, not one of {:?}",
                block.since_synced
            );
            assert!(
                promise == Promise::Synced || block.since_accepted.contains(value),
                "P1: an accepted change is dropped: block {index} of {path} has {value}, not one of {:?}",
                block.since_accepted
            );
        }
    }
}

struct Record {
    value: u32,
    generation: u32,
    promise: Option<Promise>,
}

/// A file that is only appended to. Values grow with time.
#[derive(Default)]
pub struct Log(Vec<Record>);

impl Log {
    pub fn begin(&mut self, value: u32, generation: u32) {
        self.0.push(Record {
            value,
            generation,
            promise: None,
        });
    }

    pub fn accept(&mut self, value: u32) {
        let record = self.0.iter_mut().find(|record| record.value == value);
        record.expect("the append has begun").promise = Some(Promise::Accepted);
    }

    pub fn sync(&mut self) {
        for record in &mut self.0 {
            record.promise = record.promise.and(Some(Promise::Synced));
        }
    }

    pub fn change_owner(&mut self) {
        for record in &mut self.0 {
            record.promise.take_if(|promise| *promise == Promise::Accepted);
        }
    }

    pub fn check(&self, path: &str, found: &[u32], promise: Promise) {
        let mut missing = Vec::from_iter(&self.0);
        let mut last_promised = (0, NOTHING);
        for value in found {
            let index = missing.iter().position(|record| record.value == *value);
            let record = missing.remove(index.unwrap_or_else(|| panic!("P4: {path} has {value} twice")));
            // Whoever replays the log would return to the older state.
            assert!(
                (record.generation, *value) > last_promised,
                "P1: a change is undone: {path} has {value} behind {}",
                last_promised.1
            );
            if record.promise == Some(Promise::Synced) {
                last_promised = (record.generation, *value);
            }
        }
        for record in missing {
            assert!(
                record.promise < Some(promise),
                "P1: an accepted change is dropped: {path} lacks {}",
                record.value
            );
        }
    }
}
