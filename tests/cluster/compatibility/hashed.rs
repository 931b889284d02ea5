//! A cluster that 0.5.0 has created with `--layout hashed` converts itself to a layout table. No later
//! release creates one. [`super::archives`] converts the clusters of the first releases, which had no table.

use std::path::PathBuf;

use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::healing::{ask, assert_same_metadata};
use quorumfs_tests::{Cluster, Sandbox, tree};
use serde_json::Value;

use super::upgrades::{fill, mount_old, start_old};

/// The last release that creates hashed clusters. `scripts/test.sh soak` builds it.
const HASHING: &str = "081ef2f";

/// Fills a hashed cluster and stops it. Returns it and a copy of its directory `tree`.
fn stopped_hashed_cluster(sandbox: &Sandbox, nodes: usize) -> (Cluster<'_>, PathBuf) {
    let mut builder = Cluster::builder(sandbox).nodes(nodes).for_faults();
    for slot in 1..=nodes {
        builder = builder.variable(slot, "QUORUMFS_LAYOUT", "hashed");
    }
    let cluster = builder.build();
    start_old(&cluster, HASHING);
    let original = fill(sandbox, &mount_old(&cluster, HASHING));
    cluster.wait_at_rest();
    assert_eq!(layout(&cluster)["enabled"], false);
    cluster.kill_all();
    (cluster, original)
}

fn layout(cluster: &Cluster<'_>) -> Value {
    ask(cluster, cluster.leader(), "/layout")
}

fn wait_converted(cluster: &Cluster<'_>) {
    wait_for("the cluster has a balanced layout table", HANG, || {
        let layout = layout(cluster);
        layout["enabled"] == true && layout["rebalance"].is_null()
    });
    cluster.wait_at_rest();
}

#[test]
#[ignore = "builds another release; `scripts/test.sh soak` runs it"]
fn conversion_applies_the_settings_that_are_safe() {
    let sandbox = Sandbox::light("hashed-settings");
    let (cluster, original) = stopped_hashed_cluster(&sandbox, 3);
    let settings = [
        &["--zone", "attic"][..],
        &["--zone", "Attic", "--witness"],
        &["--witness"],
    ];
    for (slot, flags) in (1..).zip(settings) {
        let mut command = cluster.command(slot);
        command.args(flags);
        cluster.start_node_by(slot, command);
    }
    wait_converted(&cluster);
    // Two witnesses would leave one replica.
    let members = &layout(&cluster)["members"];
    let witnesses = [0, 1, 2].map(|at| members[at]["witness"] == true);
    assert_eq!(witnesses, [false, false, true], "{members}");
    assert_eq!(members[1]["zone"], "attic");
    cluster.wait_status(2, "differs from the layout table");
    cluster.kill(1);
    tree::assert_equal(&original, &cluster.mount().path("tree"));
}

#[test]
#[ignore = "builds another release; `scripts/test.sh soak` runs it"]
fn dead_member_delays_conversion_until_it_is_removed() {
    for nodes in [3, 5] {
        let sandbox = Sandbox::light(&format!("hashed-removal-{nodes}"));
        let (cluster, original) = stopped_hashed_cluster(&sandbox, nodes);
        (2..=nodes).for_each(|slot| cluster.start_node(slot));
        cluster.wait_status(2, "take effect once all members have responded");
        assert_eq!(layout(&cluster)["enabled"], false);
        let of_working_node = cluster.http(2).post("/membership/remove", r#"{"slots": [3]}"#);
        assert!(
            of_working_node
                .expect(&[503])
                .text()
                .contains("needs all members")
        );
        wait_for("the removal begins", HANG, || {
            let removal = cluster.http(2).post("/membership/remove", r#"{"slots": [1]}"#);
            assert!([200, 202, 503].contains(&removal.status), "{}", removal.text());
            removal.status != 503
        });
        wait_for("the dead member has left", HANG, || {
            let members = cluster.membership(cluster.leader());
            members.is_ok_and(|members| members.len() == nodes - 1)
        });
        wait_converted(&cluster);
        assert_eq!(layout(&cluster)["replica_count"], (nodes - 1).min(3));
        tree::assert_equal(&original, &cluster.mount().path("tree"));
        assert_same_metadata(&cluster);
    }
}
