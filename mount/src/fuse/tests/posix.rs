//! System calls and shell commands, as POSIX and Linux describe them.

use std::ffi::CString;
use std::fs::{self, File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};

use nix::fcntl::RenameFlags;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use quorumfs_memory::MemoryCluster;
use quorumfs_tests::posix::errno;
use quorumfs_tests::shell::shell_fails;
use quorumfs_tests::{posix, shell};

use super::Mounting as _;

#[test]
fn renames_replace_refuse_and_exchange() {
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    let at = |name: &str| mount.path(name);
    let write = |name: &str| fs::write(at(name), name).expect("write");
    let read = |name: &str| fs::read_to_string(at(name)).expect("read");
    ["a", "b", "c"].into_iter().for_each(write);
    fs::create_dir_all(at("full/inner")).expect("mkdir");
    fs::create_dir(at("empty")).expect("mkdir");
    assert_eq!(
        errno(posix::rename(&at("a"), &at("b"), RenameFlags::RENAME_NOREPLACE)),
        libc::EEXIST
    );
    posix::rename(&at("a"), &at("d"), RenameFlags::RENAME_NOREPLACE).expect("rename");
    assert_eq!(read("d"), "a");
    posix::rename(&at("b"), &at("c"), RenameFlags::RENAME_EXCHANGE).expect("exchange");
    assert_eq!((read("b"), read("c")), ("c".into(), "b".into()));
    posix::rename(&at("b"), &at("full"), RenameFlags::RENAME_EXCHANGE)
        .expect("exchange of a file and a directory");
    assert!(at("b/inner").is_dir() && read("full") == "c");
    assert_eq!(
        errno(posix::rename(
            &at("b"),
            &at("nothing"),
            RenameFlags::RENAME_EXCHANGE
        )),
        libc::ENOENT
    );
    // Open handles follow the file, not the name.
    let open = File::open(at("c")).expect("open");
    fs::rename(at("d"), at("c")).expect("replace");
    let mut text = String::new();
    (&open).read_to_string(&mut text).expect("read");
    assert_eq!((text.as_str(), read("c").as_str()), ("b", "a"));
    assert_eq!(open.metadata().expect("fstat").nlink(), 0);
    assert_eq!(errno(fs::rename(at("empty"), at("b"))), libc::ENOTEMPTY);
    fs::rename(at("b/inner"), at("empty")).expect("an empty directory is replaced");
    assert_eq!(errno(fs::rename(at("b"), at("b/below"))), libc::EINVAL);
    assert_eq!(errno(fs::rename(at("c"), at("b"))), libc::EISDIR);
    assert_eq!(errno(fs::rename(at("b"), at("c"))), libc::ENOTDIR);
    assert_eq!(
        mount.directory().metadata().expect("stat").nlink(),
        4,
        "two directories: b and empty"
    );
    drop(open);
    mount.unmount();
}

#[test]
fn replacing_by_rename_never_shows_an_empty_file() {
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    let other = cluster.mount();
    fs::write(mount.path("file"), "version 0").expect("write");
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut seen = std::collections::BTreeSet::new();
            while !seen.contains("version 50") {
                let text = fs::read_to_string(other.path("file")).expect("the file is always there");
                assert!(text.starts_with("version "), "read {text:?}");
                seen.insert(text);
            }
        });
        for version in 1..=50 {
            // Save as editors do: write a new file without syncing it, then rename it over the old one.
            fs::write(mount.path("new"), format!("version {version}")).expect("write");
            fs::rename(mount.path("new"), mount.path("file")).expect("rename");
            assert!(!reader.is_finished() || version == 50, "the reader has failed");
        }
    });
    other.unmount();
    mount.unmount();
}

