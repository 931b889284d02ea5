//! A call by name never fails because another mount gave the name to another inode meanwhile, and a directory
//! that another mount has moved stays usable.

use std::assert_matches;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::atomic::{AtomicBool, Ordering};

use super::*;
use quorumfs_fs::{NewFile, OpenFlags};
use quorumfs_proto::command::RenameMode;
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::{concurrent, shell};

const NEW_FILE: NewFile = NewFile {
    mode: 0o644,
    umask: 0,
    uid: 0,
    gid: 0,
};

const ROOT: InodeNumber = InodeNumber::ROOT;

/// Makes `change` on another mount, without a kernel in between, and lets the cluster reclaim unused inodes,
/// repeatedly while `calls` runs.
fn meanwhile<Running: Future<Output = ()> + Send>(
    cluster: &Arc<MemoryCluster>,
    other: &Arc<Filesystem>,
    runtime: &tokio::runtime::Runtime,
    change: impl Fn(Arc<Filesystem>, u64) -> Running + Sync,
    calls: impl FnOnce(),
) {
    let stopped = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in 0.. {
                runtime.block_on(change(Arc::clone(other), round));
                runtime.block_on(other.flush_all()).unwrap();
                cluster.reclaim();
                if stopped.load(Ordering::Relaxed) {
                    return;
                }
            }
        });
        let done = std::panic::catch_unwind(std::panic::AssertUnwindSafe(calls));
        stopped.store(true, Ordering::Relaxed);
        done.unwrap();
    });
}

/// Makes `name` a file with `bytes`.
async fn put(fs: &Arc<Filesystem>, name: &[u8], bytes: &[u8]) {
    let flags = OpenFlags::from(libc::O_RDWR);
    let Ok((_, opened)) = fs.create_for(0, ROOT, name, NEW_FILE, flags).await else {
        return; // It exists.
    };
    let position = quorumfs_fs::WritePosition::At(0);
    let keep = quorumfs_proto::command::Privileges::Keep;
    let bytes = bytes::Bytes::copy_from_slice(bytes);
    fs.write(
        opened.handle,
        position,
        bytes,
        keep,
        quorumfs_fs::Transfer::default(),
    )
    .await
    .unwrap();
    fs.flush(opened.handle).await.unwrap();
    fs.release(opened.handle).await.unwrap();
}

#[test]
fn replaced_name_opens_complete_version() {
    open_replaced_name(600);
}

#[test]
#[ignore = "slow; `scripts/test.sh soak` runs it"]
fn open_replaced_name_3000_times() {
    open_replaced_name(3000);
}

fn open_replaced_name(rounds: usize) {
    let cluster = MemoryCluster::new();
    let one = mount(&cluster, 1);
    let other = mount(&cluster, 2);
    other
        .runtime
        .block_on(put(&other.filesystem, b"file", b"version"));
    meanwhile(
        &cluster,
        &other.filesystem,
        &other.runtime,
        |fs, round| async move {
            put(&fs, b"new", format!("version {round}").as_bytes()).await;
            fs.rename(ROOT, b"new", ROOT, b"file", RenameMode::Replace)
                .await
                .unwrap();
        },
        || {
            for round in 0..rounds {
                let text =
                    fs::read_to_string(one.path("file")).unwrap_or_else(|e| panic!("round {round}: {e}"));
                assert!(text.starts_with("version"), "{text}");
                fs::metadata(one.path("file")).unwrap();
            }
        },
    );
    one.unmount();
    other.unmount();
}

#[test]
fn a_name_that_comes_and_goes_can_be_opened_for_creation() {
    create_vanishing_name(600);
}

#[test]
#[ignore = "slow; `scripts/test.sh soak` runs it"]
fn create_vanishing_name_3000_times() {
    create_vanishing_name(3000);
}

