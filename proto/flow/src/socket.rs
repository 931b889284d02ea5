//! Reads the kernel's statistics of a TCP connection to another machine, and limits its receive window.

use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;

use crate::path::Path;

/// The state of a connection that was reset or has timed out (`linux/tcp_states.h`).
const TCP_CLOSE: u8 = 7;

/// The socket of a connection to another machine.
#[derive(Clone, Debug)]
pub(crate) struct RemoteSocket {
    descriptor: RawFd,
    path: Arc<Path>,
}

/// The state of a connection at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    /// The minimum round trip of all connections between the two addresses.
    pub(crate) min_round_trip: Duration,
    /// The smoothed round trip of what this end has sent.
    pub(crate) round_trip: Duration,
    /// The bytes that the peer has acknowledged since the handshake began.
    pub(crate) acknowledged_bytes: u64,
    pub(crate) segment_bytes: usize,
}

impl RemoteSocket {
    /// Returns the socket of `stream`; `None` if the peer is on this machine or an address is unavailable.
    /// `stream` must outlive the result.
    pub(crate) fn of(stream: &TcpStream) -> Option<RemoteSocket> {
        let local = stream.local_addr().ok()?.ip();
        let peer = stream.peer_addr().ok()?.ip();
        let local = local.to_canonical();
        let peer = peer.to_canonical();
        (local != peer && !peer.is_loopback()).then(|| RemoteSocket {
            descriptor: stream.as_raw_fd(),
            path: Path::between(local, peer),
        })
    }

    /// Whether the peer's machine has not acknowledged the latest data in time.
    pub(crate) fn is_retransmitting(&self) -> bool {
        tcp_info(&self.descriptor).is_some_and(|info| info.tcpi_retransmits > 0)
    }

    /// Returns `None` if the connection has failed, or the kernel does not report all of the sample.
    pub(crate) fn sample(&self) -> Option<Sample> {
        let info = tcp_info(&self.descriptor)?;
        let duration = |micros: u32| Duration::from_micros(micros.into());
        (info.tcpi_state != TCP_CLOSE && info.tcpi_min_rtt > 0).then(|| Sample {
            min_round_trip: self.path.min_round_trip(duration(info.tcpi_min_rtt)),
            round_trip: duration(info.tcpi_rtt),
            acknowledged_bytes: info.tcpi_bytes_acked,
            segment_bytes: info.tcpi_snd_mss.max(1) as usize,
        })
    }

    /// Limits the receive window. If the kernel refuses, the window stays as it is.
    pub(crate) fn limit_receive_window(&self, bytes: usize) {
        let bytes = bytes as libc::c_int;
        set_option(&self.descriptor, libc::IPPROTO_TCP, libc::TCP_WINDOW_CLAMP, bytes);
    }
}

/// Returns the kernel's statistics of a TCP connection.
pub fn tcp_info(socket: &impl AsRawFd) -> Option<libc::tcp_info> {
    // SAFETY: `tcp_info` consists of integers, for which zero is valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of_val(&info) as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes to `info`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut length,
        )
    };
    (result == 0).then_some(info)
}

/// Sets a socket option, and returns whether the kernel has accepted it.
pub fn set_option(socket: &impl AsRawFd, level: libc::c_int, name: libc::c_int, value: libc::c_int) -> bool {
    let length = size_of_val(&value) as libc::socklen_t;
    // SAFETY: the kernel reads `length` bytes from `value`.
    unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, (&raw const value).cast(), length) == 0 }
}
