//! Lists, creates and removes files in the cluster, and tells what its snapshots know of a path.

use std::path::Path;

use anyhow::{Context as _, ensure};
use itertools::Itertools as _;
use percent_encoding::percent_decode;
use quorumfs_api::endpoints::{DeleteFile, ListExclusions, ListFiles, ListVersions};
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::files::{MODE_HEADER, OWNER_HEADER, PROPERTY_NAMESPACE};
use quorumfs_local::output::say_aside;
use serde::de::DeserializeOwned;

use crate::http::{Node, has_error_code};
use crate::request::webdav_target;

/// The response header with the cursor of the next page.
const NEXT: &str = "x-next-after";
/// The volume plugins' records of which worker has a volume. No restore may revive them.
pub const ATTACHMENTS: &str = "csi/attachments";
/// The directory in which the volume plugins prepare volumes.
pub const VOLUME_DRAFTS: &str = "csi/drafts";
/// The directory of volume snapshots, which are copies that share their volume's data.
pub const VOLUME_SNAPSHOTS: &str = "csi/snapshots";

/// The most entries that a page of a listing can have.
const PAGE_ENTRIES_MAX: u32 = 10_000;

/// Returns the request for the entries of a directory.
pub fn in_directory(path: &[u8]) -> ListFiles<'_> {
    ListFiles {
        dir: Some(path),
        ..ListFiles::default()
    }
}

/// Returns the request for the first entry of a directory. It fails if there is no such directory.
pub fn first_entry(path: &[u8]) -> ListFiles<'_> {
    ListFiles {
        limit: Some(1),
        ..in_directory(path)
    }
}

/// Returns the request for all paths that begin with `prefix`.
pub fn with_prefix(prefix: &[u8]) -> ListFiles<'_> {
    ListFiles {
        prefix: Some(prefix),
        ..ListFiles::default()
    }
}

/// Like [`with_prefix`], without the contents of directories.
pub fn names_with_prefix(prefix: &[u8]) -> ListFiles<'_> {
    ListFiles {
        recursive: Some(false),
        ..with_prefix(prefix)
    }
}

/// Returns the entries of all kinds on all pages of a listing, as `FileEntry` or as they were sent.
pub fn entries<T: DeserializeOwned>(
    node: &Node,
    listing: ListFiles<'_>,
) -> impl Iterator<Item = anyhow::Result<T>> {
    let mut after: Option<Vec<u8>> = None;
    let mut has_more = true;
    let pages = std::iter::from_fn(move || {
        if !std::mem::take(&mut has_more) {
            return None;
        }
        let asked = node.send(ListFiles {
            kind: Some("all"),
            limit: Some(PAGE_ENTRIES_MAX),
            after: after.as_deref(),
            ..listing
        });
        Some(asked.and_then(|response| {
            after = response
                .headers()
                .get(NEXT)
                .map(|next| percent_decode(next.as_bytes()).collect());
            has_more = after.is_some();
            response.json::<Vec<T>>().context("cannot read the file listing")
        }))
    });
    pages.flatten_ok()
}

/// Creates the directory at `path` and any missing parents.
pub fn make_directory(node: &Node, path: &[u8]) -> anyhow::Result<()> {
    make_directory_with(node, path, None, None).map(drop)
}

/// Returns the path with which WebDAV names a directory.
fn as_collection(path: &[u8]) -> Vec<u8> {
    [path, b"/"].concat()
}

/// Renames a directory. Fails if the new name exists.
pub fn rename_directory(node: &Node, from: &[u8], to: &[u8]) -> anyhow::Result<()> {
    let destination = webdav_target(&as_collection(to))?;
    let moved = node.webdav("MOVE", &as_collection(from), |request| {
        request
            .header("destination", &destination)
            .header("overwrite", "F")
    });
    moved.map(drop)
}

/// The mode of a directory that is created for somebody.
pub const CLOSED_MODE: u32 = 0o750;

