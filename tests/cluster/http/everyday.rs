//! Clients that leave early, files that grow, and what clients are told.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::signal::Signal;
use quorumfs_tests::environment::{Finally, HANG, tool, wait_for};
use quorumfs_tests::http::Http;
use quorumfs_tests::{Cluster, Random, Sandbox, shell};
use serde_json::{Value, json};

use crate::s3::access::{ask_as, create_token, keys_of, quorumfs};

/// Sends a request that announces `length` bytes, and closes the connection without reading, as ffmpeg does.
fn send_and_leave(address: &str, request: &str, length: usize, body: &[u8]) {
    let head = format!("{request} HTTP/1.1\r\nHost: {address}\r\nContent-Length: {length}\r\n\r\n");
    TcpStream::connect(address)
        .unwrap()
        .write_all(&[head.as_bytes(), body].concat())
        .unwrap();
}

fn wait_stored(http: &Http, path: &str, data: &[u8]) {
    wait_for(&format!("{path} is stored"), HANG, || {
        http.get(&format!("/download/{path}")).body == data
    });
}

/// Waits until the node `slot` has handled `count` uploads and S3 requests.
fn wait_handled(cluster: &Cluster<'_>, slot: usize, count: u64) {
    wait_for("the requests have ended", HANG, || {
        let metrics: Value = cluster.http(slot).get("/metrics?format=json").json();
        let rows = metrics["http"].as_array().unwrap().iter();
        let uploads = rows.filter(|row| row["endpoint"] == "upload" || row["endpoint"] == "s3");
        uploads.map(|row| row["count"].as_u64().unwrap()).sum::<u64>() >= count
    });
}

#[test]
fn complete_uploads_are_stored_in_order_without_their_clients() {
    let sandbox = Sandbox::light("left-early");
    let cluster = Cluster::builder(&sandbox).nodes(1).for_faults().s3().start();
    let (http, mut random) = (cluster.http(1), Random::announced());
    http.ask("MKCOL", "/dav/bucket", "").expect(&[201]);
    let ways = [
        (http.address(), "PUT /upload/bucket"),
        (http.address(), "POST /upload/bucket"),
        (http.address(), "PUT /dav/bucket"),
        (cluster.s3_address(1), "PUT /bucket"),
    ];
    let mut sent = 0;
    for round in 0..24 {
        let (address, prefix) = ways[round % ways.len()];
        let (request, mut data) = (format!("{prefix}/{round}"), Vec::new());
        for _ in 0..=random.below(12) {
            let length = 1 + random.below(if round % 3 == 0 { 3 << 20 } else { 2000 }) as usize;
            data = random.bytes(length);
            send_and_leave(address, &request, length, &data);
            sent += 1;
        }
        if round % 3 == 1 {
            // The rest of the larger upload arrives only when the node goes on, long after the smaller one.
            cluster.signal(1, Signal::SIGSTOP);
            for length in [400_000, 100] {
                data = random.bytes(length);
                send_and_leave(address, &request, length, &data);
                sent += 1;
            }
            std::thread::sleep(Duration::from_millis(300));
            cluster.signal(1, Signal::SIGCONT);
        }
        send_and_leave(address, &request, 100, b"cut");
        sent += 1;
        wait_handled(&cluster, 1, sent);
        assert!(
            http.get(&format!("/download/bucket/{round}")).body == data,
            "{request}"
        );
    }
    for round in 1..9 {
        let path = format!("/upload/bucket/{round}");
        let mut upload = TcpStream::connect(http.address()).unwrap();
        let head = format!("PUT {path} HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\n");
        write!(upload, "{head}Content-Length: {}\r\n\r\n", 3 << 20).unwrap();
        // Only the node's reply proves that this request has arrived before the next, on another connection.
        upload
            .read_exact(&mut [0; "HTTP/1.1 100 Continue\r\n\r\n".len()])
            .unwrap();
        upload.write_all(&vec![0; 3 << 20]).unwrap();
        drop(upload);
        http.delete(&path).expect(&[204]);
        wait_handled(&cluster, 1, sent + round);
        http.get(&path).expect(&[404]);
    }
    send_and_leave(http.address(), "DELETE /upload/bucket/0", 0, b"");
    wait_for("the file is deleted", HANG, || {
        http.get("/download/bucket/0").status == 404
    });
}

