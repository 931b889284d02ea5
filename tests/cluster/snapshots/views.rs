//! Snapshots, as mounts show them and nodes keep them.

use std::fs::{self, File};
use std::io::Write as _;
use std::time::Duration;

use nix::sys::signal::Signal;
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::healing::{ask, assert_same_metadata, assert_served, damage, number, upload};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::posix::{write_closed, write_synced};
use quorumfs_tests::{Cluster, Random, Sandbox, scaled, shell};

/// Long enough for a minute to begin, and for sessions to be asked about unlinked files.
const PATIENCE: Duration = Duration::from_secs(180);

#[test]
fn snapshot_includes_deferred_changes() {
    let sandbox = Sandbox::light("snapshots-held-back");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let other = cluster.mount_with(MountOptions::options("durability=fsync"));
    fs::create_dir(mount.path("a")).expect("mkdir");
    let mut unclosed = File::create(other.path("a/unclosed")).expect("create");
    unclosed.write_all(b"held back").expect("write");
    fs::create_dir(mount.path(".snapshots/then")).expect("make a snapshot");
    unclosed.write_all(b" and more").expect("write");
    drop(unclosed);
    let kept = fs::read_to_string(mount.path("a/.snapshots/then/unclosed"));
    assert_eq!(kept.expect("read"), "held back");
}

#[test]
fn mounted_snapshot_is_read_only() {
    let sandbox = Sandbox::light("snapshots-mounted");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let members = cluster.members();
    let past = sandbox.make_directory("past").display().to_string();
    let script = format!(
        r#"mkdir -p a/b; echo old >a/b/file; ln a/b/file a/link; quorumfs snapshot create then
        list() {{ find "$1" -mindepth 1 -printf '%P %i %n %s %C@ %T@\n' | sort; }}
        before=$(list a); rm -r a
        fails 'snapshot list' quorumfs-mount -o snapshot=never {members} {past}
        quorumfs-mount -o snapshot=then,rw {members}:/a {past}
        test "$(list {past})" = "$before"; grep old {past}/b/../link; df {past}
        fails Read-only touch {past}/new
        quorumfs-mount -o remount,rw {members} {past}
        fails Read-only touch {past}/new; fails Read-only rm {past}/link
        quorumfs snapshot delete then
        fails Stale cat {past}/link
        umount {past}"#
    );
    shell(&cluster.script_in(mount.directory(), &script));
}

#[test]
fn a_snapshot_waits_for_the_closed_files_of_a_paused_mount() {
    /// Longer than the timeout of a REST request and the wait for open files, and shorter than the eviction
    /// time that is set below.
    const PAUSE: Duration = Duration::from_secs(12);
    let sandbox = Sandbox::light("snapshots-paused");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let rest = cluster.http(1);
    rest.ask("PUT", "/settings", r#"{"eviction_s": 60}"#)
        .expect(&[204]);
    let holder = cluster.mount_by_default();
    fs::create_dir(holder.path("work")).expect("mkdir");
    write_synced(&holder.path("work/first"), b"").expect("write");
    write_closed(&holder.path("work/closed"), b"closed").expect("write");
    holder.signal(Signal::SIGSTOP);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            rest.ask("POST", "/snapshots", r#"{"name": "then"}"#)
                .expect(&[201])
        });
        std::thread::sleep(PAUSE);
        holder.signal(Signal::SIGCONT);
    });
    let kept = fs::read_to_string(holder.path(".snapshots/then/work/closed"));
    assert_eq!(kept.expect("read"), "closed");
}

/// Returns a shell command that does the same in each of two equal trees, or fails in both.
fn random_change(random: &mut Random) -> String {
    let mut path = || format!("d{}/f{}", random.below(3), random.below(4));
    let file = path();
    let other = path();
    let from = random.below(1 << 20);
    let offset = random.below(200_000);
    let length = 1 << random.below(18);
    let bytes = format!("dd if=../random iflag=skip_bytes skip={from} bs={length} count=1");
    match random.below(12) {
        0 => format!("rm -r $(dirname {file})"),
        1 => format!("rm {file}"),
        2 => format!("mv {file} {other}"),
        3 => format!("ln {file} {other}"),
        4 => format!("truncate -s {offset} {file}"),
        5 => format!("cp {file} {other}"),
        6 => format!("mv -T $(dirname {file}) $(dirname {other})"),
        7 => format!("{bytes} >>{file}"),
        _ => format!(
            "mkdir -p $(dirname {file}); {bytes} of={file} oflag=seek_bytes seek={offset} conv=notrunc"
        ),
    }
}

