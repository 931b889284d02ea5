//! What enters a team's folder is the team's, through a laptop and by a move.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorumfs_tests::http::Http;
use quorumfs_tests::mount_tokens::MountToken;
use quorumfs_tests::{Cluster, Sandbox};
use serde_json::{Value, json};

use super::add_staff;
use crate::access::logins::{Credential, add_user};
use crate::scaling::team::{cost, shell_in};

/// One person's requests to a node.
struct Person<'a> {
    node: &'a Http,
    name: &'a str,
}

impl Person<'_> {
    fn ask(&self, method: &str, path: &str, body: &str) -> u16 {
        let password = Credential::password(self.name, &format!("word of {}", self.name));
        password.ask(self.node, method, path, body).status
    }

    fn put(&self, path: &str) -> u16 {
        self.ask("PUT", &format!("/upload/{path}"), "text")
    }

    fn get(&self, path: &str) -> u16 {
        self.ask("GET", &format!("/download/{path}"), "")
    }

    fn set_privacy(&self, path: &str, request: &Value) -> u16 {
        self.ask("PUT", &format!("/privacy/{path}"), &request.to_string())
    }

    fn transfer(&self, method: &str, from: &str, to: &str) -> u16 {
        let login = format!(
            "Basic {}",
            BASE64_STANDARD.encode(format!("{0}:word of {0}", self.name))
        );
        let headers = [
            ("authorization", &login[..]),
            ("destination", &format!("/dav/{to}")),
        ];
        let node = self.node.clone().without_token();
        node.ask_with(method, &format!("/dav/{from}"), &headers, "")
            .status
    }
}

/// Returns `anna` of the office, `carl` of the studio, and `ben` of both.
fn staff(node: &Http) -> [Person<'_>; 3] {
    add_staff(node);
    add_user(
        node,
        &json!({"name": "carl", "groups": ["studio"]}),
        "word of carl",
    );
    ["anna", "ben", "carl"].map(|name| Person { node, name })
}

#[test]
fn a_laptop_opens_what_it_copies_unless_that_is_private() {
    let sandbox = Sandbox::light("people-team-laptop");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let [_, ben, _] = staff(cluster.http(1));
    let token = json!({"name": "laptop", "scope": "write", "user": "anna", "directory": "teams/office"});
    let laptop = MountToken::create(&sandbox, &cluster, token).mount(&sandbox, "");
    let run = shell_in(&cluster, &laptop);
    run(
        "umask 022; mkdir -p ../work/deep; cd ../work; for n in $(seq 100); do echo x >deep/$n; done
        for mode in 640 600 444 2664 4755; do echo x >$mode; chmod $mode $mode; done; ln -s 640 link",
    );
    let copying = cost(
        &run,
        ".",
        "cp -a ../work .; mkdir packed; tar -cC ../work . | tar -xC packed; sync .",
    );
    assert!(copying <= 100, "{copying} requests to copy 200 files");
    for top in ["work", "packed"] {
        let modes = run(&format!("cd {top}; stat -c %a . deep 640 600 444 2664 4755"));
        assert_eq!(modes, "2775\n2775\n660\n600\n444\n664\n775\n", "{top}");
        let statuses = ["640", "600", "444", "2664", "deep/1", "deep/new"]
            .map(|file| ben.put(&format!("teams/office/{top}/{file}")));
        assert_eq!(statuses, [201, 403, 403, 201, 201, 201], "{top}");
    }
    run("chmod 600 work/4755; setfacl -m u:77:r work/4755; sync .");
    assert_eq!(ben.get("teams/office/work/4755"), 403);

    // The nodes must have computed what the laptop predicted.
    let describe = "getfacl -nR work packed | grep -v '^# owner'| sort | uniq -c";
    let mount = cluster.mount_by_default();
    let trusted = shell_in(&cluster, &mount);
    assert_eq!(run(describe), trusted(&format!("cd teams/office; {describe}")));
}

#[test]
fn a_laptop_drops_set_id_bits_in_the_home() {
    let sandbox = Sandbox::light("people-home-laptop");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    staff(cluster.http(1));
    let token = json!({"name": "laptop", "scope": "write", "user": "anna", "directory": "home/anna"});
    let laptop = MountToken::create(&sandbox, &cluster, token).mount(&sandbox, "");
    let run = shell_in(&cluster, &laptop);
    let modes = run(
        "mkdir ../work; touch ../work/2664 ../work/4755; chmod 2775 ../work
        for mode in 2664 4755; do chmod $mode ../work/$mode; done
        cp -a ../work .; stat -c %a work work/2664 work/4755",
    );
    assert_eq!(modes, "2775\n664\n755\n");
}