fn create_vanishing_name(rounds: usize) {
    let cluster = MemoryCluster::new();
    let one = mount(&cluster, 1);
    let other = mount(&cluster, 2);
    meanwhile(
        &cluster,
        &other.filesystem,
        &other.runtime,
        |fs, _| async move {
            put(&fs, b"file", b"").await;
            let unlinked = fs.unlink(ROOT, b"file").await;
            assert_matches!(unlinked, Ok(()) | Err(quorumfs_proto::FsError::NotFound));
        },
        || {
            for round in 0..rounds {
                let mut options = File::options();
                let options = options.create(true).write(true);
                let options = match round % 3 {
                    0 => options,
                    1 => options.append(true),
                    _ => options.truncate(true),
                };
                let mut file = options
                    .open(one.path("file"))
                    .unwrap_or_else(|error| panic!("round {round}: {error}"));
                file.write_all(b"x").unwrap();
                drop(file);
                let _ = fs::remove_file(one.path("file"));
            }
        },
    );
    one.unmount();
    other.unmount();
}

#[test]
fn found_name_vanishes_after_removal() {
    let cluster = MemoryCluster::new();
    let one = mount(&cluster, 1);
    let other = mount(&cluster, 2);
    for round in 0..500 {
        let name = format!("{round}");
        let concurrent = std::sync::Barrier::new(2);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                concurrent.wait();
                other
                    .runtime
                    .block_on(put(&other.filesystem, name.as_bytes(), b""));
            });
            concurrent.wait();
            let mut options = File::options();
            options.create(true).append(true).open(one.path(&name)).unwrap();
        });
        other
            .runtime
            .block_on(other.filesystem.unlink(ROOT, name.as_bytes()))
            .unwrap();
        assert!(!one.path(&name).exists(), "round {round}");
    }
    one.unmount();
    other.unmount();
}

/// Makes directories `p/sub` and `q`; the kernel of `one` knows the first, and then the other mount moves
/// `sub` to `q`.
fn moved_elsewhere(one: &TestMount, other: &TestMount, round: &str, seen: impl Fn(&Path)) {
    fs::create_dir_all(other.path(format!("{round}/p/sub/below"))).unwrap();
    fs::create_dir(other.path(format!("{round}/q"))).unwrap();
    seen(&one.path(format!("{round}/p/sub")));
    fs::rename(
        other.path(format!("{round}/p/sub")),
        other.path(format!("{round}/q/sub")),
    )
    .unwrap();
}

/// Uses directories through `here` that `there` has moved, while other programs keep the kernel of `here`
/// busy.
fn use_moved_directories_in_a_busy_kernel(here: &TestMount, there: &TestMount) {
    for name in ["incoming", "running", "elsewhere"] {
        fs::create_dir(there.path(name)).expect("mkdir");
    }
    // The kernel is busy with the old parent, and with renames.
    let busy = |thread, round| {
        let from = here.path(format!("incoming/{thread}-{round}"));
        let to = here.path(format!("elsewhere/{thread}-{round}"));
        fs::write(&from, "").expect("create");
        fs::rename(&from, &to).expect("rename");
        fs::remove_file(&to).expect("unlink");
    };
    concurrent::meanwhile(2, busy, || {
        for round in 0..20 {
            let at = |place: &str, below: &str| format!("{place}/job-{round}{below}");
            fs::create_dir_all(there.path(at("incoming", "/below"))).expect("mkdir");
            let open = File::open(here.path(at("incoming", "/below"))).expect("open");
            fs::rename(there.path(at("incoming", "")), there.path(at("running", ""))).expect("move");
            match round % 3 {
                0 => {
                    fs::write(here.path(at("running", "/below/data")), "x").expect("create at the new place")
                }
                1 => fs::rename(here.path(at("running", "/below")), here.path(at("elsewhere", "")))
                    .expect("move what is below"),
                _ => fs::rename(here.path(at("running", "")), here.path(at("incoming", "")))
                    .expect("move back"),
            }
            let held = open.metadata().expect("fstat").ino();
            let new = [
                at("running", "/below"),
                at("elsewhere", ""),
                at("incoming", "/below"),
            ];
            let seen = here.path(&new[round % 3]).metadata().expect("stat").ino();
            assert_eq!(held, seen, "it is the same directory");
        }
    });
}

