//! `/privacy/{path}`: lets the owner of an entry in a team's folder make it private, or open it to the team.

use axum::Json;
use axum::http::Uri;
use quorumfs_api::files::{OpenedEntries, PrivacyRequest};
use quorumfs_proto::command::{AttributeChanges, Target};
use quorumfs_proto::rules::team::Permissions;
use quorumfs_proto::{Attributes, FsError, Operation};

use crate::files::access::Caller;
use crate::files::error::{ApiError, ErrorCode};
use crate::files::json_body::{ReceivedBody, json_body};
use crate::files::locate::display_names;
use crate::files::path::FilePath;
use crate::files::tree_permissions::{PrivateEntries, Treatment, change_tree, entry_at, to_the_end};

/// Serves `SetPrivacy`.
pub(crate) async fn set(
    caller: Caller,
    uri: Uri,
    body: ReceivedBody,
) -> Result<Json<OpenedEntries>, ApiError> {
    let request: PrivacyRequest = json_body(body, r#"{"private": true}"#)?;
    if request.private && request.open_private_contents {
        return Err(ErrorCode::InvalidParameter.because("open_private_contents needs \"private\": false"));
    }
    let path = FilePath::from_url(crate::files::path_of(&uri))?;
    let shown = display_names(path.names());
    let access = caller.access().await?;
    let rights = &access.caller.rights;
    let Some((gid, uid)) = rights
        .team_at(path.names())
        .zip(rights.user().map(|user| user.uid))
    else {
        return Err(ErrorCode::NotPermitted
            .because(format!("'/{shown}' is not in the folder of one of your teams"))
            .hint("only users have teams; an administrator opens a folder with `quorumfs group open`"));
    };
    let top = entry_at(&access, path.names()).await?;
    let found = top.found.clone().ok_or(FsError::NotFound)?;
    if found.inode.is_past() {
        return Err(FsError::ReadOnly.into());
    }
    if found.uid != uid {
        return Err(ErrorCode::NotPermitted
            .because(format!("'/{shown}' belongs to somebody else"))
            .hint("only its owner can make it private, or open it"));
    }
    // This refuses whoever could not call chmod, such as a member who may only read.
    let chmod = Operation::SetAttributes {
        inode: Target::Inode(found.inode),
        changes: AttributeChanges {
            mode: Some(found.mode),
            ..AttributeChanges::default()
        },
    };
    access.decide(&[chmod]).await?;
    let contents = if request.open_private_contents {
        PrivateEntries::Opened
    } else {
        PrivateEntries::Spared
    };
    let changing = async move {
        let treat = |inode: &Attributes, entry: Permissions| {
            if inode.uid != uid {
                Treatment::Tree(entry)
            } else if request.private {
                Treatment::Alone(entry.made_private(gid))
            } else if inode.inode == found.inode {
                Treatment::Tree(entry.opened(gid))
            } else {
                contents.treat(entry, gid)
            }
        };
        change_tree(&access, top, &treat).await
    };
    to_the_end(changing).await.map(Json)
}
