//! A store on a read-only filesystem, whose chunks may exist nowhere else.
//!
//! Invariants:
//! - It serves every chunk that was acknowledged and can still be read, even from a segment that is unsealed
//!   or has bad sectors.
//! - It accepts no chunk and changes no file until it is opened again. Discards only remove chunks from the
//!   index.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use super::error::ContentError;
use super::scan::{
    Condition, Found, UNREADABLE_PAGES_MAX, has_intact_header, intact_record, read_footer, readable_records,
};
use super::segment::{Segment, SegmentState, drop_cached};

/// Opens a segment's file for reading, and for writing if the filesystem permits it.
pub fn open_for_marks(path: &Path) -> io::Result<File> {
    match File::options().read(true).write(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => File::open(path),
        opened => opened,
    }
}

/// Like `scan::open_segment`, but repairs nothing. It also returns an empty segment, which could not be
/// removed.
pub fn inspect_segment(path: PathBuf, sequence: u32, salt: u64) -> Result<Option<Found>, ContentError> {
    let failed = |error| {
        tracing::error!(%error, path = %path.display(), "cannot read a segment on a read-only disk");
        ContentError::io("read", &path, error)
    };
    let file = File::open(&path).map_err(failed)?;
    let end = file.metadata().map_err(failed)?.len();
    let mut condition = Condition {
        header_corrupt: match has_intact_header(&file, &path) {
            Err(error) if error.is_corruption() => true,
            is_intact => !is_intact?,
        },
        ..Condition::default()
    };
    let (state, table) = if let Ok(Some((footer, table))) = read_footer(&file, salt, end) {
        (SegmentState::Sealed(footer), table)
    } else {
        condition.scanned = true;
        // A failed flush leaves pages in the cache that the disk does not have.
        drop_cached(&file, 0, end);
        let readable = readable_records(&file, salt, end, UNREADABLE_PAGES_MAX).map_err(failed)?;
        let verify = |layout| {
            let is_intact = matches!(intact_record(&file, layout, salt), Ok(Some(_)));
            condition.torn.extend((!is_intact).then_some(layout));
            Ok(())
        };
        let table = readable.table(verify).map_err(failed)?;
        (SegmentState::Open(table.clone()), table)
    };
    // A truncated file ends before its last record, which then fails its check when it is read.
    let segment = Segment::new(path, sequence, salt, state, u64::MAX);
    Ok(Some(Found {
        segment,
        file,
        table,
        end,
        condition,
    }))
}
