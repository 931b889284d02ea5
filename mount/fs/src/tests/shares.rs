//! The calls that Samba makes for Windows cost few requests, and promise no less than before.

use std::sync::atomic::Ordering::SeqCst;

use quorumfs_memory::MemoryCluster;
use quorumfs_proto::command::{FileRange, Privileges};
use quorumfs_proto::lock::{LockOwner, LockRange};
use quorumfs_proto::{FsError, InodeNumber};

use super::closes::{content, overwrite, two_mounts};
use super::held::{Mount, close, create, directory_of, mount_with, write};
use super::locks::exclusive;
use super::rejections::{find, has_entries, text_at};
use super::space::resize;
use super::support::{MIB, ROOT, contents, create_with, pattern, read, read_write};
use crate::{Allocation, Durability, Handle};

const OWNER: LockOwner = LockOwner::Process(1);

/// Returns a directory in which `mount` defers creations, and nothing is queued.
async fn quiet_directory(mount: &Mount) -> InodeNumber {
    let directory = directory_of(mount, "d").await;
    mount.fsync_directory(directory).await.unwrap();
    directory
}

/// Calls fallocate(2) with FALLOC_FL_KEEP_SIZE.
async fn reserve(mount: &Mount, handle: Handle, length: u64) -> Result<(), FsError> {
    let how = Allocation {
        clears: false,
        extends: false,
    };
    let range = FileRange { offset: 0, length };
    mount.allocate(handle, range, how, Privileges::Keep).await
}

#[tokio::test]
async fn announced_length_is_deferred() {
    let (cluster, one, other) = two_mounts();
    let directory = quiet_directory(&one).await;
    let commands = cluster.commands.lock().len();
    let (file, handle) = create(&one, directory, "new").await;
    reserve(&one, handle, 8).await.unwrap();
    assert_eq!(one.attributes(file, None).await.unwrap().size, 0);
    resize(&one, file, handle, 8).await.unwrap();
    assert_eq!(one.attributes(file, None).await.unwrap().size, 8);
    assert_eq!(read(&one, handle, 0, 100).await, [0; 8][..]);
    write(&one, handle, b"half").await;
    close(&one, handle).await.unwrap();
    assert_eq!(cluster.commands.lock().len(), commands);
    assert_eq!(content(&one, file).await, "half\0\0\0\0");
    assert_eq!(text_at(&other, "d/new").await, "half\0\0\0\0");
}

#[tokio::test]
async fn announcement_must_fit() {
    let (_cluster, one, _) = two_mounts();
    let directory = quiet_directory(&one).await;
    let (_, handle) = create(&one, directory, "reserved").await;
    assert_eq!(reserve(&one, handle, 1 << 60).await, Err(FsError::NoSpace));
    let (file, handle) = create(&one, directory, "grown").await;
    assert_eq!(
        resize(&one, file, handle, u64::MAX).await,
        Err(FsError::FileTooLarge)
    );
}

#[tokio::test]
async fn other_growth_is_durable() {
    for reason in ["committed", "locked", "written", "close"] {
        for reserves in [false, true] {
            let cluster = MemoryCluster::new();
            let durability = match reason {
                "close" => Durability::Close,
                _ => Durability::Fsync,
            };
            let [one, other] = [1, 2].map(|session| mount_with(&cluster, session, durability));
            let (file, handle) = create(&one, quiet_directory(&one).await, "new").await;
            match reason {
                "committed" => one.fsync(handle).await.unwrap(),
                "locked" => one.locks().lock(handle, exclusive(OWNER), false).await.unwrap(),
                "written" => write(&one, handle, b"data").await,
                _ => {}
            }
            resize(&one, file, handle, 8).await.unwrap();
            if reserves {
                // The file has a hole now.
                reserve(&one, handle, 8).await.unwrap();
            }
            assert!(!has_entries(&one), "{reason}, {reserves}");
            cluster.evict(1).await;
            let found = find(&other, "d/new").await.map(|file| file.size);
            assert_eq!(found, Ok(8), "{reason}, {reserves}");
        }
    }
}

