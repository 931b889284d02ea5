//! The rules of the record of certificates. They are idempotent, and do no I/O.
//!
//! Invariant: the cluster issues no certificate that it cannot list. A renewal adds to the provenance of a
//! key, and never replaces it.

use quorumfs_api::errors::ErrorCode;
use quorumfs_metadata::identities::{CertificateRecord, Credentials, Identities, Provenance};
use quorumfs_proto::Timestamp;
use quorumfs_runtime::tls::issue::Subject;
use quorumfs_runtime::tls::{Certificates, certificates_in};

use super::rules::{IdentityError, refuse};

/// This limit keeps the record, which each change of it sends whole, at about 100 KiB.
const CERTIFICATES_MAX: usize = 512;
/// Other CAs may allow longer names than RFC 5280.
const NAME_CHARACTERS_MAX: usize = 64;

/// Describes a certificate in DER format, unless it cannot be parsed.
pub fn describe(
    tls: &Certificates,
    certificate: &[u8],
    provenance: Provenance,
    now: Timestamp,
) -> Option<CertificateRecord> {
    let facts = tls.facts_of(&certificate.into())?;
    let subject = Subject::of_der(certificate).ok()?;
    let is_privileged = ["node", "admin"].contains(&subject.role.as_str());
    Some(CertificateRecord {
        key: facts.key,
        name: subject.name.chars().take(NAME_CHARACTERS_MAX).collect(),
        role: if is_privileged {
            subject.role
        } else {
            "mount".into()
        },
        authority: facts.issuer,
        recorded: now,
        ends_unix_s: facts.ends_unix_s,
        provenance,
    })
}

/// Records a certificate in PEM format that the cluster has just signed. Its requester must not get it unless
/// this succeeds.
pub fn record_issued(
    identities: &Identities,
    credentials: &mut Credentials,
    tls: &Certificates,
    pem: &str,
    provenance: Provenance,
    now: Timestamp,
) -> Result<(), IdentityError> {
    let issued = certificates_in(pem).into_iter().next();
    let Some(issued) = issued.and_then(|issued| describe(tls, &issued, provenance, now)) else {
        return refuse(
            ErrorCode::InvalidParameter,
            "the nodes could not use such a certificate",
        );
    };
    if record(identities, credentials, issued) {
        return Ok(());
    }
    refuse(
        ErrorCode::TooManyKeys,
        format!("the cluster lists {CERTIFICATES_MAX} certificates; revoke one with `quorumfs tls revoke`"),
    )
}

/// Adds a certificate, and returns whether the record has room for it. One without provenance only extends
/// any that it renews.
pub(super) fn record(
    identities: &Identities,
    credentials: &mut Credentials,
    next: CertificateRecord,
) -> bool {
    let all = &mut credentials.certificates;
    let renewed = all.iter_mut().find(|known| {
        (known.key, &known.role, known.authority) == (next.key, &next.role, next.authority)
            && (next.provenance.0.is_empty() || known.provenance == next.provenance)
    });
    if let Some(known) = renewed {
        known.ends_unix_s = known.ends_unix_s.max(next.ends_unix_s);
        return true;
    }
    if all.len() >= CERTIFICATES_MAX {
        // Expired certificates stay until now, so that a wrong clock does not empty the record.
        all.retain(|known| {
            !identities.revoked.contains_key(&known.key) && known.ends_unix_s > next.recorded.seconds
        });
    }
    let has_room = all.len() < CERTIFICATES_MAX;
    all.extend(has_room.then_some(next));
    has_room
}

/// Drops the certificates of earlier CAs. This is due when a rotation has replaced them.
pub(super) fn drop_retired(identities: &Identities, credentials: &mut Credentials) {
    let current = identities.authority.as_ref().map(|ca| ca.fingerprint);
    credentials
        .certificates
        .retain(|known| known.authority == current);
}
