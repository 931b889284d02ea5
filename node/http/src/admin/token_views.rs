//! Describes tokens, share links and passwords, without their secrets.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::SystemTime;

use quorumfs_api::access::{LINK_SCOPE, PASSWORD_SCOPE, TokenView};
use quorumfs_api::time::rfc3339;
use quorumfs_metadata::backups::Job;
use quorumfs_metadata::machines::CredentialId;
use quorumfs_metadata::people::People;
use quorumfs_metadata::{Credential, Failure, Link, LinkState, TokenId, TokenReach, View};
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_gateway::files::path::{display, joined};
use quorumfs_node_shared::node::Node;
use quorumfs_proto::{Name, Timestamp};

use super::provenance::creators;
use super::{blocking, refusal};
use crate::authorization::accounts::has_link;
use crate::authorization::derived::{has_secret, issuer_rights, reaches};
use crate::authorization::scope_name;

/// A share link, with its issuer and its ID.
pub(super) type StoredLink = ((TokenId, TokenId), PresentLink);

/// The record of a share link, and what has become of it.
pub(super) struct PresentLink {
    record: Link,
    /// Where it leads now, or where it led at first if it does not work.
    pub(super) path: Vec<Name>,
    has_ended: bool,
    is_out_of_reach: bool,
}

impl PresentLink {
    pub(super) fn is_for_uploads(&self) -> bool {
        self.record.upload_bytes_left.is_some()
    }

    /// Whether it would end if its file or directory left the name.
    pub(super) fn depends_on_name(&self) -> bool {
        !self.has_ended && !self.is_out_of_reach && self.record.inode.is_some()
    }
}

/// Describes what the record of a token states.
pub(super) fn token_view(people: &People, id: TokenId, token: &Credential) -> TokenView {
    let user = (token.user.as_ref()).and_then(|holder| people.holder(holder.account));
    TokenView {
        id: format!("{:016x}", id.0),
        name: token.name.clone(),
        role: token.role.clone(),
        scope: scope_name(token.scope).into(),
        directory: display(&joined(&token.directory)),
        limited: token.reach == TokenReach::OwnDirectories,
        created: rfc3339(token.created),
        expires: token.expires.map(rfc3339),
        mount: token.is_for_mounts(),
        owner: token.owner.map(|owner| owner.to_string()),
        user: user.map(|(name, ..)| name.to_string()),
        ready: true,
        has_contact_key: token.contact_key.is_some(),
        ..TokenView::default()
    }
}

/// Describes an API token or a mount token, if it exists. This may scan directories, so it blocks.
pub(super) fn stored_view(view: &View, id: TokenId) -> Result<Option<TokenView>, Failure> {
    let token = view.credential(id)?;
    token.map(|token| present_view(view, id, &token)).transpose()
}

/// Like [`token_view`], with the state of the token's invitation and directory.
fn present_view(view: &View, id: TokenId, token: &Credential) -> Result<TokenView, Failure> {
    let mut described = token_view(&view.people(), id, token);
    described.invited = (view.identities().invitations.get(&token.invitation.unwrap_or(id)))
        .is_some_and(|invitation| invitation.redeemed_by.is_none());
    let path = if let TokenReach::Mount { root } = token.reach {
        described.ready = view.is_mount_token_ready(id);
        view.directory_path(root, &token.directory)?
    } else {
        view.token_directory(token)?
    };
    match path {
        Some(path) => described.directory = display(&joined(&path)),
        None => described.missing = true,
    }
    Ok(described)
}

fn job_view(id: TokenId, job: &Job) -> TokenView {
    TokenView {
        id: format!("{:016x}", id.0),
        name: job.settings.name.clone(),
        scope: "backup".into(),
        directory: display(&joined(&job.settings.directory)),
        created: rfc3339(job.created),
        ready: true,
        has_contact_key: true,
        ..TokenView::default()
    }
}