#[tokio::test]
async fn p1_late_growth_spares_newer_data() {
    for newer in ["", "ab", "longer than announced"] {
        let (cluster, one, other) = two_mounts();
        let directory = quiet_directory(&one).await;
        let (file, handle) = create(&one, directory, "new").await;
        // The creation is in flight, so the growth needs a command of its own.
        let commands = cluster.commands.lock().len();
        let mut sync = Box::pin(one.fsync_directory(directory));
        while cluster.commands.lock().len() == commands {
            assert!(futures::poll!(&mut sync).is_pending());
            tokio::task::yield_now().await;
        }
        resize(&one, file, handle, 8).await.unwrap();
        sync.await.unwrap();
        assert!(has_entries(&one));
        cluster.evict(1).await;
        if !newer.is_empty() {
            overwrite(&other, file, newer.as_bytes()).await;
            other.fsync_directory(ROOT).await.unwrap();
        }
        let expected = match newer {
            "" => (Ok(()), "\0\0\0\0\0\0\0\0"),
            _ => (Err(FsError::Io), newer),
        };
        let synced = one.fsync(handle).await;
        assert_eq!((synced, &*text_at(&other, "d/new").await), expected);
    }
}

#[tokio::test]
async fn p1_late_growth_spares_namesake() {
    let (cluster, one, other) = two_mounts();
    let directory = quiet_directory(&one).await;
    let (file, handle) = create(&one, directory, "new").await;
    resize(&one, file, handle, 2).await.unwrap();
    cluster.evict(1).await;
    let (_, theirs) = create(&other, directory, "new").await;
    write(&other, theirs, b"their work").await;
    other.fsync(theirs).await.unwrap();
    assert_eq!(one.fsync(handle).await, Err(FsError::Io));
    assert_eq!(text_at(&other, "d/new").await, "their work");
}

#[tokio::test]
async fn statfs_counts_the_queue() {
    let (cluster, one, other) = two_mounts();
    let directory = quiet_directory(&one).await;
    let before = one.free_space(directory).await.unwrap();
    let commands = cluster.commands.lock().len();
    let queries = cluster.queries.load(SeqCst);
    for count in 1..=5 {
        let (file, handle) = create(&one, directory, &format!("new-{count}")).await;
        write(&one, handle, &[1; 1000]).await;
        close(&one, handle).await.unwrap();
        for inode in [directory, file] {
            let space = one.free_space(inode).await.unwrap();
            assert_eq!(space.available_bytes, before.available_bytes - count * 1000);
            assert_eq!(space.inodes, before.inodes + count);
        }
    }
    assert_eq!(cluster.commands.lock().len(), commands);
    assert!(cluster.queries.load(SeqCst) <= queries + 2);

    // Only the cluster knows what a removal frees.
    one.unlink(directory, b"first-0").await.unwrap();
    assert!(has_entries(&one));
    let space = one.free_space(directory).await;
    assert!(!has_entries(&one));
    assert_eq!(space, other.free_space(directory).await);
}

#[tokio::test]
async fn absent_locks_are_cached() {
    let (cluster, one, other) = two_mounts();
    let (file, first) = create_with(&one, "file", b"data").await;
    let second = other.open(file, read_write()).await.unwrap().handle;
    let holder = async || {
        let found = one.locks().find_lock(first, exclusive(LockOwner::Process(2)));
        found.await.unwrap().map(|lock| lock.session.0)
    };
    let queries = || cluster.queries.load(SeqCst);
    for (session, mount, handle) in [(2, &other, second), (1, &one, first)] {
        assert_eq!(holder().await, None);
        assert_eq!(holder().await, None);
        one.attributes(file, None).await.unwrap();
        let before = queries();
        assert_eq!(holder().await, None);
        assert_eq!(queries(), before, "{session}");

        mount.locks().lock(handle, exclusive(OWNER), false).await.unwrap();
        let before = queries();
        one.attributes(file, None).await.unwrap();
        assert_eq!(queries(), before, "a lock recalls no attributes");
        assert_eq!(holder().await, Some(session));
        let unlocked = mount.locks().unlock(handle, OWNER, LockRange::WHOLE);
        unlocked.await.unwrap();
    }
    assert_eq!(holder().await, None);
}

#[tokio::test]
async fn copy_in_pieces_shares() {
    let (cluster, one, other) = two_mounts();
    let data = pattern(2 << 20, 1);
    let (_, source) = create_with(&one, "source", &data).await;
    let (file, copy) = create(&one, ROOT, "copy").await;
    resize(&one, file, copy, 2 * MIB).await.unwrap();
    let puts = cluster.puts.load(SeqCst);
    for offset in [0, MIB] {
        let range = FileRange { offset, length: MIB };
        let copied = one.copy_range(source, range, copy, offset, Privileges::Keep);
        assert_eq!(copied.await, Ok(MIB));
    }
    close(&one, copy).await.unwrap();
    assert!(contents(&other, "copy").await == data);
    assert_eq!(cluster.puts.load(SeqCst), puts);
}
