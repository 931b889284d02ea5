//! Raft snapshots. A snapshot is a durable state of the metadata, taken while applying continues. It is sent
//! as batches of rows and received into a separate file.
//!
//! A snapshot contains no file data; recovery fetches that. Only one is sent at a time, because each reads
//! the whole database. Large snapshots take long, so the timeout applies to a lack of progress.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::{Stream, StreamExt};
use openraft::alias::SnapshotOf;
use openraft::storage::RaftSnapshotBuilder;
use parking_lot::Mutex;
use quorumfs_proto::crc::crc32c_append;
use quorumfs_wire as wire;
use quorumfs_wire::snapshot_part::Part;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::flusher::{FlushError, Flusher};
use super::position::decode_position;
use super::types::{SnapshotMeta, TypeConfig};
use quorumfs_metadata::{MetadataStore, RaftSnapshot, Received, Row, StorageFault};

/// Bytes of rows in one part: large enough to make the cost of a message negligible, and small enough to
/// arrive within [`PROGRESS_TIMEOUT`] over a link of 2 Mbit/s that a dozen other transfers share.
const PIECE_BYTES: usize = 256 << 10;
/// Pieces read ahead of the network.
const PIECES_AHEAD: usize = 4;
/// Bytes before each row's key: table, length of key, length of value.
const ROW_HEADER_BYTES: usize = 9;
/// A sender of a snapshot that is silent for this long is assumed to be gone.
pub const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout after the last part, while the receiver flushes a possibly large file.
pub const INSTALL_TIMEOUT: Duration = Duration::from_secs(300);

/// The data that openraft passes from the source of a snapshot to its destination.
pub enum SnapshotData {
    /// This node's own snapshot, to be sent.
    Held(Arc<RaftSnapshot>),
    /// A snapshot of another node, complete, to be installed.
    Received(Box<Received>),
}

/// A snapshot with the entries that it covers.
pub type Snapshot = SnapshotOf<TypeConfig, SnapshotData>;

/// The parts of a snapshot that is being received.
pub type Incoming<'a> = dyn Stream<Item = Result<wire::SnapshotPart, tonic::Status>> + Send + Unpin + 'a;

/// Returns the snapshot that this node could send now.
pub fn held_snapshot(metadata: &MetadataStore) -> Result<Snapshot, Box<dyn std::error::Error + Send + Sync>> {
    let snapshot = metadata.snapshot();
    let (last_log_id, last_membership) = decode_position(snapshot.position())?;
    Ok(Snapshot {
        meta: SnapshotMeta {
            last_log_id,
            last_membership,
        },
        snapshot: SnapshotData::Held(Arc::new(snapshot)),
    })
}

/// Builds a snapshot: flushes, and takes the durable state.
pub struct Builder(pub Arc<Flusher>);

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let flusher = self.0.clone();
        let built = quorumfs_runtime::blocking(move || {
            // On a full disk, the snapshot uses the last durable state.
            if let Err(FlushError::Fatal(fatal)) = flusher.flush() {
                return Err(fatal.into());
            }
            held_snapshot(&flusher.metadata).map_err(io::Error::other)
        });
        built.await.map_err(io::Error::other)?
    }
}

/// How much of a snapshot this node has received.
#[derive(Clone, Copy, Debug)]
pub struct Receipt {
    pub bytes: u64,
    /// The share of the rows, unless the sender has not told their number.
    pub percent: Option<u64>,
}

fn put_row(out: &mut BytesMut, row: &Row) {
    out.reserve(ROW_HEADER_BYTES + row.key.len() + row.value.len());
    out.put_u8(row.table);
    out.put_u32_le(row.key.len() as u32);
    out.put_u32_le(row.value.len() as u32);
    out.put_slice(&row.key);
    out.put_slice(&row.value);
}

/// Decodes the rows of a part; `None` if it is malformed.
fn take_rows(mut part: Bytes) -> Option<Vec<Row>> {
    let mut rows = Vec::new();
    while !part.is_empty() {
        let table = part.try_get_u8().ok()?;
        let key_bytes = part.try_get_u32_le().ok()? as usize;
        let value_bytes = part.try_get_u32_le().ok()? as usize;
        if part.len() < key_bytes.checked_add(value_bytes)? {
            return None;
        }
        let key = part.split_to(key_bytes);
        let value = part.split_to(value_bytes);
        rows.push(Row { table, key, value });
    }
    Some(rows)
}

/// A snapshot that is being sent.
pub struct Sending {
    /// Number of parts that the network has taken.
    pub sent: Arc<AtomicU64>,
    /// Task that reads the rows; its result tells whether reading succeeded.
    pub reading: quorumfs_runtime::Blocking<Result<(), StorageFault>>,
}

