//! The administrative requests that members send to the leader, and the ways in which they fail.
//!
//! Both travel in the encoding of [`quorumfs_proto::codec`], so variants are only appended and never changed.
//! A new variant may be sent only from a feature level at which all members know it.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use quorumfs_metadata::backups::JobChange;
use quorumfs_metadata::backups::restores::Attempt;
use quorumfs_metadata::identities::{Credentials, Identities, Provenance};
use quorumfs_metadata::machines::CredentialId;
use quorumfs_metadata::{Credential, LogBody, MountToken, Token, TokenId};
use quorumfs_proto::layout::Slot;
use quorumfs_proto::scope::Owner;
use quorumfs_proto::token_role::Hold;
use quorumfs_proto::{FsError, Machine, Name, Refusal, SessionId, Sha256};
use quorumfs_wire::AdminReply;
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

use crate::membership::changes::ChangeError;

/// The leader's response to an [`AdminRequest`].
pub type AdminResult = Result<AdminReply, AdminError>;

/// A request that only the leader can carry out. The sender has validated it.
///
/// Any request may arrive twice, also at different leaders. If it is not idempotent, it needs a case in
/// [`AdminRequest::repeated`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum AdminRequest {
    /// Adds the node that is waiting at this gRPC address.
    AddMember(String),
    /// Removes members.
    RemoveMembers {
        /// The members.
        slots: BTreeSet<Slot>,
        /// The members are permanently lost, and are removed even if some data has no other replica.
        accept_loss: bool,
        /// An earlier attempt may have been carried out, so slots without a member are ignored.
        is_repeated: bool,
    },
    /// Cancels the removal of members.
    CancelRemoval(BTreeSet<Slot>),
    /// Sets the number of replicas of each chunk.
    SetReplicas(u8),
    /// Does nothing, because the leader creates the layout table by itself. It keeps its place in the
    /// encoding.
    EnableLayout,
    /// Sets the seconds for which a member may be silent before its data is rebuilt; `None` means never.
    SetRebuildAfter(Option<NonZeroU32>),
    /// Begins or ends the maintenance of a member.
    SetMaintenance {
        /// The member.
        slot: Slot,
        /// The duration; `None` ends the maintenance.
        seconds: Option<NonZeroU32>,
    },
    /// Changes the record of a member. `Some(None)` returns a value to its default.
    SetMember {
        /// The member.
        slot: Slot,
        /// The new zone.
        zone: Option<Option<String>>,
        /// The new weight.
        fixed_weight_bytes: Option<Option<u64>>,
    },
    /// Transfers leadership, and suspends automatic transfers on the new leader.
    TransferLeadership {
        /// The node that should lead, which may be the leader itself; `None` lets the leader choose another
        /// voter.
        to: Option<Slot>,
    },
    /// Starts an audit, which compares the metadata of all nodes.
    BeginAudit,
    /// Revokes an API token with `None`, or creates one as 0.6.0 does.
    SetToken(TokenId, Option<Token>),
    /// Creates an API token that has an owner.
    SetTokenWithOwner(TokenId, Token, Owner),
    /// Creates a mount token as 0.6.0 does.
    CreateMountToken(TokenId, MountToken),
    /// Revokes a mount token.
    RevokeMountToken(TokenId),
    /// Returns what the leader has heard from each session.
    ListMounts,
    /// Ends the session of a mount.
    EvictMount(SessionId),
    /// Fences the mount that has or had this session.
    FenceMount(SessionId),
    /// Has the mounts commit while there is still a quorum, because the sender is about to stop.
    PrepareForStop,
    /// Changes a backup job.
    ChangeBackupJob(TokenId, JobChange),
    /// Replaces the identities, unless another change came first.
    ChangeIdentities(Identities),
    /// Replaces the identities and the credentials together, unless another change came first.
    ChangeCredentials(Identities, Credentials),
    /// Records who has created a token, an invitation or a backup job.
    SetProvenance(TokenId, Provenance),
    /// Records that a machine has used a credential.
    NoteMachine(CredentialId, Machine),
    /// Begins the fence of a machine, or with `false` ends it.
    FenceMachine(Machine, bool),
    /// Replaces the contact key of an API token.
    SetContactKey(TokenId, Sha256),
    /// Replaces or removes the cluster's webhook.
    SetWebhook(Option<String>),
    /// Creates an API token that reaches only its own directories.
    SetLimitedToken(TokenId, Token),
    /// Creates or removes a share link, given its issuer and its ID.
    SetLink(TokenId, TokenId, Option<quorumfs_metadata::Link>),
    /// Records an attempt to restore a path from a backup, or with `None` the end of that restore.
    SetRestore(Vec<Name>, Option<Attempt>),
    /// Replaces the users and groups, unless another change came first.
    ChangePeople(quorumfs_metadata::people::OldPeople),
    /// Records the use of an API token or of one of its links, with the size of an upload. A repetition
    /// counts that size twice, which only makes the link accept less.
    NoteUse(TokenId, Option<TokenId>, u64),
    /// Commits a log entry that needs no other work from the leader. A new operation uses this variant, which
    /// replaces those that `previous_release.rs` translates.
    Commit(LogBody),
    /// Creates an API token, or a mount token whose directory the leader resolves.
    CreateCredential(TokenId, Box<Credential>, Option<Hold>),
}

