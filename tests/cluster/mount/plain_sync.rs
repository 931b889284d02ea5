//! sync(2) commits every mount, and never hangs.
//!
//! The call reaches all listening mounts of the machine and waits for its disks, so the tests that make it
//! exclude each other, and allow for delays. They start no process while they have unsynced data in an open
//! file, because the child would close its copy of the descriptor.

use std::fs::{self, File};
use std::io::Write as _;
use std::time::Duration;

use nix::mount::{MntFlags, umount2};
use nix::sys::signal::Signal;
use quorumfs_tests::environment::{Finally, HANG, binary, wait_for};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::posix::{self, write_closed, write_synced};
use quorumfs_tests::process::has_exited;
use quorumfs_tests::sandbox::exclusive;
use quorumfs_tests::shell::{run, shell_fails};
use quorumfs_tests::slow_link::SlowLink;
use quorumfs_tests::{Cluster, Mount, Random, Sandbox, Stopwatch, shell};
use serde_json::Value;

const LOCK: &str = "sync";
const EVICTION: Duration = Duration::from_secs(5);
/// The guard's message when `sync` gives up. The number of seconds follows.
const GIVES_UP: &str = "there has been no progress for ";

/// Calls sync(2), and returns how long it took.
#[track_caller]
fn sync() -> Duration {
    let start = Stopwatch::start();
    // SAFETY: sync touches no memory.
    let call = std::thread::spawn(|| unsafe { libc::sync() });
    while !call.is_finished() {
        assert!(start.elapsed() < 3 * HANG, "sync hangs");
        std::thread::sleep(Duration::from_millis(1));
    }
    eprintln!("measured: sync took {:?}", start.elapsed());
    start.elapsed()
}

/// Whether the kernel tells FUSE about sync(2). If not, says that the test is skipped.
fn is_supported() -> bool {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").expect("Linux has /proc");
    let numbers = release.split(|letter: char| !letter.is_ascii_digit()).take(2);
    let version: Vec<u32> = numbers.map(|number| number.parse().expect("a version")).collect();
    let is_supported = (version[0], version[1]) >= (6, 18);
    if !is_supported {
        eprintln!(
            "SKIPPED: sync(2) needs Linux 6.18, and this is {}",
            release.trim()
        );
    }
    is_supported
}

fn listener(mount: &Mount) -> String {
    let value = posix::get_xattr(mount.directory(), "system.quorumfs.sync_listener").expect("getxattr");
    String::from_utf8(value).expect("text")
}

fn options(options: &str) -> MountOptions {
    MountOptions {
        listens_for_sync: true,
        has_default_durability: true,
        ..MountOptions::options(options)
    }
}

#[track_caller]
fn listening_mount(sandbox: &Sandbox, members: &str) -> Mount {
    let mount = Mount::start(sandbox, members, options("restart=never"));
    assert_eq!(listener(&mount), "on", "{}", mount.log());
    mount
}

fn one_node(sandbox: &Sandbox) -> Cluster<'_> {
    Cluster::builder(sandbox).nodes(1).for_faults().start()
}

fn shorten_eviction(cluster: &Cluster<'_>) {
    let output = cluster.quorumfs(&[1], &["settings", &format!("eviction_s={}", EVICTION.as_secs())]);
    assert!(output.status.success(), "{output:?}");
}

fn requests(mount: &Mount) -> u64 {
    let text = posix::get_xattr(mount.directory(), "user.quorumfs.statistics").expect("getxattr");
    let statistics: Value = serde_json::from_slice(&text).expect("JSON");
    let count = |kind: &&str| statistics["requests"][*kind].as_u64().expect("a count");
    ["queries", "commands", "reads", "prefetches"]
        .iter()
        .map(count)
        .sum()
}

#[track_caller]
fn assert_content(mount: &Mount, path: &str, expected: &[u8]) {
    let found = fs::read(mount.path(path)).unwrap_or_else(|error| panic!("{path}: {error}"));
    assert!(
        found == expected,
        "{path} differs: {} of {} bytes",
        found.len(),
        expected.len()
    );
}

