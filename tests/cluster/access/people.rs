//! Users and groups: their passwords, their reach, and the end of their access.

mod clients;
mod everyday;
mod exits;
mod guests;
mod handover;
mod laptops;
mod memberships;
mod studio;
mod teams;

use std::io::{Read as _, Write as _};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use quorumfs_tests::environment::{Finally, HANG, wait_for};
use quorumfs_tests::http::Http;
use quorumfs_tests::mount_tokens::MountToken;
use quorumfs_tests::process::resident_peak_bytes;
use quorumfs_tests::{Cluster, Sandbox};
use serde_json::{Value, json};

use super::logins::{Credential, add_user, secret_in, set_password};
use super::permissions::administer;
use crate::s3::access::{create_token, keys_of, text};

/// The time after which no node accepts what has ended.
const EXIT_TIME: Duration = Duration::from_secs(5);

/// Adds the teams `office` and `studio`, `anna` in the first, and `ben` in both. Returns their cookies.
fn add_staff(node: &Http) -> [Credential; 2] {
    for name in ["office", "studio"] {
        let group = json!({"name": name, "directory": format!("teams/{name}")});
        node.post("/groups", group.to_string()).expect(&[201]);
    }
    [("anna", json!(["office"])), ("ben", json!(["office", "studio"]))].map(|(name, groups)| {
        add_user(
            node,
            &json!({"name": name, "groups": groups}),
            &format!("word of {name}"),
        )
    })
}

fn share(sender: &Credential, node: &Http, path: &str, fields: &Value) -> String {
    let reply = sender.ask(node, "POST", &format!("/shares/{path}"), &fields.to_string());
    text(&reply.expect(&[201]).json(), "path")
}

