//! Multipart uploads across nodes, beside a mount, and under a quota.

use std::fs;
use std::os::unix::fs::FileExt as _;

use nix::sys::signal::Signal;
use quorumfs_tests::environment::{Finally, HANG, wait_for};
use quorumfs_tests::http::Reply;
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::s3::S3;
use quorumfs_tests::{Cluster, Sandbox, posix};

const PART_BYTES: usize = 5 << 20;

/// Creates an upload in the bucket `bucket`, and returns its target.
pub fn create(s3: &S3, key: &str, headers: &[(&str, &str)]) -> String {
    let created = s3.ask("POST", &format!("/bucket/{key}?uploads"), headers, "");
    format!(
        "/bucket/{key}?uploadId={}",
        created.expect(&[200]).element("UploadId")
    )
}

/// Uploads a part, and returns its element for [`complete`].
pub fn part(s3: &S3, upload: &str, number: u16, data: &[u8]) -> String {
    element(
        number,
        &s3.put(&format!("{upload}&partNumber={number}"), data)
            .expect(&[200])
            .etag(),
    )
}

fn element(number: u16, etag: &str) -> String {
    format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>")
}

pub fn complete(s3: &S3, upload: &str, headers: &[(&str, &str)], parts: &str) -> Reply {
    s3.ask(
        "POST",
        upload,
        headers,
        format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"),
    )
}

#[test]
fn an_upload_completes_once_on_any_node_and_counts_once() {
    let sandbox = Sandbox::light("s3-multipart");
    let cluster = Cluster::builder(&sandbox).s3().start();
    let mount = cluster.mount();
    let nodes = [1, 2, 3].map(|slot| cluster.s3(slot));
    let [a, b, c] = &nodes;
    a.put("/bucket", "").expect(&[200]);
    posix::set_xattr(&mount.path("bucket"), "user.quorumfs.quota", b"bytes=6MiB", 0).expect("a quota");

    let upload = create(
        a,
        "new/key",
        &[
            ("x-amz-meta-colour", "red"),
            ("x-amz-checksum-algorithm", "CRC32"),
        ],
    );
    let data = Vec::from_iter((0..PART_BYTES).map(|at| (at % 251) as u8));
    let replaced = part(c, &upload, 7, b"replaced");
    let parts = part(b, &upload, 2, &data) + &part(a, &upload, 7, b"123456789");
    part(a, &upload, 5, b"unused");
    assert_eq!(
        a.put(&format!("{upload}&partNumber=8"), &data[..1 << 20])
            .element("Code"),
        "QuotaExceeded"
    );
    let page = c.get(&format!("{upload}&part-number-marker=2&max-parts=1"));
    assert_eq!(page.elements("PartNumber"), ["5"]);
    assert_eq!(page.element("IsTruncated"), "true");
    assert!(c.get("/bucket").expect(&[200]).elements("Key").is_empty());
    complete(a, &upload, &[], &replaced).expect_error(400, "InvalidPart");
    complete(a, &upload.replace("new/key", "other"), &[], &parts).expect_error(404, "NoSuchUpload");

    let finish = |s3: &S3| {
        complete(s3, &upload, &[("if-none-match", "*")], &parts)
            .expect(&[200])
            .element("ETag")
    };
    let etags = std::thread::scope(|scope| {
        let racers = [a, b, c].map(|s3| scope.spawn(move || finish(s3)));
        racers.map(|racer| racer.join().expect("a completion"))
    });
    let head = b.head("/bucket/new/key");
    assert!(head.etag().ends_with("-2\""));
    assert_eq!(etags, [head.etag(), head.etag(), finish(c)]);
    assert_eq!(head.header("x-amz-meta-colour"), Some("red"));
    complete(a, &upload, &[], &replaced).expect_error(404, "NoSuchUpload");
    assert!(fs::read(mount.path("bucket/new/key")).expect("read") == [&data[..], b"123456789"].concat());
    assert!(!mount.path("bucket/.s3-uploads").exists());

    let last = c
        .ask(
            "GET",
            "/bucket/new/key?partNumber=2",
            &[("x-amz-checksum-mode", "ENABLED")],
            "",
        )
        .expect(&[206]);
    assert_eq!(last.text(), "123456789");
    assert_eq!(last.header("x-amz-mp-parts-count"), Some("2"));
    assert_eq!(last.header("x-amz-checksum-crc32"), Some("y/Q5Jg=="));
    c.get("/bucket/new/key?partNumber=3")
        .expect_error(416, "InvalidPartNumber");
    let attributes = c.ask(
        "GET",
        "/bucket/new/key?attributes",
        &[("x-amz-object-attributes", "ObjectParts")],
        "",
    );
    assert_eq!(attributes.elements("Size"), ["5242880", "9"]);

    // A part that a mount has changed is not used, and a failed condition leaves the upload intact.
    let upload = create(a, "new/key", &[]);
    let parts = part(a, &upload, 1, b"genuine");
    let id = upload.rsplit('=').next().expect("an ID");
    fs::write(mount.path(format!("bucket/.s3-uploads/{id}/00001")), "changed").expect("write");
    complete(b, &upload, &[], &parts).expect_error(400, "InvalidPart");
    part(a, &upload, 1, b"genuine");
    for condition in [("if-none-match", "*"), ("if-match", "\"other\"")] {
        complete(b, &upload, &[condition], &parts).expect_error(412, "PreconditionFailed");
        b.ask("POST", "/bucket/new/key?uploads", &[condition], "")
            .expect_error(412, "PreconditionFailed");
    }
    complete(b, &upload, &[("if-match", &head.etag())], &parts).expect(&[200]);
    assert_eq!(c.get("/bucket/new/key").text(), "genuine");

    // This source has more extents than one operation shares.
    let source = fs::File::create(mount.path("bucket/source")).expect("create");
    for at in 0..1100u64 {
        source.write_all_at(&at.to_be_bytes(), at * 16).expect("write");
    }
    drop(source);
    let upload = create(a, "copy", &[]);
    let headers = [
        ("x-amz-copy-source", "/bucket/source"),
        ("x-amz-copy-source-range", "bytes=7-17590"),
    ];
    let copied = b
        .ask("PUT", &format!("{upload}&partNumber=1"), &headers, "")
        .expect(&[200]);
    complete(c, &upload, &[], &element(1, &copied.element("ETag"))).expect(&[200]);
    assert!(
        a.get("/bucket/copy").body[..] == fs::read(mount.path("bucket/source")).expect("read")[7..=17590]
    );

    // Hard links cheaply make more parts than one command shares. They must not be a way around the quota.
    let upload = create(a, "large", &[]);
    let etag = a
        .put(&format!("{upload}&partNumber=1"), &data)
        .expect(&[200])
        .etag();
    let directory = mount
        .path("bucket/.s3-uploads")
        .join(upload.rsplit('=').next().expect("an ID"));
    for number in 2..=120 {
        fs::hard_link(directory.join("00001"), directory.join(format!("{number:05}"))).expect("link");
    }
    let parts = String::from_iter((1..=120).map(|number| element(number, &etag)));
    assert_eq!(complete(b, &upload, &[], &parts).element("Code"), "QuotaExceeded");
    posix::set_xattr(&mount.path("bucket"), "user.quorumfs.quota", b"bytes=1GiB", 0).expect("a quota");
    complete(b, &upload, &[], &parts).expect(&[200]);
    assert!(c.get("/bucket/large?partNumber=120").body[..] == data[..]);
}

