//! The credentials that are derived from tokens: S3 keys and share links.

use std::process::Command;

use quorumfs_tests::environment::{HANG, binary, wait_for, wait_until};
use quorumfs_tests::http::{Http, Reply};
use quorumfs_tests::s3::Keys;
use quorumfs_tests::{Cluster, Sandbox};
use serde_json::{Value, json};

/// Runs `quorumfs` with the admin token of node 1.
pub fn quorumfs(cluster: &Cluster, arguments: &str) -> String {
    let output = Command::new(binary("quorumfs"))
        .env(
            "QUORUMFS_TOKEN_FILE",
            cluster.data_directory(1).join("admin-token"),
        )
        .args(["--node", cluster.http(1).address()])
        .args(arguments.split(' '))
        .output()
        .expect("run quorumfs");
    assert!(output.status.success(), "{arguments}: {output:?}");
    String::from_utf8(output.stdout).expect("text")
}

pub fn text(object: &Value, field: &str) -> String {
    object[field].as_str().expect(field).to_string()
}

pub fn create_token(http: &Http, request: Value) -> Value {
    http.ask("POST", "/tokens", &request.to_string())
        .expect(&[201])
        .json()
}

pub fn ask_as(http: &Http, token: &Value, method: &str, path: &str) -> Reply {
    let bearer = format!("Bearer {}", text(token, "token"));
    http.clone()
        .without_token()
        .ask_with(method, path, &[("authorization", &bearer)], "")
}

fn keys(access: &str, secret: &str) -> Keys {
    Keys {
        access: access.to_string(),
        secret: secret.to_string(),
    }
}

pub fn keys_of(token: &Value) -> Keys {
    keys(
        &text(&token["s3"], "access_key_id"),
        &text(&token["s3"], "secret_access_key"),
    )
}

#[test]
fn s3_keys_follow_their_token() {
    let sandbox = Sandbox::light("s3-keys");
    let cluster = Cluster::builder(&sandbox).s3().guarded().start();
    let http = cluster.http(1);
    http.ask("PUT", "/upload/anna/photos/cat", "cat").expect(&[201]);
    http.ask("PUT", "/upload/private/file", "secret").expect(&[201]);
    let reader = create_token(
        http,
        json!({"name": "r", "scope": "read", "directory": "anna", "s3": true}),
    );
    let mount = create_token(http, json!({"name": "m", "scope": "write", "mount": true}));
    let printed = quorumfs(&cluster, "token create w --s3 --directory anna");
    let variable = |name: &str| {
        let prefix = format!("export AWS_{name}=");
        printed
            .lines()
            .find_map(|line| line.strip_prefix(&prefix))
            .expect(name)
            .to_string()
    };
    let id = variable("ACCESS_KEY_ID");
    let secret = variable("SECRET_ACCESS_KEY");
    assert_eq!(variable("ENDPOINT_URL"), cluster.s3(1).endpoint());
    assert_eq!(quorumfs(&cluster, &format!("token s3 {id}")), printed);
    cluster.wait_at_rest();

    // Only its holder and an administrator get the keys of a token.
    assert_eq!(
        ask_as(http, &reader, "GET", "/s3-credentials").json::<Value>(),
        reader["s3"]
    );
    ask_as(http, &reader, "GET", &format!("/tokens/{id}/s3-credentials")).expect(&[403]);
    let cookie = format!("quorumfs_token={}", text(&reader, "token"));
    http.clone()
        .without_token()
        .get_with("/s3-credentials", ("cookie", &cookie))
        .expect(&[401]);
    http.get("/s3-credentials").expect(&[409]);
    http.get(&format!("/tokens/{}/s3-credentials", text(&mount, "id")))
        .expect(&[404]);

    let writing = cluster.s3(2).with_keys(keys(&id, &secret));
    let reading = writing.with_keys(keys_of(&reader));
    writing.put("/photos/dog", "dog").expect(&[200]);
    assert_eq!(reading.get("/photos/dog").text(), "dog");
    assert_eq!(reading.get("/").elements("Name"), ["photos"]);
    reading
        .put("/photos/dog", "wolf")
        .expect_error(403, "AccessDenied");
    reading.delete("/photos/dog").expect_error(403, "AccessDenied");
    reading.get("/private/file").expect_error(404, "NoSuchBucket");
    reading
        .unsigned()
        .get("/private/file")
        .expect_error(403, "AccessDenied");
    writing
        .with_keys(keys(&id, &reading.keys().secret))
        .get("/")
        .expect_error(403, "SignatureDoesNotMatch");
    for access in ["any", "0000000000000000", &text(&mount, "id")] {
        writing
            .with_keys(keys(access, &secret))
            .get("/")
            .expect_error(403, "InvalidAccessKeyId");
    }

    let newcomer = create_token(
        http,
        json!({"name": "n", "scope": "write", "directory": "apps/new", "s3": true}),
    );
    cluster
        .s3(3)
        .with_keys(keys_of(&newcomer))
        .put("/first", "")
        .expect(&[200]);
    cluster.s3(3).put("/apps/new/first/object", "").expect(&[200]);
    cluster
        .s3(3)
        .with_keys(keys_of(&newcomer))
        .head("/first/object")
        .expect(&[200]);

    let presigned = writing.presign("GET", "/photos/cat", 3600);
    writing.unsigned().get(&presigned).expect(&[200]);
    cluster.http(2).delete(&format!("/tokens/{id}")).expect(&[204]);
    writing
        .unsigned()
        .get(&presigned)
        .expect_error(403, "InvalidAccessKeyId");

    let metrics = cluster
        .http(2)
        .get_with("/metrics", ("accept", "text/plain"))
        .text();
    for status in ["2xx", "4xx"] {
        let line = format!("quorumfs_s3_requests_total{{operation=\"PutObject\",status=\"{status}\"}} 1\n");
        assert!(metrics.contains(&line), "{metrics}");
    }
}

