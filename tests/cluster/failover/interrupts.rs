//! P6: while there is no quorum, a blocked application can be killed and the filesystem can be unmounted.

use std::fs;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::Signal;
use quorumfs_tests::environment::{HANG, tool, wait_for, workspace_directory};
use quorumfs_tests::healing::{damage, upload};
use quorumfs_tests::mount::is_mounted;
use quorumfs_tests::program::Program;
use quorumfs_tests::{Cluster, Random, Sandbox, shell};

fn stop_quorum(cluster: &Cluster<'_>) -> Vec<usize> {
    let followers = cluster.followers();
    followers.iter().for_each(|slot| cluster.kill(*slot));
    followers
}

#[test]
fn p6_programs_that_wait_for_a_quorum_can_be_killed() {
    let sandbox = Sandbox::light("p6-kill-waiting");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mount = cluster.mount();
    // Each process gets its own directory, because the kernel serializes changes to a directory.
    const LAST: &str = "write";
    let programs = [
        ("ls", "exec ls"),
        ("df", "exec df ."),
        ("cat", "exec cat file"),
        ("mkdir", "exec mkdir new"),
        ("rm", "exec rm -f file"),
        ("mv", "exec mv file elsewhere"),
        ("truncate", "exec truncate -s 5 file"),
        (
            "fsync",
            "exec dd if=/dev/zero bs=4k count=1 conv=notrunc,fsync >&3",
        ),
        ("append", "exec dd if=/dev/zero bs=1M count=2 conv=notrunc >&4"),
        ("close", "printf kept >&3; exec 3>&-"),
        // Avoid a separate redirection, after which the shell would close a duplicate descriptor and block in
        // that close.
        ("exit", "exec >&3; printf kept; kill -9 $$"),
        // Once this process has filled the write buffer, all other writers block on it.
        (LAST, "exec dd if=/dev/zero bs=1M count=200 conv=notrunc >&3"),
    ];
    for (what, _) in programs {
        fs::create_dir(mount.path(what)).expect("mkdir");
        fs::write(mount.path(what).join("file"), "before").expect("write");
    }
    // This loop is the best test for half-finished changes, because it always has a change in flight.
    fs::create_dir(mount.path("loop")).expect("mkdir");
    let made = sandbox.path("made");
    let script = format!(
        "i=0; while mkdir $i; do echo $i >>'{}'; i=$((i+1)); done",
        made.display()
    );
    let looping = Program::start("loop", &mount.path("loop"), &script);
    wait_for("directories are made", HANG, || {
        fs::read_to_string(&made).is_ok_and(|text| text.lines().count() > 5)
    });
    let gate = sandbox.path("gate");
    let opened: Vec<Program> = programs
        .iter()
        .map(|(what, script)| {
            let wait = format!(
                "exec 3<>file 4>>file; : >'{gate}.{what}'; until [ -e '{gate}.{go}' ]; do sleep 0.05; done; {script}",
                gate = gate.display(),
                go = if *what == LAST { "last" } else { "go" },
            );
            Program::start(what, &mount.path(what), &wait)
        })
        .collect();
    for (what, _) in programs {
        let ready = format!("{}.{what}", gate.display());
        wait_for("the file is open", HANG, || Path::new(&ready).exists());
    }
    let stopped = stop_quorum(&cluster);
    // As long as its leases last, the mount serves requests from its cache.
    let script = format!("while stat '{}'; do sleep 0.05; done", mount.path("ls").display());
    let asking = Program::start("stat", sandbox.folder(), &script);
    asking.wait_blocked();
    asking.signal(Signal::SIGKILL);
    asking.wait_ended();
    let open_gate = |go: &str| fs::write(gate.with_extension(go), "").expect("open the gate");
    open_gate("go");
    let unmounting = Program::start(
        "umount",
        &sandbox.path(""),
        &format!("exec umount '{}'", mount.directory().display()),
    );
    // Kill each process while it is blocked. The others keep waiting.
    for program in &opened {
        match program.what {
            LAST => open_gate("last"),
            // The kernel does not block a process that is exiting.
            "exit" => continue,
            _ => {}
        }
        program.wait_blocked();
    }
    assert_eq!(unmounting.wait_ended().code(), Some(32), "the mount is busy");
    looping.wait_blocked();
    looping.signal(Signal::SIGINT);
    looping.wait_ended();
    for program in opened {
        let what = program.what;
        if what != "exit" {
            program.signal(Signal::SIGKILL);
        }
        assert_eq!(program.wait_ended().signal(), Some(libc::SIGKILL), "{what}");
    }

    for slot in stopped {
        cluster.start_node(slot);
    }
    cluster.wait_ready();
    // The current state is final: no call of a killed process takes effect later.
    let listing = || {
        shell(&format!(
            "cd '{}' && mkdir -p after && ls loop mkdir mv rm",
            mount.directory().display()
        ))
    };
    let listed = listing();
    let text = fs::read_to_string(&made).expect("read what was made");
    let acknowledged = text.lines().count();
    let present = fs::read_dir(mount.path("loop")).expect("list").count();
    assert!(
        (acknowledged..=acknowledged + 1).contains(&present),
        "{present} directories, of which {acknowledged} were acknowledged"
    );
    for what in ["close", "exit"] {
        let file = mount.path(what).join("file");
        assert_eq!(
            fs::read(file).expect("read"),
            b"keptre",
            "what was written before the kill ({what})"
        );
    }
    fs::create_dir_all(mount.path("mkdir/new")).expect("what was interrupted can be done again");
    fs::remove_dir(mount.path("mkdir/new")).expect("and undone");
    std::thread::sleep(Duration::from_secs(2));
    let new = |text: &str| text.replace("\nnew\n", "\n");
    assert_eq!(new(&listing()), new(&listed));
    mount.unmount();
}

