//! What becomes of a mount's deferred changes and locks when the mount, or the whole cluster, is away.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use quorumfs_client::ClusterExt as _;
use quorumfs_fs::WantedLock;
use quorumfs_proto::lock::{LockMode, LockOwner, LockRange};
use quorumfs_proto::{FsError, InodeNumber, Operation, Query};
use quorumfs_sim::files::File;
use quorumfs_tests::environment::HANG;
use quorumfs_tests::{Cluster, Random};

use super::mount::Mount;
use super::stage::{add_homes, bootstrap, machine_of, stage, wait_slowly};

/// Longer than the session timeout.
const LONG_ABSENCE: Duration = Duration::from_secs(75);

/// Creates the directory "d" with the file "notes". The mount then defers its changes there.
fn prepare_notes(mount: &Mount) {
    mount.mkdir("d").expect("the call succeeds");
    for name in ["d/first", "d/second", "d/notes"] {
        mount.write(name, "old").expect("the call succeeds");
        mount.sync_directory("d").expect("the call succeeds");
    }
}

fn save_notes(mount: &Mount) {
    mount.write("d/new", "saved").expect("the call succeeds");
    mount
        .run(mount.files.rename("/d/new", "/d/notes"))
        .expect("the call succeeds");
}

#[test]
fn late_rename_spares_file_open_for_writing() {
    let sandbox = stage("late-rename");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let absent = Mount::deferring(&cluster);
    let other = Mount::deferring(&cluster);
    prepare_notes(&absent);
    save_notes(&absent);
    let file = absent.paused(|| other.run(other.files.open("/d/notes", libc::O_RDWR)).unwrap());
    assert_eq!(absent.sync_directory("d"), Err(FsError::Io));
    other.run(file.write_bytes(&"work", "work".into())).unwrap();
    other.run(file.fsync()).unwrap();
    assert_eq!(absent.read("d/notes").unwrap(), b"work");
    assert_eq!(other.list("quorumfs-recovered").len(), 1);
}

#[test]
fn late_rename_ignores_readers() {
    let sandbox = stage("late-rename-reader");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let absent = Mount::deferring(&cluster);
    let other = Mount::deferring(&cluster);
    prepare_notes(&absent);
    save_notes(&absent);
    let file = absent.paused(|| other.run(other.files.open("/d/notes", libc::O_RDONLY)).unwrap());
    absent.sync_directory("d").unwrap();
    assert_eq!(other.run(file.bytes()).unwrap(), b"old");
    assert_eq!(other.read("d/notes").unwrap(), b"saved");
}

#[test]
fn late_rename_ignores_absent_mount() {
    let sandbox = stage("late-rename-silence");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let absent = Mount::deferring(&cluster);
    let other = Mount::deferring(&cluster);
    prepare_notes(&absent);
    let file = other.run(other.files.open("/d/notes", libc::O_RDWR)).unwrap();
    regain_directory(&absent);
    other.run(file.write_bytes(&"work", "work".into())).unwrap();
    for number in 0..10 {
        absent.write(format!("d/{number}"), "new").unwrap();
    }
    save_notes(&absent);
    other.paused(|| {
        absent.paused(|| std::thread::sleep(Duration::from_secs(20)));
        let began = Instant::now();
        absent.sync_directory("d").unwrap();
        assert!(began.elapsed() < Duration::from_secs(4), "the rename waited");
    });
    assert_eq!(other.run(file.fsync()), Err(FsError::Io));
    assert_eq!(other.read("d/notes").unwrap(), b"saved");
    let incident = &other.list("quorumfs-recovered")[0];
    assert_eq!(
        other
            .read(format!("quorumfs-recovered/{incident}/d/notes"))
            .unwrap(),
        b"work"
    );
}

#[test]
fn late_rename_ignores_killed_mount() {
    let sandbox = stage("late-rename-kill");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let absent = Mount::deferring(&cluster);
    let other = Mount::deferring(&cluster);
    prepare_notes(&absent);
    // The rename is the only entry, because those of a rejected batch get a second attempt.
    absent.run(absent.files.rename("/d/first", "/d/notes")).unwrap();
    absent.paused(|| {
        std::thread::sleep(Duration::from_secs(20));
        // Its session ends while the leader is waiting for its answer.
        drop(other);
    });
    absent.sync_directory("d").unwrap();
    assert_eq!(absent.stat("d/first").err(), Some(FsError::NotFound));
}

