//! Sanity checks for the latency percentiles that nodes and mounts report.

use serde_json::Value;

/// Asserts that the percentiles are in ascending order and plausible.
#[track_caller]
pub fn assert_in_order(latency: &Value, what: &str) {
    let figures = ["p50_us", "p90_us", "p99_us", "max_us"].map(|q| latency[q].as_u64().expect("a number"));
    assert!(figures.is_sorted(), "{what}: {latency}");
    assert!(
        figures[3] < 60_000_000,
        "{what}: nothing takes a minute: {latency}"
    );
}
