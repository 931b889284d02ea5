//! Which processes keep their locks after their mount's session has expired.

use std::collections::BTreeSet;
use std::time::Duration;

use libc::{O_RDONLY, O_RDWR};
use quorumfs_fs::{Handle, OpenFlags, WantedLock};
use quorumfs_proto::FsError;
use quorumfs_proto::lock::LockMode::{self, Exclusive, Shared};
use quorumfs_proto::lock::{LockOwner, LockRange};
use quorumfs_tests::Cluster;

use super::mount::Mount;
use super::stage::stage;

/// Opens a file and locks all of it.
fn lock(mount: &Mount, process: u32, name: &str, access: i32, mode: LockMode) -> Result<Handle, FsError> {
    let fs = &mount.files.fs;
    let inode = mount.stat(name)?.inode;
    let flags = OpenFlags {
        process,
        ..OpenFlags::from(access)
    };
    let handle = mount.run(fs.open(inode, flags))?.handle;
    let wanted = WantedLock {
        owner: LockOwner::OpenFile(handle),
        range: LockRange::WHOLE,
        mode,
        process,
    };
    mount.run(fs.locks().lock(handle, wanted, false))?;
    Ok(handle)
}

#[test]
fn only_conflicts_end_locks() {
    // The process, its lock, and whether that survives. The other mount takes a shared lock on the files in
    // capitals.
    let locks = [
        (1, "TEMPLATE", O_RDONLY, Shared, true),
        (1, "image", O_RDWR, Shared, true),
        // This guest is started elsewhere. The other guests still need the template.
        (2, "TEMPLATE", O_RDONLY, Shared, true),
        (2, "MOVED-IMAGE", O_RDWR, Shared, false),
        (2, "second-disk", O_RDWR, Shared, false),
        (3, "TEMPLATE", O_RDONLY, Shared, true),
        (3, "database", O_RDWR, Exclusive, true),
        (4, "PID-FILE", O_RDONLY, Exclusive, false),
        (4, "common", O_RDWR, Shared, false),
        (5, "common", O_RDWR, Shared, false),
        (5, "private", O_RDONLY, Shared, false),
    ];
    let sandbox = stage("lock-conflicts");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = Mount::deferring(&cluster);
    let other = Mount::deferring(&cluster);
    for name in BTreeSet::from(locks.map(|(_, name, ..)| name)) {
        mount.write(name, "old").unwrap();
    }
    mount.sync_directory("").unwrap();
    // The cluster records this shared lock, and never learns of the exclusive one that follows under the
    // delegation.
    let first = lock(&mount, 4, "PID-FILE", O_RDONLY, Shared).unwrap();
    mount.run(mount.files.fs.release(first)).unwrap();
    let handles =
        locks.map(|(process, name, access, mode, _)| lock(&mount, process, name, access, mode).unwrap());
    for absence in ["first", "second"] {
        mount.paused(|| {
            std::thread::sleep(Duration::from_secs(75));
            for name in ["TEMPLATE", "MOVED-IMAGE", "PID-FILE"] {
                let handle = lock(&other, 1, name, O_RDWR, Shared).unwrap();
                other.run(other.files.fs.release(handle)).unwrap();
            }
        });
        // This command waits for the new session.
        mount.mkdir(absence).unwrap();
        for ((process, name, .., survives), handle) in locks.into_iter().zip(handles) {
            let used = mount.run(mount.files.fs.fsync(handle));
            assert_eq!(used.err(), (!survives).then_some(FsError::Io), "{process} {name}");
            let rival = lock(&other, 1, name, O_RDWR, Exclusive);
            assert_eq!(rival.err(), survives.then_some(FsError::WouldBlock), "{name}");
            if let Ok(rival) = rival {
                other.run(other.files.fs.release(rival)).unwrap();
            }
        }
    }
}
