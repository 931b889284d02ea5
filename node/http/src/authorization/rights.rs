//! Derives the rights of a request from its token.

use std::sync::Arc;
use std::time::SystemTime;

use quorumfs_metadata::people::PersonalAccess;
use quorumfs_metadata::{Credential, TokenId, TokenReach, TokenScope, View};
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::path::{display, joined};
use quorumfs_node_gateway::files::{Actor, Reach, Rights, Validity};
use quorumfs_node_shared::node::Node;
use quorumfs_node_shared::people::folders::unreadable;
use quorumfs_proto::folder::Folder;
use quorumfs_proto::journal::Principal;
use quorumfs_proto::scope::Owner;
use quorumfs_proto::{Name, Sha256, Timestamp};

/// A digest that no secret has.
pub(crate) const NO_SECRET: Sha256 = Sha256([0; 32]);

/// Returns the rights that `token` gives to requests, S3 keys and links alike, or `None` if it has expired.
/// Fails with 403 if its directory is gone.
pub(super) fn rights_of(
    node: &Arc<Node>,
    view: &View,
    id: TokenId,
    token: &Credential,
) -> Result<Option<Rights>, ApiError> {
    if token
        .expires
        .is_some_and(|expires| expires <= Timestamp::from(SystemTime::now()))
    {
        return Ok(None);
    }
    let home = view.token_directory(token).map_err(unreadable)?.ok_or_else(|| {
        ErrorCode::NotPermitted
            .because(format!(
                "the token's directory /{} is gone",
                display(&joined(&token.directory))
            ))
            .hint("an administrator must restore it, or issue another token")
    })?;
    if let Some(access) = view.personal_access(id).map_err(unreadable)? {
        let mut rights = personal_rights(&access, &home);
        if !home.is_empty() {
            rights.horizon = rights.horizon.max(Some(token.created));
        }
        rights.author.principal = Principal::Token(id.0);
        rights.validity = Some(validity(node, view.people().epoch, id, access));
        return Ok(Some(rights));
    }
    let mut rights = unchecked_rights(Principal::Token(id.0), &home);
    rights.owner = token.owner;
    // The token of share links stands for administrators and certificates.
    if token.scope < TokenScope::Admin && token.secret != NO_SECRET {
        rights.horizon = Some(token.created);
        rights.limited_to = (token.reach == TokenReach::OwnDirectories).then_some(id.0);
        // Root passes every check on a mount too.
        if let Some(user) = rights.owner.filter(|owner| owner.uid != 0) {
            rights.actor = Actor::User(user.into());
        }
    }
    Ok(Some(rights))
}

/// Returns [`Rights::unchecked`] for the holder of `principal`.
pub(super) fn unchecked_rights(principal: Principal, home: &[Name]) -> Rights {
    let mut rights = Rights::unchecked(home);
    rights.author.principal = principal;
    rights
}

/// Returns the rights of a user within `home`.
pub(crate) fn personal_rights(access: &PersonalAccess, home: &[Name]) -> Rights {
    Rights {
        reach: Some(Reach(access.folders.as_slice().into())),
        owner: Some(Owner {
            uid: access.actor.uid,
            gid: access.actor.gid,
        }),
        actor: Actor::User(access.actor.clone()),
        horizon: Some(access.since),
        ..Rights::unchecked(home)
    }
}

/// Returns the check that the token `id` still has all that it was `admitted` with. A removed user's tokens
/// live on if their links are handed over, but then have another account.
fn validity(node: &Arc<Node>, epoch: u64, id: TokenId, admitted: PersonalAccess) -> Validity {
    let node = node.clone();
    Validity(Arc::new(move || {
        node.parts().is_some_and(|parts| {
            let view = parts.context.view();
            view.people().epoch == epoch
                || matches!(view.personal_access(id), Ok(Some(now)) if has_all_of(&now, &admitted))
        })
    }))
}

fn has_all_of(now: &PersonalAccess, before: &PersonalAccess) -> bool {
    let is_kept = |old: &Folder| {
        now.folders.iter().any(|new| {
            (new.inode == old.inode || (old.path.len() > new.path.len() && old.path.starts_with(&new.path)))
                && (old.is_read_only || !new.is_read_only)
        })
    };
    now.account == before.account
        && before
            .actor
            .groups
            .iter()
            .all(|gid| now.actor.groups.contains(gid))
        && before.folders.iter().all(is_kept)
}
