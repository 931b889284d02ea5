//! The states, reasons and notices that follow from given facts.

use std::sync::Arc;

use quorumfs_node_storage::DiskState;
use quorumfs_planner::quorum::ContentQuorum;
use quorumfs_planner::reports::NodeSpace;
use quorumfs_planner::spread::Spread;

use super::*;

fn node(slot: u16) -> quorumfs_proto::NodeId {
    quorumfs_proto::NodeId {
        slot,
        incarnation: slot.into(),
    }
}

fn health_of(facts: Facts) -> ClusterHealth {
    assess(facts).health
}

fn report_of(member: &mut MemberState) -> &mut MemberReport {
    Arc::make_mut(member.report.as_mut().unwrap())
}

/// Returns the code and the node of each problem.
fn codes(facts: Facts) -> Vec<(String, Option<u16>)> {
    let problems = health_of(facts).problems.into_iter();
    problems.map(|problem| (problem.code, problem.node)).collect()
}

/// Creates one voter per letter: `p` participates, `a` responds but does not participate, and `s` is silent.
fn facts(letters: &str) -> Facts {
    let member = |(slot, letter)| MemberState {
        id: node(slot),
        voter: true,
        leader: slot == 1,
        report: (letter != 's').then(|| {
            Arc::new(MemberReport {
                space: NodeSpace {
                    has_content_space: true,
                    has_log_space: true,
                    ..NodeSpace::default()
                },
                usable_bytes: 1000,
                not_participating: (letter == 'a').then(|| "damaged".to_string()),
                ..MemberReport::default()
            })
        }),
        failure: (letter == 's').then(|| "refused".to_string()),
        ..MemberState::default()
    };
    let members: Vec<MemberState> = (1..).zip(letters.chars()).map(member).collect();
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
            "Degraded: 2 of 3 nodes are reachable; warning: the next node failure may stop the cluster.",
        ),
        (
            "pap",
            ClusterState::Degraded,
            "Degraded: 3 of 3 nodes are reachable; warning: the next node failure may stop the cluster.",
        ),
        (
            "ppppp",
            ClusterState::Healthy,
            "Healthy: 5 of 5 nodes are reachable; the cluster can lose 2 nodes.",
        ),
    ] {
        let health = health_of(facts(letters));
        assert_eq!((health.state, health.sentence.as_str()), (state, sentence));
    }
}

#[test]
fn rebuilding_node_counts_once() {
    let mut facts = facts("ppsp");
    facts.voters = self::facts("pps").voters;
    facts.hardware = self::facts("pps").hardware;
    facts.members[2].replaced = true;
    facts.members[3].id.slot = 3;
    facts.members[3].voter = false;
    let health = health_of(facts);
    assert_eq!(
        health.sentence,
        "Degraded: 3 of 3 nodes are reachable; warning: the next node failure may stop the cluster."
    );
    assert!(
        matches!(&health.reasons[..], [one] if one.contains("rebuilt")),
        "{health:?}"
    );
}

