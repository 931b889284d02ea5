//! Requests that need a recent kernel: O_TMPFILE, statx(2), syncfs(2), and those of idmapped mounts.

use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;

use nix::fcntl::{AT_FDCWD, AtFlags};
use quorumfs_tests::shell;

use super::*;

#[test]
fn a_temporary_file_is_invisible_until_it_is_linked() {
    let cluster = MemoryCluster::new();
    let other = cluster.mount();
    for mount in [cluster.mount(), cluster.mount_holding_back()] {
        let directory = mount.path("directory");
        fs::create_dir(&directory).unwrap();
        let open = |flags| {
            File::options()
                .write(true)
                .mode(0o600)
                .custom_flags(libc::O_TMPFILE | flags)
                .open(&directory)
                .unwrap()
        };
        let link = |file: &File| {
            let from = format!("/proc/self/fd/{}", file.as_raw_fd());
            nix::unistd::linkat(
                AT_FDCWD,
                &*from,
                AT_FDCWD,
                &directory.join("name"),
                AtFlags::AT_SYMLINK_FOLLOW,
            )
        };
        assert_eq!(link(&open(libc::O_EXCL)), Err(nix::errno::Errno::ENOENT));
        let mut file = open(0);
        file.write_all(b"before").unwrap();
        let unnamed = file.metadata().unwrap();
        assert_eq!((unnamed.nlink(), unnamed.mode() & 0o777), (0, 0o600));
        assert!(names(&directory).is_empty());
        mount.runtime.block_on(mount.filesystem.flush_all()).unwrap();
        link(&file).unwrap();
        assert_eq!(file.metadata().unwrap().nlink(), 1);
        file.write_all(b" after").unwrap();
        drop(file);
        mount.unmount();
        assert_eq!(fs::read(other.path("directory/name")).unwrap(), b"before after");
        fs::remove_dir_all(other.path("directory")).unwrap();
    }
    other.unmount();
}

#[test]
fn birth_time_is_stable() {
    let cluster = MemoryCluster::new();
    let one = cluster.mount_holding_back();
    let other = cluster.mount();
    for name in ["first", "second", "third"] {
        let file = File::create(one.path(name)).unwrap();
        let new = file.metadata().unwrap();
        assert_eq!(new.created().unwrap(), new.modified().unwrap());
        file.set_len(10).unwrap();
        file.set_modified(UNIX_EPOCH).unwrap();
        drop(file);
        assert_eq!(
            fs::metadata(other.path(name)).unwrap().created().unwrap(),
            new.created().unwrap()
        );
    }
    one.unmount();
    other.unmount();
}

/// The kernel forwards syncfs(2) only to `fuseblk`, so this test serves the filesystem a second time with
/// that type.
#[test]
fn syncfs_and_the_sync_attribute_commit_open_files() {
    let options = FsOptions {
        dirty_age_ms: 600_000,
        ..FsOptions::default()
    };
    let mount = MemoryCluster::new().mount_as(MsFlags::empty(), options);
    let directory = tempfile::tempdir().unwrap();
    let at = directory.path().display();
    let disk = shell(&format!(
        "truncate -s 1M {at}/disk; losetup --find --show {at}/disk"
    ));
    let device = File::options().read(true).write(true).open("/dev/fuse").unwrap();
    let data = format!("fd={},rootmode=40000,user_id=0,group_id=0", device.as_raw_fd());
    let mounted = nix::mount::mount(
        Some(disk.trim()),
        directory.path(),
        Some("fuseblk"),
        MsFlags::empty(),
        Some(&*data),
    );
    shell(&format!("losetup --detach {disk}"));
    mounted.unwrap();
    let filesystem = mount.filesystem.clone();
    let runtime = mount.runtime.handle().clone();
    let adapter = FuseAdapter::new(filesystem, Duration::ZERO, Arc::default(), runtime);
    let ended = KernelSession::open(device.into(), Access::Everyone)
        .unwrap()
        .serve(adapter, directory.path().to_owned(), 0)
        .unwrap();
    let root = c_path(directory.path());
    let mut file = File::create(directory.path().join("file")).unwrap();
    file.write_all(b"one").unwrap();
    nix::unistd::syncfs(&file).unwrap();
    let after_syncfs = mount.filesystem.dirty_bytes();
    file.write_all(b"two").unwrap();
    let read = unsafe {
        libc::getxattr(
            root.as_ptr(),
            crate::unmount::SYNC.as_ptr(),
            std::ptr::null_mut(),
            0,
        )
    };
    let after_attribute = mount.filesystem.dirty_bytes();
    drop(file);
    nix::mount::umount2(directory.path(), MntFlags::MNT_DETACH).unwrap();
    mount.runtime.block_on(ended).unwrap().unwrap();
    assert_eq!((after_syncfs, read, after_attribute), (0, 0, 0));
    mount.unmount();
}

/// A script that creates an idmapped mount, in which stored IDs 0 to 99 appear as 5000 to 5099, and uses it
/// as user 5007.
const IDMAPPED: &str = r#"
import ctypes, os, struct, subprocess, sys
OPEN_TREE, MOUNT_SETATTR, CLONE, EMPTY_PATH, IDMAP = 428, 442, 1, 0x1000, 0x100000
call = ctypes.CDLL(None).syscall
holder = subprocess.Popen(["unshare", "-U", "sh", "-c", "echo; cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
holder.stdout.readline()
for ids in "uid_map", "gid_map":
    with open(f"/proc/{holder.pid}/{ids}", "w") as file:
        file.write("0 5000 100")
tree = call(OPEN_TREE, -1, sys.argv[1].encode(), CLONE)
mapping = struct.pack("4Q", IDMAP, 0, 0, os.open(f"/proc/{holder.pid}/ns/user", 0))
assert call(MOUNT_SETATTR, tree, b"", EMPTY_PATH, mapping, ctypes.c_size_t(32)) == 0
os.fchdir(tree)
os.setgid(5008)
os.setuid(5007)
for command in ("mkdir directory", "ln -s x link", "touch file", "chmod 4755 file", "truncate -s 1 file", "stat -c %u:%a file",
                "setfattr -n user.quorumfs.quota -v inodes=5 directory"):
    subprocess.run(command.split(), stderr=subprocess.STDOUT)
"#;

#[test]
fn an_idmapped_mount_maps_owners_and_grants_no_privileges() {
    let mount = mount_for(
        &MemoryCluster::new(),
        1,
        MsFlags::empty(),
        FsOptions::default(),
        Access::Idmapped,
    );
    let at = mount.directory().display();
    let output = shell(&format!("chmod 777 {at}; python3 -c '{IDMAPPED}' {at}"));
    assert_eq!(output, "5007:755\nsetfattr: directory: Operation not permitted\n");
    for name in ["directory", "link", "file"] {
        let stored = fs::symlink_metadata(mount.path(name)).unwrap();
        assert_eq!((stored.uid(), stored.gid()), (7, 8), "{name}");
    }
    shell(&format!(
        "setfattr -n user.quorumfs.quota -v inodes=5 {at}/directory"
    ));
    mount.unmount();
}
