//! `/archive/{path}`: streams a directory as a tar or ZIP archive, with bounded memory.
//!
//! Each file is consistent in itself, but the archive is not a point-in-time snapshot. An error aborts the
//! connection, so that a client cannot mistake a truncated archive for a complete one. FIFOs, sockets and
//! devices are skipped.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_stream::try_stream;
use axum::http::Uri;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::future::OptionFuture;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use quorumfs_api::files::{NOTICE_HEADER, Selection};
use quorumfs_proto::permissions::LIST;
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name};

use super::list::no_directory;
use crate::connections::monitored_body;
use crate::files::access::{ATTEMPTS_MAX, Access, Caller, OpenFile, fs_result};
use crate::files::budget::{ENTRY_BYTES, Purpose, Reservation};
use crate::files::chunk_buffers::{ChunkBuffers, Pace};
use crate::files::conditional::ascii;
use crate::files::content::Content;
use crate::files::entries::{STREAMED_LISTING_BYTES, StreamedPages};
use crate::files::error::{ApiError, ErrorCode};
use crate::files::json_body::{ReceivedBody, json_body};
use crate::files::locate::find_entry;
use crate::files::omitted::Omitted;
use crate::files::path::{FilePath, encode_path, query_value};
use crate::files::tar_head::{ZEROS, header_of, padding, push_head};
use crate::files::walk::{Depth, OWN_ITEMS_MIN, Start, Step, Walk, WalkEntry, Wanted};
use crate::files::zip_framing::ZipFraming;
use crate::files::{SMALL_BYTES_MAX, names_of};

/// Effectively unlimited: `Walk` requires a deadline, but an archive takes as long as its client needs to
/// read it.
const WALK_TIME_MAX: Duration = Duration::from_hours(24 * 365);

/// The number of small files that are read concurrently. They fill one buffer for downloads.
const READ_AHEAD_FILES: usize = 32;

/// One version of a small file, with its data.
type SmallFile = (Attributes, Bytes);

/// The size limit of a selection in a body. It fits 500 paths of the greatest length, fully encoded.
pub(crate) const SELECTION_BYTES_MAX: usize = 6 << 20;

/// The parameters of a request.
#[derive(Default)]
pub(crate) struct Options {
    /// The entries to include, relative to the directory; empty for all.
    chosen: Vec<FilePath>,
    format: Format,
    /// The memory of a selection that came in a body.
    memory: Option<Reservation>,
}

