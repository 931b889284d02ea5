//! Limits the data that the kernel buffers for a connection, without limiting the data in flight.
//!
//! An option that the kernel rejects only costs memory or speed, so no error is reported.

use std::os::fd::AsRawFd as _;

use libc::{IPPROTO_TCP, c_int};
use tokio::net::TcpStream;

/// The maximum number of bytes that wait in a socket to be sent. By default, each slow download could fill 4 MiB, and a few hundred
/// would exhaust the memory that the kernel allows for all TCP connections, including those between the nodes.
const UNSENT_BYTES_MAX: c_int = 256 << 10;

/// Makes writes to `stream` wait while [`UNSENT_BYTES_MAX`] are not sent.
pub(super) fn limit_unsent(stream: &TcpStream) {
    set_option(stream, IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, UNSENT_BYTES_MAX);
}

/// Returns whether the kernel has accepted the option.
fn set_option(stream: &TcpStream, level: c_int, name: c_int, value: c_int) -> bool {
    let length = size_of_val(&value) as libc::socklen_t;
    // SAFETY: the kernel reads `length` bytes from `value`.
    unsafe { libc::setsockopt(stream.as_raw_fd(), level, name, (&raw const value).cast(), length) == 0 }
}
