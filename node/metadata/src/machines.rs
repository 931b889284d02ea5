//! The record of which machines have used each credential, and the fences of machines. There is none below
//! [`level::MACHINES`]. The order of fields and variants is part of the encoding.
//!
//! Invariants:
//! - A credential has at most [`USES_MAX`] uses, in the order of their first report. None is removed while
//!   the credential exists, so its holder can neither hide earlier ones nor displace those of others.
//! - A mount that names a fenced machine has no live session, and opens none.

use quorumfs_proto::{FsError, Machine, MachineId, MountOrigin, NodeId, SessionId, Timestamp, level};
use serde::{Deserialize, Serialize};

use crate::apply::writer::RowWriter;
use crate::fault::Failure;
use crate::store::overlay::KeyRange;
use crate::tables::{Key, KeyBytes, Rows as _, rows_of_meta};
use crate::tokens::TokenId;
use crate::view::View;

/// Maximum number of pairs of ID and host name that are recorded for one credential.
pub const USES_MAX: usize = if cfg!(test) { 3 } else { 128 };
const FENCES_MAX: usize = if cfg!(test) { 3 } else { 10_000 };

rows_of_meta! {
    /// The rows of tokens and certificates end with them.
    MachineUses(b"machine_uses", Held, Vec<Use>),
    MachineFences(b"machine_fence", MachineId, Fence),
}

/// A credential that machines can hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Held {
    /// No credential, because the cluster requires none.
    Nothing,
    /// An API token, a mount token or the token of a backup job.
    Token(TokenId),
    /// The private key of a certificate or of the CA, by the beginning of its fingerprint.
    Key(u64),
    /// The data directory of a node.
    Node(NodeId),
    /// The `admin-token` of the node in this slot, by the beginning of its digest.
    AdminToken(u16, u64),
}

impl Held {
    /// Returns the private key with this fingerprint.
    pub fn key(fingerprint: &[u8; 32]) -> Held {
        Held::Key(beginning_of(fingerprint))
    }

    /// Returns the `admin-token` with this digest.
    pub fn admin_token(slot: u16, digest: &[u8; 32]) -> Held {
        Held::AdminToken(slot, beginning_of(digest))
    }
}

fn beginning_of(digest: &[u8; 32]) -> u64 {
    digest.first_chunk().copied().map_or(0, u64::from_be_bytes)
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

/// The use of a credential by a machine under one host name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Use {
    /// What the machine has reported.
    pub machine: Machine,
    /// When it was first recorded.
    pub first: Timestamp,
    /// When it was last recorded.
    pub last: Timestamp,
}

/// The fence of a machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// A host name by which the fence can be ended when the machine has no credential left.
    pub host: String,
    /// When it began.
    pub since: Timestamp,
}

impl View {
    /// Returns the uses of all credentials.
    pub fn machine_uses(&self) -> Result<Vec<(Held, Vec<Use>)>, Failure> {
        Ok(self.collect::<MachineUses>(KeyRange::prefix(MachineUses::PREFIX), usize::MAX)?)
    }

    /// Returns the uses of one credential.
    pub fn uses_of(&self, held: Held) -> Result<Vec<Use>, Failure> {
        Ok(self.get::<MachineUses>(&held)?.unwrap_or_default())
    }

    /// Returns the fenced machines.
    pub fn machine_fences(&self) -> Result<Vec<(MachineId, Fence)>, Failure> {
        Ok(self.collect::<MachineFences>(KeyRange::prefix(MachineFences::PREFIX), usize::MAX)?)
    }

    /// Whether this machine is fenced.
    pub fn is_machine_fenced(&self, machine: MachineId) -> Result<bool, Failure> {
        Ok(self.contains::<MachineFences>(&machine)?)
    }

    /// Returns the live sessions of the mounts that name this machine.
    pub fn sessions_on(&self, machine: MachineId) -> Result<Vec<SessionId>, Failure> {
        let mut sessions = Vec::new();
        for session in self.living_sessions() {
            let origin = self
                .session(session)?
                .and_then(|record| MountOrigin::of_description(&record.description));
            sessions.extend(origin.filter(|origin| origin.machine == machine).map(|_| session));
        }
        Ok(sessions)
    }
}

impl RowWriter {
    /// Applies [`crate::LogBody::NoteMachine`].
    pub(crate) fn note_machine(&mut self, held: Held, machine: &Machine) -> Result<(), Failure> {
        self.require_level(level::MACHINES)?;
        if let Held::Token(id) = held
            && !self.is_credential(id)?
        {
            return Ok(());
        }
        let mut uses = self.uses_of(held)?;
        if let Some(known) = uses.iter_mut().find(|known| known.machine == *machine) {
            known.last = self.now;
        } else if uses.len() < USES_MAX {
            uses.push(Use {
                machine: machine.clone(),
                first: self.now,
                last: self.now,
            });
        }
        self.put::<MachineUses>(&held, &uses);
        Ok(())
    }

    /// Applies [`crate::LogBody::FenceMachine`].
    pub(crate) fn fence_machine(&mut self, machine: &Machine, is_fenced: bool) -> Result<(), Failure> {
        self.require_level(level::MACHINES)?;
        if !is_fenced {
            self.remove_existing::<MachineFences>(&machine.id)?;
        } else if !self.contains::<MachineFences>(&machine.id)? {
            if self.machine_fences()?.len() >= FENCES_MAX {
                return Err(FsError::NoSpace.into());
            }
            let fence = Fence {
                host: machine.host.clone(),
                since: self.now,
            };
            self.put::<MachineFences>(&machine.id, &fence);
            self.fence_starts_on(machine.id)?;
        }
        Ok(())
    }
}
