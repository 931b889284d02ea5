//! Locks of two mounts.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use quorumfs_proto::FsError;
use quorumfs_proto::lock::{LockMode, LockOwner, LockRange};

use tokio::time::timeout;

use super::held;
use super::support::*;
use crate::kernel::interrupt::run_interrupted;
use crate::{Durability, Filesystem, FsOptions, Handle, OpenFlags, WantedLock};
use quorumfs_memory::{Connection, MemoryCluster};

type Mount = std::sync::Arc<Filesystem>;

pub(super) fn exclusive(owner: LockOwner) -> WantedLock {
    WantedLock {
        owner,
        range: LockRange::WHOLE,
        mode: LockMode::Exclusive,
        process: 7,
    }
}

/// Returns a file that is open on two mounts.
async fn open_on_two(cluster: &std::sync::Arc<MemoryCluster>) -> [(Mount, Handle); 2] {
    let [one, other] = [1, 2].map(|session| mount_with(cluster, session, without_commits_by_age()));
    let (inode, first) = create(&one, "file").await;
    one.fsync(first).await.unwrap();
    let second = other.open(inode, read_write()).await.unwrap().handle;
    [(one, first), (other, second)]
}

#[tokio::test]
async fn a_mount_that_is_alone_locks_without_a_command() {
    let cluster = MemoryCluster::new();
    let [(one, first), (other, second)] = open_on_two(&cluster).await;
    let process = LockOwner::Process(1);
    one.locks().lock(first, exclusive(process), false).await.unwrap();
    one.locks()
        .unlock(first, process, LockRange::WHOLE)
        .await
        .unwrap();
    let commands = cluster.commands.lock().len();
    for number in 0..50 {
        let wanted = exclusive(LockOwner::Process(number));
        one.locks().lock(first, wanted, false).await.unwrap();
        let conflict = one
            .locks()
            .lock(first, exclusive(LockOwner::Process(100)), false)
            .await;
        assert_eq!(conflict, Err(FsError::WouldBlock));
        one.locks()
            .unlock(first, wanted.owner, wanted.range)
            .await
            .unwrap();
    }
    assert_eq!(cluster.commands.lock().len(), commands);
    // The other mount is told what is locked, and by whom.
    one.locks().lock(first, exclusive(process), false).await.unwrap();
    let found = other
        .locks()
        .find_lock(second, exclusive(process))
        .await
        .unwrap()
        .unwrap();
    assert_eq!((found.session.0, found.owner, found.process), (1, process, 7));
    let taken = other.locks().lock(second, exclusive(process), false).await;
    assert_eq!(taken, Err(FsError::WouldBlock));
    let flock = exclusive(LockOwner::Flock(second));
    other.locks().lock(second, flock, false).await.unwrap();
    one.locks()
        .unlock(first, process, LockRange::WHOLE)
        .await
        .unwrap();
    other
        .locks()
        .lock(second, exclusive(process), false)
        .await
        .unwrap();
}

#[tokio::test]
async fn next_lock_holder_sees_writes() {
    let cluster = MemoryCluster::new();
    let mounts = open_on_two(&cluster).await;
    let turns = mounts.clone().into_iter().enumerate().map(|(at, (fs, handle))| {
        tokio::spawn(async move {
            let wanted = exclusive(LockOwner::Process(at as u64));
            for _ in 0..50 {
                fs.locks().lock(handle, wanted, true).await.unwrap();
                let count = match &read(&fs, handle, 0, 8).await[..] {
                    [] => 0,
                    bytes => u64::from_be_bytes(bytes.try_into().unwrap()),
                };
                write(&fs, handle, 0, &(count + 1).to_be_bytes()).await;
                fs.locks()
                    .unlock(handle, wanted.owner, wanted.range)
                    .await
                    .unwrap();
            }
        })
    });
    for turn in turns {
        turn.await.unwrap();
    }
    let (fs, handle) = &mounts[0];
    fs.locks()
        .lock(*handle, exclusive(LockOwner::Process(9)), true)
        .await
        .unwrap();
    assert_eq!(read(fs, *handle, 0, 8).await[..], 100u64.to_be_bytes());
}

#[tokio::test]
async fn locks_of_an_open_file_end_with_its_handle() {
    let cluster = MemoryCluster::new();
    let [(one, first), (other, second)] = open_on_two(&cluster).await;
    one.locks()
        .lock(first, exclusive(LockOwner::Flock(first)), false)
        .await
        .unwrap();
    let waiting = {
        let other = other.clone();
        let wanted = exclusive(LockOwner::Flock(second));
        tokio::spawn(async move { other.locks().lock(second, wanted, true).await })
    };
    tokio::time::sleep(Duration::from_millis(20)).await;
    assert!(!waiting.is_finished());
    one.release(first).await.unwrap();
    waiting.await.unwrap().unwrap();
}

