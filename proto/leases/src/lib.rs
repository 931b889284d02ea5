//! Leases on inodes: what a session may answer from its own memory, and how long.
//!
//! A lease covers the attributes, extended attributes and extents of an inode, and the names in it if it is a directory.
//! Any number of sessions may hold a lease on one inode. It is granted with the answer to a call that needed the inode
//! anyway, and it is taken back when another session changes the inode:
//!
//! 1. The leader applies the change. Before the new state can be seen, [`table::LeaseTable::changed`] finds the other
//!    sessions with a lease on the changed inodes and makes a [`quorumfs_proto::lease::Recall`] for each.
//! 2. Each of them forgets what is outdated, makes its kernel forget it, and answers the recall.
//! 3. The change is acknowledged, and other answers that show it are sent, when all have answered or their leases have
//!    lapsed ([`table::LeaseTable::must_wait`]).
//!
//! So no call that begins after another one has shown the new state is answered with the old one (P5), and the exact
//! inodes of a change are known, because the change was applied before anybody is asked.
//!
//! All these *read leases* of a session expire together, at a deadline that each answer of the leader moves on ([`holder`]). A new
//! leader does not know which ones earlier leaders granted: it withholds answers until every session has reported, or until they
//! have expired.
//!
//! For the same reason, a leader need not ask a quorum before it answers a session that held its lease when it sent the query: no later
//! leader had shown anything to anybody by then. Such an answer does not extend the lease.
//!
//! A session that changes a directory or a file may get a *write lease* on it, which lets it defer further changes for a moment
//! ([`table::LeaseTable::grant_write`]). A write lease is recorded in the log, and lasts until it is returned or its holder is evicted.
//!
//! An answer may overtake, or be overtaken by, the recall of what it shows. Both carry log indices, and whoever keeps
//! something compares them ([`changes`]).
//!
//! Everything here is a pure function of the state, the message and the time; callers hold the locks and send the
//! messages. This crate does not know sockets, clocks or the state machine.

pub mod changes;
pub mod holder;
pub mod shown;
pub mod table;
pub mod wanted;

/// Time since a fixed moment of the calling process.
pub type Time = std::time::Duration;

/// The maps of the tables. The model (`tests/lease-model`) compares whole states, for which their order must be certain.
#[cfg(not(feature = "comparable"))]
type Map<K, V> = std::collections::HashMap<K, V>;
#[cfg(feature = "comparable")]
type Map<K, V> = std::collections::BTreeMap<K, V>;
