//! `GET /files`: paginated file listings.

mod natural;
mod parameters;
mod sorted;

use std::fmt::Display;
use std::time::Instant;

use axum::Json;
use axum::http::header::{CONTENT_TYPE, HeaderName, HeaderValue, LINK};
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use quorumfs_api::errors;
use quorumfs_api::files::FileEntry;
use quorumfs_api::time::rfc3339;
use quorumfs_proto::{FileKind, InodeNumber, Name};
use serde_json::json;

use self::parameters::ListParameters;
use self::sorted::{OFFSET_MAX, sorted_page};
use crate::files::access::{Access, Caller};
use crate::files::conditional::{ascii, etag};
use crate::files::error::ApiError;
use crate::files::locate::{display_names, kind_name};
use crate::files::path::{display, encode_path, joined};
use crate::files::walk::{Step, Walk, WalkEntry};

/// The cursor of the next page: the last path seen (percent-encoded), or an offset if the listing is sorted.
const NEXT_AFTER: HeaderName = HeaderName::from_static("x-next-after");
/// The total number of entries on all pages; sent only for sorted listings.
const TOTAL_COUNT: HeaderName = HeaderName::from_static("x-total-count");

/// Lists files, in path order unless `sort` is given.
///
/// There is a next page if and only if the response has a `Link` header with `rel="next"`.
#[utoipa::path(
    get,
    path = "/files",
    tag = "files",
    params(
        ("prefix" = Option<String>, Query, description = "List only paths that start with this prefix"),
        ("limit" = Option<u32>, Query, description = "The maximum number of entries per page; 1,000 by default", minimum = 1, maximum = 10_000),
        ("after" = Option<String>, Query, description = "Only paths after this one"),
        ("dir" = Option<String>, Query, description = "The directory to list, non-recursively; 404 if it does not exist"),
        ("glob" = Option<String>, Query, description = "A glob pattern, such as `*.txt` or `**/test/*`. It is matched against file names or, if it contains a \
         slash, against paths relative to the directory"),
        ("ignore_case" = Option<bool>, Query, description = "Whether `glob` is case-insensitive; false by default"),
        ("sort" = Option<String>, Query, description = "`name` (byte order), `natural` (ignores case, compares numbers by value), `size` or `mtime`; prefix with `-` for descending order. Directories come first. Requires `dir`"),
        ("offset" = Option<u32>, Query, description = "The number of entries to skip; requires `sort`", maximum = 100_000),
        ("recursive" = Option<bool>, Query, description = "Whether to list subdirectories; true by default"),
        ("kind" = Option<String>, Query, description = "`all`, or a list of `file,directory,symlink,…`"),
    ),
    responses(
        (status = 200, description = "A page of entries", body = Vec<FileEntry>, headers(
            ("Link" = Option<String>, description = "URL of the next page"),
            ("X-Next-After" = Option<String>, description = "Value of `after`, or of `offset`, for the next page"),
            ("X-Total-Count" = Option<u64>, description = "Number of entries on all pages, if they are sorted"),
        )),
        (status = 400, description = "A parameter is invalid"),
        (status = 404, description = "The directory does not exist"),
        errors::NoQuorum,
    )
)]
pub(crate) async fn list(caller: Caller, uri: Uri) -> Result<Response, ApiError> {
    let parameters = ListParameters::from_query(uri.query().unwrap_or_default())?;
    let access = caller.access().await?;
    let _permit = access.permit(|limits| &limits.lists).await?;
    let Some(directory) = access.find_directory(&parameters.prefix.directory).await? else {
        return if parameters.must_exist {
            Err(no_directory(&parameters.prefix.directory))
        } else {
            Ok(Json(json!([])).into_response())
        };
    };
    let mut path = joined(&parameters.prefix.directory);
    if !path.is_empty() {
        path.push(b'/');
    }
    let mut headers = HeaderMap::new();
    let deadline = Instant::now() + access.timeout;
    let (page, next) = match parameters.sort {
        Some(sort) => {
            let includes = |name: &[u8], kind| parameters.includes(name, kind);
            let range = (parameters.offset, parameters.limit);
            let (entries, total) =
                sorted_page(&access, (directory.inode, path), sort, includes, range, deadline).await?;
            let end = parameters.offset + entries.len();
            headers.insert(TOTAL_COUNT, HeaderValue::from(total));
            let next = (end < total && end <= OFFSET_MAX).then(|| end.to_string());
            (entries, next)
        }
        None => {
            let (entries, after) =
                walked_page(&access, (directory.inode, path), &parameters, deadline).await?;
            (entries, after.map(|after| encode_path(&after)))
        }
    };
    if let Some(position) = next {
        let link = format!("<{}>; rel=\"next\"", parameters.next_page(&position));
        headers.insert(LINK, ascii(link));
        headers.insert(NEXT_AFTER, ascii(position));
    }
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    // Encoding ten thousand entries would block a runtime thread for too long.
    let encoding = quorumfs_runtime::blocking(move || {
        let page: Vec<FileEntry> = page.iter().map(file_entry).collect();
        serde_json::to_vec(&page)
    });
    let failed = |error: &dyn Display| ApiError::internal(format!("cannot encode a page: {error}"));
    let encoded = encoding.await.map_err(|error| failed(&error))?;
    Ok((headers, encoded.map_err(|error| failed(&error))?).into_response())
}

/// Returns the next entries in the order of their paths, and the path after which the next page begins.
async fn walked_page(
    access: &Access,
    start: (InodeNumber, Vec<u8>),
    parameters: &ListParameters,
    deadline: Instant,
) -> Result<(Vec<WalkEntry>, Option<Vec<u8>>), ApiError> {
    let below = start.1.len();
    let wanted = |path: &[u8], kind| parameters.includes(&path[below..], kind);
    let mut walk = Walk::new(
        access,
        &wanted,
        start,
        parameters.prefix.partial.to_vec(),
        parameters.after.clone(),
        parameters.depth,
        deadline,
    );
    let mut page: Vec<WalkEntry> = Vec::new();
    let next = loop {
        match walk.next().await? {
            Step::End => break None,
            Step::Paused { at } => break Some(at),
            Step::Entry(_) if page.len() == parameters.limit => {
                break page.last().map(|last| last.path.clone());
            }
            Step::Entry(found) => page.push(found),
        }
    };
    Ok((page, next))
}

/// Creates the 404 for a directory that does not exist.
pub fn no_directory(path: &[Name]) -> ApiError {
    let path = display_names(path);
    ApiError::not_found("not_found", format!("there is no directory '{path}'"))
}

pub(crate) fn file_entry(found: &WalkEntry) -> FileEntry {
    let attributes = &found.attributes;
    FileEntry {
        path: display(&found.path),
        kind: kind_name(attributes.kind).into(),
        size: attributes.size,
        mtime: rfc3339(attributes.mtime),
        mode: format!("{:04o}", attributes.mode),
        uid: attributes.uid,
        gid: attributes.gid,
        links: attributes.links,
        inode: attributes.inode.0,
        etag: (attributes.kind == FileKind::File).then(|| etag(attributes)),
        path_encoded: std::str::from_utf8(&found.path)
            .is_err()
            .then(|| encode_path(&found.path)),
    }
}

/// Returns the directory that a listing with this query begins in.
///
/// # Errors
/// 400 if a parameter is invalid.
pub fn listed_directory(query: &str) -> Result<Vec<Name>, ApiError> {
    Ok(ListParameters::from_query(query)?.prefix.directory)
}