#[test]
fn a_node_that_lags_knows_new_and_revoked_s3_keys() {
    let sandbox = Sandbox::light("s3-lag");
    let cluster = Cluster::builder(&sandbox).s3().guarded().for_faults().start();
    let (leader, followers) = cluster.roles();
    let http = cluster.http(leader);
    let s3 = cluster.s3(followers[0]);
    for _ in 0..5 {
        let token = create_token(http, json!({"name": "new", "scope": "read", "s3": true}));
        s3.with_keys(keys_of(&token)).get("/").expect(&[200]);
    }

    cluster.kill(followers[0]);
    http.delete(&format!("/tokens/{}", s3.keys().access))
        .expect(&[204]);
    cluster.start_node(followers[0]);
    let reply = wait_until("the node serves S3", HANG, || {
        s3.try_ask("GET", "/", &[], "")
            .ok()
            .filter(|reply| reply.status != 503)
    });
    reply.expect_error(403, "InvalidAccessKeyId");
}

#[test]
fn open_node_still_confines_tokens() {
    let sandbox = Sandbox::light("s3-open");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().start();
    let anybody = cluster.s3(1).with_keys(keys("any", "thing"));
    anybody.put("/anna", "").expect(&[200]);
    anybody.put("/anna/photos/cat", "cat").expect(&[200]);
    assert_eq!(anybody.unsigned().get("/anna/photos/cat").text(), "cat");
    anybody
        .unsigned()
        .ask_with(
            "POST",
            "/anna/new?uploads",
            &[("sec-fetch-site", "cross-site")],
            "",
        )
        .expect(&[403]);
    let token = create_token(
        cluster.http(1),
        json!({"name": "a", "scope": "read", "directory": "anna", "s3": true}),
    );
    assert_eq!(
        anybody.with_keys(keys_of(&token)).get("/photos/cat").text(),
        "cat"
    );
}

