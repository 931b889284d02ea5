//! The rules by which the identities change. They are idempotent, and do no I/O.
//!
//! Invariants:
//! - Only an administrator revokes a key that a member uses, so nodes may share a certificate, and keep it
//!   when they lose a disk.
//! - A rotation enters a stage only after every member has completed the previous one, so any two members
//!   accept each other.
//! - An invitation is bound to the first key that redeems it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorumfs_api::errors::ErrorCode;
use quorumfs_metadata::identities::{Authority, Identities, InvitationRecord, NodeKeys, Rotation, Stage};
use quorumfs_metadata::{ClusterKey, TokenId};
use quorumfs_proto::{Member, NodeId, Sha256, Timestamp};
use quorumfs_runtime::tls::issue::new_authority;
use quorumfs_runtime::tls::{CertificateFacts, Fingerprint, fingerprints_in};

/// These limits keep the identities, which each change sends whole, below about 200 KiB.
const INVITATIONS_MAX: usize = 256;
const REVOKED_MAX: usize = 1024;
const SLOT_MAX: u16 = 255;
/// An invitation is kept for this long after its expiry, to explain a refusal and to let an interrupted join
/// resume.
const KEPT_AFTER_EXPIRY: Duration = Duration::from_hours(7 * 24);

/// Why the identities were not changed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// The API's error code, and the reason with its remedy.
    #[error("{1}")]
    Refused(ErrorCode, String),
    /// The cluster cannot decide now, for this reason.
    #[error("{0}")]
    Unavailable(String),
}

/// Fails with [`IdentityError::Refused`].
pub fn refuse<T>(code: ErrorCode, reason: impl Into<String>) -> Result<T, IdentityError> {
    Err(IdentityError::Refused(code, reason.into()))
}

/// See [`Identities::require_no_theft`].
pub fn require_no_theft(identities: &Identities) -> Result<(), IdentityError> {
    identities
        .require_no_theft()
        .or_else(|reason| refuse(ErrorCode::RotationRefused, reason))
}

/// Describes the CA with this certificate and key, which are in PEM format.
pub fn authority_of(certificate: String, key: String) -> Authority {
    Authority {
        fingerprint: fingerprints_in(&certificate).first().copied().unwrap_or_default(),
        certificate,
        key,
    }
}

/// Creates a CA for a rotation.
pub fn next_authority() -> anyhow::Result<Authority> {
    new_authority().map(|(certificate, key)| authority_of(certificate, key))
}

/// Returns the CA that certifies new nodes. An administrator may have replaced the stored one by editing the
/// nodes' files.
pub fn issuer(identities: &Identities, own: Option<CertificateFacts>) -> Result<&Authority, IdentityError> {
    let has_switched = identities.stage() == Some(Stage::Issue);
    match &identities.authority {
        Some(ca) if has_switched || own.is_some_and(|own| own.issuer == Some(ca.fingerprint)) => Ok(ca),
        _ => refuse(
            ErrorCode::NoAuthority,
            "the cluster does not hold the key of its CA; run `quorumfs tls adopt` where that key is, or \
            replace the CA with `quorumfs tls rotate`",
        ),
    }
}

/// Voids the invitations, whose use or revocation the recovery may have lost. Former members may rejoin with
/// their keys, so only those are remembered that an administrator can still give up. A rotation repeats its
/// stage.
pub(super) fn after_recovery(identities: &mut Identities, awaited: &BTreeSet<u16>) {
    identities.nodes.retain(|node, _| awaited.contains(&node.slot));
    void_invitations(identities);
    if let Some(rotation) = &mut identities.rotation {
        rotation.reports.clear();
        rotation.may_have_switched = true;
    }
}

pub(super) fn void_invitations(identities: &mut Identities) {
    for invitation in identities
        .invitations
        .values_mut()
        .filter(|invitation| invitation.redeemed_by.is_none())
    {
        invitation.expires = invitation.created;
    }
}

