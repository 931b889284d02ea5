//! A recovered file has all its data, or says by its name that it does not.

use quorumfs_memory::Connection;
use quorumfs_memory::MemoryCluster;
use quorumfs_proto::command::AttributeChanges;
use quorumfs_proto::quota::QuotaLimits;
use quorumfs_proto::snapshot::{SnapshotAction, SnapshotKind};
use quorumfs_proto::{FsError, InodeNumber, Name};

use super::closes::{content, leased_file, overwrite, two_mounts};
use super::held::Mount;
use super::rejections::{find, incident};
use super::support::{ROOT, close, create_with, read_write, write};

/// Returns the name and the content of the only recovered file.
async fn only_copy(mount: &Mount) -> (String, String) {
    let directory = find(mount, &incident(mount).await).await.unwrap();
    let page = mount
        .directories()
        .list_directory(directory.inode, 0)
        .await
        .unwrap();
    let [entry] = &page.entries[..] else {
        panic!("one file is expected: {:?}", page.entries);
    };
    let text = String::from_utf8(content(mount, entry.inode).await.to_vec()).unwrap();
    (String::from_utf8(entry.name.as_bytes().to_vec()).unwrap(), text)
}

/// Writes "!" at `offset`, and leaves it in the queue.
async fn write_late(mount: &Mount, file: InodeNumber, offset: u64) {
    let handle = mount.open(file, read_write()).await.unwrap().handle;
    write(mount, handle, offset, b"!").await;
    close(mount, handle).await;
    assert!(mount.dirty_bytes() > 0);
}

/// Ends the sessions that keep removed files.
fn free_removed(cluster: &MemoryCluster, one: &Mount, other: &Mount) {
    for (session, mount) in [(1, one), (2, other)] {
        cluster.end_session(session);
        Connection::of(mount.cluster()).renew(session + 2);
    }
    cluster.reclaim();
}

async fn act(mount: &Mount, file: InodeNumber, step: &str) {
    match step {
        "edit" => drop(overwrite(mount, file, b"F").await),
        "extend" => drop(overwrite(mount, file, b"First and more").await),
        "remove" => mount.unlink(ROOT, b"file").await.unwrap(),
        "shorten" => {
            let changes = AttributeChanges {
                size: Some(2),
                ..AttributeChanges::default()
            };
            mount.set_attributes(file, None, changes).await.unwrap();
        }
        "close" | "open" => {
            let changes = AttributeChanges {
                mode: Some(if step == "close" { 0o700 } else { 0o755 }),
                ..AttributeChanges::default()
            };
            mount.set_attributes(ROOT, None, changes).await.unwrap();
        }
        "limit" => {
            let limits = QuotaLimits {
                bytes: Some(1),
                inodes: None,
            };
            mount.set_quota(ROOT, Some(limits)).await.unwrap();
        }
        name => {
            let create = SnapshotAction::Create(Name::new(name.to_owned()).unwrap(), SnapshotKind::Manual);
            mount.snapshots().change_snapshots(create).await.unwrap();
        }
    }
    mount.sync_all(false).await.unwrap();
}

/// One mount takes the first steps, and appends to "first". The other takes the second ones before that is
/// committed. A step in capitals takes a snapshot.
#[tokio::test]
async fn p1_copy_is_whole_or_named_partial() {
    for (before, after, name, text) in [
        ("", "edit", "file", "First!"),
        ("", "extend", "file", "First!"),
        ("", "remove", "file.partial", "\0\0\0\0\0!"),
        ("", "shorten", "file.partial", "fi\0\0\0!"),
        ("", "edit limit", "file.partial", "\0\0\0\0\0!"),
        ("A", "remove", "file", "first!"),
        ("A", "shorten B", "file", "first!"),
        ("A", "edit B remove C", "file", "first!"),
        ("", "edit A shorten B remove", "file", "First!"),
        ("A edit", "remove", "file.partial", "first!"),
    ] {
        let (cluster, one, other) = two_mounts();
        let file = leased_file(&one).await;
        for step in before.split_whitespace() {
            act(&one, file, step).await;
        }
        write_late(&one, file, 5).await;
        cluster.evict(1).await;
        for step in after.split_whitespace() {
            act(&other, file, step).await;
        }
        cluster.count_for_quotas();
        free_removed(&cluster, &one, &other);
        assert_eq!(one.fsync_directory(ROOT).await, Err(FsError::Io));
        assert_eq!(
            only_copy(&other).await,
            (name.into(), text.into()),
            "{before}, {after}"
        );
    }
}

#[tokio::test]
async fn version_from_a_closed_directory_is_only_for_root() {
    for (before, reader) in [("open A edit", 7), ("close A open", 7), ("close A edit open", 0)] {
        let (cluster, one, other) = two_mounts();
        let file = leased_file(&one).await;
        for step in before.split_whitespace() {
            act(&one, file, step).await;
        }
        write_late(&one, file, 5).await;
        cluster.evict(1).await;
        act(&other, file, "remove").await;
        free_removed(&cluster, &one, &other);
        assert_eq!(one.fsync_directory(ROOT).await, Err(FsError::Io));
        let directory = find(&other, &incident(&other).await).await.unwrap();
        assert_eq!(directory.uid, reader, "{before}");
    }
}

#[tokio::test]
async fn holes_of_the_writer_are_not_missing() {
    let (cluster, one, other) = two_mounts();
    let file = leased_file(&one).await;
    write_late(&one, file, 7).await;
    cluster.evict(1).await;
    act(&other, file, "edit").await;
    assert_eq!(one.fsync_directory(ROOT).await, Err(FsError::Io));
    assert_eq!(only_copy(&other).await, ("file".into(), "First\0\0!".into()));
}

#[tokio::test]
async fn long_name_keeps_the_suffix() {
    let (cluster, one, other) = two_mounts();
    let name = "ü".repeat(127);
    let (file, handle) = create_with(&one, &name, b"first").await;
    close(&one, handle).await;
    write_late(&one, file, 5).await;
    cluster.evict(1).await;
    other.unlink(ROOT, name.as_bytes()).await.unwrap();
    other.sync_all(false).await.unwrap();
    free_removed(&cluster, &one, &other);
    assert_eq!(one.fsync_directory(ROOT).await, Err(FsError::Io));
    assert!(only_copy(&other).await.0.ends_with("ü.partial"));
}
