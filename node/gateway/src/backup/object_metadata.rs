//! Carries what S3 has recorded about a file or directory into a backup, and back with
//! `PUT /s3-metadata/{path}`.
//!
//! Invariant: a record with an MD5 returns only to data that has that MD5. The node reads the file, and the
//! command that stores the record requires the version that was read.

use std::sync::Arc;

use axum::Json;
use axum::http::Uri;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorumfs_api::snapshots::{RestoredMetadata, SavedMetadata};
use quorumfs_proto::command::Target;
use quorumfs_proto::object::{ObjectChange, ObjectDetail, ObjectLookup, ObjectRecord, Part};
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Operation, Query, codec};
use serde::{Deserialize, Serialize};

use crate::files::access::{Access, Caller, if_exists};
use crate::files::budget::{Purpose, TRANSFER_BYTES};
use crate::files::conditional::{Entry, Version};
use crate::files::content::Content;
use crate::files::error::{ApiError, CallError, ErrorCode};
use crate::files::json_body::{ReceivedBody, json_body};
use crate::files::names_of;
use crate::s3::hashing::digests_of;
use crate::s3::syntax::checksums;
use crate::s3::syntax::checksums::Expected;

/// The maximum size of a request. An object with 10,000 parts needs about 600 KiB.
pub(super) const BODY_BYTES_MAX: usize = 1 << 20;
const FORMAT: u8 = 1;

/// The metadata of one entry. Backups store it, so append variants, and never change one.
#[derive(Serialize, Deserialize)]
enum Saved {
    Implicit(Permissions),
    Folder(ObjectRecord),
    File {
        size: u64,
        /// Identifies the data if the record has no MD5.
        mtime_s: i64,
        record: ObjectRecord,
        parts: Vec<Part>,
    },
}

/// The attributes that show whether a directory has been customized since the backup.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct Permissions {
    mode: u16,
    uid: u32,
    gid: u32,
    xattr_count: u32,
}

impl Permissions {
    fn of(directory: &Attributes) -> Permissions {
        Permissions {
            mode: directory.mode,
            uid: directory.uid,
            gid: directory.gid,
            xattr_count: directory.xattr_count,
        }
    }
}

impl Saved {
    fn decode(text: &str) -> Option<Saved> {
        let bytes = BASE64_STANDARD.decode(text).ok()?;
        match codec::open_checked::<Saved>(&bytes).ok()? {
            (FORMAT, fields) => codec::decode_fields(fields).ok(),
            _ => None,
        }
    }
}

/// Returns the metadata of `inode` for a backup, if it has any.
pub(super) async fn export(access: &Access, inode: InodeNumber) -> Result<Option<String>, CallError> {
    let detail = ObjectDetail {
        parts: true,
        extents: false,
    };
    let ObjectLookup { found, parts, .. } = *access.query(Query::object(inode, Vec::new(), detail)).await?;
    let saved = found.and_then(|object| match object.record {
        None => object
            .is_implicit
            .then(|| Saved::Implicit(Permissions::of(&object.attributes))),
        Some(record) if object.attributes.kind == FileKind::Directory => Some(Saved::Folder(record)),
        Some(record) => Some(Saved::File {
            size: object.attributes.size,
            mtime_s: object.attributes.mtime.seconds,
            record,
            parts,
        }),
    });
    Ok(saved.map(|saved| BASE64_STANDARD.encode(codec::encode_checked_as(FORMAT, &saved))))
}

/// Serves `RestoreS3Metadata`.
pub(crate) async fn restore_s3_metadata(
    caller: Caller,
    uri: Uri,
    body: ReceivedBody,
) -> Result<Json<RestoredMetadata>, ApiError> {
    let path = names_of(&uri)?;
    let body: SavedMetadata = json_body(body, r#"{"metadata": "BASE64"}"#)?;
    let saved = Saved::decode(&body.metadata).ok_or_else(|| {
        ErrorCode::InvalidMetadata.because("the saved metadata is corrupt, or is from a newer release")
    })?;
    let access = caller.access().await?;
    let lookup = access.object(InodeNumber::ROOT, path.clone()).await?;
    let (Some(parent), Some(object)) = (lookup.directories.last(), &lookup.found) else {
        return Err(ErrorCode::NotFound
            .because("the path does not exist")
            .hint("copy it from the backup first"));
    };
    if object.record.is_some() || object.is_implicit {
        return Ok(Json(RestoredMetadata { restored: false }));
    }
    let found = &object.attributes;
    let (change, version) = match (saved, found.kind) {
        // Pruning the directory would discard its new permissions.
        (Saved::Implicit(then), FileKind::Directory) if then != Permissions::of(found) => {
            return Ok(Json(RestoredMetadata { restored: false }));
        }
        (Saved::Implicit(_), FileKind::Directory) => (ObjectChange::RestoreImplicit, Version::Any),
        (Saved::Folder(record), FileKind::Directory) => (ObjectChange::record(record), Version::Any),
        (
            Saved::File {
                size,
                mtime_s,
                record,
                parts,
            },
            FileKind::File,
        ) if size == found.size => {
            let is_same = match record.md5 {
                Some(md5) => md5 == etag_digest(&access, found, &parts).await?,
                None => mtime_s == found.mtime.seconds,
            };
            if !is_same {
                return Err(differs());
            }
            let record = Box::new(record);
            (ObjectChange::Record { record, parts }, Version::Same)
        }
        _ => return Err(differs()),
    };
    let entry = Entry {
        path,
        parent: parent.attributes.inode,
        found: Some(found.clone()),
    };
    let inode = Target::Inode(found.inode);
    let operations = vec![entry.unchanged(version), Operation::SetObject { inode, change }];
    if_exists(access.apply(operations).await)?.ok_or_else(differs)?;
    Ok(Json(RestoredMetadata { restored: true }))
}

fn differs() -> ApiError {
    ErrorCode::DiffersFromBackup
        .because("it differs from the version that was backed up")
        .hint("to get that version back, copy it again with `cp -a`")
}

/// Reads `file`, and returns its MD5, or the MD5 of the MD5s of its `parts` if there are any.
async fn etag_digest(access: &Access, file: &Attributes, parts: &[Part]) -> Result<[u8; 16], ApiError> {
    let memory = &Arc::new(access.reserve(Purpose::Transfer, TRANSFER_BYTES).await?);
    let md5_of = |range| async move {
        let opened = access.open(file.inode).await?.ok_or_else(differs)?;
        let content = Content::new(access, opened, file, memory.clone());
        Ok(digests_of(content, range, &Expected::default()).await?.md5)
    };
    if parts.is_empty() {
        return md5_of(0..file.size).await;
    }
    if parts
        .iter()
        .try_fold(0, |sum: u64, part| sum.checked_add(part.size))
        != Some(file.size)
    {
        return Err(differs());
    }
    let mut digests = Vec::<u8>::new();
    let mut start = 0;
    for part in parts {
        digests.extend(md5_of(start..start + part.size).await?);
        start += part.size;
    }
    Ok(checksums::md5(&digests))
}
