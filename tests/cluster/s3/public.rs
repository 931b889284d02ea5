//! Public buckets, and CORS beside tokens that have buckets of the same name.

use std::fs::{Permissions, set_permissions};
use std::os::unix::fs::PermissionsExt as _;

use quorumfs_tests::environment::{HANG, binary, wait_for};
use quorumfs_tests::{Cluster, Sandbox};
use serde_json::json;

use crate::s3::access::{ask_as, create_token, keys_of, quorumfs};
use crate::s3::multipart::{create, part};

const BLOCK: &str = "<PublicAccessBlockConfiguration><BlockPublicPolicy>true</BlockPublicPolicy></PublicAccessBlockConfiguration>";

#[test]
fn public_bucket_serves_only_its_objects() {
    let sandbox = Sandbox::light("s3-public");
    let cluster = Cluster::builder(&sandbox).s3().guarded().for_faults().start();
    let http = cluster.http(1);
    let other = cluster.s3(2);
    let token = create_token(
        http,
        json!({"name": "app", "scope": "admin", "directory": "apps", "s3": true}),
    );
    let app = other.with_keys(keys_of(&token));
    let visitor = other.unsigned();
    let public_read = [("x-amz-acl", "public-read"), ("x-amz-tagging", "a=b")];
    app.put("/bucket", "").expect(&[200]);
    app.put("/bucket/old", "deleted").expect(&[200]);
    http.ask("POST", "/snapshots", r#"{"name": "then"}"#)
        .expect(&[201]);
    app.delete("/bucket/old").expect(&[204]);
    app.ask("PUT", "/bucket/a", &public_read, "")
        .expect_error(400, "AccessControlListNotSupported");
    ask_as(http, &token, "PUT", "/public-buckets/apps/bucket").expect(&[403]);
    visitor.get("/bucket/a").expect_error(403, "AccessDenied");

    assert!(quorumfs(&cluster, "public add apps/bucket").contains("/bucket/KEY"));
    cluster.wait_at_rest();
    assert!(quorumfs(&cluster, "public list").contains("/apps/bucket"));
    let status = quorumfs_tests::shell::run(&format!(
        "'{}' --node {} --token-file '{}' status",
        binary("quorumfs").display(),
        http.address(),
        cluster.data_directory(1).join("admin-token").display()
    ));
    assert!(
        String::from_utf8_lossy(&status.stdout).contains("public bucket: /apps/bucket"),
        "{status:?}"
    );
    app.ask("PUT", "/bucket/a", &public_read, "picture")
        .expect(&[200]);
    let reply = visitor
        .get_with("/bucket/a", ("range", "bytes=0-2"))
        .expect(&[206]);
    assert_eq!(
        (reply.text().as_str(), reply.header("x-amz-tagging-count")),
        ("pic", None)
    );
    assert_eq!(
        visitor.get_with("/a", ("host", "bucket.localhost")).text(),
        "picture"
    );
    visitor.get("/bucket/old").expect_error(404, "NoSuchKey");
    visitor
        .get("/bucket/a?response-content-type=text/html")
        .expect(&[400]);
    let upload = create(&app, "large", &[]);
    part(&app, &upload, 1, b"unfinished");
    app.get("/bucket/.snapshots/then/old").expect(&[200]);
    for target in [
        "/",
        "/bucket",
        "/bucket?versions",
        "/bucket?uploads",
        "/bucket?cors",
        "/bucket/a?tagging",
        "/apps/bucket/a",
        "/bucket/.snapshots/then/old",
        &upload,
    ] {
        visitor.get(target).expect_error(403, "AccessDenied");
    }
    for method in ["PUT", "DELETE"] {
        visitor
            .ask(method, "/bucket/a", "")
            .expect_error(403, "AccessDenied");
    }
    assert_eq!(app.get("/bucket?policyStatus").element("IsPublic"), "true");
    app.delete("/bucket?policy").expect_error(403, "AccessDenied");
    for target in ["/bucket?acl", "/bucket/a?acl"] {
        app.ask("PUT", target, &[("x-amz-acl", "private")], "")
            .expect_error(403, "AccessDenied");
    }
    for (agent, status) in [
        ("rclone/", 200),
        ("rclone/v1.60.1", 200),
        ("rclone/v1.61.0", 403),
        ("Boto3", 403),
    ] {
        let headers = [("x-amz-acl", "private"), ("user-agent", agent)];
        app.ask("PUT", "/bucket/b", &headers, "").expect(&[status]);
    }
    app.put("/bucket?publicAccessBlock", BLOCK)
        .expect_error(403, "AccessDenied");
    let acl = app.get("/bucket/a?acl");
    let policy = app.get("/bucket?policy").text();
    assert_eq!(acl.elements("Permission"), ["FULL_CONTROL", "READ"]);
    app.put("/bucket/a?acl", acl.text()).expect(&[200]);
    app.put("/bucket?policy", policy.replace(r#"{"AWS":["*"]}"#, r#""*""#))
        .expect(&[204]);
    app.put("/bucket?policy", policy.replace("GetObject", "PutObject"))
        .expect(&[501]);

    // The parts are as private in a public bucket that contains theirs.
    quorumfs(&cluster, "public add apps");
    let id = upload.rsplit('=').next().expect("an ID");
    visitor.get("/apps/bucket/a").expect(&[403]);
    let mount = cluster.mount();
    let open = |path: &str| set_permissions(mount.path(path), Permissions::from_mode(0o755)).expect("chmod");
    open("apps/bucket");
    visitor.get("/apps/bucket/a").expect(&[200]);
    visitor
        .get(&format!("/apps/bucket/.s3-uploads/{id}/00001"))
        .expect(&[403]);

    // A block holds against an administrator, within a public bucket, and above one.
    app.put("/payroll", "").expect(&[200]);
    app.put("/payroll/a", "private").expect(&[200]);
    open("apps/payroll");
    visitor.get("/apps/payroll/a").expect(&[200]);
    app.put("/payroll?publicAccessBlock", BLOCK).expect(&[200]);
    visitor.get("/apps/payroll/a").expect_error(403, "AccessDenied");
    http.ask("PUT", "/public-buckets/apps/payroll", "").expect(&[409]);
    quorumfs(&cluster, "public remove apps");
    other.put("/apps?publicAccessBlock", BLOCK).expect(&[200]);
    visitor.get("/bucket/a").expect_error(403, "AccessDenied");
    wait_for("the list shows the block", HANG, || {
        quorumfs(&cluster, "public").contains("public access block")
    });
    other.delete("/apps?publicAccessBlock").expect(&[204]);
    wait_for("the bucket is private", HANG, || {
        visitor.get("/apps/bucket/a").status == 403
    });

    // Only a directory that an administrator's restore has created becomes public again, also from the same
    // snapshot twice.
    http.ask("POST", "/snapshots", r#"{"name": "public"}"#)
        .expect(&[201]);
    let restore = "restore apps/bucket --at public";
    let delete = || http.ask("DELETE", "/dav/apps/bucket/", "").expect(&[204]);
    for _ in 0..2 {
        delete();
        assert!(quorumfs(&cluster, restore).contains("Public bucket: /apps/bucket\n"));
        wait_for("the links work again", HANG, || {
            visitor.get("/bucket/a").status == 200
        });
    }
    delete();
    ask_as(http, &token, "POST", "/restore/apps/bucket").expect(&[200]);
    visitor.get("/bucket/a").expect_error(403, "AccessDenied");
    delete();
    app.put("/bucket", "").expect(&[200]);
    assert!(quorumfs(&cluster, restore).contains("Public bucket: /apps/bucket (not served"));
    visitor.get("/bucket/a").expect_error(403, "AccessDenied");
    quorumfs(&cluster, "public add apps/bucket");

    // Another directory of the same name inherits nothing, and cannot take the name.
    http.ask("PUT", "/upload/bucket/a", "private").expect(&[201]);
    http.ask("PUT", "/public-buckets/bucket", "").expect(&[409]);
    cluster.restart(2);
    cluster.wait_ready();
    assert_eq!(visitor.get("/bucket/a").text(), "picture");
    for (from, to) in [
        ("/dav/apps/bucket", "/dav/apps/moved"),
        ("/dav/bucket", "/dav/apps/bucket"),
    ] {
        http.ask_with("MOVE", from, &[("destination", to)], "")
            .expect(&[201]);
    }
    for target in ["/bucket/a", "/moved/a"] {
        visitor.get(target).expect_error(403, "AccessDenied");
    }
    wait_for("the list shows the move", HANG, || {
        quorumfs(&cluster, "public").contains("not served")
    });
}

#[test]
fn cors_rules_belong_to_one_bucket() {
    let sandbox = Sandbox::light("s3-cors");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().guarded().start();
    let root = cluster.s3(1);
    let token = create_token(
        cluster.http(1),
        json!({"name": "app", "scope": "write", "directory": "apps", "s3": true}),
    );
    let app = root.with_keys(keys_of(&token));
    let browser = root.unsigned();
    let origin = ("origin", "https://app.test");
    let preflight = |target: &str, method: &str| {
        browser
            .ask_with(
                "OPTIONS",
                target,
                &[origin, ("access-control-request-method", method)],
                "",
            )
            .status
    };
    for s3 in [&root, &app] {
        s3.put("/bucket", "").expect(&[200]);
    }
    assert_eq!(preflight("/bucket/key", "GET"), 403);
    app.put("/bucket?cors", crate::s3::browser::cors_rules(origin.1))
        .expect(&[200]);
    assert_eq!(preflight("/bucket/key", "GET"), 200);
    assert_eq!(preflight("/bucket/key", "DELETE"), 403);
    for (s3, permitted) in [(&app, Some(origin.1)), (&root, None)] {
        let url = s3.presign("GET", "/bucket/key", 600);
        assert_eq!(preflight(&url, "GET") == 200, permitted.is_some());
        for (url, status) in [(url.clone(), 404), (url + "0", 403)] {
            let reply = browser.get_with(&url, origin).expect(&[status]);
            assert_eq!(reply.header("access-control-allow-origin"), permitted);
            assert_eq!(reply.header("vary"), Some("Origin"));
        }
    }
    browser
        .get_with("/bucket/key", origin)
        .expect_error(403, "AccessDenied");
    app.delete("/bucket?cors").expect(&[204]);
    app.get("/bucket?cors")
        .expect_error(404, "NoSuchCORSConfiguration");
    assert_eq!(preflight("/bucket/key", "GET"), 403);
}
