//! Limits the data that the kernel buffers for a connection, without limiting the data in flight.
//!
//! An option that the kernel rejects only costs memory or speed, so no error is reported.

use std::time::Duration;

use libc::{IPPROTO_TCP, SOL_SOCKET, c_int};
use quorumfs_flow::{set_option, tcp_info};
use tokio::net::TcpStream;
use tokio::time::Instant;

/// The maximum number of bytes that wait in a socket to be sent. By default, each slow download could fill
/// 4 MiB, and a few hundred would exhaust the memory that the kernel allows for all TCP connections,
/// including those between the nodes.
const UNSENT_BYTES_MAX: c_int = 256 << 10;

/// The initial receive window, which is enough for a local network.
const WINDOW_BYTES_MIN: c_int = 384 << 10;
/// The window holds what the node reads in this many round trips. It therefore grows quickly while it limits
/// the throughput.
const WINDOW_ROUND_TRIPS: f64 = 3.0;
/// The rate is measured over at least two chunks, so that it includes the time for which an upload waits for
/// the cluster.
const SAMPLE_BYTES_MIN: usize = 2 << 20;
/// It is also measured over this many windows. Otherwise, emptying a full buffer would count as a high rate
/// and enlarge the buffer.
const SAMPLE_WINDOWS_MIN: usize = 4;
/// The flag of `SO_BUF_LOCK` that stops the automatic growth of the receive buffer (`linux/socket.h`).
const SOCK_RCVBUF_LOCK: c_int = 2;

/// How the receive buffer of a connection grows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceiveBuffer {
    /// As the kernel decides, which is by the fastest burst of reads.
    Automatic,
    /// With the sustained rate of reads. For clients that send many requests in parallel, and time out if a
    /// response does not soon follow the last byte: an automatic buffer would accept entire bodies long
    /// before a slow cluster stores them.
    Sustained,
}

/// The state of a [`ReceiveBuffer::Sustained`].
#[derive(Debug)]
pub(super) struct SustainedWindow {
    window_bytes: c_int,
    read_bytes: usize,
    since: Instant,
}

impl SustainedWindow {
    pub(super) fn new(stream: &TcpStream) -> SustainedWindow {
        // Linux doubles this value.
        set_option(stream, SOL_SOCKET, libc::SO_RCVBUF, WINDOW_BYTES_MIN / 2);
        set_option(stream, IPPROTO_TCP, libc::TCP_WINDOW_CLAMP, WINDOW_BYTES_MIN);
        SustainedWindow {
            window_bytes: WINDOW_BYTES_MIN,
            read_bytes: 0,
            since: Instant::now(),
        }
    }

    /// Records that `bytes` were read from `stream`.
    pub(super) fn note_read(&mut self, stream: &TcpStream, bytes: usize) {
        self.read_bytes += bytes;
        if self.read_bytes < SAMPLE_BYTES_MIN.max(SAMPLE_WINDOWS_MIN * self.window_bytes as usize) {
            return;
        }
        let took = std::mem::replace(&mut self.since, Instant::now()).elapsed();
        let wanted = window_for(std::mem::take(&mut self.read_bytes), took, min_round_trip(stream));
        // The window never shrinks, because the kernel would drop data that is already in flight.
        if wanted > self.window_bytes {
            self.window_bytes = wanted;
            grow_window(stream, wanted);
        }
    }
}

fn window_for(read_bytes: usize, took: Duration, round_trip: Duration) -> c_int {
    // Reads that take less than a round trip only empty the buffer.
    let round_trips = took
        .max(round_trip)
        .max(Duration::from_micros(1))
        .div_duration_f64(round_trip);
    (read_bytes as f64 / round_trips * WINDOW_ROUND_TRIPS) as c_int
}

fn grow_window(stream: &TcpStream, bytes: c_int) {
    // SO_RCVBUF is limited by `net.core.rmem_max`, which is often only 208 KiB. Since Linux 5.14 the buffer
    // can be unlocked instead, and then grows to hold the low-water mark, within the same limit as an
    // automatic buffer.
    if set_option(stream, SOL_SOCKET, libc::SO_BUF_LOCK, 0) {
        set_option(stream, SOL_SOCKET, libc::SO_RCVLOWAT, bytes);
        set_option(stream, SOL_SOCKET, libc::SO_RCVLOWAT, 1);
        set_option(stream, SOL_SOCKET, libc::SO_BUF_LOCK, SOCK_RCVBUF_LOCK);
    } else {
        set_option(stream, SOL_SOCKET, libc::SO_RCVBUF, bytes);
    }
    set_option(stream, IPPROTO_TCP, libc::TCP_WINDOW_CLAMP, bytes);
}

/// Returns the shortest round trip of the connection, or zero if it is unknown.
fn min_round_trip(stream: &TcpStream) -> Duration {
    match tcp_info(stream).map_or(0, |info| info.tcpi_min_rtt) {
        u32::MAX => Duration::ZERO,
        micros => Duration::from_micros(micros.into()),
    }
}

/// Makes writes to `stream` wait while [`UNSENT_BYTES_MAX`] are not sent.
pub(super) fn limit_unsent(stream: &TcpStream) {
    set_option(stream, IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, UNSENT_BYTES_MAX);
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn only_a_limiting_window_grows() {
        let far = Duration::from_millis(40);
        let window = WINDOW_BYTES_MIN as usize;
        assert!(window_for(10 * window, 10 * far, far) > 2 * WINDOW_BYTES_MIN);
        // A cluster that stores 10 Mbit/s, and a local client at 1 Gbit/s.
        assert!(window_for(1_250_000, Duration::from_secs(1), far) < WINDOW_BYTES_MIN);
        assert!(
            window_for(125_000_000, Duration::from_secs(1), Duration::from_micros(200)) < WINDOW_BYTES_MIN
        );
        assert_eq!(window_for(window, Duration::ZERO, Duration::ZERO), 0);
    }

    #[tokio::test]
    async fn a_grown_window_accepts_more() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        // Otherwise the client's own buffer would take the data.
        limit_unsent(&client);
        let (server, _) = listener.accept().await.unwrap();
        SustainedWindow::new(&server);
        grow_window(&server, 2 << 20);
        let data = vec![7; 3 << 19];
        let written = tokio::time::timeout(Duration::from_secs(60), client.write_all(&data));
        written.await.expect("the unread data fits").unwrap();
    }
}
