//! The QuorumFS node daemon: a Raft member with a metadata database and a chunk store.
//!
//! # The path of a write
//!
//! An application writes 3 MiB and calls `fsync`. P1 to P9 refer to the guarantees in `node/docs/guarantees.md`.
//!
//! 1. The mount splits the data into chunks and sends them to the leader on its `PutChunks` stream. [`api::grpc::filesystem`] decodes
//!    each chunk and calls [`WritePath::put_chunk`].
//! 2. The leader replicates the chunk to the nodes that should hold it, either directly or along a chain ([`PeerChunks::push`],
//!    served by [`api::grpc::peer`]). Each holder appends the chunk to its store ([`quorumfs_content::ContentStore::put`]) and
//!    responds after a flush, which concurrent chunks share. The leader acknowledges the chunk once a majority has it on disk (P2).
//! 3. The mount sends one command that references the chunks. [`LeaderCalls::mutate`] recalls conflicting write leases.
//!    [`WritePath::mutate`] checks that a quorum has confirmed each chunk in this term, adds a timestamp, and proposes the command to
//!    [`quorumfs_consensus::Consensus`].
//! 4. Raft appends the command to the write-ahead log of every node, batching many entries into one flush. Once a majority has
//!    flushed the entry, it is committed and survives the loss of any minority (P1).
//! 5. Each node's state machine passes the entry to [`quorumfs_metadata`]'s `apply`. That function first checks the session's lane,
//!    so that a retry gets the original result (P4), and then updates inodes and extents atomically in an in-memory overlay. The
//!    leader returns the new attributes of the changed inodes to the mount, and `fsync` returns.
//! 6. Later, background tasks flush the overlay to redb in one durable transaction, purge the log up to that point, and fetch any
//!    referenced chunks that a node lacks.
//!
//! Small writes skip steps 1 and 2. Their data travels inside the command, and each node stores it when it applies the command.
//!
//! # The path of a read
//!
//! 1. The mount queries the leader for the file's attributes and extents. Unless the mount holds a recent lease from this leader,
//!    [`ReadPath::barrier`] confirms that the node still leads and has applied every acknowledged change. [`ReadPath::query`] then
//!    reads one consistent [`quorumfs_metadata::View`].
//! 2. The mount requests a range of a chunk from any node. [`ReadPath::chunk`] reads whole blocks and checks their CRCs. If the local
//!    replica is missing or corrupt, the node fetches the data from a peer for the caller and repairs its own replica (P3, P7).
//!
//! # Layers
//!
//! [`server`] builds and connects the node's components, and [`api`] exposes them to mounts, peers and administrators. `server`
//! imports `api`, never the reverse. The components, and all decisions about data and metadata, belong in [`quorumfs_node_core`].
//!
//! [`WritePath::put_chunk`]: quorumfs_node_core::leader::write::WritePath::put_chunk
//! [`PeerChunks::push`]: quorumfs_node_core::replication::PeerChunks::push
//! [`LeaderCalls::mutate`]: quorumfs_node_core::leader::calls::LeaderCalls::mutate
//! [`WritePath::mutate`]: quorumfs_node_core::leader::write::WritePath::mutate
//! [`ReadPath::barrier`]: quorumfs_node_core::leader::read::ReadPath::barrier
//! [`ReadPath::query`]: quorumfs_node_core::leader::read::ReadPath::query
//! [`ReadPath::chunk`]: quorumfs_node_core::leader::read::ReadPath::chunk

pub mod api;
pub mod server;
