//! `/invitations`: creates, lists and revokes invitations. Machines redeem them on the gRPC port.
//!
//! The invitation of a mount or a worker creates its token at once, so that the administrator sees any error.
//! Nobody learns that token's first secret, which the redemption replaces. The invitation of a user has a
//! token for each folder, and one redemption gives a secret to all of them.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use quorumfs_api::access::{Scope, TokenRequest};
use quorumfs_api::endpoints;
use quorumfs_api::identities::{InvitationRequest, InvitationView, InvitedNode, NewInvitation};
use quorumfs_api::time::rfc3339;
use quorumfs_metadata::identities::{Credentials, Identities, InvitationRecord, Seat};
use quorumfs_metadata::{TokenId, level};
use quorumfs_node_cluster::administration::AdminError;
use quorumfs_node_cluster::replication::Context;
use quorumfs_node_gateway::files::Gateway;
use quorumfs_node_gateway::files::authorship::{ActNote, Noted};
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::json_body::json_body;
use quorumfs_node_gateway::files::path::{display, joined};
use quorumfs_proto::Sha256;
use quorumfs_proto::name::is_plain;
use quorumfs_proto::token_role::TokenRole;
use quorumfs_runtime::invitation::{Invitation, UserInvitation};

use super::authority::{invalid, not_changed, with_tls};
use super::leader::confirmed_view;
use super::provenance::{self, Creator, creators};
use super::{RequestBody, Urls, parts, refusal, token_views, tokens};
use quorumfs_node_shared::identities::{rules, store};
use quorumfs_node_shared::node::Node;
use quorumfs_node_shared::people;
use quorumfs_node_shared::token_text::{TokenText, parse_token_id};

const DEFAULT_SECONDS: u64 = 86_400;
const SECONDS_MAX: u64 = 366 * 86_400;
const HOST_BYTES_MAX: usize = 253;
const ONE_KIND: &str = "the request must have exactly one of node, mount and volumes";
const ALONE: &str = "invite the second node with `quorumfs invite` instead, which also adds it to the first node's settings; without \
    that, the first node would found a new cluster after losing its disk";

fn view_of(context: &Context, id: TokenId, record: &InvitationRecord) -> Result<InvitationView, ApiError> {
    let view = context.view();
    let mut tokens = Vec::new();
    if record.node.is_none() {
        for (token, _) in view.invited_tokens(id).map_err(|fault| refusal(fault.into()))? {
            tokens.extend(token_views::stored_view(&view, token).map_err(refusal)?);
        }
    }
    let directories = tokens.iter().map(|token| token.directory.clone()).collect();
    let token = tokens.into_iter().next();
    let (kind, name) = match (&record.node, &token) {
        (Some(seat), _) => (if seat.is_witness { "witness" } else { "node" }, seat.host()),
        (_, Some(token)) if !token.mount => ("volumes", token.machine()),
        _ => ("mount", token.as_ref().map_or("", |token| &token.name)),
    };
    let state = match record.redeemed_by {
        Some(_) => "used",
        None if rules::is_open(record, context.stamps.now()) => "open",
        None => "expired",
    };
    Ok(InvitationView {
        id: format!("{:016x}", id.0),
        name: name.into(),
        kind: kind.into(),
        state: state.into(),
        slot: record.node.as_ref().map(|seat| seat.slot),
        token,
        directories,
        created: rfc3339(record.created),
        expires: rfc3339(record.expires),
        created_by: creators(&view.provenance(id).map_err(refusal)?),
    })
}

pub(super) fn routes() -> super::Routes {
    super::Routes::default()
        .serve(endpoints::ListInvitations::ROUTE, list)
        .serve(endpoints::CreateInvitation::ROUTE, create)
        .serve(endpoints::RevokeInvitation::ROUTE, revoke)
}

