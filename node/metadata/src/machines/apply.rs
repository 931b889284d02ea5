//! Records the uses of credentials, and begins and ends the fences of machines.

use quorumfs_proto::{FsError, Machine, level};

use super::tables::{MachineFences, MachineUses};
use super::{CredentialId, Fence, USES_MAX, Use};
use crate::apply::writer::RowWriter;
use crate::fault::Failure;

const FENCES_MAX: usize = if cfg!(test) { 3 } else { 10_000 };

impl RowWriter {
    /// Applies [`crate::LogBody::NoteMachine`].
    pub(crate) fn note_machine(&mut self, held: CredentialId, machine: &Machine) -> Result<(), Failure> {
        self.require_level(level::MACHINES)?;
        if let CredentialId::Token(id) = held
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
