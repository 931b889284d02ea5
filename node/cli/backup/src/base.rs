//! The base of a delta: the earlier version of a file, which supplies the unchanged ranges in a format 2
//! stream.
//!
//! `node/docs/internals/formats.md` describes the pax records. A base is used only if its size and
//! modification time are what the sender expects.
//!
//! The tar stream is frozen: it keeps working as released, and gets no new features. Those go into the pull.

use std::fs;
use std::io::Read;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use tar::Entry;

use super::metadata::MTIME_ERROR_S;

/// A base file is missing from the backup or cannot be used. Resending with complete files fixes this.
#[derive(Debug, derive_more::Display)]
#[display("the earlier version in {_0} cannot be used; send the same snapshot without --reuse")]
pub(super) struct Unusable(pub(super) String);

/// A tar member's reference to an earlier version of its file.
pub(super) struct Base {
    /// The path that the file had in the earlier snapshot's stream.
    pub(super) path: Vec<u8>,
    size: u64,
    mtime_s: i64,
    /// The ranges to copy from the base; `None` if all of the file's data is unchanged.
    pub(super) kept: Option<Vec<Range<u64>>>,
}

impl Base {
    /// Returns the base of `member`, if it has one.
    pub(super) fn of(member: &mut Entry<'_, impl Read>) -> anyhow::Result<Option<Base>> {
        let (mut base, mut kept) = (None, None);
        for record in member.pax_extensions()?.into_iter().flatten() {
            let record = record?;
            match record.key_bytes() {
                b"QUORUMFS.base" => base = Some(record.value()?.to_string()),
                b"QUORUMFS.kept" => {
                    kept = Some(ranges(record.value()?).context("the stream has an invalid list of ranges")?)
                }
                _ => {}
            }
        }
        let parse = |text: String| {
            let mut fields = text.splitn(3, ' ');
            let size = fields.next()?.parse().ok()?;
            let mtime_s = fields.next()?.parse().ok()?;
            let path = BASE64_STANDARD.decode(fields.next()?).ok()?;
            Some(Base {
                path,
                size,
                mtime_s,
                kept,
            })
        };
        base.map(|text| parse(text).context("the stream has an invalid reference to an earlier version"))
            .transpose()
    }

    /// Checks that the file at `place` is this base.
    pub(super) fn verify(&self, place: &Path) -> anyhow::Result<()> {
        let found = fs::symlink_metadata(place)?;
        ensure!(
            found.is_file()
                && found.len() == self.size
                && found.mtime().abs_diff(self.mtime_s) <= MTIME_ERROR_S,
            "the file in the backup has been modified"
        );
        Ok(())
    }
}

fn ranges(text: &str) -> Option<Vec<Range<u64>>> {
    let range = |text: &str| {
        let (start, end) = text.split_once('-')?;
        Some(start.parse().ok()?..end.parse().ok()?).filter(|range| !range.is_empty())
    };
    text.split(',').map(range).collect()
}
