//! What a client says about who has made the operations of a command.
//!
//! Invariants:
//! - Claims never make a command fail. Those that are malformed count as absent.
//! - What is accepted from them adds at most [`CLAIMS_BYTES_MAX`] to a log entry.

use serde::{Deserialize, Serialize};

use super::actor::{Actor, Principal};
use crate::codec;

/// Maximum size of encoded claims. It fits an actor, or another user ID for each operation of a command.
const CLAIMS_BYTES_MAX: usize = 4 << 10;
/// Maximum length of a host's or a certificate's name in an actor.
const NAME_BYTES_MAX: usize = 255;

/// The claims that come with a command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// The client for which a node has made all the operations. Only nodes are believed.
    pub actor: Option<Actor>,
    /// See [`super::Attribution::uids`].
    pub uids: Vec<(u16, Option<u32>)>,
}

impl Claims {
    /// Returns the claims that a client has sent as `bytes`, with a command of this many `operations`.
    pub fn received(bytes: &[u8], operations: usize) -> Claims {
        if bytes.is_empty() || bytes.len() > CLAIMS_BYTES_MAX {
            return Claims::default();
        }
        let Claims { actor, mut uids } = codec::decode(bytes).unwrap_or_default();
        if !uids.is_sorted_by(|earlier, later| earlier.0 < later.0) {
            uids.clear();
        }
        uids.retain(|(from, _)| usize::from(*from) < operations);
        Claims {
            actor: actor.map(Actor::bounded),
            uids,
        }
    }
}

impl Principal {
    /// Returns the holder of the certificate with this `name`, whose length its CA has chosen.
    pub fn certificate(mut name: String) -> Principal {
        shorten(&mut name);
        Principal::Certificate(name)
    }
}

impl Actor {
    /// Shortens its texts, whose lengths a client has chosen.
    fn bounded(mut self) -> Actor {
        if let Principal::Certificate(name) = &mut self.principal {
            shorten(name);
        }
        if let Some(host) = &mut self.origin.host {
            shorten(host);
        }
        self
    }
}

fn shorten(name: &mut String) {
    name.truncate(name.floor_char_boundary(NAME_BYTES_MAX));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::{Door, Origin};
    use crate::limits::COMMAND_OPERATIONS_MAX;

    fn received_uids(uids: &[(u16, Option<u32>)], operations: usize) -> Vec<(u16, Option<u32>)> {
        let claims = Claims {
            actor: None,
            uids: uids.to_vec(),
        };
        Claims::received(&codec::encode(&claims), operations).uids
    }

    #[test]
    fn each_operation_can_have_its_own_uid() {
        let positions = 0..COMMAND_OPERATIONS_MAX as u16;
        let uids = Vec::from_iter(positions.map(|at| (at, Some(u32::MAX - u32::from(at)))));
        assert_eq!(received_uids(&uids, COMMAND_OPERATIONS_MAX), uids);
    }

    #[test]
    fn malformed_claims_count_as_absent() {
        assert_eq!(received_uids(&[(1, Some(7)), (0, Some(8))], 2), []);
        assert_eq!(received_uids(&[(0, Some(7)), (0, Some(8))], 2), []);
        assert_eq!(received_uids(&[(0, Some(7)), (2, Some(8))], 2), [(0, Some(7))]);
        let too_many = Vec::from_iter((0..2000).map(|at| (at, Some(7))));
        assert_eq!(received_uids(&too_many, 2000), []);
        assert_eq!(Claims::received(b"\x01\xff", 1), Claims::default());
    }

    #[test]
    fn long_names_are_cut_between_characters() {
        let actor = |name: String| Actor {
            principal: Principal::Certificate(name.clone()),
            door: Door::Rest,
            origin: Origin {
                host: Some(name),
                ..Origin::default()
            },
        };
        let claims = Claims {
            actor: Some(actor("ä".repeat(200))),
            uids: Vec::new(),
        };
        let received = Claims::received(&codec::encode(&claims), 1);
        assert_eq!(received.actor, Some(actor("ä".repeat(127))));
    }
}
