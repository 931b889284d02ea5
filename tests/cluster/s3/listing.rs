//! S3 buckets and listings, on trees that S3 and a mount have made.

use std::fs;
use std::os::unix::fs::symlink;

use quorumfs_tests::s3::{S3, encode};
use quorumfs_tests::{Cluster, Sandbox, posix};

/// Returns the keys and common prefixes of all pages, which the nodes serve in turn. Both versions of the
/// listing must agree.
#[track_caller]
fn list(nodes: &[S3], parameters: &str) -> Vec<String> {
    let versions = [
        ("", "NextMarker", "marker"),
        ("list-type=2&", "NextContinuationToken", "continuation-token"),
    ];
    let [first, second] = versions.map(|(version, element, parameter)| {
        let mut listed = Vec::new();
        let mut position = String::new();
        for s3 in nodes.iter().cycle() {
            let page = s3
                .get(&format!("/bucket?{version}{parameters}{position}"))
                .expect(&[200]);
            let mut entries = page.elements("Key");
            assert!(entries.is_sorted() && entries.len() <= 1000);
            // The first prefix is that of the request.
            entries.extend(page.elements("Prefix").into_iter().skip(1));
            entries.sort();
            assert!(listed.is_empty() || listed.last() < entries.first());
            listed.extend(entries);
            if page.element("IsTruncated") == "false" {
                break;
            }
            position = format!("&{parameter}={}", encode(&page.element(element)));
        }
        listed
    });
    assert_eq!(first, second);
    first
}

#[test]
fn listings_show_a_mounts_files_in_order_on_every_node() {
    let sandbox = Sandbox::light("s3-listing");
    let cluster = Cluster::builder(&sandbox).s3().start();
    let nodes = [1, 2, 3].map(|slot| cluster.s3(slot));
    let s3 = &nodes[0];
    let mount = cluster.mount_by_default();
    let path = |key: &str| mount.path(format!("bucket/{key}"));
    s3.get("/bucket").expect_error(404, "NoSuchBucket");
    fs::create_dir_all(path("empty")).expect("mkdir");
    for key in ["a/b/c", "a-b", "hidden/file", "marker/", "x%20%2B%26"] {
        s3.put(&format!("/bucket/{key}"), "").expect(&[200]);
    }
    s3.post("/bucket/unfinished?uploads", "").expect(&[200]);
    fs::remove_file(path("hidden/file")).expect("unlink");
    symlink("a", path("link")).expect("symlink");
    assert_eq!(list(&nodes, "max-keys=1"), ["a-b", "a/b/c", "marker/", "x +&"]);
    assert_eq!(
        list(&nodes, "delimiter=/&max-keys=2"),
        ["a-b", "a/", "empty/", "marker/", "x +&"]
    );
    assert_eq!(list(&nodes, "prefix=x&encoding-type=url"), ["x%20%2B%26"]);
    for nothing in ["prefix=link/", "prefix=../", "prefix=.s3-uploads/", "max-keys=0"] {
        assert!(list(&nodes, nothing).is_empty(), "{nothing}");
    }
    for invalid in ["max-keys=-1", "encoding-type=xml", "continuation-token=%21"] {
        s3.get(&format!("/bucket?list-type=2&{invalid}"))
            .expect_error(400, "InvalidArgument");
    }

    // The mount defers these changes, so the listing must recall its leases.
    fs::create_dir(path("flat")).expect("mkdir");
    let mut keys = Vec::from_iter((0..4200).map(|number| format!("flat/{number:04}")));
    for key in &keys {
        fs::write(path(key), "").expect("create");
    }
    assert!(list(&nodes, "prefix=flat/&max-keys=5000") == keys);
    for name in ["one", "two"] {
        fs::create_dir(mount.path(format!(".snapshots/{name}"))).expect("snapshot");
    }
    fs::rename(path(&keys.remove(0)), path("flat/last")).expect("rename");
    keys.push("flat/last".to_string());
    assert!(list(&nodes, "prefix=flat/") == keys);

    assert_eq!(
        list(&nodes, "prefix=.snapshots/one/flat/0000"),
        [".snapshots/one/flat/0000"]
    );
    assert_eq!(
        list(&nodes, "prefix=.snapshots/t&delimiter=/"),
        [".snapshots/two/"]
    );
    let versions = list(&nodes, "prefix=a/.snapshots/&max-keys=1");
    assert!(
        versions.ends_with(&["one", "two"].map(|name| format!("a/.snapshots/{name}/b/c"))),
        "{versions:?}"
    );
}

#[test]
fn buckets_are_directories_and_are_deleted_only_without_objects() {
    let sandbox = Sandbox::light("s3-buckets");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().start();
    let s3 = cluster.s3(1);
    let mount = cluster.mount_by_default();
    fs::create_dir(mount.path("My_Files")).expect("mkdir");
    fs::write(mount.path("file"), "").expect("create");
    s3.put("/bucket", "").expect(&[200]);
    s3.put("/My_Files", "")
        .expect_error(409, "BucketAlreadyOwnedByYou");
    s3.put("/file", "").expect_error(409, "BucketAlreadyExists");
    s3.put("/Not_Valid", "").expect_error(400, "InvalidBucketName");
    s3.head("/bucket").expect(&[200]);
    s3.get("/bucket?location").expect(&[200]);
    s3.delete("/file").expect_error(404, "NoSuchBucket");
    assert_eq!(s3.get("/").elements("Name"), ["My_Files", "bucket"]);
    let token = s3.get("/?max-buckets=1").element("ContinuationToken");
    assert_eq!(
        s3.get(&format!("/?continuation-token={token}")).elements("Name"),
        ["bucket"]
    );

    for number in 0..40 {
        fs::create_dir_all(mount.path(format!("bucket/{number}/empty"))).expect("mkdir");
    }
    s3.post("/bucket/unfinished?uploads", "").expect(&[200]);
    for key in ["/bucket/7/object", "/bucket/7/marker/"] {
        s3.put(key, "").expect(&[200]);
        s3.delete("/bucket").expect_error(409, "BucketNotEmpty");
        s3.delete(key).expect(&[204]);
    }
    symlink("target", mount.path("bucket/7/link")).expect("symlink");
    let rejection = s3.delete("/bucket").expect_error(409, "BucketNotEmpty");
    assert!(rejection.element("Message").contains("7/link"));
    assert!((0..40).all(|number| mount.path(format!("bucket/{number}/empty")).exists()));
    fs::remove_file(mount.path("bucket/7/link")).expect("unlink");
    for limited in ["bucket", "bucket/7/empty"] {
        posix::set_xattr(&mount.path(limited), "user.quorumfs.quota", b"bytes=1MiB", 0).expect("a quota");
    }
    let rejection = s3.delete("/bucket").expect_error(409, "BucketNotEmpty");
    assert!(rejection.element("Message").contains("7/empty/"));
    fs::remove_dir(mount.path("bucket/7/empty")).expect("rmdir");
    s3.delete("/bucket").expect_error(403, "AccessDenied");
    cluster.http(1).delete("/quota/bucket").expect(&[204]);
    s3.delete("/bucket").expect(&[204]);
    assert!(!mount.path("bucket").exists());
    s3.head("/bucket").expect(&[404]);
}
