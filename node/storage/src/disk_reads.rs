//! Runs disk reads for clients and peers on a bounded number of threads.
//!
//! The allocator keeps up to 7 MiB for each thread that has handled file data. Tokio starts a new blocking
//! thread whenever none is idle, so without a limit a burst of reads would create dozens.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Maximum number of reader threads, enough for tens of thousands of reads per second on an SSD.
const THREADS_MAX: usize = 8;

/// The read panicked, or the runtime shut down before it finished.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("a disk read was aborted")]
pub struct Unfinished;

/// A bounded pool of reader threads.
#[derive(Clone, Default)]
pub struct DiskReads(Arc<Mutex<Queue>>);

#[derive(Default)]
struct Queue {
    /// Pending reads, in FIFO order.
    reads: VecDeque<Box<dyn FnOnce() + Send>>,
    threads: usize,
}

impl DiskReads {
    /// Runs `read` on a reader thread. It must not block on anything but the disk, and may be skipped if the
    /// caller stops waiting.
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

    /// Returns the next read. If there is none, the calling thread is deregistered and must exit.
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
        // The panic has already been logged, and the caller sees its channel close.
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
        // The disk responds only once all reads are waiting for it.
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
