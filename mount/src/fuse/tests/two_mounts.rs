//! P5: changes on one mount become visible through the kernel of another.

use std::ffi::CString;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{ErrorKind, Read as _, Write as _};
use std::os::fd::FromRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use nix::fcntl::{FallocateFlags, fallocate};
use quorumfs_memory::MemoryCluster;
use quorumfs_tests::concurrent::change_and_look;
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::{Stopwatch, posix, process};

use super::Mounting as _;

#[test]
fn p5_deferred_changes_are_visible_to_other_mounts() {
    let cluster = MemoryCluster::new();
    let here = cluster.mount_holding_back();
    let there = cluster.mount_holding_back();
    change_and_look([here.directory(), there.directory()]);
    here.unmount();
    there.unmount();
}

#[test]
fn p5_flushed_data_reaches_remote_open_file() {
    let cluster = MemoryCluster::new();
    let here = cluster.mount();
    let there = cluster.mount();
    let mut writer = OpenOptions::new()
        .create(true)
        .append(true)
        .open(here.path("log"))
        .expect("open");
    let mut expected = String::new();
    for line in 0..30 {
        writeln!(writer, "line {line}").expect("append");
        writer.sync_all().expect("fsync");
        expected.push_str(&format!("line {line}\n"));
        // Close-to-open: a fresh open sees what was flushed before it.
        let mut text = String::new();
        File::open(there.path("log"))
            .expect("open")
            .read_to_string(&mut text)
            .expect("read");
        assert_eq!(text, expected);
        assert_eq!(
            there.path("log").metadata().expect("stat").len(),
            expected.len() as u64
        );
    }
    drop(writer);
    here.unmount();
    there.unmount();
}

#[test]
fn p5_open_file_shows_remote_writes() {
    let cluster = MemoryCluster::new();
    let here = cluster.mount();
    let there = cluster.mount();
    let mut expected = b"line 0\n".to_vec();
    fs::write(there.path("log"), &expected).expect("write");
    let reader = File::open(here.path("log")).expect("open");
    let seen_by = |reader: &File| {
        // Query the size first, as `tail -f` does, so that the kernel knows it before the read.
        let mut bytes = vec![b'?'; reader.metadata().expect("fstat").len() as usize];
        reader.read_exact_at(&mut bytes, 0).expect("read");
        String::from_utf8(bytes).expect("text")
    };
    assert_eq!(seen_by(&reader).as_bytes(), expected, "it is in the cache now");
    for line in 1..30 {
        let line = format!("line {line}\n");
        expected.extend_from_slice(line.as_bytes());
        let mut writer = OpenOptions::new()
            .append(true)
            .open(there.path("log"))
            .expect("open");
        assert_eq!(writer.write(line.as_bytes()).expect("append"), line.len());
        drop(writer);
        assert_eq!(seen_by(&reader).as_bytes(), expected);
    }
    // An overwrite that keeps the size is visible after the next open (close-to-open), and then through
    // existing handles too.
    expected.make_ascii_uppercase();
    let writer = OpenOptions::new()
        .write(true)
        .open(there.path("log"))
        .expect("open");
    writer.write_all_at(&expected, 0).expect("overwrite");
    drop(writer);
    let fresh = File::open(here.path("log")).expect("open");
    assert_eq!(seen_by(&fresh).as_bytes(), expected);
    assert_eq!(seen_by(&reader).as_bytes(), expected);
    // Shorter, and longer again.
    fs::write(there.path("log"), "cut").expect("write");
    assert_eq!(seen_by(&reader), "cut");
    drop((reader, fresh));
    here.unmount();
    there.unmount();
}

/// A file that is constantly changed and read is not leased, so no mount is notified of changes.
#[test]
fn p5_busy_file_reads_are_current() {
    let cluster = MemoryCluster::new();
    let [writer, reader] = [cluster.mount(), cluster.mount()];
    let path = writer.path("file");
    fs::write(&path, "first").expect("write");
    let open = File::open(reader.path("file")).expect("open");
    let read = || {
        let mut bytes = vec![0; 100_000];
        let length = open.read_at(&mut bytes, 0).expect("read");
        bytes.truncate(length);
        bytes
    };
    read();
    for version in 0..60u32 {
        let content = version.to_be_bytes().repeat(2_000 + 300 * version as usize);
        fs::write(&path, &content).expect("write");
        let size = open.metadata().expect("stat").len();
        assert_eq!(size, content.len() as u64, "version {version}");
        assert!(read() == content, "version {version} is mixed with others");
    }
    // A program that only reads sees the new bytes soon.
    let mut latest = vec![b'-'; read().len()];
    for version in 0..40u8 {
        latest.fill(version);
        fs::write(&path, &latest).expect("write");
        read();
    }
    wait_for("the last bytes are read", HANG, || read() == latest);
    drop(open);
    writer.unmount();
    reader.unmount();
}