/// Leaves changes in the queue and in an open file, calls `sync`, and kills the mount.
fn assert_sync_commits(cluster: &Cluster<'_>, mut mount: Mount) {
    const FILES: usize = 20;
    let content = Random::announced().bytes(300_000);
    fs::create_dir(mount.path("scans")).expect("mkdir");
    let mut open = File::create(mount.path("scans/open")).expect("create");
    for number in 0..FILES {
        write_closed(&mount.path("scans/next"), &content[..=1000 * number]).expect("write");
        fs::rename(mount.path("scans/next"), mount.path(format!("scans/{number}"))).expect("rename");
    }
    open.write_all(&content).expect("write");
    sync();
    mount.kill_with_guard();
    drop(open);
    let other = cluster.mount();
    for number in 0..FILES {
        assert_content(&other, &format!("scans/{number}"), &content[..=1000 * number]);
    }
    assert_content(&other, "scans/open", &content);
    other.unmount();
}

#[test]
fn p1_sync_commits_everything() {
    if !is_supported() {
        return;
    }
    let _turn = exclusive(LOCK);
    let sandbox = Sandbox::light("sync-commits");
    let cluster = one_node(&sandbox);
    let mount = listening_mount(&sandbox, &cluster.members());
    write_synced(&mount.path("earlier"), b"committed").expect("write");
    // The mount may still send something for the earlier calls.
    wait_for("a sync with nothing to commit sends no request", HANG, || {
        let before = requests(&mount);
        sync();
        requests(&mount) == before
    });
    assert_sync_commits(&cluster, mount);

    // After `umount -l`, with a file that is still open, and without one. The link makes the commit slow.
    let other = cluster.mount();
    for stays_open in [true, false] {
        let link = SlowLink::start(&sandbox, cluster.grpc_address(1), 2_000_000);
        let mut mount = listening_mount(&sandbox, link.address());
        let name = format!("detached-{stays_open}");
        let content = Random::announced().bytes(800_000);
        let mut file = File::create(mount.path(&name)).expect("create");
        umount2(mount.directory(), MntFlags::MNT_DETACH).expect("umount -l");
        file.write_all(&content).expect("write");
        let file = stays_open.then_some(file);
        sync();
        mount.kill_with_guard();
        drop(file);
        assert_content(&other, &name, &content);
    }
    other.unmount();
}

/// The guard replaces its listener every 10 s while a call waits.
#[test]
fn sync_waits_for_slow_link() {
    if !is_supported() {
        return;
    }
    let _turn = exclusive(LOCK);
    let sandbox = Sandbox::light("sync-slow");
    let cluster = one_node(&sandbox);
    let link = SlowLink::start(&sandbox, cluster.grpc_address(1), 1_000_000);
    let mut mount = listening_mount(&sandbox, link.address());
    // The link needs 34 s for this.
    let content = Random::announced().bytes(4 << 20);
    let mut file = File::create(mount.path("large")).expect("create");
    file.write_all(&content).expect("write");
    let took = sync();
    mount.kill_with_guard();
    drop(file);
    assert!(!mount.log().contains(GIVES_UP), "sync gave up after {took:?}");
    assert_content(&cluster.mount(), "large", &content);
    assert!(
        took > Duration::from_secs(25),
        "the commit was too fast for this test: {took:?}"
    );
}

