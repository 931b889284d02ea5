//! Attaches a CSI volume to a worker, and gives that worker its tokens.
//!
//! In a single-node mode, attaching makes the worker the holder, with a token whose secret nobody keeps.
//! Staging exchanges that for one to mount with, so a worker that was detached gets none.

use anyhow::{anyhow, bail};
use quorumfs_api::access::{NewToken, TokenView};
use quorumfs_proto::token_role::Hold;
use tonic::Status;

use super::checks::Access;
use super::drafts::Drafts;
use super::store::token_directory;
use crate::cluster::token_request;
use crate::holding::{Answer, Holding, holds};
use crate::previous_release::Record;

/// Makes `worker` the only one that may use the volume.
pub fn attach_alone(holding: Holding, worker: &str, drafts: &Drafts) -> anyhow::Result<()> {
    let record = Record::of(holding);
    if record.admit(worker)? && holding.is_held_by(worker)? {
        return Ok(());
    }
    // The request of a controller that has died can create its token after the detach, and nothing else would
    // revoke that. If it belongs to an attachment that is still in progress, the record picks the winner.
    holding.cluster.revoke_where(|token, is_used| {
        holds(token, holding.id) && token.machine() != worker && !is_used && token.last_use.is_none()
    })?;
    let path = token_directory(holding.cluster, holding.id)?;
    let created = match holding.acquire(worker, &path, Hold::Take)? {
        Answer::Granted(created) => created,
        Answer::Held(rival) => bail!(refusal(holding, &rival)),
    };
    // If the revocation fails too, the orchestrator still attaches again or detaches.
    record
        .write(worker, drafts)
        .inspect_err(|_| drop(holding.cluster.revoke(&created.view)))
}

/// Returns a new token with which `worker` mounts the directory `path`.
pub fn new_token(holding: Holding, worker: &str, path: &str, access: &Access) -> anyhow::Result<NewToken> {
    if !access.is_single_node() {
        return holding
            .cluster
            .create_token(&token_request(holding.role(worker), path));
    }
    let hold = if holding.is_held_by(worker)? {
        Hold::Keep
    } else {
        // A controller of 0.6.0 creates no token.
        Record::of(holding).require(worker)?;
        Hold::Take
    };
    match holding.acquire(worker, path, hold)? {
        Answer::Granted(created) => Ok(*created),
        Answer::Held(rival) => Err(anyhow!(refusal(holding, &rival))),
    }
}

fn refusal(holding: Holding, rival: &TokenView) -> Status {
    Status::failed_precondition(format!(
        "the volume {} is attached to {}, and only one worker may have it; if that worker no longer uses it, run \
         `quorumfs token revoke {}`",
        holding.id,
        rival.machine(),
        rival.id
    ))
}
