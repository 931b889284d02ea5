//! The requests of a pull, with its rate limit, its progress, and a timeout on silence.

use std::io::{self, Cursor, IsTerminal as _, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use bytesize::ByteSize;
use indicatif::ProgressBar;
use parking_lot::Mutex;
use quorumfs_api::endpoints::Request;
use quorumfs_api_client::{NoResponse, Node};
use quorumfs_local::output::say_aside;
use quorumfs_local::progress;
use quorumfs_proto::codec;
use serde::de::DeserializeOwned;

use super::records::read_frame;

/// A node sends something for every entry and every block, each of which it gives up on much sooner.
const SILENCE_MAX: Duration = Duration::from_secs(120);
/// The slowest upload of a request that is waited for.
const UPLOAD_BYTES_PER_S_MIN: u64 = 4 << 10;
const PIECE_BYTES: usize = 64 << 10;
/// The number of pieces that are received ahead, so that the link stays busy while the disk is.
const PIECES_MAX: usize = 128;
/// The interval of progress reports if standard error is not a terminal.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Counts the bytes of all responses, and limits their rate.
pub struct Meter {
    bytes_per_s: Option<u64>,
    received_bytes: AtomicU64,
    /// The time at which the bytes so far are within the limit.
    paid_until: Mutex<Instant>,
}

impl Meter {
    /// A rate of 0 is no limit.
    pub fn new(bytes_per_s: Option<u64>) -> Arc<Meter> {
        Arc::new(Meter {
            bytes_per_s: bytes_per_s.filter(|rate| *rate > 0),
            received_bytes: AtomicU64::new(0),
            paid_until: Mutex::new(Instant::now()),
        })
    }

    /// Returns a reader that counts the bytes of `input`, and keeps to the rate limit.
    pub fn wrap<R: Read>(self: &Arc<Meter>, input: R) -> impl Read + use<R> {
        Metered(input, Arc::clone(self))
    }

    pub(super) fn is_limited(&self) -> bool {
        self.bytes_per_s.is_some()
    }

    pub(super) fn received_bytes(&self) -> u64 {
        self.received_bytes.load(Ordering::Relaxed)
    }
}

struct Metered<R>(R, Arc<Meter>);

impl<R: Read> Read for Metered<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        /// A pause, such as sleeping too long, may be made up for this long.
        const CREDIT_MAX: Duration = Duration::from_millis(100);
        let Metered(input, meter) = self;
        let count = input.take(meter.bytes_per_s.unwrap_or(u64::MAX)).read(buffer)?;
        meter.received_bytes.fetch_add(count as u64, Ordering::Relaxed);
        if let Some(rate) = meter.bytes_per_s {
            let now = Instant::now();
            let mut paid_until = meter.paid_until.lock();
            let from = (*paid_until).max(now.checked_sub(CREDIT_MAX).unwrap_or(now));
            *paid_until = from + Duration::from_secs_f64(count as f64 / rate as f64);
            let wait = paid_until.saturating_duration_since(now);
            drop(paid_until);
            std::thread::sleep(wait);
        }
        Ok(count)
    }
}

#[derive(Debug, derive_more::Display)]
#[display("the transfer was interrupted")]
pub(super) struct Interrupted;

/// A response of frames, which another thread receives.
pub(super) struct Frames {
    pieces: Receiver<anyhow::Result<Vec<u8>>>,
    piece: Cursor<Vec<u8>>,
}

impl Frames {
    /// Sends a request that changes nothing.
    pub(super) fn request(
        node: &Node,
        meter: &Arc<Meter>,
        request: impl Request,
        body: Option<Vec<u8>>,
    ) -> anyhow::Result<Frames> {
        let upload = Duration::from_secs(body.as_ref().map_or(0, Vec::len) as u64 / UPLOAD_BYTES_PER_S_MIN);
        let (sender, pieces) = sync_channel(PIECES_MAX);
        let node = node.clone();
        let meter = Arc::clone(meter);
        let request = request.encode()?;
        // Nobody joins this thread: it may wait forever for a node that has vanished.
        std::thread::spawn(move || {
            let send = || {
                node.send_encoded(&request, &|request| match &body {
                    Some(body) => request
                        .header("content-type", "application/octet-stream")
                        .body(body.clone()),
                    None => request,
                })
            };
            let forward = || {
                // The node may have closed an idle connection just now.
                let response = send().or_else(|error| {
                    if error.is::<NoResponse>() {
                        send()
                    } else {
                        Err(error)
                    }
                })?;
                let mut response = meter.wrap(response);
                let mut buffer = vec![0; PIECE_BYTES];
                let mut count = 0;
                // The first piece is empty, and reports that the request was accepted.
                while sender.send(Ok(buffer[..count].to_vec())).is_ok() {
                    count = response.read(&mut buffer)?;
                    if count == 0 {
                        break;
                    }
                }
                anyhow::Ok(())
            };
            if let Err(error) = forward() {
                let _ = sender.send(Err(error));
            }
        });
        let accepted = pieces.recv_timeout(SILENCE_MAX + upload);
        let piece = Cursor::new(accepted.map_err(|_| anyhow!("the node does not respond"))??);
        Ok(Frames { pieces, piece })
    }

    pub(super) fn next<T: DeserializeOwned>(&mut self) -> anyhow::Result<T> {
        let frame = read_frame(self).context(Interrupted)?;
        codec::decode(&frame).context("cannot parse the node's response; upgrade `quorumfs` on this machine")
    }
}

impl Read for Frames {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.piece.position() == self.piece.get_ref().len() as u64 {
            let cause = match self.pieces.recv_timeout(SILENCE_MAX) {
                Ok(Ok(piece)) => {
                    self.piece = Cursor::new(piece);
                    return self.piece.read(buffer);
                }
                Ok(Err(error)) => error.root_cause().to_string(),
                Err(RecvTimeoutError::Timeout) => {
                    format!("the node has sent nothing for {} s", SILENCE_MAX.as_secs())
                }
                Err(RecvTimeoutError::Disconnected) => "the response is truncated".to_string(),
            };
            return Err(io::Error::other(cause));
        }
        self.piece.read(buffer)
    }
}

/// The progress of one step: a bar on a terminal, and otherwise a line now and then.
pub(super) struct Progress {
    verb: &'static str,
    bar: ProgressBar,
    reported_at: Option<Mutex<Instant>>,
}

impl Progress {
    /// `verb` is in the past tense.
    pub(super) fn new(verb: &'static str, total_bytes: Option<u64>) -> Progress {
        Progress {
            verb,
            bar: progress::of_bytes(total_bytes),
            reported_at: (!io::stderr().is_terminal()).then(|| Mutex::new(Instant::now())),
        }
    }

    pub(super) fn add(&self, bytes: u64) {
        self.bar.inc(bytes);
        let Some(mut reported_at) = self.reported_at.as_ref().map(Mutex::lock) else {
            return;
        };
        if reported_at.elapsed() >= REPORT_INTERVAL {
            *reported_at = Instant::now();
            let total = self.bar.length().map(|total| format!(" of {}", ByteSize(total)));
            say_aside!(
                "{} {}{}",
                self.verb,
                ByteSize(self.bar.position()),
                total.unwrap_or_default()
            );
        }
    }

    pub(super) fn warn(&self, text: &str) {
        self.bar.suspend(|| say_aside!("{text}"));
    }
}
