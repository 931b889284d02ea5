//! Single S3 objects: digests, preconditions, copies, deletes, and the directories that keys imply.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};

use quorumfs_tests::s3::S3;
use quorumfs_tests::{Cluster, Sandbox, shell};

const BODY: &str = "123456789";
const ETAG: &str = "\"25f9e794323b453885f5181f1b624d0b\"";
const MD5: (&str, &str) = ("content-md5", "JfnnlDI7RTiF9RgfG2JNCw==");
const CRC: (&str, &str) = ("x-amz-checksum-crc32", "y/Q5Jg==");
const WITH_CHECKSUM: (&str, &str) = ("x-amz-checksum-mode", "ENABLED");
const ABSENT: (&str, &str) = ("if-none-match", "*");

fn with_bucket(sandbox: &Sandbox) -> (Cluster<'_>, S3) {
    let cluster = Cluster::builder(sandbox).nodes(1).s3().start();
    let s3 = cluster.s3(1);
    s3.put("/box", "").expect(&[200]);
    (cluster, s3)
}

#[test]
fn object_is_verified_before_naming() {
    let sandbox = Sandbox::light("s3-objects");
    let (_cluster, s3) = with_bucket(&sandbox);
    let described = [
        CRC,
        ("content-type", "text/x-digits"),
        ("x-amz-meta-colour", "red"),
    ];
    assert_eq!(
        s3.ask("PUT", "/box/a", &described, BODY).expect(&[200]).etag(),
        ETAG
    );

    // The last chunk is so short that it is hashed in place, after the others were hashed on the blocking
    // pool.
    let large = b"abcdefg".repeat(300_000);
    for body in [&b""[..], b"other", &large] {
        for digest in [MD5, CRC] {
            s3.ask("PUT", "/box/a", &[digest], body)
                .expect_error(400, "BadDigest");
        }
        s3.ask(
            "PUT",
            "/box/a",
            &[("x-amz-content-sha256", &"0".repeat(64))],
            body,
        )
        .expect_error(400, "XAmzContentSHA256Mismatch");
    }
    assert_eq!(
        s3.put("/box/large", &large).expect(&[200]).etag(),
        "\"c0d21de69e80219c3061af13a71c600b\""
    );
    assert!(s3.get("/box/large").body == large);

    let whole = s3.ask("GET", "/box/a", &[WITH_CHECKSUM], "").expect(&[200]);
    assert_eq!(whole.text(), BODY);
    for (name, value) in described {
        assert_eq!(whole.header(name), Some(value));
    }
    let range = s3
        .ask("GET", "/box/a", &[WITH_CHECKSUM, ("range", "bytes=-2")], "")
        .expect(&[206]);
    assert_eq!((range.text().as_str(), range.header(CRC.0)), ("89", None));
    s3.ask("GET", "/box/a", &[("range", "bytes=9-")], "")
        .expect_error(416, "InvalidRange");
    let overridden = s3.head("/box/a?response-content-type=a%2Fb");
    assert_eq!(overridden.header("content-type"), Some("a/b"));
    assert_eq!(overridden.header("content-length"), Some("9"));
    let wanted = [("x-amz-object-attributes", "Checksum,ObjectSize")];
    let attributes = s3.ask("GET", "/box/a?attributes", &wanted, "");
    assert_eq!(attributes.element("ChecksumCRC32"), CRC.1);
    assert_eq!(attributes.element("ObjectSize"), "9");

    for (method, key, condition, status) in [
        ("GET", "/box/a", ("if-none-match", ETAG.trim_matches('"')), 304),
        ("GET", "/box/a", ("if-match", "other"), 412),
        ("PUT", "/box/a", ABSENT, 412),
        ("PUT", "/box/a", ("if-match", "other"), 412),
        ("PUT", "/box/a", ("if-none-match", ETAG), 501),
        ("PUT", "/box/b", ("if-match", ETAG), 404),
        ("PUT", "/box/b", ABSENT, 200),
        ("PUT", "/box/a", ("if-match", ETAG), 200),
        ("DELETE", "/box/a", ("if-match", ETAG), 412),
        ("DELETE", "/box/a", ("if-match", "*"), 204),
    ] {
        assert_eq!(
            s3.ask(method, key, &[condition], "").status,
            status,
            "{method} {key} {condition:?}"
        );
    }
    s3.get("/box/a").expect_error(404, "NoSuchKey");
    for method in ["GET", "PUT", "DELETE"] {
        s3.ask(method, "/none/a", &[], "")
            .expect_error(404, "NoSuchBucket");
    }
}

