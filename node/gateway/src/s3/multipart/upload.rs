//! How an unfinished upload is stored.
//!
//! An upload is the directory `BUCKET/.s3-uploads/ID`. Its object record, which mounts cannot forge, has the
//! key in the field `upload`, the headers of the future object, and the requested kind of checksum. Each part
//! is a file with a record, named by its number. A part that was changed on a mount has lost its record, and
//! counts as missing.

use std::time::SystemTime;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use quorumfs_proto::command::{Condition, IfExists, NewInode, NewKind, Target};
use quorumfs_proto::key_listing::UPLOADS_DIRECTORY;
use quorumfs_proto::object::{Object, ObjectChange, ObjectRecord};
use quorumfs_proto::scope::Owner;
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name, Operation, Timestamp};

use crate::files::access::{Access, DIRECTORY_MODE, if_exists};
use crate::files::conditional::{Version, unchanged};
use crate::files::entries::Entries;
use crate::s3::request::{S3Request, no_such_bucket};
use crate::s3::syntax::error::{Code, S3Error};

/// The number of concurrent queries with which one request reads records.
const QUERIES_MAX: usize = 32;

/// An unfinished upload, as it was when it was read.
pub(super) struct Upload {
    pub(super) id: Name,
    pub(super) key: String,
    pub(super) bucket: InodeNumber,
    /// The bucket's `.s3-uploads`.
    pub(super) parent: InodeNumber,
    pub(super) directory: Attributes,
    pub(super) record: ObjectRecord,
}

impl Upload {
    /// Returns the operations that create an upload.
    pub(super) async fn creation(
        access: &Access,
        bucket: &Attributes,
        id: &Name,
        key: &str,
        mut record: ObjectRecord,
    ) -> Result<Vec<Operation>, S3Error> {
        let create = |parent, name, mode, Owner { uid, gid }, existing| Operation::Create {
            parent,
            name,
            inode: NewInode {
                kind: NewKind::Directory,
                mode,
                uid,
                gid,
            },
            existing,
        };
        record.upload = Some(key.to_string());
        // All uploads share their parent, so it does not belong to the token that happens to create it.
        let (uid, gid) = (bucket.uid, bucket.gid);
        let mode = DIRECTORY_MODE & !access.umask_in(bucket).await?;
        Ok(vec![
            create(
                Target::Inode(bucket.inode),
                uploads_name(),
                mode,
                Owner { uid, gid },
                IfExists::Open,
            ),
            // The parts are private, because the key may lead into a directory that other users cannot read.
            create(
                Target::Created(0),
                id.clone(),
                0o700,
                access.owner_in(bucket),
                IfExists::Refuse,
            ),
            Operation::SetObject {
                inode: Target::Created(1),
                change: ObjectChange::record(record),
            },
            Operation::SetObject {
                inode: Target::Created(0),
                change: ObjectChange::ImplicitIfNew,
            },
        ])
    }

    /// Reads the upload that `request` names, which must be for the key of the request.
    pub(super) async fn find(request: &S3Request) -> Result<Upload, S3Error> {
        let id = request.parameters.text("uploadId");
        let id = Name::new(id.to_string()).map_err(|_| no_such_upload())?;
        let lookup = *request
            .access
            .object(InodeNumber::ROOT, upload_path(request, &id))
            .await?;
        let key = request.object()?.key;
        match (lookup.directories.get(request.bucket_path.len()..), lookup.found) {
            (None | Some([]), _) => Err(no_such_bucket()),
            (Some([bucket, parent]), found) => {
                Upload::of(bucket.attributes.inode, parent.attributes.inode, id, found)
                    .filter(|upload| upload.key == key.as_str())
                    .ok_or_else(no_such_upload)
            }
            _ => Err(no_such_upload()),
        }
    }

    fn of(bucket: InodeNumber, parent: InodeNumber, id: Name, found: Option<Object>) -> Option<Upload> {
        let found = found.filter(|found| found.attributes.kind == FileKind::Directory)?;
        let directory = found.attributes;
        let mut record = found.record?;
        Some(Upload {
            id,
            key: record.upload.take()?,
            bucket,
            parent,
            directory,
            record,
        })
    }

