//! A mount that returns from an absence undoes nothing, and goes on if nobody has touched its files.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorumfs_memory::Connection;
use quorumfs_memory::MemoryCluster;
use quorumfs_proto::command::{AttributeChanges, FileRange, Privileges, RenameMode};
use quorumfs_proto::lock::{LockOwner, LockRange};
use quorumfs_proto::{Attributes, FsError, InodeNumber};

use super::closes::two_mounts;
use super::held::Mount;
use super::locks::exclusive;
use super::rejections::{find, incident};
use super::space::{limit, try_write};
use super::support::{ROOT, close, contents, create_with, pattern, write};
use crate::{Allocation, Handle, OpenFlags};

/// The process of the service, which is also the one in [`exclusive`].
const SERVICE: u32 = 7;
const APPEND: i32 = libc::O_WRONLY | libc::O_APPEND;
const FENCED: Result<(), FsError> = Err(FsError::Io);

/// Returns two mounts with the files "log" and "table", on which neither has a write lease.
async fn with_files() -> (Arc<MemoryCluster>, Mount, Mount) {
    let (cluster, one, other) = two_mounts();
    for name in ["log", "table"] {
        let (_, handle) = create_with(&other, name, b"old").await;
        close(&other, handle).await;
        inode(&one, name).await;
    }
    (cluster, one, other)
}

async fn inode(mount: &Mount, name: &str) -> InodeNumber {
    mount.lookup(ROOT, name.as_bytes()).await.unwrap().inode
}

async fn open(mount: &Mount, name: &str, flags: i32, process: u32) -> Handle {
    let flags = OpenFlags {
        process,
        ..flags.into()
    };
    mount.open(inode(mount, name).await, flags).await.unwrap().handle
}

pub(super) async fn save(mount: &Mount, name: &str, data: &[u8]) {
    let handle = open(mount, name, libc::O_RDWR, 1).await;
    write(mount, handle, 0, data).await;
    mount.fsync(handle).await.unwrap();
    close(mount, handle).await;
}

/// Returns the copy of the top-level file `name` in the recovery directory.
pub(super) async fn saved(mount: &Mount, name: &str) -> Attributes {
    find(mount, &format!("{}/{name}", incident(mount).await))
        .await
        .unwrap()
}

async fn saved_text(mount: &Mount, name: &str) -> bytes::Bytes {
    super::closes::content(mount, saved(mount, name).await.inode).await
}

#[tokio::test]
async fn every_route_is_checked() {
    let routes = [
        "write",
        "direct",
        "append",
        "pages",
        "ftruncate",
        "truncate",
        "punch",
        "copy",
        "unlink",
        "rename",
    ];
    for (route, is_alone) in routes
        .into_iter()
        .flat_map(|route| [(route, false), (route, true)])
    {
        let (cluster, one, other) = with_files().await;
        let (_, source) = create_with(
            &one,
            "source",
            &vec![1; if route == "copy" { 2 << 20 } else { 1 }],
        )
        .await;
        let flags = match route {
            "direct" => libc::O_RDWR | libc::O_DIRECT,
            "append" => APPEND,
            "truncate" | "unlink" | "rename" => libc::O_RDONLY,
            _ => libc::O_RDWR,
        };
        let file = inode(&one, "log").await;
        let handle = open(&one, "log", flags, SERVICE).await;
        one.fsync(handle).await.unwrap();
        cluster.evict(1).await;
        if !is_alone {
            save(&other, "log", b"new").await;
        }
        let shorten = AttributeChanges {
            size: Some(1),
            ..AttributeChanges::default()
        };
        let range = FileRange {
            offset: 0,
            length: 2 << 20,
        };
        let punch = Allocation {
            clears: true,
            extends: false,
        };
        let changed = match route {
            "pages" => one.write_pages(handle, 0, "x".into()).await.map(drop),
            "ftruncate" => one.set_attributes(file, Some(handle), shorten).await.map(drop),
            "truncate" => one.set_attributes(file, None, shorten).await.map(drop),
            "punch" => one.allocate(handle, range, punch, Privileges::Keep).await,
            "copy" => one
                .copy_range(source, range, handle, 0, Privileges::Keep)
                .await
                .map(drop),
            "unlink" => one.unlink(ROOT, b"log").await,
            "rename" => one
                .rename(ROOT, b"table", ROOT, b"log", RenameMode::Replace)
                .await
                .map(drop),
            _ => try_write(&one, handle, 0, b"x").await,
        };
        let synced = changed.and(one.fsync(handle).await);
        if is_alone {
            assert_eq!(synced, Ok(()), "{route}");
        } else {
            assert_eq!(synced, FENCED, "{route}");
            assert_eq!(contents(&other, "log").await, b"new", "{route}");
        }
    }
}

