//! The previous release commits steps whose flush it cannot fit on a full disk, and then never flushes again.
//! After the upgrade, such a node must recover by itself.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, symlink};

use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::healing::disk_bytes;
use quorumfs_tests::{Cluster, Random, Sandbox, posix};

use super::{PREVIOUS, start_old};

#[test]
fn p8_a_node_that_was_stuck_on_a_full_disk_recovers() {
    let sandbox = Sandbox::heavy("upgrade-full-disk");
    let data = sandbox.small_disk("disk", 160);
    let cluster = Cluster::builder(&sandbox)
        .nodes(1)
        .for_faults()
        .data_directory(1, data.clone())
        .build();
    start_old(&cluster, PREVIOUS);
    let http = cluster.http(1);
    let content = Random::announced().bytes(1 << 20);
    let put = |path| http.try_ask("PUT", path, &[], &content).map(|reply| reply.status);
    assert_eq!(put("/dav/kept"), Ok(201));

    let mount = cluster.mount();
    fs::create_dir_all(mount.path("job/0")).expect("mkdir");
    for number in 0..250 {
        symlink("x".repeat(4095), mount.path(format!("job/0/{number}"))).expect("symlink");
    }
    let job = fs::File::open(mount.path("job/0")).expect("open");
    job.sync_all().expect("fsync");
    for number in 1..20 {
        let copy = format!("/dav/job/{number}");
        http.ask_with("COPY", "/dav/job/0", &[("Destination", &copy)], "")
            .expect(&[201]);
    }
    let metadata_bytes = || fs::metadata(data.join("metadata.redb")).expect("stat").blocks() * 512;
    // Each link takes two pages.
    wait_for("the links are flushed", HANG, || metadata_bytes() > 5000 * 8192);
    posix::fill_disk(&data.with_file_name("filler"), 12 << 20);
    // The node makes space by purging its log, down to one file and the reserve.
    wait_for("the log is purged", HANG, || {
        disk_bytes(&data.join("wal")) < 17 << 20
    });
    posix::fill_disk(&data.with_file_name("second filler"), 11 << 20);

    http.delete("/dav/job").expect(&[204]);
    cluster.wait_log(1, "cannot flush the metadata", HANG);
    cluster.restart(1);

    wait_for("the space is back", HANG, || metadata_bytes() < 4 << 20);
    wait_for("a write works", HANG, || put("/dav/letter") == Ok(201));
    cluster.restart(1);
    cluster.wait_ready();
    http.get("/dav/job").expect(&[404]);
    for path in ["/dav/kept", "/dav/letter"] {
        assert!(http.get(path).expect(&[200]).body == content, "{path}");
    }
}