#[test]
fn p5_listing_does_not_restore_stale_entries() {
    const FILES: usize = 1500;
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    let name = |number: usize| mount.path(format!("file-{number:04}"));
    (0..FILES).for_each(|number| fs::write(name(number), "x").expect("write"));
    let mut listing = fs::read_dir(mount.directory()).expect("list");
    // Stat the entries, so that the kernel requests attributes along with the names.
    let mut look = |count: usize| {
        let entries = listing.by_ref().take(count);
        entries.fold(0, |looked, entry| {
            let _may_be_gone = entry.expect("list").path().metadata();
            looked + 1
        })
    };
    assert_eq!(look(10), 10);
    for number in 0..FILES {
        if number % 2 == 0 {
            fs::remove_file(name(number)).expect("unlink");
        } else {
            fs::write(name(number), "longer").expect("write");
        }
    }
    while look(100) > 0 {
        for number in (0..FILES).step_by(7) {
            let found = fs::read(name(number)).ok();
            let expected = (number % 2 == 1).then(|| b"longer".to_vec());
            assert_eq!(found, expected, "file {number}");
        }
    }
    for number in 0..FILES {
        let size = name(number)
            .symlink_metadata()
            .map(|metadata| metadata.len())
            .ok();
        assert_eq!(size, (number % 2 == 1).then_some(6), "file {number}");
    }
    drop(listing);
    mount.unmount();
}

#[test]
fn p5_appends_of_two_mounts_are_all_kept_whole() {
    let cluster = MemoryCluster::new();
    let mounts = [cluster.mount(), cluster.mount()];
    std::thread::scope(|scope| {
        for (number, mount) in mounts.iter().enumerate() {
            scope.spawn(move || {
                let open = OpenOptions::new()
                    .create(true)
                    .append(true)
                    .open(mount.path("log"));
                let mut file = open.expect("open");
                // Use one write per line. `writeln!` makes several, which could interleave with the other
                // mount's writes.
                (0..100).for_each(|line| {
                    let line = format!("{number} {line:04}\n");
                    assert_eq!(file.write(line.as_bytes()).expect("append"), line.len());
                });
            });
        }
    });
    let text = fs::read_to_string(mounts[0].path("log")).expect("read");
    for number in 0..2 {
        let own: Vec<&str> = text
            .lines()
            .filter(|line| line.starts_with(&format!("{number} ")))
            .collect();
        let expected: Vec<String> = (0..100).map(|line| format!("{number} {line:04}")).collect();
        assert_eq!(own, expected, "every append of mount {number}, once and in order");
    }
    assert_eq!(text.lines().count(), 200);
    mounts.into_iter().for_each(|mount| mount.unmount());
}

#[test]
fn p5_a_new_file_is_seen_before_it_is_closed() {
    let cluster = MemoryCluster::new();
    let one = cluster.mount();
    let other = cluster.mount();
    fs::create_dir(one.path("d")).expect("mkdir");
    let mut least = Duration::MAX;
    for round in 0..50 {
        let name = format!("d/{round}");
        // Both mounts have cached that the name does not exist.
        assert!(!one.path(&name).exists() && !other.path(&name).exists());
        for warm in 0..3 {
            fs::write(one.path(format!("{name}.{warm}")), "x").expect("write");
        }
        let file = File::create_new(one.path(&name)).expect("create");
        let began = Stopwatch::start();
        assert!(other.path(&name).exists(), "{name}");
        assert_eq!(
            fs::read_dir(other.path("d")).expect("list").count(),
            4 * (round + 1)
        );
        least = least.min(began.elapsed());
        drop(file);
    }
    eprintln!("measured: seen and listed after {least:?} at best");
    assert!(least < Duration::from_secs(2), "each waits for a lease to lapse");
    let open = File::create_new(one.path("d/last")).expect("create");
    let removed = fs::remove_dir(other.path("d"));
    assert_eq!(
        removed.expect_err("it is not empty").kind(),
        ErrorKind::DirectoryNotEmpty
    );
    drop(open);
    one.unmount();
    other.unmount();
}