/// Like [`make_directory`], with a `mode` and an `owner` for the last directory. Returns the mode that it
/// has received, or `None` if it exists already.
pub fn make_directory_with(
    node: &Node,
    path: &[u8],
    mode: Option<u32>,
    owner: Option<&str>,
) -> anyhow::Result<Option<u32>> {
    if path.iter().all(|byte| *byte == b'/') {
        return Ok(None);
    }
    let make = || {
        node.webdav("MKCOL", &as_collection(path), |mut request| {
            if let Some(mode) = mode {
                request = request.header(MODE_HEADER, format!("{mode:03o}"));
            }
            owner
                .into_iter()
                .fold(request, |request, owner| request.header(OWNER_HEADER, owner))
        })
    };
    let made = match (make(), path.iter().rposition(|byte| *byte == b'/')) {
        (Err(error), Some(slash)) if has_error_code(&error, ErrorCode::NoDirectory) => {
            make_directory(node, &path[..slash])?;
            make()
        }
        (made, _) => made,
    };
    match made {
        // This fails if a file has the name.
        Err(error) if has_error_code(&error, ErrorCode::Exists) => match node.send(first_entry(path)) {
            Err(listing) if has_error_code(&listing, ErrorCode::NotFound) => Err(error),
            _ => Ok(None),
        },
        made => {
            let made = made?;
            let text = made
                .headers()
                .get(MODE_HEADER)
                .and_then(|mode| mode.to_str().ok());
            let text = text.context("the node has not reported the mode of the new directory")?;
            Ok(Some(u32::from_str_radix(text, 8)?))
        }
    }
}

/// Sets WebDAV properties of `path`. In `properties`, the prefix `D` stands for WebDAV's
/// namespace, and `Q` for that of QuorumFS.
pub fn set_properties(node: &Node, path: &[u8], properties: &str) -> anyhow::Result<()> {
    let body = format!(
        r#"<D:propertyupdate xmlns:D="DAV:" xmlns:Q="{PROPERTY_NAMESPACE}"><D:set><D:prop>{properties}</D:prop></D:set></D:propertyupdate>"#
    );

    let response = node.webdav("PROPPATCH", path, |request| request.body(body.clone()))?;
    // All properties are set, or none.
    anyhow::ensure!(
        response.text()?.contains("HTTP/1.1 200"),
        "the node refuses to change its mode or its time"
    );
    Ok(())
}

/// Removes `paths`. Continues after a failure, and returns the first error. A path that names the root aborts
/// the command immediately.
pub fn remove(node: &Node, paths: &[String], recursive: bool) -> anyhow::Result<()> {
    let mut removed = Ok(());
    for path in paths {
        let path = path.trim_matches('/').as_bytes();
        ensure!(
            !path.is_empty(),
            "the root cannot be removed; specify the entries to remove"
        );
        let done = match node.call(DeleteFile { path }) {
            Err(error) if recursive && has_error_code(&error, ErrorCode::DirectoryNotEmpty) => node
                .webdav("DELETE", &as_collection(path), |request| request)
                .map(drop),
            done => done,
        };
        if let Err(error) = done {
            if removed.is_err() {
                say_aside!("{error:#}");
            } else {
                removed = Err(error);
            }
        }
    }
    removed
}

/// Whether `path` is listed in its directory or is in a snapshot. Also true if the token has no access to it,
/// so that callers take the path literally.
pub fn is_or_was_there(node: &Node, path: &str) -> anyhow::Result<bool> {
    let listed = node.call(ListFiles {
        limit: Some(100),
        ..names_with_prefix(path.as_bytes())
    });
    let past = || {
        node.call(ListVersions {
            path: path.as_bytes(),
            recursive: None,
        })
    };
    let found = match listed {
        Ok(entries) if entries.iter().any(|entry| entry.path == path) => Ok(true),
        Ok(_) => past().map(|past| !past.versions.is_empty()),
        Err(error) => Err(error),
    };
    match found {
        Err(error) if has_error_code(&error, ErrorCode::NotFound) => Ok(false),
        Err(error) if has_error_code(&error, ErrorCode::NotPermitted) => Ok(true),
        found => found,
    }
}

/// Returns the outermost excluded directory that is `path` or contains it.
pub fn exclusion_of(node: &Node, path: &str) -> anyhow::Result<Option<String>> {
    let path = Path::new(path.trim_matches('/'));
    let all = node.call(ListExclusions)?.exclusions.into_iter();
    Ok(all
        .map(|exclusion| exclusion.path)
        .find(|above| path.starts_with(above)))
}
