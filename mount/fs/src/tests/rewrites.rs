//! With `durability=fsync`, `open(O_TRUNC)` is deferred, and takes effect together with the new content.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use quorumfs_memory::MemoryCluster;
use quorumfs_proto::command::{AttributeChanges, Privileges, RenameMode, SetTime};
use quorumfs_proto::lock::LockOwner;
use quorumfs_proto::{FsError, InodeNumber, Operation, Timestamp};

use super::absences::saved;
use super::closes::{content, leased_file, overwrite, two_mounts};
use super::deferred_appends::{append, open_for_appends};
use super::held::{Mount, close, write};
use super::locks::exclusive;
use super::rejections::{incident, text_at};
use super::support::{self, ROOT, create_with, pattern, read, read_write, written_operations};
use crate::{AtRisk, Durability, Filesystem, FsOptions, Handle};

async fn truncate(mount: &Mount, file: InodeNumber, handle: Option<Handle>) {
    let changes = AttributeChanges {
        size: Some(0),
        privileges: Some(Privileges::Drop),
        ..AttributeChanges::default()
    };
    assert_eq!(mount.set_attributes(file, handle, changes).await.unwrap().size, 0);
}

/// Sends the kernel's requests for `open(O_TRUNC)`.
async fn open_empty(mount: &Mount, file: InodeNumber) -> Handle {
    let handle = mount.open(file, read_write()).await.unwrap().handle;
    truncate(mount, file, None).await;
    handle
}

/// Acts like a shell's redirection, and returns whether the commit was deferred.
async fn rewrite(mount: &Mount, file: InodeNumber, data: &[u8]) -> bool {
    let handle = open_empty(mount, file).await;
    mount.flush(handle).await.unwrap();
    write(mount, handle, data).await;
    close(mount, handle).await.unwrap();
    mount.dirty_bytes() > 0
}

async fn another_file(mount: &Mount, name: &str) -> InodeNumber {
    let (file, handle) = create_with(mount, name, b"another").await;
    close(mount, handle).await.unwrap();
    file
}

/// Returns the length of the new content in each replacement that was sent.
fn replacements(cluster: &MemoryCluster) -> Vec<u32> {
    let length = |operation| match operation {
        Operation::ReplaceContent { extents, .. } => {
            Some(extents.iter().map(|extent| extent.length).sum::<u32>())
        }
        _ => None,
    };
    written_operations(cluster)
        .into_iter()
        .filter_map(length)
        .collect()
}

#[tokio::test]
async fn rewrites_share_one_command() {
    let (cluster, one, other) = two_mounts();
    let files = [leased_file(&one).await, another_file(&one, "second").await];
    one.fsync_directory(ROOT).await.unwrap();
    let before = cluster.commands.lock().len();
    for length in (2..20).rev() {
        for file in files {
            assert!(rewrite(&one, file, &vec![b'x'; length]).await);
        }
    }
    for file in files {
        assert_eq!(content(&other, file).await, "xx");
    }
    assert_eq!(cluster.commands.lock().len(), before + 1);
    assert_eq!(replacements(&cluster), [2, 2]);
}

#[tokio::test]
async fn every_uploaded_chunk_is_committed() {
    let (cluster, one, other) = two_mounts();
    let file = leased_file(&one).await;
    let slow = cluster.put_gate.write().await;
    for length in [60_000, 50_000, 40_000] {
        assert!(rewrite(&one, file, &pattern(length, 1)).await);
    }
    drop(slow);
    assert_eq!(support::contents(&other, "file").await, pattern(40_000, 1));
    assert_eq!(replacements(&cluster), [60_000, 50_000, 40_000]);
}

#[tokio::test]
async fn truncation_hides_older_data() {
    let (_cluster, one, _) = two_mounts();
    let file = leased_file(&one).await;
    assert!(overwrite(&one, file, b"q").await);
    let handle = open_empty(&one, file).await;
    assert_eq!(content(&one, file).await, "");
    support::write(&one, handle, 2, b"x").await;
    let appender = open_for_appends(&one, file, 0).await;
    assert!(append(&one, appender, "y").await);
    let seen = one.attributes(file, None).await.unwrap();
    assert_eq!((seen.size, seen.allocated_bytes), (4, 2));
    assert_eq!(read(&one, handle, 0, 100).await, "\0\0xy");
    one.fsync(handle).await.unwrap();
    support::write(&one, handle, 5, b"z").await;
    one.fsync(handle).await.unwrap();
    assert_eq!(read(&one, handle, 0, 100).await, "\0\0xy\0z");
}