#[test]
fn snapshots_are_exact_through_leader_kills() {
    let sandbox = Sandbox::heavy("snapshots-model");
    let mut random = Random::announced();
    let cluster = Cluster::start_for_faults(&sandbox);
    let mounts = [cluster.mount(), cluster.mount()];
    fs::write(sandbox.path("random"), random.bytes(2 << 20)).expect("write");
    let model = sandbox.make_directory("model");
    let on = |mount: u64, script: &str| shell(&cluster.script_in(mounts[mount as usize].directory(), script));
    let compare = |mount, name: u64| on(mount, &format!("diff -r ../copy-{name} .snapshots/{name}"));
    let mut living = Vec::new();
    for round in 0..scaled(96) {
        std::thread::scope(|scope| {
            if round % 6 == 3 {
                let cluster = &cluster;
                let pause = Duration::from_millis(random.below(300));
                scope.spawn(move || {
                    std::thread::sleep(pause);
                    cluster.restart(cluster.leader());
                    cluster.wait_ready();
                });
            }
            for _ in 0..random.below(20) {
                let change = format!(
                    "{{ {}; }} 2>/dev/null || echo refused",
                    random_change(&mut random)
                );
                assert_eq!(
                    on(random.below(2), &change),
                    shell(&cluster.script_in(&model, &change)),
                    "{change}"
                );
            }
            on(
                random.below(2),
                &format!("mkdir .snapshots/{round}; cp -a ../model ../copy-{round}"),
            );
            living.push(round);
            if random.below(2) == 0 {
                let name = living.swap_remove(random.below(living.len() as u64) as usize);
                compare(random.below(2), name);
                on(random.below(2), &format!("rmdir .snapshots/{name}"));
            }
        });
    }
    on(0, "diff -r ../model .; rm -rf d*");
    assert_same_metadata(&cluster);
    for name in living {
        compare(0, name);
        compare(1, name);
        on(1, &format!("rmdir .snapshots/{name}"));
    }
    mounts.into_iter().for_each(|mount| mount.unmount());
    for slot in cluster.slots() {
        wait_for("no chunk and no row is left", PATIENCE, || {
            let status = ask(&cluster, slot, "/status");
            [&status["chunks"]["referenced"], &status["snapshots"]["kept_rows"]]
                .iter()
                .all(|count| **count == 0)
        });
    }
}

#[test]
fn p7_snapshot_data_is_repaired_and_rebuilt() {
    let sandbox = Sandbox::light("snapshots-healing");
    let cluster = Cluster::builder(&sandbox)
        .for_faults()
        .arguments(&["--scrub-interval-s", "1"])
        .start();
    let mut files = upload(
        &cluster,
        1,
        "gone",
        [200_000; 2].into_iter(),
        &mut Random::announced(),
    );
    shell(&cluster.script_in(
        sandbox.folder(),
        "quorumfs snapshot create then; quorumfs rm -r gone",
    ));
    cluster.wait_status(1, "snapshots: 1; space used only by snapshots: 390.6 KiB");
    cluster.wait_at_rest();
    damage(&cluster, 2, &files[0], 5000);
    wait_for("the scrub has repaired it", PATIENCE, || {
        ask(&cluster, 2, "/repair/status")["repaired"] == 1
    });
    cluster.kill(3);
    fs::remove_dir_all(cluster.data_directory(3)).expect("wipe the data folder");
    cluster.start_node(3);
    wait_for("it has the content again", PATIENCE, || {
        cluster
            .recovery_status(3)
            .is_ok_and(|status| status.held_bytes == 400_000)
    });
    cluster.wait_status(3, "3 of 3 nodes are reachable; the cluster can lose 1 node");
    assert_same_metadata(&cluster);
    files
        .iter_mut()
        .for_each(|(path, ..)| path.insert_str(0, ".snapshots/then/"));
    assert_served(&cluster, 3, &files);
}

