//! Gives each finding of the health assessment an identity that outlasts changes of its wording and numbers.

use serde::{Deserialize, Serialize};

use quorumfs_node_cluster::replication::rpc::without_errno;

/// A condition that needs an administrator's attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The identity, which is the same on every node.
    pub topic: String,
    /// The cause and the remedy.
    pub text: String,
    /// Whether the problem has reached its second stage, as when a silent disk fails.
    pub is_severe: bool,
    /// The nodes without whose reports nobody can tell that the problem has ended.
    pub sources: Vec<u16>,
}

impl Problem {
    pub(crate) fn new(topic: &str, text: impl AsRef<str>) -> Problem {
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
            ..Problem::new(&format!("node {slot} {topic}"), text)
        }
    }

    /// Identifies a warning by its words before the details.
    pub(super) fn warning(text: &str) -> Problem {
        let start = text.split([':', ',', ';']).next().unwrap_or_default();
        Problem::new(&start.replace(char::is_numeric, ""), text)
    }

    /// Identifies a certificate by its holder, without a mount's version and process. Nodes report certificates only as text.
    pub(super) fn certificate(slot: u16, text: &str) -> Problem {
        let ends = [" (", " expires ", " has expired"].map(|word| text.find(word));
        let holder = &text[..ends.into_iter().flatten().min().unwrap_or(text.len())];
        Problem {
            is_severe: text.contains(" has expired") || text.contains(" within a day"),
            sources: vec![slot],
            ..Problem::new(holder, text)
        }
    }
}
