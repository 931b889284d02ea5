//! The calls on one file of the tree, and the rules for what they may see.
//!
//! The content is one to three equal pieces, whose length is fixed for the file. A rewrite is a truncation
//! and a write, so concurrent rewrites may leave the end of the longer one behind the shorter one, as on any
//! filesystem. The rules are:
//!
//! - The mode and the first piece are linearizable registers.
//! - Every piece, and the size, come from a rewrite that no other has replaced. Only concurrent rewrites mix.
//! - The file is empty only during a rewrite, or after one that did not return or whose mount may be evicted.
//!   A crash after the `close` leaves the old or the new content.

use crate::files::Mount;
use crate::linearizable::History;
use crate::programs::change::{Change, Look};

pub fn pieces_of(value: u32) -> usize {
    // Not the remainder alone, or a walk over a multiple of three files would keep every size.
    1 + value.count_ones() as usize % 3
}

pub struct Write {
    pub value: u32,
    pub change: Change,
}

impl Write {
    /// Adds a write that begins now, and returns its index.
    pub fn begin(writes: &mut Vec<Write>, mount: &Mount, value: u32) -> usize {
        writes.push(Write {
            value,
            change: Change::begin(mount),
        });
        writes.len() - 1
    }

    fn precedes(&self, other: &Write) -> bool {
        self.change.precedes(other.change.began)
    }
}

#[derive(Default)]
pub struct Field {
    /// In the order in which they began.
    pub writes: Vec<Write>,
    reads: Vec<(Look, u32)>,
}

pub struct Record {
    pub piece_bytes: usize,
    pub mode: Field,
    pub content: Field,
}

impl Record {
    pub fn new(piece_bytes: usize) -> Record {
        Record {
            piece_bytes,
            mode: Field::default(),
            content: Field::default(),
        }
    }

    pub fn check_stat(&mut self, look: Look, mode: u32, size: usize) -> Result<(), String> {
        self.mode.reads.push((look, mode));
        self.check_order(&self.mode)?;
        self.check_size(look, size)
    }

    pub fn check_read(&mut self, look: Look, values: &[u32]) -> Result<(), String> {
        self.check_size(look, values.len() * self.piece_bytes)?;
        let Some(&value) = values.first().filter(|_| !self.is_misled(&look)) else {
            return Ok(());
        };
        self.content.reads.push((look, value));
        self.check_order(&self.content)?;
        let write_of = |value| {
            let found = self.current(look).find(|write| write.value == value);
            found.ok_or_else(|| format!("{value} was replaced, or never written"))
        };
        let first = write_of(value)?;
        let rest = values
            .strip_prefix(&vec![value; pieces_of(value)][..])
            .ok_or("the content is incomplete")?;
        for other in rest {
            if *other == value || write_of(*other)?.precedes(first) {
                return Err(format!("{other} has outlasted a truncation"));
            }
        }
        Ok(())
    }

    /// Returns the value that must exist in the end, in place or in the recovery directory, if one rewrite
    /// was clearly the last.
    pub fn survivor(&self) -> Option<u32> {
        let (last, earlier) = self.content.writes.split_last()?;
        let (_, receipt) = last.change.returned?;
        let is_before = |write: &Write| {
            write.precedes(last)
                || (write.change.mount == last.change.mount && write.change.returned.is_some())
        };
        (receipt.must_survive() && earlier.iter().all(is_before)).then_some(last.value)
    }

    /// A queued change predicts all attributes of its file, so a doubt about one field extends to the other.
    fn is_misled(&self, look: &Look) -> bool {
        let mut writes = self.mode.writes.iter().chain(&self.content.writes);
        writes.any(|write| write.change.may_mislead(look))
    }

    fn check_order(&self, field: &Field) -> Result<(), String> {
        let mut history = History::default();
        for Write { value, change } in &field.writes {
            history.begin_write(*value, change.began);
            if let Some(done) = change.done() {
                history.returned(*value, change.began, done)?;
            }
        }
        let mut reads = field.reads.iter().filter(|(look, _)| !self.is_misled(look));
        reads.try_for_each(|(look, value)| history.returned(*value, look.began, look.returned))
    }

    /// Returns the rewrites that were not certainly replaced when `look` began.
    fn current(&self, look: Look) -> impl Iterator<Item = &Write> {
        let writes = &self.content.writes;
        let latest = writes.iter().rfind(|write| write.change.precedes(look.began));
        writes
            .iter()
            .filter(move |write| !latest.is_some_and(|latest| write.precedes(latest)))
    }

    fn check_size(&self, look: Look, size: usize) -> Result<(), String> {
        let explains = |write: &Write| match size {
            0 => write.change.returned.is_none_or(|(time, receipt)| {
                time >= look.began || (receipt.risk.may_be_evicted() && !receipt.is_binding())
            }),
            _ => size == pieces_of(write.value) * self.piece_bytes,
        };
        if self.is_misled(&look) || self.current(look).any(explains) {
            return Ok(());
        }
        let values = Vec::from_iter(self.current(look).map(|write| write.value));
        Err(format!("none of the rewrites {values:?} leaves that size"))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::risk::Risk;

    /// Values with three pieces and with one.
    const OLD: u32 = 3;
    const NEW: u32 = 7;

    /// `OLD` is written from second 0 to 2, and `NEW` from `began_s` to 5 on a mount with `risk`. Another
    /// mount reads at `read_s`.
    fn allows(risk: &'static Risk, began_s: u64, read_s: u64, values: &[u32]) -> bool {
        let mut record = Record::new(1);
        let at = Duration::from_secs;
        for (value, began_s, returned_s, risk) in [(OLD, 0, 2, Risk::new(false)), (NEW, began_s, 5, risk)] {
            let change = Change {
                mount: value,
                began: at(began_s),
                returned: Some((at(returned_s), risk.receipt())),
            };
            record.content.writes.push(Write { value, change });
        }
        let look = Look {
            mount: 0,
            began: at(read_s),
            returned: at(read_s),
        };
        record.check_read(look, values).is_ok()
    }

    #[test]
    fn a_closed_rewrite_must_be_seen() {
        let risk = Risk::new(true);
        assert!(allows(risk, 3, 6, &[NEW]));
        for stale in [&[OLD; 3][..], &[]] {
            assert!(allows(risk, 3, 4, stale) && !allows(risk, 3, 6, stale));
        }
    }

    #[test]
    fn only_concurrent_rewrites_mix() {
        assert!(allows(Risk::new(true), 1, 6, &[NEW, OLD, OLD]));
        assert!(!allows(Risk::new(true), 3, 4, &[NEW, OLD, OLD]));
    }

    #[test]
    fn a_crash_leaves_old_or_new_content() {
        let risk = Risk::new(true);
        risk.note_crash();
        assert!(allows(risk, 3, 6, &[OLD; 3]) && allows(risk, 3, 6, &[NEW]));
        assert!(!allows(risk, 3, 6, &[]) && !allows(risk, 3, 6, &[NEW, OLD, OLD]));
    }
}