impl AdminRequest {
    /// Returns what to ask the node in the slot `leader`, given that the node in the slot `earlier` may have
    /// carried out this request.
    pub(super) fn repeated(&self, earlier: Slot, leader: Slot) -> AdminRequest {
        let mut request = self.clone();
        match &mut request {
            AdminRequest::RemoveMembers { is_repeated, .. } => *is_repeated = true,
            // Leadership has left the node that had it, and must not move on.
            AdminRequest::TransferLeadership { to: to @ None } if earlier != leader => *to = Some(leader),
            _ => {}
        }
        request
    }
}

/// Why an [`AdminRequest`] did not succeed. Only the first two cases are retried.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AdminError {
    /// The node does not lead. The value is the gRPC address of the leader, if it is known.
    #[error("this node is not the leader")]
    NotLeader(Option<String>),
    /// The request cannot be decided now, and may still take effect.
    #[error("{0}")]
    Unavailable(String),
    /// The change is not allowed.
    #[error("{0}")]
    Refused(String),
    /// The state machine has rejected the change. The caller knows what the error means for its request.
    #[error("{0}")]
    Rejected(FsError),
    /// No node is reachable at the given address.
    #[error("{0}")]
    NoNodeThere(String),
    /// The change was begun, but has failed.
    #[error("{0}")]
    Failed(String),
}

impl AdminError {
    /// Returns the refusal of a change that some members could not apply yet.
    pub fn upgrade_incomplete() -> AdminError {
        AdminError::Refused(
            "this change needs the new version on all nodes; finish the upgrade, and try again".to_string(),
        )
    }

    /// Returns [`AdminError::Unavailable`] with the given reason.
    pub fn unavailable(reason: impl ToString) -> AdminError {
        AdminError::Unavailable(reason.to_string())
    }
}

impl From<FsError> for AdminError {
    fn from(error: FsError) -> AdminError {
        AdminError::Rejected(error)
    }
}

impl From<ChangeError> for AdminError {
    fn from(error: ChangeError) -> AdminError {
        match error {
            ChangeError::NotLeader(leader) => {
                AdminError::NotLeader(leader.map(|leader| leader.addresses.grpc))
            }
            ChangeError::Refused(reason) => AdminError::Refused(reason),
            ChangeError::Unavailable(reason) => AdminError::Unavailable(reason),
            ChangeError::Unreachable(reason) => AdminError::NoNodeThere(reason),
        }
    }
}

impl From<Refusal> for AdminError {
    fn from(refusal: Refusal) -> AdminError {
        match refusal {
            Refusal::NotLeader { leader } => AdminError::NotLeader(leader),
            Refusal::Unavailable { reason } | Refusal::Invalid { reason } => AdminError::Unavailable(reason),
            _ => AdminError::unavailable("the leader has refused the command"),
        }
    }
}

/// For the RPCs whose responses have no field for the error.
impl From<AdminError> for Status {
    fn from(error: AdminError) -> Status {
        let code = match error {
            AdminError::Refused(_) | AdminError::Rejected(_) => Code::FailedPrecondition,
            AdminError::NoNodeThere(_) => Code::NotFound,
            AdminError::NotLeader(_) | AdminError::Unavailable(_) | AdminError::Failed(_) => {
                Code::Unavailable
            }
        };
        Status::new(code, error.to_string())
    }
}
