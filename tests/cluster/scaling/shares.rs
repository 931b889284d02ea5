//! What a file server does costs few requests and bytes: busy folders, many readers, and Samba's calls.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, SystemTime};

use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::statvfs::statvfs;
use quorumfs_tests::environment::{HANG, binary, wait_for};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::{Cluster, Mount, Sandbox, shell};

use crate::scaling::prefetch::{received, start_with};
use crate::scaling::team::{requests, shell_in};

/// Returns the number of requests that `mount` sends during `work`.
fn cost_of(cluster: &Cluster<'_>, mount: &Mount, work: impl FnOnce()) -> u64 {
    let run = shell_in(cluster, mount);
    let before = requests(&run, ".");
    work();
    let count = requests(&run, ".") - before;
    eprintln!("{count} requests");
    count
}

fn write_lock() -> libc::flock {
    libc::flock {
        l_type: libc::F_WRLCK as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    }
}

fn is_locked(file: &File) -> bool {
    let mut lock = write_lock();
    fcntl(file, FcntlArg::F_GETLK(&mut lock)).expect("test for locks");
    lock.l_type != libc::F_UNLCK as i16
}

#[test]
fn busy_folder_is_cheap_to_list() {
    const FILES: u64 = 3000;
    let sandbox = Sandbox::alone("shares-listing");
    let cluster = start_with(
        &sandbox,
        &format!("mkdir busy; for n in $(seq {FILES}); do : >busy/old-$n; done"),
    );
    let camera = cluster.mount_by_default();
    let desk = cluster.mount_by_default();
    let added = AtomicU64::new(0);
    let is_done = AtomicBool::new(false);
    let folder = camera.path("busy");
    let list = || {
        assert_eq!(
            shell_in(&cluster, &desk)("ls -l busy | grep -c old-").trim(),
            FILES.to_string()
        )
    };
    std::thread::scope(|scope| {
        scope.spawn(|| {
            // The limit ends the thread if the test fails.
            while !is_done.load(SeqCst) && added.load(SeqCst) < 1000 {
                fs::write(folder.join(format!("new-{}", added.fetch_add(1, SeqCst))), "").unwrap();
                std::thread::sleep(Duration::from_millis(30));
            }
        });
        // Enough changes to make the folder contended fall between the listings.
        for _ in 0..3 {
            let wanted = added.load(SeqCst) + 10;
            wait_for("files arrive", HANG, || added.load(SeqCst) >= wanted);
            let count = cost_of(&cluster, &desk, list);
            assert!(count <= FILES / 20, "{count} requests to list {FILES} files");
        }
        is_done.store(true, SeqCst);
    });
}

#[test]
fn many_readers_fetch_once() {
    const READERS: usize = 16;
    const FILE_BYTES: usize = 24 << 20;
    let sandbox = Sandbox::heavy("shares-readers");
    let cluster = start_with(
        &sandbox,
        &format!(
            "head -c {FILE_BYTES} /dev/urandom >../film; for n in $(seq {READERS}); do cat ../film >$n; done"
        ),
    );
    // The mount must use the network, so it may not open the files of the node.
    let data = sandbox.path("node-1");
    let program = sandbox.path("remote-mount");
    let script = format!(
        "#!/bin/sh\nexec setpriv --bounding-set -dac_override,-dac_read_search {} \"$@\"\n",
        binary("quorumfs-mount").display()
    );
    fs::write(&program, script).unwrap();
    shell(&format!(
        "chmod +x {}; chmod 0 {}",
        program.display(),
        data.display()
    ));
    let mount = cluster.mount_with(MountOptions {
        program: Some(program),
        ..MountOptions::by_default()
    });
    let before = received(&mount);
    let files = Vec::from_iter((1..=READERS).map(|name| File::open(mount.path(name.to_string())).unwrap()));
    let mut piece = vec![0; 256 << 10];
    for mut file in files.iter().cycle().take(READERS * FILE_BYTES / piece.len()) {
        file.read_exact(&mut piece).unwrap();
    }
    let ratio = (received(&mount) - before) as f64 / (READERS * FILE_BYTES) as f64;
    eprintln!("{ratio:.3} bytes fetched per byte");
    assert!((1.0..=1.05).contains(&ratio), "{ratio} bytes fetched per byte");
}

#[test]
fn windows_copy_is_cheap() {
    const FILES: u64 = 200;
    let sandbox = Sandbox::light("shares-copy");
    let cluster = start_with(&sandbox, "mkdir share");
    let mount = cluster.mount_by_default();
    let folder = mount.path("share/new");
    let content = |number| format!("{number:4000}");
    let count = cost_of(&cluster, &mount, || {
        fs::create_dir(&folder).unwrap();
        for number in 0..FILES {
            statvfs(&folder).unwrap();
            let mut file = File::create_new(folder.join(number.to_string())).unwrap();
            file.set_len(4000).unwrap();
            assert!(!is_locked(&file));
            file.write_all(content(number).as_bytes()).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        }
        File::open(&folder).unwrap().sync_all().unwrap();
    });
    let other = cluster.mount_by_default();
    for number in 0..FILES {
        let path = other.path(format!("share/new/{number}"));
        assert_eq!(fs::read_to_string(&path).unwrap(), content(number));
        assert_eq!(
            path.metadata().unwrap().modified().unwrap(),
            SystemTime::UNIX_EPOCH
        );
    }
    assert!(count < FILES / 2, "{count} requests to copy {FILES} files");
}

#[test]
fn testing_for_locks_is_cheap() {
    let sandbox = Sandbox::light("shares-locks");
    let cluster = start_with(&sandbox, "head -c 2M /dev/urandom >archive");
    let server = cluster.mount_by_default();
    let other = cluster.mount_by_default();
    fs::read(server.path("archive")).unwrap();
    let file = File::open(server.path("archive")).unwrap();
    let count = cost_of(&cluster, &server, || {
        for number in 0..500 {
            assert!(!is_locked(&file));
            file.read_exact_at(&mut [0; 4096], number * 4096).unwrap();
        }
    });
    assert!(count <= 10, "{count} requests for 500 reads");
    let theirs = File::options().write(true).open(other.path("archive")).unwrap();
    assert!(!is_locked(&file));
    fcntl(&theirs, FcntlArg::F_OFD_SETLK(&write_lock())).unwrap();
    assert!(is_locked(&file));
}
