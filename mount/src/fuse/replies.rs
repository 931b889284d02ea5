//! Converts results of the filesystem to replies. Pure except for the reply itself.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fuser::{
    FileAttr, FileType, FopenFlags, Generation, INodeNo, RenameFlags, ReplyAttr, ReplyDirectory,
    ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyStatfs, ReplyStatx, ReplyXattr, StatxAttr,
};
use quorumfs_proto::limits::NAME_BYTES_MAX;
use quorumfs_proto::{Attributes, Timestamp};

use super::convert::{self, XattrFit};
use super::dentries::Dentries;
use super::inode_map::InodeMap;
use super::kernel_caches::{Answering, KernelCaches};
use super::places::{EntryLocation, Places, is_tagged};
use super::snapshot_inodes::{Entrances, entrance_of};
use crate::errno::errno;
use quorumfs_fs::{DirectoryItem, FreeSpace, MovedDirectories, Opened};

/// The block size of statfs(2), in which it counts.
const STATFS_BLOCK_BYTES: u32 = 4096;

/// Bytes per free inode for statfs(2): there is no fixed number of inodes, so the number reported is the free space
/// divided by this.
const BYTES_PER_INODE: u64 = 1024;

/// The kernel's view of the cluster's inodes.
#[derive(Clone)]
pub struct View {
    /// The mapping of inode numbers.
    pub inodes: InodeMap,
    /// The directories that the kernel knows.
    pub places: Arc<Places>,
    /// Those of snapshots.
    pub entrances: Arc<Entrances>,
    /// The names under which the kernel may cache each inode.
    pub dentries: Arc<Dentries>,
    /// What the kernel may keep.
    pub caches: Arc<KernelCaches>,
}

impl View {
    /// Returns `attributes` of the inode named at `place`, and how long the kernel may keep them and the name. The
    /// kernel uses the number in them as the inode's; if that differs from the real number, the kernel must ask for the
    /// attributes, which contain the real one.
    pub fn entry(
        &self,
        answering: &Answering<'_>,
        attributes: &Attributes,
        place: EntryLocation,
    ) -> (FileAttr, Duration, Duration) {
        let keep_name = match &place {
            EntryLocation::In(parent, name) => answering.keep_name(*parent, name, attributes),
            EntryLocation::Itself(_) | EntryLocation::Above(_) => Duration::ZERO,
        };
        let mut attr = self.attr(attributes);
        if let EntryLocation::In(parent, name) = &place {
            self.dentries.record(*parent, name, attr.ino);
        }
        if attr.kind == FileType::Directory {
            attr.ino = if attributes.inode.is_past() {
                self.entrances.number(attributes.inode, &place)
            } else {
                self.places.number(attr.ino, place)
            };
        }
        let keep_attributes = if is_tagged(attr.ino) || entrance_of(attr.ino).is_some() {
            Duration::ZERO
        } else {
            answering.keep_attributes(attributes)
        };
        (attr, keep_attributes, keep_name)
    }

    /// Records that this mount moved directories: one to `to_parent`, and the exchanged one, if any, to `from_parent`.
    pub fn moved(&self, moved: &MovedDirectories, from_parent: INodeNo, to_parent: INodeNo) {
        for (directory, parent) in [(moved.renamed, to_parent), (moved.exchanged, from_parent)] {
            if let Some(directory) = directory {
                self.places.moved(self.inodes.to_kernel(directory), parent);
            }
        }
    }

    /// Returns `attributes` in the kernel's form.
    pub fn attr(&self, attributes: &Attributes) -> FileAttr {
        convert::file_attr(attributes, self.inodes.to_kernel(attributes.inode))
    }
}

/// Inode numbers are never reused, so there is one generation.
pub const GENERATION: Generation = Generation(0);

/// Returns the flags of the answer to open(2) and create(2).
pub fn open_flags(opened: &Opened) -> FopenFlags {
    let mut flags = FopenFlags::empty();
    flags.set(FopenFlags::FOPEN_DIRECT_IO, opened.direct_io);
    flags.set(FopenFlags::FOPEN_KEEP_CACHE, opened.keep_cache);
    flags
}

/// Answers lookup: an inode that the kernel may cache by name.
pub fn answer_entry(view: View, place: EntryLocation) -> impl FnOnce(ReplyEntry, Attributes) {
    move |reply, attributes| {
        let answering = view.caches.answer();
        let (attr, keep_attributes, keep_name) = view.entry(&answering, &attributes, place);
        reply.entry_with_ttls(&keep_attributes, &keep_name, &attr, GENERATION);
    }
}

