//! Converts the filesystem's results to FUSE replies, and records what the kernel may cache from them.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fuser::{
    FileAttr, FileType, FopenFlags, Generation, INodeNo, ReplyAttr, ReplyDirectory, ReplyDirectoryPlus,
    ReplyEmpty, ReplyEntry, ReplyStatfs, ReplyStatx, ReplyXattr, StatxAttr,
};
use quorumfs_proto::limits::NAME_BYTES_MAX;
use quorumfs_proto::{Attributes, Timestamp};

use super::cached_acls::CachedAcls;
use super::convert::{self, XattrFit};
use super::dentries::Dentries;
use super::inode_map::InodeMap;
use super::kernel_caches::{KernelCaches, ReplyGuard};
use super::known_root::KnownRoot;
use super::owner_map::OwnerMap;
use super::places::{EntryLocation, Places, is_tagged};
use super::snapshot_inodes::{Entrances, entrance_of};
use crate::errno::errno;
use quorumfs_fs::{DirectoryItem, FreeSpace, Opened};

/// The unit of the block counts in statfs(2).
const STATFS_BLOCK_BYTES: u32 = 4096;

/// The number of inodes is not fixed, so statfs(2) reports one free inode per this many free bytes.
const BYTES_PER_INODE: u64 = 1024;

/// The kernel's view of the cluster's inodes.
#[derive(Clone)]
pub struct View {
    pub inodes: InodeMap,
    pub owners: OwnerMap,
    pub places: Arc<Places>,
    pub entrances: Arc<Entrances>,
    pub dentries: Arc<Dentries>,
    pub caches: Arc<KernelCaches>,
    pub acls: Arc<CachedAcls>,
    pub root: Arc<KnownRoot>,
}

impl View {
    /// Returns the attributes for a directory entry, the cache time of the attributes, and the cache time of
    /// the name. Attributes with a tagged inode number are not cached, so that the kernel fetches the real
    /// number with GETATTR.
    pub fn entry(
        &self,
        replying: &ReplyGuard<'_>,
        attributes: &Attributes,
        place: EntryLocation,
    ) -> (FileAttr, Duration, Duration) {
        let mut attr = self.attr(attributes);
        let mut keep_name = Duration::ZERO;
        if let EntryLocation::In(parent, name) = &place {
            if *parent != INodeNo::ROOT || !self.root.has_admissions() {
                keep_name = replying.keep_name(*parent, name, attributes);
            }
            self.dentries.record(*parent, name, attr.ino);
        }
        if attr.kind == FileType::Directory {
            attr.ino = if self.inodes.is_below_snapshots(attributes.inode) {
                self.entrances.number(attributes.inode, &place)
            } else {
                self.places.number(attr.ino, place)
            };
        }
        let keep_attributes = if is_tagged(attr.ino)
            || entrance_of(attr.ino).is_some()
            || self.acls.may_be_outdated(attributes)
        {
            Duration::ZERO
        } else {
            replying.keep_attributes(attributes)
        };
        (attr, keep_attributes, keep_name)
    }

    /// Returns `attributes` in the kernel's form.
    pub fn attr(&self, attributes: &Attributes) -> FileAttr {
        FileAttr {
            uid: self.owners.users.swap(attributes.uid),
            gid: self.owners.groups.swap(attributes.gid),
            ..convert::file_attr(attributes, self.inodes.to_kernel(attributes.inode))
        }
    }
}

/// Inode numbers are never reused, so there is one generation.
pub const GENERATION: Generation = Generation(0);

/// Returns the flags for the reply to OPEN or CREATE.
pub fn open_flags(opened: &Opened, maps_direct_handles: bool) -> FopenFlags {
    let mut flags = FopenFlags::empty();
    // On an older kernel, being able to map the file matters more than parallel writes.
    let is_parallel = opened.parallel_writes && maps_direct_handles;
    flags.set(FopenFlags::FOPEN_DIRECT_IO, opened.direct_io || is_parallel);
    flags.set(FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES, is_parallel);
    flags.set(FopenFlags::FOPEN_KEEP_CACHE, opened.keep_cache);
    flags
}

/// Replies to LOOKUP.
pub fn reply_entry(view: View, place: EntryLocation) -> impl FnOnce(ReplyEntry, Attributes) {
    move |reply, attributes| {
        let replying = view.caches.begin_reply();
        let (attr, keep_attributes, keep_name) = view.entry(&replying, &attributes, place);
        reply.entry_with_ttls(&keep_attributes, &keep_name, &attr, GENERATION);
    }
}