    /// Calls `visit` for each upload of `bucket`, in no particular order.
    pub(super) async fn for_each(
        access: &Access,
        bucket: InodeNumber,
        mut visit: impl FnMut(Upload),
    ) -> Result<(), S3Error> {
        let Some(parent) = if_exists(access.lookup(None, bucket, &uploads_name()).await)? else {
            return Ok(());
        };
        let mut entries = Entries::of(parent.inode);
        while let Some(page) = if_exists(entries.next_page(access).await)?.flatten() {
            let names = Vec::from_iter(page.into_iter().map(|entry| entry.name));
            // A record may have 16 KiB, so only a few are held at a time.
            for ids in names.chunks(4 * QUERIES_MAX) {
                let found = read_objects(access, parent.inode, ids.to_vec()).await?;
                for (id, found) in ids.iter().zip(found) {
                    if let Some(upload) = Upload::of(bucket, parent.inode, id.clone(), found) {
                        visit(upload);
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the part for each of `numbers`, or `None` if it is missing. Each returned part has a record.
    pub(super) async fn parts(
        &self,
        access: &Access,
        numbers: &[u16],
    ) -> Result<Vec<Option<Object>>, S3Error> {
        let names = numbers.iter().copied().map(part_name).collect();
        let mut parts = read_objects(access, self.directory.inode, names).await?;
        for part in &mut parts {
            part.take_if(|part| part.attributes.kind != FileKind::File || part.record.is_none());
        }
        Ok(parts)
    }

    /// Returns the condition that the upload still exists, and that no part has been added, replaced or
    /// removed.
    pub(super) fn unchanged(&self) -> Operation {
        unchanged(self.parent, self.id.clone(), Some(&self.directory), Version::Same)
    }

    /// Returns the operation that removes the upload with its parts.
    pub(super) fn removal(&self) -> Operation {
        Operation::Remove {
            parent: Target::Inode(self.parent),
            name: self.id.clone(),
        }
    }
}

/// Removes the `.s3-uploads` of `bucket` if it is empty and implicit, so that it keeps a quota or an
/// exclusion from snapshots. Errors are ignored, because the search for abandoned uploads tries again.
pub(super) async fn prune(access: &Access, bucket: InodeNumber) {
    let name = uploads_name();
    if let Ok(lookup) = access.object(bucket, vec![name.clone()]).await
        && let Some(found) = &lookup.found
        && found.is_implicit
        && found.attributes.size == 0
    {
        let parent = Target::Inode(bucket);
        let directory = found.attributes.inode;
        let operations = vec![
            unchanged(bucket, name.clone(), Some(&found.attributes), Version::Same),
            Operation::Require(Condition::Implicit { directory }),
            Operation::RemoveDirectory { parent, name },
        ];
        let _ = access.apply_unchecked(operations).await;
    }
}

async fn read_objects(
    access: &Access,
    directory: InodeNumber,
    names: Vec<Name>,
) -> Result<Vec<Option<Object>>, S3Error> {
    let read = |name: Name| async move {
        Ok(if_exists(access.object(directory, vec![name]).await)?.and_then(|lookup| lookup.found))
    };
    stream::iter(names)
        .map(read)
        .buffered(QUERIES_MAX)
        .try_collect()
        .await
}

/// Returns a new upload ID. It begins with the time, because the uploads of one key are listed by ID and by
/// age alike.
pub(super) fn new_id() -> Name {
    let now = Timestamp::from(SystemTime::now()).unix_ns();
    Name::new(format!("{now:016x}{:016x}", rand::random::<u64>())).expect("digits are a valid name")
}

pub(super) fn upload_path(request: &S3Request, id: &Name) -> Vec<Name> {
    [&request.bucket_path[..], &[uploads_name(), id.clone()]].concat()
}

pub(super) fn part_name(number: u16) -> Name {
    Name::new(format!("{number:05}")).expect("digits are a valid name")
}

fn uploads_name() -> Name {
    Name::new(UPLOADS_DIRECTORY).expect("the constant is a valid name")
}

pub(super) fn no_such_upload() -> S3Error {
    Code::NoSuchUpload.because(
        "this key has no such upload; if it was completed, aborted or idle for seven days, start a new one",
    )
}
