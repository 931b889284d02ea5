//! The bounds on which both sides of a connection must agree, each with its reason.

/// Most bytes of one chunk. One FUSE write is at most 1 MiB, so a large write makes one chunk.
pub const CHUNK_BYTES_MAX: u32 = 1 << 20;

/// Size of the blocks of a chunk that carry a CRC-32C of their own: a page, the least FUSE reads.
pub const BLOCK_BYTES: u32 = 4096;

/// Most bytes of a chunk that is sent inside its command. They pass through the Raft log, which writes them once more; above
/// this bound sending the chunk separately costs less than the second copy.
pub const INLINE_BYTES_MAX: u32 = 32 << 10;

/// Most bytes of all chunks inside one command: the content of some thirty small files that are committed together.
pub const COMMAND_INLINE_BYTES_MAX: usize = 128 << 10;

/// Most bytes of a file or directory name (NAME_MAX of Linux).
pub const NAME_BYTES_MAX: usize = 255;

/// Most bytes of a symbolic link's target (PATH_MAX less its NUL).
pub const SYMLINK_BYTES_MAX: usize = 4095;

/// Most bytes of the name of an extended attribute (XATTR_NAME_MAX).
pub const XATTR_NAME_BYTES_MAX: usize = 255;

/// Most bytes of the value of an extended attribute (XATTR_SIZE_MAX).
pub const XATTR_VALUE_BYTES_MAX: usize = 64 << 10;

/// Most bytes of all names of an inode's extended attributes together (XATTR_LIST_MAX).
pub const XATTR_LIST_BYTES_MAX: usize = 64 << 10;

/// Most operations in one command.
pub const COMMAND_OPERATIONS_MAX: usize = 256;

/// Most inode numbers that one operation reserves.
pub const RESERVED_INODES_MAX: u32 = 1024;

/// Maximum bytes of file data in the write-back queue of a mount. Every node reserves this much for each holder of write leases.
pub const QUEUE_BYTES_MAX: u64 = 8 << 20;

/// Maximum number of entries in the write-back queue of a mount: some tens of milliseconds of work on a fast network.
pub const QUEUE_ENTRIES_MAX: usize = 2048;

/// Maximum number of write leases of one session. They all fit into one log entry and one recall.
pub const WRITE_LEASES_MAX: usize = 16 << 10;

/// For this time after a session has removed a name, its listings get write leases: `rm -r` lists a directory, and then removes what
/// is in it. Other listings get none, because recording a lease costs a log entry. It exceeds the age at which removals are committed.
pub const REMOVING_MS: u64 = 1_500;

/// Most files in one command whose times of access are stated.
pub const COMMAND_ACCESSED_MAX: usize = 1024;

/// Most extents in one command: 1 MiB of random 4 KiB writes makes 256 of them.
pub const COMMAND_EXTENTS_MAX: usize = 4096;

/// Most new chunks in one command.
pub const COMMAND_CHUNKS_MAX: usize = 256;

/// Most bytes of one encoded command. The largest that clients make (inline content, the most extents, names and an
/// extended attribute) has less than half of it. Together with as many bytes of earlier entries, as a message to a follower
/// may have, it stays below [`MESSAGE_BYTES_MAX`].
pub const COMMAND_BYTES_MAX: usize = (CHUNK_BYTES_MAX as usize) + (64 << 10);

/// Most bytes of the description of a session; a longer one is cut.
pub const SESSION_DESCRIPTION_BYTES_MAX: usize = 1024;

/// Lanes of one session: the number of mutations of one client that can be in progress at once.
pub const LANES_MAX: u16 = 64;

/// Most locks that can be taken on one file, and most that can wait. A release may split a lock in two, up to twice as many.
pub const FILE_LOCKS_MAX: usize = 1024;

/// Most bytes that the owner of a lock on a path may say of itself.
pub const LOCK_OWNER_BYTES_MAX: usize = 4 << 10;

/// Most hard links of one inode (as ext4).
pub const LINKS_MAX: u32 = 65_000;

/// Largest size of a file, and so the largest end of an extent (MAX_LFS_FILESIZE of 64-bit Linux).
pub const FILE_BYTES_MAX: u64 = i64::MAX as u64;

/// Most bytes of the entries in one answer to a directory listing.
pub const DIRECTORY_REPLY_BYTES_MAX: u32 = 1 << 20;

/// Most extents in one answer.
pub const EXTENTS_REPLY_MAX: u32 = 8192;

/// Largest gRPC message that either side accepts: a chunk or command with room for its envelope.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// Most unlinked inodes in one [`crate::call::SessionState`].
pub const HELD_ASKED_MAX: usize = 1000;

/// Time without a message from a client after which its session's pins lapse.
pub const SESSION_TIMEOUT_MS: u64 = 60_000;

/// Length of a session's leases, counted from when it sent the request whose answer extended them. A change waits at most
/// this long for a session that does not answer, or twice this long if the session still makes calls. The kernel keeps
/// names and attributes no longer.
pub const LEASE_MS: u32 = 2_000;

/// Interval of a client's keep-alives.
pub const KEEP_ALIVE_INTERVAL_MS: u64 = 5_000;
