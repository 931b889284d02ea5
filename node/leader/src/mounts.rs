//! Executes an administrator's requests about mounts on the leader: creating and revoking mount tokens,
//! evicting or fencing a mount, and having the mounts commit before a node stops.
//!
//! Invariants:
//! - Each request may be repeated, also on the next leader.
//! - A token's directory becomes a boundary only while no mount has deferred changes that might cross it.
//! - A mount can delay its eviction or fence, the revocation of its token and the stop of a node only
//!   briefly.
//!
//! The caller has checked the feature level, and has initialized the lease table for this term.

use std::sync::Arc;
use std::time::Duration;

use quorumfs_metadata::{
    ApplyResult, ClusterKey, Credential, Failure, LogBody, MountToken, TokenId, TokenReach, View,
};
use quorumfs_proto::token_role::Hold;
use quorumfs_proto::{FsError, InodeNumber, Machine, Refusal, SessionId};
use quorumfs_runtime::ToEnd;
use tracing::warn;

use super::calls::LeaderCalls;
use super::footprint::is_confined_elsewhere;
use crate::call_stream::Occasion;

/// The time in which a mount may commit its buffered data before it is evicted or fenced, or its token is
/// revoked.
const EVICTION_GRACE: Duration = Duration::from_secs(4);

/// The time in which the mounts may commit before a node stops, and the time for repeating that request.
/// Docker kills a process 10 s after SIGTERM.
pub const STOP_GRACE: [Duration; 2] = [Duration::from_secs(6), Duration::from_secs(1)];

/// The final result of a request, or the reason to send it again.
pub type Decision = Result<Result<(), FsError>, Refusal>;

/// Creates an API token or a mount token. The root of the latter is replaced by the inode of its directory.
#[quorumfs_macros::compiled_once]
pub async fn create_credential(
    leader: Arc<LeaderCalls>,
    id: TokenId,
    mut credential: Box<Credential>,
    hold: Option<Hold>,
) -> Decision {
    let cluster_key = ClusterKey(rand::random());
    let Some(token) = credential.mount_token() else {
        return commit(
            &leader,
            LogBody::CreateCredential {
                id,
                credential,
                hold,
                cluster_key,
            },
        )
        .await;
    };
    commit_with_root(leader, id, token, move |token| {
        credential.reach = TokenReach::Mount {
            root: token.scope.root,
        };
        LogBody::CreateCredential {
            id,
            credential,
            hold,
            cluster_key,
        }
    })
    .await
}

/// Like [`create_credential`], for a mount token in the entry of 0.6.0.
#[quorumfs_macros::compiled_once]
pub async fn create_token(leader: Arc<LeaderCalls>, id: TokenId, token: MountToken) -> Decision {
    let cluster_key = ClusterKey(rand::random());
    commit_with_root(leader, id, token, move |token| LogBody::CreateMountToken {
        id,
        token,
        cluster_key,
    })
    .await
}

/// Resolves the directory of `token`, and commits the entry that `creation` makes of the result. Only the
/// leader can resolve that path, because a mount may have deferred the creation of the directory.
fn commit_with_root(
    leader: Arc<LeaderCalls>,
    id: TokenId,
    mut token: MountToken,
    creation: impl FnOnce(MountToken) -> LogBody + Send + 'static,
) -> ToEnd<Decision> {
    // If the caller went away, write leases would be granted again while the command is still in flight.
    ToEnd::new(async move {
        let _all_needed = leader
            .leases
            .admit(SessionId(0), || {
                let view = leader.context.view();
                leader.leases.needed_for_trees(&[], |holder| {
                    is_confined_elsewhere(&view, holder, InodeNumber::ROOT, &token.directory)
                })
            })
            .await;
        leader.read_path.barrier().await?;
        let view = leader.context.view();
        let known = view.mount_token(id).filter(|known| known.secret == token.secret);
        let known_root = known.map(|known| known.scope.root);
        // The token of a backup job follows its path. It is left over from a killed run, and the path may
        // name another directory now.
        if known_root.is_some() && view.backup_job(id).is_none() {
            return Ok(Ok(()));
        }
        token.scope.root = match view.resolve(InodeNumber::ROOT, &token.directory) {
            Ok(found) => found.inode,
            Err(Failure::Rejected(error)) => return Ok(Err(error)),
            Err(Failure::Fault(fault)) => return Err(Refusal::unavailable(fault)),
        };
        drop(view);
        if known_root == Some(token.scope.root) {
            return Ok(Ok(()));
        }
        if known_root.is_some() {
            let removed = commit(&leader, LogBody::RemoveMountToken { id }).await;
            leader.leases.recall_all_writes();
            if let Err(error) = removed? {
                return Ok(Err(error));
            }
        }
        commit(&leader, creation(token)).await
    })
}

