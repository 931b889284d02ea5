//! sync(2) commits every mount, and waits only while its changes have no copy.
//!
//! The call reaches all listening mounts of the machine and waits for its disks, so the tests that make it
//! exclude each other, and allow for delays. They start no process while they have unsynced data in an open
//! file, because the child would close its copy of the descriptor.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorumfs_tests::environment::{Finally, HANG, binary, tool, wait_for, wait_until};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::posix::{self, write_closed, write_synced};
use quorumfs_tests::process::{has_exited, spawn};
use quorumfs_tests::sandbox::exclusive;
use quorumfs_tests::shell::{run, shell_fails};
use quorumfs_tests::slow_link::SlowLink;
use quorumfs_tests::{Cluster, Mount, Random, Sandbox, Stopwatch, shell};
use serde_json::Value;

const LOCK: &str = "sync";
const EVICTION: Duration = Duration::from_secs(5);
/// The mount's message when the listener has not waited for it.
const GAVE_UP: &str = "did not respond in time";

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

/// The commit outlasts the time for which the listener waits for a silent mount.
#[test]
fn sync_waits_for_slow_link() {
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
    assert!(!mount.log().contains(GAVE_UP), "sync gave up after {took:?}");
    assert_content(&cluster.mount(), "large", &content);
    assert!(
        took > Duration::from_secs(25),
        "the commit was too fast for this test: {took:?}"
    );
}

#[test]
fn p1_sync_saves_what_it_cannot_commit() {
    let _turn = exclusive(LOCK);
    let sandbox = Sandbox::light("sync-saves");
    let cluster = one_node(&sandbox);
    let mut mount = listening_mount(&sandbox, &cluster.members());
    let mut file = File::create(mount.path("log")).expect("create");
    // A first write may need the cluster.
    file.write_all(b"one ").expect("write");
    sync();
    cluster.kill(1);
    file.write_all(b"two").expect("write");
    sync();
    mount.kill_with_guard();
    drop(file);
    let directory = mount.directory().to_owned();
    drop(mount);
    cluster.start_node(1);
    let next = cluster.mount_with(MountOptions::at(&directory));
    assert_content(&next, "log", b"one two");
}

#[test]
fn p1_sync_waits_while_nothing_takes_the_changes() {
    let _turn = exclusive(LOCK);
    let sandbox = Sandbox::light("sync-full");
    let cluster = one_node(&sandbox);
    let disk = sandbox.small_disk("disk", 1);
    let filler = disk.with_file_name("filler");
    let variables = vec![("QUORUMFS_QUEUES".to_owned(), disk.display().to_string())];
    for (name, command) in [("named", "sync -f ."), ("plain", "sync")] {
        let on_small_disk = MountOptions {
            variables: variables.clone(),
            listens_for_sync: name == "plain",
            ..options("restart=never")
        };
        let mut mount = cluster.mount_with(on_small_disk);
        let mut file = File::create(mount.path(name)).expect("create");
        file.write_all(b"one ")
            .and_then(|()| file.sync_all())
            .expect("write");
        posix::fill_disk(&filler, 0);
        // The command starts first, so that it inherits no descriptor with unsynced data.
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("echo; read -r line; exec {command}")]);
        shell
            .current_dir(mount.directory())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut syncing = spawn(shell).expect("start");
        syncing
            .stdout
            .take()
            .expect("a pipe")
            .read_exact(&mut [0])
            .expect("read");
        cluster.signal(1, Signal::SIGSTOP);
        file.write_all(b"two").expect("write");
        drop(syncing.stdin.take());
        wait_for("the mount has tried both", HANG, || {
            assert_eq!(syncing.try_wait().expect("wait"), None, "{command}");
            mount.log().contains("`sync` waits until")
        });
        // Either way out ends the wait.
        if name == "named" {
            fs::remove_file(&filler).expect("remove");
        } else {
            cluster.signal(1, Signal::SIGCONT);
        }
        let status = wait_until(command, HANG, || syncing.try_wait().expect("wait"));
        assert!(status.success(), "{command}");
        mount.kill_with_guard();
        drop(file);
        let same_place = MountOptions {
            variables: variables.clone(),
            ..MountOptions::at(mount.directory())
        };
        drop(mount);
        cluster.signal(1, Signal::SIGCONT);
        let next = cluster.mount_with(same_place);
        assert_content(&next, name, b"one two");
        next.unmount();
    }
}

#[test]
fn sync_outlasts_stopped_processes() {
    let _turn = exclusive(LOCK);
    let sandbox = Sandbox::light("sync-stopped");
    let cluster = one_node(&sandbox);
    let mount = listening_mount(&sandbox, &cluster.members());
    {
        mount.signal(Signal::SIGSTOP);
        let _resume = Finally(|| mount.signal(Signal::SIGCONT));
        // The mount may respond to a call before the signal takes effect.
        wait_for("sync waits for the mount", HANG, || sync() > EVICTION);
        wait_for("a further sync returns at once", HANG, || sync() < EVICTION);
    }
    wait_for("the mount notices", HANG, || mount.log().contains(GAVE_UP));

    let stopped = mount.listener_id().expect("a listener");
    kill(Pid::from_raw(stopped), Signal::SIGSTOP).expect("stop the listener");
    wait_for("the kernel kills the listener", HANG, || {
        sync();
        has_exited(stopped)
    });
    wait_for("there is a new listener", HANG, || {
        mount.listener_id().is_some_and(|id| id != stopped) && listener(&mount) == "on"
    });

    mount.signal_guard(Signal::SIGSTOP);
    assert_sync_commits(&cluster, mount);
}