/// Answers mkdir, link, …: like [`answer_entry`], but the kernel asks for the attributes before it uses them. It takes those of
/// such an answer even if it was told in the meantime that they are outdated; it checks only those that it asked for.
pub fn answer_made(view: View, place: EntryLocation) -> impl FnOnce(ReplyEntry, Attributes) {
    move |reply, attributes| {
        let answering = view.caches.answer();
        let (attr, _, keep_name) = view.entry(&answering, &attributes, place);
        reply.entry_with_ttls(&Duration::ZERO, &keep_name, &attr, GENERATION);
    }
}

/// Answers rename.
pub fn answer_moved(
    view: View,
    from: (INodeNo, Bytes),
    to: (INodeNo, Bytes),
    flags: RenameFlags,
) -> impl FnOnce(ReplyEmpty, MovedDirectories) {
    move |reply, moved| {
        view.moved(&moved, from.0, to.0);
        view.dentries.rename((from.0, &from.1), (to.0, &to.1), flags);
        reply.ok();
    }
}

/// Answers stat.
pub fn answer_attr(view: View) -> impl FnOnce(ReplyAttr, Attributes) {
    move |reply, attributes| {
        let answering = view.caches.answer();
        let keep = answering.keep_attributes(&attributes);
        reply.attr(&keep, &view.attr(&attributes));
    }
}

/// Replies to STATX, which adds the birth time. The root directory of an old cluster has none.
pub fn answer_statx(view: View) -> impl FnOnce(ReplyStatx, Attributes) {
    move |reply, attributes| {
        let answering = view.caches.answer();
        let mut statx = StatxAttr::from(view.attr(&attributes));
        statx.btime = (attributes.birth_time != Timestamp::default()).then_some(statx.attr.crtime);
        reply.statx(&answering.keep_attributes(&attributes), &statx);
    }
}

/// Answers chmod, truncate, …: the kernel asks for the attributes before it uses them, as after [`answer_made`].
pub fn answer_changed(view: View) -> impl FnOnce(ReplyAttr, Attributes) {
    move |reply, attributes| reply.attr(&Duration::ZERO, &view.attr(&attributes))
}

/// Answers calls without a result.
pub fn answer_ok(reply: ReplyEmpty, (): ()) {
    reply.ok();
}

/// Answers getxattr and listxattr, for a program that offers `space_bytes`.
pub fn answer_xattr(space_bytes: u32) -> impl FnOnce(ReplyXattr, Bytes) {
    move |reply, value| match convert::xattr_fit(value.len(), space_bytes) {
        Ok(XattrFit::Size(size)) => reply.size(size),
        Ok(XattrFit::Data) => reply.data(&value),
        Err(error) => reply.error(errno(error)),
    }
}

/// Answers statfs(2).
pub fn answer_space(reply: ReplyStatfs, room: FreeSpace) {
    let blocks = |bytes: u64| bytes / u64::from(STATFS_BLOCK_BYTES);
    let free_inodes = room.free_inodes.unwrap_or(room.available_bytes / BYTES_PER_INODE);
    reply.statfs(
        blocks(room.capacity_bytes),
        blocks(room.free_bytes),
        blocks(room.available_bytes),
        room.inodes + free_inodes,
        free_inodes,
        STATFS_BLOCK_BYTES,
        NAME_BYTES_MAX as u32,
        STATFS_BLOCK_BYTES,
    );
}

/// Answers READDIR from `start`: as many entries as fit.
pub fn answer_names(view: View, start: u64) -> impl FnOnce(ReplyDirectory, Vec<DirectoryItem>) {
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

/// Answers READDIRPLUS of `directory` from `start`: as many entries as fit, with attributes.
pub fn answer_entries(
    view: View,
    directory: INodeNo,
    start: u64,
) -> impl FnOnce(ReplyDirectoryPlus, Vec<DirectoryItem>) {
    move |mut reply, items| {
        let answering = view.caches.answer();
        for (item, offset) in items.iter().zip(convert::resume_offsets(start, &items)) {
            let name = OsStr::from_bytes(&item.name);
            let (attr, keep) = match &item.attributes {
                Some(attributes) => {
                    let place = EntryLocation::of(directory, &item.name);
                    let (attr, keep_attributes, keep_name) = view.entry(&answering, attributes, place);
                    // There is one time for both.
                    let keep = keep_attributes.min(keep_name);
                    (attr, if item.is_newest { keep } else { Duration::ZERO })
                }
                None => {
                    let mut attr = convert::bare_attr(view.inodes.to_kernel(item.inode), item.kind);
                    // The kernel lists an entry with an impossible size, and keeps nothing of it. The protocol's own way, a node
                    // id of 0, is closed: fuser would send it as the inode number too, and the C library skips such entries.
                    attr.size = u64::MAX;
                    (attr, Duration::ZERO)
                }
            };
            if reply.add(attr.ino, offset, name, &keep, &attr, GENERATION) {
                break;
            }
        }
        reply.ok();
    }
}
