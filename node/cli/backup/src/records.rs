//! Files of records, each with its length and a checksum. They keep the lists of a backup out of memory.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, ErrorKind, Read, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use quorumfs_api::transfer::FRAME_BYTES_MAX;
use quorumfs_proto::codec;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::local::{close, create_private, remove};

const FORMAT: u8 = 1;
const BUFFER_BYTES: usize = 256 << 10;

/// Returns a record as it is stored.
pub(super) fn encode(record: &impl Serialize) -> Vec<u8> {
    let bytes = codec::encode_checked_as(FORMAT, record);
    [&(bytes.len() as u32).to_le_bytes()[..], &bytes].concat()
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    match codec::open_checked::<T>(bytes) {
        Ok((FORMAT, fields)) => codec::decode_fields(fields).map_err(io::Error::other),
        _ => Err(io::Error::new(ErrorKind::InvalidData, "a record is corrupt")),
    }
}

/// Reads a length and that many bytes, which is also the form of the frames that a node sends.
pub(super) fn read_frame(input: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    input.read_exact(&mut length)?;
    let mut bytes = vec![0; checked(length)?];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn checked(length: [u8; 4]) -> io::Result<usize> {
    let length = Some(u32::from_le_bytes(length) as usize).filter(|length| *length <= FRAME_BYTES_MAX);
    length.ok_or_else(|| io::Error::new(ErrorKind::InvalidData, "a record is too large"))
}

pub(super) fn read_at<T: DeserializeOwned>(file: &File, offset: u64) -> io::Result<T> {
    let mut length = [0; 4];
    file.read_exact_at(&mut length, offset)?;
    let mut bytes = vec![0; checked(length)?];
    file.read_exact_at(&mut bytes, offset + 4)?;
    decode(&bytes)
}

/// Returns the records with their offsets. The caller must stop at the first error.
pub(super) fn read_all<T: DeserializeOwned>(
    path: &Path,
) -> io::Result<impl Iterator<Item = io::Result<(u64, T)>> + use<T>> {
    let mut input = BufReader::with_capacity(BUFFER_BYTES, File::open(path)?);
    let mut end = 0;
    let mut next = move || {
        if input.fill_buf()?.is_empty() {
            return Ok(None);
        }
        let offset = end;
        let bytes = read_frame(&mut input)?;
        end += 4 + bytes.len() as u64;
        Ok(Some((offset, decode(&bytes)?)))
    };
    Ok(std::iter::from_fn(move || next().transpose()))
}

/// Writes a new file, of records or of lines.
pub(super) struct Writer(BufWriter<File>);

impl Writer {
    /// Replaces the file at `path`.
    pub(super) fn create(path: &Path) -> io::Result<Writer> {
        remove(path)?;
        Ok(Writer(BufWriter::with_capacity(
            BUFFER_BYTES,
            create_private(path)?,
        )))
    }

    pub(super) fn push(&mut self, record: &impl Serialize) -> io::Result<()> {
        self.push_bytes(&encode(record))
    }

    pub(super) fn push_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes)
    }

    pub(super) fn finish(self) -> io::Result<()> {
        close(self.0.into_inner().map_err(io::IntoInnerError::into_error)?)
    }
}
