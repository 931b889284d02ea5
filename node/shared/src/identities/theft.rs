//! The rules that shut out a stolen machine. They are idempotent, and do no I/O.
//!
//! A node's disk has the keys of the CA and of S3, so revoking its own key is not enough:
//!
//! 1. [`report`] revokes its keys. From then on, the old CA counts only for known keys ([`rejections`]).
//! 2. The leader stops sending to the node, and only then [replaces the secrets](replace_secrets) and begins
//!    a rotation.
//! 3. The exposure ends with that rotation.
//!
//! Invariant: no new secret is in a log entry that the stolen node can receive.

use std::collections::BTreeSet;

use quorumfs_metadata::ClusterKey;
use quorumfs_metadata::identities::{Authority, Credentials, Exposure, Identities, Rotation, Stage};
use quorumfs_proto::{NodeId, Timestamp};
use quorumfs_runtime::tls::{Allowlist, Rejections};

use super::{certificates, rules};

/// The oldest theft is forgotten beyond this number.
const THEFTS_MAX: usize = 64;

/// Records that the machine `name` is shut out.
pub fn report(credentials: &mut Credentials, name: &str, now: Timestamp) {
    credentials.thefts.insert(name.to_string(), now);
    if credentials.thefts.len() > THEFTS_MAX
        && let Some(oldest) = credentials.thefts.values().min().copied()
    {
        credentials.thefts.retain(|_, time| *time != oldest);
    }
}

/// Records that a thief has had a node's disk `since` that time. Any CA that exists now may be on that disk.
pub fn expose(credentials: &mut Credentials, since: Option<Timestamp>) {
    // An unknown time sorts first, and so prevails.
    let since = credentials
        .exposure
        .map_or(since, |earlier| earlier.since.min(since));
    credentials.exposure = Some(Exposure {
        since,
        safe_authority: None,
    });
}

/// Returns the certificates that the nodes must reject.
pub(super) fn rejections(identities: &Identities, credentials: &Credentials) -> Rejections {
    let exposure = if holds_authority(identities) {
        credentials.exposure
    } else {
        None
    };
    let allowlist = exposure.map(|exposure| {
        let members = identities.nodes.values().flat_map(rules::keys_in_use);
        let earlier = credentials.certificates.iter().filter(|known| {
            // The former keys of nodes may be in long invitations, or beside the CA on the stolen disk.
            // An administrator's may be there too, unless the cluster knows where it was made, and no
            // application needs it.
            let is_needed =
                known.role == "mount" || (known.role == "admin" && !known.provenance.0.is_empty());
            is_needed && Some(known.recorded) < exposure.since
        });
        Allowlist {
            keys: members.chain(earlier.map(|known| known.key)).collect(),
            authority: exposure.safe_authority,
        }
    });
    Rejections {
        revoked: identities.revoked.keys().copied().collect(),
        allowlist,
    }
}

fn holds_authority(identities: &Identities) -> bool {
    identities.authority.is_some() || identities.rotation.is_some()
}

/// Whether [`replace_secrets`] is due.
pub fn has_exposed_secrets(credentials: &Credentials) -> bool {
    credentials
        .exposure
        .is_some_and(|exposure| exposure.safe_authority.is_none())
}

/// Replaces the key of S3 and share links, and begins a rotation to `next` in place of any other. The caller
/// must already enforce the [`rejections`] of this state.
pub(super) fn replace_secrets(
    identities: &mut Identities,
    credentials: &mut Credentials,
    next: &Authority,
    now: Timestamp,
) {
    let Some(exposure) = credentials.exposure.take() else {
        return;
    };
    identities.signing_key = Some(ClusterKey(rand::random()));
    rules::void_invitations(identities);
    if !holds_authority(identities) {
        return;
    }
    // The nodes trust each other at every stage of the earlier rotation, and the new one ends with only its
    // own CA.
    let may_have_switched = identities.rotation.as_ref().is_some_and(|earlier| {
        earlier.may_have_switched || matches!(earlier.stage, Stage::Issue | Stage::Retire)
    });
    identities.rotation = Some(Rotation {
        next: next.clone(),
        stage: Stage::Trust,
        reports: Default::default(),
        stolen_at: Some(exposure.since.unwrap_or(now)),
        may_have_switched,
    });
    credentials.exposure = Some(Exposure {
        safe_authority: Some(next.fingerprint),
        ..exposure
    });
}

/// Whether the thief knows neither the CA of the rotation in progress, nor the key of S3.
pub fn is_contained(identities: &Identities, credentials: &Credentials) -> bool {
    let safe = credentials.exposure.and_then(|exposure| exposure.safe_authority);
    let rotation = identities.rotation.as_ref();
    rotation.is_some_and(|rotation| Some(rotation.next.fingerprint) == safe)
}

/// Like [`rules::advance`]. The end of a rotation also ends the exposure, and the certificates of the old CA.
pub(super) fn advance(
    identities: &mut Identities,
    credentials: &mut Credentials,
    members: &BTreeSet<NodeId>,
) {
    let is_retiring = identities.stage() == Some(Stage::Retire);
    let is_contained = is_contained(identities, credentials);
    rules::advance(identities, members, is_contained);
    if is_retiring && identities.rotation.is_none() {
        certificates::drop_retired(identities, credentials);
        credentials.exposure.take_if(|_| is_contained);
    }
}