/// Asynchronous requests outlive the threads that have submitted them, and keep the process from exiting.
#[test]
fn p6_aio_server_can_be_killed() {
    let Some(fio) = tool("fio") else { return };
    let sandbox = Sandbox::light("p6-kill-aio");
    let cluster = Cluster::builder(&sandbox).nodes(1).for_faults().start();
    let mount = cluster.mount_by_default();
    quorumfs_tests::posix::write_synced(&mount.path("image"), &vec![0; 4 << 20]).expect("write");
    let script = format!(
        "exec '{}' --name=server --thread --filename='{}' --direct=1 --rw=randwrite --bs=4k --time_based \
         --runtime=600 --numjobs=4 --iodepth=4 --ioengine=libaio",
        fio.display(),
        mount.path("image").display()
    );
    let before = cluster.entries_flushed(1);
    let server = Program::start("fio", sandbox.folder(), &script);
    wait_for("fio writes", HANG, || cluster.entries_flushed(1) > before + 200);
    cluster.kill(1);
    wait_for("the mount has noticed", HANG, || {
        mount.log().contains("calls wait")
    });
    server.signal(Signal::SIGKILL);
    assert_eq!(server.wait_ended().signal(), Some(libc::SIGKILL));
    cluster.start_node(1);
    cluster.wait_ready();
    mount.unmount();
}

/// `ls` resets the terminal's colours in its handler; shells run their traps.
#[test]
fn p6_a_handled_interrupt_ends_a_call_that_only_asks() {
    let sandbox = Sandbox::light("p6-handled");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mount = cluster.mount();
    fs::create_dir(mount.path("folder")).expect("mkdir");
    let script = format!(
        "trap 'exit 3' INT; while [ -d '{}' ]; do :; done",
        mount.path("folder").display()
    );
    let asking = Program::start("trap", &sandbox.path(""), &script);
    let changing = {
        let script = "trap 'exit 3' USR1; i=0; while : >$i; do i=$((i+1)); done";
        Program::start("changing", &mount.path("folder"), script)
    };
    wait_for("it has set its trap", HANG, || mount.path("folder/1").exists());
    let stopped = stop_quorum(&cluster);
    asking.wait_blocked();
    changing.wait_blocked();
    changing.signal(Signal::SIGUSR1);
    asking.signal(Signal::SIGINT);
    assert_eq!(asking.wait_ended().code(), Some(3));
    for slot in stopped {
        cluster.start_node(slot);
    }
    assert_eq!(changing.wait_ended().code(), Some(3), "no call fails");
    mount.unmount();
}

#[test]
fn p6_a_mount_without_a_quorum_can_be_taken_away() {
    let sandbox = Sandbox::light("p6-take-away");
    let cluster = Cluster::start_for_faults(&sandbox);
    let [mut forced, mut lazy, mut ended, script] = std::array::from_fn(|_| cluster.mount());
    for mount in [&forced, &lazy, &ended] {
        fs::write(mount.path("file"), "text").expect("write");
    }
    let dirty = format!(
        // The kernel queries file capabilities before the first write. Later, that query would block.
        "exec 3<>file; printf old >&3; : >'{0}'; until [ -e '{0}.go' ]; do sleep 0.05; done; printf new >&3; exec 3>&-",
        sandbox.path("gate").display()
    );
    let writing = Program::start("writer", ended.directory(), &dirty);
    wait_for("the file is open", HANG, || sandbox.path("gate").exists());
    let use_script = cluster_script(&sandbox, script.directory());
    stop_quorum(&cluster);
    fs::write(sandbox.path("gate.go"), "").expect("open the gate");
    writing.wait_blocked();
    // While a mount's lease is fresh, the leader serves its queries without a quorum, and `cat` would
    // succeed.
    wait_for("the leases have expired", HANG, || {
        forced.log().contains("calls wait")
    });
    // Do not start the process inside the mount, because spawning would block until its chdir completes.
    let read = format!("exec cat '{}'", forced.path("file").display());
    let reading = Program::start("cat", &sandbox.path(""), &read);
    reading.wait_blocked();

    // `umount -f` fails while the mount is in use, but aborts the connection anyway.
    let at = forced.directory().display().to_string();
    let _busy =
        Program::start("umount -f", &sandbox.path(""), &format!("exec umount -f '{at}'")).wait_ended();
    reading.wait_ended();
    wait_for("the mount is gone", HANG, || !is_mounted(forced.directory()));
    assert!(forced.wait_ended(HANG).success());

    let at = lazy.directory().display().to_string();
    let detaching = Program::start("umount -l", &sandbox.path(""), &format!("exec umount -l '{at}'"));
    assert!(detaching.wait_ended().success());
    assert!(!is_mounted(lazy.directory()));
    lazy.wait_ended(HANG);

    use_script();
    assert!(!is_mounted(script.directory()));

    // The first signal requests a flush of the dirty data, and the second says not to wait for it.
    ended.signal(Signal::SIGTERM);
    ended.signal(Signal::SIGTERM);
    // Allow 30 s for the mount's users, plus the time that it spends trying to flush and to close its
    // session.
    assert!(ended.wait_ended(Duration::from_secs(70)).success());
    assert!(
        ended
            .log()
            .contains("the next mount of this directory commits the saved changes")
    );
    assert!(!is_mounted(ended.directory()));
}

