//! A client of a QuorumFS cluster: a session, exactly-once calls and chunk transfer. It is used by the mount
//! and by the REST interface of the nodes.
//!
//! A write:
//!
//! 1. [`Cluster::new_chunk`] assigns the data a chunk ID of this session. From then on the low-water mark of
//!    the session's mutations stays at or below the chunk.
//! 2. [`Cluster::put_chunk`] sends the chunk to the leader or a relay, and waits until the leader knows
//!    that f + 1 members hold it (P2).
//! 3. [`ClusterExt::mutate`] takes a lane, identifies the command by (session, lane, sequence) and sends it
//!    over the stream of calls to the current leader. It retries with the same ID until there is a result
//!    (P4, P6). A new leader that does not know whether the chunks are durable first has the client put them
//!    again. If the caller stops waiting, the mutation is voided in the background: a no-op is sent under the
//!    same ID. No other mutation is sent until one of the two is applied, so the abandoned mutation cannot
//!    take effect after a later change.
//!
//! A read: [`ClusterExt::query`] queries the leader for extents. [`Cluster::get_chunk`] reads the bytes from
//! the holder with the lowest expected latency, or from the next one if that fails, and verifies them (P3).
//!
//! The main modules, from the top down:
//!
//! - `client`: implements the `Cluster` trait of `interface` for a real cluster, with timeouts.
//! - `time_limit`: exempts work from the timeouts. `reserve`: gives the answers to recalls a lane and a query
//!   of their own. `authors`: tells the cluster who has made a change.
//! - `keep_alive`: keep-alives, replacement of a lost session, release of unlinked inodes. `reclaim` recovers
//!   the locks.
//! - `mutation`: runs one mutation exactly once.
//! - `session`, `lanes`, `chunk`: the state of one session.
//! - `calls`, `chunk_writer`, `chunk_reader`: the three streams. `sources` ranks the nodes to read from.
//!   `chunk_file` reads from the files of a node on this machine. `relays` sends chunks to their holders.
//! - `leader_link`: a stream that follows the leader and resends unanswered requests, over the multiplexer of
//!   `quorumfs_wire::calls`.
//! - `cluster`: the leader and the addresses of all nodes. `discovery` evaluates the responses of the nodes,
//!   `node_addresses` keeps their addresses.
//! - `renewal`: renews the leases. `lease`: how long this client may serve from its caches. `clock`: an
//!   estimate of the leader's clock.
//! - `grant`, `tickets`: the rights of a mount token, and the proofs with which it reads chunks.
//! - `connector`: connections and backoff.
//!
//! This crate does not know FUSE, file buffers and caches, or the implementation of a node.

mod authors;
mod balance;
mod calls;
mod checksums;
mod chunk;
mod chunk_file;
mod chunk_reader;
mod chunk_writer;
mod client;
mod clock;
mod cluster;
mod connector;
mod discovery;
mod disk_cache;
pub mod enrollment;
mod grant;
mod interface;
mod keep_alive;
mod lanes;
mod leader_link;
mod lease;
mod machine;
mod mutation;
mod node_addresses;
mod options;
mod own_node;
mod questions;
mod reclaim;
mod relays;
mod remembered;
mod renewal;
mod reserve;
mod retired;
mod runs;
mod session;
mod sources;
mod tickets;
mod time_limit;
mod token_file;
mod trust;

pub use authors::{Author, Authors, as_author, current_claims, with_authors};
pub use chunk::FreshChunk;
pub use client::Client;
pub use disk_cache::DiskCache;
pub use interface::{
    ChunkPart, Cluster, ClusterExt, Covered, LeaseHolder, LockClaim, LockHandler, LockHolder, Report,
    SendHandler, UnlinkedHandler, WriteBackHolder, take_reply,
};
pub use options::{ClientOptions, ConnectError};
pub use own_node::OwnNode;
pub use quorumfs_flow::Activity;
pub use quorumfs_wire::mount_token::MountToken;
pub use reserve::with_reserve;
pub use time_limit::{has_time_limit, with_notice, without_time_limit};
pub use token_file::TokenFile;
