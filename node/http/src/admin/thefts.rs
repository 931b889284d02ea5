//! `/thefts`: shuts out a stolen machine, by the rules of [`theft`].

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use quorumfs_api::endpoints;
use quorumfs_api::identities::{TheftRequest, TheftsView};
use quorumfs_api::time::rfc3339;
use quorumfs_metadata::identities::{Credentials, Identities};
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_gateway::files::json_body::json_body;
use quorumfs_proto::Timestamp;

use super::authority::{invalid, not_changed, with_tls};
use super::certificates::{find_key, listed, revoke_key};
use super::leader::confirmed_view;
use super::{RequestBody, parts};
use quorumfs_node_shared::identities::{keeper, store, theft};
use quorumfs_node_shared::node::Node;

/// The longest host name.
const NAME_BYTES_MAX: usize = 253;
/// If the stolen node has led, the secrets are replaced only after an election.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);

fn view_of(credentials: &Credentials) -> Json<TheftsView> {
    let machines = credentials.thefts.iter();
    Json(TheftsView {
        machines: machines
            .map(|(name, time)| (name.clone(), rfc3339(*time)))
            .collect(),
        exposed: credentials.exposure.is_some(),
    })
}

pub(super) fn routes() -> super::Routes {
    super::Routes::default()
        .serve(endpoints::ListThefts::ROUTE, list)
        .serve(endpoints::ReportTheft::ROUTE, report)
}

/// Serves `ListThefts`.
async fn list(State(node): State<Arc<Node>>) -> Result<Json<TheftsView>, ApiError> {
    Ok(view_of(&confirmed_view(parts(&node)?).await?.credentials()))
}

/// Serves `ReportTheft`.
async fn report(State(node): State<Arc<Node>>, body: RequestBody) -> Result<Json<TheftsView>, ApiError> {
    let request: TheftRequest = json_body(body, r#"{"name": "d", "keys": ["HEX"], "node": true}"#)?;
    if !(1..=NAME_BYTES_MAX).contains(&request.name.len()) {
        return Err(invalid(format!("name must have 1 to {NAME_BYTES_MAX} bytes")));
    }
    let (context, tls) = with_tls(&node)?;
    let parts = parts(&node)?;
    let listed = listed(parts).await?;
    let keys = request.keys.iter().map(|text| find_key(&listed, text));
    let keys = keys.collect::<Result<Vec<_>, _>>()?;
    let now = context.stamps.now();
    let since = request
        .stolen_unix_s
        .map(|seconds| now.min(Timestamp::from_seconds(seconds.into())));
    let change = |identities: &mut Identities, credentials: &mut Credentials| {
        // This is a repetition after a lost response, and the secrets may be replaced already.
        if credentials.thefts.get(&request.name) == Some(&now) {
            return Ok(());
        }
        for (key, holder) in &keys {
            revoke_key(parts, identities, *key, holder)?;
        }
        for name in request
            .slot
            .iter()
            .map(u16::to_string)
            .chain([request.name.clone()])
        {
            theft::report(credentials, &name, now);
        }
        if request.node {
            theft::expose(credentials, since);
        }
        Ok(())
    };
    store::update(context, &change).await.map_err(not_changed)?;
    keeper::enforce_revocations(context, &tls);
    let is_replaced = || !theft::has_exposed_secrets(&context.view().credentials());
    if !context.consensus.within(REPLACEMENT_TIMEOUT, is_replaced).await {
        return Err(ApiError::unavailable(
            "the machine's keys are revoked, but no leader has replaced the keys of S3 and of the CA yet",
        ));
    }
    Ok(view_of(&context.view().credentials()))
}