/// close(2) returns before the kernel tells the mount that it was the last one.
#[tokio::test(crate = "quorumfs_machines")]
async fn nonblocking_lock_succeeds_during_release() {
    for (late_ms, expected) in [(5, Ok(())), (50, Err(FsError::WouldBlock))] {
        let cluster = MemoryCluster::new();
        let [(one, first), (other, second)] = open_on_two(&cluster).await;
        let [mine, theirs] = [first, second].map(|handle| exclusive(LockOwner::Flock(handle)));
        one.locks().lock(first, mine, false).await.unwrap();
        let release = async {
            tokio::time::sleep(Duration::from_millis(late_ms)).await;
            one.release(first).await.unwrap();
        };
        let (taken, ()) = tokio::join!(other.locks().lock(second, theirs, false), release);
        assert_eq!(taken, expected, "{late_ms} ms late");
    }
}

#[tokio::test]
async fn lost_lock_fences_handle() {
    let cluster = MemoryCluster::new();
    let [(one, first), (other, second)] = open_on_two(&cluster).await;
    let process = LockOwner::Process(1);
    one.locks().lock(first, exclusive(process), false).await.unwrap();
    write(&one, first, 0, b"under a lock that is lost").await;
    cluster.end_session(1);
    other
        .locks()
        .lock(second, exclusive(process), true)
        .await
        .unwrap();
    write(&other, second, 0, b"new").await;
    other.fsync(second).await.unwrap();
    // The mount has a new session.
    Connection::of(one.cluster()).renew(3);
    let refused = one.read(first, 0, 8, Default::default()).await;
    assert_eq!(refused, Err(FsError::Io));
    assert_eq!(one.flush(first).await, Err(FsError::Io));
    let again = one.open(
        one.lookup(ROOT, b"file").await.unwrap().inode,
        OpenFlags::from(libc::O_RDONLY),
    );
    let again = again.await.unwrap().handle;
    one.release(first).await.unwrap();
    one.flush_all().await.unwrap();
    assert_eq!(contents(&other, "file").await, b"new");
    assert!(read(&one, again, 0, 3).await.starts_with(b"new"));
}

#[tokio::test]
async fn writes_under_lost_lock_cannot_overwrite() {
    for durability in [Durability::Close, Durability::Fsync] {
        let cluster = MemoryCluster::new();
        let one = mount_with(
            &cluster,
            1,
            FsOptions {
                durability,
                ..without_commits_by_age()
            },
        );
        let (inode, first) = create_with(&one, "file", b"---").await;
        let wanted = exclusive(LockOwner::Process(1));
        one.locks().lock(first, wanted, false).await.unwrap();
        write(&one, first, 0, b"old").await;
        one.locks()
            .unlock(first, wanted.owner, wanted.range)
            .await
            .unwrap();
        cluster.end_session(1);
        let other = mount(&cluster, 2);
        let second = other.open(inode, read_write()).await.unwrap().handle;
        other.locks().lock(second, wanted, true).await.unwrap();
        write(&other, second, 0, b"new").await;
        other.fsync(second).await.unwrap();
        other
            .locks()
            .unlock(second, wanted.owner, wanted.range)
            .await
            .unwrap();
        Connection::of(one.cluster()).renew(3);
        let locked = one.locks().lock(first, wanted, true).await;
        // Only a mount with leases validates its files, which fences the handle.
        assert_eq!(locked.is_err(), durability == Durability::Fsync);
        let reader = one.open(inode, libc::O_RDONLY.into()).await.unwrap().handle;
        assert_eq!(read(&one, reader, 0, 3).await, "new", "{durability:?}");
        assert_eq!(one.fsync(first).await, Err(FsError::Io));
        assert_eq!(contents(&other, "file").await, b"new");
    }
}

#[tokio::test]
async fn a_mount_whose_session_has_ended_grants_no_lock_by_itself() {
    for kind in [LockOwner::Process, LockOwner::Flock] {
        let cluster = MemoryCluster::new();
        let [(one, first), (other, second)] = open_on_two(&cluster).await;
        let mine = exclusive(kind(first));
        let theirs = exclusive(kind(second));
        one.locks().lock(first, mine, false).await.unwrap();
        one.locks().unlock(first, mine.owner, mine.range).await.unwrap();
        cluster.end_session(1);
        other.locks().lock(second, theirs, true).await.unwrap();
        let twice = one.locks().lock(first, mine, false).await;
        assert!(twice.is_err(), "{mine:?} is held on the other mount");
    }
}

#[tokio::test]
async fn lock_without_space_fails_with_enospc() {
    let cluster = MemoryCluster::new();
    let mount = held::mount_with(&cluster, 1, Durability::Close);
    let directory = held::directory_of(&mount, "d").await;
    let (_, handle) = held::create(&mount, directory, "new").await;
    cluster.is_full.store(true, SeqCst);
    mount.write_back().drain_queue().await;
    cluster.is_full.store(false, SeqCst);
    let locked = mount
        .locks()
        .lock(handle, exclusive(LockOwner::Flock(handle)), true)
        .await;
    assert_eq!(locked, Err(FsError::NoSpace));
    assert_eq!(held::close(&mount, handle).await, Err(FsError::NoSpace));
}

