//! After an eviction, deferred changes destroy nothing, and rejected files are saved in the recovery
//! directory.

use std::sync::atomic::Ordering::SeqCst;

use quorumfs_memory::Connection;
use quorumfs_proto::command::{NewInode, NewKind, RenameMode};
use quorumfs_proto::durability::RECOVERY_DIRECTORY;
use quorumfs_proto::quota::QuotaLimits;
use quorumfs_proto::{Attributes, FsError, InodeNumber, Name};

use super::closes::{content, leased_file, overwrite, two_mounts};
use super::held::{Mount, close, create, directory_of, write};
use super::support::ROOT;

async fn save(mount: &Mount, parent: InodeNumber, name: &str, data: &[u8]) -> InodeNumber {
    let (file, handle) = create(mount, parent, name).await;
    write(mount, handle, data).await;
    close(mount, handle).await.unwrap();
    file
}

async fn make_directory(mount: &Mount, parent: InodeNumber, name: &str) -> InodeNumber {
    mount.lookup(parent, name.as_bytes()).await.unwrap_err();
    let directory = NewInode {
        kind: NewKind::Directory,
        mode: 0o755,
        uid: 7,
        gid: 8,
    };
    mount
        .make_node(parent, name.as_bytes(), directory, 0, &[])
        .await
        .unwrap()
        .inode
}

pub(super) async fn find(mount: &Mount, path: &str) -> Result<Attributes, FsError> {
    let names = path.split('/').map(|name| Name::new(name.to_owned()).unwrap());
    mount.resolve(&Vec::from_iter(names)).await
}

pub(super) async fn text_at(mount: &Mount, path: &str) -> String {
    let file = find(mount, path)
        .await
        .unwrap_or_else(|error| panic!("{path}: {error}"));
    String::from_utf8(content(mount, file.inode).await.to_vec()).unwrap()
}

/// Returns the path of the only incident.
pub(super) async fn incident(mount: &Mount) -> String {
    let recovered = find(mount, RECOVERY_DIRECTORY).await.unwrap();
    let entries = mount
        .directories()
        .list_directory(recovered.inode, 0)
        .await
        .unwrap()
        .entries;
    let [entry] = &entries[..] else {
        panic!("one incident is expected: {entries:?}");
    };
    let attributes = entry.attributes.as_ref().unwrap();
    assert_eq!(attributes.mode, 0o700, "only the owner of the files may enter");
    format!("{RECOVERY_DIRECTORY}/{}", entry.name.as_bytes().escape_ascii())
}

pub(super) fn has_entries(mount: &Mount) -> bool {
    !mount.leases().lock().queue.is_empty()
}

#[tokio::test]
async fn p1_late_removal_spares_newer_write() {
    for (replaces, ends_session) in [(false, false), (true, false), (false, true), (true, true)] {
        let (cluster, one, other) = two_mounts();
        let unaffected = make_directory(&one, ROOT, "unaffected").await;
        let directory = directory_of(&one, "d").await;
        let notes = save(&one, directory, "notes", b"old").await;
        one.fsync_directory(directory).await.unwrap();
        if replaces {
            save(&one, directory, "new", b"saved").await;
            one.rename(directory, b"new", directory, b"notes", RenameMode::Replace)
                .await
                .unwrap();
        } else {
            one.unlink(directory, b"notes").await.unwrap();
        }
        assert!(has_entries(&one));
        cluster.evict(1).await;
        if ends_session {
            cluster.end_session(1);
            Connection::of(one.cluster()).renew(3);
        }
        overwrite(&other, notes, b"work").await;
        other.fsync_directory(ROOT).await.unwrap();
        for _ in 0..2 {
            assert_eq!(one.fsync_directory(directory).await, Err(FsError::Io));
        }
        assert_eq!(
            one.fsync_directory(ROOT).await,
            Err(FsError::Io),
            "the root reports every rejection"
        );
        assert_eq!(one.fsync_directory(unaffected).await, Ok(()));
        assert_eq!(text_at(&other, "d/notes").await, "work");
        if replaces {
            assert_eq!(
                text_at(&other, &format!("{}/d/notes", incident(&other).await)).await,
                "saved"
            );
        }
        assert_eq!(one.write_back().prepare_to_leave(true).await, Err(FsError::Io));
        assert_eq!(one.write_back().prepare_to_leave(true).await, Ok(()));
    }
}