/// Lets `mount` defer its changes in "d" again, after another mount has used that directory.
fn regain_directory(mount: &Mount) {
    std::thread::sleep(Duration::from_secs(30));
    for name in ["d/third", "d/fourth"] {
        mount.write(name, "old").expect("the call succeeds");
        mount.sync_directory("d").expect("the call succeeds");
    }
    mount.list("d");
}

#[test]
fn absent_lock_stops_late_rename() {
    let sandbox = stage("late-rename-lock");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let absent = Mount::deferring(&cluster);
    let other = Mount::deferring(&cluster);
    prepare_notes(&absent);
    let file = other.run(other.files.open("/d/notes", libc::O_RDWR)).unwrap();
    other.run(file.lock()).unwrap();
    regain_directory(&absent);
    save_notes(&absent);
    other.paused(|| {
        absent.paused(|| std::thread::sleep(Duration::from_secs(20)));
        assert_eq!(absent.sync_directory(""), Err(FsError::Io));
    });
    let synced = absent
        .files
        .with_file("/d/notes", libc::O_RDONLY, async |file| file.fsync().await);
    assert_eq!(absent.run(synced), Err(FsError::Io));
    assert_eq!(other.read("d/notes").unwrap(), b"old");
}

#[test]
fn idle_mount_keeps_its_tenure() {
    let sandbox = stage("idle-tenure");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    cluster.wait_feature_level();
    let mount = Mount::deferring(&cluster);
    let other = Mount::deferring(&cluster);
    let shortest = Operation::SetWriteBack {
        eviction_s: Some(3),
        defers_appends: None,
    };
    other
        .run(other.files.fs.apply_atomically(vec![shortest]))
        .unwrap();
    other.write("file", "old").unwrap();
    let file = mount.run(mount.files.open("/file", libc::O_RDWR)).unwrap();
    std::thread::sleep(LONG_ABSENCE);
    assert!(!cluster.log(1).contains("a mount is silent"));
    mount.paused(|| {
        std::thread::sleep(Duration::from_secs(8));
        let writing = other.files.with_file("/file", libc::O_RDWR, async |file| {
            file.write_bytes(&"new", "new".into()).await
        });
        other.run(writing).unwrap();
    });
    let written = mount.run(file.write_bytes(&"late", "late".into()));
    assert_eq!(written.and(mount.run(file.fsync())), Err(FsError::Io));
}

#[test]
fn only_mount_keeps_its_save_after_expiry() {
    let sandbox = stage("alone");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = Mount::deferring(&cluster);
    prepare_notes(&mount);
    let scratch = mount.run(mount.files.open("/d/scratch", libc::O_RDWR | libc::O_EXCL));
    let scratch = scratch.unwrap();
    mount.run(mount.files.remove("/d/scratch")).unwrap();
    for _ in 0..2 {
        mount.run(scratch.fsync()).unwrap();
        mount.run(scratch.write_bytes(&"data", "data".into())).unwrap();
    }
    mount.run(scratch.close()).unwrap();
    save_notes(&mount);
    mount.paused(|| std::thread::sleep(LONG_ABSENCE));
    mount.sync_directory("d").unwrap();
    assert_eq!(mount.read("d/notes").unwrap(), b"saved");
    assert_eq!(mount.list(""), ["d"]);
}

/// Returns an open file without a name that has `bytes`.
fn temporary_file<'a>(mount: &'a Mount, bytes: &[u8]) -> (File<'a>, InodeNumber) {
    let file = mount
        .run(mount.files.open("/scratch", libc::O_RDWR | libc::O_EXCL))
        .expect("the call succeeds");
    mount
        .run(file.write_at(0, bytes.to_vec().into()))
        .expect("the call succeeds");
    mount.run(file.fsync()).expect("the call succeeds");
    let inode = mount.stat("scratch").expect("the call succeeds").inode;
    mount
        .run(mount.files.remove("/scratch"))
        .expect("the call succeeds");
    mount.sync_directory("").expect("the call succeeds");
    (file, inode)
}

