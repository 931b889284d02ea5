//! Lists, creates and removes files in the cluster, and tells what its snapshots know of a path.

use std::path::Path;

use anyhow::{Context as _, ensure};
use itertools::Itertools as _;
use quorumfs_api::files::FileEntry;
use quorumfs_api::files::{MODE_HEADER, OWNER_HEADER, PROPERTY_NAMESPACE};
use quorumfs_api::snapshots::{ExclusionsView, VersionsView};
use quorumfs_local::output::say_aside;
use reqwest::Method;
use serde::de::DeserializeOwned;

use crate::http::{Node, encoded, has_error_code};

/// The response header with the cursor of the next page.
const NEXT: &str = "x-next-after";
/// The route of the directories that are excluded from snapshots.
pub const EXCLUSIONS: &str = "/snapshot-exclusions";
/// The volume plugins' records of which worker has a volume. No restore may revive them.
pub const ATTACHMENTS: &str = "csi/attachments";
/// The directory in which the volume plugins prepare volumes.
pub const VOLUME_DRAFTS: &str = "csi/drafts";
/// The directory of volume snapshots, which are copies that share their volume's data.
pub const VOLUME_SNAPSHOTS: &str = "csi/snapshots";

/// Returns the entries of all pages of a listing.
pub fn entries<T: DeserializeOwned>(node: &Node, query: String) -> impl Iterator<Item = anyhow::Result<T>> {
    let mut next = Some(String::new());
    let pages = std::iter::from_fn(move || {
        let asked = node.send(
            &Method::GET,
            &format!("/files?kind=all&limit=10000&{query}{}", next.take()?),
        );
        Some(asked.and_then(|response| {
            next = response
                .headers()
                .get(NEXT)
                .and_then(|after| Some(format!("&after={}", after.to_str().ok()?)));
            response.json::<Vec<T>>().context("cannot read the file listing")
        }))
    });
    pages.flatten_ok()
}

/// Creates the directory at the percent-encoded `path` and any missing parents.
pub fn make_directory(node: &Node, path: &str) -> anyhow::Result<()> {
    make_directory_with(node, path, None, None).map(drop)
}

/// The mode of a directory that is created for somebody.
pub const CLOSED_MODE: u32 = 0o750;

/// Like [`make_directory`], with a `mode` and an `owner` for the last directory. Returns the mode that it
/// has received, or `None` if it exists already.
pub fn make_directory_with(
    node: &Node,
    path: &str,
    mode: Option<u32>,
    owner: Option<&str>,
) -> anyhow::Result<Option<u32>> {
    if path.is_empty() {
        return Ok(None);
    }
    let mkcol = Method::from_bytes(b"MKCOL")?;
    let make = || {
        node.send_with(&mkcol, &format!("/dav/{path}/"), |mut request| {
            if let Some(mode) = mode {
                request = request.header(MODE_HEADER, format!("{mode:03o}"));
            }
            owner
                .into_iter()
                .fold(request, |request, owner| request.header(OWNER_HEADER, owner))
        })
    };
    let made = match (make(), path.rsplit_once('/')) {
        (Err(error), Some((parent, _))) if has_error_code(&error, "no_directory") => {
            make_directory(node, parent)?;
            make()
        }
        (made, _) => made,
    };
    match made {
        // This fails if a file has the name.
        Err(error) if has_error_code(&error, "exists") => {
            match node.send(&Method::GET, &format!("/files?limit=1&dir={path}")) {
                Err(listing) if has_error_code(&listing, "not_found") => Err(error),
                _ => Ok(None),
            }
        }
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

/// Sets WebDAV properties of the percent-encoded `path`. In `properties`, the prefix `D` stands for WebDAV's
/// namespace, and `Q` for that of QuorumFS.
pub fn set_properties(node: &Node, path: &str, properties: &str) -> anyhow::Result<()> {
    let body = format!(
        r#"<D:propertyupdate xmlns:D="DAV:" xmlns:Q="{PROPERTY_NAMESPACE}"><D:set><D:prop>{properties}</D:prop></D:set></D:propertyupdate>"#
    );
    let method = Method::from_bytes(b"PROPPATCH")?;
    let response = node.send_with(&method, &format!("/dav/{path}"), |request| {
        request.body(body.clone())
    })?;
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
        let path = encoded(path.trim_end_matches('/'));
        ensure!(
            !path.is_empty(),
            "the root cannot be removed; specify the entries to remove"
        );
        let done = match node.delete(&format!("/upload/{path}")) {
            Err(error) if recursive && has_error_code(&error, "directory_not_empty") => {
                node.delete(&format!("/dav/{path}/"))
            }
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
    let listed = node.get::<Vec<FileEntry>>(&format!(
        "/files?recursive=false&limit=100&prefix={}",
        encoded(path)
    ));
    let past = || node.get::<VersionsView>(&format!("/versions/{}", encoded(path)));
    let found = match listed {
        Ok(entries) if entries.iter().any(|entry| entry.path == path) => Ok(true),
        Ok(_) => past().map(|past| !past.versions.is_empty()),
        Err(error) => Err(error),
    };
    match found {
        Err(error) if has_error_code(&error, "not_found") => Ok(false),
        Err(error) if has_error_code(&error, "not_permitted") => Ok(true),
        found => found,
    }
}

/// Returns the outermost excluded directory that is `path` or contains it.
pub fn exclusion_of(node: &Node, path: &str) -> anyhow::Result<Option<String>> {
    let path = Path::new(path.trim_matches('/'));
    let all = node.get::<ExclusionsView>(EXCLUSIONS)?.exclusions.into_iter();
    Ok(all
        .map(|exclusion| exclusion.path)
        .find(|above| path.starts_with(above)))
}