#[tokio::test]
async fn late_changes_without_a_conflict_all_take_effect() {
    let (cluster, one, other) = two_mounts();
    let directory = directory_of(&one, "d").await;
    let old = save(&one, directory, "target", b"old").await;
    one.fsync_directory(directory).await.unwrap();
    // The mount's own write changes the version that its removal requires.
    overwrite(&one, old, b"older").await;
    save(&one, directory, "new", b"saved").await;
    one.rename(directory, b"new", directory, b"target", RenameMode::Replace)
        .await
        .unwrap();
    make_directory(&one, directory, "short").await;
    one.remove_directory(directory, b"short").await.unwrap();
    one.unlink(directory, b"first-0").await.unwrap();
    cluster.evict(1).await;
    other.unlink(directory, b"first-0").await.unwrap();
    one.fsync_directory(directory).await.unwrap();
    assert_eq!(text_at(&other, "d/target").await, "saved");
    for gone in ["d/new", "d/short", RECOVERY_DIRECTORY] {
        assert_eq!(find(&other, gone).await, Err(FsError::NotFound));
    }
}

#[tokio::test]
async fn a_removal_in_time_ignores_writes_through_an_open_file() {
    let (_cluster, one, other) = two_mounts();
    let directory = directory_of(&one, "d").await;
    let log = save(&one, directory, "log", b"old").await;
    one.fsync_directory(directory).await.unwrap();
    let handle = other.open(log, libc::O_WRONLY.into()).await.unwrap().handle;
    one.unlink(directory, b"log").await.unwrap();
    assert!(has_entries(&one));
    write(&other, handle, b"more").await;
    other.fsync(handle).await.unwrap();
    one.fsync_directory(directory).await.unwrap();
    assert_eq!(find(&other, "d/log").await, Err(FsError::NotFound));
}

#[tokio::test]
async fn p1_a_rejected_directory_keeps_its_files_and_their_sources_stay() {
    let (cluster, one, other) = two_mounts();
    let directory = directory_of(&one, "d").await;
    save(&one, directory, "source", b"only copy").await;
    one.fsync_directory(directory).await.unwrap();
    let out = make_directory(&one, directory, "out").await;
    let copy = save(&one, out, "copy", b"only copy").await;
    one.unlink(directory, b"source").await.unwrap();
    save(&one, directory, "unrelated", b"fine").await;
    cluster.evict(1).await;
    make_directory(&other, directory, "out").await;
    let handle = one.open(copy, libc::O_RDONLY.into()).await.unwrap().handle;
    assert_eq!(
        one.fsync(handle).await,
        Err(FsError::Io),
        "it is not where its program put it"
    );
    let stored = format!("{}/d/out/copy", incident(&other).await);
    for path in ["d/source", &stored] {
        assert_eq!(text_at(&other, path).await, "only copy");
    }
    let found = find(&other, &stored).await.unwrap();
    assert_eq!((found.mode, found.uid, found.gid), (0o640, 7, 8));
    assert_eq!(text_at(&other, "d/unrelated").await, "fine");
}

#[tokio::test]
async fn p1_late_rmdir_spares_used_directory() {
    let (cluster, one, other) = two_mounts();
    let parent = directory_of(&one, "d").await;
    let directory = make_directory(&one, parent, "spool").await;
    one.fsync_directory(parent).await.unwrap();
    one.remove_directory(parent, b"spool").await.unwrap();
    assert!(has_entries(&one));
    cluster.evict(1).await;
    save(&other, directory, "done", b"").await;
    other.unlink(directory, b"done").await.unwrap();
    assert_eq!(one.fsync_directory(parent).await, Err(FsError::Io));
    assert_eq!(find(&other, "d/spool").await.unwrap().inode, directory);
}

#[tokio::test]
async fn p1_conflicting_late_close_is_saved() {
    for removes in [false, true] {
        let (cluster, one, other) = two_mounts();
        let file = leased_file(&one).await;
        assert!(overwrite(&one, file, b"of one").await);
        cluster.evict(1).await;
        if removes {
            other.unlink(ROOT, b"file").await.unwrap();
        } else {
            overwrite(&other, file, b"of the other").await;
        }
        assert_eq!(one.fsync_directory(ROOT).await, Err(FsError::Io));
        assert_eq!(
            text_at(&other, &format!("{}/file", incident(&other).await)).await,
            "of one"
        );
    }
}

#[tokio::test]
async fn p1_after_a_rejection_no_later_close_overwrites_anything() {
    let (cluster, one, other) = two_mounts();
    let index = leased_file(&one).await;
    let directory = directory_of(&one, "d").await;
    save(&one, directory, "taken", b"of one").await;
    assert!(overwrite(&one, index, b"later").await);
    cluster.evict(1).await;
    save(&other, directory, "taken", b"of the other").await;
    one.write_back().drain_queue().await;
    let incident = incident(&other).await;
    assert_eq!(text_at(&other, "file").await, "first");
    assert_eq!(text_at(&other, &format!("{incident}/file")).await, "later");
    assert_eq!(text_at(&other, &format!("{incident}/d/taken")).await, "of one");
}

