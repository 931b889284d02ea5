//! A change through each interface names the right actor, and members learn less than administrators.

use quorumfs_tests::environment::{HANG, tool, wait_for};
use quorumfs_tests::{Cluster, Sandbox};
use serde_json::{Value, json};

use super::office::{actor_of, add_team, entries, printed_entries};
use crate::access::logins::Credential;
use crate::s3::access::{create_token, keys_of, text};
use crate::scaling::team::start_samba;
use crate::setup::machines::{PLUGIN, installed, invite, run};

/// Checks the fields of `actor` that `expected` has.
#[track_caller]
fn assert_actor(actor: &Value, expected: &Value) {
    for (field, value) in expected.as_object().expect("an object") {
        assert_eq!(&actor[field], value, "{field} of {actor}");
    }
}

#[test]
fn laptop_samba_and_volume_name_their_actors() {
    if tool("smbd").and(tool("smbclient")).is_none() {
        return;
    }
    let sandbox = Sandbox::heavy("journal-mounts");
    let [a, laptop, nuc] = &installed(&sandbox, ["a", "laptop", "nuc"]);
    run(
        a,
        "quorumfs init a; quorumfs invite a --mount | quorumfs join /mnt/shared
        quorumfs group add office --directory office
        quorumfs user add anna --group office --uid 2101; quorumfs user add ben --group office --uid 2102
        quorumfs user export | systemd-sysusers -",
    );

    invite(a, "laptop --user anna", laptop);
    run(
        laptop,
        "quorumfs join /mnt/files <invitation; cd /mnt/files/office; echo text >from-laptop; sync from-laptop .",
    );

    // Both users share one mount, and so its credential.
    start_samba(
        &sandbox,
        a,
        "for name in anna ben; do printf 'word\\nword\\n' | smbpasswd -s -a $name; done",
    );
    run(
        a,
        "smbclient //127.0.0.1/office -U anna%word -c 'put hosts from-samba'
        smbclient //127.0.0.1/office -U ben%word -c 'rename from-samba renamed; rm from-laptop'
        quorumfs sync /mnt/shared",
    );

    invite(a, "worker1 --volumes", nuc);
    run(nuc, "quorumfs join <invitation");
    run(
        nuc,
        &format!(
            r#"{PLUGIN} volume Create data
            cd "$(volume Mount data | python3 -c 'import json, sys; print(json.load(sys.stdin)["Mountpoint"])')"
            echo text >from-volume; sync from-volume ."#
        ),
    );

    for step in ["true", "quorumfs user remove anna >&2"] {
        let log = printed_entries(&run(a, &format!("{step}; quorumfs --json log -n 1000")));
        assert_actor(
            &actor_of(&log, "created", "office/from-laptop"),
            &json!({"name": "anna", "user": "anna", "machine": "laptop", "through": "mount"}),
        );
        for (kind, path, name, uid) in [
            ("created", "office/from-samba", "anna", 2101),
            ("renamed", "office/renamed", "ben", 2102),
            ("removed", "office/from-laptop", "ben", 2102),
        ] {
            assert_actor(
                &actor_of(&log, kind, path),
                &json!({"name": name, "uid": uid, "machine": "a", "through": "mount"}),
            );
        }
        let volume = actor_of(&log, "created", "volumes/data/from-volume");
        assert_actor(
            &volume,
            &json!({"user": null, "machine": "nuc", "through": "mount"}),
        );
        assert!(text(&volume, "name").starts_with("volume on nuc"), "{volume}");
    }
}

#[test]
fn webdav_s3_and_links_name_their_actors() {
    let sandbox = Sandbox::light("journal-doors");
    let cluster = Cluster::builder(&sandbox).s3().guarded().start();
    // A follower has to pass the actor on to the leader.
    let slot = cluster.followers()[0];
    let node = cluster.http(slot);
    let [anna, ben] = add_team(node);

    anna.ask(node, "PUT", "/upload/office/rest", "text")
        .expect(&[201]);
    anna.ask(node, "PUT", "/upload/home/anna/diary", "text")
        .expect(&[201]);
    Credential::password("anna", "word of anna")
        .ask(node, "PUT", "/dav/office/webdav", "text")
        .expect(&[201]);
    let token = create_token(
        node,
        json!({"name": "script", "scope": "write", "user": "anna", "s3": true}),
    );
    let s3 = cluster.s3(slot).with_keys(keys_of(&token));
    s3.put("/office/s3", "text").expect(&[200]);
    let inbox = json!({"upload_bytes": 1 << 20}).to_string();
    let link: Value = anna
        .ask(node, "POST", "/shares/office", &inbox)
        .expect(&[201])
        .json();
    let guest = node.clone().without_token();
    guest
        .ask("PUT", &format!("{}link", text(&link, "path")), "text")
        .expect(&[201]);

    // Each file has the name of its interface.
    let names = [
        ("rest", "anna"),
        ("webdav", "anna"),
        ("s3", "anna"),
        ("link", "guest of anna"),
    ];
    let check = || {
        let all = entries("", |url| node.get(url));
        let seen = entries("", |url| ben.ask(node, "GET", url, ""));
        for (door, name) in names {
            let path = format!("office/{door}");
            assert_actor(
                &actor_of(&all, "created", &path),
                &json!({"name": name, "through": door}),
            );
            assert_eq!(actor_of(&seen, "created", &path), json!({"name": name}));
        }
        assert_actor(
            &actor_of(&all, "created", "office/s3"),
            &json!({"user": "anna", "credential": "script", "credential_id": text(&token, "id")}),
        );
        assert_actor(&actor_of(&all, "created", "office/link"), &json!({"user": null}));

        assert_actor(
            &actor_of(&all, "created", "home/anna/diary"),
            &json!({"name": "anna"}),
        );
        for entry in &seen {
            assert!(
                entry["kind"] != "act" && entry["path"] != "home/anna/diary",
                "{entry}"
            );
            assert_eq!(entry["actor"], json!({"name": entry["actor"]["name"]}));
        }
        all
    };
    let is_removal = |entry: &Value| {
        entry["route"]
            .as_str()
            .is_some_and(|route| route.starts_with("DELETE /users/"))
    };
    let before = check();
    assert!(before.iter().any(|entry| entry["route"] == "POST /users"));
    assert!(!before.iter().any(is_removal));

    node.delete("/users/anna").expect(&[200]);
    wait_for("the removal is recorded", HANG, || {
        entries("", |url| node.get(url)).iter().any(is_removal)
    });
    let removal = check().into_iter().find(is_removal).expect("an act");
    assert!(text(&removal, "subject").contains("anna"), "{removal}");
    assert_actor(&removal["actor"], &json!({"name": "administrator"}));
}
