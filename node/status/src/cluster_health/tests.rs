//! The states, reasons and notices that follow from given facts.

use std::sync::Arc;

use quorumfs_planner::quorum::ContentQuorum;
use quorumfs_planner::spread::Spread;

use super::*;

fn node(slot: u16) -> quorumfs_proto::NodeId {
    quorumfs_proto::NodeId {
        slot,
        incarnation: slot.into(),
    }
}

/// Creates one voter per letter: `p` participates, `a` responds but does not participate, and `s` is silent.
fn facts(letters: &str) -> Facts {
    let member = |(slot, letter)| NodeView {
        id: node(slot),
        slot,
        http_address: String::new(),
        voter: true,
        leader: slot == 1,
        replaced: false,
        report: (letter != 's').then(|| NodeSummary {
            has_space: true,
            has_content_space: true,
            usable_bytes: 1000,
            not_participating: (letter == 'a').then(|| "damaged".to_string()),
            ..NodeSummary::default()
        }),
        problem: (letter == 's').then(|| "refused".to_string()),
    };
    let members: Vec<NodeView> = (1..).zip(letters.chars()).map(member).collect();
    let ids = || members.iter().map(|member| member.id);
    Facts {
        hardware: Some(Hardware {
            quorum: ContentQuorum {
                voter_sets: vec![ids().collect()],
                members: ids().collect(),
                table: None,
            },
            spread: Arc::new(Spread::hashed(ids().map(|id| id.slot), 3)),
            space: Default::default(),
            supports_table: true,
        }),
        voters: [members.iter().map(|member| member.id).collect()]
            .into_iter()
            .collect(),
        members,
        ..Facts::default()
    }
}

#[test]
fn only_nodes_that_take_part_may_fail() {
    for (letters, state, sentence) in [
        (
            "ppp",
            ClusterState::Healthy,
            "Healthy: 3 of 3 nodes are reachable; the cluster can lose 1 node.",
        ),
        (
            "psp",
            ClusterState::Degraded,
            "Degraded: 2 of 3 nodes are reachable; the cluster cannot lose a node.",
        ),
        (
            "pap",
            ClusterState::Degraded,
            "Degraded: 3 of 3 nodes are reachable; the cluster cannot lose a node.",
        ),
        (
            "ppppp",
            ClusterState::Healthy,
            "Healthy: 5 of 5 nodes are reachable; the cluster can lose 2 nodes.",
        ),
    ] {
        let health = assess(facts(letters));
        assert_eq!((health.state, health.sentence.as_str()), (state, sentence));
    }
}

#[test]
fn a_node_that_is_rebuilt_counts_once_and_not_yet() {
    let mut facts = facts("ppsp");
    facts.voters = self::facts("pps").voters;
    facts.hardware = self::facts("pps").hardware;
    facts.members[2].replaced = true;
    (facts.members[3].slot, facts.members[3].voter) = (3, false);
    let health = assess(facts);
    assert_eq!(
        health.sentence,
        "Degraded: 3 of 3 nodes are reachable; the cluster cannot lose a node."
    );
    assert!(
        matches!(&health.reasons[..], [one] if one.contains("rebuilt")),
        "{health:?}"
    );
}

#[test]
fn an_obstacle_stops_whoever_answers() {
    let undecided = || Obstacle::NoLeader("no quorum".to_string());
    for (letters, obstacle, words) in [
        (
            "ppsss",
            undecided(),
            "Unavailable: 2 of 5 nodes are reachable, which is not a majority. Applications wait",
        ),
        ("aaa", undecided(), "Unavailable: this node cannot find a leader"),
        ("ppppp", Obstacle::Removed, "Unavailable: this node was removed"),
    ] {
        let health = assess(Facts {
            obstacle: Some(obstacle),
            ..facts(letters)
        });
        assert_eq!((health.state, health.may_fail), (ClusterState::Unavailable, 0));
        assert!(health.sentence.starts_with(words), "{health:?}");
    }
}

#[test]
fn a_lost_majority_is_reported_with_its_remedy() {
    let reasons = |letters| {
        let obstacle = Some(Obstacle::NoLeader("Broken pipe (os error 32)".to_string()));
        assess(Facts {
            obstacle,
            ..facts(letters)
        })
        .reasons
    };
    assert_eq!(
        reasons("pss"),
        [
            "broken pipe",
            "node 2 is unreachable: refused",
            "node 3 is unreachable: refused",
            NO_MAJORITY_REMEDY
        ]
    );
    assert_eq!(reasons("aaa"), ["broken pipe"], "an election needs no remedy");
}

