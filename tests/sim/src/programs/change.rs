//! The record of a call that changes something, from which checkers derive when it may have taken effect.
//!
//! A change is *in doubt* unless it has returned successfully with a binding receipt. It may then take effect
//! at any later time or never, and its own mount may see a state that the cluster never has. Faults put
//! changes in doubt after they have returned, so checkers keep the records and not their conclusions.

use std::time::Duration;

use quorumfs_machines::elapsed;
use quorumfs_proto::FsError;

use crate::files::{Mount, Outcome};
use crate::risk::Receipt;

#[derive(Clone, Copy, Debug)]
pub struct Change {
    pub mount: u32,
    pub began: Duration,
    pub returned: Option<(Duration, Receipt)>,
}

impl Change {
    pub fn begin(mount: &Mount) -> Change {
        Change {
            mount: mount.number,
            began: elapsed(),
            returned: None,
        }
    }

    pub fn succeed(&mut self, mount: &Mount) {
        self.returned = Some((elapsed(), mount.risk.receipt()));
    }

    /// Returns the time by which it has taken effect, unless it is in doubt.
    pub fn done(&self) -> Option<Duration> {
        self.returned
            .filter(|(_, receipt)| receipt.is_binding())
            .map(|(time, _)| time)
    }

    pub fn precedes(&self, time: Duration) -> bool {
        self.done().is_some_and(|done| done < time)
    }

    /// Whether `look` may have seen this change although no other mount ever will.
    pub fn may_mislead(&self, look: &Look) -> bool {
        self.mount == look.mount && self.began <= look.returned && self.done().is_none()
    }
}

/// A successful call that has changed nothing.
#[derive(Clone, Copy, Debug)]
pub struct Look {
    pub mount: u32,
    pub began: Duration,
    pub returned: Duration,
}

impl Look {
    /// Makes `call`, and returns its record and its result.
    pub async fn take<T>(mount: &Mount, call: impl Future<Output = Outcome<T>>) -> Outcome<(Look, T)> {
        let began = elapsed();
        let found = call.await?;
        let look = Look {
            mount: mount.number,
            began,
            returned: elapsed(),
        };
        Ok((look, found))
    }
}

/// Excuses the failure of a removal or truncation that waited while another program's entry was rejected.
/// That happens in both durability modes.
pub fn excuse_rejection(mount: &Mount, outcome: Outcome) -> Outcome {
    match outcome {
        Err(FsError::Io) if mount.risk.may_be_evicted() => Ok(()),
        outcome => outcome,
    }
}