/// Describes the tokens that somebody can present, oldest first.
pub(super) fn all_tokens(view: &View) -> Result<Vec<TokenView>, Failure> {
    let mut tokens = Vec::new();
    for (id, token) in view.tokens()?.into_iter().chain(view.mount_credentials()?) {
        if has_secret(&token) && view.backup_job(id).is_none() {
            let mut described = present_view(view, id, &token)?;
            described.created_by = creators(&token.provenance);
            tokens.push((token.created, id, described));
        }
    }
    for (id, job) in view.backup_jobs() {
        let mut described = job_view(id, job);
        described.created_by = creators(&view.provenance(id)?);
        tokens.push((job.created, id, described));
    }
    for (_, id, token) in &mut tokens {
        token.last_use = last_use(view, *id)?.map(rfc3339);
    }
    tokens.sort_by_key(|(created, ..)| *created);
    Ok(tokens.into_iter().map(|(.., token)| token).collect())
}

/// Returns when a token was last presented over HTTP, or by a mount that connected.
pub(super) fn last_use(view: &View, id: TokenId) -> Result<Option<Timestamp>, Failure> {
    let by_machines = view
        .uses_of(CredentialId::Token(id))?
        .into_iter()
        .map(|one| one.last);
    Ok(by_machines.chain(view.last_use(id)?).max())
}

fn user_of(people: &People, id: TokenId) -> Option<String> {
    people.holder(id).map(|(name, ..)| name.to_string())
}

/// Returns the share links that have not expired, oldest first. This may scan directories, so it blocks.
pub(super) fn live_links(view: &View) -> Result<Vec<StoredLink>, Failure> {
    let now = Timestamp::from(SystemTime::now());
    let mut links = Vec::new();
    for ((issuer, id), record) in view.links()? {
        if now < record.expires {
            let target = view.link_target(issuer, id, &record)?;
            let has_ended = target.state != LinkState::Working;
            let link = PresentLink {
                path: if has_ended {
                    record.path.clone()
                } else {
                    target.path
                },
                record,
                has_ended,
                is_out_of_reach: false,
            };
            links.push(((issuer, id), link));
        }
    }
    links.sort_by_key(|(_, link)| link.record.created);
    Ok(links)
}

/// Like [`live_links`], but marks those that lead beyond their issuer's reach, who must not learn where.
pub(super) async fn listed_links(node: &Arc<Node>, view: View) -> Result<Vec<StoredLink>, ApiError> {
    let node = Arc::clone(node);
    blocking(move || {
        let mut links = live_links(&view).map_err(refusal)?;
        let mut issuers = BTreeMap::new();
        for ((issuer, _), link) in links.iter_mut().filter(|(_, link)| !link.has_ended) {
            let rights = match issuers.entry(*issuer) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(issuer_rights(&node, &view, *issuer)?),
            };
            if !rights.as_ref().is_some_and(|rights| reaches(rights, &link.path)) {
                link.is_out_of_reach = true;
                link.path.clone_from(&link.record.path);
            }
        }
        Ok(links)
    })
    .await?
}

pub(super) fn link_view(people: &People, ((issuer, id), present): &StoredLink) -> TokenView {
    let link = &present.record;
    TokenView {
        id: format!("{:016x}", id.0),
        name: format!("/{}", display(&joined(&present.path))),
        scope: LINK_SCOPE.into(),
        directory: display(&joined(&present.path)),
        created: rfc3339(link.created),
        expires: Some(rfc3339(link.expires)),
        user: user_of(people, *issuer),
        last_use: link.last_use.map(rfc3339),
        upload_bytes_left: link.upload_bytes_left,
        ended: present.has_ended,
        out_of_reach: present.is_out_of_reach,
        ready: true,
        created_by: creators(&link.provenance),
        ..TokenView::default()
    }
}

/// Describes the passwords that work, and the links for choosing one. Each has the ID of its account.
pub(super) fn passwords(view: &View) -> Result<Vec<TokenView>, Failure> {
    let mut all = Vec::new();
    for (name, user) in &view.people().users {
        if view.password_hash(user).is_some() || has_link(&user.password) {
            all.push(TokenView {
                id: format!("{:016x}", user.account.0),
                name: format!("password of {name}"),
                scope: PASSWORD_SCOPE.into(),
                created: rfc3339(user.password.issued),
                user: Some(name.clone()),
                last_use: last_use(view, user.account)?.map(rfc3339),
                ready: true,
                created_by: creators(&view.provenance(user.account)?),
                ..TokenView::default()
            });
        }
    }
    Ok(all)
}
