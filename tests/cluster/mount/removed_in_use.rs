//! When another mount or a REST request removes an inode's last name, the inode lives exactly as long as this
//! mount's kernel uses it.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use quorumfs_tests::environment::{Finally, HANG, wait_for};
use quorumfs_tests::process::ManagedProcess;
use quorumfs_tests::{Cluster, Mount, Sandbox, posix, shell};

fn used_inodes(mount: &Mount) -> u64 {
    let space = nix::sys::statvfs::statvfs(mount.directory()).expect("statvfs");
    space.files() - space.files_free()
}

fn open_path(path: &Path) -> File {
    let mut options = File::options();
    options.read(true).custom_flags(libc::O_PATH | libc::O_NOFOLLOW);
    options.open(path).expect("open with O_PATH")
}

fn path_of(file: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

fn bind(source: &Path, target: &Path) {
    mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>).expect("mount --bind");
}

#[test]
fn p5_only_used_inodes_survive_remote_removal() {
    /// The inodes that are in use below: bound, path, link, fifo, working and program.
    const IN_USE: u64 = 6;
    let sandbox = Sandbox::light("removed-in-use");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let here = cluster.mount_by_default();
    let there = cluster.mount_by_default();
    let empty = used_inodes(&here);
    shell(&format!(
        "cd '{}'; for name in bound path cached linked; do printf old >$name; done
         mkfifo fifo; mkdir working first recreated; cp /bin/sleep program; ln linked linked-too
         # The kernel caches a name that this mount has moved, and names below a directory.
         touch first/file; test ! -e first/absent; mv first renamed",
        here.directory().display()
    ));
    symlink("target", here.path("link")).expect("symlink");
    posix::sync_directory(here.directory()).expect("fsync");

    let bound = sandbox.path("bound");
    fs::write(&bound, "").expect("write");
    bind(&here.path("bound"), &bound);
    let unbind = Finally(|| umount2(&bound, MntFlags::MNT_DETACH).expect("umount"));
    let path = open_path(&here.path("path"));
    let link = open_path(&here.path("link"));
    let mut fifo = File::options()
        .read(true)
        .write(true)
        .open(here.path("fifo"))
        .expect("open");
    let mut command = Command::new(here.path("program"));
    command.arg("600").current_dir(here.path("working"));
    let mut program = ManagedProcess::start("program", command, &sandbox.log_path("program"));
    let process = PathBuf::from(format!("/proc/{}", program.id()));

    // When this file is freed, the mount no longer counts any of the names above as recently looked up.
    fs::write(here.path("clock"), "").expect("write");
    let all = {
        posix::sync_directory(here.directory()).expect("fsync");
        used_inodes(&here)
    };
    fs::remove_file(there.path("clock")).expect("unlink");
    wait_for("an unused file is freed", HANG, || used_inodes(&here) < all);

    cluster.http(1).delete("/dav/path").expect(&[204]);
    shell(&format!(
        "cd '{}'; printf new >next; mv next bound
         rm -r link fifo working program cached linked linked-too renamed recreated; mkdir recreated",
        there.directory().display()
    ));
    // Dropping the name of the removed directory must not detach what is mounted on the new one.
    let recreated = here.path("recreated");
    let local = sandbox.make_directory("local");
    fs::write(local.join("marker"), "").expect("write");
    bind(&local, &recreated);
    let unbind_recreated = Finally(|| {
        // If the mount was detached, an assertion below reports it.
        let _ = umount2(&recreated, MntFlags::MNT_DETACH);
    });

    let mut assert_usable = || {
        assert_eq!(fs::read(&bound).expect("read the bind mount"), b"old");
        assert_eq!(fs::read(path_of(&path)).expect("reopen"), b"old");
        assert_eq!(path.metadata().expect("fstat").nlink(), 0);
        assert_eq!(nix::fcntl::readlinkat(&link, "").expect("readlink"), "target");
        fifo.write_all(b"x").expect("write to the FIFO");
        fifo.read_exact(&mut [0]).expect("read from the FIFO");
        assert_eq!(fifo.metadata().expect("fstat").nlink(), 0);
        assert!(
            fs::metadata(process.join("cwd"))
                .expect("stat the working directory")
                .is_dir()
        );
        assert_eq!(fs::read_dir(process.join("cwd")).expect("opendir").count(), 0);
        assert!(fs::read(process.join("exe")).expect("read") == fs::read("/bin/sleep").expect("read"));
    };
    // The cluster has probably not asked the mount about these inodes yet.
    assert_usable();
    let named = empty + 2;
    wait_for("inodes that are only cached are freed", HANG, || {
        used_inodes(&here) <= named + IN_USE
    });
    // The opens above count as uses only until they are closed. One more round shows that closing them
    // released nothing.
    fs::write(here.path("clock"), "").expect("write");
    fs::remove_file(there.path("clock")).expect("unlink");
    wait_for("an unused file is freed", HANG, || {
        used_inodes(&here) <= named + IN_USE
    });
    assert_usable();
    assert_eq!(used_inodes(&here), named + IN_USE);
    assert_eq!(fs::read(here.path("bound")).expect("read"), b"new");
    assert!(
        recreated.join("marker").exists(),
        "the mount on the new directory was detached"
    );

    program.kill();
    drop((unbind, unbind_recreated, path, link, fifo));
    // A mount namespace that another test has created meanwhile has a copy of the bind mount, which still
    // uses the inode. Deleting the mount point ends it in every namespace.
    fs::remove_file(&bound).expect("unlink");
    wait_for("the inodes are freed after their last use", HANG, || {
        used_inodes(&here) == named
    });
}