#[test]
fn uploads_are_listed_in_pages_until_they_are_aborted() {
    let sandbox = Sandbox::light("s3-uploads");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().start();
    let s3 = cluster.s3(1);
    s3.post("/bucket/key?uploads", "")
        .expect_error(404, "NoSuchBucket");
    s3.put("/bucket", "").expect(&[200]);
    let uploads = ["z", "a", "d/2", "a", "d/1"].map(|key| create(&s3, key, &[]));
    assert_eq!(s3.get("/bucket?uploads&prefix=d").elements("Key"), ["d/1", "d/2"]);
    let mut markers = String::new();
    for expected in [
        uploads[1].as_str(),
        &uploads[3],
        "/bucket/d/?uploadId=",
        &uploads[0],
    ] {
        let page = s3.get(&format!("/bucket?uploads&delimiter=%2F&max-uploads=1{markers}"));
        let key = page.element("NextKeyMarker");
        let id = page.element("NextUploadIdMarker");
        assert_eq!(format!("/bucket/{key}?uploadId={id}"), expected);
        assert_eq!(page.elements("UploadId").concat(), id);
        assert_eq!(page.element("IsTruncated"), (key != "z").to_string());
        markers = format!("&key-marker={}&upload-id-marker={id}", key.replace('/', "%2F"));
    }
    for id in ["..", "a%2Fb", "unknown"] {
        s3.delete(&format!("/bucket/a?uploadId={id}"))
            .expect_error(404, "NoSuchUpload");
    }
    for upload in &uploads {
        part(&s3, upload, 10_000, b"data");
        s3.delete(upload).expect(&[204]);
        s3.put(&format!("{upload}&partNumber=1"), "late")
            .expect_error(404, "NoSuchUpload");
    }
    assert!(
        s3.get("/bucket?uploads")
            .expect(&[200])
            .elements("Key")
            .is_empty()
    );

    let empty = create(&s3, "empty", &[]);
    complete(&s3, &empty, &[], &part(&s3, &empty, 1, b"")).expect(&[200]);
    assert_eq!(s3.get("/bucket/empty").expect(&[200]).text(), "");
    s3.post("/bucket/empty/below?uploads", "")
        .expect_error(409, "KeyConflict");
}