/// Whether the invitation can be redeemed with any key.
pub fn is_open(invitation: &InvitationRecord, now: Timestamp) -> bool {
    invitation.redeemed_by.is_none() && now.max(invitation.created) < invitation.expires
}

/// Whether the invitation need not be kept.
pub(super) fn is_obsolete(invitation: &InvitationRecord, now: Timestamp) -> bool {
    invitation.expires.plus(KEPT_AFTER_EXPIRY) < now
}

/// Drops obsolete invitations. An unused one that has a token is only voided, and disappears with that.
pub(super) fn drop_obsolete(identities: &mut Identities, now: Timestamp) {
    identities.invitations.retain(|_, invitation| {
        if !is_obsolete(invitation, now) {
            return true;
        }
        // A machine that has never joined must not keep a certificate of which no record is left.
        if let (Some(seat), Some(key)) = (&invitation.node, invitation.redeemed_by)
            && !identities.nodes.values().any(|known| known.keys.contains(&key))
        {
            identities
                .revoked
                .entry(key)
                .or_insert_with(|| seat.host().to_string());
        }
        invitation.expires = invitation.created;
        invitation.node.is_none() && invitation.redeemed_by.is_none()
    });
}

/// Adds an invitation. A node gets the lowest slot that is neither `taken` nor promised to another machine.
pub fn invite(
    identities: &mut Identities,
    id: TokenId,
    mut record: InvitationRecord,
    mut taken: BTreeSet<u16>,
) -> Result<(), IdentityError> {
    if identities.invitations.contains_key(&id) {
        return Ok(());
    }
    if let Some(seat) = &mut record.node {
        require_no_theft(identities)?;
        taken.extend(&identities.reserved_slots);
        taken.extend(identities.nodes.keys().map(|node| node.slot));
        identities.invitations.retain(|_, other| match &other.node {
            Some(same) if same.address == seat.address => other.redeemed_by.is_some(),
            promised => {
                taken.extend(promised.as_ref().map(|promised| promised.slot));
                true
            }
        });
        let Some(slot) = (1..=SLOT_MAX).find(|slot| !taken.contains(slot)) else {
            return refuse(
                ErrorCode::TooManyInvitations,
                "no slot is free; revoke unused invitations",
            );
        };
        seat.slot = slot;
    }
    if identities.invitations.len() >= INVITATIONS_MAX {
        let used = identities
            .invitations
            .iter()
            .filter(|(_, other)| other.redeemed_by.is_some() && other.node.is_none());
        let Some((&oldest, _)) = used.min_by_key(|(_, other)| other.created) else {
            return refuse(
                ErrorCode::TooManyInvitations,
                format!("the cluster has {INVITATIONS_MAX} invitations; revoke one first"),
            );
        };
        identities.invitations.remove(&oldest);
    }
    identities.invitations.insert(id, record);
    Ok(())
}

/// Binds the invitation with this `secret` to `key`, and returns it.
pub fn redeem(
    identities: &mut Identities,
    secret: Sha256,
    key: Fingerprint,
    is_node: bool,
    now: Timestamp,
) -> Result<(TokenId, InvitationRecord), IdentityError> {
    let found = identities
        .invitations
        .iter_mut()
        .find(|(_, invitation)| invitation.secret == secret);
    let reason = match found {
        None => "was revoked, was replaced by a newer one, or expired long ago",
        Some((_, found)) if found.node.is_some() != is_node => "is for another kind of machine",
        Some((_, found)) if found.redeemed_by.is_some_and(|first| first != key) => {
            "was already used, and works only once"
        }
        Some(_) if identities.revoked.contains_key(&key) => "belongs to a node whose key was revoked",
        Some((id, found)) if found.redeemed_by.is_some() || is_open(found, now) => {
            found.redeemed_by = Some(key);
            return Ok((*id, found.clone()));
        }
        Some((_, found)) if found.expires == found.created => {
            "has expired, because the cluster was recovered or its CA was replaced"
        }
        Some(_) => "has expired",
    };
    refuse(
        ErrorCode::InvitationRefused,
        format!("the invitation {reason}; get a new one with `quorumfs invite`"),
    )
}

