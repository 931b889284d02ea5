//! Inode leases, which determine what a session may serve from its cache and for how long.
//!
//! A *read lease* covers the attributes, extended attributes and extents of an inode, and the entries of a
//! directory. Any number of sessions may hold one on the same inode. It is granted with the response to a
//! call that needed the inode, and recalled when another session changes the inode:
//!
//! 1. The leader applies the change. Before the new state is visible, [`table::LeaseTable::changed`] creates
//!    a [`quorumfs_proto::lease::Recall`] for every other session with a lease on a changed inode.
//! 2. Each of those sessions invalidates its own cache and the kernel's, and acknowledges the recall.
//! 3. Responses that reveal the change, including its own acknowledgement, wait until every recall is
//!    acknowledged or its lease has expired ([`table::LeaseTable::must_wait`]).
//!
//! So once any call has returned the new state, no later call returns the old one (P5). Because the change is
//! applied before the recalls are sent, the exact set of affected inodes is known.
//!
//! All read leases of a session share one deadline, which the leader's responses extend ([`holder`]). A new
//! leader does not know the leases of earlier leaders, so it withholds responses until every session has
//! reported its leases or they have expired.
//!
//! This lets a leader skip the quorum check for a query that was sent under a valid lease: no newer leader
//! can have revealed a change by then. Such a response does not extend the lease.
//!
//! The fact that a file has no locks is leased like an inode of its own
//! ([`quorumfs_proto::InodeNumber::of_locks`]), which lock commands change.
//!
//! A session that changes a directory or a file may get a *write lease* on it, which lets it briefly defer
//! further changes ([`table::LeaseTable::grant_write`]). A write lease is recorded in the log, and lasts
//! until it is returned or its holder is evicted.
//!
//! A response and a recall of the same inode may arrive in either order. Both carry log indexes, which the
//! cache compares ([`changes`]).
//!
//! This crate is deterministic and does no I/O. Callers supply the time, hold the locks and send the
//! messages.

pub mod changes;
pub mod holder;
pub mod shown;
pub mod table;
pub mod wanted;

/// Time since a fixed moment of the calling process.
pub type Time = std::time::Duration;

/// The maps of the tables. The model (`tests/lease-model`) compares whole states, which needs a deterministic
/// order.
#[cfg(not(feature = "comparable"))]
type Map<K, V> = std::collections::HashMap<K, V>;
#[cfg(feature = "comparable")]
type Map<K, V> = std::collections::BTreeMap<K, V>;
