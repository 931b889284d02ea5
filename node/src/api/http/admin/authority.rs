//! `/authority` and `/certificates`: shows, adopts and replaces the cluster's CA, and issues and revokes certificates.
//!
//! Invariant: no response contains a private key.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use axum::Json;
use axum::extract::State;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorumfs_api::errors;
use quorumfs_api::identities::{
    AdoptRequest, AuthorityView, CertificateRequest, NewCertificate, RevokeRequest, RevokedKey,
    RotationAction, RotationRequest, RotationView,
};
use quorumfs_api::time::rfc3339;
use quorumfs_metadata::identities::{Authority, Identities, Rotation, Stage};
use quorumfs_node_cluster::replication::Context;
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_gateway::files::json_body::json_body;
use quorumfs_runtime::tls::issue::{Subject, certificate_of_key, new_authority};
use quorumfs_runtime::tls::{Certificates, certificates_in, fingerprint};

use super::leader::{confirmed_view, unsupported};
use super::{RequestBody, parts};
use crate::identities::rules::{self, IdentityError};
use crate::identities::{keeper, store};
use crate::node::Node;

impl From<IdentityError> for ApiError {
    fn from(error: IdentityError) -> ApiError {
        match error {
            IdentityError::Refused(code, reason) => ApiError::conflict(code, reason),
            IdentityError::Unsupported => unsupported("short invitations and the management of certificates"),
            IdentityError::Unavailable(reason) => ApiError::unavailable(reason),
        }
    }
}

/// Fails with 409 unless the node uses TLS.
pub(super) fn with_tls(node: &Node) -> Result<(&Context, Arc<Certificates>), ApiError> {
    let context = &parts(node)?.context;
    let tls = context
        .transport
        .certificates()
        .ok_or_else(|| ApiError::conflict("no_authority", "this cluster does not use TLS"))?;
    Ok((context, tls))
}

pub(super) fn invalid(reason: impl std::fmt::Display) -> ApiError {
    ApiError::bad_request("invalid_parameter", format!("{reason:#}"))
}

fn authority_of((certificate, key): (String, String)) -> Authority {
    let fingerprint = certificates_in(&certificate)
        .first()
        .map(|der| fingerprint(der))
        .unwrap_or_default();
    Authority {
        fingerprint,
        certificate,
        key,
    }
}

fn view_of(context: &Context, tls: &Certificates, identities: &Identities) -> Json<AuthorityView> {
    let describe = |rotation: &Rotation| {
        let waiting = store::participants(context).into_iter().filter_map(|member| {
            let reason = match rotation.reports.get(&member) {
                Some(report) => report.as_ref().err()?,
                None => "has not reported; if it is down, start or remove it",
            };
            Some(format!("node {}: {reason}", member.slot))
        });
        RotationView {
            fingerprint: hex::encode(rotation.next.fingerprint),
            stage: rotation.stage.to_string(),
            waiting_for: waiting.collect(),
            stolen_at: rotation.stolen_at.map(rfc3339),
        }
    };
    Json(AuthorityView {
        certificates: tls.authority_pem(),
        fingerprint: rules::issuer(identities, tls.own())
            .ok()
            .map(|ca| hex::encode(ca.fingerprint)),
        rotation: identities.rotation.as_ref().map(describe),
        revoked: Vec::from_iter(identities.revoked.iter().map(|(key, holder)| RevokedKey {
            key: hex::encode(key),
            holder: holder.clone(),
        })),
    })
}

/// Returns the state of the CA.
#[utoipa::path(
    get,
    path = "/authority",
    tag = "tokens",
    responses(
        (status = 200, description = "The state of the CA", body = AuthorityView),
        (status = 409, description = "The cluster does not use TLS"),
        errors::NoLeader,
    )
)]
pub(super) async fn show(State(node): State<Arc<Node>>) -> Result<Json<AuthorityView>, ApiError> {
    let (context, tls) = with_tls(&node)?;
    Ok(view_of(
        context,
        &tls,
        &confirmed_view(parts(&node)?).await?.identities(),
    ))
}