#[test]
fn extended_attributes_are_kept() {
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    fs::write(mount.path("file"), "").expect("write");
    fs::create_dir(mount.path("directory")).expect("mkdir");
    for name in ["file", "directory"] {
        let path = mount.path(name);
        posix::set_xattr(&path, "user.one", b"1", libc::XATTR_CREATE).expect("set");
        assert_eq!(
            errno(posix::set_xattr(&path, "user.one", b"2", libc::XATTR_CREATE)),
            libc::EEXIST
        );
        posix::set_xattr(&path, "user.one", b"\0two", libc::XATTR_REPLACE).expect("replace");
        assert_eq!(
            errno(posix::set_xattr(&path, "user.no", b"2", libc::XATTR_REPLACE)),
            libc::ENODATA
        );
        posix::set_xattr(&path, "trusted.large", &vec![7; 60_000], 0).expect("a large one");
        posix::set_xattr(&path, "user.empty", b"", 0).expect("an empty one");
        assert_eq!(posix::get_xattr(&path, "user.one").expect("get"), b"\0two");
        assert_eq!(
            posix::get_xattr(&path, "trusted.large").expect("get"),
            vec![7; 60_000]
        );
        assert_eq!(posix::get_xattr(&path, "user.empty").expect("get"), b"");
        assert_eq!(
            posix::list_xattrs(&path).expect("list"),
            ["trusted.large", "user.empty", "user.one"]
        );
        posix::remove_xattr(&path, "user.one").expect("remove");
        assert_eq!(errno(posix::remove_xattr(&path, "user.one")), libc::ENODATA);
        assert_eq!(errno(posix::get_xattr(&path, "user.one")), libc::ENODATA);
    }
    mount.unmount();
    let mount = cluster.mount();
    assert_eq!(
        posix::list_xattrs(&mount.path("file")).expect("list"),
        ["trusted.large", "user.empty"]
    );
    mount.unmount();
}

#[test]
fn holes_take_no_space_and_read_as_zeros() {
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    let file = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .open(mount.path("sparse"))
        .expect("create");
    file.write_all_at(b"middle", 1 << 40).expect("write");
    file.sync_all().expect("fsync");
    let metadata = file.metadata().expect("fstat");
    assert_eq!(metadata.len(), (1 << 40) + 6);
    assert!(
        metadata.blocks() * 512 <= 1 << 20,
        "{} blocks for six bytes",
        metadata.blocks()
    );
    let mut hole = vec![1; 10_000];
    file.read_exact_at(&mut hole, 1 << 39).expect("read");
    assert!(hole.iter().all(|byte| *byte == 0));
    // Truncate and extend the file. The old data must not reappear.
    file.set_len((1 << 40) + 3).expect("truncate");
    file.set_len((1 << 40) + 6).expect("truncate");
    let mut end = [1; 6];
    file.read_exact_at(&mut end, 1 << 40).expect("read");
    assert_eq!(&end, b"mid\0\0\0");
    drop(file);
    // A copy skips the hole of a TiB, and has the same bytes and holes.
    let blocks = shell(&format!(
        "cd '{}' && timeout 60 cp sparse copy && stat -c %b sparse copy",
        mount.directory().display()
    ));
    let blocks: Vec<u64> = blocks
        .lines()
        .map(|blocks| blocks.parse().expect("a number"))
        .collect();
    assert!(blocks[1] <= blocks[0] + 16, "{blocks:?}");
    let copy = File::open(mount.path("copy")).expect("open");
    copy.read_exact_at(&mut end, 1 << 40).expect("read");
    assert_eq!(&end, b"mid\0\0\0");
    drop(copy);
    mount.unmount();
}

#[test]
fn times_are_kept_to_the_nanosecond() {
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    let path = mount.path("file");
    for (seconds, nanoseconds) in [
        (0, 1),
        (-1, 999_999_999),
        (-3_000_000_000, 5),
        (1_700_000_000, 123_456_789),
        (9_000_000_000, 0),
    ] {
        let mut file = File::create(&path).expect("create");
        file.write_all(b"dirty bytes must not bring their own time later")
            .expect("write");
        let time = TimeSpec::new(seconds, nanoseconds);
        utimensat(
            nix::fcntl::AT_FDCWD,
            &path,
            &time,
            &time,
            UtimensatFlags::FollowSymlink,
        )
        .expect("set times");
        file.sync_all().expect("fsync");
        drop(file);
        let metadata = path.metadata().expect("stat");
        assert_eq!((metadata.mtime(), metadata.mtime_nsec()), (seconds, nanoseconds));
        assert_eq!((metadata.atime(), metadata.atime_nsec()), (seconds, nanoseconds));
    }
    mount.unmount();
}

