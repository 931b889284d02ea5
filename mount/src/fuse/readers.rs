//! Waits until readers have copied the pages that the mount has just returned.
//!
//! A reply wakes the reading thread, but the thread copies the data only when it gets a CPU, which can take
//! milliseconds. FUSE has no event for this, so `/proc/TID` is polled. The thread does not block between
//! waking and copying, so it has finished if it has run since the reply or is blocked on something else.

use std::thread;
use std::time::Duration;

use quorumfs_fs::Reader;
use quorumfs_runtime::{Retry, processes};

const POLL_INTERVAL: Duration = Duration::from_micros(200);

/// Maximum time to wait for a reader to get a CPU.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// Time to wait for threads that `/proc` does not show.
const UNSEEN_PAUSE: Duration = Duration::from_millis(5);

/// The state of a thread in `/proc`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Seen {
    /// Running or waiting for a CPU. `ran_ns` is its CPU time so far, if the kernel tracks that.
    Runnable { ran_ns: Option<u64> },
    /// Blocked or gone.
    NotRunnable,
}

/// Waits until each of `readers` has run since its reply, for at most `WAIT_MAX`.
pub(super) fn wait_for_readers(readers: &[Reader]) {
    let retry = Retry::every(POLL_INTERVAL).within(WAIT_MAX);
    if readers.contains(&Reader(0)) {
        thread::sleep(UNSEEN_PAUSE);
    }
    let first_seen = readers.iter().map(|reader| (*reader, seen(*reader)));
    let mut waiting: Vec<_> = first_seen
        .filter(|(_, first)| *first != Seen::NotRunnable)
        .collect();
    while !waiting.is_empty() && retry.again_blocking() {
        waiting.retain(|(reader, first)| seen(*reader) == *first);
    }
}

fn seen(Reader(thread): Reader) -> Seen {
    // Reading these files takes no lock that a thread holds while it waits for this mount.
    let ran_ns = processes::cpu_ns(thread);
    match processes::status(thread) {
        Some(status) if status.state.starts_with('R') => Seen::Runnable { ran_ns },
        _ => Seen::NotRunnable,
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn idle_thread_is_not_awaited() {
        let (sender, receiver) = std::sync::mpsc::channel();
        let (end, ended) = std::sync::mpsc::channel::<()>();
        let sleeping = thread::spawn(move || {
            // SAFETY: gettid touches no memory.
            sender.send(unsafe { libc::gettid() }).unwrap();
            let _ = ended.recv();
        });
        let asleep = Reader(receiver.recv().unwrap() as u32);
        while seen(asleep) != Seen::NotRunnable {
            thread::yield_now();
        }
        // SAFETY: as above.
        let own = Reader(unsafe { libc::gettid() } as u32);
        assert_matches!(seen(own), Seen::Runnable { ran_ns: Some(_) });
        let begin = std::time::Instant::now();
        wait_for_readers(&[own, asleep, Reader(u32::MAX)]);
        assert!(
            begin.elapsed() < WAIT_MAX,
            "this thread has slept and run meanwhile"
        );
        drop(end);
        sleeping.join().unwrap();
    }
}
