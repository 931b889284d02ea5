//! S3 requests that take several steps, interrupted by leader changes and restarts.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use quorumfs_proto::call::ClientResponse;
use quorumfs_proto::command::{NewKind, Target};
use quorumfs_proto::key_listing::{KeyQuery, PageEnd};
use quorumfs_proto::{Command, InodeNumber, Name, Operation, Query};
use quorumfs_tests::environment::HANG;
use quorumfs_tests::http::Reply;
use quorumfs_tests::s3::S3;
use quorumfs_tests::wire_client::{WireClient, create_in_root};
use quorumfs_tests::{Cluster, Sandbox, wait_until};

use super::stage::{machine_of, stage};

/// The number of moments at which a request is interrupted.
const MOMENTS: u32 = 9;

#[derive(Clone, Copy)]
enum Victim {
    Leader,
    /// The follower that serves the request.
    Gateway,
    All,
}

impl Victim {
    fn of_round(round: u32) -> Victim {
        [Victim::All, Victim::Leader, Victim::Gateway][round as usize % 3]
    }
}

fn start_with_bucket(sandbox: &Sandbox) -> Cluster<'_> {
    let cluster = Cluster::builder(sandbox).s3().start();
    cluster.s3(1).put("/bucket", "").expect(&[200]);
    cluster
}

/// Returns the response, unless it leaves the outcome open. A slow completion reports its error with the
/// status 200.
fn definite(reply: Result<Reply, String>) -> Option<Reply> {
    reply
        .ok()
        .filter(|reply| !reply.text().contains("<Code>ServiceUnavailable<"))
}

/// Repeats a request until it has a definite response.
fn persist(s3: &S3, method: &str, target: &str, headers: &[(&str, &str)], body: &str) -> Reply {
    wait_until("the node responds", HANG, || {
        definite(s3.try_ask(method, target, headers, body))
    })
}

#[track_caller]
fn ask(s3: &S3, method: &str, target: &str, body: &str) -> Reply {
    persist(s3, method, target, &[], body).expect(&[200, 204])
}

/// Runs `request` on a follower, and restarts the victim after the delay. Returns the result and the time
/// that it took.
fn interrupt<T: Send>(
    cluster: &Cluster,
    fault: Option<(Victim, Duration)>,
    request: impl FnOnce(&S3) -> T + Send,
) -> (T, Duration) {
    let (leader, followers) = cluster.roles();
    let s3 = cluster.s3(followers[0]);
    // The delay must not be spent on opening a connection or a session.
    ask(&s3, "GET", "/bucket?location", "");
    std::thread::scope(|scope| {
        let began = Instant::now();
        let running = scope.spawn(move || (request(&s3), began.elapsed()));
        if let Some((victim, delay)) = fault {
            std::thread::sleep(delay);
            match victim {
                Victim::Leader => {
                    cluster.kill(leader);
                    assert_ne!(cluster.leader(), leader);
                    cluster.start_node(leader);
                }
                Victim::Gateway => cluster.restart(followers[0]),
                Victim::All => {
                    cluster.kill_all();
                    cluster.start_all();
                }
            }
            cluster.wait_ready();
        }
        running.join().expect("the request ends")
    })
}

/// Runs `round` without a fault to learn the duration of its request, and then with faults spread over that
/// duration.
fn at_each_moment(round: impl Fn(u32, Option<(Victim, Duration)>) -> Duration) {
    let duration = round(0, None);
    for number in 1..=MOMENTS {
        round(
            number,
            Some((Victim::of_round(number), duration * number / (MOMENTS + 1))),
        );
    }
}

#[test]
fn interrupted_conditional_writes_have_one_winner() {
    let sandbox = stage("s3-conditions");
    let cluster = start_with_bucket(&sandbox);
    let other = cluster.s3(3);
    at_each_moment(|number, fault| {
        let key = format!("/bucket/{number}/lock");
        let etag = (number % 2 == 1).then(|| ask(&other, "PUT", &key, "old").etag());
        let condition = [etag
            .as_deref()
            .map_or(("if-none-match", "*"), |etag| ("if-match", etag))];
        let write = |s3: &S3, data: &'static str| (data, definite(s3.try_ask("PUT", &key, &condition, data)));
        let ([first, second], duration) = interrupt(&cluster, fault, |s3| {
            std::thread::scope(|scope| {
                let rival = scope.spawn(|| write(&other, "second"));
                [write(s3, "first"), rival.join().expect("the request ends")]
            })
        });
        // This one wins only if both others were lost.
        let late = ("late", Some(persist(&other, "PUT", &key, &condition, "late")));
        let stored = ask(&other, "GET", &key, "").text();
        assert!(
            ["first", "second", "late"].contains(&stored.as_str()),
            "{key}: {stored}"
        );
        for (data, reply) in [first, second, late] {
            if let Some(reply) = reply {
                assert_eq!(
                    reply.status,
                    if data == stored { 200 } else { 412 },
                    "{key}: {data} against {stored}"
                );
            }
        }
        duration
    });
}

