//! S3 and mounts see the same files immediately, and conditional writes are atomic across nodes and leader
//! changes.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Barrier;
use std::time::{Duration, Instant};

use quorumfs_tests::environment::HANG;
use quorumfs_tests::http::Reply;
use quorumfs_tests::s3::S3;
use quorumfs_tests::{Cluster, Random, Sandbox, shell, wait_until};

/// Shell commands that each change the data of `file`, even when repeated. Several keep its size, and one its
/// modification time.
const CHANGES: [&str; 10] = [
    "echo more >> file",
    "head -c 16 /dev/urandom | dd of=file conv=notrunc status=none",
    "t=$(stat -c %y file); head -c 16 /dev/urandom | dd of=file conv=notrunc status=none; touch -d \"$t\" file",
    "truncate -s -1 file",
    "truncate -s +5000 file",
    "fallocate -o $(stat -c %s file) -l 100 file",
    "fallocate -p -o $((round * 4096)) -l 4096 file",
    "head -c 20000 /dev/urandom > file",
    "head -c 20000 /dev/urandom > other; cp other file; rm other",
    "cp -a file other; echo more >> other; mv other file",
];

/// Asserts that GET and a listing agree with each other and with the mount, and returns the ETag.
#[track_caller]
fn etag_of_file(s3: &S3, file: &Path, what: &str) -> String {
    let listing = s3.get("/bucket?list-type=2").expect(&[200]);
    let object = s3.get("/bucket/a/file").expect(&[200]);
    assert!(
        object.body == fs::read(file).expect("read"),
        "the data differs after: {what}"
    );
    assert_eq!(listing.elements("ETag"), [object.etag()], "{what}");
    assert_eq!(listing.element("Size"), object.body.len().to_string(), "{what}");
    object.etag()
}

#[test]
fn s3_and_mount_are_coherent() {
    let sandbox = Sandbox::light("s3-and-mount");
    let cluster = Cluster::builder(&sandbox).s3().start();
    let nodes = [1, 2, 3].map(|slot| cluster.s3(slot));
    let mount = cluster.mount_by_default();
    let directory = mount.path("bucket/a");
    let file = mount.path("bucket/a/file");
    let mut random = Random::announced();
    let mut etags = HashSet::new();
    fs::create_dir(mount.path("bucket")).expect("mkdir");
    assert!(!file.exists());

    for change in CHANGES {
        let data = random.bytes(20_000);
        let mut etag = nodes[0].put("/bucket/a/file", &data).expect(&[200]).etag();
        assert!(fs::read(&file).expect("read") == data, "the mount has stale data");
        let md5 = shell(&format!("md5sum < '{}'", file.display()));
        assert_eq!(etag, format!("\"{md5:.32}\""));
        assert!(etags.insert(etag.clone()));
        // The first round outdates a stored ETag, and the others a derived one.
        for (round, s3) in nodes.iter().enumerate() {
            shell(&format!("cd '{}'; round={round}; {change}", directory.display()));
            s3.ask("PUT", "/bucket/a/file", &[("if-match", &etag)], "stale")
                .expect_error(412, "PreconditionFailed");
            etag = etag_of_file(s3, &file, change);
            assert!(etag.ends_with("-1\""), "{etag} looks like an MD5 after: {change}");
            assert!(etags.insert(etag.clone()), "{etag} is repeated after: {change}");
        }
    }

    nodes[1].delete("/bucket/a/file").expect(&[204]);
    assert!(!file.exists());
    fs::create_dir_all(&directory).expect("mkdir");
    let mut open = File::create_new(&file).expect("create");
    open.write_all(b"still open").expect("write");
    for (s3, byte) in nodes.iter().zip(0..) {
        open.write_all_at(&[byte], 0).expect("write");
        open.sync_all().expect("fsync");
        assert!(etags.insert(etag_of_file(s3, &file, "fsync")));
    }
    drop(open);
    fs::remove_file(&file).expect("unlink");
    nodes[2].get("/bucket/a/file").expect_error(404, "NoSuchKey");
    mount.unmount();
}

/// The result of one client in a race.
#[derive(Debug)]
struct Attempt {
    status: u16,
    /// An earlier request got no definite response. It may have won, and then the repeated request is
    /// rejected.
    is_in_doubt: bool,
    /// The object's data immediately afterwards.
    seen: String,
}

/// Sends `request` to one node after another until it gets a definite response. Also returns whether it had
/// to be repeated.
fn persist(nodes: &[S3], first: usize, request: impl Fn(&S3) -> Result<Reply, String>) -> (Reply, bool) {
    let mut tries = 0;
    let reply = wait_until("a node responds", HANG, || {
        tries += 1;
        request(&nodes[(first + tries) % nodes.len()])
            .ok()
            .filter(|reply| reply.status != 503)
    });
    (reply, tries > 1)
}

fn read(nodes: &[S3], first: usize, key: &str) -> Reply {
    persist(nodes, first, |s3| s3.try_ask("GET", key, &[], ""))
        .0
        .expect(&[200])
}

