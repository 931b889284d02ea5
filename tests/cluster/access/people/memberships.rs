//! Folders that follow their directories, their names, and memberships with limits.

use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::mount_tokens::MountToken;
use quorumfs_tests::{Cluster, Sandbox};
use serde_json::{Value, json};

use super::{Credential, add_staff, administer, create_token, keys_of, share};

#[test]
fn reader_changes_nothing_and_part_shows_nothing_else() {
    let sandbox = Sandbox::light("people-limits");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().guarded().start();
    let (node, mount) = (cluster.http(1), cluster.mount());
    let run = |script| administer(&cluster, &mount, script);
    let [anna, ben] = add_staff(node);
    anna.ask(node, "MKCOL", "/dav/teams/office/acme", "")
        .expect(&[201]);
    for path in ["teams/office/acme/own", "teams/office/plan", "home/anna/diary"] {
        anna.ask(node, "PUT", &format!("/upload/{path}"), "text")
            .expect(&[201]);
    }
    let inbox = share(
        &anna,
        node,
        "teams/office/acme",
        &json!({"upload_bytes": 1 << 20}),
    );
    let laptop = json!({"name": "laptop", "scope": "write", "user": "anna", "directory": "teams/office"});
    let writing = MountToken::create(&sandbox, &cluster, laptop).mount(&sandbox, "");
    let key = create_token(
        node,
        json!({"name": "key", "scope": "write", "user": "anna", "s3": true}),
    );
    let s3 = cluster.s3(1).with_keys(keys_of(&key));
    run("exec 2>&1; quorumfs snapshot create then; quorumfs group join office anna --read");
    let state = "find teams/office -printf '%p %m %s %T@\\n' | sort";
    let before = run(state);

    let patch = r#"<propertyupdate xmlns="DAV:"><set><prop><a xmlns="x">1</a></prop></set></propertyupdate>"#;
    let lock = r#"<lockinfo xmlns="DAV:"><lockscope><exclusive/></lockscope><locktype><write/></locktype></lockinfo>"#;
    for (method, path, body) in [
        ("PUT", "/upload/teams/office/new", "x"),
        ("PUT", "/dav/teams/office/acme/own", "x"),
        ("DELETE", "/upload/teams/office/acme/own", ""),
        ("DELETE", "/dav/teams/office/acme", ""),
        ("MKCOL", "/dav/teams/office/acme/new", ""),
        ("LOCK", "/dav/teams/office/acme/own", lock),
        ("POST", "/restore/teams/office/acme", r#"{"snapshot": "then"}"#),
        ("POST", "/shares/teams/office", r#"{"upload_bytes": 9999}"#),
    ] {
        assert_eq!(anna.ask(node, method, path, body).status, 403, "{method} {path}");
    }
    let patched = anna.ask(node, "PROPPATCH", "/dav/teams/office/acme/own", patch);
    assert!(patched.status == 403 || patched.text().contains("403"));
    let transfer = |method, from: &str, to: &str| {
        let to = format!("/dav/{to}");
        let headers = [(&*anna.0, &*anna.1), ("destination", &*to)];
        node.clone()
            .without_token()
            .ask_with(method, &format!("/dav/{from}"), &headers, "")
            .status
    };
    assert_eq!(transfer("MOVE", "teams/office/acme/own", "home/anna/own"), 403);
    assert_eq!(transfer("MOVE", "home/anna/diary", "teams/office/diary"), 403);
    assert_eq!(transfer("COPY", "home/anna/diary", "teams/office/diary"), 403);
    assert_eq!(transfer("COPY", "teams/office/acme", "home/anna/copy"), 201);
    for (method, path) in [
        ("PUT", "/office/new"),
        ("DELETE", "/office/plan"),
        ("POST", "/office/big?uploads"),
    ] {
        s3.ask(method, path, &[], "").expect(&[403]);
    }
    s3.get("/office/plan").expect(&[200]);
    node.clone()
        .without_token()
        .ask("PUT", &format!("{inbox}/gift"), "x")
        .expect(&[403, 404]);
    assert_eq!(run(state), before);
    wait_for("the mount has ended", HANG, || {
        std::fs::write(writing.path("late"), "x").is_err()
    });
    assert_eq!(
        create_token(
            node,
            json!({"name": "again", "scope": "write", "mount": true, "user": "anna", "directory": "teams/office"})
        )["scope"],
        "read"
    );
    let groups: Value = node.get("/groups").json();
    assert_eq!(groups[0]["members"], json!(["ben"]));

    run("quorumfs group join office anna --only teams/office/acme 2>&1");
    anna.ask(node, "PUT", "/upload/teams/office/acme/more", "x")
        .expect(&[201]);
    ben.ask(node, "PUT", "/upload/teams/office/acme/more", "y")
        .expect(&[201]);
    anna.ask(node, "GET", "/download/teams/office/plan", "")
        .expect(&[404]);
    assert_eq!(s3.get("/").elements("Name"), ["acme", "anna"]);
    let earlier = "/download/teams/office/acme/.snapshots/then/own";
    assert_eq!(
        [&anna, &ben].map(|one| one.ask(node, "GET", earlier, "").status),
        [404, 200]
    );
    run("mv teams/office/acme teams/studio/");
    anna.ask(node, "GET", "/download/teams/studio/acme/more", "")
        .expect(&[404]);
}

#[test]
fn folders_keep_their_names_through_renames_and_restores() {
    let sandbox = Sandbox::light("people-folders");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().guarded().start();
    let (node, mount) = (cluster.http(1), cluster.mount());
    let run = |script| administer(&cluster, &mount, script);
    let [anna, _] = add_staff(node);
    let key = create_token(
        node,
        json!({"name": "key", "scope": "write", "user": "anna", "s3": true}),
    );
    let s3 = cluster.s3(1).with_keys(keys_of(&key));
    let service = create_token(
        node,
        json!({"name": "service", "scope": "read", "directory": "teams/office"}),
    );
    let service = Credential::token(&service);
    s3.put("/office/plan", "first").expect(&[200]);
    let statuses = |path: &str| {
        [&anna, &service].map(|one| one.ask(node, "GET", &format!("/download/{path}"), "").status)
    };

    run("mv teams/office teams/archive; mkdir -m 777 teams/office; echo x >teams/office/plan; sync .");
    assert_eq!(statuses("teams/archive/plan"), [200, 200]);
    assert_eq!(statuses("teams/office/plan"), [404, 403]);
    run("exec 2>&1; quorumfs group add other --directory office; quorumfs group join other anna");
    assert_eq!(s3.get("/").elements("Name"), ["anna", "office", "other-office"]);
    assert_eq!(s3.get("/office/plan").text(), "first");

    run("quorumfs snapshot create then; rm -r teams/archive; sync .");
    assert!(run("quorumfs group list 2>&1").contains("(gone)"));
    s3.put("/office/plan", "misplaced").expect(&[403]);
    node.post("/restore/teams/archive", r#"{"snapshot": "then"}"#)
        .expect(&[200]);
    assert_eq!(statuses("teams/archive/plan"), [200, 200]);

    run("exec 2>&1; quorumfs group set office --directory teams/office
        quorumfs group rename office desk; quorumfs user rename anna anne");
    assert_eq!(s3.get("/office/plan").text(), "x\n");
    assert_eq!(statuses("teams/archive/plan"), [404, 200]);
    Credential::password("anne", "word of anna")
        .ask(node, "GET", "/files?dir=home/anna", "")
        .expect(&[200]);

    let user: Value = node.get("/users").json();
    let owned = json!({"name": "old", "scope": "read", "owner": format!("{}:1", user[0]["uid"])});
    let owned = create_token(node, owned);
    assert!(run("quorumfs user remove anne").contains("the token \"old\""));
    Credential::token(&owned)
        .ask(node, "GET", "/files?dir=", "")
        .expect(&[401]);
}
