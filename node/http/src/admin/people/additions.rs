//! What the additions of users and of groups share: their turn, and the choice of an ID.

use quorumfs_metadata::View;
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_shared::people::rules;
use tokio::sync::{Mutex, MutexGuard};

use crate::admin::{blocking, refusal};

/// Returns the turn to add a user, a group or a folder. Two requests would choose the same ID.
pub(super) async fn begin_addition() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::const_new(());
    TURN.lock().await
}

/// Returns the `given` ID, or one that no user, group, token or file has.
pub(super) async fn id_or_new(view: View, given: Option<u32>) -> Result<u32, ApiError> {
    if let Some(id) = given {
        return Ok(id);
    }
    blocking(move || {
        let in_use = view.ids_in_use(rules::CHOSEN_IDS.end).map_err(refusal)?;
        rules::choose_id(&view.people(), &in_use)
    })
    .await?
}
