//! A mount is paused with deferred changes in its write-back queue, and another mount makes a conflicting
//! change.
//!
//! After a short pause the other mount has waited and seen the changes. After an eviction it has not seen
//! them, and no data of either mount is lost. Each conflict has a paused mount of its own, so that all share
//! one pause without affecting each other.

use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::Signal;
use quorumfs_tests::environment::{Finally, HANG, wait_until};
use quorumfs_tests::posix::{self, sync_directory, write_closed, write_synced};
use quorumfs_tests::shell::shell_fails;
use quorumfs_tests::{Cluster, Mount, Sandbox, shell};

const RECOVERED: &str = "quorumfs-recovered";

/// Longer than a read lease, and much shorter than the eviction time.
const SHORT_PAUSE: Duration = Duration::from_secs(3);

/// On a busy machine the queue may be committed before the mount is paused. The conflict is then set up
/// again.
const ATTEMPTS_MAX: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pause {
    Short,
    UntilEviction,
}

/// Whether the other mount saw the change of the paused mount when it made its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Seen,
    Late,
}

/// One directory as the paused mount and the other mount see it.
struct Scenario<'a> {
    pause: Pause,
    paused: &'a Mount,
    other: &'a Mount,
    /// The path from the root of the cluster.
    directory: PathBuf,
}

type Conflict = fn(&Scenario<'_>) -> Change;

impl Scenario<'_> {
    fn here(&self, name: &str) -> PathBuf {
        self.paused.path(&self.directory).join(name)
    }

    fn there(&self, name: &str) -> PathBuf {
        self.other.path(&self.directory).join(name)
    }

    /// Pauses the mount and runs `conflict`, which returns whether it saw the deferred change.
    fn during_pause(&self, conflict: impl FnOnce() -> bool) -> Change {
        self.paused.signal(Signal::SIGSTOP);
        let _resume = Finally(|| self.paused.signal(Signal::SIGCONT));
        let is_seen = std::thread::scope(|scope| {
            if self.pause == Pause::Short {
                scope.spawn(|| {
                    std::thread::sleep(SHORT_PAUSE);
                    self.paused.signal(Signal::SIGCONT);
                });
            }
            conflict()
        });
        assert!(
            is_seen || self.pause == Pause::UntilEviction,
            "the other mount did not wait"
        );
        if is_seen { Change::Seen } else { Change::Late }
    }

    /// Waits until the paused mount has emptied its queue. Only a late change may cause an error.
    fn drain(&self, change: Change) {
        if let Err(error) = sync_directory(&self.here("")) {
            assert_eq!((change, error.raw_os_error()), (Change::Late, Some(libc::EIO)));
        }
    }

    /// Returns the path of `name` in the recovery directory, from the root of the cluster.
    fn recovered(&self, name: &str) -> PathBuf {
        wait_until(&format!("{name} is in /{RECOVERED}"), HANG, || {
            let sessions = fs::read_dir(self.other.path(RECOVERED)).ok()?.flatten();
            let mut paths = sessions.map(|session| {
                let session = Path::new(RECOVERED).join(session.file_name());
                session.join(&self.directory).join(name)
            });
            paths.find(|path| self.other.path(path).exists())
        })
    }
}

fn text(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| format!("<{error}>"))
}

/// Creates a directory as `mkdir -p` does; returns whether it existed.
fn existed_at_mkdir(path: &Path) -> bool {
    match fs::create_dir(path) {
        Ok(()) => false,
        Err(error) if error.kind() == ErrorKind::AlreadyExists => true,
        Err(error) => panic!("mkdir {}: {error}", path.display()),
    }
}

/// Appends a line durably, and returns what the file had before.
fn append_synced(path: &Path, line: &str) -> String {
    let mut file = File::options()
        .create(true)
        .append(true)
        .open(path)
        .expect("open");
    let before = text(path);
    file.write_all(line.as_bytes()).expect("append");
    file.sync_all().expect("fsync");
    before
}

fn move_into_a_directory_that_both_create(scenario: &Scenario<'_>) -> Change {
    const NAMES: [&str; 3] = ["one", "two", "three"];
    for name in NAMES {
        write_synced(&scenario.here(name), name.as_bytes()).expect("write");
    }
    fs::create_dir(scenario.here("out")).expect("mkdir");
    for name in NAMES {
        write_closed(&scenario.here("out").join(name), name.as_bytes()).expect("copy");
        fs::remove_file(scenario.here(name)).expect("unlink");
    }
    let change = scenario.during_pause(|| existed_at_mkdir(&scenario.there("out")));
    scenario.drain(change);
    for name in NAMES {
        let source = text(&scenario.there(name));
        let copy = format!("out/{name}");
        if change == Change::Late {
            assert_eq!(
                source, name,
                "the source was removed although its copy was rejected"
            );
            assert_eq!(text(&scenario.other.path(scenario.recovered(&copy))), name);
        } else {
            assert_eq!(text(&scenario.there(&copy)), name);
        }
    }
    change
}