#[tokio::test]
async fn conflict_fences_the_whole_process() {
    let (cluster, one, other) = with_files().await;
    let (_, unrelated) = create_with(&one, "unrelated", b"old").await;
    let log = open(&one, "log", libc::O_RDWR, SERVICE).await;
    let table = open(&one, "table", libc::O_RDWR, SERVICE).await;
    write(&one, table, 0, b"c").await;
    write(&one, unrelated, 0, b"c").await;
    cluster.evict(1).await;
    save(&other, "log", b"new").await;
    // Seeing the new version does not make it the base.
    let changed = inode(&one, "log").await;
    assert_eq!(
        [one.fsync(table).await, try_write(&one, log, 0, b"x").await],
        [FENCED; 2]
    );
    assert_eq!(
        [SERVICE, 1].map(|process| one.require_unfenced(changed, || process)),
        [FENCED, Ok(())]
    );
    assert_eq!(one.require_removable(1, || SERVICE, ROOT, b"log").await, FENCED);
    assert_eq!(one.fsync(unrelated).await, Ok(()));
    assert_eq!(contents(&other, "table").await, b"old");
    assert_eq!(saved_text(&other, "table").await, "cld");
    assert_eq!(
        [one.fsync_directory(ROOT).await, one.fsync_directory(ROOT).await],
        [FENCED, Ok(())]
    );
    save(&one, "table", b"restarted").await;
}

#[tokio::test]
async fn new_handle_does_not_share_the_conflict() {
    let (cluster, one, other) = with_files().await;
    let old = open(&one, "log", libc::O_RDWR, SERVICE).await;
    write(&one, old, 1, b"xx").await;
    cluster.evict(1).await;
    save(&other, "log", b"new").await;
    save(&one, "log", b"f").await;
    assert_eq!(contents(&other, "log").await, b"few");
}

#[tokio::test]
async fn killed_service_leaves_no_late_append() {
    for syncs in [true, false] {
        let (cluster, one, other) = with_files().await;
        let log = open(&one, "log", APPEND, SERVICE).await;
        write(&one, log, 0, b"1").await;
        if syncs {
            one.fsync(log).await.unwrap();
        }
        write(&one, log, 0, b"2").await;
        close(&one, log).await;
        assert!(one.dirty_bytes() > 0);
        cluster.evict(1).await;
        save(&other, "log", b"new13").await;
        assert_eq!(one.sync_all(true).await.is_err(), syncs);
        assert_eq!(
            contents(&other, "log").await,
            if syncs { "new13" } else { "new132" }.as_bytes()
        );
    }
}

#[tokio::test]
async fn shared_files_go_on() {
    let (cluster, one, other) = with_files().await;
    let log = open(&one, "log", APPEND, SERVICE).await;
    let table = open(&one, "table", libc::O_RDWR, SERVICE).await;
    for round in 0..4 {
        if round == 2 {
            cluster.evict(1).await;
            save(&other, "log", b"new").await;
        }
        save(&other, "table", b"new").await;
        write(&one, table, 3 + round, b"x").await;
        one.fsync(table).await.unwrap();
    }
    write(&one, log, 0, b"er").await;
    one.fsync(log).await.unwrap();
    assert_eq!(contents(&other, "table").await, b"newxxxx");
    assert_eq!(contents(&other, "log").await, b"newer");
}

#[tokio::test]
async fn locks_cover_foreign_writes() {
    for is_held in [true, false] {
        let (cluster, one, other) = with_files().await;
        let log = open(&one, "log", libc::O_RDWR, SERVICE).await;
        let table = open(&one, "table", libc::O_RDWR, SERVICE).await;
        let owner = LockOwner::Process(1);
        one.locks().lock(table, exclusive(owner), false).await.unwrap();
        if !is_held {
            one.locks().unlock(table, owner, LockRange::WHOLE).await.unwrap();
        }
        cluster.evict(1).await;
        save(&other, "table", b"new").await;
        write(&one, log, 0, b"x").await;
        one.fsync(log).await.unwrap();
        if !is_held {
            one.locks().lock(table, exclusive(owner), false).await.unwrap();
        }
        write(&one, table, 0, b"f").await;
        one.fsync(table).await.unwrap();
        assert_eq!(contents(&other, "table").await, b"few");
    }
}