#[test]
fn an_upload_ends_without_waiting_for_a_mount_that_works_elsewhere() {
    let sandbox = Sandbox::light("s3-paused-mount");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().start();
    let s3 = cluster.s3(1);
    let mount = cluster.mount_with(MountOptions::by_default());
    s3.put("/bucket", "").expect(&[200]);
    s3.put("/elsewhere", "").expect(&[200]);
    let [completed, aborted] = ["a", "b"].map(|key| create(&s3, key, &[]));
    let parts = part(&s3, &completed, 1, b"data");
    part(&s3, &aborted, 1, b"data");
    for number in 0..20 {
        fs::write(mount.path(format!("elsewhere/{number}")), "data").expect("write");
    }
    mount.signal(Signal::SIGSTOP);
    let _resume = Finally(|| mount.signal(Signal::SIGCONT));
    // A request would time out before the mount is evicted.
    complete(&s3, &completed, &[], &parts).expect(&[200]);
    s3.delete(&aborted).expect(&[204]);
}

#[test]
fn finished_upload_frees_its_quota() {
    let sandbox = Sandbox::light("s3-part-quota");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().start();
    let s3 = cluster.s3(1);
    let mount = cluster.mount();
    s3.put("/bucket", "").expect(&[200]);
    posix::set_xattr(&mount.path("bucket"), "user.quorumfs.quota", b"bytes=48KiB", 0).expect("a quota");
    let data = vec![7; 32 << 10];
    for _ in 0..3 {
        let [completed, aborted] = ["a", "b"].map(|key| create(&s3, key, &[]));
        part(&s3, &aborted, 1, &data);
        s3.delete(&aborted).expect(&[204]);
        complete(&s3, &completed, &[], &part(&s3, &completed, 1, &data)).expect(&[200]);
        s3.put("/bucket/small", "data").expect(&[200]);
        s3.delete("/bucket/a").expect(&[204]);
        s3.delete("/bucket/small").expect(&[204]);
    }

    // A setting of the directory of the uploads outlasts them.
    let upload = create(&s3, "a", &[]);
    let uploads = mount.path("bucket/.s3-uploads");
    posix::set_xattr(&uploads, "user.quorumfs.quota", b"bytes=1MiB", 0).expect("a quota");
    s3.delete(&upload).expect(&[204]);
    s3.delete("/bucket").expect_error(409, "BucketNotEmpty");
    assert!(uploads.exists());
}

#[test]
fn completion_works_on_full_disks() {
    let sandbox = Sandbox::light("s3-full");
    let builder = Cluster::builder(&sandbox).nodes(1).s3();
    let cluster = builder.data_directory(1, sandbox.small_disk("disk", 700)).start();
    let s3 = cluster.s3(1);
    s3.put("/bucket", "").expect(&[200]);
    let upload = create(&s3, "new/key", &[]);
    let parts = part(&s3, &upload, 1, &vec![7; PART_BYTES]) + &part(&s3, &upload, 2, b"end");
    let filler = fs::File::create(cluster.data_directory(1).join("filler")).expect("create");
    // This is less than new changes need in the log, and more than a completion needs. Filling until the node
    // notices would take the rest too, because it checks its disk only now and then.
    const LEFT_BYTES: u64 = 20 << 20;
    let mut size = 0;
    wait_for("the disk is full", HANG, || {
        let space = nix::sys::statvfs::fstatvfs(&filler).expect("statvfs");
        size += (space.blocks_available() * space.fragment_size()).saturating_sub(LEFT_BYTES);
        let length = size.try_into().expect("a small disk");
        nix::fcntl::posix_fallocate(&filler, 0, length).expect("leave the node its reserve");
        s3.put("/bucket/probe", "").status == 507
    });
    complete(&s3, &upload, &[], &parts).expect(&[200]);
    assert_eq!(
        s3.ask("GET", "/bucket/new/key", &[("range", "bytes=-4")], "")
            .text(),
        "\u{7}end"
    );
}

#[test]
fn condition_of_the_creation_holds_at_completion() {
    let sandbox = Sandbox::light("s3-early-condition");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().start();
    let s3 = cluster.s3(1);
    s3.put("/bucket", "").expect(&[200]);
    let upload = create(&s3, "key", &[("if-none-match", "*")]);
    let parts = part(&s3, &upload, 1, b"second");
    s3.put("/bucket/key", "first").expect(&[200]);
    complete(&s3, &upload, &[], &parts).expect_error(412, "PreconditionFailed");
    s3.delete("/bucket/key").expect(&[204]);
    let location = complete(&s3, &upload, &[], &parts)
        .expect(&[200])
        .element("Location");
    assert_eq!(location, format!("{}/bucket/key", s3.endpoint()));
}
