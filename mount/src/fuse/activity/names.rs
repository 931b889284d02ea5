//! Finds the paths of inodes from the names that the kernel was given, without asking the cluster.

use std::sync::Arc;

use fuser::INodeNo;

use crate::fuse::dentries::Dentries;
use crate::fuse::inode_map::{InodeMap, untagged};
use crate::fuse::places::Places;
use crate::fuse::snapshot_inodes::Entrances;
use crate::statistics::Verb;

/// Maximum number of ancestors that are followed. Outdated names can form a cycle.
const DEPTH_MAX: usize = 64;
/// A path is cut at its start once it is longer than this.
const PATH_BYTES_MAX: usize = 512;

pub(super) struct Names {
    pub inodes: InodeMap,
    pub dentries: Arc<Dentries>,
    pub places: Arc<Places>,
    pub entrances: Arc<Entrances>,
}

impl Names {
    /// Returns the kernel's number without its tag. The other methods take and return such numbers.
    pub fn plain(&self, inode: INodeNo) -> INodeNo {
        match self.entrances.to_cluster(inode) {
            Some(Ok(in_snapshot)) => self.inodes.to_kernel(in_snapshot),
            _ => untagged(inode),
        }
    }

    fn entry(&self, inode: INodeNo) -> Option<(INodeNo, Box<[u8]>)> {
        if inode == INodeNo::ROOT {
            return None;
        }
        // Directories stay in `places` when many files have displaced them from `dentries`.
        let of_directory = || {
            self.places
                .place(inode)
                .map(|(parent, name)| (parent, name[..].into()))
        };
        let (parent, name) = self.dentries.latest_name(inode).or_else(of_directory)?;
        Some((self.plain(parent), name))
    }

    /// Returns `inode` if it is a directory or its parent is unknown, and otherwise that parent.
    pub fn directory_of(&self, verb: Verb, inode: INodeNo) -> INodeNo {
        if verb.is_on_directory() || self.places.place(inode).is_some() {
            return inode;
        }
        self.entry(inode).map_or(inode, |(parent, _)| parent)
    }

    /// Returns `inode` and its known ancestors, from the bottom up.
    pub fn lineage(&self, inode: INodeNo) -> impl Iterator<Item = INodeNo> {
        std::iter::successors(Some(inode), |inode| Some(self.entry(*inode)?.0)).take(DEPTH_MAX)
    }

    /// Returns the path from the mount's root. An unknown or cut start is shown as `…`.
    pub fn path(&self, mut inode: INodeNo) -> String {
        let mut path = String::new();
        while path.len() <= PATH_BYTES_MAX
            && let Some((parent, name)) = self.entry(inode)
        {
            path = format!("/{}{path}", String::from_utf8_lossy(&name));
            inode = parent;
        }
        match inode {
            INodeNo::ROOT if path.is_empty() => "/".to_string(),
            INodeNo::ROOT => path,
            _ => format!("…{path}"),
        }
    }
}
