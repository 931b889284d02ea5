//! What outsiders can do with links, and what they can learn.

use std::fs;
use std::io::Write as _;
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt as _;

use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::{Browser, Cluster, Sandbox, scaled, shell};
use serde_json::json;

use super::{Credential, add_staff, share};

#[test]
fn upload_link_takes_large_file_and_tells_nothing() {
    let sandbox = Sandbox::heavy("guest-upload");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let (node, mount) = (cluster.http(1), cluster.mount());
    let [anna, _] = add_staff(node);
    for path in ["secret.txt", "secret-folder/file"] {
        anna.ask(
            node,
            "PUT",
            &format!("/upload/teams/office/secret-inbox/{path}"),
            "secret",
        )
        .expect(&[201]);
    }
    let (inbox, bytes) = (mount.path("teams/office/secret-inbox"), scaled(2_000_000_000));
    let link = share(
        &anna,
        node,
        "teams/office/secret-inbox",
        &json!({"upload_bytes": bytes + 100_000}),
    );
    let guest = node.clone().without_token();
    let response = |method: &str, name: &str| {
        let reply = guest.ask_with(
            method,
            &format!("{}{name}", link.trim_end_matches('/')),
            &[("if-none-match", "*")],
            "",
        );
        let mut headers = reply.headers.clone();
        headers.retain(|(name, _)| !["date", "content-length"].contains(&name.as_str()));
        format!("{} {headers:?} {}", reply.status, reply.text())
    };
    for method in ["GET", "HEAD", "PROPFIND", "DELETE", "POST", "PUT"] {
        for form in ["/NAME", "/NAME/file", "?file=NAME", "?list=NAME", "?zip=NAME"] {
            let [free, taken, folder] = ["absent", "secret.txt", "secret-folder"]
                .map(|name| response(method, &form.replace("NAME", name)).replace(name, "NAME"));
            assert!(
                free == taken && free == folder,
                "{method} {form}:\n{free}\n{taken}\n{folder}"
            );
            assert!(
                !format!("{link}{free}").contains("secret"),
                "{method} {form}: {link} {free}"
            );
        }
    }
    assert_eq!(fs::read(inbox.join("secret.txt")).unwrap(), b"secret");
    assert_eq!(fs::read_dir(inbox.join("secret-folder")).unwrap().count(), 1);

    let film = sandbox.path("film.mp4").display().to_string();
    shell(&format!(
        "head -c {bytes} /dev/urandom >{film}; curl -fsS --noproxy '*' -T {film} http://{}{link}; cmp {film} {}/film.mp4",
        node.address(),
        inbox.display()
    ));
    let (stored, own) = (
        inbox.join("film.mp4").metadata().unwrap(),
        inbox.join("secret.txt").metadata().unwrap(),
    );
    assert_eq!(
        (stored.uid(), stored.gid(), stored.mode()),
        (own.uid(), own.gid(), own.mode())
    );
    guest
        .ask("PUT", &format!("{link}more"), &"x".repeat(100_001))
        .expect(&[413]);
    assert!(!inbox.join("more").exists());
}

#[test]
fn uploads_in_progress_share_the_size_of_their_link() {
    let sandbox = Sandbox::light("guest-parallel");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let node = cluster.http(1);
    let [anna, _] = add_staff(node);
    let link = share(&anna, node, "home/anna", &json!({"upload_bytes": 5 << 20}));
    // Neither body ever ends.
    let uploads = ["a", "b"].map(|name| {
        let mut upload = TcpStream::connect(node.address()).unwrap();
        write!(
            upload,
            "PUT {link}{name} HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n",
            5 << 20
        )
        .unwrap();
        let _ = upload.write_all(&vec![0; 4 << 20]);
        upload.set_nonblocking(true).unwrap();
        upload
    });
    let is_refused = |upload: &TcpStream| {
        let mut start = [0; 12];
        upload.peek(&mut start).is_ok_and(|_| start.ends_with(b"413"))
    };
    wait_for("one is refused", HANG, || uploads.iter().any(is_refused));
}

#[test]
fn guests_browse_and_upload_in_a_browser() {
    let sandbox = Sandbox::light("guest-pages");
    let Some(browser) = Browser::start(&sandbox) else {
        return;
    };
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let node = cluster.http(1);
    let [anna, _] = add_staff(node);
    anna.ask(
        node,
        "PUT",
        "/upload/home/anna/trip/day%201/caf%C3%A9.txt",
        "menu",
    )
    .expect(&[201]);
    let link = share(&anna, node, "home/anna/trip", &json!({"password": "open sesame"}));
    let guest = node.clone().without_token();
    for query in ["", "?list=", "?zip=", "?file=day%201/caf%C3%A9.txt"] {
        guest.get(&format!("{link}{query}")).expect(&[401]);
    }
    let known = Credential::password("", "open sesame");
    assert!(
        known
            .ask(node, "GET", &link, "")
            .expect(&[200])
            .text()
            .contains("menu")
    );
    known
        .ask(node, "GET", &format!("{link}?list=.."), "")
        .expect(&[400]);

    browser.be_a_phone();
    browser.open(&format!("http://{}{link}", node.address()));
    browser.fill("password", "open sesame");
    browser.click("Open");
    browser.click("Download all as ZIP");
    browser.click("day 1");
    browser.click("café.txt");
    browser.wait_fits();
    let downloads = sandbox.path("downloads");
    wait_for("both downloads have arrived", HANG, || {
        ["café.txt", "trip.zip"]
            .iter()
            .all(|name| downloads.join(name).metadata().is_ok_and(|file| file.len() > 0))
    });
    assert_eq!(
        shell(&format!(
            "cd {}; cat café.txt; unzip -p trip.zip",
            downloads.display()
        )),
        "menumenu"
    );

    let link = share(
        &anna,
        node,
        "home/anna/trip/day%201",
        &json!({"upload_bytes": 1 << 20}),
    );
    browser.open(&format!("http://{}{link}", node.address()));
    browser.wait_text("Send files");
    browser.fill("file", &downloads.join("café.txt").display().to_string());
    browser.wait_text("1 of 1 file stored");
    browser.wait_fits();
    let listed: Vec<serde_json::Value> = node.get("/files?dir=home/anna/trip/day%201").json();
    assert_eq!(listed.len(), 2);
    browser.assert_no_errors();
}
