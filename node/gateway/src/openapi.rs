//! The file API's part of the OpenAPI document.

use utoipa::OpenApi;

use crate::{backup, rest, snapshots};

/// The endpoints for files.
#[derive(OpenApi)]
#[openapi(paths(
    rest::upload::upload,
    rest::download::download,
    rest::delete::delete,
    rest::list::list,
    rest::archive::archive,
    rest::status::copies,
    rest::durability::show,
    rest::durability::set,
    rest::quota::show,
    rest::quota::set,
    rest::quota::remove,
    snapshots::manage::list,
    snapshots::manage::create,
    snapshots::manage::show,
    snapshots::manage::delete,
    snapshots::lock::lock,
    snapshots::settings::show,
    snapshots::settings::set,
    snapshots::manage::set_schedule,
    snapshots::omissions::exclusions,
    snapshots::omissions::exclude,
    snapshots::omissions::include,
    snapshots::omissions::purge,
    snapshots::omissions::purge_progress,
    backup::send::send,
    backup::object_metadata::restore_s3_metadata,
    snapshots::versions::versions,
    snapshots::restore::restore,
))]
pub struct FilesDocument;
