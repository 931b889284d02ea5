//! Gives each finding of the health assessment an identity that outlasts changes of its wording and numbers.

use quorumfs_api::health::Problem;
use quorumfs_node_cluster::replication::rpc::without_errno;

pub(crate) fn about(topic: &str, text: impl AsRef<str>) -> Problem {
    Problem {
        topic: topic.to_string(),
        text: without_errno(text.as_ref()),
        is_severe: false,
        sources: Vec::new(),
    }
}

pub(crate) fn of_node(slot: u16, topic: &str, text: String) -> Problem {
    Problem {
        sources: vec![slot],
        ..about(&format!("node {slot} {topic}"), text)
    }
}

/// Identifies a warning by its words before the details.
pub(super) fn warning(text: &str) -> Problem {
    let start = text.split([':', ',', ';']).next().unwrap_or_default();
    about(&start.replace(char::is_numeric, ""), text)
}

/// Identifies a certificate by its holder, without a mount's version and process. Nodes report certificates only as text.
pub(super) fn certificate(slot: u16, text: &str) -> Problem {
    let ends = [" (", " expires ", " has expired"].map(|word| text.find(word));
    let holder = &text[..ends.into_iter().flatten().min().unwrap_or(text.len())];
    Problem {
        is_severe: text.contains(" has expired") || text.contains(" within a day"),
        sources: vec![slot],
        ..about(holder, text)
    }
}