#[test]
fn what_is_on_its_way_to_a_node_is_no_reason() {
    for (seconds, state) in [(0, ClusterState::Healthy), (6, ClusterState::Degraded)] {
        let mut facts = facts("ppp");
        let report = facts.members[1].report.as_mut().unwrap();
        report.chunks_missing = 3;
        report.lacks_since = Some(std::time::Instant::now() - std::time::Duration::from_secs(seconds));
        assert_eq!(assess(facts).state, state);
    }
}

#[test]
fn stalled_member_holds_no_replicas() {
    let mut facts = facts("ppspp");
    assert_eq!(assess(facts.clone()).may_fail, 1);
    facts.members[4].report.as_mut().unwrap().is_stalled = true;
    assert_eq!(assess(facts).may_fail, 0);
}

#[test]
fn recovered_files_are_reported_and_leave_the_cluster_well() {
    assert!(assess(facts("ppp")).notices.is_empty());
    let health = assess(Facts {
        recovered_incidents: 2,
        ..facts("ppp")
    });
    assert_eq!(health.state, ClusterState::Healthy);
    assert!(
        matches!(&health.notices[..], [one] if one.contains("/quorumfs-recovered") && one.contains("2 incidents")),
        "{health:?}"
    );
}

#[test]
fn a_full_node_is_not_healing_and_a_table_is_recommended() {
    let mut facts = facts("ppppp");
    facts.members[1].report = Some(NodeSummary {
        usable_bytes: 300,
        chunks_missing: 3,
        bytes_missing: 3 << 20,
        catches_up_since: Some(std::time::Instant::now()),
        ..NodeSummary::default()
    });
    let health = assess(facts);
    assert_eq!(
        health.reasons,
        ["the disk of node 2 is full, so 3.0 MiB of its data stay on other nodes until it has more space"]
    );
    assert_eq!(health.may_fail, 1);
    assert!(health.notices[0].contains("unequal disks"), "{health:?}");
}

#[test]
fn a_lost_disk_is_named() {
    let mut facts = facts("ppp");
    let lost = DiskSummary {
        path: "/b".into(),
        state: "missing".into(),
        problem: Some("mount it".into()),
        ..DiskSummary::default()
    };
    facts.members[1].report.as_mut().unwrap().disks = vec![DiskSummary::default(), lost];
    let with_loss = assess(Facts {
        lost_chunks: 1,
        ..facts.clone()
    });
    assert!(with_loss.reasons[0].contains("bring back"), "{with_loss:?}");
    let health = assess(facts);
    assert_eq!(health.reasons, ["the disk /b of node 2 is missing: mount it"]);
    assert_eq!(health.survives.unwrap().added_disks, Some(1));
}

#[test]
fn a_node_that_lacks_only_lost_chunks_is_not_healing() {
    for (missing, is_healing) in [(2, false), (3, true)] {
        let mut facts = facts("ppp");
        facts.lost_chunks = 2;
        let report = facts.members[2].report.as_mut().unwrap();
        report.chunks_missing = missing;
        report.catches_up_since = Some(std::time::Instant::now());
        assert_eq!(assess(facts).reasons.concat().contains("is healing"), is_healing);
    }
}

#[test]
fn five_wrong_clocks_are_one_notice() {
    let clock_problems = vec!["unsynchronized".to_string(); 5];
    let health = assess(Facts {
        clock_problems,
        ..facts("ppppp")
    });
    assert_eq!(health.state, ClusterState::Healthy);
    assert_eq!(health.notices, ["unsynchronized (and 4 more)"]);
}

#[test]
fn low_space_is_a_problem_of_a_healthy_cluster() {
    for (free_bytes, count) in [(100, 0), (99, 1)] {
        let mut facts = facts("ppp");
        let space = &mut facts.hardware.as_mut().unwrap().space;
        (space.capacity_bytes, space.fully_replicated_bytes) = (1000, free_bytes);
        let health = assess(facts);
        assert_eq!(
            (health.state, health.problems.len()),
            (ClusterState::Healthy, count)
        );
    }
}

#[test]
fn a_certificate_keeps_its_topic() {
    let [early, late] = ["(process 1) expires within 9 days", "(process 2) has expired"].map(|end| {
        problem::certificate(
            1,
            &format!("the certificate of the mount on a:/m {end}: renew it"),
        )
    });
    assert_eq!(early.topic, late.topic);
    assert!(late.is_severe && !early.is_severe);
}

#[test]
fn hung_draining_disk_does_not_count() {
    let mut facts = facts("ppp");
    for member in &mut facts.members[1..] {
        member.report.as_mut().unwrap().disks = vec![DiskSummary {
            state: "draining".into(),
            is_silent: true,
            ..DiskSummary::default()
        }];
    }
    assert_eq!(assess(facts).survives.unwrap().nodes, 0);
}
