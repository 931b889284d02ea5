//! The limits that clients and nodes must agree on, with the reason for each.

/// Maximum size of one chunk. One FUSE write is at most 1 MiB, so a large write makes one chunk.
pub const CHUNK_BYTES_MAX: u32 = 1 << 20;

/// The size of the blocks that have their own CRC-32C. It equals a page, the smallest unit that FUSE reads.
pub const BLOCK_BYTES: u32 = 4096;

/// Maximum size of a chunk that is sent inside its command. Inline data is written twice, because it passes
/// through the Raft log. For larger chunks, a separate transfer is cheaper.
pub const INLINE_BYTES_MAX: u32 = 32 << 10;

/// Maximum inline data in one command: enough to commit about thirty small files together.
pub const COMMAND_INLINE_BYTES_MAX: usize = 128 << 10;

/// Maximum size of a file or directory name (NAME_MAX of Linux).
pub const NAME_BYTES_MAX: usize = 255;

/// Maximum size of a symbolic link's target (PATH_MAX less its NUL).
pub const SYMLINK_BYTES_MAX: usize = 4095;

/// Maximum size of the name of an extended attribute (XATTR_NAME_MAX).
pub const XATTR_NAME_BYTES_MAX: usize = 255;

/// Maximum size of the value of an extended attribute (XATTR_SIZE_MAX).
pub const XATTR_VALUE_BYTES_MAX: usize = 64 << 10;

/// Maximum size of all names of an inode's extended attributes together (XATTR_LIST_MAX).
pub const XATTR_LIST_BYTES_MAX: usize = 64 << 10;

/// Maximum number of operations in one command.
pub const COMMAND_OPERATIONS_MAX: usize = 256;

/// Maximum number of inode numbers that one operation reserves.
pub const RESERVED_INODES_MAX: u32 = 1024;

/// Maximum bytes of file data in the write-back queue of a mount. Every node reserves this much for each
/// holder of write leases.
pub const QUEUE_BYTES_MAX: u64 = 8 << 20;

/// The uncommitted data for which the leader allows when it tells a mount that space is ample: the default
/// size of its write buffers.
pub const BUFFERED_BYTES_MAX: u64 = 64 << 20;

/// Maximum number of entries in the write-back queue of a mount: some tens of milliseconds of work on a fast
/// network.
pub const QUEUE_ENTRIES_MAX: usize = 2048;

/// Maximum number of write leases of one session. They all fit into one log entry and one recall.
pub const WRITE_LEASES_MAX: usize = 16 << 10;

/// Maximum number of atime updates in one command.
pub const COMMAND_ACCESSED_MAX: usize = 1024;

/// Maximum number of extents in one command: 1 MiB of random 4 KiB writes makes 256 of them.
pub const COMMAND_EXTENTS_MAX: usize = 4096;

/// Maximum number of new chunks in one command.
pub const COMMAND_CHUNKS_MAX: usize = 256;

/// Maximum size of an encoded command. The largest command that clients build (inline data, all extents,
/// names and an extended attribute) is less than half of this. A replication message may add as many bytes of
/// earlier entries, and still stays below [`MESSAGE_BYTES_MAX`].
pub const COMMAND_BYTES_MAX: usize = (CHUNK_BYTES_MAX as usize) + (64 << 10);

/// Maximum length of a session's description, and of each other text about its client. Longer ones are
/// truncated.
pub const SESSION_TEXT_BYTES_MAX: usize = 1024;

/// The number of lanes per session, which limits a client's concurrent mutations.
pub const LANES_MAX: u16 = 64;
/// Maximum number of sessions that one session resumes. A mount adds one with each interrupted attempt.
pub const PREDECESSORS_MAX: usize = 64;

/// Maximum number of held locks on one file, and also of waiting locks. Releases that split locks may double
/// the number held.
pub const FILE_LOCKS_MAX: usize = 1024;
/// Maximum number of files whose locks a mount reclaims after its session has expired.
pub const RECLAIMED_FILES_MAX: usize = 4096;
/// Maximum number of shared locks that one operation reclaims.
pub const RECLAIMED_LOCKS_MAX: usize = 4 * RECLAIMED_FILES_MAX;

/// Maximum size of the owner description of a path lock.
pub const LOCK_OWNER_BYTES_MAX: usize = 4 << 10;

/// Maximum number of hard links of one inode (as ext4).
pub const LINKS_MAX: u32 = 65_000;

/// Largest size of a file, and so the largest end of an extent (MAX_LFS_FILESIZE of 64-bit Linux).
pub const FILE_BYTES_MAX: u64 = i64::MAX as u64;

/// Maximum size of the entries in one reply to a directory listing.
pub const DIRECTORY_REPLY_BYTES_MAX: u32 = 1 << 20;

/// Maximum number of extents in one reply.
pub const EXTENTS_REPLY_MAX: u32 = 8192;

/// Largest gRPC message that either side accepts: a chunk or command plus its envelope.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// Maximum number of unlinked inodes in one [`crate::call::SessionState`].
pub const HELD_ASKED_MAX: usize = 1000;

/// The period of silence after which a session ends and its unlinked files are released.
pub const SESSION_TIMEOUT_MS: u64 = 60_000;

/// The duration of a session's read leases, measured from when it sent the request that renewed them. A
/// change waits at most this long for an unresponsive session, or twice as long if that session still sends
/// requests. The kernel caches names and attributes for at most this long.
pub const LEASE_MS: u32 = 2_000;

/// Interval of a client's keep-alives.
pub const KEEP_ALIVE_INTERVAL_MS: u64 = 5_000;

/// Maximum number of public S3 buckets. They are kept in memory, and each status report lists them.
pub const PUBLIC_BUCKETS_MAX: usize = 256;
