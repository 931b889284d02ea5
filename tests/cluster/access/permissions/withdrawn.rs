//! Earlier versions follow their file: they close when it is moved out of reach, and keep up with its name.

use quorumfs_tests::{Cluster, Sandbox};
use serde_json::{Value, json};

use super::administer;
use super::over_http::Client;

#[test]
fn earlier_versions_follow_their_file() {
    let sandbox = Sandbox::light("withdrawn");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().guarded().start();
    let mount = cluster.mount();
    let run = |script: &str| administer(&cluster, &mount, script);
    let [owner, colleague] = ["2001:2100", "2002:2100"].map(|ids| {
        Client::with(
            &cluster,
            json!({"scope": "write", "owner": ids, "directory": "/"}),
        )
    });
    run("umask 022; mkdir -m 777 team team/inner; mkdir -m 700 private; cd team
        for name in moved moved-deleted closed-deleted deleted draft; do echo $name >$name; chown 2001 $name; done
        chmod 666 draft; quorumfs snapshot create then
        mv moved moved-deleted ../private; chmod 600 closed-deleted; rm ../private/moved-deleted closed-deleted deleted
        mv draft inner/final; echo changed >inner/final; sync .");
    for (name, status) in [
        ("moved", 404),
        ("moved-deleted", 404),
        ("closed-deleted", 403),
        ("deleted", 200),
        ("draft", 200),
    ] {
        let path = format!("team/.snapshots/then/{name}");
        colleague.get(&format!("/download/{path}")).expect(&[status]);
        owner.get(&format!("/download/{path}")).expect(&[200]);
        for (uid, may_read) in [(2001, true), (2002, status == 200)] {
            let read = run(&format!(
                "setpriv --reuid {uid} --regid 2100 --clear-groups cat {path} 2>/dev/null || true"
            ));
            assert_eq!(read.contains(name), may_read, "{uid} reads {name} on the mount");
        }
    }
    let deleted = colleague.get("/versions/team").expect(&[200]).text();
    assert!(
        deleted.contains("then/deleted") && !deleted.contains("/moved"),
        "{deleted}"
    );

    let history: Value = colleague.get("/versions/team/inner/final").expect(&[200]).json();
    let oldest = history["versions"].as_array().and_then(|all| all.last());
    assert_eq!(oldest.expect("a version")["former_path"], "team/draft");
    let at_then = r#"{"snapshot": "then"}"#;
    colleague
        .ask("POST", "/restore/team/inner/final", &[], at_then)
        .expect(&[200]);
    owner
        .ask("POST", "/restore/team/closed-deleted", &[], at_then)
        .expect(&[200]);
    assert_eq!(
        run("cat team/inner/final; stat -c %a team/closed-deleted"),
        "draft\n600\n"
    );
}