#[test]
fn interrupted_completion_can_be_repeated() {
    let sandbox = stage("s3-completion");
    let cluster = start_with_bucket(&sandbox);
    let other = cluster.s3(3);
    at_each_moment(|number, fault| {
        let key = format!("/bucket/{number}/object");
        let data = number.to_string().repeat(100_000);
        let id = ask(&other, "POST", &format!("{key}?uploads"), "").element("UploadId");
        let upload = format!("{key}?uploadId={id}");
        let etag = ask(&other, "PUT", &format!("{upload}&partNumber=1"), &data).etag();
        let parts = format!(
            "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></CompleteMultipartUpload>"
        );
        let condition = [("if-none-match", "*")];
        let (first, duration) = interrupt(&cluster, fault, |s3| {
            definite(s3.try_ask("POST", &upload, &condition, &parts))
        });
        let statuses = [&upload, &key].map(|target| persist(&other, "GET", target, &[], "").status);
        assert!(
            statuses == [404, 200] || (statuses == [200, 404] && first.is_none()),
            "{key}: {statuses:?} after {first:?}"
        );
        let repeated = persist(&other, "POST", &upload, &condition, &parts);
        let object = ask(&other, "GET", &key, "");
        assert!(object.text() == data, "{key} has other data");
        for reply in first.into_iter().chain([repeated]) {
            assert_eq!(reply.element("ETag"), object.etag());
        }
        duration
    });
    assert!(
        ask(&other, "GET", "/bucket?uploads", "")
            .elements("UploadId")
            .is_empty()
    );
}

/// Applies `operations` in a session of their own.
fn apply(cluster: &Cluster, operations: &[Operation]) {
    let client = WireClient::connect(&cluster.members());
    for (sequence, batch) in (1..).zip(operations.chunks(200)) {
        let reply = client.mutate(&client.mutation(0, sequence, Command::of(batch.to_vec())));
        assert!(matches!(reply, ClientResponse::Outcome(Ok(_))), "{reply:?}");
    }
    client.close();
}

fn query(cluster: &Cluster, query: Query) -> quorumfs_proto::Reply {
    let client = WireClient::connect(&cluster.members());
    let reply = client.query(query);
    client.close();
    reply
}

fn list(s3: &S3) -> Vec<String> {
    let mut keys: Vec<String> = Vec::new();
    loop {
        let page = ask(
            s3,
            "GET",
            &format!("/bucket?marker={}", keys.last().map_or("", String::as_str)),
            "",
        );
        keys.extend(page.elements("Key"));
        if page.element("IsTruncated") == "false" {
            return keys;
        }
    }
}

#[test]
fn an_index_that_is_filled_across_restarts_misses_no_change() {
    let sandbox = stage("s3-index");
    let cluster = start_with_bucket(&sandbox);
    let lookup = Query::Lookup {
        parent: InodeNumber::ROOT,
        name: Name::new("bucket").expect("a valid name"),
    };
    let bucket = query(&cluster, lookup).found().next().expect("the bucket").inode;
    let is_indexed = || {
        let reply = query(
            &cluster,
            Query::ListKeys(Box::new(KeyQuery::new(bucket, Vec::new()))),
        );
        matches!(reply, quorumfs_proto::Reply::Keys(page) if page.end == PageEnd::Limit)
    };
    // The index takes nine steps.
    let mut keys = BTreeSet::from_iter((0..4200).map(|number| format!("{number:04}")));
    let mut creations = Vec::from_iter(keys.iter().map(|key| create_in_root(key, NewKind::File)));
    for creation in &mut creations {
        if let Operation::Create { parent, .. } = creation {
            *parent = Target::Inode(bucket);
        }
    }
    apply(&cluster, &creations);
    let s3 = cluster.s3(1);
    for victim in [Victim::Leader, Victim::All] {
        apply(&cluster, &[Operation::SortNames(bucket)]);
        interrupt(&cluster, Some((victim, Duration::ZERO)), |_| ());
        // Names are copied in the order of their hashes, so these lie on both sides of the cursor.
        for _ in 0..10 {
            let old = keys.pop_first().expect("a key");
            ask(&s3, "DELETE", &format!("/bucket/{old}"), "");
            ask(&s3, "PUT", &format!("/bucket/new-{old}"), "");
            keys.insert(format!("new-{old}"));
        }
        assert!(!is_indexed());
    }
    let (listed, _) = interrupt(&cluster, Some((Victim::Leader, Duration::from_millis(4))), list);
    assert!(listed.iter().eq(&keys) && is_indexed());
    interrupt(&cluster, Some((Victim::All, Duration::ZERO)), |_| ());
    assert!(is_indexed() && list(&s3).iter().eq(&keys));
}

#[test]
fn abandoned_upload_spares_later_one() {
    let sandbox = stage("s3-abandoned");
    let cluster = start_with_bucket(&sandbox);
    let s3 = cluster.s3(cluster.followers()[0]);
    machine_of(&cluster, cluster.leader()).set_bandwidth(Some(2_000_000));
    let body = vec![7; 3 << 20];
    let mut stream = TcpStream::connect(s3.unsigned().address()).expect("connect");
    let head = format!(
        "PUT /bucket/key HTTP/1.1\r\nhost: {}\r\ncontent-length: {}\r\n\r\n",
        s3.unsigned().address(),
        body.len()
    );
    stream
        .write_all(&[head.as_bytes(), &body].concat())
        .expect("send the request");
    std::thread::sleep(Duration::from_secs(2));
    drop(stream);
    ask(&s3, "PUT", "/bucket/key", "newer");
    std::thread::sleep(Duration::from_secs(60));
    assert!(ask(&s3, "GET", "/bucket/key", "").body == b"newer");
}
