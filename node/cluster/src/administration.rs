//! Sends administrative requests from any member to the leader, and repeats them across elections.
//!
//! Invariants:
//! - A leader that has been replaced delays no request, even if it hangs with its connections open.
//! - A request that a node may already have carried out is repeated only in the form that
//!   [`AdminRequest::repeated`] gives it.
//!
//! This module does not know how the leader executes a request.

mod messages;
mod previous_release;

use std::error::Error as _;
use std::time::{Duration, Instant};

use quorumfs_consensus::Consensus;
use quorumfs_consensus::transport::Purpose;
use quorumfs_proto::{Member, NodeId, codec, level};
use quorumfs_runtime::Retry;
use quorumfs_wire::AdministerRequest;
use quorumfs_wire::administer_response::Outcome;
use tonic::Status;

use crate::replication::Context;

pub use self::messages::{AdminError, AdminRequest, AdminResult};
pub use self::previous_release::body_of_previous_release;

/// Maximum time for a request, with all its attempts. It is long because a removal may have to re-replicate
/// data first.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(150);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// A node that is running and does not lead responds within this time.
const REFUSAL_TIME: Duration = Duration::from_millis(300);
/// Maximum time for the chosen node to become the leader in a transfer.
pub const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// Has the leader carry out `request`. `patience` limits the search for a leader that can decide it, not the
/// leader's work.
///
/// # Errors
/// The leader's refusal, or [`AdminError::Unavailable`], after which the request may still take effect. Never
/// [`AdminError::NotLeader`].
#[quorumfs_macros::compiled_once]
pub async fn ask_leader(context: &Context, request: AdminRequest, patience: Duration) -> AdminResult {
    let attempts = Box::pin(repeat_until_decided(context, &request, patience));
    let result = tokio::time::timeout(REQUEST_TIMEOUT, attempts).await;
    result.unwrap_or_else(|_| Err(AdminError::unavailable("the leader did not respond in time")))
}

async fn repeat_until_decided(context: &Context, request: &AdminRequest, patience: Duration) -> AdminResult {
    let began = Instant::now();
    let mut limit = patience;
    // The first node that may have carried out the request, and the last one to which the connection failed.
    let (mut in_doubt, mut unreachable): (Option<NodeId>, Option<NodeId>) = (None, None);
    loop {
        let mut reason = "no leader is known".to_string();
        if let Some(leader) = context.consensus.leader() {
            let sent_at = Instant::now();
            let attempt = match in_doubt {
                Some(earlier) => request.repeated(earlier.slot, leader.id.slot),
                None => request.clone(),
            };
            let mut is_abandoned = false;
            let response = tokio::select! {
                biased;
                response = send(context, &leader, &attempt) => response,
                is_replaced = is_replaced(&context.consensus, leader.id, &attempt, patience) => {
                    if !is_replaced {
                        return Err(AdminError::Unavailable(reason));
                    }
                    is_abandoned = true;
                    Ok(Err(AdminError::NotLeader(None)))
                }
            };
            let took = sent_at.elapsed();
            let mut may_have_acted = true;
            match response {
                Ok(Ok(mut reply)) => {
                    if let (AdminRequest::TransferLeadership { .. }, Some(earlier)) = (request, in_doubt) {
                        reply.previous_leader_slot = earlier.slot.into();
                    }
                    return Ok(reply);
                }
                Ok(Err(AdminError::NotLeader(_))) => {
                    reason = "leadership is changing".to_string();
                    may_have_acted = is_abandoned || took >= REFUSAL_TIME;
                    limit += took;
                }
                Ok(Err(AdminError::Unavailable(why))) => reason = why,
                Ok(Err(error)) => return Err(error),
                Err(status) => {
                    reason = status.message().to_string();
                    // Only a failed connection has a source. The leader may have died long after the request
                    // began.
                    if status.source().is_some() && unreachable.replace(leader.id) != Some(leader.id) {
                        limit += took;
                    }
                }
            }
            if may_have_acted {
                in_doubt.get_or_insert(leader.id);
            }
        }
        let retry = Retry::every(RETRY_INTERVAL).within(limit.saturating_sub(began.elapsed()));
        if !retry.again().await {
            return Err(AdminError::Unavailable(reason));
        }
    }
}

/// Waits until another node than `leader` leads, and `leader` has had the time to respond to `request`.
/// Returns false instead once no leader has been known for `patience`.
async fn is_replaced(
    consensus: &Consensus,
    leader: NodeId,
    request: &AdminRequest,
    patience: Duration,
) -> bool {
    let known = || consensus.leader().map(|known| known.id);
    // A node that is leaderless for a moment may hear from the same leader again, which is then still working
    // on the request.
    while known().is_none_or(|known| known == leader) {
        consensus.until(|| known() != Some(leader)).await;
        if !consensus.within(patience, || known().is_some()).await {
            return false;
        }
    }
    if let AdminRequest::TransferLeadership { to: Some(to) } = request {
        // If another node has won the election, the former leader reports that failure, which a second
        // transfer would hide.
        let has_taken_over = || known().is_some_and(|known| known.slot == *to);
        consensus.within(TAKEOVER_TIMEOUT, has_taken_over).await;
    }
    // A request can itself end the leadership. Its response then follows the election, and says more than a
    // repetition would.
    tokio::time::sleep(REFUSAL_TIME).await;
    true
}

/// Sends `request` once to `member`. The outer error means that no decision has arrived.
#[quorumfs_macros::compiled_once]
pub async fn send(context: &Context, member: &Member, request: &AdminRequest) -> Result<AdminResult, Status> {
    let peer = context.transport.member(member, Purpose::Control);
    let mut peer = peer.map_err(|error| Status::unavailable(error.to_string()))?;
    let request = if context.feature_level() > level::OLDEST {
        codec::encode(request)
    } else {
        match request.clone().for_previous_release() {
            Ok(request) => codec::encode(&request),
            Err(refusal) => return Ok(Err(refusal)),
        }
    };
    let response = peer.administer(AdministerRequest { request }).await?;
    match response.into_inner().outcome {
        Some(Outcome::Reply(reply)) => Ok(Ok(reply)),
        Some(Outcome::Error(error)) => codec::decode(&error)
            .map(Err)
            .map_err(|error| Status::internal(format!("cannot decode the leader's response: {error}"))),
        None => Err(Status::internal("the leader's response is empty")),
    }
}
