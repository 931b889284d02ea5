//! `/authority`: shows, adopts and replaces the cluster's CA.
//!
//! Invariant: no response contains a private key.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::http::StatusCode;
use quorumfs_api::endpoints;
use quorumfs_api::identities::{
    AdoptRequest, AuthorityView, RevokedKey, RotationAction, RotationRequest, RotationView,
};
use quorumfs_api::time::rfc3339;
use quorumfs_metadata::identities::{Credentials, Identities, Rotation, Stage};
use quorumfs_metadata::machines::CredentialId;
use quorumfs_node_cluster::replication::Context;
use quorumfs_node_gateway::files::authorship::machine_of;
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::json_body::json_body;
use quorumfs_proto::Timestamp;
use quorumfs_runtime::tls::Certificates;
use quorumfs_runtime::tls::issue::certificate_of_key;

use super::leader::confirmed_view;
use super::{RequestBody, parts};
use quorumfs_node_shared::identities::rules::{self, IdentityError};
use quorumfs_node_shared::identities::{keeper, store};
use quorumfs_node_shared::node::Node;

/// Returns the response to a change of the identities that has failed.
pub(super) fn not_changed(error: IdentityError) -> ApiError {
    match error {
        IdentityError::Refused(code, reason) => ApiError::new(StatusCode::CONFLICT, code, reason),
        IdentityError::Unavailable(reason) => ApiError::unavailable(reason),
    }
}

/// Fails with 409 unless the node uses TLS.
pub(super) fn with_tls(node: &Node) -> Result<(&Context, Arc<Certificates>), ApiError> {
    let context = &parts(node)?.context;
    let tls = context
        .transport
        .certificates()
        .ok_or_else(|| ErrorCode::NoAuthority.because("this cluster does not use TLS"))?;
    Ok((context, tls))
}

pub(super) fn invalid(reason: impl std::fmt::Display) -> ApiError {
    ErrorCode::InvalidParameter.because(format!("{reason:#}"))
}

pub(super) fn view_of(context: &Context, tls: &Certificates, identities: &Identities) -> Json<AuthorityView> {
    let describe = |rotation: &Rotation| {
        let waiting = store::participants(context, identities).into_iter().filter_map(|member| {
            let reason = match rotation.reports.get(&member) {
                Some(report) => report.as_ref().err()?,
                None => "has not reported; start it if it is down. `quorumfs tls revoke NODE` leaves it out, and so does `quorumfs stolen NODE`",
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

pub(super) fn routes() -> super::Routes {
    super::Routes::default()
        .serve(endpoints::GetAuthority::ROUTE, show)
        .serve(endpoints::AdoptAuthority::ROUTE, adopt)
        .serve(endpoints::RotateAuthority::ROUTE, rotate)
}

/// Serves `GetAuthority`.
async fn show(State(node): State<Arc<Node>>) -> Result<Json<AuthorityView>, ApiError> {
    let (context, tls) = with_tls(&node)?;
    Ok(view_of(
        context,
        &tls,
        &confirmed_view(parts(&node)?).await?.identities(),
    ))
}

/// Serves `AdoptAuthority`.
async fn adopt(
    State(node): State<Arc<Node>>,
    headers: HeaderMap,
    body: RequestBody,
) -> Result<Json<AuthorityView>, ApiError> {
    let AdoptRequest { key, reserved_slots } = json_body(body, r#"{"key": "PEM"}"#)?;
    let (context, tls) = with_tls(&node)?;
    let ca = rules::authority_of(
        certificate_of_key(&tls.authority_pem(), &key).map_err(invalid)?,
        key,
    );
    if tls.issuer() != Some(ca.fingerprint) {
        return Err(invalid("this key has not signed the node's certificate"));
    }
    let change = |identities: &mut Identities, _: &mut Credentials| {
        if (identities.rotation.as_ref()).is_some_and(|rotation| rotation.stage != Stage::Withdraw) {
            return Err(IdentityError::Refused(
                ErrorCode::RotationRefused,
                "the CA is being replaced; finish or cancel that first".into(),
            ));
        }
        identities.authority = Some(ca.clone());
        identities.reserved_slots = reserved_slots.iter().copied().collect();
        Ok(())
    };
    let identities = store::update(context, &change).await.map_err(not_changed)?;
    // The machine keeps its copy of the key.
    if let Some(machine) = machine_of(&headers) {
        node.sightings().note(CredentialId::key(&ca.fingerprint), machine);
    }
    // The next client must not see the long certificate. The keeper repeats and reports a failure.
    if keeper::is_unfit(&tls) {
        let _ = keeper::renew(context, tls.clone()).await;
    }
    Ok(view_of(context, &tls, &identities))
}

/// Serves `RotateAuthority`.
async fn rotate(State(node): State<Arc<Node>>, body: RequestBody) -> Result<Json<AuthorityView>, ApiError> {
    let RotationRequest {
        action,
        stolen_unix_s,
    } = json_body(body, r#"{"action": "begin"}"#)?;
    let (context, tls) = with_tls(&node)?;
    let stolen_at = stolen_unix_s.map(|seconds| Timestamp::from_seconds(seconds.into()));
    if stolen_at.is_some() && !matches!(action, RotationAction::Begin) {
        return Err(invalid("only the action begin takes stolen_unix_s"));
    }
    let next = rules::next_authority().map_err(|error| ApiError::internal(error.to_string()))?;
    let change = |identities: &mut Identities, credentials: &mut Credentials| match action {
        RotationAction::Begin => rules::begin_rotation(identities, &next, stolen_at),
        RotationAction::Switch => {
            let participants = store::participants(context, identities);
            rules::switch(identities, &participants)
        }
        RotationAction::Cancel if credentials.exposure.is_some() => rules::refuse(
            ErrorCode::RotationRefused,
            "a thief has the key of the old CA, so this rotation can only be finished; run `quorumfs tls rotate`",
        ),
        RotationAction::Cancel => rules::cancel_rotation(identities),
    };
    Ok(view_of(
        context,
        &tls,
        &store::update(context, &change).await.map_err(not_changed)?,
    ))
}
