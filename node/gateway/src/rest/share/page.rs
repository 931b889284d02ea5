//! What the page of a share link asks for: a listing, a file or a ZIP archive below the shared directory.
//!
//! Invariant: a visitor reaches no entry that the link's archive would lack.

use axum::Json;
use axum::response::{IntoResponse as _, Response};
use quorumfs_api::access::{SharedEntry, SharedPage};
use quorumfs_api::time::rfc3339;
use quorumfs_proto::key_listing::{UPLOADS_DIRECTORY, is_in_unfinished_upload};
use quorumfs_proto::permissions::{LIST, READ};
use quorumfs_proto::{Attributes, FileKind, FsError, Name, trash};

use crate::files::access::{Access, if_present};
use crate::files::budget::{ENTRY_BYTES, Purpose};
use crate::files::entries::{Entries, PAGE_BYTES};
use crate::files::error::ApiError;
use crate::files::path::{child_path, decode_names, encode_path, joined};

/// The maximum number of entries on a page. An archive has all.
const ENTRIES_MAX: usize = 5000;

/// What a request wants of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The file, or the directory as a tar archive.
    Download,
    /// The directory as a ZIP archive.
    Zip,
    /// A [`SharedPage`].
    Listing,
}

/// Returns the part that `query` names, and its path below the shared directory. Other queries are ignored,
/// because mail programs add some.
pub fn part_in(query: Option<&str>) -> Result<Option<(Part, Vec<Name>)>, ApiError> {
    let (part, path) = match query.and_then(|query| query.split_once('=')) {
        Some(("file", path)) => (Part::Download, path),
        Some(("zip", path)) => (Part::Zip, path),
        Some(("list", path)) => (Part::Listing, path),
        _ => return Ok(None),
    };
    Ok(Some((part, decode_names(path)?)))
}

/// Whether an entry is outside the trash and the unfinished S3 uploads. File managers and S3 hide those, so
/// their owner would not know that a link includes them. `tar` creates the parent of the uploads by itself if
/// it also has other files.
pub(super) fn is_shared(path: &[u8], kind: FileKind) -> bool {
    let is_parent = path.rsplit(|byte| *byte == b'/').next() == Some(UPLOADS_DIRECTORY.as_bytes());
    let is_trash = trash::contains(path.split(|byte| *byte == b'/'));
    !(is_trash || is_in_unfinished_upload(path) || (is_parent && kind == FileKind::Directory))
}

/// Whether a visitor may see `found`, which is at `path`.
async fn is_shown(access: &Access, path: &[u8], found: &Attributes) -> Result<bool, ApiError> {
    let wanted = match found.kind {
        FileKind::File => READ,
        FileKind::Directory => LIST,
        _ => return Ok(false),
    };
    Ok(is_shared(path, found.kind) && if_present(access.may(found, wanted).await)? == Some(true))
}

/// Follows `below` from the shared inode `at`, and appends it to `path`.
pub(super) async fn descend(
    access: &Access,
    mut at: Attributes,
    path: &mut Vec<Name>,
    below: Vec<Name>,
) -> Result<Attributes, ApiError> {
    for name in below {
        if name.is_of_snapshots() || at.kind != FileKind::Directory {
            return Err(FsError::NotFound.into());
        }
        access.require(&at, LIST).await?;
        at = access.lookup(None, at.inode, &name).await?;
        path.push(name);
        if !is_shown(access, &joined(path), &at).await? {
            return Err(FsError::NotFound.into());
        }
    }
    Ok(at)
}

/// Describes `found`, which is at `path`.
pub(super) async fn listing(
    access: &Access,
    path: &[Name],
    found: &Attributes,
) -> Result<Response, ApiError> {
    let mut page = SharedPage {
        kind: "file",
        name: path.last().map(Name::to_string).unwrap_or_default(),
        ..SharedPage::default()
    };
    if found.kind != FileKind::Directory {
        return Ok(Json(page).into_response());
    }
    page.kind = "directory";
    let bytes = PAGE_BYTES + 2 * ENTRY_BYTES * ENTRIES_MAX.min(found.size as usize);
    let _memory = access.reserve(Purpose::Work, bytes).await?;
    let (path, mut entries) = (joined(path), Entries::of(found.inode));
    while let Some(entry) = entries.next(access).await? {
        let Some(found) = entry.attributes else { continue };
        if !is_shown(access, &child_path(&path, &entry.name), &found).await? {
            continue;
        }
        if page.entries.len() == ENTRIES_MAX {
            page.is_partial = true;
            break;
        }
        page.entries.push(SharedEntry {
            name: encode_path(entry.name.as_bytes()),
            size: (found.kind == FileKind::File).then_some(found.size),
            mtime: rfc3339(found.mtime),
        });
    }
    Ok(Json(page).into_response())
}