#[test]
fn p5_a_directory_that_another_mount_moved_can_be_used() {
    let cluster = MemoryCluster::new();
    let one = mount(&cluster, 1);
    let other = mount(&cluster, 2);
    let at = |name: &str| one.path(name);
    let look = |path: &Path| {
        fs::metadata(path.join("below")).unwrap();
    };
    for round in 0..10 {
        let r = format!("{round}");
        moved_elsewhere(&one, &other, &r, look);
        match round % 5 {
            0 => fs::rename(at(&format!("{r}/q/sub")), at(&format!("{r}/p/sub"))).unwrap(),
            1 => fs::rename(at(&format!("{r}/q/sub")), at(&format!("{r}/p/x"))).unwrap(),
            2 => fs::rename(at(&format!("{r}/q/sub/below")), at(&format!("{r}/p/below"))).unwrap(),
            3 => {
                fs::write(at(&format!("{r}/q/sub/file")), "x").unwrap();
                fs::remove_file(at(&format!("{r}/q/sub/file"))).unwrap();
                fs::remove_dir(at(&format!("{r}/q/sub/below"))).unwrap();
            }
            // Moved there and back, by one mount and by the other.
            _ => {
                for _ in 0..5 {
                    fs::rename(at(&format!("{r}/q/sub")), at(&format!("{r}/p/sub"))).unwrap();
                    assert!(at(&format!("{r}/p/sub/below")).is_dir());
                    let back = other.path(format!("{r}/q/sub"));
                    fs::rename(other.path(format!("{r}/p/sub")), back).unwrap();
                }
            }
        }
    }
    // While it is open.
    for round in 10..13 {
        let r = format!("{round}");
        let open = std::cell::RefCell::new(None);
        moved_elsewhere(&one, &other, &r, |path| {
            *open.borrow_mut() = Some(File::open(path).unwrap());
        });
        fs::rename(at(&format!("{r}/q/sub")), at(&format!("{r}/p/sub"))).unwrap();
        let open = open.into_inner().unwrap();
        let held = open.metadata().unwrap();
        let named = fs::metadata(at(&format!("{r}/p/sub"))).unwrap();
        assert_eq!((held.ino(), held.dev()), (named.ino(), named.dev()));
        let there = fs::metadata(other.path(format!("{r}/p/sub"))).unwrap();
        assert_eq!(there.ino(), named.ino(), "one directory has one number");
    }
    use_moved_directories_in_a_busy_kernel(&one, &other);
    one.unmount();
    other.unmount();
}

#[test]
fn p5_working_directory_keeps_path_after_remote_move() {
    let cluster = MemoryCluster::new();
    let here = cluster.mount();
    let there = cluster.mount();
    fs::create_dir(there.path("elsewhere")).expect("mkdir");
    for (old, new) in [("renamed", "new"), ("moved", "elsewhere/moved")] {
        fs::create_dir(here.path(old)).expect("mkdir");
        let path = shell(&format!(
            "cd '{}'; mv '{}' '{}'; readlink /proc/self/cwd",
            here.path(old).display(),
            there.path(old).display(),
            there.path(new).display()
        ));
        assert_eq!(path.trim_end(), here.path(old).display().to_string());
        assert!(!here.path(old).exists() && here.path(new).exists());
    }
    // This does not keep a removed directory from being freed.
    let used = || {
        let files = nix::sys::statvfs::statvfs(there.directory()).expect("statvfs");
        files.files() - files.files_free()
    };
    let before = used();
    fs::remove_dir(there.path("new")).expect("rmdir");
    wait_for("the removed directory is gone", HANG, || {
        cluster.reclaim();
        used() < before
    });
    here.unmount();
    there.unmount();
}