/// Serves `ListInvitations`.
async fn list(State(node): State<Arc<Node>>) -> Result<Json<Vec<InvitationView>>, ApiError> {
    let parts = parts(&node)?;
    let mut all = Vec::from_iter(store::read(&parts.context, &confirmed_view(parts).await?).invitations);
    all.sort_by_key(|(_, record)| record.created);
    Ok(Json(
        all.iter()
            .map(|(id, record)| view_of(&parts.context, *id, record))
            .collect::<Result<_, _>>()?,
    ))
}

/// Serves `CreateInvitation`.
async fn create(
    State(node): State<Arc<Node>>,
    Extension(urls): Extension<Urls>,
    Extension(gateway): Extension<Gateway>,
    creator: Creator,
    body: RequestBody,
) -> Result<Noted<(StatusCode, Json<NewInvitation>)>, ApiError> {
    let request: InvitationRequest = json_body(body, r#"{"mount": {"name": "desk", "scope": "write"}}"#)?;
    let seconds = request.seconds.unwrap_or(DEFAULT_SECONDS);
    if !(1..=SECONDS_MAX).contains(&seconds) {
        return Err(invalid("an invitation must last between a second and a year"));
    }
    let (context, tls) = with_tls(&node)?;
    // This catches up with the leader.
    let identities = store::update(context, &|_, _| Ok(()))
        .await
        .map_err(not_changed)?;
    let issuer = rules::issuer(&identities, tls.own()).map(|ca| ca.fingerprint);
    // Only a node needs a certificate, and so the key of the CA.
    let fingerprint = match issuer {
        Err(error) if request.node.is_none() => tls.issuer().ok_or_else(|| not_changed(error))?,
        issuer => issuer.map_err(not_changed)?,
    };
    let members = context.consensus.members();
    let mut taken = context.placement.quorum().awaited();
    taken.extend(members.iter().map(|member| member.id.slot));
    let is_worker = request.volumes.is_some();
    let token = match (request.mount, request.volumes) {
        (mount, None) => mount.map(|token| TokenRequest {
            mount: true,
            directory: super::tokens::typed(token.directory),
            ..token
        }),
        (Some(_), Some(_)) => return Err(invalid(ONE_KIND)),
        (None, Some(name)) => Some(TokenRequest::in_role(TokenRole::Worker { name }, Scope::Admin)),
    };
    let is_for_user = (token.as_ref()).is_some_and(|token| token.user.is_some() && token.directory.is_none());
    let (seat, wanted) = match (request.node, token) {
        (Some(guest), None) => {
            taken.extend(&guest.reserved_slots);
            (Some(seat_of(context, guest)?), Vec::new())
        }
        (None, Some(token)) if is_for_user => (None, by_folder(context, &token)?),
        (None, Some(token)) => (None, vec![token]),
        _ => return Err(invalid(ONE_KIND)),
    };
    let mut warning = (seat.is_some() && members.len() == 1).then(|| ALONE.to_string());
    // Only the first addresses fit, and this node is known to be up.
    let mut addresses = Vec::from_iter(members.into_iter().map(|member| member.addresses.grpc));
    addresses.sort_by_key(|address| *address != node.own().addresses.grpc);
    addresses.dedup();
    let text = Invitation {
        host: seat.as_ref().map(|seat| seat.host().to_string()),
        is_worker,
        addresses,
        fingerprint,
        secret: rand::random(),
    };
    let id = TokenText::random().id;
    let mut token_ids = Vec::new();
    let storing = async {
        for token in wanted {
            let own = if token_ids.is_empty() {
                TokenText::with_id(id)
            } else {
                TokenText::random()
            };
            token_ids.push(own.id);
            let part_of = is_for_user.then_some(id);
            let created =
                tokens::create_token(&node, &gateway, urls.clone(), own, token, &creator, part_of).await?;
            warning = created.warning.or(warning.take());
        }
        let created = context.stamps.now();
        let record = InvitationRecord {
            secret: Sha256::of(&text.secret),
            node: seat.clone(),
            created,
            expires: created.plus(Duration::from_secs(seconds)),
            redeemed_by: None,
        };
        let change = |identities: &mut Identities, _: &mut Credentials| {
            rules::invite(identities, id, record.clone(), taken.clone())
        };
        store::update(context, &change).await.map_err(not_changed)
    };
    let stored: Result<_, ApiError> = storing.await;
    if stored.is_err() {
        for token in token_ids {
            // If this fails too, the token is listed, but nobody has its secret.
            drop(tokens::remove(&node, token).await);
        }
    } else if seat.is_some() {
        provenance::record(&node, id, &creator.0).await?;
    }
    let view = view_of(context, id, &stored?.invitations[&id])?;
    let invitation = if is_for_user {
        UserInvitation::whole(text).encode()
    } else {
        text.encode()
    };
    let note = ActNote::named(format!("{} {} {}", view.id, view.kind, view.name));
    Ok(Noted(
        note,
        (
            StatusCode::CREATED,
            Json(NewInvitation {
                invitation,
                warning,
                view,
            }),
        ),
    ))
}

/// Returns a request like `token` for each folder of its user.
fn by_folder(context: &Context, token: &TokenRequest) -> Result<Vec<TokenRequest>, ApiError> {
    if context.feature_level() < level::LAPTOPS {
        return Err(ErrorCode::MembershipRefused.because(AdminError::upgrade_incomplete().to_string()));
    }
    let (view, name) = (context.view(), token.user.as_deref().unwrap_or_default());
    let folders = view.folders_of(people::rules::user(&view.people(), name)?);
    let folders = folders.map_err(people::folders::unreadable)?;
    if folders.is_empty() {
        return Err(ErrorCode::NotFound.because(format!("all folders of {name} are gone")));
    }
    Ok(Vec::from_iter(folders.iter().map(|folder| TokenRequest {
        directory: Some(display(&joined(&folder.path))),
        ..token.clone()
    })))
}

fn seat_of(context: &Context, guest: InvitedNode) -> Result<Seat, ApiError> {
    let seat = Seat {
        slot: 0,
        address: guest.grpc_address,
        is_witness: guest.witness,
    };
    let parsed = seat.address.parse::<axum::http::uri::Authority>().ok();
    let is_host = (1..=HOST_BYTES_MAX).contains(&seat.host().len()) && is_plain(seat.host(), b"-_.:");
    if !is_host
        || parsed
            .and_then(|parsed| parsed.port_u16())
            .is_none_or(|port| port == 0)
    {
        return Err(invalid("grpc_address must be HOST:PORT"));
    }
    match context
        .consensus
        .members()
        .iter()
        .find(|member| member.addresses.grpc.eq_ignore_ascii_case(&seat.address))
    {
        Some(member) => Err(ErrorCode::MembershipRefused
            .because(format!("{} is already node {}", seat.host(), member.id.slot))
            .hint("to set it up again, first remove it")),
        None => Ok(seat),
    }
}

/// Serves `RevokeInvitation`.
async fn revoke(State(node): State<Arc<Node>>, Path(text): Path<String>) -> Result<StatusCode, ApiError> {
    let parts = parts(&node)?;
    let mut known = store::read(&parts.context, &confirmed_view(parts).await?).invitations;
    let (id, record) = parse_token_id(&text)
        .and_then(|id| known.remove_entry(&id))
        .ok_or_else(|| {
            ErrorCode::NoSuchInvitation
                .because(format!("there is no invitation '{text}'"))
                .hint("`quorumfs invite --list` shows the IDs")
        })?;
    let Some(seat) = record.node else {
        let invited = parts.context.view().invited_tokens(id);
        for (token, _) in invited.map_err(|fault| refusal(fault.into()))? {
            tokens::remove(&node, token).await?;
        }
        return Ok(StatusCode::NO_CONTENT);
    };
    let change = |identities: &mut Identities, _: &mut Credentials| {
        if let Some(key) = identities
            .invitations
            .get(&id)
            .and_then(|record| record.redeemed_by)
        {
            rules::revoke_unused(identities, &parts.context.consensus.members(), key, seat.host())?;
        }
        identities.invitations.remove(&id);
        Ok(())
    };
    store::update(&parts.context, &change)
        .await
        .map_err(not_changed)?;
    Ok(StatusCode::NO_CONTENT)
}
