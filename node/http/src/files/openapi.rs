//! The part of the OpenAPI document for the REST interface.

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
    super::quota::show,
    super::quota::set,
    super::quota::remove,
))]
pub struct FilesDocument;
