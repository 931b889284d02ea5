//! P5: a call that starts after another returned sees its effect, on any mount, through any node.

use std::cell::Cell;
use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::{Cluster, Random, Sandbox, shell};

#[test]
fn p5_what_one_mount_did_the_other_sees_at_once() {
    two_mounts_change_and_look("p5-two-mounts", "durability=close");
}

#[test]
fn p5_what_one_mount_holds_back_the_other_sees_at_once() {
    two_mounts_change_and_look("p5-held-back", "durability=fsync");
}

fn two_mounts_change_and_look(label: &str, options: &str) {
    let sandbox = Sandbox::light(label);
    let mut random = Random::announced();
    let cluster = Cluster::start(&sandbox);
    let mounts = [options, options].map(|options| cluster.mount_with(MountOptions::options(options)));
    for round in 0..200 {
        let (here, there) = (&mounts[round % 2], &mounts[(round + 1) % 2]);
        let name = format!("entry-{}", random.below(20));
        let (own, other) = (here.path(&name), there.path(&name));
        // Looked at before, so that a stale cache would show.
        let before = other.symlink_metadata().ok();
        assert_eq!(
            before.is_some(),
            own.symlink_metadata().is_ok(),
            "round {round}: {name}"
        );
        match (before, random.below(3)) {
            (None, _) => {
                fs::write(&own, round.to_string()).expect("write");
                assert_eq!(
                    fs::read_to_string(&other).expect("read"),
                    round.to_string(),
                    "round {round}: {name}"
                );
            }
            (Some(_), 0) => {
                fs::remove_file(&own).expect("unlink");
                assert!(
                    other.symlink_metadata().is_err(),
                    "round {round}: {name} is removed"
                );
            }
            (Some(_), 1) => {
                let mode = 0o600 + (random.below(8) as u32) * 8;
                fs::set_permissions(&own, fs::Permissions::from_mode(mode)).expect("chmod");
                let seen = other.metadata().expect("stat").mode() & 0o777;
                assert_eq!(seen, mode, "round {round}: {name}");
            }
            (Some(_), _) => {
                let text = "x".repeat(random.below(100_000) as usize);
                fs::write(&own, &text).expect("write");
                if options == "durability=fsync" {
                    // The bytes of an existing file are seen once they are committed.
                    File::open(&own).and_then(|file| file.sync_all()).expect("fsync");
                }
                assert!(
                    fs::read_to_string(&other).expect("read") == text,
                    "round {round}: {name} is rewritten"
                );
                let new = format!("renamed-{round}");
                fs::rename(&own, here.path(&new)).expect("rename");
                assert!(
                    other.symlink_metadata().is_err(),
                    "round {round}: {name} is renamed"
                );
                assert_eq!(
                    there.path(&new).metadata().expect("stat").len(),
                    text.len() as u64
                );
            }
        }
    }
    mounts.into_iter().for_each(|mount| mount.unmount());
}

#[test]
fn p5_every_node_answers_with_what_was_acknowledged_before() {
    let sandbox = Sandbox::light("p5-any-node");
    let cluster = Cluster::start(&sandbox);
    let mount = cluster.mount();
    for round in 0..60usize {
        let text = format!("round {round}");
        let (writer, reader) = (round % 3 + 1, (round + 1 + round / 3 % 2) % 3 + 1);
        cluster
            .http(writer)
            .post("/upload/shared", text.clone())
            .expect(&[201]);
        assert_eq!(
            cluster.http(reader).get("/upload/shared").expect(&[200]).text(),
            text,
            "node {writer} to {reader}"
        );
        assert_eq!(
            fs::read_to_string(mount.path("shared")).expect("read"),
            text,
            "node {writer} to the mount"
        );
        fs::write(mount.path("back"), &text).expect("write");
        assert_eq!(
            cluster.http(reader).get("/upload/back").expect(&[200]).text(),
            text,
            "mount to node {reader}"
        );
    }
    mount.unmount();
}

/// Does `other`, again and again, in `threads` threads for as long as `calls` takes. Each is told how often it was done.
fn meanwhile(threads: usize, other: impl Fn(usize, usize) + Sync, calls: impl FnOnce()) {
    let stopped = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for thread in 0..threads {
            let (stopped, other) = (&stopped, &other);
            scope.spawn(move || {
                let mut round = 0;
                while !stopped.load(Ordering::Relaxed) {
                    other(thread, round);
                    round += 1;
                }
            });
        }
        // The threads end even if it panics.
        let done = std::panic::catch_unwind(std::panic::AssertUnwindSafe(calls));
        stopped.store(true, Ordering::Relaxed);
        if let Err(panic) = done {
            std::panic::resume_unwind(panic);
        }
    });
}