fn unlink_a_file_that_the_other_writes(scenario: &Scenario<'_>) -> Change {
    write_synced(&scenario.here("notes"), b"old\n").expect("write");
    fs::remove_file(scenario.here("notes")).expect("unlink");
    let change = scenario.during_pause(|| append_synced(&scenario.there("notes"), "other\n").is_empty());
    scenario.drain(change);
    let expected = if change == Change::Late {
        "old\nother\n"
    } else {
        "other\n"
    };
    assert_eq!(text(&scenario.there("notes")), expected);
    assert_eq!(text(&scenario.here("notes")), expected);
    change
}

/// Also checks who gets the error: the program that renamed, and not one that syncs a file elsewhere.
fn replace_a_file_that_the_other_writes(scenario: &Scenario<'_>) -> Change {
    fs::create_dir(scenario.here("elsewhere")).expect("mkdir");
    let mut unrelated = File::create(scenario.here("elsewhere/log")).expect("create");
    write_synced(&scenario.here("notes"), b"old\n").expect("write");
    write_synced(&scenario.here("next"), b"new\n").expect("write");
    let directory = File::open(scenario.here("")).expect("open");
    unrelated.write_all(b"record").expect("write");
    fs::rename(scenario.here("next"), scenario.here("notes")).expect("rename");
    let change = scenario.during_pause(|| append_synced(&scenario.there("notes"), "other\n") == "new\n");
    unrelated.sync_all().expect("fsync of an unrelated file");
    assert_eq!(text(&scenario.there("elsewhere/log")), "record");
    if change == Change::Late {
        assert_eq!(text(&scenario.there("notes")), "old\nother\n");
        for _ in 0..2 {
            assert_eq!(posix::errno(directory.sync_all()), libc::EIO);
        }
        assert_eq!(text(&scenario.other.path(scenario.recovered("notes"))), "new\n");
        unrelated.sync_all().expect("fsync of an unrelated file");
    } else {
        directory.sync_all().expect("fsync");
        assert_eq!(text(&scenario.there("notes")), "new\nother\n");
    }
    change
}

fn remove_a_directory_that_the_other_fills(scenario: &Scenario<'_>) -> Change {
    fs::create_dir(scenario.here("spool")).expect("mkdir");
    sync_directory(&scenario.here("")).expect("fsync");
    assert_eq!(fs::read_dir(scenario.here("spool")).expect("list").count(), 0);
    fs::remove_dir(scenario.here("spool")).expect("rmdir");
    let change = scenario.during_pause(|| {
        let existed = existed_at_mkdir(&scenario.there("spool"));
        // This may get the other mount a write lease, so that the directory is still empty in the cluster
        // when the rmdir arrives.
        write_synced(&scenario.there("spool/probe"), b"").expect("write");
        fs::remove_file(scenario.there("spool/probe")).expect("unlink");
        sync_directory(&scenario.there("spool")).expect("fsync");
        write_closed(&scenario.there("spool/job"), b"job").expect("write");
        !existed
    });
    scenario.drain(change);
    assert_eq!(text(&scenario.here("spool/job")), "job");
    sync_directory(&scenario.there("spool")).expect("fsync on the mount that was not paused");
    change
}

fn save_under_a_lock(scenario: &Scenario<'_>) -> Change {
    write_synced(&scenario.here("state"), b"old").expect("write");
    let mut next = File::create(scenario.here("next")).expect("create");
    next.lock().expect("flock");
    next.write_all(b"new").expect("write");
    posix::close(next).expect("close");
    fs::rename(scenario.here("next"), scenario.here("state")).expect("rename");
    let change = scenario.during_pause(|| {
        let state = text(&scenario.there("state"));
        if state != "new" {
            assert_eq!(state, "old");
            // The session may end during a pause, and with it the right to commit what was written under the
            // lock.
            assert_eq!(text(&scenario.there("next")), "new", "the close was deferred");
        }
        state == "new"
    });
    sync_directory(&scenario.here("")).expect("nothing conflicts with the rename");
    assert_eq!(text(&scenario.there("state")), "new");
    change
}

