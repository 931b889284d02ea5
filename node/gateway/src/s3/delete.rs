//! DeleteObject and DeleteObjects.
//!
//! Deleting a key that has no object succeeds, and leaves alone whatever else has that path. A delete never
//! removes another object, or a directory that has one of the [`folders::SETTINGS`].

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use futures::{StreamExt as _, stream};
use quorumfs_proto::command::Target;
use quorumfs_proto::object::ObjectChange;
use quorumfs_proto::path_lock::PathUse;
use quorumfs_proto::{FileKind, Name, Operation};

use super::conditions::WriteCondition;
use super::folders::{Obstacle, remove_empty_tree};
use super::lookup::Resolved;
use super::request::{Object, S3Request};
use super::syntax::error::{Code, S3Error};
use super::syntax::key::Key;
use super::syntax::xml::{Element, Xml};
use super::{folders, keep_alive};
use crate::files::access::{ATTEMPTS_MAX, Access, changed_each_time, unless_outdated};
use crate::files::conditional::Version;

/// The maximum number of keys in one request, as in S3.
const BATCH_KEYS_MAX: usize = 1000;
/// The number of keys of a batch that are deleted concurrently. It leaves half of the session's lanes to
/// other requests.
const BATCH_CONCURRENCY: usize = 32;

pub(super) async fn delete(request: S3Request) -> Result<Response, S3Error> {
    let condition = WriteCondition::of(&request.headers)?;
    remove(&request.access, &request.object()?, &condition).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

pub(super) async fn delete_many(mut request: S3Request) -> Result<Response, S3Error> {
    let document = request.xml("Delete").await?.ok_or_else(wrong_count)?;
    keep_alive::respond_or_disconnect(async move { remove_items(&request, &document).await }).await
}

fn wrong_count() -> S3Error {
    Code::MalformedXML.because(format!("the request must name 1 to {BATCH_KEYS_MAX} objects"))
}

async fn remove_items(request: &S3Request, document: &Element) -> Result<Xml, S3Error> {
    let is_quiet = document
        .text_of("Quiet")
        .is_some_and(|quiet| quiet.trim().eq_ignore_ascii_case("true"));
    let mut items = Vec::new();
    for item in document.all("Object") {
        items.push((item.required("Key")?, item));
    }
    if !(1..=BATCH_KEYS_MAX).contains(&items.len()) {
        return Err(wrong_count());
    }
    request.find_bucket().await?;
    let items = &items;
    let mut results = stream::iter(0..items.len())
        .map(|index| async move { (index, remove_item(request, items[index].1).await) })
        .buffered(BATCH_CONCURRENCY);
    let mut xml = Xml::new("DeleteResult");
    while let Some((index, result)) = results.next().await {
        let (key, item) = items[index];
        let version = item.text_of("VersionId");
        match result {
            Ok(()) if is_quiet => {}
            Ok(()) => {
                xml.open("Deleted")
                    .echo("Key", key)
                    .optional("VersionId", version)
                    .close();
            }
            // Without a quorum, each of the other keys would wait for its own timeout. Clients repeat the
            // whole request.
            Err(error) if error.code.status() == StatusCode::SERVICE_UNAVAILABLE => return Err(error),
            Err(error) => {
                xml.open("Error").echo("Key", key).optional("VersionId", version);
                xml.text("Code", error.code.name())
                    .echo("Message", &error.message)
                    .close();
            }
        }
    }
    Ok(xml)
}

async fn remove_item(request: &S3Request, item: &Element) -> Result<(), S3Error> {
    if !matches!(item.text_of("VersionId"), None | Some("" | "null")) {
        return Err(Code::NoSuchVersion.because("objects have no versions; omit the version ID"));
    }
    if item
        .text_of("Size")
        .or(item.text_of("LastModifiedTime"))
        .is_some()
    {
        return Err(
            Code::NotImplemented.because("conditions on size and time are not supported; use the ETag")
        );
    }
    let condition = item
        .text_of("ETag")
        .map(WriteCondition::matching)
        .unwrap_or_default();
    let at = Object::new(
        request.bucket_path.clone(),
        Key::parse(item.required("Key")?.as_bytes())?,
    );
    remove(&request.access, &at, &condition).await
}

/// Removes a folder that holds nothing but empty directories, as after a recursive delete of a tree from a
/// mount. Listings show it as a common prefix, but it has no keys with which a client could delete it.
async fn remove_prefix(access: &Access, at: &Object, resolved: &Resolved<'_>) -> Result<(), S3Error> {
    let entry = resolved.entry();
    if !at.key.is_folder() || entry.found.as_ref().map(|found| found.kind) != Some(FileKind::Directory) {
        return Ok(());
    }
    match Box::pin(remove_empty_tree(access, &entry, at.key.as_str())).await {
        Ok(()) => try_to_prune(access, at.path.split().0, at.bucket_path.len()).await,
        Err(Obstacle::Call(error)) => {
            unless_outdated::<()>(Err(error))?;
        }
        Err(Obstacle::Entry(..) | Obstacle::Settings(_) | Obstacle::BucketSettings) => {}
    }
    Ok(())
}

/// Prunes the empty directories at the end of `path`. A failure does not fail the delete, because S3 hides
/// such directories.
async fn try_to_prune(access: &Access, path: &[Name], bucket_depth: usize) {
    if let Err(error) = Box::pin(folders::prune(access, path, bucket_depth)).await {
        tracing::debug!(error = %error.message, "an empty implicit directory was not pruned");
    }
}

async fn remove(access: &Access, at: &Object, condition: &WriteCondition) -> Result<(), S3Error> {
    let path = at.path.names();
    let bucket_depth = at.bucket_path.len();
    let is_folder = at.key.is_folder();
    for _ in 0..ATTEMPTS_MAX {
        let resolved = Resolved::of(access, path, bucket_depth).await?;
        let found = resolved.object(is_folder);
        condition.check(found)?;
        let Some(found) = found else {
            // An earlier attempt may have been interrupted before it pruned.
            if let [above @ .., parent] = &resolved.lookup.directories[..]
                && parent.is_implicit
                && parent.attributes.size == 0
            {
                try_to_prune(access, &path[..above.len()], bucket_depth).await;
                return Ok(());
            }
            return remove_prefix(access, at, &resolved).await;
        };
        let entry = resolved.entry();
        // A folder that has entries or settings loses only its marker.
        let stays = is_folder && (found.attributes.size > 0 || resolved.lookup.has_settings);
        let mut operations = resolved.unlocked(if stays { PathUse::Changes } else { PathUse::Removes });
        if condition.is_about_version() {
            operations.push(entry.unchanged(Version::Same));
        } else if is_folder {
            operations.push(entry.unchanged(Version::Any));
        }
        let (directory, its_path) = if stays {
            operations.push(Operation::SetObject {
                inode: Target::Inode(found.attributes.inode),
                change: ObjectChange::Implicit,
            });
            (found.attributes.inode, path)
        } else {
            if is_folder {
                operations.extend(folders::still_removable(found));
            }
            operations.push(entry.unlinking());
            (entry.parent, at.path.split().0)
        };
        let Some(outcome) = unless_outdated(access.apply(operations).await)? else {
            continue;
        };
        if folders::is_emptied(&outcome, directory) {
            try_to_prune(access, its_path, bucket_depth).await;
        }
        return Ok(());
    }
    Err(changed_each_time().into())
}