/// Like [`revoke`], unless a member uses the key.
pub fn revoke_unused(
    identities: &mut Identities,
    members: &[Member],
    key: Fingerprint,
    holder: &str,
) -> Result<(), IdentityError> {
    note_members(identities, members);
    if let Some(NodeId { slot, .. }) = user_of(identities, key) {
        return refuse(
            ErrorCode::KeyInUse,
            format!("node {slot} uses this key; `quorumfs members remove {slot}` revokes it"),
        );
    }
    revoke(identities, key, holder)
}

/// Revokes `key` at an administrator's request. The caller must check that the quorum survives.
pub fn revoke(identities: &mut Identities, key: Fingerprint, holder: &str) -> Result<(), IdentityError> {
    if identities.revoked.len() >= REVOKED_MAX && !identities.revoked.contains_key(&key) {
        return refuse(
            ErrorCode::TooManyKeys,
            format!("{REVOKED_MAX} keys are revoked; replace the CA with `quorumfs tls rotate`"),
        );
    }
    identities
        .revoked
        .entry(key)
        .or_insert_with(|| holder.chars().take(64).collect());
    Ok(())
}

/// Returns the key that a node uses, or the keys that it may use if it has not reported yet.
pub fn keys_in_use(node: &NodeKeys) -> impl Iterator<Item = Fingerprint> {
    let is_used = |key: &Fingerprint| node.current.is_none_or(|current| current == *key);
    node.keys.iter().copied().filter(is_used)
}

/// Returns a node that uses `key`.
pub fn user_of(identities: &Identities, key: Fingerprint) -> Option<NodeId> {
    let mut nodes = identities.nodes.iter();
    let (node, _) = nodes.find(|(_, known)| keys_in_use(known).any(|used| used == key))?;
    Some(*node)
}

/// Whether the key of `node` is revoked, so that the other nodes do not talk to it.
pub fn is_shut_out(identities: &Identities, node: NodeId) -> bool {
    let known = identities.nodes.get(&node);
    known.is_some_and(|known| keys_in_use(known).all(|key| identities.revoked.contains_key(&key)))
}

/// Records the key that `node` uses.
pub(super) fn note_key(identities: &mut Identities, node: NodeId, key: Fingerprint) {
    let known = identities.nodes.entry(node).or_default();
    known.keys.insert(key);
    known.current = Some(key);
}

/// Takes the keys of new members from their invitations, because a node may be removed before it has caught
/// up and reported.
pub fn note_members(identities: &mut Identities, members: &[Member]) {
    for invitation in identities.invitations.values() {
        if let (Some(seat), Some(key)) = (&invitation.node, invitation.redeemed_by) {
            for member in members
                .iter()
                .filter(|member| member.id.slot == seat.slot && member.addresses.grpc == seat.address)
            {
                identities.nodes.entry(member.id).or_default().keys.insert(key);
            }
        }
    }
}

/// Returns the former members whose keys are due for revocation. A successor in the same slot may turn out to
/// have the same key.
pub(super) fn departed(
    identities: &Identities,
    members: &BTreeSet<NodeId>,
    awaited: &BTreeSet<u16>,
) -> BTreeSet<NodeId> {
    let is_unknown = |node: &&NodeId| {
        identities
            .nodes
            .get(node)
            .is_none_or(|known| known.current.is_none())
    };
    let undecided = awaited | &members.iter().filter(is_unknown).map(|node| node.slot).collect();
    identities
        .nodes
        .keys()
        .filter(|node| !members.contains(node) && !undecided.contains(&node.slot))
        .copied()
        .collect()
}

/// Revokes the keys of a former member.
pub(super) fn retire(identities: &mut Identities, node: NodeId) {
    for key in identities.nodes.remove(&node).unwrap_or_default().keys {
        if user_of(identities, key).is_none() {
            identities
                .revoked
                .entry(key)
                .or_insert_with(|| format!("node {}", node.slot));
        }
    }
}

