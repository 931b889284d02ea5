//! What tokens, links, uploads and mounts reach and create when nobody chooses anything.

use std::fs;

use quorumfs_tests::environment::{HANG, binary, wait_for};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::{Cluster, Sandbox, shell};
use serde_json::{Value, json};

use super::administer;
use super::over_http::Client;
use super::posix::{as_user, is_denied};
use crate::s3::access::{quorumfs, text};

#[test]
fn plain_token_reaches_only_its_own_directories() {
    let sandbox = Sandbox::light("own-directories");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().guarded().start();
    let mount = cluster.mount();
    let run = |script| administer(&cluster, &mount, script);
    run("mkdir other; echo theirs >other/file");
    let [app, stranger] = [(); 2].map(|()| Client::with(&cluster, json!({"scope": "write"})));
    app.s3.put("/photos", "").expect(&[200]);
    app.s3.put("/photos/a/b", "x").expect(&[200]);
    app.ask("PUT", "/upload/notes/a/b", &[], "x").expect(&[201]);
    assert_eq!(run("stat -c %a photos notes notes/a"), "750\n750\n755\n");
    assert_eq!(app.s3.get("/").elements("Name"), ["notes", "photos"]);
    assert!(stranger.s3.get("/").elements("Name").is_empty());
    for target in ["/photos/a/b", "/photos"] {
        stranger.s3.get(target).expect(&[403]);
    }
    stranger.s3.delete("/notes").expect(&[403]);
    app.s3.put("/volumes", "").expect(&[403]);
    app.ask("PUT", "/upload/file", &[], "x").expect(&[403]);

    run("cp -a photos copy; quorumfs snapshot create now; rm photos/a/b");
    app.s3.get("/copy/a/b").expect(&[403]);
    app.ask("POST", "/restore/photos/a/b", &[], "").expect(&[200]);
    let refusal = app.get("/download/other/file").expect(&[403]).text();
    assert!(
        refusal.contains(&format!("quorumfs token grant {}", app.id)),
        "{refusal}"
    );
    let with_space = format!("quorumfs token grant {} 'other /'", app.id);
    administer(&cluster, &mount, &with_space);
    app.get("/download/other/file").expect(&[403]);
    quorumfs(&cluster, &format!("token grant {} other", app.id));
    app.get("/download/other/file").expect(&[200]);
    assert!(quorumfs(&cluster, "token list").contains("(own)"));

    run("quorumfs user add anna >/dev/null 2>&1; echo private >home/anna/file; mv home/anna photos/; sync .");
    wait_for("the token has lost the bucket with the home", HANG, || {
        app.get("/download/photos/anna/file").status == 403
    });
    app.get("/download/notes/a/b").expect(&[200]);
}

