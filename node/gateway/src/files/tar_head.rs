//! Writes tar headers that preserve paths and link targets byte for byte.
//!
//! The `tar` crate normalizes link targets, and fails on a long path that does not begin with UTF-8.

use std::ops::Range;

use bytes::Bytes;
use quorumfs_proto::{Attributes, FileKind};
use tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

const BLOCK_BYTES: usize = 512;

/// Returns the header of an entry without data.
pub(crate) fn header_of(of: &Attributes) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(match of.kind {
        FileKind::Directory => EntryType::Directory,
        FileKind::Symlink => EntryType::Symlink,
        FileKind::Fifo => EntryType::Fifo,
        FileKind::CharacterDevice => EntryType::Char,
        FileKind::BlockDevice => EntryType::Block,
        FileKind::File | FileKind::Socket => EntryType::Regular,
    });
    header.set_size(0);
    header.set_mode(of.mode.into());
    header.set_uid(of.uid.into());
    header.set_gid(of.gid.into());
    header.set_mtime(of.mtime.seconds.try_into().unwrap_or_default());
    header
}

/// Appends `header` to `out`, after the GNU members that carry a long `path` or `target`.
pub(crate) fn push_head(out: &mut Vec<u8>, mut header: Header, path: &[u8], target: Option<&[u8]>) {
    let fields = header.as_old_mut();
    set_text(
        out,
        &mut fields.linkname,
        EntryType::GNULongLink,
        target.unwrap_or_default(),
    );
    set_text(out, &mut fields.name, EntryType::GNULongName, path);
    header.set_cksum();
    out.extend_from_slice(header.as_bytes());
}

/// Like [`push_head`], for a file of `size` bytes of which only `ranges` follow (GNU's sparse format). The
/// rest are holes.
pub(crate) fn push_sparse_head(
    out: &mut Vec<u8>,
    mut header: Header,
    path: &[u8],
    ranges: &[Range<u64>],
    size: u64,
) {
    // Readers take the size of the file from the last range.
    let end = ranges
        .last()
        .is_none_or(|last| last.end < size)
        .then_some(size..size);
    let mut left = ranges.iter().cloned().chain(end).peekable();
    // Returns whether there are more ranges.
    let mut fill = |slots: &mut [GnuSparseHeader]| {
        for (slot, range) in slots.iter_mut().zip(&mut left) {
            slot.set_offset(range.start);
            slot.set_length(range.end - range.start);
        }
        left.peek().is_some()
    };
    header.set_entry_type(EntryType::GNUSparse);
    header.set_size(ranges.iter().map(|range| range.end - range.start).sum());
    let fields = header.as_gnu_mut().expect("the header has GNU's format");
    let mut has_more = fill(&mut fields.sparse);
    fields.set_real_size(size);
    fields.set_is_extended(has_more);
    push_head(out, header, path, None);
    while has_more {
        let mut block = GnuExtSparseHeader::new();
        has_more = fill(block.sparse_mut());
        block.set_is_extended(has_more);
        out.extend_from_slice(block.as_bytes());
    }
}

fn set_text(out: &mut Vec<u8>, field: &mut [u8; 100], kind: EntryType, text: &[u8]) {
    // Fill the field even if the text is too long for it, because bsdtar treats a link with an empty target
    // field as a regular file.
    let fitting = text.len().min(field.len());
    field[..fitting].copy_from_slice(&text[..fitting]);
    if text.len() > field.len() {
        let mut long = Header::new_gnu();
        long.set_entry_type(kind);
        long.set_mode(0o644);
        long.set_size(text.len() as u64 + 1);
        push_head(out, long, b"././@LongLink", None);
        out.extend_from_slice(text);
        out.resize((out.len() + 1).next_multiple_of(BLOCK_BYTES), 0);
    }
}

/// The end-of-archive marker, also used for padding.
pub(crate) static ZEROS: [u8; 1024] = [0; 1024];

/// Returns the padding that follows `size` bytes of file data.
pub(crate) fn padding(size: u64) -> Bytes {
    Bytes::from_static(&ZEROS[..(size.next_multiple_of(BLOCK_BYTES as u64) - size) as usize])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_paths_round_trip() {
        for length in [1, 99, 100, 101, 511, 512, 4_000] {
            let path = vec![0xe9; length];
            let target = Vec::from_iter(b"/./x//".iter().copied().cycle().take(length));
            let mut out = Vec::new();
            let mut header = Header::new_gnu();
            header.set_entry_type(EntryType::Symlink);
            header.set_size(0);
            push_head(&mut out, header, &path, Some(&target));
            let mut archive = tar::Archive::new(&out[..]);
            let entry = archive.entries().unwrap().next().unwrap().unwrap();
            assert_eq!(
                (&*entry.path_bytes(), &*entry.link_name_bytes().unwrap()),
                (&path[..], &target[..])
            );
        }
    }
}
