//! The QuorumFS node daemon: a Raft member with a metadata database and a chunk store.
//!
//! # The path of a write
//!
//! An application writes 3 MiB and calls `fsync`. P1 to P9 refer to the guarantees in
//! `node/docs/semantics.md`.
//!
//! 1. The mount splits the data into chunks and sends them to the leader on its `PutChunks` stream.
//!    [`grpc::filesystem`] decodes each chunk and calls [`WritePath::put_chunk`].
//! 2. The leader replicates the chunk to the nodes that should hold it, either directly or along a chain
//!    ([`PeerChunks::push`], served by [`grpc::peer`]). Each holder appends the chunk to its store
//!    ([`quorumfs_content::ContentStore::put`]) and responds after a flush, which concurrent chunks share.
//!    The leader acknowledges the chunk once f + 1 members have it on disk (P2).
//! 3. The mount sends one command that references the chunks. [`LeaderCalls::mutate`] recalls conflicting
//!    write leases. [`WritePath::mutate`] checks that a quorum has confirmed each chunk in this term, adds a
//!    timestamp, and proposes the command to [`quorumfs_consensus::Consensus`].
//! 4. Raft appends the command to the write-ahead log of every node, batching many entries into one flush.
//!    Once a majority has flushed the entry, it is committed and survives the loss of any minority (P1).
//! 5. Each node's state machine passes the entry to [`quorumfs_metadata`]'s `apply`. That function first
//!    checks the session's lane, so that a retry gets the original result (P4), and then updates inodes and
//!    extents atomically in an in-memory overlay. The leader returns the new attributes of the changed inodes
//!    to the mount, and `fsync` returns.
//! 6. Later, background tasks flush the overlay to redb in one durable transaction, purge the log up to that
//!    point, and fetch any referenced chunks that a node lacks.
//!
//! Small writes skip steps 1 and 2. Their data travels inside the command, and each node stores it when it
//! applies the command.
//!
//! # The path of a read
//!
//! 1. The mount queries the leader for the file's attributes and extents. Unless the mount holds a recent
//!    lease from this leader, [`ReadPath::barrier`] confirms that the node still leads and has applied every
//!    acknowledged change. [`ReadPath::query`] then reads one consistent [`quorumfs_metadata::View`].
//! 2. The mount requests a range of a chunk from any node. [`ReadPath::chunk`] reads whole blocks and checks
//!    their CRCs. If the local replica is missing or corrupt, the node fetches the data from a peer for the
//!    caller and repairs its own replica (P3, P7).
//!
//! # Background tasks
//!
//! These are the names in `/status` and the metrics. Tasks marked † may finish normally.
//!
//! - `abandoned-uploads`: hourly on the leader, removes S3 multipart uploads that have received no part for
//!   seven days.
//! - `applied-effects`: passes the effects of applied commands to recovery and the sweep.
//! - `audit-schedule`, `audit-comparing`: start audits and compare the digests.
//! - `certificates`: reloads changed TLS files; also runs in mounts. `http-certificate` reloads the second
//!   certificate.
//! - `client-streams`: has the open streams check their mount tokens, and send changes of the cluster.
//! - `clock`†: queries NTP servers.
//! - `consensus-barrier`: confirms leadership for reads.
//! - `consensus-maintenance`: bounds the length of the log, and reacts to a full or slow disk.
//! - `consensus-recovery`†: waits for the state to be recovered at startup.
//! - `consensus-stop`†: detects that openraft has stopped.
//! - `feature-level`: raises the feature level.
//! - `first-election`†: starts one early election if a test has set long election timeouts.
//! - `health-clocks`†: makes the first clock comparison with the peers.
//! - `health-probes`, `health-bulk`, `survey`: probe the peers with small and with large messages, and
//!   collect their status.
//! - `history`†: records rates and events.
//! - `identities`, `own-certificate`: with TLS, follow rotations of the CA, revoke keys, and renew the node's
//!   certificate.
//! - `journal-trimming`: expires, thins, caps and purges the journal of changes.
//! - `leadership`: estimates the round trip to a majority, and transfers leadership to a better node.
//! - `members`: detects a foreign cluster, changed addresses, and this node's removal.
//! - `membership-promotions`: chooses the voters, and removes members.
//! - `metadata-check`, `metadata-shrinking`: verify all metadata blocks, and free those of deleted rows.
//! - `metrics-samples`, `metrics-summary`: compute current rates, and log a periodic summary.
//! - `notifications`, `cluster-notifications`: send changes of health to the node's and the cluster's
//!   webhook.
//! - `own-session`†: opens the session of the HTTP gateway.
//! - `disks`, `recovery-disks`: watch the node's further disks, and start recovery when one leaves or enters
//!   service.
//! - `disks-mover`: drains disks, relieves the home store and removes duplicate chunks.
//! - `placement`, `recovery-placement`: update chunk placement and recovery when the members or the layout
//!   table change.
//! - `rebalancer-absences`, `rebalancer`: count the silence of members and, on the leader, move groups.
//! - `recovery-passes`, `recovery-fetches`: find and fetch missing chunks.
//! - `recovery-log`: on a full disk, releases inline data from the log once enough other members store it.
//! - `recovery-surplus`: deletes excess replicas.
//! - `repair-record`, `repair-salvage`, `repair-names`: store the known damage, search quarantined files for
//!   lost chunks, and find the files of those chunks.
//! - `rewriting`: compacts partly dead chunks and fragmented files.
//! - `scrub`, `repair-settling`: verify replicas and complete repairs.
//! - `session-credential`: saves the credential needed to close the gateway's session after a crash.
//! - `sessions-expiry`: ends silent sessions, and those whose mount token was revoked or has expired.
//! - `sessions-answers`, `sessions-reclaiming`: record which unlinked inodes are still in use, and free the
//!   others.
//! - `sessions-presuming`: replies for confined sessions that are late in reporting their unlinked inodes.
//! - `snapshots-schedule`: records the observed time, and creates, locks and expires snapshots.
//! - `snapshots-freeing`: prunes the history, and deletes snapshots when space is short or they exceed their
//!   cap.
//! - `snapshots-counting`: computes the space used by snapshots.
//! - `snapshots-omissions`, `snapshots-purges`: apply exclusions and purges to whole trees, and free purged
//!   data.
//! - `space`: polls the peers for free space.
//! - `sweep-hurried`: frees the chunks of failed writes early while space is short.
//! - `sweep-passes`, `sweep-discards`, `sweep-rewriting`: find dead chunks, discard them, and compact sparse
//!   segments.
//! - `took-part`†: records in the data directory that the node has a log.
//! - `write-leases`: recalls idle write leases, evicts silent holders, and trims the lease records.
//!
//! # Layers
//!
//! [`server`] builds and connects the node's components. [`grpc`] exposes them to mounts and peers, and
//! [`quorumfs_node_http`] to administrators; both reach them through [`quorumfs_node_shared`]. The
//! components, and all decisions about data and metadata, belong in
//! [`quorumfs_node_cluster`] and [`quorumfs_node_leader`].
//!
//! [`WritePath::put_chunk`]: quorumfs_node_leader::write::WritePath::put_chunk
//! [`PeerChunks::push`]: quorumfs_node_cluster::replication::PeerChunks::push
//! [`LeaderCalls::mutate`]: quorumfs_node_leader::calls::LeaderCalls::mutate
//! [`WritePath::mutate`]: quorumfs_node_leader::write::WritePath::mutate
//! [`ReadPath::barrier`]: quorumfs_node_leader::read::ReadPath::barrier
//! [`ReadPath::query`]: quorumfs_node_leader::read::ReadPath::query
//! [`ReadPath::chunk`]: quorumfs_node_leader::read::ReadPath::chunk

pub mod grpc;
pub mod server;
