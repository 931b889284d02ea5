//! Reports the memory use of this process and of its largest components.
//!
//! The components' numbers exclude the binary (about 45 MiB), openraft's histogram tables (25 MiB), data in transit between nodes,
//! and the allocator's per-thread caches.

use quorumfs_api::metrics::MemoryReport;
use quorumfs_consensus::Consensus;
use quorumfs_node_storage::Disks;

/// Collects the numbers from the components and the kernel.
pub fn gather(consensus: &Consensus, content: &Disks) -> MemoryReport {
    let (resident_bytes, threads) = of_process();
    let memory = consensus.memory();
    MemoryReport {
        resident_bytes,
        threads,
        log_bytes: memory.log_bytes,
        metadata_overlay_bytes: memory.overlay_bytes,
        metadata_cache_bytes: memory.cache_bytes,
        content_index_bytes: content.index_bytes(),
    }
}

/// Returns the resident bytes and the thread count of this process, or zeros if they are unavailable.
fn of_process() -> (u64, u64) {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    (field(&status, "VmRSS:") << 10, field(&status, "Threads:"))
}

/// Returns the number after `name` in proc_pid_status(5), or 0 if the field is missing.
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
