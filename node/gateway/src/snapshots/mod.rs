//! The snapshot routes: management, version history, restore and undo.
//!
//! Files in snapshots need no routes of their own, because any path may contain `.snapshots/NAME`.

mod authors;
pub(crate) mod catalog;
mod deleted;
mod losses;
pub(crate) mod manage;
pub(crate) mod omissions;
pub(crate) mod restore;
mod slow_deletion;
mod undo;
pub(crate) mod versions;

use std::sync::Arc;

use quorumfs_api::endpoints;

use crate::files::Service;
use crate::routes::Routes;

pub use self::catalog::{hidden_snapshot, named_in as snapshot_named_in, no_snapshot};

pub(super) fn routes() -> Routes<Arc<Service>> {
    Routes::default()
        .serve(endpoints::ListSnapshots::ROUTE, manage::list)
        .serve(endpoints::CreateSnapshot::ROUTE, manage::create)
        .serve(endpoints::GetSnapshot::ROUTE, manage::show)
        .serve(endpoints::DeleteSnapshot::ROUTE, manage::delete)
        .serve(endpoints::SetSnapshotSchedule::ROUTE, manage::set_schedule)
        .serve(endpoints::LockSnapshot::ROUTE, manage::lock)
        .serve(endpoints::GetSnapshotSettings::ROUTE, manage::settings)
        .serve(endpoints::ChangeSnapshotSettings::ROUTE, manage::set_settings)
        .serve(endpoints::ListExclusions::ROUTE, omissions::exclusions)
        .serve(endpoints::AddExclusion::ROUTE, omissions::exclude)
        .serve(endpoints::RemoveExclusion::ROUTE, omissions::include)
        .serve(endpoints::PurgePath::ROUTE, omissions::purge)
        .serve(endpoints::GetPurgeProgress::ROUTE, omissions::purge_progress)
        .serve(endpoints::ListVersions::ROUTE, versions::versions)
        .serve(endpoints::RestorePath::ROUTE, restore::restore)
        .serve(endpoints::UndoChanges::ROUTE, undo::undo)
}