#[tokio::test]
async fn lost_lock_fences_other_files() {
    let (cluster, one, other) = with_files().await;
    let guard = open(&one, "log", libc::O_RDONLY, 0).await;
    let table = open(&one, "table", libc::O_RDWR, SERVICE).await;
    one.locks()
        .lock(guard, exclusive(LockOwner::Flock(guard)), false)
        .await
        .unwrap();
    write(&one, table, 0, b"c").await;
    cluster.end_session(1);
    let (journal, _) = create_with(&other, "log-journal", b"new").await;
    Connection::of(one.cluster()).renew(3);
    let removable = async |process: u32| one.require_removable(1, || process, ROOT, b"log-journal").await;
    assert_eq!([removable(SERVICE).await, removable(1).await], [FENCED, Ok(())]);
    let flags = OpenFlags {
        process: SERVICE,
        ..libc::O_RDWR.into()
    };
    assert_eq!(one.require_removable(1, || SERVICE, ROOT, b"logo").await, Ok(()));
    assert_eq!(inode(&one, "log-journal").await, journal);
    assert_eq!(one.open(journal, flags).await.map(drop), FENCED);
    one.release(guard).await.unwrap();
    assert_eq!(removable(SERVICE).await, Ok(()));
    assert_eq!(one.fsync(table).await, FENCED);
    // This stands in for the commit by age, which saves the data.
    assert_eq!(one.commit_all().await, FENCED);
    assert_eq!(contents(&other, "table").await, b"old");
    assert_eq!(saved_text(&other, "table").await, "cld");
}

#[tokio::test]
async fn large_file_is_saved_as_ranges() {
    let (cluster, one, other) = with_files().await;
    save(&other, "table", &pattern(100_000, 1)).await;
    limit(&cluster, &other, 150_000).await;
    let table = open(&one, "table", libc::O_RDWR, SERVICE).await;
    write(&one, table, 2, b"late").await;
    cluster.evict(1).await;
    save(&other, "table", b"new").await;
    assert_eq!(one.fsync(table).await, FENCED);
    assert_eq!(saved_text(&other, "table.partial").await, "\0\0late");
}

#[tokio::test]
async fn moving_back_does_not_share_a_file() {
    let (cluster, one, other) = with_files().await;
    open(&one, "log", libc::O_RDONLY, 2).await;
    for mount in [&one, &other, &one] {
        save(mount, "log", b"old").await;
    }
    let log = open(&one, "log", libc::O_RDWR, SERVICE).await;
    write(&one, log, 0, b"x").await;
    cluster.evict(1).await;
    save(&other, "log", b"new").await;
    assert_eq!(one.fsync(log).await, FENCED);
}

#[tokio::test]
async fn write_before_absence_is_no_conflict() {
    let (cluster, one, other) = with_files().await;
    let log = open(&one, "log", libc::O_RDWR, SERVICE).await;
    save(&other, "log", b"new").await;
    // As the refresh does within a keep-alive interval.
    one.mount.open.update(&[find(&one, "log").await.unwrap()]);
    save(&one, "table", b"in contact").await;
    cluster.evict(1).await;
    inode(&one, "table").await;
    write(&one, log, 0, b"f").await;
    assert_eq!(one.fsync(log).await, Ok(()));
}

#[tokio::test]
async fn old_mapping_cannot_use_new_handle() {
    let (cluster, one, other) = with_files().await;
    let old = open(&one, "log", libc::O_RDWR, SERVICE).await;
    cluster.evict(1).await;
    save(&other, "log", b"new").await;
    let new = open(&one, "log", libc::O_RDWR, 2).await;
    assert_eq!(one.write_pages(new, 0, "x".into()).await, Err(FsError::Io));
    one.release(old).await.unwrap();
    assert_eq!(one.write_pages(new, 0, "x".into()).await, Ok(1));
}

#[tokio::test]
async fn removal_may_wait_in_its_lookup() {
    let (cluster, one, other) = with_files().await;
    let step = one.begin_path_step();
    let began = Instant::now();
    cluster.evict(1).await;
    // The start of the wait is derived from two clocks, which are not read at the same moment.
    let began = began - Duration::from_secs(1);
    save(&other, "log", b"new").await;
    let log = inode(&one, "log").await;
    one.end_request(1, Some(step), began);
    assert_eq!(one.require_removable(1, || 1, ROOT, b"log").await, FENCED);
    assert_eq!(one.require_removable(1, || 1, ROOT, b"table").await, Ok(()));
    assert_eq!(
        [
            one.require_truncatable(1, log).await,
            one.require_truncatable(2, log).await
        ],
        [FENCED, Ok(())]
    );
    one.end_request(1, None, began);
    assert_eq!(one.require_truncatable(1, log).await, Ok(()));
}

#[tokio::test]
async fn removal_may_wait_for_a_stopped_mount() {
    for is_evicted in [true, false] {
        let (cluster, one, other) = with_files().await;
        let stopped = Instant::now();
        one.note_running(stopped);
        if is_evicted {
            cluster.evict(1).await;
        }
        save(&other, "log", b"new").await;
        // The mount may learn of its eviction before it reads the request.
        inode(&one, "log").await;
        let resumed = stopped + Duration::from_secs(3600);
        assert_eq!(one.begin_request(1, resumed), stopped);
        let removable = async |thread, name: &[u8]| one.require_removable(thread, || 1, ROOT, name).await;
        assert_eq!(removable(1, b"log").await.is_err(), is_evicted);
        assert_eq!(removable(1, b"table").await, Ok(()));
        let later = resumed + Duration::from_secs(1);
        assert_eq!(one.begin_request(2, later), later);
        assert_eq!(removable(2, b"log").await, Ok(()));
    }
}

