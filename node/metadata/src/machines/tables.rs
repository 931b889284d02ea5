//! The rows of the record of machines.

use quorumfs_proto::{MachineId, NodeId};

use super::{CredentialId, Fence, Use};
use crate::tables::{Key, KeyBytes, rows_of_meta};
use crate::tokens::TokenId;

rows_of_meta! {
    /// The rows of tokens and certificates end with them.
    MachineUses(b"machine_uses", CredentialId, Vec<Use>),
    MachineFences(b"machine_fence", MachineId, Fence),
}

impl Key for CredentialId {
    fn write(&self, out: &mut KeyBytes) {
        let fields: (u16, (u16, u64)) = match *self {
            CredentialId::Nothing => (0, (0, 0)),
            CredentialId::Token(id) => (1, (0, id.0)),
            CredentialId::Key(key) => (2, (0, key)),
            CredentialId::Node(node) => (3, (node.slot, node.incarnation)),
            CredentialId::AdminToken(slot, digest) => (4, (slot, digest)),
        };
        fields.write(out);
    }

    fn read(rest: &mut &[u8]) -> Option<CredentialId> {
        Some(match <(u16, (u16, u64))>::read(rest)? {
            (0, _) => CredentialId::Nothing,
            (1, (_, id)) => CredentialId::Token(TokenId(id)),
            (2, (_, key)) => CredentialId::Key(key),
            (3, (slot, incarnation)) => CredentialId::Node(NodeId { slot, incarnation }),
            (4, (slot, digest)) => CredentialId::AdminToken(slot, digest),
            _ => return None,
        })
    }
}