/// Starts a shell inside `mount`. Returns a closure that makes this shell run `scripts/cluster.sh status` and
/// `down`, for a cluster that consists of one dead node and this mount.
fn cluster_script(sandbox: &Sandbox, mount: &Path) -> impl FnOnce() + use<> {
    let state = sandbox.make_directory("script");
    let settings = format!(
        "declare -g data='{0}'\ndeclare -g mount='{1}'\ndeclare -ga made=()\ndeclare -g nodes='1'\n\
         declare -g grpc_port='1'\ndeclare -g http_port='1'\n",
        state.display(),
        mount.display()
    );
    fs::write(state.join("cluster.env"), settings).expect("write the script's settings");
    let commands = format!(
        r#"export OLDPWD="$PWD" QUORUMFS_STATE='{0}'; exec >'{0}/said' 2>&1; until [ -e '{0}/go' ]; do sleep 0.05; done
           '{1}' status && '{1}' down --keep"#,
        state.display(),
        workspace_directory().join("scripts/cluster.sh").display()
    );
    let user = Program::start("cluster.sh", mount, &commands);
    wait_for("the user is there", HANG, || state.join("said").exists());
    let mounted = format!("mounted at {}", mount.display());
    move || {
        fs::write(state.join("go"), "").expect("open the gate");
        let ended = user.wait_ended();
        let said = fs::read_to_string(state.join("said")).expect("read what it said");
        let is_said = [&mounted, "is detached", "stopped"].map(|part| said.contains(part));
        assert!(ended.success() && is_said == [true; 3], "{said}");
    }
}

/// Whether a thread of the process waits for a page that an application's system call has locked.
fn waits_for_a_page(process: i32) -> bool {
    let threads = fs::read_dir(format!("/proc/{process}/task")).expect("the process lives");
    threads.flatten().any(|thread| {
        let place = fs::read_to_string(thread.path().join("wchan")).unwrap_or_default();
        // The name depends on the version of the kernel, and on what its compiler has inlined.
        ["folio_lock", "folio_wait_bit", "lock_page", "wait_on_page_bit"]
            .iter()
            .any(|name| place.contains(name))
    })
}

#[test]
fn p6_killed_mount_releases_programs() {
    let sandbox = Sandbox::light("p6-killed-mount");
    let cluster = Cluster::start_for_faults(&sandbox);
    let file = upload(
        &cluster,
        1,
        "shared",
        [500_000].into_iter(),
        &mut Random::announced(),
    )
    .remove(0);
    cluster.wait_at_rest();
    // The only intact replica is on an unreachable node. Each read searches for it for seconds with its page
    // locked, while changes continue.
    cluster.kill(cluster.followers()[0]);
    cluster
        .running()
        .into_iter()
        .for_each(|slot| damage(&cluster, slot, &file, 0));
    let one = cluster.mount();
    let other = cluster.mount();
    let programs = [
        "while [ -e file-0 ]; do cat file-0; done",
        "while stat file-0; do sleep 0.1; done",
    ]
    .map(|script| Program::start("a program on the mount", &one.path("shared"), script));
    let overwrite =
        "while dd if=/dev/zero of=shared/file-0 bs=1 seek=400000 count=1 conv=notrunc; do sleep 0.3; done";
    let beside = Program::start("a writer on another mount", other.directory(), overwrite);
    wait_for("the mount waits for a page", HANG, || {
        waits_for_a_page(one.process_id())
    });
    one.signal(Signal::SIGKILL);
    for program in programs {
        program.wait_ended();
    }
    beside.signal(Signal::SIGKILL);
    beside.wait_ended();
    // The dead mount stays in the table, so that nobody writes to the directory below it.
    assert!(is_mounted(one.directory()));
    let error = fs::read_dir(one.directory()).expect_err("nobody serves it");
    assert_eq!(error.raw_os_error(), Some(libc::ENOTCONN));
}