#[test]
fn removal_ends_every_credential_on_every_node() {
    let sandbox = Sandbox::light("people-exit");
    let cluster = Cluster::builder(&sandbox).for_faults().s3().guarded().start();
    let (leader, followers) = cluster.roles();
    let (admin, cut_off) = (cluster.http(leader), followers[0]);
    let [cookie, _] = add_staff(admin);
    for path in ["home/anna/diary", "teams/office/plan"] {
        cookie
            .ask(admin, "PUT", &format!("/upload/{path}"), "text")
            .expect(&[201]);
    }
    let own = json!({"name": "script", "scope": "write", "s3": true}).to_string();
    let token: Value = cookie.ask(admin, "POST", "/tokens", &own).expect(&[201]).json();
    let [private, common] =
        ["home/anna/diary", "teams/office/plan"].map(|path| share(&cookie, admin, path, &json!({})));
    let laptop = json!({"name": "laptop", "scope": "write", "user": "anna", "directory": "teams/office"});
    let laptop = MountToken::create(&sandbox, &cluster, laptop).mount(&sandbox, "");
    std::fs::write(laptop.path("before"), "x").unwrap();

    let credentials = [
        cookie,
        Credential::password("anna", "word of anna"),
        Credential::token(&token),
    ];
    // At a node that is cut off, each request waits for its timeout, so they run side by side.
    let statuses = |slot| {
        let (node, s3) = (cluster.http(slot), cluster.s3(slot).with_keys(keys_of(&token)));
        std::thread::scope(|scope| {
            let mut asked = Vec::new();
            for one in &credentials {
                asked.push(scope.spawn(|| one.ask(node, "GET", "/dav/home/anna/diary", "").status));
            }
            asked.push(scope.spawn(|| s3.get("/anna/diary").status));
            asked.push(scope.spawn(|| node.clone().without_token().get(&private).status));
            Vec::from_iter(asked.into_iter().map(|request| request.join().unwrap()))
        })
    };
    for slot in cluster.slots() {
        assert_eq!(statuses(slot), [200; 5], "node {slot}");
    }

    cluster.signal(cut_off, Signal::SIGSTOP);
    let removed: Value = admin.delete("/users/anna?links_to=ben").expect(&[200]).json();
    let removal = Instant::now();
    assert_eq!(removed["handed_over"].as_array().unwrap().len(), 1, "{removed}");
    // The promise is about a time, so this waits for it.
    std::thread::sleep(EXIT_TIME.saturating_sub(removal.elapsed()));
    let error = std::fs::write(laptop.path("after"), "x").unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::PermissionDenied);
    for slot in [leader, followers[1]] {
        assert_eq!(statuses(slot), [401, 401, 401, 403, 403], "node {slot}");
        cluster
            .http(slot)
            .clone()
            .without_token()
            .get(&common)
            .expect(&[200]);
    }
    for slot in [leader, followers[1]] {
        cluster.signal(slot, Signal::SIGSTOP);
    }
    cluster.signal(cut_off, Signal::SIGCONT);
    let alone = statuses(cut_off);
    assert!(alone.iter().all(|status| *status >= 401), "{alone:?}");
    for slot in [leader, followers[1]] {
        cluster.signal(slot, Signal::SIGCONT);
    }

    cluster.wait_ready();
    admin.get("/download/home/anna/diary").expect(&[200]);
    admin
        .post("/users", r#"{"name": "carl", "uid": 2003}"#)
        .expect(&[409]);
    let again = admin.post("/users", r#"{"name": "anna"}"#).expect(&[409]).text();
    assert!(again.contains("--uid 2003"), "{again}");
}

#[test]
fn user_gets_no_more_than_own_folders() {
    let sandbox = Sandbox::light("people-reach");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().guarded().start();
    let (node, mount) = (cluster.http(1), cluster.mount());
    let [anna, ben] = add_staff(node);
    administer(
        &cluster,
        &mount,
        "mkdir -m 777 open; echo x >open/file; chmod 777 teams/studio home/ben",
    );
    let paths = |url: &str| {
        let listed: Vec<Value> = anna.ask(node, "GET", url, "").expect(&[200]).json();
        Vec::from_iter(listed.iter().map(|entry| text(entry, "path")))
    };
    assert_eq!(paths("/files?dir="), ["home", "teams"]);
    assert_eq!(paths("/files?dir=teams"), ["teams/office"]);
    for (method, path) in [
        ("GET", "/download/open/file"),
        ("GET", "/files?dir=home/ben"),
        ("PUT", "/upload/teams/studio/file"),
        ("PUT", "/upload/home/file"),
        ("DELETE", "/dav/teams/office"),
        ("POST", "/shares/teams"),
        ("GET", "/status"),
        ("GET", "/users"),
        ("PUT", "/groups/studio/members/anna"),
    ] {
        anna.ask(node, method, path, "").expect(&[403, 404]);
    }
    for fields in [
        json!({"scope": "admin"}),
        json!({"scope": "write", "mount": true, "directory": "home/anna"}),
        json!({"scope": "write", "owner": "0:0"}),
        json!({"scope": "write", "user": "ben"}),
        json!({"scope": "write", "directory": "teams/studio"}),
    ] {
        let mut request = fields.clone();
        request["name"] = "more".into();
        let reply = anna.ask(node, "POST", "/tokens", &request.to_string());
        assert!([400, 403].contains(&reply.status), "{fields}: {}", reply.text());
    }
    let other = create_token(
        node,
        json!({"name": "his", "scope": "write", "user": "ben", "s3": true}),
    );
    assert!(
        !anna
            .ask(node, "GET", "/tokens", "")
            .expect(&[200])
            .text()
            .contains("his")
    );
    anna.ask(node, "DELETE", &format!("/tokens/{}", text(&other, "id")), "")
        .expect(&[404]);
    let s3 = cluster.s3(1).with_keys(keys_of(&other));
    assert_eq!(s3.get("/").elements("Name"), ["ben", "office", "studio"]);

    s3.put("/studio/take", "x").expect(&[200]);
    let link = share(&ben, node, "teams/studio/take", &json!({}));
    let laptop = json!({"name": "laptop", "scope": "write", "user": "ben", "directory": "teams/studio"});
    let laptop = MountToken::create(&sandbox, &cluster, laptop).mount(&sandbox, "");
    node.delete("/groups/studio/members/ben").expect(&[204]);
    s3.get("/studio/take").expect(&[403, 404]);
    node.clone().without_token().get(&link).expect(&[403, 404]);
    wait_for("the mount has ended", HANG, || {
        std::fs::write(laptop.path("late"), "x").is_err()
    });
}

#[test]
fn leaver_gains_nothing_from_old_links_and_open_requests() {
    let sandbox = Sandbox::light("people-leaver");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let (node, mount) = (cluster.http(1), cluster.mount());
    let [anna, ben] = add_staff(node);
    let guest = node.clone().without_token();
    administer(
        &cluster,
        &mount,
        "cd teams/office; echo plan >plan; echo his >private; chown 2004 private; chmod 600 private",
    );
    let suspended = share(&ben, node, "teams/studio", &json!({}));
    node.delete("/groups/studio/members/ben").expect(&[204]);
    node.ask("PUT", "/groups/studio/members/ben", "").expect(&[204]);
    guest.get(&suspended).expect(&[403]);
    node.post(
        "/groups",
        r#"{"name": "inner", "directory": "teams/office/inner"}"#,
    )
    .expect(&[400]);

    let link = share(&anna, node, "teams/office", &json!({}));
    let mut upload = std::net::TcpStream::connect(node.address()).unwrap();
    let head = format!(
        "PUT /upload/teams/office/plan HTTP/1.1\r\nHost: a\r\n{}: {}\r\n",
        anna.0, anna.1
    );
    write!(
        upload,
        "{head}Content-Length: 4\r\nExpect: 100-continue\r\nConnection: close\r\n\r\n"
    )
    .unwrap();
    upload.read_exact(&mut [0; 12]).unwrap();
    node.delete("/users/anna?links_to=ben").expect(&[200]);
    upload.write_all(b"late").unwrap();
    let response = std::io::read_to_string(upload).unwrap();
    assert!(response.contains("HTTP/1.1 403"), "{response}");
    assert_eq!(guest.get(&format!("{link}?file=plan")).text(), "plan\n");
    guest.get(&format!("{link}?file=private")).expect(&[404]);
}

#[test]
fn password_link_works_once_and_a_change_ends_logins() {
    let sandbox = Sandbox::light("people-passwords");
    let cluster = Cluster::builder(&sandbox).guarded().start();
    let link = cluster
        .http(1)
        .post("/users", r#"{"name": "anna"}"#)
        .expect(&[201])
        .json();
    let status = |credential: &Credential, slot| {
        credential
            .ask(cluster.http(slot), "GET", "/files?dir=", "")
            .status
    };
    let cookie = set_password(cluster.http(2), secret_in(&link), "first word");
    let first = Credential::password("Anna ", "first word");
    for slot in cluster.slots() {
        assert_eq!([&cookie, &first].map(|one| status(one, slot)), [200; 2]);
    }
    let mut again = secret_in(&link);
    again["password"] = "stolen word".into();
    cluster
        .http(3)
        .post("/login/password", again.to_string())
        .expect(&[401]);

    let proof = json!({"user": "anna", "old_password": "first word"});
    let next = set_password(cluster.http(3), proof, "second word");
    for slot in cluster.slots() {
        assert_eq!(status(&next, slot), 200);
        assert_eq!([&cookie, &first].map(|one| status(one, slot)), [401; 2]);
    }
    cluster.http(1).post("/users/anna/password", "").expect(&[200]);
    assert_eq!(status(&next, 1), 401);
}

#[test]
fn flood_of_passwords_costs_little_and_locks_nobody_out() {
    let sandbox = Sandbox::alone("people-flood");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let node = cluster.http(1);
    let [anna, _] = add_staff(node);
    anna.ask(node, "PUT", "/upload/home/anna/file", "x")
        .expect(&[201]);
    let median = || {
        let mut times = Vec::from_iter((0..301).map(|_| {
            let began = Instant::now();
            anna.ask(node, "GET", "/download/home/anna/file", "")
                .expect(&[200]);
            began.elapsed()
        }));
        *times.select_nth_unstable(150).1
    };
    let (calm, memory) = (median(), resident_peak_bytes(cluster.process_id(1)));
    let (is_done, refused) = (AtomicBool::new(false), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        let _stop = Finally(|| is_done.store(true, Ordering::SeqCst));
        for sender in 0..24 {
            let (is_done, refused) = (&is_done, &refused);
            // Each has a loopback address of its own, and claims to be a proxy for ever new clients.
            let from = std::net::IpAddr::from([127, 0, 1, sender + 1]);
            let client = reqwest::blocking::Client::builder()
                .no_proxy()
                .local_address(from);
            let client = client.timeout(HANG).build().unwrap();
            scope.spawn(move || {
                for number in (0..=u8::MAX)
                    .cycle()
                    .take_while(|_| !is_done.load(Ordering::SeqCst))
                {
                    let request = client.get(format!("http://{}/dav/", node.address()));
                    let request = request.header("x-forwarded-for", format!("10.0.0.{number}"));
                    let reply = request
                        .basic_auth("anna", Some(format!("guess {number}")))
                        .send()
                        .unwrap();
                    assert!([401, 429].contains(&reply.status().as_u16()), "{reply:?}");
                    refused.fetch_add(1, Ordering::SeqCst);
                }
            });
        }
        wait_for("the flood is under way", HANG, || {
            refused.load(Ordering::SeqCst) > 48
        });
        let flooded = median();
        eprintln!("measured: a request takes {calm:?}, and {flooded:?} in the flood");
        assert!(
            flooded < 3 * calm + Duration::from_millis(2),
            "{calm:?}, then {flooded:?}"
        );
        Credential::password("anna", "word of anna")
            .ask(node, "GET", "/files?dir=", "")
            .expect(&[200]);
    });
    let grown = resident_peak_bytes(cluster.process_id(1)) - memory;
    eprintln!("measured: the peak of memory has grown by {} MiB", grown >> 20);
    assert!(grown < 80 << 20, "{} MiB more", grown >> 20);
}

#[test]
fn backup_carries_users_without_passwords() {
    let sandbox = Sandbox::light("people-backup");
    let [old, new] =
        ["old", "new"].map(|name| Cluster::builder(&sandbox).name(name).nodes(1).guarded().start());
    let [anna, _] = add_staff(old.http(1));
    anna.ask(old.http(1), "PUT", "/upload/home/anna/diary", "text")
        .expect(&[201]);
    old.http(1).delete("/users/ben").expect(&[200]);
    let backup = sandbox.path("backup").display().to_string();
    let script = format!(
        "exec 2>&1; quorumfs snapshot create now; quorumfs snapshot send now --to {backup}; ! grep -r argon2 {backup}"
    );
    administer(&old, &old.mount(), &script);
    administer(
        &new,
        &new.mount(),
        &format!("cd ..; quorumfs backup restore {backup} 2>&1"),
    );

    let node = new.http(1);
    assert_eq!(node.get("/groups").text(), old.http(1).get("/groups").text());
    Credential::password("anna", "word of anna")
        .ask(node, "GET", "/files?dir=", "")
        .expect(&[401]);
    let link = node.post("/users/anna/password", "").expect(&[200]).json();
    let anna = set_password(node, secret_in(&link), "word of anna");
    anna.ask(node, "GET", "/download/home/anna/diary", "")
        .expect(&[200]);
    node.post("/users", r#"{"name": "carl", "uid": 2004}"#)
        .expect(&[409]);
}
