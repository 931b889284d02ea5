//! The file API's part of the OpenAPI document.

use utoipa::OpenApi;

/// The endpoints for files.
#[derive(OpenApi)]
#[openapi(paths(
    super::upload::upload,
    super::download::download,
    super::delete::delete,
    super::list::list,
    super::archive::archive,
    super::copies,
    super::durability::show,
    super::durability::set,
    super::quota::show,
    super::quota::set,
    super::quota::remove,
    super::snapshots::manage::list,
    super::snapshots::manage::create,
    super::snapshots::manage::show,
    super::snapshots::manage::delete,
    super::snapshots::lock::lock,
    super::snapshots::settings::show,
    super::snapshots::settings::set,
    super::snapshots::manage::set_schedule,
    super::snapshots::omissions::exclusions,
    super::snapshots::omissions::exclude,
    super::snapshots::omissions::include,
    super::snapshots::omissions::purge,
    super::snapshots::omissions::purge_progress,
    super::snapshots::send::send,
    super::snapshots::object_metadata::restore_s3_metadata,
    super::snapshots::versions::versions,
    super::snapshots::restore::restore,
))]
pub struct FilesDocument;
