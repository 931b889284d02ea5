//! Many slow, large request bodies neither exceed a node's memory nor keep it from serving others.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::process::resident_peak_bytes;
use quorumfs_tests::{Cluster, Sandbox};
use serde_json::Value;

const MIB: usize = 1 << 20;
/// The memory for buffered bodies in memory.md. One client leaves a quarter of it, which here has to suffice
/// for its connections.
const GROWTH_BYTES_MAX: u64 = 256 << 20;
/// A flood offers this much, unless that would take more than `CONNECTIONS_MAX`.
const OFFERED_BYTES: usize = 384 * MIB;
const CONNECTIONS_MAX: usize = 320;
/// The end of each body, which is withheld or trickles.
const REST_BYTES: usize = 1000;
const SECRET: &str = "the cluster's own secret";

/// A request that lacks its length and its body. The body will be blank, so no parser accepts it.
struct Route {
    address: String,
    head: String,
}

impl Route {
    fn begin(&self, bytes: usize) -> TcpStream {
        let mut stream = TcpStream::connect(&self.address).expect("connect");
        let head = format!("{}content-length: {bytes}\r\n\r\n", self.head);
        stream.write_all(head.as_bytes()).expect("send the head");
        stream
    }

    /// Sends a whole body. Returns the status, unless the node has reset the connection.
    fn status(&self, body: &[u8]) -> Option<u16> {
        let mut stream = self.begin(body.len());
        let _ = stream.write_all(body);
        let mut line = [0; 12];
        stream.read_exact(&mut line).ok()?;
        str::from_utf8(&line[9..]).ok()?.parse().ok()
    }

    /// Returns the largest body that the route reads, to a factor of four. One that stores it gets less.
    fn largest<'a>(&self, blank: &'a [u8]) -> &'a [u8] {
        let mut sizes = (5..=12).rev().map(|power| 1 << (2 * power));
        let bytes = sizes.find_map(|bytes| match self.status(&blank[..bytes])? {
            413 => None,
            200..300 => Some(bytes.min(MIB / 4)),
            _ => Some(bytes),
        });
        &blank[..bytes.unwrap_or_else(|| panic!("no body fits: {}", self.head))]
    }

    /// Begins many requests, and sends all but the rest of `body` as far as the node takes it.
    fn flood(&self, body: &[u8]) -> Vec<TcpStream> {
        // No number of small bodies that a light test can send would show.
        let count = if body.len() > 64 << 10 {
            CONNECTIONS_MAX.min(OFFERED_BYTES / body.len())
        } else {
            16
        };
        let mut requests = Vec::from_iter((0..count).map(|_| (self.begin(body.len()), &body[REST_BYTES..])));
        for (stream, _) in &requests {
            stream.set_nonblocking(true).expect("stop blocking");
        }
        let mut progress = Instant::now();
        while requests.iter().any(|(_, unsent)| !unsent.is_empty())
            && progress.elapsed() < Duration::from_millis(500)
        {
            for (stream, unsent) in &mut requests {
                if let Ok(sent @ 1..) = stream.write(unsent) {
                    *unsent = &unsent[sent..];
                    progress = Instant::now();
                }
            }
            thread::sleep(Duration::from_millis(2));
        }
        requests.into_iter().map(|(stream, _)| stream).collect()
    }
}

fn start(sandbox: &Sandbox) -> Cluster<'_> {
    let secret = sandbox.path("secret");
    fs::write(&secret, SECRET).expect("write the secret");
    let arguments = ["--secret-file", secret.to_str().expect("UTF-8")];
    Cluster::builder(sandbox)
        .nodes(1)
        .guarded()
        .s3()
        .arguments(&arguments)
        .start()
}

fn route(cluster: &Cluster<'_>, method: &str, path: &str) -> Route {
    let token = fs::read_to_string(cluster.data_directory(1).join("admin-token")).expect("read the token");
    let token = if path.starts_with("/replicate/") {
        SECRET
    } else {
        token.trim()
    };
    let address = cluster.http(1).address().to_string();
    let head = format!("{method} {path} HTTP/1.1\r\nhost: {address}\r\nauthorization: Bearer {token}\r\n");
    Route { address, head }
}

