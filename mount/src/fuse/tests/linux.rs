//! Linux-specific features: copy_file_range(2), fallocate(2), access times, ACLs, file handles and unlinked
//! inodes in use.

use std::collections::HashSet;
use std::fs::{self, OpenOptions};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use nix::mount::MsFlags;
use quorumfs_fs::FsOptions;
use quorumfs_memory::MemoryCluster;
use quorumfs_proto::InodeNumber;
use quorumfs_tests::environment::{HANG, tool, wait_for};
use quorumfs_tests::shell::shell_fails;
use quorumfs_tests::{posix, shell};

use super::Mounting as _;

/// An unprivileged user.
const USER: &str = "setpriv --reuid=1234 --regid=1234 --clear-groups";

#[test]
fn cp_of_a_large_file_shares_its_content() {
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    let other = cluster.mount();
    let bytes = 16 << 20;
    let original = mount.path("original");
    let copy = mount.path("copy");
    shell(&format!(
        "head -c {bytes} /dev/urandom >'{0}'; echo end >>'{0}'",
        original.display()
    ));
    shell(&format!("cp '{}' '{}'", original.display(), copy.display()));
    let extents = |path: &Path| cluster.extents_of(InodeNumber(fs::metadata(path).expect("stat").ino()));
    let chunks: HashSet<_> = extents(&original).iter().map(|extent| extent.chunk).collect();
    let own = extents(&copy)
        .into_iter()
        .filter(|extent| !chunks.contains(&extent.chunk));
    let own_bytes: u32 = own.map(|extent| extent.length).sum();
    assert!(own_bytes < 1 << 20, "the cluster holds {own_bytes} bytes twice");
    shell(&format!(
        "cmp '{0}/original' '{0}/copy'",
        other.directory().display()
    ));
    // The two files are independent. (With random data, the byte would already have the new value one time in
    // 256.)
    shell(&format!(
        "printf x | dd of='{}' bs=1 seek={bytes} conv=notrunc status=none",
        copy.display()
    ));
    shell(&format!(
        "cmp -l '{}' '{}' | wc -l | grep -qx 1",
        original.display(),
        copy.display()
    ));
    fs::remove_file(&original).expect("remove");
    let sum = |path: &Path| shell(&format!("sha256sum <'{}'", path.display()));
    assert_eq!(sum(&copy), sum(&other.path("copy")));
    mount.unmount();
    other.unmount();
}

#[test]
fn fallocate_makes_holes_and_room() {
    let outside = tempfile::tempdir().expect("make a folder");
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    let other = cluster.mount();
    let (file, local) = (mount.path("file"), outside.path().join("file"));
    for path in [&file, &local] {
        shell(&format!(
            "seq 2000000 >'{0}'
             fallocate --punch-hole --offset 5000 --length 3000000 '{0}'
             fallocate --zero-range --offset 4000001 --length 100000 '{0}'
             fallocate --zero-range --offset 15000000 --length 1000000 '{0}'
             fallocate --length 20000000 '{0}'
             fallocate --keep-size --length 30000000 '{0}'
             printf end >>'{0}'",
            path.display()
        ));
    }
    shell(&format!("cmp '{}' '{}'", file.display(), local.display()));
    shell(&format!(
        "cmp '{}' '{}'",
        other.path("file").display(),
        local.display()
    ));
    let allocated = fs::metadata(&file).expect("stat").blocks() * 512;
    // Up to the end of the file, also where there were holes.
    assert!((20_000_000..20_100_000).contains(&allocated), "{allocated} bytes");
    let refused = shell_fails(&format!(
        "fallocate --length 100P '{}'",
        mount.path("huge").display()
    ));
    assert!(
        refused.contains("No space left") || refused.contains("too large"),
        "{refused}"
    );
    mount.unmount();
    other.unmount();
}

#[test]
fn reading_a_file_moves_its_atime_once() {
    let cluster = MemoryCluster::new();
    let noting = FsOptions {
        access_times: true,
        ..FsOptions::default()
    };
    let mount = cluster.mount_as(MsFlags::empty(), noting);
    let other = cluster.mount_as(MsFlags::MS_NOATIME, FsOptions::default());
    let atime = |path: &Path| fs::metadata(path).expect("stat").accessed().expect("a time");
    let file = mount.path("file");
    fs::write(&file, "content").expect("write");
    let there = other.path("file");
    let written = atime(&file);
    assert_eq!(fs::read(&there).expect("read"), b"content");
    assert_eq!(atime(&file), written);
    posix::open_uncached(&file);
    fs::read(&file).expect("read");
    let moved = atime(&file);
    assert_ne!(moved, written);
    posix::open_uncached(&file);
    fs::read(&file).expect("read");
    assert_eq!(atime(&file), moved);
    mount.unmount();
    other.unmount();
    let later = cluster.mount();
    assert_eq!(atime(&later.path("file")), moved, "the mount told the cluster");
    later.unmount();
}

