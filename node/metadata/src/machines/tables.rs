//! The rows of the record of machines.

use quorumfs_proto::{MachineId, NodeId};

use super::{Fence, Held, Use};
use crate::tables::{Key, KeyBytes, rows_of_meta};
use crate::tokens::TokenId;

rows_of_meta! {
    /// The rows of tokens and certificates end with them.
    MachineUses(b"machine_uses", Held, Vec<Use>),
    MachineFences(b"machine_fence", MachineId, Fence),
}

impl Key for Held {
    fn write(&self, out: &mut KeyBytes) {
        let fields: (u16, (u16, u64)) = match *self {
            Held::Nothing => (0, (0, 0)),
            Held::Token(id) => (1, (0, id.0)),
            Held::Key(key) => (2, (0, key)),
            Held::Node(node) => (3, (node.slot, node.incarnation)),
            Held::AdminToken(slot, digest) => (4, (slot, digest)),
        };
        fields.write(out);
    }

    fn read(rest: &mut &[u8]) -> Option<Held> {
        Some(match <(u16, (u16, u64))>::read(rest)? {
            (0, _) => Held::Nothing,
            (1, (_, id)) => Held::Token(TokenId(id)),
            (2, (_, key)) => Held::Key(key),
            (3, (slot, incarnation)) => Held::Node(NodeId { slot, incarnation }),
            (4, (slot, digest)) => Held::AdminToken(slot, digest),
            _ => return None,
        })
    }
}
