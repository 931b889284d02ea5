//! Tests of ZIP archives, which Info-ZIP's `unzip` reads.

use std::fs::{self, File};
use std::io::{Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use http_body_util::BodyExt as _;
use quorumfs_client::ClusterExt as _;
use quorumfs_proto::Attributes;
use quorumfs_proto::command::{AttributeChanges, SetTime};

use super::*;
use crate::files::budget::{MemoryBudget, Purpose};
use crate::files::zip_framing::ZipFraming;

/// Runs `unzip` in `directory`, and returns its output if it succeeds.
fn unzip(directory: &Path, arguments: &str) -> Option<String> {
    let output = std::process::Command::new("unzip")
        .args(arguments.split(' '))
        .current_dir(directory)
        .envs([("LC_ALL", "C.UTF-8"), ("TZ", "EST5")])
        .output()
        .expect("run unzip");
    output
        .status
        .success()
        .then(|| String::from_utf8(output.stdout).unwrap())
}

/// Returns the attributes of a file with one byte.
async fn small_file() -> Attributes {
    let rest = Rest::start().await;
    rest.put("file", "x").await;
    let ClientHandle::Ready(filesystem) = ready(&rest.client) else {
        panic!("not connected");
    };
    filesystem.lookup(InodeNumber::ROOT, b"file").await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn zip_keeps_names_times_and_modes() {
    let rest = Rest::start().await;
    let content = bytes(2_500_000);
    rest.put("caf%C3%A9/12:30/large", content.clone()).await;
    rest.put("..%5Cup%FF", "odd").await;
    rest.put("a%5Cb", "same").await;
    rest.put("a%255Cb", "same").await;
    rest.put("nothing", "").await;
    rest.link_to("link", "café/12:30").await;
    rest.make(InodeNumber::ROOT, "empty", NewKind::Directory).await;
    rest.make(InodeNumber::ROOT, "pipe", NewKind::Fifo).await;
    let inode = Target::Inode(rest.make(InodeNumber::ROOT, "script", NewKind::File).await);
    let mtime = std::time::UNIX_EPOCH + Duration::from_secs(1_000_000_001);
    let changes = AttributeChanges {
        mode: Some(0o4750),
        mtime: Some(SetTime::At(mtime.into())),
        ..AttributeChanges::default()
    };
    let change = Command::single(Operation::SetAttributes { inode, changes });
    rest.client.mutate(change, &[]).await.unwrap();

    let reply = rest.get("/archive/?format=zip").await;
    assert_eq!(reply.header("content-type"), "application/zip");
    assert!(reply.header("content-disposition").ends_with("files.zip"));
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("all.zip"), &reply.body).unwrap();
    // With -K, a setuid bit would be restored.
    unzip(directory.path(), "-K all.zip").unwrap();
    let top = directory.path().join("files");
    assert!(fs::read(top.join("link/large")).unwrap() == content);
    assert_eq!(fs::read(top.join("..%5Cup%FF")).unwrap(), b"odd");
    assert!(top.join("a%5Cb").exists() && top.join("a%5Cb~").exists());
    assert_eq!(fs::read(top.join("nothing")).unwrap(), b"");
    assert!(top.join("empty").is_dir() && top.join("link").is_symlink() && !top.join("pipe").exists());
    let script = top.join("script").metadata().unwrap();
    assert_eq!(
        (script.mode() & 0o7777, script.modified().unwrap()),
        (0o750, mtime)
    );

    let overlapping = "/archive/caf%C3%A9?format=zip&only=12:30/large&only=12:30&only=12%3A30";
    fs::write(
        directory.path().join("some.zip"),
        rest.get(overlapping).await.body,
    )
    .unwrap();
    assert_eq!(
        unzip(directory.path(), "-Z1 some.zip").unwrap(),
        "café/12:30/\ncafé/12:30/large\n"
    );
    assert_eq!(
        rest.get("/archive/?format=rar").await.failure(),
        (400, "invalid_parameter".into())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_zip_is_not_an_archive() {
    let rest = Rest::start().await;
    rest.put("d/a", "complete").await;
    rest.put("d/b", bytes(20_000_000)).await;
    let inode = rest.get("/files").await.json()[1]["inode"].as_u64().unwrap();
    let request = Request::get("/archive/d?format=zip").body(Body::empty()).unwrap();
    let mut body = rest.send(request).await.into_body();
    let mut received = Vec::new();
    while !received.windows(3).any(|name| name == b"d/b") {
        received.extend(body.frame().await.unwrap().unwrap().into_data().unwrap());
    }
    // Removes whole chunks of the version that is being read.
    for piece in 0..19 * 32 {
        rest.write(inode, piece * (32 << 10), &[0xAA; 32 << 10]).await;
    }
    while let Ok(frame) = body.frame().await.expect("the download must not end normally") {
        received.extend(frame.into_data().unwrap());
    }
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("cut.zip"), received).unwrap();
    assert_eq!(unzip(directory.path(), "-l cut.zip"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn zip_exceeds_32_bit_limits() {
    let small = small_file().await;
    let directory = tempfile::tempdir().unwrap();
    let mut file = File::create(directory.path().join("large.zip")).unwrap();
    let mut zip = ZipFraming::new(MemoryBudget::default().empty(Purpose::ZipIndex, None));
    let large = Attributes {
        size: 4097 << 20,
        ..small.clone()
    };
    file.write_all(&zip.head(b"large", &large, None).unwrap())
        .unwrap();
    let zeros = vec![0; 1 << 20];
    for _ in 0..4097 {
        zip.count(&zeros).unwrap();
    }
    file.seek(SeekFrom::Current(large.size as i64)).unwrap();
    let mut rest = Vec::new();
    for number in 0..1 << 16 {
        rest.extend(zip.head(format!("{number}").as_bytes(), &small, None).unwrap());
        zip.count(b"x").unwrap();
        rest.push(b'x');
    }
    file.write_all(&[&rest[..], &zip.finish().unwrap()].concat())
        .unwrap();
    let summary = unzip(directory.path(), "-Zt large.zip").unwrap();
    assert!(
        summary.starts_with(&format!("65537 files, {} bytes", large.size + 65_536)),
        "{summary}"
    );
    assert_eq!(unzip(directory.path(), "-p large.zip 65535").unwrap(), "x");
}

#[tokio::test(flavor = "multi_thread")]
async fn zip_indexes_share_a_budget() {
    let small = small_file().await;
    let budget = MemoryBudget::default();
    let _others = budget.fill(10_000);
    let [mut first, mut second] = [(); 2].map(|()| ZipFraming::new(budget.empty(Purpose::ZipIndex, None)));
    let mut added = (0..100).map(|number| first.head(&[b'0' + number], &small, None));
    assert!(added.next().unwrap().is_ok() && added.any(|head| head.is_err()));
    let index = first.finish().unwrap();
    assert!(
        second.head(b"a", &small, None).is_err(),
        "the index has not been sent"
    );
    drop(index);
    second.head(b"a", &small, None).unwrap();
    drop(second);
    assert_eq!(budget.used_bytes(Purpose::ZipIndex), 0);
}