#[test]
fn obstacle_makes_cluster_unavailable() {
    let undecided = || Obstacle::NoLeader("no quorum".to_string());
    for (letters, obstacle, words) in [
        (
            "ppsss",
            undecided(),
            "Unavailable: 2 of 5 nodes are reachable, which is not a majority. Applications wait",
        ),
        ("aaa", undecided(), "Unavailable: this node cannot find a leader"),
        (
            "ppppp",
            Obstacle::Removed(String::new()),
            "Unavailable: this node was removed",
        ),
        ("ppp", Obstacle::Diverged(1), "Unavailable: this node has left"),
        (
            "paa",
            Obstacle::CommitsStuck(String::new()),
            "Unavailable: 3 of 3 nodes are reachable, but too few",
        ),
    ] {
        let health = health_of(Facts {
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
        health_of(Facts {
            obstacle,
            ..facts(letters)
        })
        .reasons
    };
    assert_eq!(
        reasons("pss"),
        [
            "broken pipe",
            "node 2 is unreachable: refused; start it, or run `quorumfs doctor` there",
            "node 3 is unreachable: refused; start it, or run `quorumfs doctor` there",
            &Finding::NoMajority.text()
        ]
    );
    assert_eq!(reasons("aaa"), ["broken pipe"], "an election needs no remedy");
}

#[test]
fn chunks_in_transit_are_no_problem() {
    for (seconds, state) in [(0, ClusterState::Healthy), (6, ClusterState::Degraded)] {
        let mut facts = facts("ppp");
        let report = report_of(&mut facts.members[1]);
        report.said.chunks_missing = 3;
        report.lacks_since = Some(std::time::Instant::now() - std::time::Duration::from_secs(seconds));
        assert_eq!(health_of(facts).state, state);
    }
}

#[test]
fn stalled_member_holds_no_replicas() {
    let mut facts = facts("ppspp");
    assert_eq!(health_of(facts.clone()).may_fail, 1);
    report_of(&mut facts.members[4]).is_stalled = true;
    assert_eq!(health_of(facts).may_fail, 0);
}

#[test]
fn recovered_files_are_reported_and_leave_the_cluster_well() {
    assert!(health_of(facts("ppp")).notices.is_empty());
    let health = health_of(Facts {
        recovered_incidents: 2,
        recovery_paths: vec!["/quorumfs-recovered".into()],
        ..facts("ppp")
    });
    assert_eq!(health.state, ClusterState::Healthy);
    assert!(
        matches!(&health.notices[..], [one] if one.contains("/quorumfs-recovered") && one.contains("2 incidents")),
        "{health:?}"
    );
}

#[test]
fn every_problem_is_shown_once_as_a_reason_or_a_notice() {
    for (letters, advice) in [
        ("ppp", None),
        ("ppp", Some("delete snapshots")),
        ("psp", Some("delete")),
    ] {
        let mut facts = Facts {
            recovered_incidents: 1,
            space_advice: advice.map(String::from),
            ..facts(letters)
        };
        let space = &mut facts.hardware.as_mut().unwrap().space;
        space.capacity_bytes = 1000;
        space.fully_replicated_bytes = 80;
        let health = health_of(facts);
        assert!(health.problems.iter().any(|problem| problem.code == "space_low"));
        let texts: Vec<String> = health.problems.into_iter().map(|problem| problem.text).collect();
        assert_eq!([health.reasons, health.notices].concat(), texts);
    }
}

#[test]
fn a_full_node_is_not_healing() {
    let mut facts = facts("ppppp");
    let report = report_of(&mut facts.members[1]);
    report.usable_bytes = 300;
    report.space = NodeSpace::default();
    report.said.chunks_missing = 3;
    report.said.bytes_missing = 3 << 20;
    report.catches_up_since = Some(std::time::Instant::now());
    let health = health_of(facts);
    assert_eq!(
        health.reasons,
        [
            "the disk of node 2 is full, so 3.0 MiB of its data stay on other nodes until it has more space; \
          free space there, or run `quorumfs disk add`"
        ]
    );
    assert_eq!(health.may_fail, 1);
}

#[test]
fn a_lagging_node_shows_its_backlog() {
    let mut facts = facts("ppp");
    report_of(&mut facts.members[1]).entries_behind = 3;
    report_of(&mut facts.members[2]).entries_behind = 1400;
    assert_eq!(
        health_of(facts).notices,
        ["node 3 is catching up, with 1400 log entries to go"]
    );
}

#[test]
fn a_lost_disk_is_named() {
    let mut facts = facts("ppp");
    let lost = DiskStatus {
        path: "/b".into(),
        state: DiskState::Missing,
        problem: Some("mount it".into()),
        ..DiskStatus::default()
    };
    report_of(&mut facts.members[1]).disks = vec![DiskStatus::default(), lost];
    let with_loss = health_of(Facts {
        lost_chunks: 1,
        ..facts.clone()
    });
    assert!(with_loss.reasons[0].contains("bring back"), "{with_loss:?}");
    let health = health_of(facts);
    assert_eq!(health.reasons, ["the disk /b of node 2 is missing: mount it"]);
    assert_eq!(health.survives.added_disks, Some(1));
}

#[test]
fn a_node_that_lacks_only_lost_chunks_is_not_healing() {
    for (missing, is_healing) in [(2, false), (3, true)] {
        let mut facts = facts("ppp");
        facts.lost_chunks = 2;
        let report = report_of(&mut facts.members[2]);
        report.said.chunks_missing = missing;
        report.catches_up_since = Some(std::time::Instant::now());
        assert_eq!(
            health_of(facts).reasons.concat().contains("is healing"),
            is_healing
        );
    }
}

#[test]
fn five_wrong_clocks_are_one_notice() {
    let clock_problems = vec!["unsynchronized".to_string(); 5];
    let health = health_of(Facts {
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
        space.capacity_bytes = 1000;
        space.fully_replicated_bytes = free_bytes;
        let health = health_of(facts);
        assert_eq!(
            (health.state, health.problems.len()),
            (ClusterState::Healthy, count)
        );
    }
}

#[test]
fn a_certificate_keeps_its_topic() {
    let [early, late] = [("in some days", 800_000), ("soon", 5)].map(|(text, seconds_left)| {
        let holder = "the mount on a:/m".to_string();
        let end = quorumfs_wire::EndingCertificate { holder, seconds_left };
        Finding::CertificateExpiring(1, text, &end).alert()
    });
    assert_eq!(early.topic, late.topic);
    assert!(late.is_severe && !early.is_severe);
}

#[test]
fn hung_draining_disk_does_not_count() {
    let mut facts = facts("ppp");
    for member in &mut facts.members[1..] {
        report_of(member).disks = vec![DiskStatus {
            state: DiskState::Draining,
            is_silent: true,
            ..DiskStatus::default()
        }];
    }
    assert_eq!(health_of(facts).survives.nodes, 0);
}

#[test]
fn known_damage_is_not_healthy() {
    let mut facts = facts("ppp");
    report_of(&mut facts.members[0]).said.bad_replicas = 1;
    report_of(&mut facts.members[1]).disks = vec![DiskStatus {
        is_failing: true,
        ..DiskStatus::default()
    }];
    report_of(&mut facts.members[2]).said.has_diverged = true;
    facts.rebalance = Some(RebalanceProgress {
        groups_degraded: 1,
        ..RebalanceProgress::default()
    });
    assert_eq!(health_of(facts.clone()).reasons.len(), 4);
    let expected = [
        ("replicas_missing", None),
        ("replicas_corrupt", Some(1)),
        ("disk_errors", Some(2)),
        ("history_diverged", Some(3)),
    ];
    assert_eq!(
        codes(facts),
        expected.map(|(code, node)| (code.to_string(), node))
    );
}

#[test]
fn alert_of_older_release_is_read() {
    let stored = r#"{"topic": "node 2 absent", "text": "gone", "is_severe": false, "sources": [2]}"#;
    let alert: Alert = serde_json::from_str(stored).unwrap();
    assert_eq!(alert.topic, Finding::NodeUnreachable(2, "").alert().topic);
}
