//! Searches all responses for what their clients may not see, and races `chmod` against requests.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use quorumfs_tests::environment::{Finally, wait_for};
use quorumfs_tests::http::Reply;
use quorumfs_tests::{Cluster, Sandbox};
use serde_json::{Value, json};

use super::administer;
use super::over_http::{Client, property_update};
use crate::s3::access::text;

/// Everything with this text is hidden from all clients.
const MARK: &str = "classified";
const LOCK: &str =
    r#"<lockinfo xmlns="DAV:"><lockscope><exclusive/></lockscope><locktype><write/></locktype></lockinfo>"#;

/// Whatever has `mark` in its name or its data is open in the snapshot `early`, and closed afterwards.
const TREE: &str = "umask 022; mkdir -p site/closed/$mark-quota site/closed/$mark-excluded site/moved site/anew; chmod 777 site; cd site
    for file in secret replaced closed/$mark closed/$mark-deleted closed/known moved/$mark anew/$mark; do echo $mark >$file; done
    ln -s $mark closed/link; echo welcome >open; chown -R 3000:3000 *
    quorumfs snapshot create early
    rm closed/$mark-deleted replaced; echo $mark >replaced; mv moved closed/; rm -r anew; mkdir anew
    chmod 600 secret replaced; chmod 700 closed anew; sync .
    quorumfs quota set /site/closed/$mark-quota --inodes 100; quorumfs snapshot exclude /site/closed/$mark-excluded";

/// The paths that a client may know.
fn known_paths() -> Vec<String> {
    let below = [
        "",
        "/secret",
        "/replaced",
        "/uploaded",
        "/closed",
        "/closed/known",
        "/closed/link",
        "/moved",
        "/anew",
    ];
    let tops = [
        "site",
        "site/.snapshots/early",
        "site/.snapshots/late",
        ".snapshots/early/site",
    ];
    let paths = tops
        .iter()
        .flat_map(|top| below.map(|below| format!("{top}{below}")));
    paths
        .chain(
            [
                "",
                "home",
                ".snapshots/early",
                "site/.snapshots",
                "site/closed/.snapshots/early",
            ]
            .map(String::from),
        )
        .collect()
}

/// Returns the methods and URLs of all documented routes, with all known paths.
fn all_requests(document: &Value) -> Vec<(String, String)> {
    let mut requests = Vec::new();
    for (route, methods) in document["paths"].as_object().unwrap() {
        let (head, rest) = route.split_once('{').unwrap_or((route, "}"));
        let (parameter, tail) = rest.split_once('}').unwrap();
        let values = match parameter {
            "" => vec![String::new()],
            "path" => known_paths(),
            _ => vec!["early".into(), "late".into()],
        };
        for method in methods.as_object().unwrap().keys() {
            let tail = tail.replace(['{', '}'], "");
            requests.extend(
                values
                    .iter()
                    .map(|value| (method.to_uppercase(), format!("{head}{value}{tail}"))),
            );
        }
    }
    for path in known_paths() {
        let queries = [
            format!("/files?dir={path}"),
            format!("/files?kind=all&prefix={path}/"),
            format!("/files?sort=size&dir={path}"),
            format!("/versions/{path}?recursive=true"),
        ];
        requests.extend(queries.map(|url| ("GET".to_string(), url)));
        requests.extend(
            ["GET", "PROPFIND", "COPY", "LOCK", "DELETE"]
                .map(|method| (method.to_string(), format!("/dav/{path}"))),
        );
    }
    // A deletion must not hide the leaks of other requests.
    requests.sort_by_key(|(method, _)| ["PUT", "DELETE"].iter().position(|late| late == method));
    requests
}