#[tokio::test]
async fn conflict_spares_unrelated_removals() {
    let (cluster, one, other) = with_files().await;
    let log = open(&one, "log", libc::O_RDWR, SERVICE).await;
    write(&one, log, 0, b"x").await;
    // This request is the last contact.
    one.free_space(ROOT).await.unwrap();
    let began = one.mount.tenures.period();
    cluster.evict(1).await;
    save(&other, "log", b"new").await;
    assert_eq!(one.fsync(log).await, FENCED);
    for (name, expected) in [("table", Ok(())), ("log", FENCED)] {
        let unlink = quorumfs_proto::Operation::Unlink {
            parent: quorumfs_proto::command::Target::Inode(ROOT),
            name: quorumfs_proto::Name::new(name).unwrap(),
            held: quorumfs_proto::command::OpenBySender::No,
        };
        assert_eq!(one.mount.require_untouched(&[unlink], &began).await, expected);
    }
}

#[tokio::test]
async fn earlier_changes_are_no_conflict() {
    for is_removed in [true, false] {
        let (cluster, one, other) = with_files().await;
        open(&one, "log", libc::O_RDWR, SERVICE).await;
        let table = open(&one, "table", libc::O_RDWR, SERVICE).await;
        let log = inode(&other, "log").await;
        if is_removed {
            other.unlink(ROOT, b"log").await.unwrap();
        } else {
            save(&other, "log", b"new").await;
        }
        let ctime = other
            .attributes(log, None)
            .await
            .ok()
            .filter(|_| !is_removed)
            .map(|found| found.ctime);
        let known = one.mount.open.find(log).unwrap();
        let refreshed = async {
            while known.ctime_if_named() != ctime {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(Duration::from_mins(1), refreshed)
            .await
            .unwrap();
        cluster.evict(1).await;
        let changes = AttributeChanges {
            mode: Some(0o600),
            ..AttributeChanges::default()
        };
        let _ = other.set_attributes(log, None, changes).await;
        write(&one, table, 0, b"x").await;
        assert_eq!(one.fsync(table).await, Ok(()));
    }
}

#[tokio::test]
async fn database_hears_of_no_other_conflict() {
    let (cluster, one, other) = with_files().await;
    let table = open(&one, "table", libc::O_RDWR, SERVICE).await;
    let log = open(&one, "log", libc::O_RDWR, 8).await;
    write(&one, log, 0, b"x").await;
    cluster.evict(1).await;
    save(&other, "log", b"new").await;
    assert_eq!(one.fsync(log).await, FENCED);
    one.locks()
        .lock(table, exclusive(LockOwner::Process(1)), false)
        .await
        .unwrap();
    let sync = async |process: u32| one.fsync_directory_for(ROOT, || process).await;
    assert_eq!([sync(SERVICE).await, sync(8).await], [Ok(()), FENCED]);
}

#[tokio::test]
async fn removal_of_locked_file_is_noticed() {
    let (_cluster, one, other) = with_files().await;
    let handle = open(&one, "log", libc::O_RDONLY, SERVICE).await;
    let known = one.mount.open.find(inode(&one, "log").await).unwrap();
    one.locks()
        .lock(handle, exclusive(LockOwner::Flock(handle)), false)
        .await
        .unwrap();
    other.unlink(ROOT, b"log").await.unwrap();
    let refreshed = async {
        while !known.is_unlinked() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_mins(1), refreshed)
        .await
        .unwrap();
}

#[tokio::test]
async fn late_changes_are_conflicts() {
    for is_removed in [true, false] {
        let (cluster, one, other) = two_mounts();
        let directory = super::held::directory_of(&other, "team").await;
        let (file, handle) = super::held::create(&other, directory, "pay").await;
        close(&other, handle).await;
        other.fsync_directory(directory).await.unwrap();
        if is_removed {
            other.unlink(directory, b"pay").await.unwrap();
        } else {
            // The first commit earns the write lease.
            super::closes::overwrite(&other, file, b"old").await;
            assert!(super::closes::overwrite(&other, file, b"new").await);
        }
        cluster.evict(2).await;
        let handle = one.open(file, libc::O_RDWR.into()).await.unwrap().handle;
        cluster.evict(1).await;
        other.fsync_directory(directory).await.unwrap();
        // The reply names the new tenure.
        one.lookup(ROOT, b"absent").await.unwrap_err();
        one.mount.validate().await.unwrap();
        assert_eq!(try_write(&one, handle, 0, b"x").await, FENCED);
    }
}
