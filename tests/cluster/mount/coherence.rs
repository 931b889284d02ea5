//! P5: a call that starts after another returned sees its effect, on any mount, through any node.

use std::fs::{self, OpenOptions};
use std::io::{ErrorKind, Write as _};
use std::path::Path;

use quorumfs_tests::concurrent::{change_and_look, meanwhile};
use quorumfs_tests::{Cluster, Sandbox};

#[test]
fn p5_other_mount_sees_changes_immediately() {
    let sandbox = Sandbox::light("p5-two-mounts");
    let cluster = Cluster::start(&sandbox);
    let mounts = [cluster.mount_by_default(), cluster.mount()];
    change_and_look([mounts[0].directory(), mounts[1].directory()]);
    mounts.into_iter().for_each(|mount| mount.unmount());
}

#[test]
fn p5_a_name_can_be_opened_whatever_others_do_with_it() {
    let sandbox = Sandbox::light("p5-names");
    let cluster = Cluster::start(&sandbox);
    let here = cluster.mount_by_default();
    let there = cluster.mount_by_default();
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