impl Options {
    /// Returns the options for a ZIP archive of a whole directory.
    pub(super) fn zip() -> Options {
        Options {
            format: Format::Zip,
            ..Options::default()
        }
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Format {
    #[default]
    Tar,
    Zip,
}

/// Serves `GetArchive`.
pub(crate) async fn archive(caller: Caller, uri: Uri) -> Result<Response, ApiError> {
    let names = names_of(&uri)?;
    let options = options_in(uri.query().unwrap_or_default())?;
    archive_at(caller, names, options).await
}

/// Serves `ArchiveSelection`.
pub(crate) async fn selection(caller: Caller, uri: Uri, body: ReceivedBody) -> Result<Response, ApiError> {
    if uri.query().is_some_and(|query| !query.is_empty()) {
        return Err(ErrorCode::InvalidParameter.because("POST takes its parameters in the body, as `query`"));
    }
    let options = options_in_body(&caller, body)?;
    archive_at(caller, names_of(&uri)?, options).await
}

/// Reserves the memory of the selection in `body`, which may be many times its size, and parses it.
fn options_in_body(caller: &Caller, body: ReceivedBody) -> Result<Options, ApiError> {
    let Selection { query } = json_body(body, r#"{"query": "format=zip&only=a&only=b"}"#)?;
    let names: usize = ["&", "/", "%2F", "%2f"]
        .iter()
        .map(|separator| query.matches(separator).count())
        .sum();
    let reservation = || {
        caller
            .service
            .memory
            .empty(Purpose::Transfer, Some(&caller.progress))
    };
    let parsing = reservation();
    parsing.cover_traversal(2 * query.len() + names * ENTRY_BYTES)?;
    let mut options = options_in(&query)?;
    drop(parsing);
    // Repeated and empty parameters must not hold memory during the download.
    let bytes = |path: &FilePath| 2 * path.to_bytes().len() + path.names().len() * ENTRY_BYTES;
    let memory = reservation();
    memory.cover_traversal(STREAMED_LISTING_BYTES + options.chosen.iter().map(bytes).sum::<usize>())?;
    options.memory = Some(memory);
    Ok(options)
}

async fn archive_at(caller: Caller, names: Vec<Name>, options: Options) -> Result<Response, ApiError> {
    let access = caller.access().await?;
    let directory = access
        .find_directory(&names)
        .await?
        .ok_or_else(|| no_directory(&names))?;
    archive_of(access, names, directory, options, &|_, _| true).await
}

/// Serves the `chosen` entries of the directory `found` at `names`, or all of them. Below them, only
/// the entries that are `wanted` are included.
pub(crate) async fn archive_of(
    access: Access,
    names: Vec<Name>,
    found: Attributes,
    Options {
        chosen,
        format,
        memory,
    }: Options,
    wanted: Wanted<'static>,
) -> Result<Response, ApiError> {
    let directory = found.inode;
    let name = names.last().map_or(&b"files"[..], |name| name.as_bytes());
    let mut tops = Vec::new();
    let all = BTreeSet::from_iter(chosen.iter().map(FilePath::names));
    for below in &chosen {
        let whole = FilePath::from_names([&names, below.names()].concat()).expect("a path has a name");
        let attributes = find_entry(&access, &whole).await?;
        // A ZIP archive cannot have a path twice. The walk of a directory reaches everything in it except its
        // snapshots.
        let mut parents = (1..below.names().len()).map(|depth| below.names().split_at(depth));
        if parents.any(|(parent, rest)| all.contains(parent) && !rest.iter().any(Name::is_of_snapshots)) {
            continue;
        }
        tops.push(WalkEntry {
            path: [name, b"/", &below.to_bytes()].concat(),
            attributes,
        });
    }
    if chosen.is_empty() {
        access.require(&found, LIST).await?;
        tops.push(WalkEntry {
            path: name.to_vec(),
            attributes: found.clone(),
        });
    }
    let mut omitted = Omitted::in_source(&access, directory).await?;
    omitted.hide_unlisted(&access, directory, &names).await?;
    let mut excluded = omitted.headers(directory);
    // The random part keeps the name apart from those of the files.
    let notice = format!("INCOMPLETE-{:08x}.txt", rand::random::<u32>());
    if access.caller.rights.is_restricted() {
        excluded.insert(NOTICE_HEADER, ascii(notice.clone()));
    }
    let notice = [name, b"/", notice.as_bytes()].concat();
    // The walk holds no page while it waits for the client, so its own entries take that room.
    let bytes = STREAMED_LISTING_BYTES + tops.len() * ENTRY_BYTES;
    let memory = Arc::new(match memory {
        Some(memory) => memory,
        None => access.reserve(Purpose::Transfer, bytes).await?,
    });
    let (content_type, extension) = match format {
        Format::Tar => ("application/x-tar", "tar"),
        Format::Zip => ("application/zip", "zip"),
    };
    let headers = [
        (CONTENT_TYPE, content_type.to_string()),
        (
            CONTENT_DISPOSITION,
            format!("attachment; filename*=UTF-8''{}.{extension}", encode_path(name)),
        ),
    ];
    let progress = Arc::clone(&access.caller.progress);
    let stream = try_stream! {
        let mut framing = match format {
            Format::Tar => Framing::Tar,
            Format::Zip => Framing::Zip(Box::new(ZipFraming::new(access.empty_reservation(Purpose::ZipIndex)))),
        };
        let (mut closed, mut closed_directories) = (0, 0);
        let buffer = ChunkBuffers::DOWNLOADS.take(&access.caller.service.memory, Pace::Slow);
        let is_reading_ahead = buffer.is_some();
        let mut entries = Box::pin(entries(&access, tops, wanted, &mut closed_directories).fuse());
        let mut ahead = VecDeque::new();
        loop {
            // The walk is never left in the middle of a query, whose memory a slow client would then hold.
            while ahead.is_empty() || (is_reading_ahead && ahead.len() < READ_AHEAD_FILES) {
                let Some(entry) = entries.try_next().await? else { break };
                let is_small = entry.attributes.kind == FileKind::File && is_small(&entry.attributes);
                let inode = entry.attributes.inode;
                // This is a task, because a future would time out unpolled while the client is slow.
                let reading = (is_reading_ahead && is_small)
                    .then(|| quorumfs_runtime::spawn(read_small(access.clone(), inode, memory.clone())));
                ahead.push_back((entry, OptionFuture::from(reading)));
            }
            let Some((entry, reading)) = ahead.pop_front() else { break };
            let small = reading.await.and_then(|read| read.ok()?);
            for await bytes in member(&access, &names, entry, small, &memory, &mut framing, &mut closed) {
                yield bytes?;
            }
        }
        drop(entries);
        closed += closed_directories;
        if closed > 0 {
            let text = format!("This archive lacks files or folders that you may not read ({closed}).\n");
            let size = text.len() as u64;
            yield framing.head(&notice, &Attributes { kind: FileKind::File, mode: 0o644, size, ..found }, None)?;
            framing.count(text.as_bytes())?;
            yield text.into();
            yield framing.padding(size);
        }
        yield framing.finish()?;
    };
    let stream = stream.inspect_err(|error: &anyhow::Error| tracing::warn!(%error, "an archive was aborted"));
    let stream = quorumfs_flow::join_short(stream, |part: &Bytes| Some(part), Bytes::from);
    Ok((headers, excluded, monitored_body(stream, progress)).into_response())
}

/// Streams `tops` and the `wanted` entries below them. Directories that may not be listed are counted in
/// `closed`.
fn entries(
    access: &Access,
    tops: Vec<WalkEntry>,
    wanted: Wanted<'static>,
    closed: &mut u64,
) -> impl Stream<Item = anyhow::Result<WalkEntry>> {
    try_stream! {
        let pages = StreamedPages(access);
        for top in tops {
            let is_tree = top.attributes.kind == FileKind::Directory;
            let start = Start::whole(top.attributes.clone(), [&top.path[..], b"/"].concat());
            let deadline = Instant::now() + WALK_TIME_MAX;
            let mut walk = Walk::new(&pages, wanted, start, Depth::Tree, deadline)
                .within(OWN_ITEMS_MIN, access.empty_reservation(Purpose::WalkEntries));
            let mut next = Step::Entry(top);
            while let Step::Entry(entry) = next {
                yield entry;
                next = if is_tree { walk.next().await? } else { Step::End };
            }
            *closed += walk.closed;
        }
    }
}

fn is_small(file: &Attributes) -> bool {
    file.size <= SMALL_BYTES_MAX as u64
}

/// Reads a small file ahead of its turn. After `None`, [`member`] reads it, and reports what goes wrong.
async fn read_small(access: Access, inode: InodeNumber, memory: Arc<Reservation>) -> Option<SmallFile> {
    let file = access.open(inode).await.ok()??;
    let attributes = file.attributes().ok().filter(is_small)?;
    let content = Content::new(&access, file, &attributes, memory);
    let data = content.read_block(0..attributes.size).await.ok()??;
    Some((attributes, data))
}

fn options_in(query: &str) -> Result<Options, ApiError> {
    let mut chosen = BTreeMap::new();
    let mut format = Format::default();
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        match parameter.split_once('=') {
            Some(("only", path)) => {
                let path = FilePath::from_url(&encode_path(&query_value(path)?))?;
                chosen.insert(path.to_bytes(), path);
            }
            Some(("format", "tar")) => format = Format::Tar,
            Some(("format", "zip")) => format = Format::Zip,
            _ => {
                let message =
                    format!("unknown parameter '{parameter}'; expected only=PATH, format=tar or format=zip");
                return Err(ErrorCode::InvalidParameter.because(message));
            }
        }
    }
    let chosen = chosen.into_values().collect();
    Ok(Options {
        chosen,
        format,
        memory: None,
    })
}

/// Streams one entry, or nothing if it has been removed since it was listed. An unreadable file is counted in
/// `closed`.
fn member(
    access: &Access,
    directory: &[Name],
    entry: WalkEntry,
    small: Option<SmallFile>,
    memory: &Arc<Reservation>,
    framing: &mut Framing,
    closed: &mut u64,
) -> impl Stream<Item = anyhow::Result<Bytes>> {
    try_stream! {
        let WalkEntry { path, attributes } = entry;
        if let Some((attributes, data)) = small {
            yield framing.head(&path, &attributes, None)?;
            framing.count(&data)?;
            yield data;
            yield framing.padding(attributes.size);
            return;
        }
        match attributes.kind {
            FileKind::Directory => yield framing.head(&path, &attributes, None)?,
            FileKind::Symlink => {
                if let Ok(target) = fs_result(access.read_link(attributes.inode).await)? {
                    yield framing.head(&path, &attributes, Some(target.as_bytes()))?;
                }
            }
            FileKind::File => {
                let opened = open(access, directory, &path, attributes.inode).await;
                if opened.as_ref().is_err_and(|error| error.code == ErrorCode::NotPermitted) {
                    *closed += 1;
                } else if let Some(file) = opened? {
                    let attributes = file.attributes()?;
                    yield framing.head(&path, &attributes, None)?;
                    let content = Content::new(access, file, &attributes, memory.clone());
                    for await bytes in content.stream(0..attributes.size) {
                        let bytes = bytes?;
                        framing.count(&bytes)?;
                        yield bytes;
                    }
                    yield framing.padding(attributes.size);
                }
            }
            _ => {}
        }
    }
}

/// Opens the file `inode`, listed at `path` in the archive of `directory`. If it has been replaced, as when
/// an editor saves, opens the new file.
async fn open(
    access: &Access,
    directory: &[Name],
    path: &[u8],
    mut inode: InodeNumber,
) -> Result<Option<OpenFile>, ApiError> {
    for _ in 0..ATTEMPTS_MAX {
        if let Some(opened) = access.open(inode).await? {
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

/// The bytes that a format puts around the data of the files.
enum Framing {
    Tar,
    Zip(Box<ZipFraming>),
}

impl Framing {
    fn head(&mut self, path: &[u8], of: &Attributes, target: Option<&[u8]>) -> anyhow::Result<Bytes> {
        match self {
            Framing::Tar => Ok(tar_header(path, of, target)),
            Framing::Zip(zip) => zip.head(path, of, target),
        }
    }

    fn count(&mut self, data: &[u8]) -> std::io::Result<()> {
        match self {
            Framing::Tar => Ok(()),
            Framing::Zip(zip) => zip.count(data),
        }
    }

    fn padding(&self, size: u64) -> Bytes {
        match self {
            Framing::Tar => padding(size),
            Framing::Zip(_) => Bytes::new(),
        }
    }

    fn finish(self) -> anyhow::Result<Bytes> {
        match self {
            Framing::Tar => Ok(Bytes::from_static(&ZEROS)),
            Framing::Zip(zip) => zip.finish(),
        }
    }
}

/// Returns an entry's tar header, preceded by extension headers for a long path or link target.
fn tar_header(path: &[u8], attributes: &Attributes, target: Option<&[u8]>) -> Bytes {
    let mut header = header_of(attributes);
    header.set_mode(u32::from(attributes.mode & 0o777));
    if attributes.kind == FileKind::File {
        header.set_size(attributes.size);
    }
    let mut out = Vec::new();
    push_head(&mut out, header, path, target);
    out.into()
}