#[test]
fn sync_gives_up_without_progress() {
    if !is_supported() {
        return;
    }
    let _turn = exclusive(LOCK);
    let sandbox = Sandbox::light("sync-gives-up");
    let cluster = one_node(&sandbox);
    shorten_eviction(&cluster);
    let other = cluster.mount();
    for stops_mount in [false, true] {
        let mount = listening_mount(&sandbox, &cluster.members());
        let name = format!("stopped-{stops_mount}");
        let mut file = File::create(mount.path(&name)).expect("create");
        // A first write may need the cluster.
        file.write_all(b"one ").expect("write");
        sync();
        file.write_all(b"two ").expect("write");
        {
            let start = Stopwatch::start();
            let logged = mount.log().len();
            let _resume = Finally(|| {
                cluster.signal(1, Signal::SIGCONT);
                mount.signal(Signal::SIGCONT);
            });
            // Without the node, this write cannot be committed before the mount stops.
            cluster.signal(1, Signal::SIGSTOP);
            file.write_all(b"three").expect("write");
            if stops_mount {
                mount.signal(Signal::SIGSTOP);
                cluster.signal(1, Signal::SIGCONT);
            }
            sync();
            assert!(start.elapsed() > EVICTION / 2, "sync did not wait");
            // Other filesystems can delay the call, so the log says how long this mount has held it.
            let log = mount.log();
            let (_, rest) = log[logged..]
                .split_once(GIVES_UP)
                .expect("the guard logs that sync gives up");
            let seconds: u64 = rest
                .split(' ')
                .next()
                .and_then(|word| word.parse().ok())
                .expect("seconds");
            assert!(
                (EVICTION.as_secs()..3 * EVICTION.as_secs()).contains(&seconds),
                "after {seconds} s"
            );
            wait_for("a further sync returns at once", HANG, || sync() < EVICTION / 2);
        }
        file.sync_all().expect("nothing is lost");
        drop(file);
        assert_content(&other, &name, b"one two three");
        mount.unmount();
    }
    other.unmount();
}

/// Makes `mount` and `other` create the same file, so that the cluster rejects the change of `mount`.
fn provoke_rejection(mount: &Mount, other: &Mount, name: &str) {
    // On a busy machine, the queue may be committed before the mount stops.
    let is_rejected = (0..4).any(|attempt| {
        let directory = format!("{name}-{attempt}");
        let path = format!("{directory}/report");
        fs::create_dir(mount.path(&directory)).expect("mkdir");
        write_synced(&mount.path(&directory).join("first"), b"").expect("write");
        let mut file = File::create_new(mount.path(&path)).expect("create");
        file.write_all(b"late").expect("write");
        posix::close(file).expect("close");
        mount.signal(Signal::SIGSTOP);
        let _resume = Finally(|| mount.signal(Signal::SIGCONT));
        File::create_new(other.path(&path))
            .and_then(|file| file.sync_all())
            .is_ok()
    });
    assert!(is_rejected, "each change was committed before the pause");
    sync();
    // This commit certainly begins after the rejection.
    write_closed(&mount.path(format!("{name}-later")), b"later").expect("write");
    sync();
}

#[test]
fn sync_leaves_errors_to_fsync_and_umount() {
    if !is_supported() {
        return;
    }
    let _turn = exclusive(LOCK);
    let sandbox = Sandbox::light("sync-errors");
    let cluster = one_node(&sandbox);
    shorten_eviction(&cluster);
    let other = cluster.mount();

    let mount = listening_mount(&sandbox, &cluster.members());
    let root = File::open(mount.directory()).expect("open");
    provoke_rejection(&mount, &other, "fsync");
    assert_eq!(posix::errno(root.sync_all()), libc::EIO);
    drop(root);
    drop(mount);

    let mount = listening_mount(&sandbox, &cluster.members());
    let helper = sandbox.path("umount.fuse.quorumfs");
    std::os::unix::fs::symlink(binary("quorumfs-mount"), &helper).expect("link");
    provoke_rejection(&mount, &other, "umount");
    let refusal = shell_fails(&format!(
        "'{}' '{}'",
        helper.display(),
        mount.directory().display()
    ));
    assert!(!refusal.contains("is in use"), "{refusal}");
}

