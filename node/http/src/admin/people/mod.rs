//! `/users` and `/groups`, and their restore from a backup.
//!
//! Invariant: a directory that has files is given to nobody whose IDs were not chosen for it.

mod additions;
mod contents;
mod groups;
mod links;
mod restore;
mod users;

use quorumfs_api::endpoints;

/// The size limit of the users and groups in a backup.
const SAVED_BYTES_MAX: usize = 8 << 20;

pub(super) fn routes() -> super::Routes {
    users::routes()
        .merge(groups::routes())
        .merge(contents::routes())
        .serve_up_to(endpoints::RestorePeople::ROUTE, restore::restore, SAVED_BYTES_MAX)
}