/// Returns the routes that take a body according to the OpenAPI document.
fn documented(cluster: &Cluster<'_>) -> Vec<Route> {
    let document: Value = cluster.http(1).get("/openapi.json").json();
    let mut routes = Vec::new();
    for (path, methods) in document["paths"].as_object().expect("paths") {
        let names = path
            .split('/')
            .map(|name| if name.starts_with('{') { "1" } else { name });
        let path = Vec::from_iter(names).join("/");
        for (method, operation) in methods.as_object().expect("methods") {
            if operation.get("requestBody").is_some() {
                routes.push(route(cluster, &method.to_uppercase(), &path));
            }
        }
    }
    routes
}

#[test]
fn slow_bodies_stay_within_memory() {
    let sandbox = Sandbox::light("slow-bodies");
    let cluster = start(&sandbox);
    let http = cluster.http(1);
    let s3 = cluster.s3(1);
    let blank = vec![b' '; 16 * MIB];
    s3.put("/bucket", "").expect(&[200]);
    s3.put("/bucket/file", &blank[..MIB]).expect(&[200]);
    let mut routes = documented(&cluster);
    assert!(routes.len() > 30, "only {} routes", routes.len());
    routes.extend(
        ["PROPFIND", "PROPPATCH", "MKCOL", "LOCK"].map(|method| route(&cluster, method, "/dav/bucket/file")),
    );
    let mut floods = Vec::from_iter(routes.into_iter().map(|route| (route.largest(&blank), route)));
    for (method, target) in [("POST", "/bucket?delete"), ("PUT", "/bucket?cors")] {
        let headers = s3.sign(
            method,
            target,
            &[("x-amz-content-sha256", "UNSIGNED-PAYLOAD")],
            &[],
        );
        let headers = String::from_iter(headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")));
        let head = format!("{method} {target} HTTP/1.1\r\n{headers}");
        let address = cluster.s3_address(1).to_string();
        let route = Route { address, head };
        assert_eq!(route.status(&blank[..MIB]), Some(400), "{target} is parsed");
        floods.push((&blank[..4 * MIB], route));
    }
    // Streamed uploads leave the allocator with memory that would hide the growth of later floods.
    floods.sort_by_key(|(_, route)| route.head.contains(" /upload/"));

    let node = cluster.process_id(1);
    for (body, route) in floods {
        // Each flood has its own peak, because the allocator keeps some of what the earlier ones took.
        fs::write(format!("/proc/{node}/clear_refs"), "5").expect("reset the peak");
        let before = resident_peak_bytes(node);
        let _requests = route.flood(body);
        http.get("/healthz").expect(&[200]);
        assert_eq!(http.get("/download/bucket/file").expect(&[200]).text().len(), MIB);
        http.post("/tokens", "{").expect(&[400]);
        let growth = resident_peak_bytes(node).saturating_sub(before);
        let name = route.head.lines().next().unwrap();
        println!(
            "{name}: bodies of {} KiB took {} MiB",
            body.len() >> 10,
            growth >> 20
        );
        assert!(growth <= GROWTH_BYTES_MAX, "{name} took too much");
    }
}

#[test]
fn trickling_bodies_make_way() {
    let sandbox = Sandbox::light("trickling-bodies");
    let cluster = start(&sandbox);
    let blank = vec![b' '; 16 * MIB];
    let fetch = route(&cluster, "POST", "/snapshots/1/fetch");
    let mut requests = fetch.flood(&blank);
    thread::scope(|scope| {
        let other = scope.spawn(|| {
            wait_for("another body is read", HANG, || {
                fetch.status(&blank[..MIB]) == Some(400)
            });
        });
        // At this pace, no request falls silent or ends before the other one has given up.
        while !other.is_finished() {
            for stream in &mut requests {
                let _ = stream.write(b" ");
            }
            thread::sleep(Duration::from_millis(200));
        }
    });
}
