//! Decides which upload may store its next chunk, so that bodies are read only as fast as the cluster stores
//! them.
//!
//! Clients time out if they cannot send for a while, and also if the response does not soon follow their last
//! byte, although megabytes may then still be in socket buffers. Serving uploads in order would cause the
//! first timeout, and equal shares the second. Turns therefore alternate between the upload that has waited
//! longest and the one that is closest to its end.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use quorumfs_flow::{BULK_BYTES_MIN, Window, WindowPermit};
use tokio::sync::oneshot;

/// The bytes in flight on the slowest link. They keep all hops of a replication chain busy, and drain in 5 s
/// at 10 Mbit/s.
const WINDOW_BYTES_MIN: usize = 6 << 20;

/// The turns of all uploads of a node.
pub(super) struct UploadTurns {
    window: Window,
    queue: Mutex<Queue>,
}

#[derive(Default)]
struct Queue {
    /// The remaining bytes of each waiting upload, in the order of arrival.
    waiting: VecDeque<(u64, oneshot::Sender<WindowPermit>)>,
    favours_shortest: bool,
}

impl UploadTurns {
    pub(super) fn new(bytes_max: usize) -> Arc<UploadTurns> {
        Arc::new(UploadTurns {
            window: Window::new(WINDOW_BYTES_MIN, bytes_max),
            queue: Mutex::default(),
        })
    }

    /// Waits for the turn of an upload with `remaining_bytes` to store `chunk_bytes`. The caller completes
    /// the permit when its chunk is stored. Returns `None` if the runtime is shutting down.
    pub(super) async fn next(
        self: Arc<Self>,
        chunk_bytes: usize,
        remaining_bytes: u64,
    ) -> Option<WindowPermit> {
        let (sender, receiver) = oneshot::channel();
        self.queue.lock().waiting.push_back((remaining_bytes, sender));
        // Each waiting upload requests one permit, but the recipient is chosen only when the permit is
        // available. It may thus get a permit of another size, but their sum is right.
        quorumfs_runtime::spawn(async move {
            let permit = self.window.admit(chunk_bytes.max(BULK_BYTES_MIN)).await;
            if let Some(chosen) = self.queue.lock().choose() {
                let _ = chosen.send(permit);
            }
        });
        receiver.await.ok()
    }
}

impl Queue {
    fn choose(&mut self) -> Option<oneshot::Sender<WindowPermit>> {
        self.favours_shortest = !self.favours_shortest;
        let index = if self.favours_shortest {
            (0..self.waiting.len()).min_by_key(|index| self.waiting[*index].0)?
        } else {
            0
        };
        self.waiting.remove(index).map(|(_, sender)| sender)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turns_alternate_between_the_shortest_upload_and_the_longest_wait() {
        let mut queue = Queue::default();
        for remaining_bytes in [9, 8, 7, 1, 2] {
            queue.waiting.push_back((remaining_bytes, oneshot::channel().0));
        }
        for left in [&[9, 8, 7, 2][..], &[8, 7, 2], &[8, 7], &[7], &[]] {
            assert!(queue.choose().is_some());
            assert_eq!(
                Vec::from_iter(queue.waiting.iter().map(|(bytes, _)| *bytes)),
                left
            );
        }
    }
}
