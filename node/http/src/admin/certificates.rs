//! `/certificates`: lists, issues and revokes certificates.
//!
//! Invariant: no revocation leaves the voters without a majority, or shuts out the node that handles it.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorumfs_api::endpoints;
use quorumfs_api::identities::{
    AuthorityView, CertificateRequest, CertificateView, NewCertificate, RevokeRequest,
};
use quorumfs_api::time::rfc3339;
use quorumfs_metadata::identities::{Authority, CertificateRecord, Credentials, Identities, Stage};
use quorumfs_node_cluster::replication::Context;
use quorumfs_node_cluster::replication::report::host_of;
use quorumfs_node_gateway::files::authorship::{ActNote, Noted};
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::json_body::json_body;
use quorumfs_proto::{NodeId, Timestamp};
use quorumfs_runtime::tls::issue::Subject;
use quorumfs_runtime::tls::{Certificates, Fingerprint, certificates_in, fingerprint};

use super::authority::{invalid, not_changed, view_of, with_tls};
use super::leader::confirmed_view;
use super::provenance::{Creator, creators};
use super::{RequestBody, parts};
use quorumfs_node_shared::identities::rules::{self, IdentityError, refuse};
use quorumfs_node_shared::identities::{certificates, keeper, store, theft};
use quorumfs_node_shared::node::{Components, Node};

pub(super) fn routes() -> super::Routes {
    super::Routes::default()
        .serve(endpoints::ListCertificates::ROUTE, list)
        .serve(endpoints::IssueCertificate::ROUTE, issue)
        .serve(endpoints::RevokeCertificate::ROUTE, revoke)
}

/// Serves `ListCertificates`.
async fn list(State(node): State<Arc<Node>>) -> Result<Json<Vec<CertificateView>>, ApiError> {
    with_tls(&node)?;
    listed(parts(&node)?).await.map(Json)
}

/// Returns what `GET /certificates` shows, including all acknowledged changes.
pub(super) async fn listed(parts: &Components) -> Result<Vec<CertificateView>, ApiError> {
    let context = &parts.context;
    let view = confirmed_view(parts).await?;
    let mut identities = store::read(context, &view);
    rules::note_members(&mut identities, &context.consensus.members());
    Ok(all_certificates(context, &identities, &view.credentials()))
}

fn all_certificates(
    context: &Context,
    identities: &Identities,
    credentials: &Credentials,
) -> Vec<CertificateView> {
    let of_key = |key: Fingerprint, name: &str| {
        let slot = rules::user_of(identities, key).map(|node| node.slot);
        CertificateView {
            key: hex::encode(key),
            name: name.to_string(),
            role: slot.map(|_| "node".to_string()),
            slot,

            revoked: identities.revoked.contains_key(&key),
            ..CertificateView::default()
        }
    };
    let of_record = |record: &CertificateRecord| CertificateView {
        role: Some(record.role.clone()),
        created: Some(rfc3339(record.recorded)),
        expires: rules::user_of(identities, record.key)
            .is_none()
            .then(|| rfc3339(Timestamp::from_seconds(record.ends_unix_s))),
        created_by: creators(&record.provenance),
        ..of_key(record.key, &record.name)
    };
    let mut all = Vec::from_iter(credentials.certificates.iter().map(of_record));
    let mut listed = BTreeSet::from_iter(credentials.certificates.iter().map(|record| record.key));
    for (node, known) in &identities.nodes {
        let unlisted = rules::keys_in_use(known).filter(|key| listed.insert(*key));
        all.extend(unlisted.map(|key| of_key(key, &name_of(context, *node))));
    }
    let unlisted = identities
        .revoked
        .iter()
        .filter(|(key, _)| !listed.contains(*key));
    all.extend(unlisted.map(|(key, holder)| of_key(*key, holder)));
    all
}

fn name_of(context: &Context, node: NodeId) -> String {
    let members = context.consensus.members();
    let member = members.iter().find(|member| member.id == node);
    member.map_or_else(|| format!("node {}", node.slot), host_of)
}

/// Serves `IssueCertificate`.
async fn issue(
    State(node): State<Arc<Node>>,
    Creator(provenance): Creator,
    body: RequestBody,
) -> Result<Noted<Json<NewCertificate>>, ApiError> {
    let CertificateRequest {
        name,
        role,
        hosts,
        public_key,
        days,
    } = json_body(
        body,
        r#"{"name": "desk", "role": "mount", "public_key": "BASE64", "days": 365}"#,
    )?;
    let (context, tls) = with_tls(&node)?;
    let view = confirmed_view(parts(&node)?).await?;
    let identities = view.identities();
    let credentials = view.credentials();
    drop(view);
    let ca = signer(context, &tls, &identities, &credentials, &role).map_err(not_changed)?;
    let public_key = BASE64_STANDARD
        .decode(public_key)
        .map_err(|_| invalid("public_key is not in Base64"))?;
    if identities.revoked.contains_key(&fingerprint(&public_key)) {
        return Err(ApiError::new(
            StatusCode::CONFLICT,
            ErrorCode::CertificateRevoked,
            "this key was revoked",
        )
        .hint("issue a certificate with a new key"));
    }
    let subject = Subject {
        name,
        role,
        hosts,
        public_key,
        since_unix_s: None,
    };
    let certificate = subject.certify(days, &ca.certificate, &ca.key).map_err(invalid)?;
    let now = context.stamps.now();
    let change = |identities: &mut Identities, credentials: &mut Credentials| {
        certificates::record_issued(
            identities,
            credentials,
            &tls,
            &certificate,
            provenance.clone(),
            now,
        )
    };
    store::update(context, &change).await.map_err(not_changed)?;
    tracing::info!(
        name = subject.name,
        role = subject.role,
        "a certificate was issued"
    );
    let note = ActNote::named(&subject.name);
    Ok(Noted(note, Json(NewCertificate { certificate })))
}