/// Replies to MKDIR, LINK and similar requests. The attributes must not be cached: the kernel checks only the
/// replies to LOOKUP and GETATTR against concurrent invalidations, so it would accept stale attributes here.
pub fn reply_made(view: View, place: EntryLocation) -> impl FnOnce(ReplyEntry, Attributes) {
    move |reply, attributes| {
        let replying = view.caches.begin_reply();
        let (attr, _, keep_name) = view.entry(&replying, &attributes, place);
        reply.entry_with_ttls(&Duration::ZERO, &keep_name, &attr, GENERATION);
    }
}

/// Replies to GETATTR. The kernel may cache the attributes for `keep`.
pub fn reply_attr(view: &View, reply: ReplyAttr, attributes: &Attributes, keep: Duration) {
    reply.attr(&keep, &view.attr(attributes));
}

/// Replies to STATX, which adds the birth time. The root directory of an old cluster has none.
pub fn reply_statx(view: &View, reply: ReplyStatx, attributes: &Attributes, keep: Duration) {
    let mut statx = StatxAttr::from(view.attr(attributes));
    statx.btime = (attributes.birth_time != Timestamp::default()).then_some(statx.attr.crtime);
    reply.statx(&keep, &statx);
}

pub fn reply_ok(reply: ReplyEmpty, (): ()) {
    reply.ok();
}

/// Replies to GETXATTR or LISTXATTR for a buffer of `buffer_bytes`.
pub fn reply_xattr(buffer_bytes: u32) -> impl FnOnce(ReplyXattr, Bytes) {
    move |reply, value| match convert::xattr_fit(value.len(), buffer_bytes) {
        Ok(XattrFit::Size(size)) => reply.size(size),
        Ok(XattrFit::Data) => reply.data(&value),
        Err(error) => reply.error(errno(error)),
    }
}

/// Replies to STATFS.
pub fn reply_space(reply: ReplyStatfs, space: FreeSpace) {
    let blocks = |bytes: u64| bytes / u64::from(STATFS_BLOCK_BYTES);
    let free_inodes = space
        .free_inodes
        .unwrap_or(space.available_bytes / BYTES_PER_INODE);
    reply.statfs(
        blocks(space.capacity_bytes),
        blocks(space.free_bytes),
        blocks(space.available_bytes),
        space.inodes + free_inodes,
        free_inodes,
        STATFS_BLOCK_BYTES,
        NAME_BYTES_MAX as u32,
        STATFS_BLOCK_BYTES,
    );
}

/// Replies to READDIR at offset `start` with as many entries as fit.
pub fn reply_names(view: View, start: u64) -> impl FnOnce(ReplyDirectory, Vec<DirectoryItem>) {
    move |mut reply, items| {
        for (item, offset) in items.iter().zip(convert::resume_offsets(start, &items)) {
            let inode = view.inodes.to_kernel(item.inode);
            let kind = convert::file_type(item.kind);
            if reply.add(inode, offset, kind, OsStr::from_bytes(&item.name)) {
                break;
            }
        }
        reply.ok();
    }
}

/// Replies to READDIRPLUS at offset `start` with as many entries and their attributes as fit.
pub fn reply_entries(
    view: View,
    directory: INodeNo,
    start: u64,
) -> impl FnOnce(ReplyDirectoryPlus, Vec<DirectoryItem>) {
    move |mut reply, items| {
        let replying = view.caches.begin_reply();
        for (item, offset) in items.iter().zip(convert::resume_offsets(start, &items)) {
            let name = OsStr::from_bytes(&item.name);
            let is_full = match &item.attributes {
                Some(attributes) => {
                    let place = EntryLocation::of(directory, &item.name);
                    let (attr, keep_attributes, keep_name) = view.entry(&replying, attributes, place);
                    // The shorter cache time applies to both.
                    let keep = keep_attributes.min(keep_name);
                    let keep = if item.is_newest { keep } else { Duration::ZERO };
                    reply.add(offset, name, &keep, &attr, GENERATION)
                }
                None => {
                    let inode = view.inodes.to_kernel(item.inode);
                    reply.add_without_attr(inode, offset, convert::file_type(item.kind), name)
                }
            };
            if is_full {
                break;
            }
        }
        reply.ok();
    }
}
