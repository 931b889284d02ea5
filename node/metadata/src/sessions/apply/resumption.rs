//! Lets a new session of a mount continue the work of its earlier ones.
//!
//! Invariant: a session has at most one line of successors. Of two copies of a mount, as after its machine or
//! its saved queue was cloned, only the first to go on can therefore commit the changes that both have.

use quorumfs_proto::command::Predecessor;
use quorumfs_proto::{FsError, OperationResult};

use crate::apply::transaction::Transaction;
use crate::fault::Failure;
use crate::sessions::mounts::{FENCED, Successors};
use crate::store::overlay::KeyRange;
use crate::tables::{Lanes, SessionKeys};

/// Applies [`quorumfs_proto::Operation::Resume`].
pub(crate) fn resume(
    transaction: &mut Transaction,
    predecessors: &[Predecessor],
) -> Result<OperationResult, Failure> {
    let sender = transaction.session()?;
    let writer = &mut *transaction.writer;
    let is_own = |session| session == sender || predecessors.iter().any(|own| own.session == session);
    let mut remembered = Vec::new();
    for (index, Predecessor { session, key, sent }) in predecessors.iter().enumerate() {
        match writer.get::<SessionKeys>(session)? {
            None if index > 0 => continue,
            Some(known)
                if known.secret == *key
                    && *session != sender
                    && writer.session_token(*session) == writer.session_token(sender) => {}
            _ => return Err(FsError::Stale.into()),
        }
        // At most `LANES_MAX` rows.
        let lanes = writer.collect::<Lanes>(KeyRange::prefix(session), usize::MAX)?;
        let has_gone_on = lanes
            .iter()
            .any(|((_, lane), record)| Some(&record.sequence) > sent.get(usize::from(lane.0)));
        let successor = writer.get::<Successors>(session)?;
        if successor == Some(FENCED) {
            return Err(FsError::NotPermitted.into());
        }
        if has_gone_on || !successor.is_none_or(is_own) {
            return Err(FsError::Exists.into());
        }
        remembered.push(*session);
    }
    for session in remembered {
        writer.end_session(session, true)?;
        writer.move_holds(session, sender)?;
        writer.put::<Successors>(&session, &sender);
    }
    Ok(OperationResult::Done)
}
