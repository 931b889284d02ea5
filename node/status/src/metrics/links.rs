//! The links over which this node and its mounts transfer chunks, and which of them are slow.

use bytesize::ByteSize;
use quorumfs_api::metrics::{LinkRow, MountRow};
use quorumfs_api::statistics::LinkStatistics;

use quorumfs_node_cluster::replication::PeerChunks;

/// The status reports a link as slow below this throughput, which is a quarter of Fast Ethernet.
const SLOW_BYTES_PER_S: u64 = 3 << 20;
/// Maximum number of slow mount links in the status.
const SLOW_MOUNTS_MAX: usize = 5;

/// Returns a row for each node that this one has contacted.
pub fn rows(peers: &PeerChunks) -> Vec<LinkRow> {
    let links = peers.links().into_iter();
    links
        .map(|(node, pushes)| LinkRow {
            to_slot: node.slot,
            pushes,
        })
        .collect()
}

/// Returns a sentence for each slow link of the node in `slot`, or a single sentence if all its measured
/// links are slow. Adds up to `SLOW_MOUNTS_MAX` sentences for the slow links of its `mounts`.
pub fn slow_links(slot: u16, links: &[LinkRow], mounts: &[MountRow]) -> Vec<String> {
    let mut slow = Vec::from_iter(
        links
            .iter()
            .filter_map(|link| Some((link.to_slot, if_slow(link.pushes)?))),
    );
    slow.sort();
    let measured = links
        .iter()
        .filter(|link| link.pushes.bytes_per_s.is_some())
        .count();
    let of_node = match &slow[..] {
        // If every link is slow, the cause is most likely at this node.
        [(_, speed), _, ..] if slow.len() == measured => {
            vec![format!("every link from node {slot} is slow: {speed}")]
        }
        _ => Vec::from_iter(slow.iter().map(|(to, speed)| {
            format!("the link from node {slot} to node {to}, or the disk of node {to}, is slow: {speed}")
        })),
    };
    let of_mounts = mounts.iter().flat_map(|mount| {
        [
            ("writes", mount.statistics.uploads),
            ("reads", mount.statistics.downloads),
        ]
        .into_iter()
        .filter_map(|(verb, link)| {
            Some(format!(
                "the {} {verb} slowly: {}",
                mount.description,
                if_slow(link?)?
            ))
        })
    });
    of_node
        .into_iter()
        .chain(of_mounts.take(SLOW_MOUNTS_MAX))
        .collect()
}

fn if_slow(link: LinkStatistics) -> Option<String> {
    let bytes_per_s = link.bytes_per_s.filter(|rate| *rate < SLOW_BYTES_PER_S)?;
    let delay_s = link.queueing_delay_us as f64 / 1e6;
    Some(format!(
        "{}/s, and chunks wait {delay_s:.1} s in the queue",
        ByteSize(bytes_per_s)
    ))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_node_whose_links_are_all_slow_is_named_once() {
        let sentences = |rates: [u64; 3]| {
            let link = |(to_slot, rate)| LinkRow {
                to_slot,
                pushes: LinkStatistics {
                    transferred_bytes: 0,
                    bytes_per_s: Some(rate),
                    queueing_delay_us: 0,
                },
            };
            slow_links(1, &Vec::from_iter((2..).zip(rates).map(link)), &[])
        };
        assert_matches!(&sentences([1; 3])[..], [one] if one.starts_with("every link from node 1"));
        assert_eq!(sentences([1, 1, SLOW_BYTES_PER_S]).len(), 2);
    }
}
