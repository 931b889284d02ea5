//! A laptop works offline with `rclone bisync`, as the manual says.

use quorumfs_tests::environment::tool;
use quorumfs_tests::{Cluster, Sandbox, shell};
use serde_json::json;

use super::examples::offline_recipe;
use crate::s3::access::{create_token, text};

#[test]
fn offline_changes_and_conflicts_reach_both_sides() {
    if tool("rclone").is_none() {
        return;
    }
    let sandbox = Sandbox::light("manual-offline");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let (node, mount) = (cluster.http(1), cluster.mount());
    let group = json!({"name": "office", "directory": "office"});
    node.post("/groups", group.to_string()).expect(&[201]);
    let user = json!({"name": "anna", "groups": ["office"]});
    node.post("/users", user.to_string()).expect(&[201]);
    let token = create_token(node, json!({"name": "laptop", "scope": "write", "user": "anna"}));

    let recipe = offline_recipe().replace("https://files.example.org", &format!("http://{}", node.address()));
    let script = format!(
        r#"export HOME=$PWD XDG_CONFIG_HOME=$PWD/config XDG_CACHE_HOME=$PWD/cache; TOKEN={} team='{}'
        {recipe}
        # rclone notices a change by its time, and reports even a success on standard error.
        exec 3>&2 2>log; trap 'test $? = 0 || cat ~/log >&3' EXIT
        for name in calm edited removed theirs both; do echo old >$team/$name; done
        chmod 660 $team/*; touch -d yesterday $team/*; sync $team/*
        set_up >&2; diff -r $team office >&2

        echo mine | tee office/edited office/both >office/new; rm office/removed
        echo colleague | tee $team/theirs >$team/both
        (export RCLONE_CONFIG_FILES_URL=http://{}/ RCLONE_LOW_LEVEL_RETRIES=1; fails refused exchange)
        exchange >&2; diff -r $team office >&2
        cd $team; cat calm edited new theirs; cat both* | sort; test ! -e removed"#,
        text(&token, "token"),
        mount.path("office").display(),
        // Nothing listens at this address of the sandbox.
        sandbox.address(),
    );
    assert_eq!(
        shell(&cluster.script_in(&sandbox.make_directory("laptop"), &script)),
        "old\nmine\nmine\ncolleague\ncolleague\nmine\n"
    );
}