#[test]
fn unlinked_file_outlasts_absences_until_closed() {
    let sandbox = stage("dormant-holds");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    cluster.wait_feature_level();
    let mount = Mount::awaited(&cluster);
    let other = Mount::new(&cluster);
    let (file, inode) = temporary_file(&mount, b"one");
    let exists = || {
        other
            .run(other.files.client.ask(Query::attributes(inode)))
            .is_ok()
    };
    for more in ["two", "six"] {
        mount.paused(|| std::thread::sleep(3 * LONG_ABSENCE));
        let size = mount.run(file.bytes()).unwrap().len();
        mount.run(file.write_at(size, more.into())).unwrap();
        mount.run(file.fsync()).unwrap();
    }
    assert_eq!(mount.run(file.bytes()).unwrap(), b"onetwosix");
    assert!(exists());
    mount.run(file.close()).unwrap();
    wait_slowly("the file is freed", || !exists());
}

#[test]
fn unlinked_file_of_absent_mount_yields_its_space() {
    let sandbox = stage("dormant-space");
    let cluster = Cluster::builder(&sandbox).nodes(1).build();
    add_homes(&cluster, &[400]);
    bootstrap(&cluster, 1);
    let mount = Mount::awaited(&cluster);
    let other = Mount::new(&cluster);
    let bytes = Random::seeded(1).bytes(160 << 20);
    let (file, _) = temporary_file(&mount, &bytes);
    mount.paused(|| {
        std::thread::sleep(LONG_ABSENCE);
        assert!(!cluster.log(1).contains("released the deleted files"));
        other.write("large", Random::seeded(2).bytes(200 << 20)).unwrap();
    });
    assert!(cluster.log(1).contains("released the deleted files"));
    assert!(mount.run(file.bytes()).is_err());
}

#[test]
fn untouched_locks_survive_expiry() {
    let sandbox = stage("dormant-locks");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = Mount::deferring(&cluster);
    let other = Mount::deferring(&cluster);
    mount.write("database", "old").unwrap();
    let file = mount.run(mount.files.open("/database", libc::O_RDWR)).unwrap();
    mount.run(file.lock()).unwrap();
    for content in ["one", "two"] {
        mount.run(file.write_bytes(&content, content.into())).unwrap();
        mount.paused(|| std::thread::sleep(LONG_ABSENCE));
        mount.run(file.fsync()).unwrap();
        assert_eq!(other.read("database").unwrap(), content.as_bytes());
    }
    let rival = other.run(other.files.open("/database", libc::O_RDWR)).unwrap();
    let waited = other.run(async { tokio::time::timeout(Duration::from_secs(5), rival.lock()).await });
    assert!(waited.is_err(), "the lock still excludes other mounts");
}

#[test]
fn tests_and_reads_cost_no_lock() {
    let sandbox = stage("tested-locks");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = Mount::deferring(&cluster);
    let other = Mount::deferring(&cluster);
    mount.write("database", "old").unwrap();
    let file = mount.run(mount.files.open("/database", libc::O_RDWR)).unwrap();
    let inode = other.stat("database").unwrap().inode;
    let fs = &other.files.fs;
    let viewer = other.run(fs.open(inode, libc::O_RDONLY.into())).unwrap().handle;
    let wanted = WantedLock {
        owner: LockOwner::Process(1),
        range: LockRange::byte(0),
        mode: LockMode::Shared,
        process: 1,
    };
    let test = || other.run(fs.locks().find_lock(viewer, wanted)).unwrap();
    mount.run(file.lock()).unwrap();
    mount.paused(|| {
        for moment in ["before the eviction", "after it"] {
            assert_eq!(test().map(|lock| lock.range), Some(LockRange::WHOLE), "{moment}");
        }
        std::thread::sleep(LONG_ABSENCE);
        assert_eq!(test(), None);
        assert_eq!(other.read("database").unwrap(), b"old");
        assert_eq!(other.list(""), ["database"]);
    });
    mount.run(file.write_bytes(&"new", "new".into())).unwrap();
    mount.run(file.fsync()).unwrap();
    assert_eq!(other.read("database").unwrap(), b"new");
}

