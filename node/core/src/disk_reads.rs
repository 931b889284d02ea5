//! Reads that clients and other nodes wait for, on few threads.
//!
//! The allocator keeps up to 7 MiB for each thread that has ever held content. tokio starts a thread for each piece of blocking work
//! that finds none idle: without a bound, a burst of reads makes dozens of them.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Most threads that read at once. A solid-state disk answers tens of thousands of reads in a second this way.
const THREADS_MAX: usize = 8;

/// Reads for which nobody has a result, because they panicked or the runtime ended.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("a read from the disk did not end")]
pub struct Unfinished;

/// The threads of a node that read from the disk for others.
#[derive(Clone, Default)]
pub struct DiskReads(Arc<Mutex<Queue>>);

#[derive(Default)]
struct Queue {
    /// In the order in which they came.
    reads: VecDeque<Box<dyn FnOnce() + Send>>,
    threads: usize,
}

impl DiskReads {
    /// Runs `read`, which may wait for the disk and for nothing else, on a thread for that. It may be left out if nobody waits for
    /// it any more.
    ///
    /// # Errors
    /// [`Unfinished`].
    pub async fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Unfinished> {
        let (sender, receiver) = oneshot::channel();
        let read = move || {
            if !sender.is_closed() {
                drop(sender.send(read()));
            }
        };
        if self.0.lock().add(Box::new(read)) {
            let queue = self.0.clone();
            drop(quorumfs_runtime::blocking(move || work(&queue)));
        }
        receiver.await.map_err(|_| Unfinished)
    }
}

impl Queue {
    /// Adds a read, and returns whether it needs another thread.
    fn add(&mut self, read: Box<dyn FnOnce() + Send>) -> bool {
        self.reads.push_back(read);
        let more = self.threads < THREADS_MAX;
        self.threads += usize::from(more);
        more
    }

    /// Returns the next read; without one the thread that asks has ended.
    fn next(&mut self) -> Option<Box<dyn FnOnce() + Send>> {
        let next = self.reads.pop_front();
        self.threads -= usize::from(next.is_none());
        next
    }
}

fn work(queue: &Mutex<Queue>) {
    loop {
        let next = queue.lock().next();
        let Some(read) = next else { return };
        // The panic has been logged, and who waits for the read is told by the end of its channel.
        drop(catch_unwind(AssertUnwindSafe(read)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    fn runtime(started: &Arc<AtomicUsize>) -> tokio::runtime::Runtime {
        let started = started.clone();
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        runtime.worker_threads(1).on_thread_start(move || {
            started.fetch_add(1, Ordering::Relaxed);
        });
        runtime.build().unwrap()
    }

    #[test]
    fn a_burst_of_reads_starts_few_threads() {
        const READS: usize = 400;
        let started = Arc::default();
        let disk = Arc::new(Mutex::new(()));
        let reads = DiskReads::default();
        // The disk answers only when all reads wait for it.
        let slow = disk.lock();
        let burst = (0..READS).map(|nth| {
            let disk = disk.clone();
            reads.run(move || {
                drop(disk.lock());
                nth
            })
        });
        let burst = futures::future::join_all(burst);
        let answer = async { drop(slow) };
        let (read, ()) = runtime(&started).block_on(futures::future::join(burst, answer));
        let read: Vec<usize> = read.into_iter().map(Result::unwrap).collect();
        assert_eq!(read, (0..READS).collect::<Vec<_>>());
        let started = started.load(Ordering::Relaxed);
        assert!(started <= 1 + THREADS_MAX, "{started} threads");
    }

    #[test]
    fn reads_go_on_after_one_that_panics() {
        let reads = DiskReads::default();
        runtime(&Arc::default()).block_on(async {
            for _ in 0..2 * THREADS_MAX {
                let failed = reads.run(|| panic!("a read that fails")).await;
                let failed: Result<(), Unfinished> = failed;
                assert!(failed.is_err());
            }
            assert_eq!(reads.run(|| 7).await.unwrap(), 7);
        });
    }
}
