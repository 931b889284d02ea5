//! Keeps abandoned connections open until the leader has seen this session on a newer one.
//!
//! The leader interprets a closed connection as the exit of this process, and ends its write leases and locks
//! early. But a running client also abandons connections, when the leader has no quorum or does not respond.
//! If it closed them and was then paused or partitioned for a few seconds, it would be considered dead.
//!
//! Invariant: while the client runs, it never closes the connection on which the leader last saw its session.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::net::TcpStream;

/// Maximum number of sockets that are kept.
const SOCKETS_MAX: usize = 8;

/// The sockets that nobody uses any more, oldest first. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct RetiredSockets(Arc<Mutex<Vec<TcpStream>>>);

impl RetiredSockets {
    /// Returns the sockets that were retired so far. The caller drops them after a later keep-alive has
    /// received its response.
    pub(crate) fn take(&self) -> Vec<TcpStream> {
        std::mem::take(&mut self.0.lock())
    }

    pub(crate) fn add(&self, socket: TcpStream) {
        let mut sockets = self.0.lock();
        if sockets.len() >= SOCKETS_MAX {
            // The leader last saw the session either before the outage or near its end, so the sockets in the
            // middle are safe to close.
            sockets.remove(SOCKETS_MAX / 2);
        }
        sockets.push(socket);
    }
}