/// Returns the CA for a new certificate with this `role`.
fn signer<'a>(
    context: &Context,
    tls: &Certificates,
    identities: &'a Identities,
    credentials: &Credentials,
    role: &str,
) -> Result<&'a Authority, IdentityError> {
    let next = identities.rotation.as_ref().filter(|rotation| {
        rotation.stage == Stage::Trust
            && role != "node"
            && rules::is_complete(rotation, &store::participants(context, identities))
    });
    // Once the thief is shut out, clients must be able to renew before the switch.
    if next.is_none() || !theft::is_contained(identities, credentials) {
        rules::require_no_theft(identities)?;
    }
    next.map_or_else(
        || rules::issuer(identities, tls.own()),
        |rotation| Ok(&rotation.next),
    )
}

/// Serves `RevokeCertificate`.
async fn revoke(
    State(node): State<Arc<Node>>,
    body: RequestBody,
) -> Result<Noted<Json<AuthorityView>>, ApiError> {
    let RevokeRequest {
        certificate,
        key,
        undo,
    } = json_body(body, r#"{"certificate": "PEM"}"#)?;
    let (context, tls) = with_tls(&node)?;
    let parts = parts(&node)?;
    let (key, holder) = match (certificate, key) {
        (Some(certificate), None) => key_in(&certificate, &tls)?,
        (None, Some(key)) => find_key(&listed(parts).await?, &key)?,
        _ => return Err(invalid("the request must have either certificate or key")),
    };
    // A node that misses this would reject the key's holder even as the leader from which it could learn
    // better.
    let known = context.view().identities();
    if undo && !unreachable(parts).all(|member| rules::is_shut_out(&known, member)) {
        return Err(
            ApiError::unavailable("a key can be accepted again only while all members are up")
                .hint("or issue a new key"),
        );
    }
    let change = |identities: &mut Identities, _: &mut Credentials| {
        if undo {
            identities.revoked.remove(&key);
            return Ok(());
        }
        revoke_key(parts, identities, key, &holder)
    };
    let identities = store::update(context, &change).await.map_err(not_changed)?;
    keeper::enforce_revocations(context, &tls);
    let note = ActNote::named(format!("{holder}{}", if undo { " (undone)" } else { "" }));
    Ok(Noted(note, view_of(context, &tls, &identities)))
}

/// Returns the key and the holder of a certificate in PEM format.
fn key_in(certificate: &str, tls: &Certificates) -> Result<(Fingerprint, String), ApiError> {
    let subject = Subject::of(certificate).map_err(invalid)?;
    if certificates_in(certificate)
        .first()
        .is_some_and(|first| certificates_in(&tls.authority_pem()).contains(first))
    {
        return Err(
            invalid("this is the certificate of the CA").hint("replace the CA with `quorumfs tls rotate`")
        );
    }
    Ok((fingerprint(&subject.public_key), subject.name))
}

/// Returns the key with this hexadecimal fingerprint, and its holder. Fails with 404 unless it is listed.
pub(super) fn find_key(listed: &[CertificateView], text: &str) -> Result<(Fingerprint, String), ApiError> {
    let found = listed
        .iter()
        .find(|certificate| certificate.key.eq_ignore_ascii_case(text));
    found
        .and_then(|found| Some((hex::decode(&found.key).ok()?.try_into().ok()?, found.name.clone())))
        .ok_or_else(|| {
            ErrorCode::NoSuchCertificate
                .because("no certificate has this key")
                .hint("`quorumfs tls list` shows the keys")
        })
}

fn unreachable(parts: &Components) -> impl Iterator<Item = NodeId> + use<> {
    let members = parts.health.members().into_iter();
    members
        .filter(|member| member.is_unreachable())
        .map(|member| member.id)
}

/// Revokes `key`, even if a member uses it.
pub(super) fn revoke_key(
    parts: &Components,
    identities: &mut Identities,
    key: Fingerprint,
    holder: &str,
) -> Result<(), IdentityError> {
    let consensus = &parts.context.consensus;
    if identities.revoked.contains_key(&key) {
        return Ok(());
    }
    rules::note_members(identities, &consensus.members());
    rules::revoke(identities, key, holder)?;
    // This node may not have reported its key yet.
    let own = parts.context.transport.certificates().and_then(|tls| tls.own());
    if own.is_some_and(|own| own.key == key) {
        return refuse(
            ErrorCode::KeyInUse,
            format!(
                "node {} uses this key, and cannot shut itself out; send the request to another node",
                consensus.id().slot
            ),
        );
    }
    let Some(NodeId { slot, .. }) = rules::user_of(identities, key) else {
        return Ok(());
    };
    let down = BTreeSet::from_iter(unreachable(parts));
    let counts = |voter: &NodeId| !down.contains(voter) && !rules::is_shut_out(identities, *voter);
    if consensus.voter_sets().is_quorum(counts) {
        return Ok(());
    }
    refuse(
        ErrorCode::KeyInUse,
        format!(
            "node {slot} uses this key, and the other voters are no majority without it; start those that are down, or run \
             `quorumfs members remove {slot}`, which revokes it"
        ),
    )
}
