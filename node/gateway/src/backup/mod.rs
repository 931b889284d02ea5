//! Backups: lets a backup pull a snapshot (`listing`, `fetch`), streams one to a receiver that cannot pull
//! (`send`), and helps to restore the S3 metadata and the settings that they carry.

mod fetch;
mod layout;
mod listing;
pub(crate) mod object_metadata;
mod origins;
mod restoring;
pub(crate) mod send;
mod settings;
mod source;

use std::sync::Arc;

use quorumfs_api::endpoints;
use quorumfs_api::transfer::REQUEST_BYTES_MAX;

use crate::files::Service;
use crate::routes::Routes;

pub(super) fn routes() -> Routes<Arc<Service>> {
    let limit = object_metadata::BODY_BYTES_MAX;
    Routes::default()
        .serve(endpoints::StreamSnapshot::ROUTE, send::send)
        .serve(endpoints::ListForBackup::ROUTE, listing::list_for_backup)
        .serve_up_to(
            endpoints::FetchForBackup::ROUTE,
            fetch::fetch_for_backup,
            REQUEST_BYTES_MAX,
        )
        .serve_up_to(
            endpoints::RestoreS3Metadata::ROUTE,
            object_metadata::restore_s3_metadata,
            limit,
        )
        .serve(endpoints::GetPresentSettings::ROUTE, restoring::present_settings)
        .serve_up_to(
            endpoints::CheckReplacedFiles::ROUTE,
            restoring::check_replaced_files,
            limit,
        )
        .serve_up_to(endpoints::OverrideLocks::ROUTE, restoring::override_locks, limit)
        .serve(
            endpoints::ReviveMountTokens::ROUTE,
            restoring::revive_mount_tokens,
        )
}