#[test]
fn access_control_lists_are_enforced_inherited_and_copied() {
    if tool("setfacl").is_none() {
        return;
    }
    let outside = tempfile::tempdir().expect("make a folder");
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    let other = cluster.mount();
    let here = mount.directory().display();
    let there = other.directory().display();
    shell(&format!(
        "cd '{here}'; umask 077; chmod 755 .; mkdir team; chmod 750 team; echo secret >team/old
         setfacl -m u:1234:rwx,d:u:1234:rw,d:g::r,d:o::- team"
    ));
    // The user can now access `team` and anything newly created in it, but not `old`.
    shell(&format!(
        "cd '{there}'; getfacl -cn team | grep -qx 'default:user:1234:rw-'
         umask 077; echo shared >team/new; mkdir team/below
         {USER} cat team/new | grep -qx shared
         {USER} sh -c 'echo more >>team/new'
         getfacl -cn team/below | grep -qx 'default:user:1234:rw-'
         test $(stat -c %a team/new) = 660"
    ));
    shell_fails(&format!("{USER} cat '{there}/team/old'"));
    // Access that the first mount revokes is denied on the second immediately.
    shell(&format!("chmod 600 '{here}/team/new'"));
    shell_fails(&format!("{USER} cat '{there}/team/new'"));
    shell(&format!(
        "cd '{here}'; getfacl -cnp team/new | grep -q 'user:1234:rw-.*#effective:---'
         rsync -aAX team/ copy/; (cd team; getfacl -nR .) >'{0}/one'; (cd copy; getfacl -nR .) >'{0}/two'
         cmp '{0}/one' '{0}/two'
         setfacl -b team/new; test \"$(getfacl -c team/new | grep -c user)\" = 1",
        outside.path().display()
    ));
    mount.unmount();
    other.unmount();
}

/// Opens a file and a directory by their handles, after the kernel has forgotten both, as a file server does
/// (name_to_handle_at(2)). A remount makes it forget the unused names of this mount alone, so other tests
/// keep theirs.
const OPEN_BY_HANDLE: &str = "import ctypes, os, sys\n\
    libc = ctypes.CDLL(None, use_errno=True)\n\
    class Handle(ctypes.Structure):\n\
    \x20   _fields_ = [('bytes', ctypes.c_uint), ('type', ctypes.c_int), ('handle', ctypes.c_ubyte * 128)]\n\
    def checked(result):\n\
    \x20   if result < 0: raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))\n\
    \x20   return result\n\
    def handle(name):\n\
    \x20   found, mount = Handle(bytes=128), ctypes.c_int()\n\
    \x20   checked(libc.name_to_handle_at(-100, name.encode(), ctypes.byref(found), ctypes.byref(mount), 0))\n\
    \x20   return found\n\
    os.chdir(sys.argv[1])\n\
    handles = handle('d/file'), handle('d')\n\
    MS_REMOUNT = ctypes.c_ulong(32)\n\
    checked(libc.mount(None, sys.argv[1].encode(), None, MS_REMOUNT, None))\n\
    here = os.open('.', os.O_RDONLY)\n\
    file, directory = (checked(libc.open_by_handle_at(here, ctypes.byref(one), os.O_RDONLY)) for one in handles)\n\
    assert not os.readlink(f'/proc/self/fd/{file}').endswith('/file'), 'the kernel still knew its name'\n\
    print(os.read(file, 100).decode(), *os.listdir(directory))\n";

#[test]
fn a_file_can_be_opened_by_its_handle() {
    let outside = tempfile::tempdir().expect("make a folder");
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    fs::create_dir(mount.path("d")).expect("mkdir");
    fs::write(mount.path("d/file"), "content").expect("write");
    let script = outside.path().join("open.py");
    fs::write(&script, OPEN_BY_HANDLE).expect("write the script");
    let said = shell(&format!(
        "python3 '{}' '{}'",
        script.display(),
        mount.directory().display()
    ));
    assert_eq!(said, "content file\n");
    mount.unmount();
}

/// Besides open files, inodes that the kernel uses without telling the filesystem must not be freed either.
#[test]
fn removed_inode_lives_until_last_use() {
    let outside = tempfile::tempdir().expect("make a folder");
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    let inodes_used = || {
        shell(&format!(
            "df --output=iused '{}' | tail -1",
            mount.directory().display()
        ))
    };
    let before = cluster.inode_count();
    let told_before = inodes_used();
    fs::write(mount.path("path"), "content").expect("write");
    let path = OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_PATH)
        .open(mount.path("path"))
        .expect("open");
    fs::remove_file(mount.path("path")).expect("unlink");
    let removed = outside.path().join("removed");
    let reclaimed = outside.path().join("reclaimed");
    let script = format!(
        r#"cd '{}'
        mkfifo fifo; exec 3<>fifo; rm fifo
        mkdir opened; exec 4<opened; rmdir opened
        mkdir working; cd working; rmdir ../working
        touch '{}'; until [ -e '{}' ]; do sleep 0.01; done
        stat . >/dev/null
        stat -L /proc/self/fd/3 /proc/self/fd/4 >/dev/null
        echo through >&3; read -r line <&3; [ "$line" = through ]"#,
        mount.directory().display(),
        removed.display(),
        reclaimed.display()
    );
    let kept = std::thread::scope(|scope| {
        let using = scope.spawn(|| shell(&script));
        wait_for("all is removed", HANG, || removed.exists() || using.is_finished());
        // The mount releases the inodes that it considers unused, and the cluster frees them. No cache must
        // hide such a loss.
        mount
            .runtime
            .block_on(mount.filesystem.flush_all())
            .expect("flush");
        cluster.reclaim();
        mount.runtime.block_on(cluster.change_leader());
        let kept = cluster.inode_count();
        fs::write(&reclaimed, "").expect("let it go on");
        kept
    });
    assert!(kept >= before + 4, "{kept} inodes, and {before} before");
    assert_eq!(path.metadata().expect("fstat").nlink(), 0);
    let again = fs::read(format!("/proc/self/fd/{}", path.as_raw_fd())).expect("open and read");
    assert_eq!(again, b"content");
    drop(path);
    wait_for("the space comes back", HANG, || {
        cluster.reclaim();
        inodes_used() == told_before
    });
    mount.unmount();
}