#[test]
#[ignore = "waits up to 45 s for the kernel; `scripts/test.sh soak` runs it"]
fn sync_outlasts_stopped_guard() {
    if !is_supported() {
        return;
    }
    let _turn = exclusive(LOCK);
    let sandbox = Sandbox::light("sync-stopped-guard");
    let cluster = one_node(&sandbox);
    let mount = listening_mount(&sandbox, &cluster.members());
    {
        let start = Stopwatch::start();
        mount.signal_guard(Signal::SIGSTOP);
        let _resume = Finally(|| mount.signal_guard(Signal::SIGCONT));
        // The guard may answer a call before the signal takes effect.
        wait_for("sync waits for the guard", HANG, || {
            sync();
            start.elapsed() > Duration::from_secs(25) && sync() < EVICTION
        });
    }
    wait_for("the guard notices", HANG, || {
        mount.log().contains("did not respond to `sync` in time")
    });
    wait_for("there is a new listener", HANG, || {
        LoopDevice::of(&mount).iter().any(LoopDevice::is_attached)
    });
    assert_eq!(listener(&mount), "on");
    assert_sync_commits(&cluster, mount);
}

/// One use of a loop device by a listener. Other tests may attach the same device later.
#[derive(Debug)]
struct LoopDevice {
    /// `MAJOR:MINOR`
    number: String,
    /// The kernel changes this number whenever the device gets another file.
    sequence: Option<String>,
}

impl LoopDevice {
    /// Returns the devices of the hidden mounts that the guard of `mount` has open.
    fn of(mount: &Mount) -> Vec<LoopDevice> {
        let guard = mount.guard_id().expect("a guard");
        let output = run(&format!("stat -L --cached=always -c %Hd:%Ld /proc/{guard}/fd/*"));
        let numbers = String::from_utf8(output.stdout).expect("text");
        let devices = numbers.lines().map(|number| LoopDevice {
            number: number.to_string(),
            sequence: fs::read_to_string(format!("/sys/dev/block/{number}/diskseq")).ok(),
        });
        devices.filter(LoopDevice::is_attached).collect()
    }

    fn is_attached(&self) -> bool {
        let read = |file: &str| fs::read_to_string(format!("/sys/dev/block/{}/{file}", self.number)).ok();
        read("loop/backing_file").is_some_and(|name| name.contains("memfd:quorumfs-sync"))
            && read("diskseq") == self.sequence
    }
}

#[test]
fn listener_leaves_nothing_behind() {
    if !is_supported() {
        return;
    }
    let sandbox = Sandbox::light("sync-remains");
    let cluster = one_node(&sandbox);
    for end in ["umount", "kill the mount", "kill the guard", "kill both"] {
        let mut mount = listening_mount(&sandbox, &cluster.members());
        let processes = [mount.process_id(), mount.guard_id().expect("a guard")];
        let devices = LoopDevice::of(&mount);
        assert_eq!(devices.len(), 1, "{devices:?}");
        let unmount = format!("umount '{}'", mount.directory().display());
        match end {
            "umount" => drop(shell(&unmount)),
            "kill the mount" => mount.kill(),
            "kill the guard" => mount.signal_guard(Signal::SIGKILL),
            _ => mount.kill_with_guard(),
        }
        wait_for(&format!("{end}: the loop device is free"), HANG, || {
            !devices[0].is_attached()
        });
        if end == "kill the guard" {
            write_synced(&mount.path("file"), b"text").expect("the mount works without its guard");
            shell(&unmount);
        }
        wait_for(&format!("{end}: the processes exit"), HANG, || {
            processes.into_iter().all(has_exited)
        });
    }
}

#[test]
fn listener_is_optional() {
    let sandbox = Sandbox::light("sync-optional");
    let cluster = one_node(&sandbox);
    // The harness turns it off too.
    for mount in [cluster.mount_with(options("nosync-listener")), cluster.mount()] {
        assert_eq!(listener(&mount), "off");
        assert!(LoopDevice::of(&mount).is_empty());
        write_synced(&mount.path("file"), b"text").expect("write");
        mount.unmount();
    }
    let mount = cluster.mount_with(options("nosync-listener,sync-listener"));
    let expected = if is_supported() { "on" } else { "off" };
    assert_eq!(listener(&mount), expected, "{}", mount.log());
    assert_eq!(
        mount.log().contains("plain `sync` commits nothing"),
        expected == "off"
    );
    mount.unmount();
}