#[test]
fn token_has_a_closed_directory_and_no_earlier_past() {
    let sandbox = Sandbox::light("token-directory");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().guarded().start();
    let mount = cluster.mount();
    let run = |script| administer(&cluster, &mount, script);
    let anna = Client::with(
        &cluster,
        json!({"scope": "write", "directory": "homes/anna", "owner": "2001:2100"}),
    );
    assert_eq!(run("stat -c '%a %u' homes homes/anna"), "755 0\n750 2001\n");
    anna.ask("PUT", "/upload/homes/anna/old", &[], "x").expect(&[201]);
    run("quorumfs snapshot create then; rm homes/anna/old");
    let guest = Client::with(&cluster, json!({"scope": "write", "directory": "homes/anna"}));
    for (client, status) in [(&anna, 200), (&guest, 404)] {
        client
            .get("/download/homes/anna/.snapshots/then/old")
            .expect(&[status]);
        assert_eq!(
            client.get("/versions/homes/anna").text().contains("old"),
            status == 200
        );
        client
            .ask("POST", "/restore/homes/anna/old", &[], r#"{"dry_run": true}"#)
            .expect(&[status]);
    }
    run("mv homes/anna homes/renamed; sync .");
    for (method, path) in [
        ("PUT", "/upload/homes/anna/new"),
        ("PUT", "/upload/homes/anna"),
        ("MKCOL", "/dav/homes/anna"),
    ] {
        guest.ask(method, path, &[], "").expect(&[403]);
    }
    guest.s3.put("/bucket", "").expect(&[200]);
    assert_eq!(
        run("ls homes homes/renamed"),
        "homes:\nrenamed\n\nhomes/renamed:\nbucket\n"
    );
    run("rm -r homes/renamed; mkdir homes/renamed; sync .");
    guest.s3.put("/bucket", "").expect(&[403]);
}

#[test]
fn user_restores_a_colleagues_file_as_a_copy() {
    let sandbox = Sandbox::light("checked-restore");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().guarded().start();
    let mount = cluster.mount();
    let run = |script| administer(&cluster, &mount, script);
    run("install -d -m 2770 -g 2100 judge");
    let anna = Client::new(&cluster, (2001, 2100));
    run("cd judge; umask 007; mkdir -p team/tree; cd team; echo old | tee plan private $(seq -f tree/%g 150); chmod 600 private
        chown -R 2002 .; quorumfs snapshot create then; rm -r tree; echo new >plan; mkdir -p added/deep; touch added/deep/file");
    anna.ask("POST", "/restore/judge/team", &[], r#"{"snapshot": "then"}"#)
        .expect(&[200]);
    assert_eq!(
        run("cd judge/team; cat plan; ls; stat -c '%a %u:%g' plan private tree tree/150"),
        "old\nplan\nprivate\ntree\n660 2002:2100\n600 2002:2100\n2770 2001:2100\n660 2001:2100\n"
    );
    run("rm judge/team/private");
    anna.ask("POST", "/restore/judge/team/private", &[], "")
        .expect(&[404]);

    // A tree that cannot be replaced as a whole loses nothing.
    run("cd judge/team; mkdir -m 700 tree/closed; touch tree/closed/file");
    anna.ask(
        "MOVE",
        "/dav/judge/team/plan",
        &[("destination", "/dav/judge/team/tree")],
        "",
    )
    .expect(&[403]);
    assert_eq!(run("ls judge/team/tree | wc -l"), "151\n");
    run("cd judge; rm -r team/tree/closed; mkdir other; quorumfs quota set /judge/team --inodes 1000");
    let replace = |from| anna.ask("MOVE", from, &[("destination", "/dav/judge/team/tree")], "");
    run("chmod 777 judge/other; touch $(seq -f judge/other/%g 1001)");
    replace("/dav/judge/other").expect(&[507]);
    assert_eq!(run("ls judge/other | wc -l"), "1001\n");
    assert_eq!(run("ls judge/team/tree | wc -l"), "150\n");
    replace("/dav/judge/team/plan").expect(&[204]);
    assert_eq!(run("ls -A judge/team; cat judge/team/tree"), "tree\nold\n");
}

#[test]
fn link_has_its_creators_rights_and_can_be_revoked_alone() {
    let sandbox = Sandbox::light("link-inode");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().guarded().start();
    let mount = cluster.mount();
    let run = |script| administer(&cluster, &mount, script);
    run("mkdir -p judge/new outside; echo first >judge/new/scan");
    let anna = Client::new(&cluster, (2001, 2100));
    let share = |body| {
        anna.ask("POST", "/shares/judge/new/scan", &[], body)
            .expect(&[201])
            .json::<Value>()
    };
    let [link, revoked, following] = ["", "", r#"{"follow": true}"#].map(share);
    let anybody = cluster.http(1).clone().without_token();
    let fetch = |link: &Value, status| anybody.get(&text(link, "path")).expect(&[status]).text();
    assert!(quorumfs(&cluster, "token list").contains(&text(&revoked, "id")));
    quorumfs(&cluster, &format!("token revoke {}", text(&revoked, "id")));
    fetch(&revoked, 403);
    run("cd judge; mv new filed; mkdir new; echo second >new/scan");
    assert_eq!(
        [fetch(&link, 200), fetch(&following, 200)],
        ["first\n", "second\n"]
    );
    run("chmod 600 judge/filed/scan");
    fetch(&link, 403);
    run("chmod 644 judge/filed/scan; mv judge/filed outside/");
    fetch(&link, 404);
    let listed = quorumfs(&cluster, "token list");
    assert!(listed.contains("/judge/new/scan (out of reach)"), "{listed}");
    quorumfs(&cluster, &format!("token revoke {}", anna.id));
    assert!(!quorumfs(&cluster, "token list").contains(&text(&following, "id")));
}

#[test]
fn closing_a_folder_does_not_widen_its_link() {
    let sandbox = Sandbox::light("link-folder");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    administer(
        &cluster,
        &mount,
        "mkdir -m 755 folder; (umask 077; echo private >folder/file)",
    );
    let link: Value = cluster.http(1).post("/shares/folder", "").expect(&[201]).json();
    let fetch = || cluster.http(1).get(&text(&link, "path"));
    assert!(!fetch().expect(&[200]).text().contains("private"));
    administer(&cluster, &mount, "chmod 700 folder");
    fetch().expect(&[403]);
}

#[test]
fn put_and_get_keep_modes_and_times() {
    let sandbox = Sandbox::light("put-modes");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let script = format!(
        "umask 022; mkdir -p tree/closed tree/fixed; cd tree; touch closed/key fixed/note tool; chmod 600 closed/key; chmod 755 tool
        chmod 700 closed; chmod 555 fixed; mkdir -m 775 team; find . -exec touch -d @1000000000 {{}} +; cd ..
        quorumfs put tree tree; quorumfs get tree back; quorumfs get tree/closed/key key
        describe() {{ (cd $1; find . -printf '%p %m %Ts\\n' | sort); }}
        test \"$(describe tree)\" = \"$(describe back)\"; test \"$(describe tree)\" = \"$(describe {0}/tree)\"
        quorumfs put key tree/tool; stat -c '%a %Y' key {0}/tree/tool",
        mount.directory().display()
    );
    assert_eq!(
        shell(&cluster.script_in(&sandbox.path(""), &script)),
        "600 1000000000\n700 1000000000\n"
    );
}

#[test]
fn system_accounts_see_no_snapshots() {
    let sandbox = Sandbox::light("servers-past");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    administer(
        &cluster,
        &mount,
        "echo old >dump; quorumfs snapshot create then; rm dump",
    );
    let lifted = cluster.mount_with(MountOptions::options("snapdir-for-all"));
    for (mount, uid, is_closed) in [
        (&mount, 500, false),
        (&mount, 33, true),
        (&mount, 65534, true),
        (&lifted, 33, false),
    ] {
        let results = as_user((uid, uid), mount.directory(), || {
            [
                is_denied(fs::read(".snapshots/then/dump")),
                is_denied(fs::read_dir(".snapshots")),
            ]
        });
        assert_eq!(results, [is_closed; 2], "user {uid}");
    }
}

#[test]
fn plaintext_node_serves_no_other_local_user() {
    let sandbox = Sandbox::light("local-users");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let script = format!(
        "cp {} .; mkdir -m 777 point
        ! setpriv --reuid 2001 --regid 2001 --clear-groups ./quorumfs-mount -f -o mount-timeout=20 {}:/ point 2>&1",
        binary("quorumfs-mount").display(),
        cluster.members()
    );
    let said = shell(&cluster.script_in(&sandbox.path(""), &script));
    assert!(said.contains("serves only root and its own user"), "{said}");
}

#[test]
fn append_ends_capabilities_before_it_returns() {
    let sandbox = Sandbox::light("append-capability");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    // Each round's append may be deferred, because the mount has just written the file.
    let script = "for round in 1 2 3 4 5; do
        echo program >$round; chmod 777 $round
        setfattr -n security.capability -v 0x0100000200200000000000000000000000000000 $round
        getfattr -n security.capability $round >/dev/null
        setpriv --reuid 1000 --regid 1000 --clear-groups sh -c \"echo more >>$round\"
        fails 'No such attribute' getfattr -n security.capability $round
    done";
    administer(&cluster, &cluster.mount_by_default(), script);
}
