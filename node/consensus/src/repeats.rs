//! Abbreviates the messages of an append stream that repeat the previous one.
//!
//! While nothing is committed, all heartbeats to a peer are equal, and so are their acknowledgements. They
//! are most of the traffic of an idle cluster. An empty payload, which is not a valid encoding of anything,
//! stands for the previous payload in the same direction.
//!
//! A server abbreviates only after its client has done so, because the replication stream does not expand
//! abbreviations.

use bytes::Bytes;
use quorumfs_wire::RaftMessage;

/// The maximum size of a payload that is remembered, so that an idle stream does not keep a batch of entries
/// in memory.
const PAYLOAD_BYTES_MAX: usize = 512;

/// The previous payload in one direction of a stream.
#[derive(Debug, Default)]
pub struct Previous(Bytes);

impl Previous {
    /// Returns what to send for `message`.
    pub fn abbreviate(&mut self, message: RaftMessage) -> RaftMessage {
        if message.payload == self.0 {
            return RaftMessage::default();
        }
        self.remember(&message);
        message
    }

    /// Returns the message that `received` stands for. Without a previous one it stays empty, and cannot be
    /// decoded.
    pub fn expand(&mut self, received: RaftMessage) -> RaftMessage {
        if received.payload.is_empty() {
            return RaftMessage {
                payload: self.0.clone(),
            };
        }
        self.remember(&received);
        received
    }

    fn remember(&mut self, message: &RaftMessage) {
        // A copy, because a received payload shares the much larger buffer of its stream.
        self.0 = if message.payload.len() <= PAYLOAD_BYTES_MAX {
            Bytes::copy_from_slice(&message.payload)
        } else {
            Bytes::new()
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_direct_repeats_are_abbreviated() {
        let mut sender = Previous::default();
        let mut receiver = Previous::default();
        let sent_bytes = [1, 1, 1, 2, 1, 600, 600, 1, 1].map(|length| {
            let message = RaftMessage {
                payload: vec![7; length].into(),
            };
            let sent = sender.abbreviate(message.clone());
            assert_eq!(receiver.expand(sent.clone()), message);
            sent.payload.len()
        });
        assert_eq!(sent_bytes, [1, 0, 0, 2, 1, 600, 600, 1, 0]);
    }
}
