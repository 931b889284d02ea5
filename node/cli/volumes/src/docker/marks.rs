//! Stores whether a volume is single or shared, in empty directories. The workers of 0.6.0 use the same ones.
//!
//! A mark for the volume's inode outlasts a rename. A single volume also has one for its name, which outlasts
//! a restore. Each mount repairs the one from the other. A shared volume has none for its name, because the
//! next directory with that name may be a database.
//!
//! Invariant: a single mark overrides a shared one, so an interrupted change never shares a volume by
//! mistake.

use quorumfs_api_client::files::ATTACHMENTS;

use crate::cluster::Cluster;
use crate::csi::ids::VolumeId;
use crate::request::Access;

#[derive(Clone, Copy)]
enum Mark {
    SingleInode,
    SingleName,
    SharedInode,
}

impl Mark {
    /// In the order of precedence.
    const ALL: [Mark; 3] = [Mark::SingleInode, Mark::SingleName, Mark::SharedInode];

    fn access(self) -> Access {
        match self {
            Mark::SingleInode | Mark::SingleName => Access::Single,
            Mark::SharedInode => Access::Shared,
        }
    }
}

/// The marks of one volume.
pub struct Marks<'a> {
    pub cluster: &'a Cluster,
    pub id: &'a VolumeId,
    /// Where the volume's directory is, or will be.
    pub path: &'a str,
}

impl Marks<'_> {
    fn directory(&self, mark: Mark) -> String {
        let (parent, name) = self.path.rsplit_once('/').unwrap_or_default();
        match mark {
            Mark::SingleInode => format!("{ATTACHMENTS}/.single-{}", self.id.key()),
            Mark::SingleName => format!("{parent}/.single/{name}"),
            Mark::SharedInode => format!("{ATTACHMENTS}/.shared-{}", self.id.key()),
        }
    }

    /// Returns the access, or `None` if the volume has no mark.
    pub fn read(&self) -> anyhow::Result<Option<Access>> {
        for mark in Mark::ALL {
            if self.cluster.exists(&self.directory(mark))? {
                return Ok(Some(mark.access()));
            }
        }
        Ok(None)
    }

    /// Adds the marks of `access` that are missing.
    pub fn add(&self, access: Access) -> anyhow::Result<()> {
        for mark in Mark::ALL {
            let directory = self.directory(mark);
            if mark.access() == access && !self.cluster.exists(&directory)? {
                self.cluster.make_directories(&directory)?;
            }
        }
        Ok(())
    }

    /// Adds the marks of `access`, and removes the others.
    pub fn replace(&self, access: Access) -> anyhow::Result<()> {
        self.add(access)?;
        let mut others = Mark::ALL.into_iter().filter(|mark| mark.access() != access);
        others.try_for_each(|mark| self.remove(mark))
    }

    /// Removes the marks of a deleted volume, except the one that a restore needs.
    pub fn forget_inode(&self) -> anyhow::Result<()> {
        self.remove(Mark::SingleInode)?;
        self.remove(Mark::SharedInode)
    }

    fn remove(&self, mark: Mark) -> anyhow::Result<()> {
        self.cluster.remove_tree(&self.directory(mark))
    }
}