#[test]
fn a_directory_and_its_parent_can_change_places() {
    let cluster = MemoryCluster::new();
    let one = mount(&cluster, 1);
    let other = mount(&cluster, 2);
    for round in 0..5 {
        let one = |name: &str| one.path(format!("{round}/{name}"));
        let other = |name: &str| other.path(format!("{round}/{name}"));
        fs::create_dir_all(other("a/b")).unwrap();
        fs::metadata(one("a/b")).unwrap();
        fs::rename(other("a/b"), other("b")).unwrap();
        fs::rename(other("a"), other("b/a")).unwrap();
        fs::metadata(one("b/a")).unwrap();
        fs::rename(one("b/a"), one("c")).unwrap();
        assert!(other("c").is_dir());
    }
    one.unmount();
    other.unmount();
}

#[test]
fn moved_directory_keeps_its_identity() {
    let mount = mount(&MemoryCluster::new(), 1);
    fs::create_dir_all(mount.path("p/sub/below")).unwrap();
    fs::create_dir(mount.path("q")).unwrap();
    let inside = c_path(&mount.path("p/sub/below"));
    let from = c_path(&mount.path("p/sub"));
    let to = c_path(&mount.path("q/sub"));
    let expected = c_path(&mount.path("q/sub/below"));
    let failed_call = in_child(|| unsafe {
        let mut path = [0u8; 4096];
        if libc::chdir(inside.as_ptr()) != 0 || libc::rename(from.as_ptr(), to.as_ptr()) != 0 {
            return 1;
        }
        let mut status = std::mem::zeroed();
        if libc::stat(to.as_ptr(), &mut status) != 0 || libc::stat(expected.as_ptr(), &mut status) != 0 {
            return 2;
        }
        if libc::getcwd(path.as_mut_ptr().cast(), path.len()).is_null() {
            return 3;
        }
        i32::from(libc::strcmp(path.as_ptr().cast(), expected.as_ptr()) != 0) * 4
    });
    assert_eq!(failed_call, 0);
    mount.unmount();
}

#[test]
fn removed_working_directory_supports_stat() {
    let cluster = MemoryCluster::new();
    // The other mount does not cache its lookups.
    let forgetful = FsOptions {
        lookup_grace_ms: 0,
        ..FsOptions::default()
    };
    let one = mount(&cluster, 1);
    let other = mount_as(&cluster, 2, MsFlags::empty(), forgetful);
    // The directory is moved once, or away, back and away again. The kernel then knows it by several inode
    // numbers.
    for (round, places) in [&["q"][..], &["q", "p", "q"]].into_iter().enumerate() {
        let at = |place: &str| format!("{round}/{place}/sub");
        fs::create_dir_all(other.path(at("p"))).unwrap();
        fs::create_dir(other.path(format!("{round}/q"))).unwrap();
        let used = |place: &str| {
            let mut options = File::options();
            let options = options.read(true).custom_flags(libc::O_PATH | libc::O_DIRECTORY);
            options.open(one.path(at(place))).unwrap()
        };
        let mut place = "p";
        let mut working = vec![used(place)];
        let number = working[0].metadata().unwrap().ino();
        for next in places {
            fs::rename(other.path(at(place)), other.path(at(next))).unwrap();
            place = next;
            working.push(used(place));
        }
        // The newest inode number is unused. Each earlier number takes a turn at being the last one in use.
        drop(working.pop());
        fs::remove_dir(one.path(at(place))).unwrap();
        while let Some(newest) = working.pop() {
            // It would be released within that time if it were seen to be unused.
            std::thread::sleep(Duration::from_millis(700));
            cluster.reclaim();
            let metadata = newest.metadata().unwrap();
            assert_eq!(
                (metadata.ino(), metadata.nlink()),
                (number, 0),
                "round {round}, of {}",
                working.len() + 1
            );
        }
    }
    wait_for("they are released", HANG, || {
        cluster.reclaim();
        cluster.inode_count() == 7
    });
    one.unmount();
    other.unmount();
}
