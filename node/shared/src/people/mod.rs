//! Changes the users and groups from any member.
//!
//! Invariant: a change is decided on a state that includes all acknowledged ones, and is committed only if no
//! other came between.

pub mod folders;
pub mod memberships;
pub mod rules;

use std::time::Duration;

use quorumfs_api::errors::{ApiError, ErrorCode};
use quorumfs_metadata::LogBody;
use quorumfs_metadata::people::Draft;
use quorumfs_node_cluster::administration::{AdminError, AdminRequest, ask_leader};
use quorumfs_node_cluster::replication::Context;
use quorumfs_proto::FsError;
use quorumfs_runtime::Retry;

const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Long enough for an election.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A change of the users and groups.
pub type Change<'a> = dyn Fn(&mut Draft) -> Result<(), ApiError> + Sync + 'a;

/// Commits `change`, which must be idempotent, because it is repeated if a response is lost.
#[quorumfs_macros::compiled_once]
pub async fn update(context: &Context, change: &Change<'_>) -> Result<(), ApiError> {
    let retry = Retry::every(RETRY_INTERVAL).within(TIMEOUT);
    loop {
        let reason = match context.catch_up().await {
            Err(reason) => reason,
            Ok(()) => {
                let Some(request) = decide(context, change)? else {
                    return Ok(());
                };
                match ask_leader(context, request, TIMEOUT).await {
                    Ok(_) => {
                        // If this fails, this node only learns of the change a little later.
                        let _ = context.catch_up().await;
                        return Ok(());
                    }
                    Err(AdminError::Rejected(FsError::NoSpace)) => {
                        return Err(ErrorCode::TooManyTokens
                            .because("each user needs a token, and the cluster has the maximum number")
                            .hint("revoke one first"));
                    }
                    Err(AdminError::Rejected(_)) => "other changes of the users keep coming first".into(),
                    Err(error) => error.to_string(),
                }
            }
        };
        if !retry.again().await {
            return Err(ApiError::unavailable(reason));
        }
    }
}

/// Returns the request that makes `change`, unless that has no effect.
fn decide(context: &Context, change: &Change<'_>) -> Result<Option<AdminRequest>, ApiError> {
    let mut draft = Draft::new(context.view());
    change(&mut draft)?;
    Ok(draft.into_entry().map(|entry| match entry {
        LogBody::ChangePeople(next) => AdminRequest::ChangePeople(*next),
        entry => AdminRequest::Commit(entry),
    }))
}
