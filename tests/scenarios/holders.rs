//! Under a layout table, clients exchange data directly with its holders, and cope with holders and leaders
//! that they cannot reach.

use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use quorumfs_proto::FsError;
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::healing::{ask, number, upload};
use quorumfs_tests::wire_client::WireClient;
use quorumfs_tests::{Cluster, Random};
use quorumfs_wire::ChunkStatus;

use super::lan::{Lan, MIB};
use super::mount::Mount;
use super::stage::{machine_of, set_cut, stage};

fn held_bytes(cluster: &Cluster, slot: usize) -> u64 {
    number(&ask(cluster, slot, "/recovery/status"), "held_bytes")
}

#[test]
fn a_witness_gets_no_reads_or_puts() {
    let sandbox = stage("holders-witness");
    let cluster = Cluster::builder(&sandbox)
        .variable(1, "QUORUMFS_WITNESS", "true")
        .start();
    let lan = Lan::new(&cluster, 1);
    lan.shape(100, 0);
    let witness = machine_of(&cluster, 1);
    let before = witness.sent_bytes();
    lan.write(0, "file", 2, 4 * MIB).wait();
    lan.read(0, "file", 2).wait();
    let sent = witness.sent_bytes() - before;
    assert!(sent < 100_000, "{sent}");
    assert_eq!(held_bytes(&cluster, 1), 0);
}

#[test]
fn a_mount_follows_the_groups_to_a_new_member() {
    const BYTES: usize = 16 * MIB;
    let sandbox = stage("holders-growth");
    let cluster = Cluster::builder(&sandbox).nodes(6).founders(5).start();
    let lan = Lan::new(&cluster, 1);
    let mount = Mount::new(&cluster);
    cluster.start_node(6);
    wait_for("node 6 has its groups", HANG, || {
        let layout = ask(&cluster, cluster.leader(), "/layout");
        layout["members"][5]["share"].as_f64() > Some(0.0) && layout["rebalance"].is_null()
    });
    // The leader looks for changes twice a second.
    sleep(Duration::from_secs(1));
    let transfers = |work: &dyn Fn()| {
        let before = lan.sent_bytes();
        work();
        (lan.sent_bytes() - before) as f64 / BYTES as f64
    };
    // The bytes that this mount sends are not counted.
    let forwarded = transfers(&|| {
        mount
            .at("file-0", async |files, path| files.create(path, 1, BYTES).await)
            .expect("write")
    });
    let read = transfers(&|| _ = lan.read(0, "file", 1).wait());
    assert!(forwarded < 2.05 && read < 1.05, "{forwarded}, {read}");
    assert!(held_bytes(&cluster, 6).abs_diff(BYTES as u64 / 2) <= MIB as u64);
    mount.unmount();
}

/// Writes a file without whose holders the cluster keeps its leader and its quorum. Returns the file's name
/// and its holders.
fn write_to_spare_holders(cluster: &Cluster, lan: &Lan) -> (String, Vec<usize>) {
    let held = || Vec::from_iter(cluster.slots().map(|slot| held_bytes(cluster, slot)));
    let layout = ask(cluster, 1, "/layout");
    let with_spare_holder = (0..20).find_map(|attempt| {
        let before = held();
        let name = format!("file{attempt}");
        lan.write(0, &name, 1, MIB / 8).wait();
        let after = held();
        let holders = Vec::from_iter(cluster.slots().filter(|slot| after[slot - 1] > before[slot - 1]));
        let keeps_quorum = holders
            .iter()
            .any(|slot| layout["members"][slot - 1]["voter"] == false);
        (keeps_quorum && !holders.contains(&cluster.leader())).then_some((name, holders))
    });
    with_spare_holder.expect("a file whose holders the cluster can spare")
}

#[test]
fn read_outlasts_paused_holders() {
    let sandbox = stage("holders-paused");
    let cluster = Cluster::builder(&sandbox).nodes(8).start();
    let lan = Lan::new(&cluster, 1);
    let (name, holders) = write_to_spare_holders(&cluster, &lan);
    let signal = |signal| holders.iter().for_each(|slot| cluster.signal(*slot, signal));
    signal(Signal::SIGSTOP);
    let reading = lan.read(0, &name, 1);
    sleep(Duration::from_secs(8));
    signal(Signal::SIGCONT);
    reading.wait();

    signal(Signal::SIGSTOP);
    let path = format!("/{name}-0");
    let reading = lan.start(0, async move |mount| {
        tokio::time::timeout(Duration::from_secs(30), mount.read(&path)).await
    });
    assert_eq!(reading.wait(), Ok(Err(FsError::Io)));
    signal(Signal::SIGCONT);
    lan.read(0, &name, 1).wait();
}

