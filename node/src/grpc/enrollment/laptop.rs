//! Tells a user's machine which folders to mount, and what becomes of the mounts that it has.
//!
//! Invariants:
//! - A working mount that equals an invited one stays, because programs may be using it.
//! - The machine names its tokens without proving that it has them. That affects only its own reply and the
//!   tokens of its own invitation.

use std::time::Duration;

use quorumfs_metadata::{Credential, StorageFault, TokenId, View};
use quorumfs_node_cluster::administration::{AdminRequest, ask_leader};
use quorumfs_node_cluster::replication::Context;
use quorumfs_proto::Timestamp;
use quorumfs_proto::folder::FolderKind;
use quorumfs_wire::{InstalledMount, InvitedFolder, UserMounts};

/// More than a user can have.
const INSTALLED_MAX: usize = 1024;
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(2);

/// What follows from the redemption of a user's invitation.
pub(super) struct Plan {
    pub(super) mounts: UserMounts,
    /// The invited tokens for which the machine has a mount already.
    spare: Vec<TokenId>,
}

impl Plan {
    /// Returns `None` unless `invitation` is for all folders of a user.
    pub(super) fn of(
        view: &View,
        invitation: TokenId,
        installed: &[InstalledMount],
        now: Timestamp,
    ) -> Result<Option<Plan>, StorageFault> {
        let mut invited = view.invited_tokens(invitation)?;
        invited.retain(|(_, token)| token.invitation.is_some());
        let Some(account) = invited.first().and_then(|(_, token)| account_of(token)) else {
            return Ok(None);
        };
        let (mut mounts, mut spare) = (UserMounts::default(), Vec::new());
        for mount in installed.iter().take(INSTALLED_MAX) {
            let old = view.mount_credential(TokenId(mount.token_id))?;
            let Some(old) = old.filter(|old| old.expires.is_none_or(|expires| now < expires)) else {
                mounts.obsolete.push(mount.token_id);
                continue;
            };
            if old.invitation == Some(invitation) || old.user.is_none() {
                continue;
            }
            match invited.iter().find(|(_, new)| new.reach == old.reach) {
                _ if account_of(&old) != Some(account) => mounts.obsolete.push(mount.token_id),
                Some((id, new)) if mount.works && has_same_rights(new, &old) => {
                    spare.push(*id);
                    mounts.kept.push(mount.token_id);
                }
                Some(_) => mounts.obsolete.push(mount.token_id),
                None => mounts.kept.push(mount.token_id),
            }
        }
        let needed = invited.iter().filter(|(id, _)| !spare.contains(id));
        mounts.folders = Vec::from_iter(needed.filter_map(|(id, token)| folder_of(view, *id, token)));
        // An invitation ends with its last token, and the machine may have to repeat its request.
        if mounts.folders.is_empty() {
            spare.pop();
        }
        Ok(Some(Plan { mounts, spare }))
    }

    /// Revokes the spare tokens, so that they do not use up those of the user. One that remains is listed,
    /// and only this machine has its secret.
    pub(super) async fn revoke_spare(&self, context: &Context) {
        for id in &self.spare {
            let request = AdminRequest::RevokeMountToken(*id);
            if ask_leader(context, request, REVOCATION_TIMEOUT).await.is_err() {
                break;
            }
        }
    }
}

fn account_of(token: &Credential) -> Option<TokenId> {
    Some(token.user.as_ref()?.account)
}

fn has_same_rights(one: &Credential, other: &Credential) -> bool {
    (one.scope, one.owner, one.expires) == (other.scope, other.owner, other.expires)
}

fn folder_of(view: &View, id: TokenId, token: &Credential) -> Option<InvitedFolder> {
    let root = token.mount_token()?.scope.root;
    let folders = view.personal_access(id).ok()??.folders;
    let folder = folders.into_iter().find(|folder| folder.inode == root)?;
    Some(InvitedFolder {
        token_id: id.0,
        name: folder.name.to_string(),
        is_shared: matches!(folder.kind, FolderKind::Team { .. }),
    })
}