/// syncfs(2) does not reach the mount, but the program opens its operand first.
#[test]
fn p1_named_syncs_commit() {
    let sandbox = Sandbox::light("sync-named");
    let cluster = one_node(&sandbox);
    let other = cluster.mount();
    for (number, command) in ["sync -f .", "sync -f 20", "quorumfs sync .", "quorumfs sync 1"]
        .iter()
        .enumerate()
    {
        let mut mount = cluster.mount_by_default();
        let script = format!(
            "mkdir {number}; cd {number}; for n in a b c; do echo >$n; sync .; done
            for n in $(seq 20); do echo page >$n; done; {command}; kill -STOP {}",
            mount.process_id()
        );
        shell(&cluster.script_in(mount.directory(), &script));
        mount.kill_with_guard();
        assert_content(&other, &format!("{number}/20"), b"page\n");
    }
    let script = "fails 'no file or directory in a QuorumFS mount' quorumfs sync .; fails 'No such file' quorumfs sync missing";
    shell(&cluster.script_in(sandbox.folder(), script));
}

/// Debian's `user-mode-linux` is its own kernel as a program. It sees this machine's files read-only, and has
/// no network.
#[test]
fn p1_sync_commits_on_older_kernel() {
    let Some(kernel) = tool("linux.uml").filter(|_| tool("busybox").is_some()) else {
        return;
    };
    let sandbox = Sandbox::heavy("sync-older-kernel");
    let init = sandbox.path("init");
    fs::write(&init, include_str!("older_kernel.sh")).expect("write");
    let script = format!(
        "chmod +x {0}; unshare --net --pid --fork --kill-child setsid {1} mem=700M rootfstype=hostfs ro quiet init={0} \
         con=null con0=null,fd:1 uml_dir={2} PROGRAMS={3} 2>&1",
        init.display(),
        kernel.display(),
        sandbox.folder().display(),
        binary("quorumfs-mount").parent().expect("a directory").display()
    );
    let said = String::from_utf8_lossy(&run(&script).stdout).into_owned();
    let results = Vec::from_iter(
        said.lines()
            .filter_map(|line| line.trim().strip_prefix("result ")),
    );
    let expected = ["sync: 20", "again: 20", "syncfs: 20", "stopped: 20"];
    assert_eq!(results, expected, "{said}");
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

/// One use of a loop device by a listener. Other tests may attach the same device later.
#[derive(Debug)]
struct LoopDevice {
    /// Its directory in sysfs.
    path: PathBuf,
    /// The kernel changes this number whenever the device gets another file.
    sequence: Option<String>,
}

impl LoopDevice {
    /// Returns the loop devices that the threads of the listener of `mount` have open.
    fn of(mount: &Mount) -> Vec<LoopDevice> {
        let Some(listener) = mount.listener_id() else {
            return Vec::new();
        };
        let output = run(&format!(
            "stat -L --cached=always -c %Hr:%Lr /proc/{listener}/task/*/fd/*"
        ));
        let numbers = String::from_utf8(output.stdout).expect("text");
        let paths = numbers
            .lines()
            .map(|number| PathBuf::from(format!("/sys/dev/block/{number}")));
        let devices = paths.map(|path| LoopDevice {
            sequence: fs::read_to_string(path.join("diskseq")).ok(),
            path,
        });
        devices.filter(LoopDevice::is_attached).collect()
    }

    fn is_attached(&self) -> bool {
        let read = |file: &str| fs::read_to_string(self.path.join(file)).ok();
        read("loop/backing_file").is_some_and(|name| name.contains("quorumfs-sync"))
            && read("diskseq") == self.sequence
    }
}

#[test]
fn listener_leaves_nothing_behind() {
    let sandbox = Sandbox::light("sync-remains");
    let cluster = one_node(&sandbox);
    for end in ["umount", "kill the mount", "kill the listener", "kill all"] {
        let mut mount = listening_mount(&sandbox, &cluster.members());
        let listener = mount.listener_id().expect("a listener");
        let processes = [mount.process_id(), mount.guard_id().expect("a guard"), listener];
        let kill_listener = || kill(Pid::from_raw(listener), Signal::SIGKILL).expect("kill the listener");
        let devices = LoopDevice::of(&mount);
        assert_eq!(devices.len(), 1, "{devices:?}");
        let unmount = format!("umount '{}'", mount.directory().display());
        match end {
            "umount" => drop(shell(&unmount)),
            "kill the mount" => mount.kill(),
            "kill the listener" => kill_listener(),
            _ => {
                mount.signal(Signal::SIGSTOP);
                kill_listener();
                mount.kill_with_guard();
            }
        }
        wait_for(&format!("{end}: the loop device is free"), HANG, || {
            !devices[0].is_attached()
        });
        if end == "kill the listener" {
            write_synced(&mount.path("file"), b"text").expect("the mount works");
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
    assert_eq!(listener(&mount), "on", "{}", mount.log());
    mount.unmount();

    let script = format!(
        "mkdir bare; setpriv --bounding-set -mknod quorumfs-mount {} bare --log-file bare.log
        getfattr --only-values -n system.quorumfs.sync_listener bare; umount bare; grep -o 'durability=[a-z]*' bare.log",
        cluster.members()
    );
    fs::write(
        sandbox.path("bare.sh"),
        cluster.script_in(sandbox.folder(), &script),
    )
    .expect("write");
    let shown = shell(&format!(
        "unshare --mount sh -e '{}'",
        sandbox.path("bare.sh").display()
    ));
    assert!(shown.starts_with("offdurability=close"), "{shown}");
}