#[test]
fn read_outlasts_restarted_holders() {
    let sandbox = stage("holders-down");
    let cluster = Cluster::builder(&sandbox).nodes(8).start();
    let lan = Lan::new(&cluster, 1);
    let (name, holders) = write_to_spare_holders(&cluster, &lan);
    holders.iter().for_each(|slot| cluster.kill(*slot));
    let leader = cluster.grpc_address(cluster.leader());
    let status = WireClient::connect(leader).read_status(leader, &format!("{name}-0"));
    assert_eq!(
        status,
        ChunkStatus::Corrupt,
        "mounts take NotFound for a deleted chunk"
    );

    let path = format!("/{name}-0");
    let began = Instant::now();
    let failed = lan.start(0, async move |mount| mount.read(&path).await).wait();
    assert_eq!(failed, Err(FsError::Io));
    assert!(
        (5..12).contains(&began.elapsed().as_secs()),
        "{:?}",
        began.elapsed()
    );

    let reading = lan.read(0, &name, 1);
    sleep(Duration::from_secs(3));
    cluster.start_node(holders[0]);
    reading.wait();
}

#[test]
fn read_waits_for_maintenance() {
    let sandbox = stage("holders-maintenance");
    let cluster = Cluster::builder(&sandbox).nodes(8).start();
    let lan = Lan::new(&cluster, 1);
    let (name, holders) = write_to_spare_holders(&cluster, &lan);
    let request = format!(r#"{{"slot": {}, "seconds": 600}}"#, holders[0]);
    cluster
        .http(1)
        .post("/membership/maintenance", request)
        .expect(&[200]);
    holders.iter().for_each(|slot| cluster.kill(*slot));
    let reading = lan.read(0, &name, 1);
    sleep(Duration::from_secs(20));
    cluster.start_node(holders[0]);
    reading.wait();
}

#[test]
fn p6_learners_do_not_prolong_deposed_leader() {
    let sandbox = stage("holders-deposed");
    let cluster = Cluster::builder(&sandbox).nodes(10).start();
    let mount = Mount::new(&cluster);
    mount.write("before", b"data").expect("write");
    let leader = cluster.leader();
    let layout = ask(&cluster, 1, "/layout");
    let (voters, others): (Vec<usize>, Vec<usize>) = cluster
        .slots()
        .partition(|slot| *slot != leader && layout["members"][slot - 1]["voter"] == true);
    cluster.signal(leader, Signal::SIGSTOP);
    for voter in voters {
        for other in &others {
            set_cut(machine_of(&cluster, voter), machine_of(&cluster, *other), true);
        }
    }
    let began = Instant::now();
    mount.write("after", b"data").expect("write");
    assert!(began.elapsed() < Duration::from_secs(8), "{:?}", began.elapsed());
    mount.unmount();
}

#[test]
fn a_rebuild_does_not_wait_for_the_silent_holder() {
    let sandbox = stage("holders-silent");
    let cluster = Cluster::builder(&sandbox).nodes(4).start();
    let leader = cluster.leader();
    upload(
        &cluster,
        leader,
        "f",
        (0..80).map(|_| 50_000),
        &mut Random::announced(),
    );
    cluster
        .http(leader)
        .post("/layout/rebuild-after", r#"{"seconds": 10}"#)
        .expect(&[200]);
    cluster.signal(4, Signal::SIGSTOP);
    wait_for(
        "the groups of node 4 are rebuilt",
        Duration::from_secs(60),
        || {
            sleep(Duration::from_millis(250));
            ask(&cluster, leader, "/layout")["members"][3]["share"] == 0.0
        },
    );
}

#[test]
fn an_audit_reports_members_without_a_vote() {
    let sandbox = stage("holders-audit");
    let cluster = Cluster::builder(&sandbox).nodes(4).start();
    cluster.http(1).post("/repair/audit", "").expect(&[202]);
    wait_for("all members are compared", HANG, || {
        ask(&cluster, 1, "/repair/audit")["same"] == serde_json::json!([1, 2, 3, 4])
    });
}
