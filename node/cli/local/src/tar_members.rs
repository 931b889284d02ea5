//! Reads the members of a tar stream while limiting the size of their headers.
//!
//! The `tar` crate keeps long names, pax records and the map of a sparse file in memory, whatever size the
//! stream declares for them.

use std::cell::Cell;
use std::io::{self, Read};
use std::rc::Rc;

use tar::{Archive, Entry};

/// The maximum size of the headers of one member: enough for thousands of large extended attributes, or ten
/// million holes.
const HEADER_BYTES_MAX: u64 = 256 << 20;

/// A tar stream from an untrusted source.
pub struct TarStream<R: Read> {
    archive: Archive<Limited<R>>,
    remaining_bytes: Rc<Cell<u64>>,
}

/// A reader that fails when its budget is used up. [`TarStream`] renews the budget for each member.
pub struct Limited<R> {
    stream: R,
    remaining_bytes: Rc<Cell<u64>>,
}

impl<R: Read> Read for Limited<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.remaining_bytes.get();
        if left == 0 {
            return Err(io::Error::other(format!(
                "the stream is corrupt: the headers of an entry exceed {} MiB",
                HEADER_BYTES_MAX >> 20
            )));
        }
        let count = (&mut self.stream).take(left).read(buffer)?;
        self.remaining_bytes.set(left - count as u64);
        Ok(count)
    }
}

impl<R: Read> TarStream<R> {
    /// Wraps `stream`, without reading from it.
    pub fn new(stream: R) -> TarStream<R> {
        let remaining_bytes = Rc::new(Cell::new(HEADER_BYTES_MAX));
        let archive = Archive::new(Limited {
            stream,
            remaining_bytes: Rc::clone(&remaining_bytes),
        });
        TarStream {
            archive,
            remaining_bytes,
        }
    }

    /// Returns the members in their order.
    pub fn members(&mut self) -> io::Result<impl Iterator<Item = io::Result<Entry<'_, Limited<R>>>>> {
        Ok(self.archive.entries()?.map(|member| {
            let member = member?;
            // The size of a sparse file includes its holes, which are not in the stream.
            let is_sparse = member.header().entry_type().is_gnu_sparse();
            let data_bytes = if is_sparse {
                member.header().entry_size()?
            } else {
                member.size()
            };
            self.remaining_bytes
                .set(HEADER_BYTES_MAX.saturating_add(data_bytes));
            Ok(member)
        }))
    }

    /// Returns the unread remainder of the stream.
    pub fn into_rest(self) -> R {
        self.archive.into_inner().stream
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_excludes_file_data() {
        let count = |kind| {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_size(2 * HEADER_BYTES_MAX);
            header.set_cksum();
            let mut stream =
                TarStream::new(header.as_bytes().chain(std::fs::File::open("/dev/zero").unwrap()));
            stream
                .members()?
                .try_fold(0, |count, member| member.map(|_| count + 1))
        };
        assert_eq!(count(tar::EntryType::Regular).unwrap(), 1);
        assert!(
            count(tar::EntryType::GNULongName)
                .unwrap_err()
                .to_string()
                .contains("256 MiB")
        );
    }
}