#[test]
fn ffmpeg_and_git_annex_store_their_files() {
    if tool("ffmpeg").and(tool("git-annex")).is_none() {
        return;
    }
    let sandbox = Sandbox::light("real-clients");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().start();
    let (http, (host, port)) = (cluster.http(1), cluster.s3_address(1).split_once(':').unwrap());
    let script = format!(
        "exec 2>&1; export no_proxy='*' HOME=$PWD; ffmpeg -v error -f lavfi -i sine=d=1 -c:a mp2 voice.mp2
        for method in PUT POST; do ffmpeg -nostdin -v error -i voice.mp2 -c copy -method $method http://{}/upload/$method.mp2; done
        eval \"$(quorumfs token create annex --s3)\"; git init -q photos; cd photos
        git config user.name test; git config user.email test@example.org; git config annex.security.allowed-ip-addresses {host}
        git annex init; echo picture >one; git annex add one
        git annex initremote cluster type=S3 host={host} port={port} protocol=http requeststyle=path signature=v4 bucket=photos encryption=none
        git annex move one --to cluster; git annex get one; grep picture one",
        http.address()
    );
    shell(&cluster.script_in(sandbox.folder(), &script));
    for name in ["PUT.mp2", "POST.mp2"] {
        wait_stored(http, name, &fs::read(sandbox.path("voice.mp2")).unwrap());
    }
}

#[test]
fn requests_to_a_paused_node_undo_no_later_upload() {
    let sandbox = Sandbox::light("left-paused");
    let cluster = Cluster::builder(&sandbox).for_faults().s3().start();
    let (leader, followers) = cluster.roles();
    let (slot, other) = (followers[0], cluster.http(leader));
    let paused = cluster.http(slot).address();
    other.ask("PUT", "/upload/bucket/deleted", "first").expect(&[201]);
    cluster.signal(slot, Signal::SIGSTOP);
    send_and_leave(paused, "PUT /upload/bucket/rest", 3, b"old");
    send_and_leave(cluster.s3_address(slot), "PUT /bucket/s3", 3, b"old");
    send_and_leave(paused, "DELETE /upload/bucket/deleted", 0, b"");
    send_and_leave(paused, "PUT /upload/bucket/only", 3, b"old");
    // This is the timeout of a client that gives up.
    std::thread::sleep(Duration::from_millis(2100));
    for name in ["rest", "s3", "deleted"] {
        other
            .ask_with(
                "PUT",
                &format!("/upload/bucket/{name}"),
                &[("x-oc-mtime", "1000")],
                "new",
            )
            .expect(&[201]);
    }
    cluster.signal(slot, Signal::SIGCONT);
    wait_stored(other, "bucket/only", b"old");
    wait_handled(&cluster, slot, 3);
    for name in ["rest", "s3", "deleted"] {
        assert_eq!(
            other.get(&format!("/download/bucket/{name}")).text(),
            "new",
            "{name}"
        );
    }
}

#[test]
fn download_survives_appends_but_mixes_no_versions() {
    let sandbox = Sandbox::heavy("growing");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let (http, mount) = (cluster.http(1), cluster.mount());
    let data = Random::announced().bytes(1 << 20).repeat(48);
    fs::create_dir(mount.path("camera")).unwrap();
    let path = mount.path("camera/today");
    fs::write(&path, &data).unwrap();
    let download = |url: &str, meanwhile: &dyn Fn()| {
        let (mut stream, mut received) = (http.get_stream(url), vec![0; 1000]);
        stream.read_exact(&mut received).unwrap();
        meanwhile();
        stream.read_to_end(&mut received).map(|_| received)
    };
    let append = || {
        let mut file = File::options().append(true).open(&path).unwrap();
        file.write_all(b"one more picture").unwrap();
    };
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = Finally(|| is_done.store(true, Ordering::SeqCst));
        scope.spawn(|| {
            while !is_done.load(Ordering::SeqCst) {
                append()
            }
        });
        assert!(
            download("/download/camera/today", &append)
                .unwrap()
                .starts_with(&data)
        );
        let archive = download("/archive/camera", &append).unwrap();
        assert!((0..8).any(|block| archive[512 * block..].starts_with(&data)));
    });
    // Compaction merges the end of the announced range with what is appended.
    let before = fs::read(&path).unwrap();
    let compactions =
        || http.get("/metrics?format=json").json::<Value>()["compaction"]["moved_bytes"].to_string();
    let compacted = download("/download/camera/today", &|| {
        let earlier = compactions();
        (0..200).for_each(|_| append());
        wait_for("the file is compacted", HANG, || compactions() != earlier);
    });
    assert!(compacted.unwrap() == before);
    let changes: [&dyn Fn(&File); 2] = [&|file| file.write_all_at(b"x", 47 << 20).unwrap(), &|file| {
        file.set_len(46 << 20)
            .and_then(|()| file.set_len(50 << 20))
            .unwrap()
    }];
    for change in changes {
        let before = fs::read(&path).unwrap();
        let received = download("/download/camera/today", &|| {
            change(&File::options().write(true).open(&path).unwrap())
        });
        assert!(received.ok().is_none_or(|received| received == before));
    }
}

