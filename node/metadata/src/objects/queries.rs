//! Reads what S3 has recorded about files and directories.
//!
//! The records are hidden rows of `xattrs`, so snapshots preserve them and they are freed with their inode.
//!
//! Invariant: the record of a file is returned only while the file has the content version that it describes.
//!
//! The hidden rows are named by the byte 255 and `object` or `parts`. Each holds the version 1 and a postcard
//! encoding. In `object`, variant 0 is an implicit directory, variant 1 is a content version and a record,
//! variant 2 is the folder marker of a directory that cannot become implicit, and variant 3 is the optional
//! marker of a directory whose permissions have changed since S3 created it. `parts` is absent if there are
//! no parts. A write does not remove these rows, so it costs the same as for any other file.

use bytes::Bytes;
use quorumfs_proto::limits::FILE_BYTES_MAX;
use quorumfs_proto::object::{Object, ObjectDetail, ObjectLookup, ObjectRecord, Part};
use quorumfs_proto::{
    Acl, AclKind, Attributes, FileKind, FsError, InodeNumber, Name, codec, level, upload_modes,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::tables::UploadBuckets;
use crate::fault::Failure;
use crate::store::overlay::KeyRange;
use crate::store::summary::Summary;
use crate::tables::{HiddenRow, OPEN_END, Rows as _, Xattrs};
use crate::view::View;

/// Maximum number of components of a path, which bounds the reply. A path of PATH_MAX bytes has no more.
const COMPONENTS_MAX: usize = 2048;
/// Maximum number of extents in a lookup. A reader queries the others when it reaches them.
const EXTENTS_MAX: u32 = 64;

/// The value of [`HiddenRow::Object`]. Append variants, and never change one.
#[derive(Serialize, Deserialize)]
pub(crate) enum ObjectRow {
    Implicit,
    Record {
        /// The content version that the record describes. It is ignored for a directory.
        version: u64,
        record: Box<ObjectRecord>,
    },
    /// The folder marker of a directory that does not become implicit when it loses the marker.
    ExplicitMarker(Box<ObjectRecord>),
    /// A directory whose mode, owner or extended attributes have changed since S3 created it, with its folder
    /// marker.
    Customized(Option<Box<ObjectRecord>>),
}

impl Summary {
    /// Whether the directory is public, or has a quota, a mount token or an exclusion from snapshots. Pruning
    /// it would discard that.
    pub(crate) fn has_settings(&self, directory: InodeNumber) -> bool {
        self.has_quota(directory)
            || self.objects.public_buckets.contains_key(&directory)
            || self.scopes.has_tokens(directory)
            || self.omissions.exclusion_of(directory, OPEN_END).is_some()
    }
}

impl View {
    /// Returns the inode, which may be in a snapshot, with the record of its current data. This reads one
    /// row.
    pub fn object(&self, attributes: Attributes) -> Result<Object, Failure> {
        let row = self.hidden(attributes.inode, HiddenRow::Object)?;
        let is_current =
            |version| attributes.kind == FileKind::Directory || version == attributes.content_version;
        let (record, is_implicit) = match row {
            Some(ObjectRow::Implicit) => (None, !self.summary.has_settings(attributes.inode)),
            Some(ObjectRow::Record { version, record }) if is_current(version) => (Some(*record), false),
            Some(ObjectRow::Customized(None)) => (
                None,
                !self.summary.has_settings(attributes.inode) && !self.has_own_permissions(&attributes)?,
            ),
            Some(ObjectRow::ExplicitMarker(record) | ObjectRow::Customized(Some(record))) => {
                (Some(*record), false)
            }
            _ => (None, false),
        };
        Ok(Object {
            attributes,
            record,
            is_implicit,
        })
    }

    /// Whether pruning `directory` would lose something: its permissions are neither those of its parent, as
    /// after `chown -R`, `chmod -R` or `setfacl -R`, nor those that the next upload would give it.
    fn has_own_permissions(&self, directory: &Attributes) -> Result<bool, Failure> {
        const SET_GROUP_ID: u16 = 0o2000;
        let parent = directory.parent.in_present();
        let parent = directory
            .inode
            .snapshot()
            .map_or(parent, |snapshot| parent.in_snapshot(snapshot));
        let Ok(parent) = Failure::split(self.attributes(parent))? else {
            return Ok(true);
        };
        let acls = |of: &Attributes| -> Result<_, Failure> {
            let read = |kind: AclKind| Failure::split(self.xattr(of.inode, &kind.name())).map(Result::ok);
            Ok([read(AclKind::Access)?, read(AclKind::Default)?])
        };
        let (own, [parent_access, parent_default]) = (acls(directory)?, acls(&parent)?);
        let has_other_xattrs = directory.xattr_count as usize > own.iter().flatten().count();
        let [access, default] = own;
        let has_closed_buckets = self.summary.feature_level >= level::ACTORS;
        // The mode of a public bucket keeps no visitor out, so the same mode below it does.
        let is_parent_public = self
            .summary
            .objects
            .public_buckets
            .contains_key(&parent.inode.in_present());
        let is_like_parent = (&access, directory.mode) == (&parent_access, parent.mode)
            && !(has_closed_buckets && is_parent_public && directory.mode & 0o005 != 0o005);
        let closed = |acl: &Option<Bytes>| Some(Acl::decode(acl.as_ref()?).ok()??.closed().encode());
        // A bucket is closed to other users, and the directories in it are not. A recursive change keeps
        // that.
        let is_like_closed_parent = has_closed_buckets
            && !is_parent_public
            && directory.mode & !0o007 == parent.mode
            && (&closed(&access), &closed(&default)) == (&parent_access, &parent_default);
        let umask = if self.summary.feature_level >= level::TEAMS {
            upload_modes::umask_in(parent.mode, parent_access.as_deref(), parent_default.as_deref())
        } else {
            upload_modes::UMASK
        };
        let is_like_new = access == parent_default
            && directory.mode & !0o777 == parent.mode & SET_GROUP_ID
            && (access.is_some() || directory.mode & 0o777 == 0o777 & !umask);
        Ok(has_other_xattrs
            || (directory.uid, directory.gid) != (parent.uid, parent.gid)
            || !(is_like_closed_parent || (default == parent_default && (is_like_parent || is_like_new))))
    }

    /// Returns the directories that were made public, each with the path at which it is served if it is still
    /// there.
    pub fn public_buckets(&self) -> impl Iterator<Item = (InodeNumber, &[Name])> {
        let public = self.summary.objects.public_buckets.iter();
        public.map(|(directory, path)| (*directory, path.as_slice()))
    }

    /// Returns the parts that belong to the object's record.
    pub(crate) fn parts(&self, object: &Object) -> Result<Vec<Part>, Failure> {
        if object.record.is_none() {
            return Ok(Vec::new());
        }
        Ok(self
            .hidden(object.attributes.inode, HiddenRow::Parts)?
            .unwrap_or_default())
    }

    pub(crate) fn hidden<T: DeserializeOwned>(
        &self,
        inode: InodeNumber,
        row: HiddenRow,
    ) -> Result<Option<T>, Failure> {
        if inode.is_list() {
            return Ok(None);
        }
        let value = self.get_at::<Xattrs>(self.summary.snapshot_of(inode)?, &row.key(inode.in_present()))?;
        // The checksum of the row is correct. Below feature level 3, however, clients could store anything
        // under any name.
        Ok(value.and_then(|value| codec::decode(&value).ok()))
    }

    /// Returns the directories that may have unfinished multipart uploads.
    pub fn upload_buckets(&self) -> Result<Vec<InodeNumber>, Failure> {
        let range = KeyRange::prefix(UploadBuckets::PREFIX);
        Ok(self.collect_keys::<UploadBuckets>(range, usize::MAX)?)
    }

    /// Executes [`quorumfs_proto::Query::Object`].
    pub fn look_up_object(
        &self,
        from: InodeNumber,
        path: &[Name],
        detail: ObjectDetail,
    ) -> Result<ObjectLookup, Failure> {
        if path.len() > COMPONENTS_MAX {
            return Err(FsError::NameTooLong.into());
        }
        let mut lookup = ObjectLookup::default();
        let mut at = self.attributes(from)?;
        for name in path {
            if at.kind != FileKind::Directory {
                lookup.blocked_by = Some(at);
                return Ok(lookup);
            }
            let directory = at.inode;
            lookup.directories.push(Object {
                record: None,
                ..self.object(at)?
            });
            at = match Failure::split(self.lookup(directory, name))? {
                Err(FsError::NotFound) => {
                    lookup.default_acl =
                        Failure::split(self.xattr(directory, &AclKind::Default.name()))?.ok();
                    return Ok(lookup);
                }
                found => found?,
            };
        }
        if detail.extents && at.kind == FileKind::File {
            let page = self.extents(at.inode, 0, FILE_BYTES_MAX, EXTENTS_MAX)?;
            lookup.extents = Some((page.extents, page.known_to));
        }
        lookup.has_settings = self.summary.has_settings(at.inode);
        let found = self.object(at)?;
        if detail.parts {
            lookup.parts = self.parts(&found)?;
        }
        lookup.found = Some(found);
        Ok(lookup)
    }
}