#[test]
fn p3_a_growing_file_shows_only_what_was_written() {
    let sandbox = Sandbox::light("p3-growing");
    let cluster = Cluster::start(&sandbox);
    let mounts = [cluster.mount(), cluster.mount()];
    for (writer, append) in [(&mounts[0], true), (&mounts[0], false), (&mounts[1], true)] {
        let name = format!("log-{append}-{}", writer.process_id());
        let file = OpenOptions::new()
            .create(true)
            .write(true)
            .append(append)
            .open(writer.path(&name))
            .expect("create");
        let path = mounts[1].path(&name);
        let kept = File::open(&path).expect("open");
        let others = |thread, _| match thread {
            0 => {
                // `append` or not, the file's own offset is its end.
                (&file).write_all(&[b'1'; 199]).expect("write");
                file.sync_all().expect("fsync");
            }
            _ => {
                path.metadata().expect("stat");
            }
        };
        meanwhile(3, others, || {
            let (mut bytes, mut at, mut at_anew) = (vec![0; 1 << 20], 0, 0);
            let reads = Cell::new(0);
            let mut look = |file: &File, at: &mut u64| {
                let length = file.read_at(&mut bytes, *at).expect("read");
                if let Some(first) = bytes[..length].iter().position(|byte| *byte == 0) {
                    let zeros = bytes[first..length].iter().filter(|byte| **byte == 0).count();
                    let again = file.read_at(&mut bytes, *at).expect("read");
                    let still = bytes[..again].iter().filter(|byte| **byte == 0).count();
                    panic!(
                        "{name}: of {length} bytes behind {at} {zeros} from {first} on were written by nobody; \
                         read again {still} of {again}"
                    );
                }
                *at += length as u64;
                reads.set(reads.get() + usize::from(length > 0));
            };
            while reads.get() < 60 {
                if kept.metadata().expect("fstat").len() > at {
                    look(&kept, &mut at);
                }
                look(&File::open(&path).expect("open"), &mut at_anew);
            }
        });
    }
    mounts.into_iter().for_each(|mount| mount.unmount());
}

#[test]
fn p5_a_name_can_be_opened_whatever_others_do_with_it() {
    let sandbox = Sandbox::light("p5-names");
    let cluster = Cluster::start(&sandbox);
    let (here, there) = (cluster.mount(), cluster.mount());
    let put = |text: &str| {
        cluster.http(1).post("/upload/replaced", text).expect(&[201]);
    };
    put("version");
    meanwhile(
        6,
        |thread, round| put(&format!("version {thread}.{round}")),
        || {
            for _ in 0..150 {
                let text = fs::read_to_string(here.path("replaced")).expect("open by name");
                assert!(text.starts_with("version"), "{text}");
                here.path("replaced").metadata().expect("stat by name");
            }
        },
    );
    let make = |path: &Path| {
        let file = OpenOptions::new().create(true).append(true).open(path);
        file.expect("open for creation").write_all(b"x").expect("append");
    };
    let remove = |path: &Path| match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => panic!("unlink: {error}"),
        _ => {}
    };
    meanwhile(
        4,
        |thread, _| match thread {
            0 => make(&there.path("churn")),
            1 => remove(&here.path("churn")),
            _ => remove(&there.path("churn")),
        },
        || (0..100).for_each(|_| make(&here.path("churn"))),
    );
    here.unmount();
    there.unmount();
}

#[test]
fn p5_who_is_in_a_directory_that_another_mount_moves_has_a_path() {
    let sandbox = Sandbox::light("p5-getcwd");
    let cluster = Cluster::start(&sandbox);
    let (here, there) = (cluster.mount(), cluster.mount());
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
    // A directory that is removed is not kept for that.
    let used = || {
        let files = nix::sys::statvfs::statvfs(there.directory()).expect("statvfs");
        files.files() - files.files_free()
    };
    let before = used();
    fs::remove_dir(there.path("new")).expect("rmdir");
    wait_for("the removed directory is gone", HANG, || used() < before);
    here.unmount();
    there.unmount();
}

#[test]
fn p5_a_directory_that_another_mount_moved_can_be_used() {
    let sandbox = Sandbox::light("p5-moved");
    let cluster = Cluster::start(&sandbox);
    let (here, there) = (cluster.mount(), cluster.mount());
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
    meanwhile(2, busy, || {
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
    here.unmount();
    there.unmount();
}