#[test]
fn automatic_snapshots_survive_full_disk() {
    let sandbox = Sandbox::light("snapshots-schedule");
    let builder = Cluster::builder(&sandbox)
        .nodes(1)
        .data_directory(1, sandbox.small_disk("disk", 700));
    let cluster = builder.arguments(&["--usual-schedule", "true"]).start();
    let mount = cluster.mount();
    let run = |script: &str| shell(&cluster.script_in(mount.directory(), script));
    wait_for("the cluster has a schedule", HANG, || {
        run("quorumfs snapshot schedule").contains("60 minutes, 24 hours and 30 days")
    });
    run(
        "quorumfs snapshot schedule --time-zone Asia/Kolkata; fails 'unknown time zone' quorumfs snapshot schedule --time-zone Mars",
    );
    // One command, so that no snapshot has half of it.
    run("echo precious | quorumfs put - letter");
    wait_for("a snapshot is made", PATIENCE, || {
        !run("ls .snapshots").is_empty()
    });
    let first = ask(&cluster, 1, "/snapshots")["snapshots"][0].clone();
    let name = first["name"].as_str().expect("a name");
    assert_eq!(
        run(&format!("TZ=Asia/Kolkata date +%FT%H%M -d {}", first["time"])).trim(),
        name
    );

    run("head -c 60M /dev/zero | quorumfs put - letter");
    let has_large = || run("stat -c %s .snapshots/*/letter || true").contains("62914560");
    wait_for("another one is made", PATIENCE, has_large);
    run("quorumfs snapshot schedule --off; echo encrypted >letter");
    wait_for("their space is counted", PATIENCE, || {
        number(&ask(&cluster, 1, "/status")["snapshots"], "kept_bytes") >= 60 << 20
    });
    wait_for("it has gone for room", PATIENCE, || {
        run("dd if=/dev/zero of=$(mktemp -up .) bs=1M count=50 conv=fsync 2>/dev/null || true");
        !has_large()
    });
    wait_for("their space is free", PATIENCE, || {
        number(&ask(&cluster, 1, "/status")["snapshots"], "kept_bytes") < 100
    });
    run(
        "fails 'No space' dd if=/dev/zero of=rest bs=1M count=300 conv=fsync; quorumfs snapshot schedule --days 1",
    );
    assert_eq!(run(&format!("cat .snapshots/{name}/letter")), "precious\n");
}

#[test]
fn schedule_records_time_zone() {
    let sandbox = Sandbox::light("snapshots-zone");
    let builder = Cluster::builder(&sandbox)
        .nodes(1)
        .for_faults()
        .variable(1, "TZ", "Asia/Kolkata");
    let cluster = builder.arguments(&["--usual-schedule", "true"]).start();
    let run = |script: &str| shell(&cluster.script_in(sandbox.folder(), script));
    let wait_zone = |zone: &str| {
        wait_for("the time zone is recorded", Duration::from_secs(30), || {
            run("quorumfs snapshot schedule").contains(zone)
        });
    };
    wait_zone("Asia/Kolkata");
    cluster.kill(1);
    let mut command = cluster.command(1);
    command.env("TZ", "Europe/Berlin");
    cluster.start_node_by(1, command);
    cluster.wait_ready();
    wait_zone("Asia/Kolkata");
    // This leaves the schedule as earlier releases have stored it.
    run("quorumfs snapshot schedule --days 7 --time-zone ''");
    wait_zone("7 days, if anything changed.\nTime zone: Europe/Berlin");
}

#[test]
fn time_zone_alone_keeps_schedule() {
    let sandbox = Sandbox::light("snapshots-early");
    let builder = Cluster::builder(&sandbox).nodes(1);
    let cluster = builder.arguments(&["--usual-schedule", "true"]).start();
    let said = cluster.quorumfs(&[1], &["snapshot", "schedule", "--time-zone", "UTC"]);
    let text = String::from_utf8_lossy(&said.stdout);
    assert!(text.contains("60 minutes") && text.contains("UTC"), "{said:?}");
}
