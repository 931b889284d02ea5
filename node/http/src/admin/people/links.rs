//! Ends the share links of users into folders that they have lost.

use quorumfs_metadata::LogBody;
use quorumfs_node_cluster::administration::AdminRequest;
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_shared::node::Node;
use quorumfs_proto::folder::Folder;

use crate::admin::leader::{call_leader, confirmed_view};
use crate::admin::token_views::{PresentLink, live_links};
use crate::admin::{blocking, parts, refusal};

/// Whether somebody with these `folders` could create `link`.
pub(super) fn is_within(link: &PresentLink, folders: &[Folder]) -> bool {
    let mut around = folders
        .iter()
        .filter(|folder| link.path.starts_with(&folder.path));
    around.any(|folder| !(link.is_for_uploads() && folder.is_read_only))
}

/// Removes the links that their users could no longer create. They would work again after a return to the
/// group.
pub(super) async fn end_links_beyond_reach(node: &Node) -> Result<(), ApiError> {
    let view = confirmed_view(parts(node)?).await?;
    let search = blocking(move || {
        let mut beyond = Vec::new();
        for ((issuer, id), link) in live_links(&view)? {
            if let Some(access) = view.personal_access(issuer)?
                && !is_within(&link, &access.folders)
            {
                beyond.push(LogBody::SetLink {
                    issuer,
                    id,
                    link: None,
                });
            }
        }
        Ok(beyond)
    });
    for removal in search.await?.map_err(refusal)? {
        call_leader(node, AdminRequest::Commit(removal)).await??;
    }
    Ok(())
}