#[tokio::test]
async fn attributes_follow_the_content() {
    let (cluster, one, other) = two_mounts();
    let file = leased_file(&one).await;
    let handle = open_empty(&one, file).await;
    write(&one, handle, b"new").await;
    let mtime = Timestamp::default().plus_nanoseconds(7);
    let changes = AttributeChanges {
        mtime: Some(SetTime::At(mtime)),
        mode: Some(0o4755),
        ..AttributeChanges::default()
    };
    one.set_attributes(file, None, changes).await.unwrap();
    close(&one, handle).await.unwrap();
    assert!(replacements(&cluster).is_empty());
    let seen = other.attributes(file, None).await.unwrap();
    assert_eq!((seen.size, seen.mtime, seen.mode), (3, mtime, 0o4755));
    assert_eq!(replacements(&cluster), [3]);
}

#[tokio::test]
async fn readers_do_not_split_rewrites() {
    let (_cluster, one, _) = two_mounts();
    let file = leased_file(&one).await;
    write(&one, open_empty(&one, file).await, b"half").await;
    assert_eq!(content(&one, file).await, "half");
    assert!(one.leases().lock().queue.is_empty());
}

#[tokio::test]
async fn p5_others_see_the_truncation() {
    let (_cluster, one, other) = two_mounts();
    let file = leased_file(&one).await;
    open_empty(&one, file).await;
    assert!(one.dirty_bytes() > 0);
    assert_eq!(content(&other, file).await, "");
}

#[tokio::test]
async fn p1_close_waits_after_a_trigger() {
    for trigger in ["sync", "close", "append", "lock"] {
        let (cluster, one, _) = two_mounts();
        let file = leased_file(&one).await;
        let later = another_file(&one, "later").await;
        let handle = open_empty(&one, file).await;
        match trigger {
            "sync" => one.fsync(handle).await.unwrap(),
            "close" => assert!(overwrite(&one, later, b"x").await),
            "append" => assert!(append(&one, open_for_appends(&one, later, 0).await, "x").await),
            _ => {
                one.locks()
                    .lock(handle, exclusive(LockOwner::Process(1)), false)
                    .await
                    .unwrap();
            }
        }
        write(&one, handle, b"new").await;
        one.flush(handle).await.unwrap();
        assert_eq!(cluster.extents_of(file)[0].length, 3, "{trigger}");
    }
}

#[tokio::test]
async fn p1_other_truncations_stay_durable() {
    for reason in ["setting", "ftruncate", "no writer", "setuid"] {
        let (cluster, one, _) = two_mounts();
        let setting = Operation::SetDefersRewrites(reason != "setting");
        one.apply_atomically(vec![setting]).await.unwrap();
        let file = leased_file(&one).await;
        let changes = AttributeChanges {
            mode: (reason == "setuid").then_some(0o4755),
            ..AttributeChanges::default()
        };
        one.set_attributes(file, None, changes).await.unwrap();
        let flags = if reason == "no writer" {
            libc::O_RDONLY
        } else {
            libc::O_WRONLY
        };
        let handle = one.open(file, flags.into()).await.unwrap().handle;
        truncate(&one, file, (reason == "ftruncate").then_some(handle)).await;
        assert!(cluster.extents_of(file).is_empty(), "{reason}");
    }
}

#[tokio::test]
async fn p1_lone_truncation_commits_by_age() {
    let cluster = MemoryCluster::new();
    let at_risk: &AtRisk = Box::leak(Box::default());
    let options = FsOptions {
        durability: Durability::Fsync,
        at_risk: Some(at_risk),
        ..FsOptions::default()
    };
    let one = Filesystem::with_leases(cluster.connect(1), options, &Arc::default());
    let file = leased_file(&one).await;
    close(&one, open_empty(&one, file).await).await.unwrap();
    assert_eq!(at_risk.describe(), ["uncommitted writes"]);
    while !at_risk.describe().is_empty() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(cluster.extents_of(file).is_empty());
}

#[tokio::test]
async fn p1_full_disks_keep_old_content() {
    let (cluster, one, other) = two_mounts();
    let file = leased_file(&one).await;
    assert!(rewrite(&one, file, b"new").await);
    cluster.is_full.store(true, SeqCst);
    assert_eq!(one.fsync_directory(ROOT).await, Err(FsError::NoSpace));
    assert_eq!(cluster.extents_of(file)[0].length, 5);
    cluster.is_full.store(false, SeqCst);
    assert_eq!(content(&other, file).await, "new");
}

#[tokio::test]
async fn p1_late_rewrites_take_effect() {
    let (cluster, one, other) = two_mounts();
    let file = leased_file(&one).await;
    // Too large to share a command, so the second relies on the version after the first.
    for length in [30_000, 20_000] {
        assert!(rewrite(&one, file, &pattern(length, 1)).await);
    }
    cluster.evict(1).await;
    assert_eq!(content(&other, file).await, "first");
    one.fsync_directory(ROOT).await.unwrap();
    assert_eq!(support::contents(&other, "file").await, pattern(20_000, 1));
}