fn create_a_file_that_both_create(scenario: &Scenario<'_>) -> Change {
    const OWNER: u32 = 1234;
    write_synced(&scenario.here("public"), b"public").expect("write");
    let mut file = File::create_new(scenario.here("report")).expect("create");
    fchown(&file, Some(OWNER), Some(OWNER + 1)).expect("chown");
    file.set_permissions(Permissions::from_mode(0o604))
        .expect("chmod");
    file.write_all(b"paused").expect("write");
    posix::close(file).expect("close");
    let change = scenario.during_pause(|| match File::create_new(scenario.there("report")) {
        Ok(mut file) => {
            file.write_all(b"other")
                .and_then(|()| file.sync_all())
                .expect("write");
            false
        }
        Err(error) if error.kind() == ErrorKind::AlreadyExists => true,
        Err(error) => panic!("create: {error}"),
    });
    scenario.drain(change);
    if change == Change::Seen {
        assert_eq!(text(&scenario.there("report")), "paused");
        return change;
    }
    assert_eq!(text(&scenario.there("report")), "other");
    let recovered = scenario.recovered("report");
    assert_eq!(text(&scenario.other.path(&recovered)), "paused");
    let owner_and_mode = |path: &Path| {
        let metadata = fs::metadata(scenario.other.path(path)).expect("stat");
        (metadata.uid(), metadata.gid(), metadata.mode() & 0o7777)
    };
    assert_eq!(owner_and_mode(&recovered), (OWNER, OWNER + 1, 0o604));
    let read_as = |user: u32, path: &Path| {
        format!(
            "cd '{}'; setpriv --reuid {user} --regid {user} --clear-groups cat '{}'",
            scenario.other.directory().display(),
            path.display()
        )
    };
    assert_eq!(
        shell(&read_as(4321, &scenario.directory.join("public"))),
        "public"
    );
    assert_eq!(shell(&read_as(OWNER, &recovered)), "paused");
    let refusal = shell_fails(&read_as(4321, &recovered));
    assert!(refusal.contains("Permission denied"), "{refusal}");
    change
}

const CONFLICTS: [(&str, Conflict); 6] = [
    ("move", move_into_a_directory_that_both_create),
    ("unlink", unlink_a_file_that_the_other_writes),
    ("replace", replace_a_file_that_the_other_writes),
    ("rmdir", remove_a_directory_that_the_other_fills),
    ("lock", save_under_a_lock),
    ("create", create_a_file_that_both_create),
];

/// Runs all conflicts concurrently, each until it has had the outcome that `pause` is meant to test.
fn run_conflicts(cluster: &Cluster<'_>, other: &Mount, pause: Pause) {
    let run = |name: &str, conflict: Conflict| {
        for attempt in 0..ATTEMPTS_MAX {
            let paused = cluster.mount_by_default();
            // The other mount has not used this directory, so the paused mount can get a write lease on it.
            let directory = Path::new(name).join(attempt.to_string());
            fs::create_dir(paused.path(&directory)).expect("mkdir");
            write_synced(&paused.path(&directory).join("first"), b"").expect("write");
            let change = conflict(&Scenario {
                pause,
                paused: &paused,
                other,
                directory,
            });
            if pause == Pause::Short || change == Change::Late {
                return;
            }
        }
        panic!("the change was committed before the pause in all {ATTEMPTS_MAX} attempts");
    };
    for (name, _) in CONFLICTS {
        fs::create_dir(other.path(name)).expect("mkdir");
    }
    sync_directory(other.directory()).expect("fsync");
    std::thread::scope(|scope| {
        for (name, conflict) in CONFLICTS {
            let thread = std::thread::Builder::new().name(name.to_string());
            thread
                .spawn_scoped(scope, move || run(name, conflict))
                .expect("start a thread");
        }
    });
}

#[test]
fn p5_others_wait_for_paused_mount() {
    let sandbox = Sandbox::light("deferred-pause");
    let cluster = Cluster::start(&sandbox);
    let other = cluster.mount_by_default();
    run_conflicts(&cluster, &other, Pause::Short);
    assert!(!other.path(RECOVERED).exists(), "a change was rejected");
}

#[test]
fn p1_late_changes_destroy_nothing() {
    let sandbox = Sandbox::light("deferred-eviction");
    let cluster = Cluster::start(&sandbox);
    run_conflicts(&cluster, &cluster.mount_by_default(), Pause::UntilEviction);
}
