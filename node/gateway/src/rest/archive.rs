//! `GET /archive/{path}`: streams a directory as a tar archive, with bounded memory.
//!
//! Each file is consistent in itself, but the archive is not a point-in-time snapshot. An error aborts the connection, so that a
//! client cannot mistake a truncated archive for a complete one. FIFOs, sockets and devices are skipped.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use async_stream::try_stream;
use axum::extract::{Request, State};
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::{Stream, TryStreamExt as _};
use quorumfs_api::errors;
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name};
use tar::{EntryType, Header};

use super::list::{find_directory, no_directory};
use crate::connections::{ClientProgress, monitored_body};
use crate::files::access::{ATTEMPTS_MAX, Access, OpenFile, fs_result, open_inode};
use crate::files::content::Content;
use crate::files::error::ApiError;
use crate::files::limiter::RequestPermit;
use crate::files::locate::find_entry;
use crate::files::omitted::Omitted;
use crate::files::path::{FilePath, encode_path, query_value};
use crate::files::tar_head::{ZEROS, padding, push_head};
use crate::files::walk::{Depth, Step, Walk, WalkEntry, Wanted};
use crate::files::{Service, names_of};

/// Effectively unlimited: `Walk` requires a deadline, but an archive takes as long as its client needs to read it.
const WALK_TIME_MAX: Duration = Duration::from_hours(24 * 365);

/// Returns a directory, or some of its entries, as a tar archive.
///
/// Paths in the archive begin with the name of the directory (`files` for the root). If a file is written in place while it is
/// read, the connection is aborted.
#[utoipa::path(
    get,
    path = "/archive/{*path}",
    tag = "files",
    params(
        ("path" = String, Path, description = "The directory; empty for the root"),
        ("only" = Option<Vec<String>>, Query, description = "The entries to include, relative to the directory; all by default"),
    ),
    responses(
        (status = 200, description = "The archive", body = Vec<u8>, content_type = "application/x-tar"),
        (status = 400, description = "A path or a parameter is invalid"),
        (status = 404, description = "A path does not exist"),
        (status = 409, description = "A parent component of a path is a symbolic link or a file"),
        errors::NoQuorum,
    )
)]
pub(crate) async fn archive(
    State(service): State<Arc<Service>>,
    request: Request,
) -> Result<Response, ApiError> {
    let (names, chosen) = (
        names_of(request.uri())?,
        chosen(request.uri().query().unwrap_or_default())?,
    );
    archive_of(service, names, chosen, &|_, _| true, request).await
}

/// Serves the `chosen` entries of the directory `names`, or all of them, ignoring the URL of `request`. Below them, only
/// the entries that are `wanted` are included.
pub(crate) async fn archive_of(
    service: Arc<Service>,
    names: Vec<Name>,
    chosen: Vec<FilePath>,
    wanted: Wanted<'static>,
    request: Request,
) -> Result<Response, ApiError> {
    let progress = ClientProgress::of(&request, service.timeouts);
    drop(request);
    let access = service.access().await?;
    let directory = find_directory(&access, &names)
        .await?
        .ok_or_else(|| no_directory(&names))?;
    let name = names.last().map_or(&b"files"[..], |name| name.as_bytes());
    let mut tops = Vec::new();
    for below in &chosen {
        let whole = FilePath::from_names([&names, below.names()].concat()).expect("a path has a name");
        let attributes = find_entry(&access, &whole).await?;
        tops.push(WalkEntry {
            path: [name, b"/", &below.to_bytes()].concat(),
            attributes,
        });
    }
    if chosen.is_empty() {
        tops.push(WalkEntry {
            path: name.to_vec(),
            attributes: access.attributes(directory).await?,
        });
    }
    let excluded = Omitted::in_source(&access, directory).await?.headers(directory);
    let permits = (
        service.permit(&service.archives, &progress).await?,
        service.permit(&service.downloads, &progress).await?,
    );
    let stream = stream(access, names.clone(), tops, wanted, permits)
        .inspect_err(|error| tracing::warn!(%error, "an archive was aborted"));
    let headers = [
        (CONTENT_TYPE, "application/x-tar".to_string()),
        (
            CONTENT_DISPOSITION,
            format!("attachment; filename*=UTF-8''{}.tar", encode_path(name)),
        ),
    ];
    Ok((headers, excluded, monitored_body(stream, progress)).into_response())
}

