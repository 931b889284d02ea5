//! Who has written the packs in the buffer of one file.
//!
//! Invariants:
//! - A pack has an author only if nobody else has written any of its bytes. Nothing is sealed for the sake of
//!   this, so users who take turns at one file pay no command for each turn.
//! - The author changes only where all bytes were sealed. A command ends there, and would otherwise tear an
//!   append that has filled a chunk span.

use std::collections::VecDeque;
use std::sync::Arc;

use quorumfs_client::Author;

use crate::state::buffer::{Pack, WriteBuffer};

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Writers {
    /// The sequence of a pack, and the author from there on. The packs before the first have none.
    runs: VecDeque<(u64, Author)>,
    /// The sequence of the first pack since all bytes were last sealed.
    since_sealed: u64,
}

impl Writers {
    /// Records that `author` is about to change `buffer`.
    pub fn note(&mut self, buffer: &WriteBuffer, author: Author) {
        if buffer.is_sealed() {
            self.since_sealed = buffer.last_sequence() + 1;
        }
        let is_latest = |author: &Author| self.runs.back().is_some_and(|(_, latest)| latest == author);
        let author = if buffer.is_sealed() || is_latest(&author) {
            author
        } else {
            Author::Unknown
        };
        if !is_latest(&author) {
            let from = self.since_sealed;
            self.runs.pop_back_if(|(first, _)| *first == from);
            self.runs.push_back((from, author));
        }
    }

    /// Returns the number of runs that begin at or before `pack`.
    fn runs_through(&self, pack: &Pack) -> usize {
        self.runs.partition_point(|(first, _)| *first <= pack.sequence)
    }

    /// Returns the author of the one operation that commits `packs`. A truncation hides the earlier ones.
    pub fn of(&self, packs: &[Arc<Pack>]) -> Author {
        let oldest = packs.iter().rfind(|pack| pack.is_truncation()).or(packs.first());
        match oldest.zip(packs.last()) {
            Some((oldest, youngest)) if self.runs_through(oldest) == self.runs_through(youngest) => {
                let run = self.runs_through(oldest).checked_sub(1);
                run.map_or(Author::Unknown, |run| self.runs[run].1.clone())
            }
            _ => Author::Unknown,
        }
    }

    /// Returns how many of `packs` precede the next author's. A truncation stays with the data that follows
    /// it, because a crash between the two would leave the file empty.
    pub fn first_run(&self, packs: &[Arc<Pack>]) -> usize {
        let ends_run = |pair: &[Arc<Pack>]| {
            !pair[0].is_truncation() && self.runs_through(&pair[0]) != self.runs_through(&pair[1])
        };
        packs
            .windows(2)
            .position(ends_run)
            .map_or(packs.len(), |at| at + 1)
    }

    /// Forgets the authors of the packs up to `last`.
    pub fn settle(&mut self, last: u64) {
        while self
            .runs
            .get(1)
            .is_some_and(|(first, _)| *first <= last.saturating_add(1))
        {
            self.runs.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_client::Author::{Uid, Unknown};

    use super::*;
    use crate::caches::chunk_span::CHUNK_SPAN_BYTES;

    #[derive(Default)]
    struct File {
        buffer: WriteBuffer,
        writers: Writers,
    }

    impl File {
        fn write(&mut self, uid: u32) {
            self.writers.note(&self.buffer, Uid(uid));
            self.buffer.write(0, "data".into());
        }

        fn truncate(&mut self, uid: u32) {
            self.writers.note(&self.buffer, Uid(uid));
            self.buffer.truncate();
        }

        /// Commits everything, and returns the author of each command.
        fn commit(&mut self) -> Vec<Author> {
            self.buffer.seal_all();
            let mut authors = Vec::new();
            while !self.buffer.is_clean() {
                let mut packs = self.buffer.next_batch(u64::MAX);
                packs.truncate(self.writers.first_run(&packs));
                authors.push(self.writers.of(&packs));
                let last = packs.last().unwrap().sequence;
                self.buffer.remove_through(last);
                self.writers.settle(last);
            }
            authors
        }
    }

    #[test]
    fn sealed_data_keeps_its_writer() {
        let mut file = File::default();
        for uid in [1, 1, 2, 1] {
            file.write(uid);
            file.buffer.seal_all();
        }
        assert_eq!(file.commit(), [Uid(1), Uid(2), Uid(1)]);
        assert_eq!(file.writers.runs.len(), 1);
    }

    #[test]
    fn mixed_data_has_no_writer_but_later_data_has() {
        let mut file = File::default();
        file.write(1);
        file.buffer.seal_all();
        for uid in [1, 2, 1, 2, 2] {
            file.write(uid);
        }
        assert_eq!(file.commit(), [Uid(1), Unknown]);
        file.write(2);
        assert_eq!(file.commit(), [Uid(2)]);
    }

    #[test]
    fn a_write_that_fills_a_chunk_span_stays_one_command() {
        let mut file = File::default();
        file.write(1);
        file.writers.note(&file.buffer, Uid(1));
        let full = file.buffer.write(4, vec![0; CHUNK_SPAN_BYTES as usize].into());
        assert_eq!(full.len(), 1);
        file.write(2);
        assert_eq!(file.commit(), [Unknown]);
    }

    #[test]
    fn a_rewrite_stays_one_command() {
        let mut file = File::default();
        file.truncate(1);
        file.write(2);
        assert_eq!(file.commit(), [Unknown]);
        file.truncate(1);
        file.truncate(2);
        file.write(2);
        assert_eq!(file.commit(), [Uid(2)]);
    }
}
