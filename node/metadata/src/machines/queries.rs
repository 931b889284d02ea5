//! Looks up the uses of credentials, and the fences and sessions of machines.

use quorumfs_proto::{MachineId, SessionId};

use super::tables::{MachineFences, MachineUses};
use super::{CredentialId, Fence, Use};
use crate::fault::Failure;
use crate::store::overlay::KeyRange;
use crate::tables::Rows as _;
use crate::view::View;

impl View {
    /// Returns the uses of all credentials.
    pub fn machine_uses(&self) -> Result<Vec<(CredentialId, Vec<Use>)>, Failure> {
        Ok(self.collect::<MachineUses>(KeyRange::prefix(MachineUses::PREFIX), usize::MAX)?)
    }

    /// Returns the uses of one credential.
    pub fn uses_of(&self, held: CredentialId) -> Result<Vec<Use>, Failure> {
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
            let origin = self.session(session)?.and_then(|record| record.client.origin);
            sessions.extend(origin.filter(|origin| origin.machine == machine).map(|_| session));
        }
        Ok(sessions)
    }
}
