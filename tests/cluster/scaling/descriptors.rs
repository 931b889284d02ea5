//! A node keeps working when it is short of file descriptors.

use std::net::TcpStream;
use std::os::unix::process::CommandExt as _;

use nix::sys::resource::{Resource, setrlimit};
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::{Cluster, Sandbox, shell};

const FILES_MAX: u64 = 200;

#[test]
fn idle_connections_make_way() {
    let sandbox = Sandbox::light("descriptors-idle");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().build();
    let mut command = cluster.command(1);
    // SAFETY: setrlimit(2) is a plain system call.
    unsafe { command.pre_exec(|| Ok(setrlimit(Resource::RLIMIT_NOFILE, FILES_MAX, FILES_MAX)?)) };
    cluster.start_node_by(1, command);
    cluster.wait_ready();
    let old = cluster.mount();

    let mut idle = Vec::new();
    for address in [
        cluster.http(1).address(),
        cluster.s3_address(1),
        cluster.grpc_address(1),
    ] {
        idle.extend((0..FILES_MAX).map(|_| TcpStream::connect(address).unwrap()));
    }
    let data = vec![7; 2 << 20];
    std::fs::write(old.path("file"), &data).unwrap();
    assert!(std::fs::read(cluster.mount().path("file")).unwrap() == data);
    assert_eq!(cluster.http(1).raw("GET", b"/readyz").0, 200);
    assert!(!cluster.any_log_says("open files"));
}

#[test]
fn exhaustion_is_no_disk_failure() {
    let sandbox = Sandbox::light("descriptors-exhausted");
    let cluster = Cluster::builder(&sandbox).nodes(1).for_faults().start();
    let mount = cluster.mount();
    let incarnation = cluster.incarnation(1);
    shell(&format!("prlimit --pid {} --nofile=8:", cluster.process_id(1)));
    let mut files = 0;
    wait_for("the node misses a descriptor", HANG, || {
        files += 1;
        std::fs::write(mount.path(files.to_string()), "kept").unwrap();
        cluster.any_log_says("raise the limit of open files")
    });
    cluster.wait_ready();
    assert_eq!(
        std::fs::read_dir(cluster.mount().directory()).unwrap().count(),
        files
    );
    assert_eq!(cluster.incarnation(1), incarnation);
    assert!(!cluster.any_log_says("check the disk"));
}
