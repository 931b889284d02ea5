//! What becomes of a share link when real programs save, move and delete its file.

use std::process::Command;

use quorumfs_tests::http::Http;
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::{Cluster, Sandbox};
use serde_json::{Value, json};

use super::administer;
use super::over_http::Client;
use crate::s3::access::text;

fn share(node: &Http, path: &str) -> Value {
    node.post(&format!("/shares/{path}"), "").expect(&[201]).json()
}

/// Returns what a link delivers, or `None` if it has ended.
fn fetch(node: &Http, link: &Value) -> Option<String> {
    let reply = node.clone().without_token().get(&text(link, "path"));
    let reply = reply.expect(&[200, 404]);
    (reply.status == 200).then(|| reply.text())
}

/// No script commits its changes, and the visitor comes to another node than the link's creator.
#[test]
fn link_survives_saving_and_nothing_else() {
    let sandbox = Sandbox::light("link-habits");
    let cluster = Cluster::builder(&sandbox).start();
    let mount = cluster.mount_with(MountOptions::by_default());
    let run = |script: &str| administer(&cluster, &mount, script);
    let vim =
        |options| format!("vim -u NONE -i NONE -es -c 'set {options} backupskip=' -c s/old/new/ -c wq f");
    let habits = [
        ("cp ../new f".to_string(), true),
        ("cp --backup ../new f".into(), true),
        ("cp ../new g; mv g f".into(), true),
        // LibreOffice saves like this.
        ("cp ../new g; chmod 600 g; mv g f; chmod 660 f".into(), true),
        ("sed -i s/old/new/ f".into(), true),
        ("sed -i.bak s/old/new/ f".into(), true),
        ("rsync -aI ../new f".into(), true),
        ("rsync -abI ../new f".into(), true),
        (vim("nobackup nowritebackup"), true),
        (vim("writebackup backupcopy=no"), true),
        (vim("backup backupcopy=yes"), true),
        ("quorumfs put ../new /$(basename $PWD)/f".into(), true),
        ("cp --remove-destination ../new f".into(), false),
        ("mv f ..; cp ../new f".into(), false),
        ("mv f ..; mv ../f .".into(), false),
        ("mv f g".into(), false),
    ];
    run("echo new >new");
    for (number, (habit, works)) in habits.iter().enumerate() {
        let program = habit.split(' ').next().unwrap();
        if Command::new(program).arg("--version").output().is_err() && program != "quorumfs" {
            println!("skipped, because {program} is not installed: {habit}");
            continue;
        }
        run(&format!("mkdir -m 775 {number}; echo old >{number}/f"));
        let link = share(cluster.http(1), &format!("{number}/f"));
        run(&format!("cd {number}; {habit}"));
        let delivered = fetch(cluster.http(2), &link);
        assert_eq!(delivered.as_deref(), works.then_some("new\n"), "{habit}");
        let listed = run("quorumfs token list");
        let line = listed.lines().find(|line| line.contains(&text(&link, "id")));
        assert_eq!(line.unwrap().ends_with("(ended)"), !works, "{habit}: {listed}");
    }

    let node = cluster.http(1);
    run("mkdir -p top/folder; echo old >top/folder/f; quorumfs snapshot create then");
    let [file, folder, top] = ["top/folder/f", "top/folder", "top"].map(|path| share(node, path));
    let linked: Value = node.get("/links/top").expect(&[200]).json();
    assert_eq!(linked, json!([{"name": "folder", "links": 1, "links_below": 1}]));
    run("echo new >top/folder/f; quorumfs restore /top/folder/f --at then");
    assert_eq!(fetch(node, &file).as_deref(), Some("old\n"));
    run("mkdir -p top/.Trash-0/files top/.Trash-0/info; mv top/folder top/.Trash-0/files");
    assert!(!fetch(node, &top).unwrap().contains("Trash"));
    for query in ["list=.Trash-0", "file=.Trash-0/files/folder/f"] {
        node.get(&format!("{}?{query}", text(&top, "path")))
            .expect(&[404]);
    }
    node.post("/shares/top/.Trash-0/files/folder", "").expect(&[400]);
    run("mv top/.Trash-0/files/folder top");
    assert_eq!([fetch(node, &file), fetch(node, &folder)], [None, None]);
}

#[test]
fn only_the_same_webdav_client_continues_a_save() {
    let sandbox = Sandbox::light("link-webdav");
    let cluster = Cluster::builder(&sandbox).s3().guarded().start();
    let client = || Client::with(&cluster, json!({"scope": "write", "directory": "office"}));
    let [anna, ben] = [client(), client()];
    let send = |client: &Client, slot, method, path: &str, to: &str| {
        let (credential, to) = (&client.credential, format!("/dav/office/{to}"));
        let headers = [(credential.0, &*credential.1), ("destination", &to)];
        let body = if method == "PUT" { path } else { "" };
        let node = cluster.http(slot).clone().without_token();
        node.ask_with(method, path, &headers, body)
            .expect(&[200, 201, 204]);
    };
    let begin = || {
        send(&anna, 1, "PUT", "/dav/office/f", "");
        send(&anna, 1, "PUT", "/dav/office/new", "");
        let link = share(cluster.http(1), "office/f");
        send(&anna, 1, "MOVE", "/dav/office/f", "old");
        link
    };
    // Word saves like this, and a proxy may send each request to another node.
    let link = begin();
    send(&anna, 2, "MOVE", "/dav/office/new", "f");
    send(&anna, 3, "DELETE", "/dav/office/old", "");
    assert_eq!(fetch(cluster.http(3), &link).as_deref(), Some("/dav/office/new"));
    send(&ben, 1, "PUT", "/dav/office/f", "");
    assert_eq!(fetch(cluster.http(2), &link).as_deref(), Some("/dav/office/f"));
    for (method, path) in [("PUT", "/dav/office/f"), ("COPY", "/dav/office/new")] {
        let link = begin();
        send(&anna, 1, method, path, "f");
        assert_eq!(fetch(cluster.http(1), &link).as_deref(), Some(path));
    }
    for (client, path) in [(&ben, "/dav/office/f"), (&anna, "/upload/office/f")] {
        let link = begin();
        send(client, 1, "PUT", path, "");
        assert_eq!(fetch(cluster.http(1), &link), None, "{path}");
    }
}