fn chosen(query: &str) -> Result<Vec<FilePath>, ApiError> {
    let parameters: BTreeSet<&str> = query
        .split('&')
        .filter(|parameter| !parameter.is_empty())
        .collect();
    let path = |parameter: &str| match parameter.strip_prefix("only=") {
        Some(path) => Ok(FilePath::from_url(&encode_path(&query_value(path)?))?),
        None => Err(ApiError::bad_request(
            "invalid_parameter",
            format!("unknown parameter '{parameter}'; expected only=PATH"),
        )),
    };
    parameters.into_iter().map(path).collect()
}

fn stream(
    access: Access,
    directory: Vec<Name>,
    tops: Vec<WalkEntry>,
    wanted: Wanted<'static>,
    permits: (RequestPermit, RequestPermit),
) -> impl Stream<Item = io::Result<Bytes>> {
    try_stream! {
        let (_walking, reading) = (permits.0, Arc::new(permits.1));
        for top in tops {
            let is_tree = top.attributes.kind == FileKind::Directory;
            let mut walk = is_tree.then(|| walk_below(&access, top.attributes.inode, &top.path, wanted));
            let mut next = Step::Entry(top);
            while let Step::Entry(entry) = next {
                for await bytes in member(&access, &directory, entry, &reading) {
                    yield bytes?;
                }
                let Some(walk) = &mut walk else { break };
                next = walk.next().await.map_err(io::Error::other)?;
            }
        }
        yield Bytes::from_static(&ZEROS);
    }
}

fn walk_below<'a>(
    access: &'a Access,
    directory: InodeNumber,
    path: &[u8],
    wanted: Wanted<'a>,
) -> Walk<'a, Access> {
    let start = (directory, [path, b"/"].concat());
    Walk::new(
        access,
        wanted,
        start,
        Vec::new(),
        Vec::new(),
        Depth::Tree,
        Instant::now() + WALK_TIME_MAX,
    )
}

/// Streams one entry, or nothing if it has been removed since it was listed.
fn member(
    access: &Access,
    directory: &[Name],
    entry: WalkEntry,
    permit: &Arc<RequestPermit>,
) -> impl Stream<Item = io::Result<Bytes>> {
    try_stream! {
        let WalkEntry { path, attributes } = entry;
        match attributes.kind {
            FileKind::Directory => yield header(&path, &attributes, None),
            FileKind::Symlink => {
                let target = fs_result(access.read_link(attributes.inode).await).map_err(io::Error::other)?;
                if let Ok(target) = target {
                    yield header(&path, &attributes, Some(target.as_bytes()));
                }
            }
            FileKind::File => {
                let opened = open(access, directory, &path, attributes.inode).await.map_err(io::Error::other)?;
                if let Some((file, attributes)) = opened {
                    yield header(&path, &attributes, None);
                    let (size, version) = (attributes.size, attributes.content_version);
                    let (access, permit) = (access.clone(), permit.clone());
                    let content = Content { access, file, version, range: 0..size, permit };
                    for await bytes in content.stream() {
                        yield bytes?;
                    }
                    yield padding(size);
                }
            }
            _ => {}
        }
    }
}

/// Opens the file `inode`, listed at `path` in the archive of `directory`. If it has been replaced, as when an editor saves, opens
/// the new file.
async fn open(
    access: &Access,
    directory: &[Name],
    path: &[u8],
    mut inode: InodeNumber,
) -> Result<Option<(OpenFile, Attributes)>, ApiError> {
    for _ in 0..ATTEMPTS_MAX {
        if let Some(opened) = open_inode(access, inode).await? {
            return Ok(Some(opened));
        }
        let below = path
            .split(|byte| *byte == b'/')
            .skip(1)
            .flat_map(|name| Name::new(name.to_vec()));
        let names: Vec<Name> = directory.iter().cloned().chain(below).collect();
        match fs_result(access.resolve(&names).await)? {
            Ok(found) if found.kind == FileKind::File => inode = found.inode,
            _ => return Ok(None),
        }
    }
    Err(ApiError::unavailable(
        "a file kept being replaced while it was being archived",
    ))
}

/// Returns an entry's tar header, preceded by extension headers for a long path or link target.
fn header(path: &[u8], attributes: &Attributes, target: Option<&[u8]>) -> Bytes {
    let (kind, size) = match attributes.kind {
        FileKind::Directory => (EntryType::Directory, 0),
        FileKind::Symlink => (EntryType::Symlink, 0),
        _ => (EntryType::Regular, attributes.size),
    };
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(size);
    header.set_mode(u32::from(attributes.mode & 0o777));
    header.set_uid(attributes.uid.into());
    header.set_gid(attributes.gid.into());
    header.set_mtime(
        SystemTime::from(attributes.mtime)
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs(),
    );
    let mut out = Vec::new();
    push_head(&mut out, header, path, target);
    out.into()
}
