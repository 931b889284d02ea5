//! Applies changes to extended attributes and access times.

use bytes::Bytes;
use quorumfs_proto::command::{Privileges, Target, XattrMode};
use quorumfs_proto::limits::{XATTR_LIST_BYTES_MAX, XATTR_NAME_BYTES_MAX};
use quorumfs_proto::{AclKind, FsError, InodeNumber, OperationResult, Timestamp, XattrName, level};
use quorumfs_rules::attributes::{drop_privileges, valid_time};

use super::super::fault::{Failure, StorageFault};
use super::super::overlay::{Direction, KeyRange};
use super::super::tables::{HiddenRow, Inodes, Xattrs};
use super::saving::KeptFor;
use super::transaction::Transaction;

/// Maximum number of extended attributes of an inode. A command may have to read all their names.
const XATTRS_MAX: u32 = 1024;
/// File capabilities (capabilities(7)); the kernel reads them before it executes a file.
const CAPABILITY: &[u8] = b"security.capability";

impl Transaction<'_> {
    /// Applies [`quorumfs_proto::Operation::Accessed`]. No client is notified: the outcome omits the inodes, and ctime is
    /// unchanged.
    pub(super) fn note_accesses(
        &mut self,
        files: &[(InodeNumber, Timestamp)],
    ) -> Result<OperationResult, Failure> {
        self.writer.saving.kept_for = KeptFor::None;
        for (inode, time) in files {
            let time = valid_time(*time)?.min(self.now);
            if self.is_outside(*inode)? {
                continue;
            }
            let record = self.writer.get::<Inodes>(inode)?;
            if let Some(mut record) = record.filter(|record| record.attributes.atime < time) {
                record.attributes.atime = time;
                self.writer.put::<Inodes>(inode, &record);
            }
        }
        Ok(OperationResult::Done)
    }

    /// Drops privileges after a write or truncation. `privileges` decides whether setuid and setgid are cleared. From feature level
    /// `BOUNDED_WORK` on, file capabilities are dropped in either case, as on Linux.
    pub(super) fn lose_privileges(
        &mut self,
        inode: InodeNumber,
        privileges: Privileges,
    ) -> Result<(), Failure> {
        match privileges {
            Privileges::Drop => drop_privileges(self, inode),
            Privileges::Keep if self.has_fixed_owner() => drop_privileges(self, inode),
            Privileges::Keep if self.bounded_work() => self.drop_capability(inode),
            Privileges::Keep => Ok(()),
        }
    }

    pub(super) fn drop_capability(&mut self, inode: InodeNumber) -> Result<(), Failure> {
        if !self.inode(inode)?.attributes.has_capability {
            return Ok(());
        }
        let key = (inode, capability_name()?);
        // An inode that is being freed may have lost the attribute already.
        let exists = !self.bounded_work() || self.writer.layers.contains::<Xattrs>(&key)?;
        self.writer.remove::<Xattrs>(&key);
        let attributes = self.change(inode)?;
        attributes.has_capability = false;
        if exists {
            attributes.xattr_count = attributes.xattr_count.wrapping_sub(1);
        }
        Ok(())
    }

    pub(super) fn set_xattr(
        &mut self,
        target: Target,
        name: &XattrName,
        value: &Bytes,
        mode: XattrMode,
    ) -> Result<OperationResult, Failure> {
        let inode = self.resolve(target)?;
        self.inode(inode)?;
        let entry = OperationResult::Entry {
            inode,
            created: false,
        };
        match AclKind::of(name) {
            Some(kind) if self.has_acls() => return self.set_acl(inode, kind, value).map(|()| entry),
            Some(_) if self.bounded_work() => return Err(FsError::NotSupported.into()),
            _ => {}
        }
        if self.bounded_work() {
            name.require_known_namespace()?;
        }
        let exists = self.writer.layers.contains::<Xattrs>(&(inode, name.clone()))?;
        match (mode, exists) {
            (XattrMode::Create, true) => return Err(FsError::Exists.into()),
            (XattrMode::Replace, false) => return Err(FsError::NoAttribute.into()),
            _ => {}
        }
        self.put_xattr(inode, name, value)?;
        Ok(entry)
    }

    /// Sets an extended attribute, whether it exists or not.
    pub(super) fn put_xattr(
        &mut self,
        inode: InodeNumber,
        name: &XattrName,
        value: &Bytes,
    ) -> Result<(), Failure> {
        let key = (inode, name.clone());
        let exists = self.writer.layers.contains::<Xattrs>(&key)?;
        if !exists {
            let count = self.inode(inode)?.attributes.xattr_count;
            if count >= XATTRS_MAX && self.bounded_work() {
                return Err(FsError::NoSpace.into());
            }
            self.require_space_for(inode, count, name)?;
        }
        self.writer.put::<Xattrs>(&key, value);
        let attributes = self.change(inode)?;
        attributes.xattr_count = attributes.xattr_count.saturating_add(u32::from(!exists));
        attributes.has_capability |= name.as_bytes() == CAPABILITY;
        Ok(())
    }

    pub(super) fn remove_xattr(
        &mut self,
        target: Target,
        name: &XattrName,
    ) -> Result<OperationResult, Failure> {
        let inode = self.resolve(target)?;
        self.inode(inode)?;
        let is_hidden = self.writer.summary.feature_level >= level::OBJECTS && HiddenRow::has_name(name);
        let existed = !is_hidden && self.take_xattr(inode, name)?;
        // As on local Linux filesystems, removing an absent ACL succeeds.
        let may_be_absent = self.has_acls() && AclKind::of(name).is_some();
        match existed || may_be_absent {
            true => Ok(OperationResult::Entry {
                inode,
                created: false,
            }),
            false => Err(FsError::NoAttribute.into()),
        }
    }

    /// Removes an extended attribute; returns whether it existed.
    pub(super) fn take_xattr(&mut self, inode: InodeNumber, name: &XattrName) -> Result<bool, Failure> {
        let key = (inode, name.clone());
        if !self.writer.layers.contains::<Xattrs>(&key)? {
            return Ok(false);
        }
        self.writer.remove::<Xattrs>(&key);
        let attributes = self.change(inode)?;
        attributes.xattr_count = attributes.xattr_count.saturating_sub(1);
        attributes.has_capability &= name.as_bytes() != CAPABILITY;
        Ok(true)
    }

    /// Fails with [`FsError::NoSpace`] if listxattr(2) could no longer return all names.
    fn require_space_for(&self, inode: InodeNumber, count: u32, name: &XattrName) -> Result<(), Failure> {
        // This many attributes fit, whatever their names.
        if (count as usize + 1) * (XATTR_NAME_BYTES_MAX + 1) <= XATTR_LIST_BYTES_MAX {
            return Ok(());
        }
        let mut list_bytes = name.as_bytes().len() + 1;
        let range = KeyRange::prefix(&inode.0.to_be_bytes());
        for key in self.writer.layers.scan_keys::<Xattrs>(range, Direction::Up)? {
            let (_, name) = key?;
            list_bytes += name.as_bytes().len() + 1;
        }
        match list_bytes <= XATTR_LIST_BYTES_MAX {
            true => Ok(()),
            false => Err(FsError::NoSpace.into()),
        }
    }
}

fn capability_name() -> Result<XattrName, StorageFault> {
    XattrName::new(CAPABILITY).map_err(|error| StorageFault::inconsistent(format!("capability: {error}")))
}