#[test]
fn locks_last_thirty_days() {
    for (days, expected) in [(29, Ok(())), (31, Err(FsError::Io))] {
        let sandbox = stage(&format!("holiday-{days}"));
        let cluster = Cluster::builder(&sandbox).nodes(1).start();
        let mount = Mount::deferring(&cluster);
        mount.write("database", "old").unwrap();
        let file = mount.run(mount.files.open("/database", libc::O_RDWR)).unwrap();
        mount.run(file.lock()).unwrap();
        mount.paused(|| {
            std::thread::sleep(LONG_ABSENCE);
            for slot in cluster.slots() {
                machine_of(&cluster, slot).set_clock_error(days * 86_400);
            }
            // The leader looks for old sessions once a minute.
            std::thread::sleep(2 * LONG_ABSENCE);
        });
        // This command waits for the new session.
        mount.mkdir("back").unwrap();
        assert_eq!(mount.run(file.fsync()), expected, "{days} days");
    }
}

#[test]
fn touched_file_ends_locks_of_its_process() {
    let sandbox = stage("lost-locks");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = Mount::deferring(&cluster);
    let other = Mount::deferring(&cluster);
    for touch in ["lock", "write"] {
        let files = ["database", "journal"].map(|name| {
            mount.write(format!("{touch}-{name}"), "old").unwrap();
            let path = format!("/{touch}-{name}");
            let file = mount.run(mount.files.open(&path, libc::O_RDWR)).unwrap();
            mount.run(file.lock()).unwrap();
            file
        });
        mount.paused(|| {
            std::thread::sleep(LONG_ABSENCE);
            let path = format!("/{touch}-journal");
            let touching = other
                .files
                .with_file(&path, libc::O_RDWR, async |file| match touch {
                    "lock" => file.lock().await,
                    _ => file.write_bytes(&"new", "new".into()).await,
                });
            other.run(touching).unwrap();
            other.sync_directory("").unwrap();
        });
        // This command waits for the new session.
        mount.mkdir(touch).unwrap();
        for file in files {
            assert_eq!(mount.run(file.fsync()), Err(FsError::Io), "{touch}");
        }
    }
}

#[test]
fn orderly_shutdown_commits_closed_files() {
    let sandbox = stage("shutdown");
    let cluster = Cluster::start(&sandbox);
    cluster.wait_feature_level();
    let mount = Mount::deferring(&cluster);
    prepare_notes(&mount);
    save_notes(&mount);
    cluster
        .slots()
        .for_each(|slot| cluster.signal(slot, Signal::SIGTERM));
    for slot in cluster.slots() {
        assert!(cluster.wait_ended(slot, HANG).success());
    }
    mount.paused(|| {
        cluster.start_all();
        assert_eq!(Mount::new(&cluster).read("d/notes").unwrap(), b"saved");
    });
}

#[test]
fn unmount_during_outage_returns_leases() {
    let sandbox = stage("unmount-outage");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = Mount::deferring(&cluster);
    prepare_notes(&mount);
    cluster.kill(1);
    let mut unmounting = Box::pin(mount.files.unmount());
    let early = mount.run(async { tokio::time::timeout(Duration::from_secs(6), &mut unmounting).await });
    assert!(early.is_err(), "the mount left with its leases");
    cluster.start_all();
    mount.run(unmounting).unwrap();
    assert_eq!(Mount::new(&cluster).read("d/notes").unwrap(), b"old");
    assert!(!cluster.log(1).contains("evicted a mount"));
}

#[test]
fn handle_of_removed_file_is_stale() {
    let sandbox = stage("handle");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = Mount::deferring(&cluster);
    let other = Mount::deferring(&cluster);
    prepare_notes(&mount);
    let [kept, removed] = ["d/first", "d/notes"].map(|path| mount.stat(path).unwrap().inode);
    mount.run(mount.files.remove("/d/notes")).unwrap();
    let by_handle = |inode| {
        other
            .run(other.files.fs.lookup(inode, b"."))
            .map(|found| found.inode)
    };
    assert_eq!([removed, kept].map(by_handle), [Err(FsError::Stale), Ok(kept)]);
}