/// Returns the parts of `snapshot`, after `header`.
pub fn parts(
    header: wire::RaftMessage,
    snapshot: Arc<RaftSnapshot>,
) -> (Sending, impl Stream<Item = wire::SnapshotPart> + Send + 'static) {
    let (sender, receiver) = mpsc::channel(PIECES_AHEAD);
    let reading = quorumfs_runtime::blocking(move || {
        let total_rows = snapshot.row_count()?;
        let mut rows = 0;
        let mut crc = 0;
        let mut buffer = BytesMut::with_capacity(PIECE_BYTES);
        // A send fails when the receiver is gone: then the rest is not needed.
        let send = |part| {
            let part = Some(part);
            sender
                .blocking_send(wire::SnapshotPart { part, total_rows })
                .is_ok()
        };
        if !send(Part::Header(header)) {
            return Ok(());
        }
        for row in snapshot.rows() {
            put_row(&mut buffer, &row?);
            rows += 1;
            if buffer.len() >= PIECE_BYTES {
                crc = crc32c_append(crc, &buffer);
                let full = std::mem::replace(&mut buffer, BytesMut::with_capacity(PIECE_BYTES));
                if !send(Part::Rows(full.freeze())) {
                    return Ok(());
                }
            }
        }
        crc = crc32c_append(crc, &buffer);
        if send(Part::Rows(buffer.freeze())) {
            send(Part::End(wire::SnapshotEnd { rows, crc }));
        }
        Ok(())
    });
    let sent = Arc::new(AtomicU64::new(0));
    let counter = sent.clone();
    let stream = ReceiverStream::new(receiver).inspect(move |_| {
        counter.fetch_add(1, Ordering::Relaxed);
    });
    (Sending { sent, reading }, stream)
}

/// Why the received data is not a snapshot that can be installed.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// The sender ended the stream, or fell silent.
    #[error("the snapshot was cut short: {0}")]
    CutShort(String),
    /// The data is not what was sent.
    #[error("the snapshot is malformed: {0}")]
    Malformed(&'static str),
    /// The snapshot could not be stored.
    #[error("cannot store the snapshot: {0}")]
    Storage(#[from] StorageFault),
    /// The task that stores it panicked.
    #[error("storing the snapshot failed: {0}")]
    Panicked(#[from] tokio::task::JoinError),
}

/// Returns the next part, and the number of rows in the whole snapshot.
async fn next_part(incoming: &mut Incoming<'_>) -> Result<(Part, u64), ReceiveError> {
    let cut = |reason: &str| ReceiveError::CutShort(reason.to_string());
    match tokio::time::timeout(PROGRESS_TIMEOUT, incoming.next()).await {
        Err(_) => Err(cut("the sender fell silent")),
        Ok(None) => Err(cut("the sender stopped before the end")),
        Ok(Some(Err(status))) => Err(cut(status.message())),
        Ok(Some(Ok(message))) => Ok((
            message.part.ok_or(ReceiveError::Malformed("an empty part"))?,
            message.total_rows,
        )),
    }
}

/// Receives the header of a snapshot.
pub async fn receive_header(incoming: &mut Incoming<'_>) -> Result<wire::RaftMessage, ReceiveError> {
    match next_part(incoming).await?.0 {
        Part::Header(header) => Ok(header),
        _ => Err(ReceiveError::Malformed("no header")),
    }
}

/// Receives the parts after the header, and keeps `receipt` current. The snapshot is on disk when this
/// returns.
pub async fn receive_rows(
    incoming: &mut Incoming<'_>,
    metadata: Arc<MetadataStore>,
    receipt: &Mutex<Option<Receipt>>,
) -> Result<Received, ReceiveError> {
    let mut installation = quorumfs_runtime::blocking(move || metadata.begin_install()).await??;
    let mut row_count = 0_u64;
    let mut crc = 0;
    let mut received_bytes = 0;
    loop {
        let (part, total_rows) = next_part(incoming).await?;
        *receipt.lock() = Some(Receipt {
            bytes: received_bytes,
            percent: (100 * row_count).checked_div(total_rows),
        });
        match part {
            Part::Header(_) => return Err(ReceiveError::Malformed("a second header")),
            Part::Rows(bytes) => {
                received_bytes += bytes.len() as u64;
                crc = crc32c_append(crc, &bytes);
                let rows = take_rows(bytes).ok_or(ReceiveError::Malformed("a broken row"))?;
                row_count += rows.len() as u64;
                let added = quorumfs_runtime::blocking(move || {
                    installation.add(&rows)?;
                    Ok::<_, StorageFault>(installation)
                });
                installation = added.await??;
            }
            Part::End(end) if end.rows == row_count && end.crc == crc => {
                return Ok(quorumfs_runtime::blocking(move || installation.finish()).await??);
            }
            Part::End(_) => {
                return Err(ReceiveError::Malformed(
                    "the number of rows or the checksum differs",
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_round_trip_and_detect_truncation() {
        let row = |table, key: &'static [u8], value: &'static [u8]| Row {
            table,
            key: Bytes::from_static(key),
            value: Bytes::from_static(value),
        };
        let rows = vec![row(1, b"key", b"value"), row(2, b"", b""), row(255, b"k", b"")];
        let mut part = BytesMut::new();
        for row in &rows {
            put_row(&mut part, row);
        }
        let part = part.freeze();
        assert_eq!(take_rows(part.clone()).as_ref(), Some(&rows));
        let whole_rows = [0, 17, 26, part.len()];
        for end in 0..part.len() {
            let cut = take_rows(part.slice(..end));
            assert_eq!(cut.is_some(), whole_rows.contains(&end), "cut at {end}");
        }
    }
}