/// Begins a rotation, unless one is in progress.
pub fn begin_rotation(
    identities: &mut Identities,
    next: &Authority,
    stolen_at: Option<Timestamp>,
) -> Result<(), IdentityError> {
    // The new rotation ends with only its own CA, which also completes a cancellation.
    identities
        .rotation
        .take_if(|earlier| earlier.stage == Stage::Withdraw);
    let rotation = identities.rotation.get_or_insert_with(|| Rotation {
        next: next.clone(),
        stage: Stage::Trust,
        reports: BTreeMap::new(),
        may_have_switched: false,
        stolen_at,
    });
    if stolen_at.is_some() && rotation.stolen_at.is_none() {
        return refuse(
            ErrorCode::RotationRefused,
            "the stolen node may know the CA of the rotation in progress; finish or cancel that first",
        );
    }
    Ok(())
}

/// Whether all `members` have completed the current stage.
pub fn is_complete(rotation: &Rotation, members: &BTreeSet<NodeId>) -> bool {
    members
        .iter()
        .all(|member| rotation.reports.get(member) == Some(&Ok(())))
}

fn enter(rotation: &mut Rotation, stage: Stage) {
    rotation.stage = stage;
    rotation.reports.clear();
}

/// Switches to the new CA. Invitations name the old one, so they end.
pub fn switch(identities: &mut Identities, members: &BTreeSet<NodeId>) -> Result<(), IdentityError> {
    let rotation = identities.rotation.as_mut();
    match rotation.filter(|rotation| rotation.stage != Stage::Withdraw) {
        Some(rotation) if matches!(rotation.stage, Stage::Issue | Stage::Retire) => {}
        None => return refuse(ErrorCode::RotationRefused, "no rotation is in progress"),
        Some(rotation) if is_complete(rotation, members) => {
            enter(rotation, Stage::Issue);
            identities.authority = Some(rotation.next.clone());
            void_invitations(identities);
            // Otherwise a node's old key could get a new certificate by repeating its join.
            identities
                .invitations
                .retain(|_, invitation| invitation.redeemed_by.is_none());
        }
        Some(_) => {
            return refuse(
                ErrorCode::RotationRefused,
                "not all nodes trust the new CA yet; repeat `quorumfs tls rotate`",
            );
        }
    }
    Ok(())
}

/// Cancels the rotation of the CA, if that is still possible.
pub fn cancel_rotation(identities: &mut Identities) -> Result<(), IdentityError> {
    match &mut identities.rotation {
        None => {}
        Some(rotation) if rotation.stage == Stage::Withdraw => {}
        Some(rotation) if rotation.stage == Stage::Trust && !rotation.may_have_switched => {
            enter(rotation, Stage::Withdraw)
        }
        Some(_) => {
            return refuse(
                ErrorCode::RotationRefused,
                "nodes may already use the new CA, so the rotation can only be finished",
            );
        }
    }
    Ok(())
}

/// Takes the steps of a rotation that need no administrator. `is_contained` says that the thief was shut out
/// before it began.
pub(super) fn advance(identities: &mut Identities, members: &BTreeSet<NodeId>, is_contained: bool) {
    let Some(rotation) = identities
        .rotation
        .as_mut()
        .filter(|rotation| is_complete(rotation, members))
    else {
        return;
    };
    match rotation.stage {
        Stage::Trust => {}
        Stage::Issue => enter(rotation, Stage::Retire),
        Stage::Withdraw => identities.rotation = None,
        Stage::Retire => {
            // Until now, a thief could have used the old CA to learn the key or to get an invitation.
            if rotation.stolen_at.is_some() && !is_contained {
                identities.signing_key = Some(ClusterKey(rand::random()));
                void_invitations(identities);
            }
            identities.rotation = None;
        }
    }
}