#[test]
fn no_route_shows_what_is_closed() {
    let sandbox = Sandbox::light("leaks");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().guarded().start();
    let (admin, mount) = (cluster.http(1), cluster.mount());
    let people = "quorumfs group add team --directory site; setfacl -bk site; chmod 00755 site
        quorumfs user add anna --group team; quorumfs group add other --directory $mark-team
        quorumfs user add ben --home home/$mark; mkdir -m 777 $mark; chmod 777 $mark-team home/$mark";
    administer(&cluster, &mount, &format!("exec 2>&1; mark=far-away; {people}"));
    let requests = [
        json!({"scope": "read"}),
        json!({"scope": "write"}),
        json!({"scope": "read", "owner": "2001:2100"}),
        json!({"scope": "write", "owner": "2001:2100", "directory": "site"}),
        json!({"scope": "write", "owner": "2001:2100"}),
        json!({"scope": "write", "user": "anna"}),
    ];
    let clients = requests.map(|request| Client::with(&cluster, request));
    administer(&cluster, &mount, &format!("mark={MARK}; {TREE}"));
    let s3 = cluster.s3(1);
    let digest = s3
        .ask("PUT", "/site/uploaded", &[("x-amz-meta-note", MARK)], MARK)
        .expect(&[200])
        .etag();
    s3.post(&format!("/site/closed/{MARK}-parts?uploads"), "")
        .expect(&[200]);
    admin
        .ask(
            "PROPPATCH",
            "/dav/site/secret",
            &property_update(&format!(r#"<note xmlns="urn:test">{MARK}</note>"#)),
        )
        .expect(&[207]);
    admin
        .ask("LOCK", &format!("/dav/site/closed/{MARK}"), LOCK)
        .expect(&[200]);
    administer(
        &cluster,
        &mount,
        "chmod 600 site/uploaded; quorumfs snapshot create late; quorumfs public add site",
    );

    let search = |what: &str, reply: &Reply| {
        let all = format!("{:?} {}", reply.headers, reply.text());
        assert!(
            !all.contains(MARK) && !all.contains(digest.trim_matches('"')),
            "{what} shows: {all}"
        );
        assert_ne!(reply.status, 500, "{what}: {all}");
    };
    let anybody = admin.clone().without_token();
    assert_eq!(s3.unsigned().get("/site/open").expect(&[200]).text(), "welcome\n");
    for path in known_paths() {
        search(
            &format!("a visitor's {path}"),
            &s3.unsigned().get(&format!("/{path}")),
        );
    }
    for path in ["site", "site/.snapshots/early", "site/.snapshots/late"] {
        let link: Value = admin.post(&format!("/shares/{path}"), "").expect(&[201]).json();
        let archive = anybody.get(&text(&link, "path")).expect(&[200]);
        assert!(archive.text().contains("welcome") && archive.text().contains("This archive lacks"));
        search(&format!("the link to {path}"), &archive);
    }
    let requests = all_requests(&admin.get("/openapi.json").json());
    assert!(requests.iter().any(|(_, url)| url == "/usage/site/closed"));
    for (index, client) in clients.iter().enumerate() {
        for path in known_paths() {
            let (bucket, key) = path.split_once('/').unwrap_or((&path, ""));
            let queries = ["", "?tagging", "?uploads"].map(|query| format!("/{path}{query}"));
            let listings = ["", "&delimiter=/", "&delimiter=d", "&versions"]
                .map(|more| format!("/{bucket}?prefix={key}{more}"));
            for target in queries
                .iter()
                .chain(&listings)
                .chain([&format!("/{bucket}?prefix={key}/")])
            {
                search(&format!("S3 {target} of client {index}"), &client.s3.get(target));
            }
        }
    }
    for (number, (method, url)) in requests.iter().enumerate() {
        for (index, client) in clients.iter().enumerate() {
            let copy = format!("site/copy-{number}-{index}");
            let restore = |dry_run: bool| {
                json!({"snapshot": "early", "to": (!dry_run).then_some(&copy), "dry_run": dry_run})
                    .to_string()
            };
            let bodies = match url.split('/').nth(1) {
                Some("restore") => vec![restore(true), restore(false)],
                // These would replace the files that may be written.
                Some("upload") if method == "POST" => continue,
                _ if method == "LOCK" => vec![LOCK.to_string()],
                _ if url.starts_with("/archive") && method == "POST" => {
                    vec![r#"{"query": "only=closed&only=secret"}"#.into()]
                }
                _ => vec![String::new()],
            };
            for body in bodies {
                let what = format!("{method} {url} of client {index}");
                let reply = client.ask(method, url, &[("destination", &format!("/dav/{copy}"))], &body);
                search(&what, &reply);
                let is_user = index + 1 == clients.len();
                assert!(
                    !is_user || !reply.text().contains("far-away"),
                    "{what}: {}",
                    reply.text()
                );
                if let Some(token) = reply.header("lock-token") {
                    client
                        .ask("UNLOCK", url, &[("lock-token", token)], "")
                        .expect(&[204]);
                } else if url.starts_with("/shares/") && reply.status == 201 {
                    search(&what, &anybody.get(&text(&reply.json(), "path")));
                } else if method == "COPY" || url.starts_with("/restore/") {
                    search(&what, &admin.get(&format!("/archive/{copy}")));
                    search(&what, &admin.get(&format!("/download/{copy}")));
                    // The user would find what other clients may copy.
                    admin.delete(&format!("/dav/{copy}"));
                }
            }
        }
    }
    assert!(mount.path(format!("site/closed/{MARK}")).exists());
}

#[test]
fn no_request_takes_effect_after_chmod() {
    let sandbox = Sandbox::light("chmod-race");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().guarded().start();
    let mount = cluster.mount();
    administer(
        &cluster,
        &mount,
        "mkdir -p judge/race/inbox; echo public >judge/race/file",
    );
    let client = Client::new(&cluster, (2001, 2100));
    let (inbox, file) = (mount.path("judge/race/inbox"), mount.path("judge/race/file"));
    let chmod = |path, mode| fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    let (is_done, stored, refused) = (AtomicBool::new(false), AtomicUsize::new(0), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        let _stop = Finally(|| is_done.store(true, Ordering::SeqCst));
        for writer in 0..4 {
            let (client, is_done, stored, refused) = (&client, &is_done, &stored, &refused);
            scope.spawn(move || {
                for number in (0..).take_while(|_| !is_done.load(Ordering::SeqCst)) {
                    let name = format!("race/inbox/{writer}-{number}");
                    let reply = match writer {
                        0 => client.s3.put(&format!("/{name}"), "x"),
                        1 => client.ask("MKCOL", &format!("/dav/judge/{name}"), &[], ""),
                        _ => client.ask("PUT", &format!("/upload/judge/{name}"), &[], "x"),
                    };
                    let count = if reply.status == 403 { refused } else { stored };
                    count.fetch_add(1, Ordering::SeqCst);
                    assert!(!client.get("/download/judge/race/file").text().contains(MARK));
                }
            });
        }
        let await_more = |count: &AtomicUsize| {
            let before = count.load(Ordering::SeqCst);
            wait_for("more requests have ended", Duration::from_secs(60), || {
                count.load(Ordering::SeqCst) > before + 8
            });
        };
        for _ in 0..30 {
            fs::write(&file, "public").unwrap();
            chmod(&file, 0o644);
            chmod(&inbox, 0o777);
            await_more(&stored);
            chmod(&inbox, 0o755);
            let count = inbox.read_dir().unwrap().count();
            chmod(&file, 0o600);
            fs::write(&file, MARK).unwrap();
            await_more(&refused);
            assert_eq!(inbox.read_dir().unwrap().count(), count);
        }
    });
}