/// Removes a token. The session tracker then ends its sessions.
#[quorumfs_macros::compiled_once]
pub async fn revoke_token(leader: &LeaderCalls, id: TokenId) -> Decision {
    commit_revocation(leader, LogBody::RemoveMountToken { id }).await
}

/// Commits a change of the users and groups, which may remove mount tokens.
#[quorumfs_macros::compiled_once]
pub async fn change_people(leader: &LeaderCalls, body: LogBody) -> Decision {
    let view = leader.context.view();
    let ending = match &body {
        LogBody::ChangePeople(next) => next.ending_since(&view.people()),
        LogBody::EditPeople(edit) => view.people().ending_with(edit),
        _ => Vec::new(),
    };
    let revokes = ending.into_iter().any(|id| view.mount_token(id).is_some());
    drop(view);
    if revokes {
        commit_revocation(leader, body).await
    } else {
        commit(leader, body).await
    }
}

async fn commit_revocation(leader: &LeaderCalls, body: LogBody) -> Decision {
    let_mounts_commit(leader, Occasion::Commit, EVICTION_GRACE).await;
    let decision = commit(leader, body).await;
    // The terms of a write lease name the enclosing boundary, which may be gone now.
    leader.leases.recall_all_writes();
    decision
}

/// Ends the session of a mount, as if it had expired. Its read leases stay in the table, because it may still
/// be running.
#[quorumfs_macros::compiled_once]
pub async fn evict(leader: &LeaderCalls, session: SessionId) -> Decision {
    // A mount discards the uncommitted data of files whose locks it has lost.
    let_mounts_commit(leader, Occasion::Commit, EVICTION_GRACE).await;
    let result = commit(leader, LogBody::EndSession { session }).await?;
    leader.sessions.request_keep_alive(session);
    warn!(%session, "an administrator evicted a mount");
    Ok(result)
}

/// The sessions that a fence has ended, the reason for its rejection, or the reason to send it again.
pub type Fenced = Result<Result<Vec<SessionId>, FsError>, Refusal>;

/// Fences the mount that has or had `session`.
#[quorumfs_macros::compiled_once]
pub async fn fence(leader: &LeaderCalls, session: SessionId) -> Fenced {
    let living = |view: &View| view.sessions_of(view.mount_of(session)?);
    commit_fence(leader, &living, LogBody::FenceMount { session }).await
}

/// Fences a machine.
#[quorumfs_macros::compiled_once]
pub async fn fence_machine(leader: &LeaderCalls, machine: Machine) -> Fenced {
    let id = machine.id;
    let is_fenced = true;
    commit_fence(
        leader,
        &|view| view.sessions_on(id),
        LogBody::FenceMachine { machine, is_fenced },
    )
    .await
}

/// Commits the fence `body`, which ends the `living` sessions.
async fn commit_fence(
    leader: &LeaderCalls,
    living: &(dyn Fn(&View) -> Result<Vec<SessionId>, Failure> + Sync),
    body: LogBody,
) -> Fenced {
    leader.read_path.barrier().await?;
    let living = match living(&leader.context.view()) {
        Ok(living) => living,
        Err(Failure::Rejected(error)) => return Ok(Err(error)),
        Err(Failure::Fault(fault)) => return Err(Refusal::unavailable(fault)),
    };
    if !living.is_empty() {
        let_mounts_commit(leader, Occasion::Commit, EVICTION_GRACE).await;
    }
    let command = body.to_string();
    Ok(commit(leader, body).await?.map(|()| {
        for ended in &living {
            leader.sessions.request_keep_alive(*ended);
        }
        warn!(command, "an administrator fenced a mount");
        living
    }))
}

/// Has the mounts commit, and defer nothing for a few seconds, because a node is about to stop.
///
/// This happens for every node. When all get their signal at once, none can know that it will be the one that
/// ends the quorum.
#[quorumfs_macros::compiled_once]
pub async fn prepare_for_stop(leader: &LeaderCalls) {
    // The request is repeated, because the other mounts may resume deferring while one is awaited.
    for grace in STOP_GRACE {
        let_mounts_commit(leader, Occasion::Stop, grace).await;
    }
}

async fn let_mounts_commit(leader: &LeaderCalls, occasion: Occasion, grace: Duration) {
    let leases = leader.leases.clone();
    let committing = ToEnd::new(async move { leases.have_all_commit(occasion, |_| grace).await });
    // A mount that does not respond must not prevent its own eviction, or a shutdown.
    let _ = tokio::time::timeout(grace, committing).await;
}

/// Commits `body`, and returns its verdict.
#[quorumfs_macros::compiled_once]
pub async fn commit(leader: &LeaderCalls, body: LogBody) -> Decision {
    match leader.write_path.housekeep(body).await? {
        ApplyResult::Outcome(Err(error)) => Ok(Err(error)),
        _ => Ok(Ok(())),
    }
}