#[test]
fn share_link_keeps_type_and_encoding() {
    let sandbox = Sandbox::light("share-headers");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().start();
    let s3 = cluster.s3(1);
    let http = cluster.http(1);
    s3.put("/bucket", "").expect(&[200]);
    let headers = [
        ("content-type", "text/csv"),
        ("content-encoding", "br, aws-chunked"),
        ("x-amz-meta-a", "private"),
    ];
    s3.ask("PUT", "/bucket/a.txt", &headers, "data").expect(&[200]);
    http.ask("POST", "/snapshots", r#"{"name": "then"}"#)
        .expect(&[201]);
    for path in ["a.txt", ".snapshots/then/a.txt"] {
        let link = text(
            &http.ask("POST", &format!("/shares/bucket/{path}"), "").json(),
            "path",
        );
        let reply = http.get(&link).expect(&[200]);
        // The name alone would need no sandbox.
        assert_eq!(reply.header("content-security-policy"), Some("sandbox"));
        let cached = http
            .get_with(&link, ("if-none-match", &reply.etag()))
            .expect(&[304]);
        assert_eq!(cached.header("content-security-policy"), None);
        assert_eq!(
            headers.map(|(name, _)| reply.header(name)),
            [Some("text/csv; charset=utf-8"), Some("br"), None]
        );
    }
}

#[test]
fn share_link_works_until_expiry() {
    let sandbox = Sandbox::light("share-links");
    let cluster = Cluster::builder(&sandbox).guarded().start();
    let http = cluster.http(1);
    let stranger = cluster.http(2).clone().without_token();
    for path in [
        "anna/a%20b.html",
        "anna/other",
        "anna/.s3-uploads/0123456789abcdef0123456789abcdef/00001",
        "anna/a/.s3-uploads/key",
        "moved/old",
    ] {
        http.ask("PUT", &format!("/upload/{path}"), "contents")
            .expect(&[201]);
    }
    let anna = create_token(
        http,
        json!({"name": "a", "scope": "read", "directory": "anna", "days": 1}),
    );
    let share = |path: &str| ask_as(http, &anna, "POST", &format!("/shares/{path}"));
    share("moved/old").expect(&[403]);
    share("anna/missing").expect(&[404]);
    stranger.ask("POST", "/shares/anna", "").expect(&[401]);
    let made: Value = share("anna/a%20b.html").expect(&[201]).json();
    assert_eq!(text(&made, "expires")[..19], text(&anna, "expires")[..19]);
    let file = text(&made, "path");
    let directory = text(&share("anna").json(), "path");
    cluster.wait_at_rest();

    let reply = stranger.get(&file).expect(&[200]);
    assert_eq!(reply.text(), "contents");
    assert_eq!(reply.header("content-security-policy"), Some("sandbox"));
    assert_eq!(stranger.get_with(&file, ("range", "bytes=3-6")).text(), "tent");
    assert_eq!(
        stranger.get(&directory).header("cache-control"),
        Some("private, no-cache")
    );
    let has_parts = |reply: Reply| reply.expect(&[200]).text().contains("anna/.s3-uploads");
    assert!(has_parts(http.get("/archive/anna")));
    assert!(!has_parts(stranger.get(&directory)));
    assert!(stranger.get(&directory).text().contains("anna/a/.s3-uploads/key"));
    stranger.ask("PUT", &file, "changed").expect(&[405]);
    stranger.get(&file.replace("a%20b.html", "other")).expect(&[403]);
    for at in "/shared/".len()..file.len() {
        let other = if file[at..].starts_with('A') { 'B' } else { 'A' };
        stranger
            .get(&format!("{}{other}{}", &file[..at], &file[at + 1..]))
            .expect(&[403]);
    }

    // Neither a query nor a directory that was moved in gives access to snapshots.
    http.ask("POST", "/snapshots", r#"{"name": "before"}"#)
        .expect(&[201]);
    http.delete("/upload/moved/old").expect(&[200, 204]);
    http.ask_with("MOVE", "/dav/moved", &[("destination", "/dav/anna/moved")], "")
        .expect(&[201]);
    http.get("/download/anna/moved/.snapshots/before/old")
        .expect(&[200]);
    share("anna/moved/.snapshots/before/old").expect(&[404]);
    share("anna/.snapshots").expect(&[400]);
    share("anna/.snapshots/before").expect(&[201]);
    http.ask("POST", "/shares/.snapshots/before", "").expect(&[400]);
    let archive = stranger
        .get(&format!("{directory}?only=.snapshots/before"))
        .expect(&[200])
        .text();
    assert!(archive.contains("anna/other") && !archive.contains(".snapshots"));

    // A link to a file does not become a link to a directory.
    http.delete("/upload/anna/a%20b.html").expect(&[200, 204]);
    http.ask("PUT", "/upload/anna/a%20b.html/inside", "")
        .expect(&[201]);
    stranger.get(&file).expect(&[404]);

    let revoke = |made: &Value| {
        cluster
            .http(2)
            .delete(&format!("/tokens/{}", text(made, "token_id")))
            .expect(&[204])
    };
    revoke(&made);
    stranger.get(&directory).expect(&[403]);

    // The links of a node's own token also work on other nodes, and can be revoked.
    let as_root = |duration: &str| -> Value {
        let printed = quorumfs(
            &cluster,
            &format!("--json share /anna/other --expires {duration}"),
        );
        cluster.wait_at_rest();
        serde_json::from_str(&printed).expect("JSON")
    };
    let short = as_root("1s");
    let long = as_root("1y");
    assert_eq!(short["token_id"], long["token_id"]);
    http.get(&format!("/tokens/{}/s3-credentials", text(&long, "token_id")))
        .expect(&[404]);
    wait_for("the link has expired", HANG, || {
        stranger.get(&text(&short, "path")).status == 410
    });
    stranger.get(&text(&long, "path")).expect(&[200]);
    revoke(&long);
    stranger.get(&text(&as_root("1d"), "path")).expect(&[200]);
    stranger.get(&text(&long, "path")).expect(&[403]);
}
