//! Tells the sessions of mounts from those of nodes.

use quorumfs_metadata::{Failure, View};
use quorumfs_proto::SessionId;

use crate::metrics::kinds::Origin;

/// Returns the live sessions that do not belong to nodes.
pub fn living_mounts(view: &View) -> Result<Vec<SessionId>, Failure> {
    let mut mounts = Vec::new();
    for session in view.living_sessions() {
        let origin = view
            .session(session)?
            .map(|record| Origin::of_description(&record.description));
        if origin == Some(Origin::Mount) && !view.only_makes_content(session) {
            mounts.push(session);
        }
    }
    Ok(mounts)
}
