//! Formats the disks of the members, and the failures that the cluster survives, for `quorumfs status`.

use serde::{Deserialize, Serialize};

/// One disk in a member's report.
#[derive(Deserialize)]
pub struct Disk {
    pub path: String,
    home: bool,
    state: String,
    capacity_bytes: u64,
    available_bytes: u64,
    stored_bytes: u64,
}

impl Disk {
    /// Returns the disk's kind, or its state if that is unusual.
    pub fn label(&self) -> &str {
        match self.state.as_str() {
            "active" if self.home => "home disk",
            "active" => "disk",
            state => state,
        }
    }

    /// Returns the stored and the free bytes, if the disk is in use.
    pub fn bytes(&self) -> [Option<u64>; 2] {
        [self.stored_bytes, self.available_bytes].map(|bytes| (self.capacity_bytes > 0).then_some(bytes))
    }
}

/// The failures that the cluster survives.
#[derive(Deserialize, Serialize)]
pub struct Survival {
    disks: usize,
    added_disks: Option<usize>,
    nodes: usize,
    zone: Option<bool>,
    critical_zones: Vec<String>,
}

impl Survival {
    /// Returns the line of the status.
    pub fn line(&self) -> String {
        let any = |count: usize, noun: &str| match count {
            0 => None,
            1 => Some(format!("any {noun}")),
            _ => Some(format!("any {count} {noun}s")),
        };
        let added_disks = self.added_disks.filter(|count| *count > self.disks);
        let losses = [
            any(self.disks, "disk"),
            any(added_disks.unwrap_or(0), "added disk"),
            any(self.nodes, "node"),
            any(usize::from(self.zone == Some(true)), "zone"),
        ];
        let losses = Vec::from_iter(losses.into_iter().flatten());
        let mut line = if losses.is_empty() {
            "survives now: the next failure of a disk or node may stop the cluster".to_string()
        } else {
            format!("survives now: the loss of {}", losses.join(" or "))
        };
        if !self.critical_zones.is_empty() {
            line += &format!("; zones that must not fail: {}", self.critical_zones.join(", "));
        }
        line
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_names_only_the_failures_that_are_survived() {
        let line = |nodes, critical: &[&str]| {
            let survival = Survival {
                disks: nodes,
                added_disks: Some(1),
                nodes,
                zone: Some(critical.is_empty()),
                critical_zones: critical.iter().map(ToString::to_string).collect(),
            };
            survival.line()
        };
        assert_eq!(
            line(2, &[]),
            "survives now: the loss of any 2 disks or any 2 nodes or any zone"
        );
        assert_eq!(
            line(0, &["attic"]),
            "survives now: the loss of any added disk; zones that must not fail: attic"
        );
    }
}