#[test]
fn copies_follow_their_directives_and_respect_snapshots_and_locks() {
    let sandbox = Sandbox::light("s3-copies");
    let (cluster, s3) = with_bucket(&sandbox);
    let colour = |key: &str| s3.head(key).header("x-amz-meta-colour").map(String::from);
    let copy = |to: &str, from: &str, more: &[(&str, &str)]| {
        s3.ask(
            "PUT",
            to,
            &[&[("x-amz-copy-source", from)][..], more].concat(),
            "",
        )
    };
    s3.ask("PUT", "/box/a", &[MD5, ("x-amz-meta-colour", "red")], BODY)
        .expect(&[200]);
    cluster
        .http(1)
        .post("/snapshots", r#"{"name": "then"}"#)
        .expect(&[201]);
    assert_eq!(copy("/box/d/b", "box/a", &[]).element("ETag"), ETAG);
    assert_eq!(colour("/box/d/b").as_deref(), Some("red"));
    copy("/box/d/b", "box/a", &[ABSENT]).expect(&[412]);
    copy("/box/c", "box/a", &[("x-amz-copy-source-if-none-match", ETAG)]).expect(&[412]);
    let long_ago = (
        "x-amz-copy-source-if-unmodified-since",
        "Mon, 1 Jan 2001 00:00:00 GMT",
    );
    copy("/box/c", "box/a", &[long_ago]).expect(&[412]);
    copy("/box/c", "box/a", &[("x-amz-copy-source-range", "bytes=0-1")]).expect_error(400, "InvalidArgument");
    copy("/box/c", "box/d", &[]).expect_error(404, "NoSuchKey");
    let checked = copy("/box/c", "box/a", &[("x-amz-checksum-algorithm", "CRC32")]);
    assert_eq!(checked.element("ChecksumCRC32"), CRC.1);
    copy("/box/a", "box/a", &[]).expect_error(400, "InvalidRequest");
    let replaced = copy("/box/a", "box/a", &[("x-amz-metadata-directive", "REPLACE")]);
    assert_eq!(
        (replaced.element("ETag").as_str(), colour("/box/a")),
        (ETAG, None)
    );

    let past = "/box/.snapshots/then/a";
    s3.delete("/box/a").expect(&[204]);
    assert_eq!(s3.get(past).expect(&[200]).text(), BODY);
    copy("/box/a", past, &[]).expect(&[200]);
    assert_eq!(colour("/box/a").as_deref(), Some("red"));
    s3.put(past, "").expect(&[403]);
    s3.delete(past).expect(&[403]);

    let lock = r#"<lockinfo xmlns="DAV:"><lockscope><exclusive/></lockscope><locktype><write/></locktype></lockinfo>"#;
    cluster.http(1).ask("LOCK", "/dav/box/a", lock).expect(&[200]);
    for refused in [
        s3.put("/box/a", ""),
        s3.delete("/box/a"),
        copy("/box/a", "box/c", &[]),
    ] {
        assert_eq!(refused.element("Code"), "Locked");
    }
    assert_eq!(s3.get("/box/a").text(), BODY);

    // A lock that prevents pruning does not fail the delete of a missing key.
    s3.put("/box/locked/file", "").expect(&[200]);
    cluster.http(1).delete("/dav/box/locked/file").expect(&[204]);
    cluster
        .http(1)
        .ask("LOCK", "/dav/box/locked/", lock)
        .expect(&[200]);
    s3.delete("/box/locked/file").expect(&[204]);

    let batch = "<Delete><Object><Key>c</Key></Object></Delete>";
    for (method, target, body) in [("POST", "/box?delete", batch), ("DELETE", "/box", "")] {
        s3.ask(method, target, &[("if-match", "\"other\"")], body)
            .expect_error(501, "NotImplemented");
    }
    s3.head("/box/c").expect(&[200]);
}

#[test]
fn only_implicit_directories_come_and_go_with_their_keys() {
    let sandbox = Sandbox::light("s3-folders");
    let (cluster, s3) = with_bucket(&sandbox);
    let mount = cluster.mount();
    let path = |name: &str| mount.path("box").join(name);
    fs::create_dir(path("made")).expect("mkdir");
    symlink("made", path("link")).expect("symlink");
    shell(&format!(
        "setfacl -d -m u::rwx,g::rwx,o::- '{}'",
        path("made").display()
    ));
    let keys = ["made/x/y/file", "made/marker/", "a/b/", "a/b/c/file", "a/file"];
    for key in keys.iter().chain(&["kept/"]) {
        s3.put(&format!("/box/{key}"), "").expect(&[200]);
    }
    let mode = |name| fs::metadata(path(name)).expect("stat").permissions().mode() & 0o777;
    assert_eq!(
        ["made/x/y/file", "made/x", "made/marker"].map(mode),
        [0o660, 0o770, 0o770]
    );
    assert_eq!(
        s3.head("/box/a/b/").expect(&[200]).header("content-length"),
        Some("0")
    );
    s3.head("/box/a/").expect(&[404]);
    s3.put("/box/data/", BODY).expect_error(400, "InvalidKey");
    for key in ["a", "kept", "a/file/", "a/file/below", "link", "link/x/y/file"] {
        let key = format!("/box/{key}");
        s3.put(&key, "").expect_error(409, "KeyConflict");
        s3.get(&key).expect_error(404, "NoSuchKey");
        s3.delete(&key).expect(&[204]);
    }

    let items = keys.iter().chain(&["absent", "../box/kept/"]);
    let items = Vec::from_iter(items.map(|key| format!("<Object><Key>{key}</Key></Object>"))).concat();
    let deleted = s3
        .post("/box?delete", format!("<Delete>{items}</Delete>"))
        .expect(&[200]);
    assert_eq!(deleted.elements("Deleted").len(), keys.len() + 1);
    assert_eq!(deleted.elements("Code"), ["InvalidKey"]);
    let exists = |name| fs::read_dir(path(name)).is_ok();
    assert_eq!(["made", "kept", "link"].map(exists), [true; 3]);
    assert_eq!(["a", "made/x", "made/marker"].map(exists), [false; 3]);

    // A tree from a mount has no keys for its directories, so it is deleted by its prefix once it has no
    // objects.
    for directory in ["tree/a/b", "tree/.s3-uploads"] {
        fs::create_dir_all(path(directory)).expect("mkdir");
    }
    for key in ["tree/a/marker/", "tree/.s3-uploads/file"] {
        let key = format!("/box/{key}");
        s3.put(&key, "").expect(&[200]);
        s3.delete("/box/tree/").expect(&[204]);
        assert!(exists("tree/a/b"));
        s3.head(&key).expect(&[200]);
        s3.delete(&key).expect(&[204]);
    }
    for (method, stays) in [("PUT", true), ("DELETE", false)] {
        cluster
            .http(1)
            .ask(method, "/snapshot-exclusions/box/tree/a", "")
            .expect(&[200, 201, 204]);
        s3.delete("/box/tree/").expect(&[204]);
        assert_eq!(exists("tree"), stays);
    }

    // An empty directory with a setting loses only its marker.
    s3.put("/box/private/", "").expect(&[200]);
    for (method, stays) in [("PUT", true), ("DELETE", false)] {
        cluster
            .http(1)
            .ask(method, "/snapshot-exclusions/box/private", "")
            .expect(&[200, 201, 204]);
        s3.delete("/box/private/").expect(&[204]);
        assert_eq!(exists("private"), stays);
        assert!(s3.get("/box?prefix=private").elements("Key").is_empty());
    }

    // A repeated delete prunes what an interrupted one has left.
    s3.put("/box/left/behind/file", "").expect(&[200]);
    fs::remove_file(path("left/behind/file")).expect("unlink");
    s3.delete("/box/left/behind/file").expect(&[204]);
    assert!(!exists("left"));

    // Pruning this many directories takes two commands.
    let deep = format!("/box/{}file", "deep/".repeat(70));
    s3.put(&deep, "").expect(&[200]);
    s3.delete(&deep).expect(&[204]);
    assert!(!exists("deep"));

    // Directories that S3 cannot see must not block a key.
    for key in ["hidden/1/file", "hidden/2/3/file"] {
        s3.put(&format!("/box/{key}"), "").expect(&[200]);
        fs::remove_file(path(key)).expect("unlink");
    }
    s3.put("/box/hidden", BODY).expect(&[200]);

    std::thread::scope(|scope| {
        for writer in 0..3 {
            let s3 = &s3;
            let key = format!("/box/busy/below/{writer}");
            scope.spawn(move || {
                for _ in 0..15 {
                    s3.put(&key, BODY).expect(&[200]);
                    s3.head(&key).expect(&[200]);
                    s3.delete(&key).expect(&[204]);
                }
            });
        }
    });
    assert!(!exists("busy"));
}

#[test]
fn plus_in_copy_source_means_space() {
    let sandbox = Sandbox::light("s3-copy-plus");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().start();
    let s3 = cluster.s3(1);
    s3.put("/bucket", "").expect(&[200]);
    s3.put("/bucket/a%20b", "space").expect(&[200]);
    s3.put("/bucket/a%2Bb", "plus").expect(&[200]);
    for (source, content) in [("/bucket/a+b", "space"), ("/bucket/a%2Bb", "plus")] {
        s3.ask("PUT", "/bucket/copy", &[("x-amz-copy-source", source)], "")
            .expect(&[200]);
        assert_eq!(s3.get("/bucket/copy").text(), content);
    }
}
