//! Keeps a sequential reader on one holder for a *holder run* of neighbouring chunks.
//!
//! The chunks that a session has written one after another lie together on each holder's disk. If each of
//! them were read from another holder, every hard disk would pass over the whole file.
//!
//! A run fixes only the order in which healthy holders are preferred. This module does no I/O.

use std::collections::VecDeque;

use quorumfs_proto::ChunkId;

use crate::interface::ChunkPart;

/// The length of a run. A hard disk reads it in about six times the time of the seek to it. Shorter runs
/// spread simultaneous readers better over the nodes' links, but 5 MiB cost a hard disk a fifth more time.
const RUN_BYTES: u64 = 8 << 20;
/// Maximum distance between the counters of neighbouring chunks. A writer skips counters
/// ([`crate::balance`]), and concurrent requests begin in any order.
const COUNTER_GAP_MAX: u64 = 48;
/// Maximum number of runs that can be continued.
const RUNS_MAX: usize = 32;

/// The recent runs of a client, the most recently continued one last.
#[derive(Debug, Default)]
pub(crate) struct Runs(VecDeque<Run>);

#[derive(Debug)]
struct Run {
    last: ChunkId,
    bytes: u64,
    /// The addresses of the nodes, best first.
    order: Vec<String>,
}

impl Runs {
    /// Records a read of `parts`. Returns the order of the nodes for its run, which is that of `ranked` for a
    /// new run. A read from the middle of a chunk begins no run, so random reads still go to the idlest node.
    pub(crate) fn order(&mut self, parts: &[ChunkPart], ranked: impl FnOnce() -> Vec<String>) -> &[String] {
        let (Some(first), Some(last)) = (parts.first(), parts.last()) else {
            return &[];
        };
        // A batch of small files is in the order of their names.
        let gap_max = match first.offset {
            0 => COUNTER_GAP_MAX * parts.len() as u64,
            _ => 0,
        };
        let gap = |run: &Run| run.last.counter.abs_diff(first.chunk.counter);
        let near = self.0.iter().enumerate();
        let near = near.filter(|(_, run)| run.last.session == first.chunk.session && gap(run) <= gap_max);
        let nearest = near.min_by_key(|(_, run)| gap(run)).map(|(at, _)| at);
        let continued = nearest.and_then(|at| self.0.remove(at));
        let mut run = match continued.filter(|run| run.bytes < RUN_BYTES) {
            Some(run) => run,
            None if first.offset > 0 => return &[],
            None => Run {
                last: last.chunk,
                bytes: 0,
                order: ranked(),
            },
        };
        run.last = last.chunk;
        run.bytes += parts.iter().map(|part| u64::from(part.length)).sum::<u64>();
        if self.0.len() == RUNS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(run);
        self.0.back().map_or(&[], |run| &run.order)
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::SessionId;

    use super::*;

    /// Returns the first node for a read, if the node `best` has the best rank.
    fn read(runs: &mut Runs, session: u64, counter: u64, offset: u32, best: &str) -> Option<String> {
        let chunk = ChunkId {
            session: SessionId(session),
            counter,
        };
        let part = ChunkPart {
            chunk,
            offset,
            length: (1 << 20) - offset,
        };
        runs.order(&[part], || vec![best.to_string()]).first().cloned()
    }

    #[test]
    fn readers_keep_their_holders() {
        let mut runs = Runs::default();
        for counter in 0..16 {
            let first_of_run = (counter / 8 * 8).to_string();
            let best = counter.to_string();
            assert_eq!(read(&mut runs, 1, counter, 0, &best), Some(first_of_run));
            let other = read(&mut runs, 2, counter, 0, "other");
            assert_eq!(other.as_deref(), Some("other"));
        }
    }

    #[test]
    fn random_reads_join_no_run() {
        let mut runs = Runs::default();
        read(&mut runs, 1, 5, 0, "a");
        assert_eq!(read(&mut runs, 1, 6, 4096, "b"), None);
        assert_eq!(read(&mut runs, 1, 5, 4096, "b").as_deref(), Some("a"));
    }
}
