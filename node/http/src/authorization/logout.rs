//! Ends a user's login on all nodes, so that a copy of its cookie is of no use.
//!
//! A token that a browser has stored stays valid, because other programs may use it.

use std::time::Duration;

use axum::http::HeaderMap;
use quorumfs_metadata::{LogBody, level};
use quorumfs_node_cluster::administration::{AdminRequest, ask_leader};
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};

use super::accounts::expiry_of;
use super::{Authorizer, request_token};
use crate::parts;

/// Long enough for an election.
const TIMEOUT: Duration = Duration::from_secs(10);

impl Authorizer {
    /// Ends the login in `headers`, if they have a valid one.
    pub(super) async fn log_out(&self, mut headers: HeaderMap) -> Result<(), ApiError> {
        self.prefer_valid_cookie(&mut headers);
        let Ok(Some(token)) = request_token(&headers) else {
            return Ok(());
        };
        let person = match self.admit(&token).await {
            Ok(admission) => admission.person,
            Err(error) if error.code == ErrorCode::TokenRefused => None,
            Err(_) => return Err(still_valid()),
        };
        if !person.is_some_and(|person| person.has_password) {
            return Ok(());
        }
        let context = &parts(&self.node)?.context;
        if context.feature_level() < level::LAPTOPS {
            return Ok(());
        }
        let request = AdminRequest::Commit(LogBody::EndLogin {
            account: token.id,
            expires_s: expiry_of(&token),
        });
        let ended = ask_leader(context, request, TIMEOUT).await;
        ended.map_err(|_| still_valid())?;
        // If this fails, this node only learns of the end a little later, like the others.
        let _ = context.catch_up().await;
        Ok(())
    }
}

fn still_valid() -> ApiError {
    ApiError::unavailable(
        "this browser is logged out, but the cluster is unavailable and could not end the login",
    )
    .hint("if somebody may have copied its cookie, change your password later")
}
