//! Snapshot retention in a cluster: wrong dates, daily locks, the cap, and writes that wait for space.

use std::thread::sleep;
use std::time::{Duration, UNIX_EPOCH};

use quorumfs_proto::quota::QuotaLimits;
use quorumfs_proto::snapshot::{Schedule, SettingsChange, SnapshotAction, SnapshotKind};
use quorumfs_proto::{FsError, Name};
use quorumfs_tests::Cluster;
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::healing::{ask, number};

use super::mount::Mount;
use super::stage::{machine_of, stage};
use quorumfs_sim::files::{self, Outcome};

fn administer(mount: &Mount, action: SnapshotAction) -> Outcome {
    mount.at("", async |files, _| {
        files.fs.snapshots().administer(action).await.map(drop)
    })
}

fn name(text: &str) -> Name {
    Name::new(text.to_string()).expect("a name")
}

/// Creates automatic snapshots, each of which alone retains a file of so many MiB. The first is protected,
/// because it is the oldest.
pub fn make_history(mount: &Mount, snapshots: &[(&str, usize)]) {
    for (snapshot, mib) in snapshots {
        mount.write("scratch", vec![7; (mib << 20) + 1]).expect("write");
        administer(
            mount,
            SnapshotAction::Create(name(snapshot), SnapshotKind::Automatic),
        )
        .expect("create");
        mount.at("scratch", files::Mount::remove).expect("remove");
    }
}

pub fn snapshots(mount: &Mount) -> Vec<String> {
    let mut names = mount.list(".snapshots");
    names.sort();
    names
}

#[test]
fn future_date_does_no_harm() {
    let sandbox = stage("retention-date");
    let cluster = Cluster::builder(&sandbox).start();
    let mount = Mount::new(&cluster);
    make_history(&mount, &[("a", 0), ("b", 0), ("c", 0)]);
    administer(&mount, SnapshotAction::SetSchedule(Schedule::USUAL)).expect("schedule");
    let lock = SettingsChange {
        lock_days: Some(2),
        ..SettingsChange::default()
    };
    administer(&mount, SnapshotAction::ChangeSettings(lock)).expect("settings");
    // A new leader lets nothing expire for 30 s.
    sleep(Duration::from_secs(35));
    let before = snapshots(&mount);
    for error_s in [365 * 86_400, 0] {
        let count = snapshots(&mount).len();
        mount.mkdir(format!("before-{error_s}")).expect("mkdir");
        cluster
            .slots()
            .for_each(|slot| machine_of(&cluster, slot).set_clock_error(error_s));
        wait_for("the schedule goes on", 3 * HANG, || {
            snapshots(&mount).len() > count
        });
        sleep(Duration::from_secs(8));
        mount.write(error_s, "x").expect("write");
        let ahead_s = mount.stat(error_s).expect("stat").mtime.seconds
            - UNIX_EPOCH.elapsed().expect("after 1970").as_secs() as i64;
        assert!((ahead_s - error_s).abs() < 5, "{ahead_s} s ahead");
    }
    let after = snapshots(&mount);
    assert!(
        before.iter().all(|name| after.contains(name)),
        "{before:?} {after:?}"
    );
    // The jump has crossed a midnight.
    let deleted = after
        .iter()
        .map(|each| administer(&mount, SnapshotAction::Delete(name(each))));
    assert_eq!(
        Vec::from_iter(deleted.filter_map(Result::err)),
        [FsError::NotPermitted]
    );
}

#[test]
fn a_write_waits_for_useful_deletions_under_a_new_leader() {
    let sandbox = stage("retention-wait");
    let cluster = Cluster::builder(&sandbox).start();
    let mount = Mount::new(&cluster);
    make_history(&mount, &[("a", 5), ("b", 0)]);
    mount.write("large", vec![7; 40 << 20]).expect("write");
    administer(&mount, SnapshotAction::Create(name("c"), SnapshotKind::Automatic)).expect("create");
    // Idle nodes return their preallocated space, which must not be what ends the wait.
    sleep(Duration::from_secs(35));
    let leader = machine_of(&cluster, cluster.leader());
    // The session of the dead node keeps this file until it expires.
    mount.at("large", files::Mount::remove).expect("remove");
    leader.kill();
    // The nodes share one disk, which they check twice a second. They keep 256 MiB of it in reserve.
    let fill = |free_mib: u64| {
        leader.fill_disk(Some(free_mib << 20));
        sleep(Duration::from_secs(2));
    };
    fill(256);
    mount.write("new", vec![1; 20 << 20]).expect("the write waits");
    assert_eq!(snapshots(&mount), ["a", "b"]);
    fill(16);
    assert_eq!(mount.write("hopeless", "x"), Err(FsError::NoSpace));
    assert_eq!(snapshots(&mount), ["a", "b"]);
}

#[test]
fn the_cap_spares_protected_snapshots_and_those_that_free_nothing() {
    let sandbox = stage("retention-cap");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = Mount::new(&cluster);
    make_history(&mount, &[("a", 5), ("b", 0), ("c", 12), ("d", 3)]);
    machine_of(&cluster, 1).fill_disk(Some(1200 << 20));
    let cap = SettingsChange {
        cap_percent: Some(Some(1)),
        ..SettingsChange::default()
    };
    administer(&mount, SnapshotAction::ChangeSettings(cap)).expect("settings");
    wait_for("a snapshot goes", HANG, || snapshots(&mount).len() < 4);
    sleep(Duration::from_secs(5));
    assert_eq!(snapshots(&mount), ["a", "b", "d"]);
}