#[test]
fn top_names_the_clients_of_every_node() {
    let sandbox = Sandbox::light("top-http");
    let cluster = Cluster::builder(&sandbox).s3().guarded().start();
    let create = |name: &str| {
        create_token(
            cluster.http(1),
            json!({"name": name, "scope": "write", "directory": "/", "s3": true}),
        )
    };
    let (drive, app, watcher) = (create("busy-drive"), create("busy-app"), create("watcher"));
    ask_as(cluster.http(1), &drive, "PUT", "/upload/team/file").expect(&[201]);
    let file = sandbox.path("token");
    fs::write(&file, watcher["token"].as_str().unwrap()).unwrap();
    wait_for("top shows both clients", HANG, || {
        ask_as(cluster.http(2), &drive, "GET", "/dav/team/file").expect(&[200]);
        cluster
            .s3(3)
            .with_keys(keys_of(&app))
            .get("/team/file")
            .expect(&[200]);
        let shown = cluster.quorumfs(&[1], &["--token-file", file.to_str().unwrap(), "top"]);
        let shown = String::from_utf8(shown.stdout).unwrap();
        assert!(!shown.contains("watcher"), "{shown}");
        shown.contains("busy-drive from 127.0.0.1") && shown.contains("busy-app from 127.0.0.1")
    });
}

#[test]
fn links_to_text_name_its_encoding() {
    let sandbox = Sandbox::light("charset");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().guarded().start();
    let (http, s3) = (cluster.http(1), cluster.s3(1));
    http.ask("PUT", "/upload/notes/a.txt", "école").expect(&[201]);
    s3.ask("PUT", "/notes/b", &[("content-type", "text/plain")], "école")
        .expect(&[200]);
    s3.ask(
        "PUT",
        "/notes/c",
        &[("content-type", "text/plain; charset=latin1")],
        b"\xe9cole",
    )
    .expect(&[200]);
    for (name, charset) in [("a.txt", "utf-8"), ("b", "utf-8"), ("c", "latin1")] {
        let link = quorumfs(&cluster, &format!("share notes/{name}"));
        let reply = http
            .clone()
            .without_token()
            .get(link[link.find("/shared/").unwrap()..].trim());
        assert_eq!(
            reply.header("content-type"),
            Some(&*format!("text/plain; charset={charset}"))
        );
    }
}

#[test]
fn no_route_shows_internals_without_a_majority() {
    let sandbox = Sandbox::light("no-majority");
    let cluster = Cluster::builder(&sandbox)
        .for_faults()
        .guarded()
        .arguments(&["--request-timeout-ms", "1000"])
        .start();
    let (leader, followers) = cluster.roles();
    let http = cluster.http(followers[0]);
    let document: Value = http.get("/openapi.json").json();
    cluster.kill(leader);
    cluster.kill(followers[1]);
    let routes = document["paths"].as_object().unwrap().iter();
    let requests = routes.flat_map(|(route, methods)| {
        methods
            .as_object()
            .unwrap()
            .keys()
            .map(move |method| (method, route))
    });
    let unavailable = std::thread::scope(|scope| {
        let asking = Vec::from_iter(requests.map(|(method, route)| {
            scope.spawn(move || {
                let url = Vec::from_iter(
                    route
                        .split('/')
                        .map(|part| if part.starts_with('{') { "1" } else { part }),
                );
                let reply = http.ask(&method.to_uppercase(), &url.join("/"), "{}");
                if reply.status >= 500 && method != "head" {
                    let message = reply.json::<Value>()["message"].to_string();
                    let is_plain = ["{", "Some(", "Error", "code:", "status:", "os error"]
                        .iter()
                        .all(|mark| !message.contains(mark));
                    assert!(
                        reply.status == 503 && is_plain,
                        "{method} {route}: {} {message}",
                        reply.status
                    );
                }
                reply.status == 503
            })
        }));
        asking
            .into_iter()
            .map(|asked| asked.join().unwrap())
            .filter(|is| *is)
            .count()
    });
    assert!(unavailable > 30, "{unavailable} routes need a majority");
}
