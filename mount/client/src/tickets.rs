//! The tickets with which a client that has a mount token reads chunks. They arrive with the extents of a
//! file.
//!
//! Invariants: memory is bounded, and a ticket is kept until at least [`GENERATION_TICKETS`] others have
//! arrived or a node refuses one. A missing ticket costs only time, because the read then fails as stale, and
//! the reader queries the extents again.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorumfs_proto::{ChunkId, Extent};
use quorumfs_wire::Ticket;

use crate::interface::ChunkPart;

/// The size of each of the two generations. Together they have as many tickets as a mount caches extents, in
/// about 20 MiB.
const GENERATION_TICKETS: usize = 128 << 10;

/// Tickets by chunk and offset. No ticket lies within another, so of those that start before a range, the
/// last reaches furthest.
#[derive(Default)]
struct Generation(BTreeMap<(ChunkId, u32), Ticket>);

impl Generation {
    fn find(&self, chunk: ChunkId, offset: u32, length: u32) -> Option<Ticket> {
        let (_, ticket) = self.0.range((chunk, 0)..=(chunk, offset)).next_back()?;
        covers(ticket, offset, length).then_some(*ticket)
    }

    fn add(&mut self, chunk: ChunkId, ticket: Ticket) {
        if self.find(chunk, ticket.offset, ticket.length).is_some() {
            return;
        }
        while let Some((&key, next)) = self.0.range((chunk, ticket.offset)..=(chunk, u32::MAX)).next()
            && covers(&ticket, next.offset, next.length)
        {
            self.0.remove(&key);
        }
        self.0.insert((chunk, ticket.offset), ticket);
    }
}

/// The newer and the older generation of tickets.
#[derive(Default)]
pub(crate) struct Tickets(Mutex<[Generation; 2]>);

impl Tickets {
    /// Keeps the tickets of a reply, which has one for each of its extents.
    pub(crate) fn keep(&self, extents: &[Extent], tickets: &[Ticket]) {
        let [newer, older] = &mut *self.0.lock();
        if newer.0.len() >= GENERATION_TICKETS {
            *older = std::mem::take(newer);
        }
        for (extent, ticket) in extents.iter().zip(tickets) {
            newer.add(extent.chunk, *ticket);
        }
    }

    /// Records that a node has refused `ticket` for `part`. The signing key has then been replaced, which
    /// ends all tickets, and they would hide their successors. Other reads with old tickets come later, and
    /// must not drop the new ones.
    pub(crate) fn refused(&self, part: ChunkPart, ticket: Ticket) {
        if self.find(part) == Some(ticket) {
            *self.0.lock() = Default::default();
        }
    }

    /// Returns a ticket for all of `part`.
    pub(crate) fn find(&self, part: ChunkPart) -> Option<Ticket> {
        let generations = self.0.lock();
        generations
            .iter()
            .find_map(|generation| generation.find(part.chunk, part.offset, part.length))
    }
}

/// Whether `ticket` covers `length` bytes at `offset`.
pub(crate) fn covers(ticket: &Ticket, offset: u32, length: u32) -> bool {
    ticket.offset <= offset && offset.saturating_add(length) <= ticket.offset.saturating_add(ticket.length)
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::SessionId;

    use super::*;

    #[test]
    fn a_narrow_ticket_never_hides_a_wider_one() {
        let [chunk, other] = [1, 2].map(|counter| ChunkId {
            session: SessionId(7),
            counter,
        });
        let mut tickets = Generation::default();
        for (offset, length) in [(20, 5), (10, 5), (40, 30), (10, 40), (30, 5)] {
            tickets.add(
                chunk,
                Ticket {
                    offset,
                    length,
                    ..Ticket::default()
                },
            );
        }
        let found = |chunk, offset, length| tickets.find(chunk, offset, length).map(|ticket| ticket.offset);
        assert_eq!(found(chunk, 22, 28), Some(10));
        assert_eq!(found(chunk, 31, 10), Some(10));
        assert_eq!(found(chunk, 45, 25), Some(40));
        assert_eq!(
            [found(chunk, 9, 2), found(chunk, 39, 12), found(other, 45, 1)],
            [None; 3]
        );
    }
}