#[test]
fn a_reservation_beyond_its_quota_costs_no_snapshot() {
    let sandbox = stage("retention-quota");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = Mount::new(&cluster);
    mount.mkdir("user").expect("mkdir");
    let limits = Some(QuotaLimits {
        bytes: Some(1 << 20),
        inodes: None,
    });
    mount
        .at("user", async |files, path| {
            files
                .on("quota of", path, async |inode| {
                    files.fs.set_quota(inode, limits).await
                })
                .await
        })
        .expect("quota");
    make_history(&mount, &[("a", 0), ("b", 30)]);
    let reserved = mount.at("user/file", async |files, path| {
        files
            .with_file(path, libc::O_WRONLY | libc::O_EXCL, async |file| {
                file.fsync().await?;
                machine_of(&cluster, 1).fill_disk(Some(1200 << 20));
                tokio::time::sleep(Duration::from_secs(15)).await;
                // This includes the space of the snapshot.
                let available_bytes = files
                    .fs
                    .metadata()
                    .ask(quorumfs_proto::Query::space())
                    .await?
                    .available_bytes;
                file.reserve(available_bytes - (10 << 20)).await
            })
            .await
    });
    assert_eq!(reserved, Err(FsError::QuotaExceeded));
    assert_eq!(snapshots(&mount), ["a", "b"]);
}

#[test]
fn a_creation_gets_the_space_that_another_mount_has_just_freed() {
    let sandbox = stage("retention-creation");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let one = Mount::new(&cluster);
    let other = Mount::new(&cluster);
    one.write("old", vec![7; 30 << 20]).expect("write");
    let is_full = (0..38).rev().step_by(2).any(|mib| {
        machine_of(&cluster, 1).fill_disk(Some(mib << 20));
        sleep(Duration::from_secs(1));
        other.mkdir(mib) == Err(FsError::NoSpace)
    });
    assert!(is_full);
    one.at("old", files::Mount::remove).expect("remove");
    other.write("new", vec![1; 2 << 20]).expect("the write waits");
}

#[test]
fn a_selected_snapshot_stays_if_it_becomes_protected_before_its_turn() {
    let sandbox = stage("retention-overtaken");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = Mount::new(&cluster);
    let machine = machine_of(&cluster, 1);
    make_history(&mount, &[("a", 15), ("b", 3), ("c", 3), ("d", 3), ("e", 3)]);
    machine.fill_disk(Some(1200 << 20));
    machine.set_flush_time(Duration::from_millis(200));
    let cap = SettingsChange {
        cap_percent: Some(Some(1)),
        ..SettingsChange::default()
    };
    administer(&mount, SnapshotAction::ChangeSettings(cap)).expect("settings");
    wait_for("the first snapshot goes", HANG, || snapshots(&mount).len() < 5);
    machine.suspend_for(Duration::from_mins(15));
    sleep(Duration::from_secs(10));
    assert_eq!(snapshots(&mount), ["a", "e"]);
}

#[test]
fn wrong_date_spares_protected_snapshot() {
    jump_a_year_on_full_disks(3);
}

#[test]
fn single_node_distrusts_its_date() {
    jump_a_year_on_full_disks(1);
}

fn jump_a_year_on_full_disks(nodes: usize) {
    let sandbox = stage(&format!("retention-unchecked-{nodes}"));
    let cluster = Cluster::builder(&sandbox).nodes(nodes).start();
    let mount = Mount::new(&cluster);
    make_history(&mount, &[("a", 30), ("b", 0)]);
    sleep(Duration::from_secs(35));
    machine_of(&cluster, 1).fill_disk(Some(16 << 20));
    for slot in cluster.slots() {
        machine_of(&cluster, slot).set_clock_error(365 * 86_400);
    }
    sleep(Duration::from_secs(80));
    assert_eq!(mount.write("new", "x"), Err(FsError::NoSpace));
    assert_eq!(snapshots(&mount), ["a", "b"]);
}

#[test]
fn small_witness_limits_only_while_needed() {
    let sandbox = stage("retention-witness");
    let card = sandbox.path("card");
    let cluster = Cluster::builder(&sandbox)
        .variable(3, "QUORUMFS_WITNESS", "true")
        .data_directory(3, card.join("data"))
        .build();
    machine_of(&cluster, 3).add_volume(&card, 64 << 20);
    cluster.start_all();
    cluster.wait_ready();
    let status = || ask(&cluster, 1, "/status");
    let space = |field| number(&status()["cluster_space"], field);
    let is_ample = || space("available_bytes") > 1 << 30 && status()["health"]["state"] == "healthy";
    wait_for("the witness does not bound the free space", HANG, is_ample);
    let mount = Mount::new(&cluster);
    make_history(&mount, &[("a", 0), ("b", 12)]);
    sleep(Duration::from_secs(10));

    cluster.kill(2);
    wait_for("the status names the witness", HANG, || {
        status()["health"]["reasons"]
            .to_string()
            .contains("a witness stores new data")
    });
    let offered_mib = space("witness_available_bytes") >> 20;
    assert_eq!(space("available_bytes") >> 20, offered_mib);
    let write = |number: u64| mount.write(number, vec![1; 1 << 20]);
    let stored_mib = (0..64).take_while(|number| write(*number).is_ok()).count() as u64;
    assert!(
        offered_mib > 10 && stored_mib.abs_diff(offered_mib) <= 5,
        "{stored_mib} of {offered_mib} MiB"
    );
    sleep(Duration::from_secs(20));
    assert_eq!(write(64), Err(FsError::NoSpace));
    assert_eq!(space("available_bytes"), 0);
    assert!(
        status()["reason"]
            .to_string()
            .contains("give the witness more space")
    );
    assert_eq!(snapshots(&mount), ["a", "b"]);

    cluster.start_node(2);
    wait_for("the witness has space again", 4 * HANG, is_ample);
    write(65).expect("write");
}