#[test]
fn moves_give_a_tree_to_its_new_folder() {
    let sandbox = Sandbox::light("people-team-moves");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let admin = cluster.http(1);
    let [anna, ben, carl] = staff(admin);
    for (job, has_quota) in [("renamed", false), ("copied", true)] {
        if has_quota {
            admin
                .ask("PUT", "/quota/teams/studio", r#"{"inodes": 100}"#)
                .expect(&[204]);
        }
        let [office, studio, home] =
            ["teams/office", "teams/studio", "home/ben"].map(|top| format!("{top}/{job}"));
        assert_eq!(
            [
                anna.put(&format!("{office}/deep/plan")),
                ben.put(&format!("{office}/own"))
            ],
            [201; 2]
        );
        let (private, open) = (json!({"private": true}), json!({"private": false}));
        assert_eq!(ben.set_privacy(&format!("{office}/deep"), &private), 403);
        assert_eq!(ben.set_privacy(&format!("{office}/own"), &private), 200);
        assert_eq!(anna.set_privacy(&format!("{office}/deep/plan"), &private), 200);
        assert_eq!(
            [
                ben.transfer("MOVE", &office, &home),
                ben.get(&format!("{office}/own"))
            ],
            [403, 200]
        );
        assert_eq!(anna.set_privacy(&format!("{office}/deep/plan"), &open), 200);

        assert_eq!(ben.transfer("MOVE", &office, &studio), 201, "{job}");
        assert_eq!(
            anna.ask("PROPFIND", &format!("/dav/{office}/deep/plan"), ""),
            404,
            "{job}"
        );
        let statuses = ["deep/plan", "deep/new", "own"].map(|file| carl.put(&format!("{studio}/{file}")));
        assert_eq!(statuses, [201, 201, 403], "{job}");

        assert_eq!(ben.transfer("MOVE", &studio, &home), 201, "{job}");
        assert_eq!(ben.put(&format!("{home}/deep/new")), 201, "{job}");
        assert_eq!(ben.transfer("COPY", &home, &office), 201, "{job}");
        assert_eq!(
            [
                anna.put(&format!("{office}/deep/new")),
                anna.get(&format!("{office}/own"))
            ],
            [201, 403]
        );
    }

    // A move that does not fit removes nothing.
    admin
        .ask("PUT", "/quota/teams/studio", r#"{"inodes": 3}"#)
        .expect(&[204]);
    assert_eq!(
        ben.transfer("MOVE", "home/ben/copied", "teams/studio/copied"),
        507
    );
    assert_eq!(ben.get("home/ben/copied/deep/new"), 200);

    // A handover that does not fit ends the leaver's access, and can be repeated.
    admin
        .ask("PUT", "/quota/home/anna", r#"{"inodes": 2}"#)
        .expect(&[204]);
    admin.delete("/users/ben?files_to=anna").expect(&[507]);
    assert_eq!(ben.get("home/ben/copied/deep/new"), 401);
    let users: Vec<Value> = admin.ask("GET", "/users", "").expect(&[200]).json();
    assert!(users.iter().all(|user| user["name"] != "ben"));
    admin
        .ask("PUT", "/quota/home/anna", r#"{"inodes": 100}"#)
        .expect(&[204]);
    admin.delete("/users/ben?files_to=nobody").expect(&[404]);
    let removed: Value = admin.delete("/users/ben?files_to=anna").expect(&[200]).json();
    assert_eq!(removed["files_moved_to"], "home/anna/ben");
    admin.delete("/users/ben").expect(&[404]);
    admin.delete("/users/ben?files_to=anna").expect(&[404]);
    assert_eq!(
        ["own", "deep/plan"].map(|file| anna.put(&format!("home/anna/ben/copied/{file}"))),
        [201; 2]
    );
}

#[test]
fn a_handover_that_cannot_be_recorded_says_that_the_user_remains() {
    let sandbox = Sandbox::light("people-handover-unrecorded");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let admin = cluster.http(1);
    let [_, ben, _] = staff(admin);
    let mount = cluster.mount_by_default();
    // No further attribute fits then, as on full disks.
    let fill = "for n in $(seq 256); do setfattr -n user.$(printf %0250d $n) home/anna; done; sync -f .";
    shell_in(&cluster, &mount)(fill);
    let refusal = admin.delete("/users/ben?files_to=anna").text();
    assert!(refusal.contains("ben has not been removed"), "{refusal}");
    assert_eq!(ben.put("home/ben/notes"), 201);
    admin.delete("/users/ben").expect(&[200]);
}

/// Defines `mark SOURCE DESTINATION`, which leaves the mark of an interrupted move.
const MARK: &str = r#"mark() { setfattr -n trusted.quorumfs.move -v "$(stat -c %i $1)/$2" $2; }"#;

#[test]
fn repeating_an_interrupted_move_completes_it() {
    let sandbox = Sandbox::light("people-move-repeated");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let admin = cluster.http(1);
    let [anna, ben, carl] = staff(admin);
    for file in ["renamed/plan", "copied/gone", "copied/left", "copied/changed"] {
        assert_eq!(anna.put(&format!("teams/office/{file}")), 201);
    }
    assert_eq!(carl.put("home/carl/notes"), 201);
    let mount = cluster.mount_by_default();
    let run = shell_in(&cluster, &mount);
    let owners = |paths: &str| run(&format!("stat -c %u {paths} | uniq | wc -l"));

    run("mv teams/office/renamed home/ben; sync .");
    let repeat = |job: &str| ben.transfer("MOVE", &format!("teams/office/{job}"), &format!("home/ben/{job}"));
    assert_eq!(repeat("renamed"), 404);
    run(&format!("{MARK}; mark home/ben/renamed home/ben/renamed; sync ."));
    assert_eq!([repeat("renamed"), repeat("renamed")], [201, 404]);
    assert_eq!(owners("home/ben home/ben/renamed home/ben/renamed/plan"), "1\n");

    run(&format!(
        "{MARK}; cp -a teams/office/copied home/ben; mark teams/office/copied home/ben/copied
        rm teams/office/copied/gone; echo more >>teams/office/copied/changed; sync ."
    ));
    assert_eq!(repeat("copied"), 409);
    assert_eq!(run("ls teams/office/copied"), "changed\n");
    run("cp -a teams/office/copied/changed home/ben/copied; sync .");
    assert_eq!(repeat("copied"), 201);
    assert_eq!(
        run("ls teams/office home/ben/copied | xargs"),
        "home/ben/copied: changed gone left teams/office:\n"
    );

    admin.delete("/users/carl").expect(&[200]);
    run(&format!(
        "{MARK}; setfattr -n trusted.quorumfs.handover.carl -v home/carl home/anna
        mv home/carl home/anna; mark home/anna/carl home/anna/carl; sync ."
    ));
    let removed: Value = admin.delete("/users/carl?files_to=anna").expect(&[200]).json();
    assert_eq!(removed["files_moved_to"], "home/anna/carl");
    assert_eq!(owners("home/anna home/anna/carl home/anna/carl/notes"), "1\n");
}

#[test]
fn a_move_spares_the_copy_of_a_repetition_that_has_overtaken_it() {
    let sandbox = Sandbox::light("people-move-overtaken");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let admin = cluster.http(1);
    let mount = cluster.mount_by_default();
    let run = shell_in(&cluster, &mount);
    run("mkdir from into; sync .");
    admin
        .ask("PUT", "/quota/into", r#"{"inodes": 10000}"#)
        .expect(&[204]);
    let transfer = |from: &str, to: &str| admin.ask_with("MOVE", from, &[("destination", to)], "").status;
    let is_copying = || {
        let status: Value = admin.ask("GET", "/status", "").expect(&[200]).json();
        status["copies"].as_array().is_some_and(|all| !all.is_empty())
    };
    for (job, replaces) in [("new", false), ("replacing", true)] {
        // `first` stands for the copy of the other request, which has already removed the original of `only`.
        run(&format!(
            r#"mkdir from/{job} into/first; seq -f from/{job}/%g 200 | xargs mkdir; touch into/first/only
            setfattr -n trusted.quorumfs.move -v "$(stat -c %i from/{job})/into/{job}" into/first
            if {replaces}; then mkdir into/{job}; fi; sync -f ."#
        ));
        let (from, to) = (format!("/dav/from/{job}"), format!("/dav/into/{job}"));
        let overtaking = std::thread::scope(|scope| {
            let slow = scope.spawn(|| transfer(&from, &to));
            while !slow.is_finished() && !is_copying() {
                std::thread::yield_now();
            }
            transfer("/dav/into/first", &to)
        });
        assert!([201, 204].contains(&overtaking), "{job}: {overtaking}");
        assert_eq!(run(&format!("ls into/{job}")), "only\n", "{job}");
    }
}

#[test]
fn two_requests_for_one_move_lose_nothing() {
    let sandbox = Sandbox::light("people-move-twice");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let admin = cluster.http(1);
    let mount = cluster.mount_by_default();
    let run = shell_in(&cluster, &mount);
    run("mkdir into; for n in $(seq 50); do mkdir -p from/job/$n; touch from/job/$n/f; done; sync -f .");
    admin
        .ask("PUT", "/quota/into", r#"{"inodes": 10000}"#)
        .expect(&[204]);
    let transfer = || {
        let headers = [("destination", "/dav/into/job")];
        admin.ask_with("MOVE", "/dav/from/job", &headers, "").status
    };
    let statuses = std::thread::scope(|scope| {
        let other = scope.spawn(transfer);
        [transfer(), other.join().unwrap()]
    });
    assert!(statuses.contains(&201), "{statuses:?}");
    assert_eq!(run("ls from; find into/job -type f | wc -l"), "50\n");
}

#[test]
fn a_symbolic_link_moves_across_a_quota_boundary() {
    let sandbox = Sandbox::light("people-move-link");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let admin = cluster.http(1);
    let [anna, ..] = staff(admin);
    admin
        .ask("PUT", "/quota/home/anna", r#"{"inodes": 100}"#)
        .expect(&[204]);
    let mount = cluster.mount_by_default();
    let run = shell_in(&cluster, &mount);
    for (target, status) in [("first", 201), ("second", 204)] {
        run(&format!("ln -s {target} teams/office/link; sync ."));
        assert_eq!(
            anna.transfer("MOVE", "teams/office/link", "home/anna/link"),
            status
        );
        assert_eq!(
            run("ls teams/office; readlink home/anna/link"),
            format!("{target}\n")
        );
    }
}

#[test]
fn a_move_that_copies_keeps_times_and_object_metadata() {
    let sandbox = Sandbox::light("people-move-metadata");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().start();
    let (admin, s3) = (cluster.http(1), cluster.s3(1));
    for bucket in ["/from", "/into"] {
        s3.put(bucket, "").expect(&[200]);
    }
    s3.ask(
        "PUT",
        "/from/job/deep/file",
        &[("x-amz-meta-colour", "red")],
        "text",
    )
    .expect(&[200]);
    let etag = s3.head("/from/job/deep/file").etag();
    admin
        .ask("PUT", "/quota/into", r#"{"inodes": 100}"#)
        .expect(&[204]);
    let mount = cluster.mount_by_default();
    let run = shell_in(&cluster, &mount);
    run("touch -d @1000 from/job from/job/deep; sync .");
    admin
        .ask_with("MOVE", "/dav/from/job", &[("destination", "/dav/into/job")], "")
        .expect(&[201]);
    let moved = s3.head("/into/job/deep/file");
    assert_eq!(
        (moved.etag(), moved.header("x-amz-meta-colour")),
        (etag, Some("red"))
    );
    assert_eq!(run("stat -c %Y into/job into/job/deep"), "1000\n1000\n");
}

#[test]
fn an_administrator_opens_a_folder_to_its_team() {
    let sandbox = Sandbox::light("people-team-open");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let admin = cluster.http(1);
    let [anna, ..] = staff(admin);
    let mount = cluster.mount_by_default();
    let run = shell_in(&cluster, &mount);
    let modes = run("umask 022; mkdir old; touch $(seq -f old/%g 100) old/secret; chmod 600 old/secret; cp -a old teams/office
        chgrp -R 77 teams/office/old; stat -c %a teams/office/old/1; sync .");
    assert_eq!(modes, "644\n", "a trusted mount is plain POSIX");
    let change = || ["100", "new/file", "secret"].map(|file| anna.put(&format!("teams/office/old/{file}")));
    assert_eq!(change(), [403; 3]);
    let open = |query: &str| {
        admin
            .post(&format!("/groups/office/open{query}"), "")
            .expect(&[200])
            .json::<Value>()
    };
    assert_eq!(open(""), json!({"changed": 101, "private": 1}));
    assert_eq!(change(), [201, 201, 403]);
    assert_eq!(open("?private=true"), json!({"changed": 1, "private": 0}));
    assert_eq!(change(), [201; 3]);
}
