//! Reading, scrubbing and deleting cost a hard disk little more than is necessary. The disk is the
//! benchmark's model, which counts its own time, so the speed of the machine hardly enters the figures.

use quorumfs_tests::environment::workspace_directory;
use quorumfs_tests::{Sandbox, shell};
use serde_json::Value;

use crate::manual::examples::programs;

#[test]
fn large_files_spare_the_disk() {
    // Nodes that compete for the CPU store the chunks in a less regular order, which costs the reader seeks.
    let sandbox = Sandbox::alone("hard-disk");
    // The long election timeout keeps the leader on a busy machine.
    let output = shell(&format!(
        "TMPDIR='{}' QUORUMFS_ELECTION_MS=3000 python3 -B '{}' hard-disk --programs '{}' \
         --mib 96 --deleted-mib 320",
        sandbox.folder().display(),
        workspace_directory().join("tests/bench/beside_ext4.py").display(),
        programs().display(),
    ));
    eprintln!("{output}");
    let rows: Value = serde_json::from_str(&output).unwrap();
    let ours = |row: &str| rows["quorumfs"][row].as_f64().unwrap();
    let multiple = |row: &str| ours(row) / rows["ext4"][row].as_f64().unwrap();

    assert!(multiple("read_s_per_gb") <= 1.5, "the reader's disk time");
    assert!(ours("delete_share") <= 0.25, "the deletion's disk time");
    for row in ["read_bytes", "read_bytes_large_readahead", "scrub_bytes"] {
        assert!(ours(row) >= 0.99, "{row}: the data came from a cache");
        assert!(ours(row) <= 1.1, "{row}");
    }
}
