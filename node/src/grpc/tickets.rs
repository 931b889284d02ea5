//! Tickets, with which the holder of a mount token proves to any node that the leader has shown it a range of
//! a chunk.
//!
//! Chunk IDs can be guessed, and a chunk can hold data of files in different directories. A ticket is
//! therefore a MAC over the token, the chunk and a range of bytes, and a response reveals nothing outside
//! that range, not even through its CRCs.
//!
//! A ticket covers the bytes of an extent and of the reply's extents that are adjacent in the chunk. A
//! response has a `place` only if the ticket covers the entire chunk.
//!
//! The MAC is the first 16 bytes of the HMAC-SHA-256 of the chunk's session, its counter, the offset and the
//! length, each as a big-endian 64-bit number. The key is the HMAC-SHA-256, under the cluster's signing key,
//! of `quorumfs ticket 1` and the token's ID. Every node can therefore verify a ticket until the token ends,
//! or a rotation after a theft replaces the signing key.

use quorumfs_metadata::{ClusterKey, TokenId, View};
use quorumfs_proto::chunk::block_crcs;
use quorumfs_proto::{ChunkId, Extent};
use quorumfs_wire::{GetChunkResponse, Ticket};
use ring::hmac;
use subtle::ConstantTimeEq as _;

/// Separates tickets from other uses of the key.
const PURPOSE: &[u8] = b"quorumfs ticket 1";

/// Issues and verifies the tickets of one token.
pub(super) struct TicketKey(hmac::Key);

impl TicketKey {
    /// Returns the token's current key. It exists from the creation of the first mount token on.
    pub(super) fn of(view: &View, token: TokenId) -> Option<TicketKey> {
        Some(TicketKey::new(&view.signing_key()?, token))
    }

    fn new(cluster_key: &ClusterKey, token: TokenId) -> TicketKey {
        let cluster_key = hmac::Key::new(hmac::HMAC_SHA256, &cluster_key.0);
        let derived = hmac::sign(&cluster_key, &[PURPOSE, &token.0.to_be_bytes()].concat());
        TicketKey(hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref()))
    }

    /// Returns a ticket for each of `extents`. Extents that are adjacent in their chunk get the same one, so
    /// that the client can read them with one request.
    pub(super) fn issue_for(&self, extents: &[Extent]) -> Vec<Ticket> {
        let end = |extent: &Extent| extent.chunk_offset + extent.length;
        let mut sorted = Vec::from_iter(extents.iter().enumerate());
        sorted.sort_unstable_by_key(|(_, extent)| (extent.chunk, extent.chunk_offset));
        let mut tickets = vec![Ticket::default(); extents.len()];
        for run in
            sorted.chunk_by(|(_, one), (_, next)| one.chunk == next.chunk && end(one) == next.chunk_offset)
        {
            let (first, last) = (run[0].1, run[run.len() - 1].1);
            let ticket = self.issue(first.chunk, first.chunk_offset, end(last) - first.chunk_offset);
            for (at, _) in run {
                tickets[*at] = ticket;
            }
        }
        tickets
    }

    fn issue(&self, chunk: ChunkId, offset: u32, length: u32) -> Ticket {
        let words = [chunk.session.0, chunk.counter, offset.into(), length.into()].map(u64::to_be_bytes);
        let mac = hmac::sign(&self.0, words.as_flattened());
        let (words, _) = mac.as_ref().as_chunks::<8>();
        Ticket {
            offset,
            length,
            mac_high: u64::from_be_bytes(words[0]),
            mac_low: u64::from_be_bytes(words[1]),
        }
    }

    /// Whether `ticket` is genuine and covers this range of `chunk`.
    pub(super) fn permits(&self, ticket: Ticket, chunk: ChunkId, offset: u32, length: u32) -> bool {
        let genuine = self.issue(chunk, ticket.offset, ticket.length);
        bool::from(genuine.mac_high.ct_eq(&ticket.mac_high) & genuine.mac_low.ct_eq(&ticket.mac_low))
            && offset >= ticket.offset
            && u64::from(offset) + u64::from(length) <= u64::from(ticket.offset) + u64::from(ticket.length)
    }
}

/// Zeroes the bytes of `response` that lie outside `ticket`, which it has because it consists of whole
/// blocks.
pub(super) fn mask(response: &mut GetChunkResponse, ticket: Ticket) {
    let length = response.payload.len();
    let position = |offset: u32| (offset.saturating_sub(response.offset) as usize).min(length);
    let shown = position(ticket.offset)..position(ticket.offset.saturating_add(ticket.length));
    if shown.len() < length {
        let mut payload = vec![0; length];
        payload[shown.clone()].copy_from_slice(&response.payload[shown]);
        response.block_crcs = block_crcs(&payload);
        response.payload = payload.into();
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::{ChunkRange, SessionId};

    use super::*;

    const CHUNK: ChunkId = ChunkId {
        session: SessionId(7),
        counter: 1,
    };

    fn key(cluster: u8, token: u64) -> TicketKey {
        TicketKey::new(&ClusterKey([cluster; 32]), TokenId(token))
    }

    #[test]
    fn only_adjacent_extents_of_one_chunk_share_a_ticket() {
        let extents = [(1, 10), (2, 31), (1, 21), (1, 0)].map(|(counter, chunk_offset)| Extent {
            file_offset: 0,
            length: 10,
            chunk: ChunkId { counter, ..CHUNK },
            chunk_offset,
        });
        let tickets = key(1, 1).issue_for(&extents);
        let ranges = Vec::from_iter(tickets.iter().map(|ticket| (ticket.offset, ticket.length)));
        assert_eq!(ranges, [(0, 20), (31, 10), (21, 10), (0, 20)]);
    }

    #[test]
    fn a_ticket_is_valid_for_one_cluster_token_chunk_and_range() {
        let own = key(1, 1);
        let ticket = own.issue(CHUNK, 10, 20);
        assert!(own.permits(ticket, CHUNK, 10, 20) && own.permits(ticket, CHUNK, 29, 1));
        for (offset, length) in [(9, 2), (10, 21), (30, 1), (11, u32::MAX)] {
            assert!(!own.permits(ticket, CHUNK, offset, length));
            assert!(!own.permits(
                Ticket {
                    offset,
                    length,
                    ..ticket
                },
                CHUNK,
                offset,
                length
            ));
        }
        for other in [key(2, 1), key(1, 2)] {
            assert!(!other.permits(ticket, CHUNK, 10, 20));
        }
        for other in [
            ChunkId { counter: 2, ..CHUNK },
            ChunkId {
                session: SessionId(8),
                ..CHUNK
            },
        ] {
            assert!(!own.permits(ticket, other, 10, 20));
        }
    }

    #[test]
    fn a_response_has_only_the_bytes_of_its_ticket() {
        for (offset, length, shown) in [
            (4100, 10, 4..14),
            (0, 9000, 0..4904),
            (5000, 99_000, 904..6000),
            (0, 99_000, 0..6000),
        ] {
            let payload = vec![1; 6000];
            let mut response = GetChunkResponse {
                offset: 4096,
                block_crcs: block_crcs(&payload),
                payload: payload.into(),
                ..GetChunkResponse::default()
            };
            mask(&mut response, key(1, 1).issue(CHUNK, offset, length));
            let expected = Vec::from_iter((0..6000).map(|at| u8::from(shown.contains(&at))));
            assert_eq!(ChunkRange::try_from(response).unwrap().payload(), &expected);
        }
    }
}
