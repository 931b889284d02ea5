//! The memory of this process, and its large parts as they count themselves.
//!
//! What the parts do not name is the program itself (some 45 MiB), the tables of openraft's histograms (25 MiB), what is on its way
//! between nodes, and what the allocator keeps for each thread.

use quorumfs_consensus::{Consensus, ConsensusMemory};
use quorumfs_content::ContentStore;
use serde::Serialize;
use utoipa::ToSchema;

/// The memory of a node, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct MemoryReport {
    /// Memory of the process that is in use, the program included.
    pub resident_bytes: u64,
    /// Threads of the process; the allocator keeps some memory for each.
    pub threads: u64,
    /// The newest entries of the log, and the index of all.
    pub log_bytes: u64,
    /// Metadata that were applied and are not in the database yet.
    pub metadata_overlay_bytes: u64,
    /// Pages of the metadata database.
    pub metadata_cache_bytes: u64,
    /// The index of the content store.
    pub content_index_bytes: u64,
}

impl MemoryReport {
    /// Asks the parts and the kernel.
    pub fn gather(consensus: &Consensus, content: &ContentStore) -> MemoryReport {
        let (resident_bytes, threads) = of_process();
        let ConsensusMemory {
            log_bytes,
            overlay_bytes,
            cache_bytes,
        } = consensus.memory();
        MemoryReport {
            resident_bytes,
            threads,
            log_bytes,
            metadata_overlay_bytes: overlay_bytes,
            metadata_cache_bytes: cache_bytes,
            content_index_bytes: content.index_bytes(),
        }
    }
}

/// Returns the resident bytes of this process and its number of threads, 0 if the kernel does not tell.
fn of_process() -> (u64, u64) {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    (field(&status, "VmRSS:") << 10, field(&status, "Threads:"))
}

/// Returns the number after `name` in proc_pid_status(5).
fn field(status: &str, name: &str) -> u64 {
    let value = status.lines().find_map(|line| line.strip_prefix(name));
    let number = value.and_then(|value| value.split_whitespace().next());
    number.and_then(|number| number.parse().ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_tells_the_memory_and_the_threads() {
        let held = vec![1_u8; 32 << 20];
        let (resident_bytes, threads) = of_process();
        assert!(resident_bytes > held.len() as u64, "{resident_bytes} bytes");
        assert!(threads >= 1);
        assert_eq!(field("VmRSS:\t  12 kB\n", "Threads:"), 0);
    }
}
