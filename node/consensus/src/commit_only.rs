//! Merges append requests that carry only the commit index.
//!
//! openraft sends such a request after every commit, so a single call would cost each follower two requests
//! and two responses. The second request is not urgent: followers serve no metadata reads, and a new leader
//! determines the commit index itself. It is therefore delayed briefly, and dropped if a later request
//! supersedes it. openraft treats a response as acknowledging all earlier requests.
//!
//! Applying entries in batches is also cheaper for a follower. So for up to [`BATCH_TIME`], requests with
//! entries overtake a delayed request and carry the previous commit index.

use std::time::Duration;

use futures::{Stream, StreamExt as _};
use openraft::raft::AppendEntriesRequest;
use tokio::time::Instant;

use super::types::TypeConfig;

/// Maximum delay of a request without entries. It is below the heartbeat interval, and far above the time
/// between two commits of one busy client, also on slow disks. Barriers use their own requests, and nothing
/// else on the leader waits for a follower to apply.
const WAIT: Duration = Duration::from_millis(25);
/// Time for which commits are batched. It is less than [`WAIT`], so that a request with entries usually
/// delivers them before the timer fires.
const BATCH_TIME: Duration = Duration::from_millis(20);

/// Forwards `requests`, dropping each request without entries that a later request supersedes. No request is
/// delayed by more than [`WAIT`], and none is lost when `requests` ends.
pub fn merged<S>(requests: S) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
{
    let requests = requests.fuse();
    async_stream::stream! {
        let mut requests = requests;
        // The newest request without entries, and its deadline, which it inherits from the first request that
        // it replaced.
        let mut held: Option<(AppendEntriesRequest<TypeConfig>, Instant)> = None;
        // One timer serves many requests, because setting a timer interrupts the wait for messages. If it
        // fires early, it is reset.
        let mut timer = Box::pin(tokio::time::sleep(Duration::ZERO));
        let mut told = None;
        loop {
            let next = match &held {
                None => Some(requests.next().await),
                Some(_) => tokio::select! {
                    biased;
                    next = requests.next() => Some(next),
                    () = &mut timer => None,
                },
            };
            let Some(next) = next else {
                match held.take() {
                    Some((request, due)) if due <= Instant::now() => {
                        told = request.leader_commit;
                        yield request;
                    }
                    Some((request, due)) => {
                        timer.as_mut().reset(due);
                        held = Some((request, due));
                    }
                    None => {}
                }
                continue;
            };
            match next {
                None => {
                    if let Some((request, _)) = held.take() {
                        yield request;
                    }
                    return;
                }
                Some(request) if request.entries.is_empty() => {
                    let due = held.take().map_or_else(|| Instant::now() + WAIT, |(_, due)| due);
                    held = Some((request, due));
                }
                Some(mut request) => {
                    let waits_on = held.as_ref().is_some_and(|(waiting, due)| {
                        waiting.leader_commit == request.leader_commit && Instant::now() + (WAIT - BATCH_TIME) < *due
                    });
                    if waits_on {
                        request.leader_commit = told;
                    } else {
                        held = None;
                        told = request.leader_commit;
                    }
                    yield request;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Entry, LogId, Vote, VoterId};
    use openraft::EntryPayload;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    fn request(entries: usize) -> AppendEntriesRequest<TypeConfig> {
        let entry = Entry {
            log_id: LogId::new_term_index(1, 1),
            payload: EntryPayload::Blank,
        };
        AppendEntriesRequest {
            vote: Vote::new_committed(1, VoterId::from(1)),
            prev_log_id: None,
            entries: vec![entry; entries],
            leader_commit: None,
        }
    }

    #[tokio::test]
    async fn empty_append_waits_for_next_entries() {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut sent = Box::pin(merged(UnboundedReceiverStream::new(receiver)));
        for entries in [0, 1, 0, 0] {
            sender.send(request(entries)).unwrap();
        }
        let start = Instant::now();
        assert_eq!(sent.next().await.unwrap().entries.len(), 1);
        assert_eq!(sent.next().await.unwrap().entries.len(), 0);
        assert!(start.elapsed() >= WAIT, "it waited for company");

        sender.send(request(2)).unwrap();
        sender.send(request(0)).unwrap();
        drop(sender);
        assert_eq!(sent.next().await.unwrap().entries.len(), 2);
        assert_eq!(sent.next().await.unwrap().entries.len(), 0);
        assert!(sent.next().await.is_none());
    }

    #[tokio::test]
    async fn commit_notifications_are_batched() {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut sent = Box::pin(merged(UnboundedReceiverStream::new(receiver)));
        let committed = |index| Some(LogId::new_term_index(1, index));
        // One client: its command is committed before the next one comes.
        let command = |index| {
            for entries in [0, 1] {
                let request = AppendEntriesRequest {
                    leader_commit: committed(index),
                    ..request(entries)
                };
                sender.send(request).unwrap();
            }
        };
        let mut told = None;
        let mut gathered = 0;
        for index in 1..200 {
            command(index);
            let next = sent.next().await.unwrap();
            assert_eq!(next.entries.len(), 1, "no message more than there are commands");
            if next.leader_commit == committed(index) {
                told = next.leader_commit;
            } else {
                assert_eq!(next.leader_commit, told);
                gathered += 1;
            }
        }
        assert!(
            gathered > 20,
            "{gathered} commands did not bring the commit before them"
        );
        // Continue until a commit notification is delayed, so that its timer is tested.
        let mut index = 200;
        command(index);
        while sent.next().await.unwrap().leader_commit == committed(index) {
            index += 1;
            command(index);
        }
        tokio::time::sleep(WAIT).await;
        index += 1;
        command(index);
        assert_eq!(sent.next().await.unwrap().leader_commit, committed(index));
        index += 1;
        command(index);
        let mut last = sent.next().await.unwrap();
        if last.leader_commit != committed(index) {
            // No later command can carry the commit index, so it is sent on its own.
            last = sent.next().await.unwrap();
            assert!(last.entries.is_empty());
        }
        assert_eq!(last.leader_commit, committed(index));
    }
}