/// Regression cases that the randomized tests found.
#[test]
fn p5_kernel_caches_follow_remote_changes() {
    let cluster = MemoryCluster::new();
    let here = cluster.mount();
    let there = cluster.mount();
    let is_absent = |path: PathBuf| fs::symlink_metadata(path).is_err();

    // A name that the kernel got by a rename.
    fs::write(here.path("x"), "x").expect("write");
    fs::metadata(here.path("x")).expect("stat");
    fs::rename(here.path("x"), here.path("y")).expect("rename");
    fs::rename(there.path("y"), there.path("z")).expect("rename");
    assert!(is_absent(here.path("y")));

    // Pages of a file whose attributes were changed here after its content was changed there.
    let open = |path: PathBuf| {
        let mut options = OpenOptions::new();
        options.read(true).write(true).open(path).expect("open")
    };
    fs::write(here.path("pages"), "before").expect("write");
    let kept = open(here.path("pages"));
    assert_eq!(fs::read(here.path("pages")).expect("read"), b"before");
    // Change the file so often that it is no longer leased, and no mount is notified.
    for round in 0..40 {
        let content = format!("{round:06}");
        open(there.path("pages"))
            .write_all_at(content.as_bytes(), 0)
            .expect("write");
        let mode = Permissions::from_mode(0o600 | (round % 2));
        fs::set_permissions(here.path("pages"), mode).expect("chmod");
        assert_eq!(fs::read(here.path("pages")).expect("read"), content.as_bytes());
    }

    // The size of an open file in a listing that comes first.
    fs::create_dir(here.path("d")).expect("mkdir");
    fs::write(here.path("d/size"), "1").expect("write");
    let longer = open(here.path("d/size"));
    assert_eq!(fs::read(here.path("d/size")).expect("read"), b"1");
    fs::write(there.path("d/size"), "123456").expect("write");
    for entry in fs::read_dir(here.path("d")).expect("list") {
        entry.expect("an entry").metadata().expect("stat");
    }
    assert_eq!(longer.metadata().expect("stat").len(), 6);
    drop((kept, longer));
    here.unmount();
    there.unmount();
}

#[test]
fn p5_uncached_writes_are_visible_immediately() {
    let cluster = MemoryCluster::new();
    let here = cluster.mount();
    let there = cluster.mount();
    let mut options = OpenOptions::new();
    options.read(true).write(true).custom_flags(libc::O_DIRECT);
    let writer = options
        .clone()
        .create(true)
        .truncate(false)
        .open(here.path("f"))
        .expect("create");
    writer.write_all_at(&[1; 4096], 0).expect("write");
    let reader = options.open(there.path("f")).expect("open");
    for round in 2..20u8 {
        writer
            .write_all_at(&[round; 4096], 4096 * u64::from(round))
            .expect("write");
        writer.write_all_at(&[round], 0).expect("write");
        assert_eq!(
            fs::metadata(there.path("f")).expect("stat").len(),
            4096 * (u64::from(round) + 1)
        );
        assert_eq!(fs::read(there.path("f")).expect("read")[0], round);
        let mut bytes = [0; 2];
        reader
            .read_exact_at(&mut bytes, 4096 * u64::from(round))
            .expect("read");
        assert_eq!(bytes, [round; 2]);
    }
    drop((writer, reader));
    here.unmount();
    there.unmount();
}

#[test]
fn kernel_local_state_does_not_reach_other_mounts() {
    let cluster = MemoryCluster::new();
    let here = cluster.mount();
    let there = cluster.mount();
    fs::copy("/bin/sleep", here.path("program")).expect("copy");
    let mut program = process::spawn({
        let mut program = Command::new(here.path("program"));
        program.arg("60");
        program
    })
    .expect("run a program of the mount");
    let write = |path: PathBuf| OpenOptions::new().write(true).open(path);
    assert_eq!(posix::errno(write(here.path("program"))), libc::ETXTBSY);
    write(there.path("program")).expect("this kernel runs no program of that mount");
    program
        .kill()
        .and_then(|()| program.wait())
        .expect("end the program");

    let watched = CString::new(here.directory().as_os_str().as_bytes()).expect("no NUL");
    // SAFETY: the path ends in NUL; the descriptor is new and belongs to nobody else.
    let mut events = unsafe {
        let events = libc::inotify_init1(libc::IN_NONBLOCK | libc::IN_CLOEXEC);
        assert!(libc::inotify_add_watch(events, watched.as_ptr(), libc::IN_CREATE) >= 0);
        File::from_raw_fd(events)
    };
    let mut event = [0; 512];
    fs::write(there.path("from there"), "").expect("write");
    fs::metadata(here.path("from there")).expect("it is seen");
    assert_eq!(posix::errno(events.read(&mut event)), libc::EAGAIN);
    fs::write(here.path("from here"), "").expect("write");
    assert!(events.read(&mut event).expect("an event") > 0);

    let file = write(here.path("program")).expect("open");
    let collapse = fallocate(&file, FallocateFlags::FALLOC_FL_COLLAPSE_RANGE, 0, 4096);
    assert_eq!(collapse, Err(nix::errno::Errno::EOPNOTSUPP));
}