#[test]
fn modes_owners_and_umask_are_respected() {
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    let folder = mount.directory().display().to_string();
    let modes = shell(&format!(
        "cd '{folder}'; umask 027; mkdir d; echo x >f; ln -s f l; mkfifo p
         mkdir g; chgrp 1234 g; chmod 2775 g; mkdir g/inner; echo x >g/file
         stat -c '%n %a %u %g' d f p g/inner g/file"
    ));
    assert_eq!(
        modes,
        "d 750 0 0\nf 640 0 0\np 640 0 0\ng/inner 2750 0 1234\ng/file 640 0 1234\n"
    );
    let as_nobody = |script: &str| {
        format!("cd '{folder}'; setpriv --reuid 65534 --regid 65534 --clear-groups sh -c '{script}'")
    };
    shell(&format!(
        "cd '{folder}'; mkdir -m 1777 shared; chmod 755 .; echo own >shared/roots"
    ));
    shell(&as_nobody("echo mine >shared/mine"));
    shell_fails(&as_nobody("cat f"));
    shell_fails(&as_nobody("rm -f shared/roots"));
    shell_fails(&as_nobody("mkdir not-here"));
    assert_eq!(
        shell(&format!("cd '{folder}'; stat -c '%u %g' shared/mine")),
        "65534 65534\n"
    );
    // A write by another user clears the setuid bit.
    shell(&format!(
        "cd '{folder}'; cp /bin/true shared/program; chown 0:0 shared/program; chmod 4777 shared/program"
    ));
    shell(&as_nobody("echo more >>shared/program"));
    assert_eq!(
        shell(&format!("cd '{folder}'; stat -c %a shared/program")),
        "777\n"
    );
    mount.unmount();
}

#[test]
fn appends_and_exclusive_creates_are_atomic() {
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    std::thread::scope(|scope| {
        for thread in 0..8 {
            let mount = &mount;
            scope.spawn(move || {
                let open = OpenOptions::new()
                    .create(true)
                    .append(true)
                    .mode(0o600)
                    .open(mount.path("log"));
                let mut log = open.expect("open");
                (0..50).for_each(|line| {
                    log.write_all(format!("{thread} {line}\n").as_bytes())
                        .expect("append")
                });
            });
        }
    });
    let log = fs::read_to_string(mount.path("log")).expect("read");
    let lines: std::collections::BTreeSet<&str> = log.lines().collect();
    assert_eq!((lines.len(), log.lines().count()), (400, 400));
    let path = mount.path("exclusive");
    let winners: usize = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..8)
            .map(|_| scope.spawn(|| usize::from(File::create_new(&path).is_ok())))
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().expect("no panic"))
            .sum()
    });
    assert_eq!(winners, 1);
    mount.unmount();
}

#[test]
fn shared_mappings_and_sqlite_work() {
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    let folder = mount.directory().display().to_string();
    let rows = shell(&format!(
        "cd '{folder}'; python3 - <<'END'
import mmap, sqlite3
with open('mapped', 'wb') as f: f.truncate(100000)
with open('mapped', 'r+b') as f:
    m = mmap.mmap(f.fileno(), 0); m[50000:50006] = b'mapped'; m.flush(); m.close()
for mode in ('delete', 'truncate'):
    db = sqlite3.connect('db-' + mode); db.execute('pragma journal_mode=' + mode)
    db.execute('create table t(n integer primary key, s text)')
    for n in range(100):
        with db: db.execute('insert into t values(?, ?)', (n, 'x' * n))
    db.close()
    db = sqlite3.connect('db-' + mode)
    print(db.execute('select count(*), sum(length(s)) from t').fetchone(), db.execute('pragma integrity_check').fetchone())
END"
    ));
    assert_eq!(rows, "(100, 4950) ('ok',)\n(100, 4950) ('ok',)\n");
    assert_eq!(
        &fs::read(mount.path("mapped")).expect("read")[49_999..50_007],
        b"\0mapped\0"
    );
    mount.unmount();
}

#[test]
fn long_names_and_paths_have_the_limits_of_linux() {
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    fs::write(mount.path("n".repeat(255)), "").expect("255 bytes are a name");
    assert_eq!(
        errno(fs::write(mount.path("n".repeat(256)), "")),
        libc::ENAMETOOLONG
    );
    let mut deep = mount.directory().to_path_buf();
    for _ in 0..60 {
        deep.push("d".repeat(50));
    }
    fs::create_dir_all(&deep).expect("a deep path");
    fs::write(deep.join("file"), "deep").expect("write");
    assert_eq!(fs::read_to_string(deep.join("file")).expect("read"), "deep");
    let target = CString::new("t".repeat(4095)).expect("no NUL");
    std::os::unix::fs::symlink(target.to_str().expect("ASCII"), mount.path("link"))
        .expect("a target of 4095 bytes");
    assert_eq!(
        fs::read_link(mount.path("link"))
            .expect("readlink")
            .as_os_str()
            .len(),
        4095
    );
    mount.unmount();
}
