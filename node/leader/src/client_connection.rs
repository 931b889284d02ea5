//! What the leader knows of a client's connection: its address, and whether the client has closed it.
//!
//! The API layer owns the socket, its TLS state and the limits on connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The connection of a client. Clones refer to the same connection.
#[derive(Clone, Debug)]
pub struct ClientConnection {
    peer: Option<SocketAddr>,
    ended: Arc<AtomicBool>,
}

impl ClientConnection {
    /// Describes a new connection from `peer`.
    pub fn new(peer: Option<SocketAddr>) -> ClientConnection {
        ClientConnection {
            peer,
            ended: Arc::default(),
        }
    }

    /// Records that the peer has closed or reset the connection.
    pub fn note_ended_by_peer(&self) {
        self.ended.store(true, Ordering::Relaxed);
    }

    /// Whether the peer has closed or reset the connection. That happens when its process exits, but not in a
    /// network partition.
    pub fn was_ended_by_peer(&self) -> bool {
        self.ended.load(Ordering::Relaxed)
    }

    /// Returns the address of the peer.
    pub fn peer(&self) -> Option<SocketAddr> {
        self.peer
    }

    /// Whether both are the same connection.
    pub fn is(&self, other: &ClientConnection) -> bool {
        Arc::ptr_eq(&self.ended, &other.ended)
    }

    /// Whether the connection's peer address is among the local `addresses` that the client reports.
    pub fn comes_from(&self, addresses: &[String]) -> bool {
        // A dual-stack listener sees IPv4 addresses as IPv4-mapped IPv6 addresses.
        let seen = self
            .peer
            .map(|peer| SocketAddr::new(peer.ip().to_canonical(), peer.port()));
        seen.is_some_and(|seen| addresses.contains(&seen.to_string()))
    }
}