/// Copies the key of the nodes' CA to every node, so that each can invite nodes and renew its certificate.
#[utoipa::path(
    put,
    path = "/authority",
    tag = "tokens",
    request_body = AdoptRequest,
    responses(
        (status = 200, description = "The state of the CA", body = AuthorityView),
        (status = 409, description = "The cluster does not use TLS, or its CA is being replaced"),
        (status = 501, description = "Not all nodes are upgraded"),
        errors::NoLeader,
    )
)]
pub(super) async fn adopt(
    State(node): State<Arc<Node>>,
    body: RequestBody,
) -> Result<Json<AuthorityView>, ApiError> {
    let AdoptRequest { key, reserved_slots } = json_body(body, r#"{"key": "PEM"}"#)?;
    let (context, tls) = with_tls(&node)?;
    let ca = authority_of((
        certificate_of_key(&tls.authority_pem(), &key).map_err(invalid)?,
        key,
    ));
    if tls.issuer() != Some(ca.fingerprint) {
        return Err(invalid("this key has not signed the node's certificate"));
    }
    let change = |identities: &mut Identities| {
        if identities.rotation.is_some() {
            return Err(IdentityError::Refused(
                "rotation_refused",
                "the CA is being replaced; finish or cancel that first".into(),
            ));
        }
        identities.authority = Some(ca.clone());
        identities.reserved_slots = reserved_slots.iter().copied().collect();
        Ok(())
    };
    Ok(view_of(context, &tls, &store::update(context, &change).await?))
}

/// Takes a step in the replacement of the CA. Every node holds the new CA's key.
#[utoipa::path(
    post,
    path = "/authority/rotation",
    tag = "tokens",
    request_body = RotationRequest,
    responses(
        (status = 200, description = "The state of the CA", body = AuthorityView),
        (status = 409, description = "The step is not possible now"),
        (status = 501, description = "Not all nodes are upgraded"),
        errors::NoLeader,
    )
)]
pub(super) async fn rotate(
    State(node): State<Arc<Node>>,
    body: RequestBody,
) -> Result<Json<AuthorityView>, ApiError> {
    let RotationRequest {
        action,
        stolen_unix_s,
    } = json_body(body, r#"{"action": "begin"}"#)?;
    let (context, tls) = with_tls(&node)?;
    let stolen_at = stolen_unix_s.map(|seconds| (UNIX_EPOCH + Duration::from_secs(seconds.into())).into());
    if stolen_at.is_some() && !matches!(action, RotationAction::Begin) {
        return Err(invalid("only the action begin takes stolen_unix_s"));
    }
    let next = authority_of(new_authority().map_err(|error| ApiError::internal(error.to_string()))?);
    let change = |identities: &mut Identities| match action {
        RotationAction::Begin => rules::begin_rotation(identities, &next, stolen_at),
        RotationAction::Switch => rules::switch(identities, &store::participants(context)),
        RotationAction::Cancel => rules::cancel_rotation(identities),
    };
    Ok(view_of(context, &tls, &store::update(context, &change).await?))
}

/// Issues a certificate. During a rotation, a client gets one from the new CA as soon as all nodes trust that.
#[utoipa::path(
    post,
    path = "/certificates",
    tag = "tokens",
    request_body = CertificateRequest,
    responses(
        (status = 200, description = "The certificate", body = NewCertificate),
        (status = 409, description = "The cluster does not hold the key of its CA, or the holder's key is revoked"),
        errors::NoLeader,
    )
)]
pub(super) async fn issue(
    State(node): State<Arc<Node>>,
    body: RequestBody,
) -> Result<Json<NewCertificate>, ApiError> {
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
    let identities = confirmed_view(parts(&node)?).await?.identities();
    rules::require_no_theft(&identities)?;
    let public_key = BASE64_STANDARD
        .decode(public_key)
        .map_err(|_| invalid("public_key is not in Base64"))?;
    if identities.revoked.contains_key(&fingerprint(&public_key)) {
        return Err(ApiError::conflict("certificate_revoked", "this key was revoked")
            .hint("issue a certificate with a new key"));
    }
    let ca = match &identities.rotation {
        Some(rotation)
            if rotation.stage == Stage::Trust
                && role != "node"
                && rules::is_complete(rotation, &store::participants(context)) =>
        {
            &rotation.next
        }
        _ => rules::issuer(&identities, tls.own())?,
    };
    let subject = Subject {
        name,
        role,
        hosts,
        public_key,
        since_unix_s: None,
    };
    let certificate = subject.certify(days, &ca.certificate, &ca.key).map_err(invalid)?;
    tracing::info!(
        name = subject.name,
        role = subject.role,
        "a certificate was issued"
    );
    Ok(Json(NewCertificate { certificate }))
}

/// Revokes a key. Within seconds, the nodes reject all its certificates, also on open connections.
#[utoipa::path(
    post,
    path = "/certificates/revoke",
    tag = "tokens",
    request_body = RevokeRequest,
    responses(
        (status = 200, description = "The state of the CA", body = AuthorityView),
        (status = 409, description = "A member uses the key"),
        (status = 501, description = "Not all nodes are upgraded"),
        errors::NoLeader,
    )
)]
pub(super) async fn revoke(
    State(node): State<Arc<Node>>,
    body: RequestBody,
) -> Result<Json<AuthorityView>, ApiError> {
    let RevokeRequest { certificate, undo } = json_body(body, r#"{"certificate": "PEM"}"#)?;
    let (context, tls) = with_tls(&node)?;
    let subject = Subject::of(&certificate).map_err(invalid)?;
    if certificates_in(&certificate)
        .first()
        .is_some_and(|first| certificates_in(&tls.authority_pem()).contains(first))
    {
        return Err(
            invalid("this is the certificate of the CA").hint("replace the CA with `quorumfs tls rotate`")
        );
    }
    // A node that misses this would reject the key's holder even as the leader from which it could learn better.
    if undo
        && parts(&node)?
            .health
            .members()
            .iter()
            .any(|member| member.is_unreachable())
    {
        return Err(
            ApiError::unavailable("a key can be accepted again only while all members are up")
                .hint("or issue a new key"),
        );
    }
    let key = fingerprint(&subject.public_key);
    let change = |identities: &mut Identities| {
        if undo {
            identities.revoked.remove(&key);
            return Ok(());
        }
        rules::revoke(identities, &context.consensus.members(), key, &subject.name)
    };
    let identities = store::update(context, &change).await?;
    keeper::enforce_revocations(context, &tls);
    Ok(view_of(context, &tls, &identities))
}