#[tokio::test]
async fn p1_source_outlives_uncommitted_copy() {
    let (cluster, one, other) = two_mounts();
    let directory = directory_of(&one, "d").await;
    save(&one, directory, "source", b"only copy").await;
    let elsewhere = save(&one, ROOT, "elsewhere", b"readable").await;
    one.fsync_directory(directory).await.unwrap();
    save(&one, directory, "copy", b"only copy").await;
    one.unlink(directory, b"source").await.unwrap();
    cluster.is_full.store(true, SeqCst);
    assert_eq!(one.fsync_directory(directory).await, Err(FsError::NoSpace));
    cluster.evict(1).await;
    assert_eq!(text_at(&other, "d/source").await, "only copy");
    assert_eq!(content(&one, elsewhere).await, "readable");
    cluster.is_full.store(false, SeqCst);
    one.write_back().drain_queue().await;
    assert_eq!(one.fsync_directory(directory).await, Ok(()));
    assert_eq!(text_at(&other, "d/copy").await, "only copy");
    assert_eq!(find(&other, "d/source").await, Err(FsError::NotFound));
}

#[tokio::test]
async fn p1_late_rename_spares_newer_write() {
    let (cluster, one, other) = two_mounts();
    let directory = directory_of(&one, "d").await;
    save(&one, directory, "config", b"old").await;
    let temporary = save(&one, directory, "temporary", b"new").await;
    one.fsync_directory(directory).await.unwrap();
    one.rename(directory, b"temporary", directory, b"config", RenameMode::Replace)
        .await
        .unwrap();
    assert!(has_entries(&one));
    cluster.evict(1).await;
    overwrite(&other, temporary, b"half").await;
    assert_eq!(one.fsync_directory(directory).await, Err(FsError::Io));
    assert_eq!(text_at(&other, "d/config").await, "old");
    assert_eq!(text_at(&other, "d/temporary").await, "half");
}

#[tokio::test]
async fn stalled_queue_stays_readable() {
    let (cluster, one, _) = two_mounts();
    let directory = directory_of(&one, "d").await;
    save(&one, directory, "kept", b"kept").await;
    save(&one, directory, "moved", b"moved").await;
    one.fsync_directory(directory).await.unwrap();
    let names_in = async |directory| {
        let page = one.directories().list_directory(directory, 0).await.unwrap();
        let names = page.entries.iter().map(|entry| entry.name.to_string());
        let mut names = Vec::from_iter(names.filter(|name| !name.starts_with("first-")));
        names.sort();
        names
    };
    let new = make_directory(&one, directory, "new").await;
    save(&one, new, "file", b"queued").await;
    one.lookup(directory, b"renamed").await.unwrap_err();
    one.rename(directory, b"moved", directory, b"renamed", RenameMode::Replace)
        .await
        .unwrap();
    cluster.is_full.store(true, SeqCst);
    assert_eq!(one.fsync_directory(directory).await, Err(FsError::NoSpace));
    // The cache ends with the leases.
    one.leases().lock().view.clear();
    assert_eq!(names_in(ROOT).await, ["d"]);
    assert_eq!(names_in(directory).await, ["kept", "new", "renamed"]);
    assert_eq!(names_in(new).await, ["file"]);
    for (parent, name, text) in [
        (directory, "kept", "kept"),
        (directory, "renamed", "moved"),
        (new, "file", "queued"),
    ] {
        let file = one.lookup(parent, name.as_bytes()).await.unwrap();
        assert_eq!(file.size, text.len() as u64);
        assert_eq!(content(&one, file.inode).await, text);
    }
    for parent in [directory, new] {
        assert_eq!(one.lookup(parent, b"moved").await, Err(FsError::NotFound));
    }
    assert!(has_entries(&one));
}

#[tokio::test]
async fn conflict_at_full_quota_is_saved() {
    for (bytes, inodes) in [(Some(1), None), (None, Some(1))] {
        let (cluster, one, other) = two_mounts();
        let notes = leased_file(&one).await;
        let directory = directory_of(&one, "d").await;
        save(&one, directory, "film", b"large").await;
        one.fsync_directory(directory).await.unwrap();
        assert!(overwrite(&one, notes, b"too late").await);
        save(&one, directory, "new", b"mine").await;
        cluster.evict(1).await;
        overwrite(&other, notes, b"work").await;
        save(&other, directory, "new", b"theirs").await;
        other.fsync_directory(ROOT).await.unwrap();
        for limited in [ROOT, directory] {
            let limits = Some(QuotaLimits { bytes, inodes });
            other.set_quota(limited, limits).await.unwrap();
        }
        cluster.count_for_quotas();
        assert_eq!(one.fsync_directory(directory).await, Err(FsError::Io));
        assert!(!has_entries(&one));
        let saved = incident(&other).await;
        assert_eq!(text_at(&other, &format!("{saved}/file")).await, "too late");
        assert_eq!(text_at(&other, &format!("{saved}/d/new")).await, "mine");
        one.unlink(directory, b"film").await.unwrap();
    }
}
