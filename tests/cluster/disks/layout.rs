//! The commands, routes, metrics and dashboard through which an administrator sees and changes the layout.

use quorumfs_tests::browser::Browser;
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::healing::ask;
use quorumfs_tests::{Cluster, Sandbox, shell};

use crate::manual::examples::layout_examples;

#[test]
fn joining_node_gets_known_spelling_of_zone() {
    let sandbox = Sandbox::light("layout-spelling");
    let builder = Cluster::builder(&sandbox).nodes(2).founders(1);
    let cluster = builder
        .variable(1, "QUORUMFS_ZONE", "attic")
        .variable(2, "QUORUMFS_ZONE", "Attic")
        .start();
    wait_for("the first zone is in effect", HANG, || {
        ask(&cluster, 1, "/layout")["enabled"] == true
    });
    cluster.start_node(2);
    cluster.wait_status(2, "differs from the layout table");
    assert_eq!(ask(&cluster, 2, "/layout")["members"][1]["zone"], "attic");
}

#[test]
fn the_layout_is_changed_through_a_follower() {
    let sandbox = Sandbox::light("layout-commands");
    let cluster = Cluster::start(&sandbox);
    let follower = cluster.leader() % 3 + 1;
    let http = cluster.http(follower);
    let run = |script: &str| {
        let script = format!("export QUORUMFS_NODE={}\n{script}", http.address());
        shell(&cluster.script_in(sandbox.folder(), &script))
    };
    let refused = |path: &str, body: &'static str, status: u16, reason: &str| {
        let text = http.post(path, body).expect(&[status]).text();
        assert!(text.contains(reason), "{body}: {text}");
    };
    run("fails 'only two nodes would remain' quorumfs members remove 3 </dev/null");
    let counts = run("quorumfs members replicas 2; quorumfs members replicas 3; quorumfs layout wait 2>&1");
    assert!(counts.contains("replicas of file data: 2"), "{counts}");
    let shown = run(&layout_examples());
    for part in [
        "attic",
        "fixed 1.8 TiB",
        "up, maintenance",
        "after: 30m",
        "nothing to move",
    ] {
        assert!(shown.contains(part), "{part} is not in {shown}");
    }
    run("fails 'differ only in case' quorumfs members set 2 --zone Attic
        quorumfs members set 1 --zone Attic; quorumfs members set 1 --zone attic");
    refused("/layout/rebuild-after", "{}", 400, "missing field");
    refused("/layout/rebuild-after", r#"{"seconds": 0}"#, 400, "nonzero");
    refused("/membership/set", r#"{"slot": 1}"#, 400, "no_change");
    refused(
        "/membership/set",
        r#"{"slot": 1, "zone": "<b>"}"#,
        400,
        "invalid_zone",
    );
    refused(
        "/membership/set",
        r#"{"slot": 1, "weight_bytes": 2}"#,
        400,
        "invalid_weight",
    );
    refused(
        "/membership/maintenance",
        r#"{"slot": 9, "seconds": 1}"#,
        409,
        "no member in slot 9",
    );

    // Each option leaves the other value alone.
    run(
        "quorumfs members set 1 --weight auto; quorumfs members set 2 --no-zone; quorumfs layout rebuild-after never",
    );
    let layout = ask(&cluster, follower, "/layout");
    assert_eq!(layout["members"][0]["zone"], "attic");
    assert_eq!(layout["members"][1]["fixed_weight"], true);
    assert!(layout["members"][1]["maintenance_s"].is_null() && layout["rebuild_after_s"].is_null());

    let Some(browser) = Browser::start(&sandbox) else {
        return;
    };
    browser.open(&format!("http://{}/", http.address()));
    browser.wait_text("in zone attic");
    run("quorumfs members maintenance 3");
    let metrics = http.get("/metrics?format=prometheus").expect(&[200]).text();
    assert!(
        metrics.contains("\nquorumfs_members_in_maintenance 1\n"),
        "{metrics}"
    );
    browser.click("End maintenance");
    browser.click("End");
    browser.wait_no_text("End maintenance");
    browser.assert_no_errors();
}