fn of_bytes(process: u64, mode: LockMode, first: u64, last: u64) -> WantedLock {
    WantedLock {
        range: LockRange::new(first, last).unwrap(),
        mode,
        ..exclusive(LockOwner::Process(process))
    }
}

/// Lets all tasks run until they wait.
async fn settle() {
    tokio::time::sleep(Duration::from_millis(100)).await;
}

#[tokio::test(crate = "quorumfs_machines")]
async fn interrupted_waiter_leaves_restarted_lock() {
    let cluster = MemoryCluster::new();
    let [(one, first), (other, second)] = open_on_two(&cluster).await;
    let wanted = exclusive(LockOwner::Process(1));
    other.locks().lock(second, wanted, false).await.unwrap();
    let mut waiting = Box::pin(one.locks().lock(first, wanted, true));
    assert!(timeout(Duration::from_millis(100), &mut waiting).await.is_err());
    other
        .locks()
        .unlock(second, wanted.owner, wanted.range)
        .await
        .unwrap();
    // The restarted call overtakes the end of the interrupted one.
    one.locks().lock(first, wanted, true).await.unwrap();
    assert_eq!(run_interrupted(waiting.as_mut()).await, Err(FsError::TimedOut));
    settle().await;
    assert_eq!(
        other.locks().lock(second, wanted, false).await,
        Err(FsError::WouldBlock)
    );
}

#[tokio::test(crate = "quorumfs_machines")]
async fn interrupted_upgrade_keeps_shared_lock() {
    let cluster = MemoryCluster::new();
    let [(one, first), (other, second)] = open_on_two(&cluster).await;
    let [shared, wanted] = [LockMode::Shared, LockMode::Exclusive].map(|mode| of_bytes(1, mode, 0, 9));
    one.locks().lock(first, shared, false).await.unwrap();
    other.locks().lock(second, shared, false).await.unwrap();
    let mut waiting = Box::pin(one.locks().lock(first, wanted, true));
    assert!(timeout(Duration::from_millis(100), &mut waiting).await.is_err());
    other
        .locks()
        .unlock(second, shared.owner, shared.range)
        .await
        .unwrap();
    assert_eq!(run_interrupted(waiting.as_mut()).await, Err(FsError::TimedOut));
    settle().await;
    assert_eq!(
        other.locks().lock(second, wanted, false).await,
        Err(FsError::WouldBlock)
    );
    other.locks().lock(second, shared, false).await.unwrap();
}

#[tokio::test(crate = "quorumfs_machines")]
async fn downgrade_wakes_earlier_waiter() {
    let cluster = MemoryCluster::new();
    let [(fs, handle), _] = open_on_two(&cluster).await;
    let lock = |wanted| {
        let locks = fs.locks().clone();
        tokio::spawn(async move { locks.lock(handle, wanted, true).await })
    };
    let blocker = of_bytes(2, LockMode::Exclusive, 1, 1);
    for held in [of_bytes(1, LockMode::Exclusive, 0, 0), blocker] {
        lock(held).await.unwrap().unwrap();
    }
    let reader = lock(of_bytes(3, LockMode::Shared, 0, 0));
    settle().await;
    let downgrade = lock(of_bytes(1, LockMode::Shared, 0, 1));
    settle().await;
    fs.locks()
        .unlock(handle, blocker.owner, blocker.range)
        .await
        .unwrap();
    for waiter in [downgrade, reader] {
        timeout(Duration::from_secs(5), waiter)
            .await
            .expect("granted")
            .unwrap()
            .unwrap();
    }
}

#[tokio::test]
async fn downgrade_commits_written_data() {
    let cluster = MemoryCluster::new();
    let [(one, first), (other, second)] = open_on_two(&cluster).await;
    let [shared, wanted] = [LockMode::Shared, LockMode::Exclusive].map(|mode| of_bytes(1, mode, 0, 9));
    // A lock of the other mount prevents a delegation.
    let elsewhere = of_bytes(1, LockMode::Shared, 10, 10);
    other.locks().lock(second, elsewhere, false).await.unwrap();
    one.locks().lock(first, wanted, true).await.unwrap();
    write(&one, first, 0, b"new").await;
    one.locks().lock(first, shared, false).await.unwrap();
    other.locks().lock(second, shared, false).await.unwrap();
    assert_eq!(read(&other, second, 0, 3).await, "new");
}

#[tokio::test]
async fn lock_test_sees_others_after_eviction() {
    let (cluster, one, other) = super::closes::two_mounts();
    let directory = held::directory_of(&one, "d").await;
    let (inode, first) = held::create(&one, directory, "file").await;
    let wanted = || exclusive(LockOwner::Process(1));
    assert_eq!(one.locks().find_lock(first, wanted()).await, Ok(None));
    assert!(one.leases().lock().queue.creates(inode), "it needs no commit");
    one.fsync(first).await.unwrap();
    cluster.evict(1).await;
    let second = other.open(inode, read_write()).await.unwrap().handle;
    other.locks().lock(second, wanted(), false).await.unwrap();
    assert!(one.locks().find_lock(first, wanted()).await.unwrap().is_some());
}