/// Lets sixteen clients write `key` on one condition while `fault` runs. Asserts that exactly one wins, and
/// returns its data.
fn race(nodes: &[S3], key: &str, condition: (&str, &str), fault: impl FnOnce()) -> String {
    const CLIENTS: usize = 16;
    let data = |client: usize| format!("{key} by {client} {}", condition.0);
    let start = Barrier::new(CLIENTS + 1);
    let write = |client: usize| {
        start.wait();
        let (reply, is_in_doubt) = persist(nodes, client, |s3| {
            s3.try_ask("PUT", key, &[condition], data(client))
        });
        Attempt {
            status: reply.expect(&[200, 412]).status,
            is_in_doubt,
            seen: read(nodes, client + 1, key).text(),
        }
    };
    let attempts = std::thread::scope(|scope| {
        let clients: [_; CLIENTS] = std::array::from_fn(|client| scope.spawn(move || write(client)));
        start.wait();
        fault();
        clients.map(|client| client.join().expect("every client gets a response"))
    });
    let stored = read(nodes, 0, key).text();
    assert!(
        (0..CLIENTS).any(|client| data(client) == stored),
        "nobody won: {attempts:#?}"
    );
    for (client, attempt) in attempts.iter().enumerate() {
        let is_told_the_truth = if data(client) == stored {
            attempt.status == 200 || attempt.is_in_doubt
        } else {
            attempt.status == 412
        };
        assert!(
            is_told_the_truth && attempt.seen == stored,
            "client {client} contradicts {stored:?}: {attempts:#?}"
        );
    }
    stored
}

#[test]
fn s3_conditional_writes_have_one_winner_while_leaders_are_killed() {
    let sandbox = Sandbox::light("s3-race");
    let cluster = Cluster::builder(&sandbox).for_faults().s3().start();
    let nodes = [1, 2, 3].map(|slot| cluster.s3(slot));
    nodes[0].put("/bucket", "").expect(&[200]);
    let mut random = Random::announced();
    let mut races = 0;
    let mut fastest = Duration::MAX;
    let mut run = |key: &str, condition: (&str, &str)| {
        races += 1;
        cluster.wait_ready();
        let leader = cluster.leader();
        let began = Instant::now();
        let stored = race(&nodes, key, condition, || {
            // An odd period hits both kinds of condition. The delay places the kill among the writes on any
            // machine.
            if races % 5 == 0 {
                std::thread::sleep(fastest * random.below(60) as u32 / 100);
                cluster.restart(leader);
            }
        });
        fastest = fastest.min(began.elapsed());
        stored
    };
    let mut winners = Vec::new();
    for number in 0..15 {
        // The clients also race to create the directory.
        let key = format!("/bucket/{number}/lock");
        run(&key, ("if-none-match", "*"));
        let stored = run(&key, ("if-match", &read(&nodes, 0, &key).etag()));
        winners.push((key, stored));
    }
    for (key, stored) in winners {
        assert_eq!(
            read(&nodes, 0, &key).text(),
            stored,
            "a late write replaced the winner"
        );
    }
}

#[test]
fn quota_survives_a_concurrent_deletion() {
    let sandbox = Sandbox::light("s3-setting-race");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().start();
    let s3 = cluster.s3(1);
    let http = cluster.http(1);
    s3.put("/bucket", "").expect(&[200]);
    for round in 0..100 {
        let folder = format!("/bucket/{round}/");
        let quota = format!("/quota/bucket/{round}");
        s3.put(&folder, "").expect(&[200]);
        let set = std::thread::scope(|scope| {
            scope.spawn(|| s3.delete(&folder).expect(&[204]));
            http.ask("PUT", &quota, r#"{"bytes": 1000}"#)
        });
        assert_eq!(
            set.status == 204,
            http.get(&quota).status == 200,
            "round {round}: {}",
            set.text()
        );
    }
}

#[test]
fn prefixes_go_after_recursive_permission_changes() {
    let sandbox = Sandbox::light("s3-recursive-changes");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().start();
    let s3 = cluster.s3(1);
    let mount = cluster.mount();
    for (bucket, change, left) in [
        ("owner", "chmod 750 . && chown -R 1000:1000 .", &["new/"][..]),
        ("mode", "chmod -R g+ws,o= .", &["new/"]),
        ("group", "chmod -R g+w .", &["new/"]),
        ("acl", "setfacl -R -m u:1000:rwX,d:u:1000:rwX .", &["new/"]),
        ("private", "chmod 700 old", &["new/", "old/"]),
        (
            "public",
            "chmod 750 old && quorumfs public add /public",
            &["new/", "old/"],
        ),
    ] {
        s3.put(&format!("/{bucket}"), "").expect(&[200]);
        for key in ["old/current/link", "new/current/link"] {
            s3.put(&format!("/{bucket}/{key}"), "x").expect(&[200]);
        }
        quorumfs_tests::shell::shell(&cluster.script_in(&mount.path(bucket), change));
        s3.delete(&format!("/{bucket}/old/current/link")).expect(&[204]);
        assert_eq!(
            s3.get(&format!("/{bucket}?delimiter=%2F")).elements("Prefix")[1..],
            *left,
            "{change}"
        );
        assert_eq!(
            mount.path(format!("{bucket}/old")).exists(),
            left.len() == 2,
            "{change}"
        );
    }
}