#[tokio::test]
async fn p1_rejected_rewrite_destroys_nothing() {
    let (cluster, one, other) = two_mounts();
    let file = leased_file(&one).await;
    let source = another_file(&one, "source").await;
    // Each owner would get an incident.
    let same_owner = AttributeChanges {
        uid: Some(one.attributes(file, None).await.unwrap().uid),
        ..AttributeChanges::default()
    };
    one.set_attributes(source, None, same_owner).await.unwrap();
    one.fsync_directory(ROOT).await.unwrap();
    assert!(rewrite(&one, file, b"superseded").await);
    let handle = open_empty(&one, file).await;
    support::write(&one, handle, 1, b"x").await;
    close(&one, handle).await.unwrap();
    assert!(rewrite(&one, source, b"").await);
    cluster.evict(1).await;
    overwrite(&other, file, b"newer").await;
    assert_eq!(one.fsync_directory(ROOT).await, Err(FsError::Io));
    for mount in [&one, &other] {
        assert_eq!(content(mount, file).await, "newer");
        assert_eq!(content(mount, source).await, "another");
    }
    let saved = format!("{}/file", incident(&other).await);
    assert_eq!(text_at(&other, &saved).await, "\0x");
}

#[tokio::test]
async fn rejected_truncation_fences_its_writer() {
    let (cluster, one, other) = two_mounts();
    let file = leased_file(&one).await;
    assert!(rewrite(&one, file, b"closed").await);
    let handle = open_empty(&one, file).await;
    cluster.evict(1).await;
    overwrite(&other, file, b"newer").await;
    assert_eq!(one.fsync_directory(ROOT).await, Err(FsError::Io));
    for _ in 0..2 {
        let late = one.write(
            handle,
            crate::WritePosition::At(0),
            "x".into(),
            Privileges::Keep,
            Default::default(),
        );
        assert_eq!(late.await, Err(FsError::Io));
    }
    assert_eq!(content(&other, file).await, "newer");
    let saved = format!("{}/file", incident(&other).await);
    assert_eq!(text_at(&other, &saved).await, "closed");
}

#[tokio::test]
async fn late_rewrite_spares_renamed_file() {
    let (cluster, one, other) = two_mounts();
    let file = another_file(&one, "report").await;
    assert!(rewrite(&one, file, b"late").await);
    cluster.evict(1).await;
    other
        .rename(ROOT, b"report", ROOT, b"kept", RenameMode::Replace)
        .await
        .unwrap();
    assert_eq!(one.fsync_directory(ROOT).await, Err(FsError::Io));
    assert_eq!(content(&other, file).await, "another");
    assert_eq!(content(&other, saved(&other, "report").await.inode).await, "late");
}

#[tokio::test]
async fn late_rewrite_precedes_own_rename() {
    let (cluster, one, other) = two_mounts();
    let file = another_file(&one, "report").await;
    assert_eq!(one.lookup(ROOT, b"final").await, Err(FsError::NotFound));
    assert!(rewrite(&one, file, b"late").await);
    one.rename(ROOT, b"report", ROOT, b"final", RenameMode::Replace)
        .await
        .unwrap();
    assert!(one.dirty_bytes() > 0);
    cluster.evict(1).await;
    assert_eq!(one.fsync_directory(ROOT).await, Ok(()));
    assert_eq!(support::contents(&other, "final").await, b"late");
}

#[tokio::test]
async fn attributes_follow_rejected_data() {
    for truncates in [true, false] {
        let (cluster, one, other) = two_mounts();
        let files = [
            another_file(&one, "edited").await,
            another_file(&one, "next").await,
        ];
        let mtime = Timestamp::from_unix_ns(7);
        for file in files {
            let handle = one.open(file, read_write()).await.unwrap().handle;
            if truncates {
                truncate(&one, file, None).await;
            }
            write(&one, handle, b"the copy").await;
            let changes = AttributeChanges {
                mode: Some(0o666),
                mtime: Some(SetTime::At(mtime)),
                ..AttributeChanges::default()
            };
            one.set_attributes(file, None, changes).await.unwrap();
            close(&one, handle).await.unwrap();
        }
        cluster.evict(1).await;
        overwrite(&other, files[0], b"private").await;
        assert_eq!(one.sync_all(false).await, Err(FsError::Io));
        assert_eq!(one.sync_all(false).await, Ok(()));
        for (file, name) in files.into_iter().zip(["edited", "next"]) {
            let kept = other.attributes(file, None).await.unwrap();
            let copy = saved(&other, name).await;
            assert!(kept.mode == 0o644 && kept.mtime != mtime, "{name}: {kept:?}");
            assert_eq!((copy.mode, copy.mtime, copy.size), (0o666, mtime, 8), "{name}");
        }
    }
}
