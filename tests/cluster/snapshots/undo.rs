//! Snapshot workflows: finding earlier versions, restoring them and making backups.

use std::fs;

use quorumfs_tests::tree::{self, TreeSize};
use quorumfs_tests::{Browser, Cluster, Random, Sandbox, shell};
use serde_json::Value;

const TREE: TreeSize = TreeSize {
    files: 150,
    bytes: 1 << 20,
};

/// Changes of each kind, in `tree`.
const CHANGES: &str = "cd tree/oddities; echo more >>length-1; rm length-4 hard-1; mkdir -p length-4/new; chmod 700 .
    rm -rf directory-mode-500; ln -s a//./$(seq -s/ 60) directory-mode-500; mv length-7 ../moved; setfattr -n user.lines -v 0x0a0a00 .
    touch -d 1960-01-01T00:00:00.25 new; setfacl -m u:10:r new; ln new length-4/linked";

#[test]
fn restores_file() {
    let sandbox = Sandbox::light("restores-file");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let run = |script: &str| shell(&cluster.script_in(mount.directory(), script));
    run("mkdir -p tree/below a/b; chown 7 a/b; echo one >a/b/letter; quorumfs snapshot create first");
    run("quorumfs snapshot create same; echo second >a/b/letter; quorumfs snapshot create second");
    assert_eq!(
        run("quorumfs history a/b/letter | tail -n +2 | cut -c53- | sed -E 's/B +[^ ]+ +/B  /'"),
        "4 B  same\n7 B  second  (current)\n"
    );
    assert_eq!(
        run("quorumfs restore a/b/letter >/dev/null; cat a/b/letter"),
        "one\n"
    );
    assert_eq!(
        run("quorumfs restore a/b/letter --at second --to a/ >/dev/null; cat a/letter"),
        "second\n"
    );
    assert!(run("rm -r a; quorumfs history").contains("1 entry  a/\n"));
    assert_eq!(
        run("quorumfs restore a/b/letter --at '0s ago' >/dev/null; cat a/b/letter; stat -c %u a/b"),
        "second\n7\n"
    );
    run("fails 'no snapshot contains' quorumfs restore never; fails 'specify the snapshot or time' quorumfs restore tree
        fails 'at or before' quorumfs restore tree --at yesterday; fails neither quorumfs restore tree --at soon
        fails exists quorumfs restore a/b/letter --to tree; fails 'does not exist' quorumfs restore a/b/letter --to x/y
        fails already quorumfs snapshot create first; fails 'no snapshot' quorumfs snapshot show third");
}

#[test]
fn restores_tree() {
    let sandbox = Sandbox::light("restores-tree");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let run = |script: &str| shell(&cluster.script_in(mount.directory(), script));
    let original = sandbox.path("original");
    tree::make(&original, TREE, &mut Random::announced());
    run("cp -a ../original tree; mkdir a; quorumfs snapshot create first");
    let untouched = "stat -c %i tree tree/oddities tree/oddities/length-2";
    let inodes = run(untouched);
    run(&format!("({CHANGES}); cp -a tree ../changed"));
    let stored = || cluster.http(1).get("/status").json::<Value>()["content"]["puts"].clone();
    let stored_before = stored();
    let said = run("quorumfs restore tree --at first");
    tree::assert_equal(&original, &mount.path("tree"));
    assert_eq!(run(untouched), inodes);
    run(&format!(
        "quorumfs restore tree --at {}",
        said.split(' ').next_back().expect("the way to undo it")
    ));
    tree::assert_equal(&sandbox.path("changed"), &mount.path("tree"));
    run(
        r#"touch newer; for path in . ./ .snapshots/first; do (cd a; fails 'current directory' quorumfs restore "$path"); done
        (cd a; fails 'current directory' quorumfs restore . --at first); fails 'current directory' quorumfs restore .snapshots/first
        echo no | timeout 60 script -qc 'quorumfs restore / --at first' /dev/null | grep -q 'nothing was restored'; test -e newer"#,
    );
    run("quorumfs rm -r tree; quorumfs restore / --at first");
    tree::assert_equal(&original, &mount.path("tree"));
    assert_eq!(stored(), stored_before, "content is shared");
}

#[test]
fn restores_from_moved_directory() {
    let sandbox = Sandbox::light("restores-from-moved-directory");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let run = |script: &str| shell(&cluster.script_in(mount.directory(), script));
    // A directory's own history differs from the history of its path, which may have belonged to another
    // directory.
    run(
        "mkdir now next; echo old >now/x; echo new >next/x; mkdir .snapshots/both; rm -r now next/x; mv next now",
    );
    run("quorumfs restore ./.snapshots/both/now --dry-run");
    run("quorumfs restore now/.snapshots/both/x");
    assert_eq!(
        run("cat now/x; quorumfs restore now/x --at both >/dev/null; cat now/x"),
        "new\nold\n"
    );

    for (from, to) in [
        (".snapshots/both/next", "/dav/folder"),
        ("now/.snapshots/both/x", "/dav/file"),
    ] {
        let headers = [("Destination", to), ("If-Match", "*")];
        cluster
            .http(1)
            .ask_with("COPY", &format!("/dav/{from}"), &headers, "")
            .expect(&[201]);
    }
    assert_eq!(run("cat folder/x file"), "new\nnew\n");
}

#[test]
fn restore_respects_quota() {
    let sandbox = Sandbox::light("restore-respects-quota");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let run = |script: &str| shell(&cluster.script_in(mount.directory(), script));
    // The quota has space for one copy, but not for two.
    run("mkdir q; quorumfs quota set q --bytes 1MiB; head -c 600K /dev/zero >q/f; mkdir .snapshots/fits q/below; mv q/f q/below
        quorumfs restore q --at fits; rm q/f; quorumfs quota set q --bytes 1KiB; fails 'incomplete.*before-restore' quorumfs restore q --at fits");
}

#[test]
fn backup_follows_snapshots_and_rejects_wrong_streams() {
    let sandbox = Sandbox::light("backup");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    tree::make(&sandbox.path("original"), TREE, &mut Random::announced());
    let run = |script: &str| shell(&cluster.script_in(mount.directory(), script));
    run(&format!(
        "cp -a ../original tree; find tree -type s -delete; mkdir .snapshots/one; ({CHANGES}); mkdir .snapshots/two"
    ));
    run("quorumfs snapshot send one | quorumfs snapshot receive ../backup");
    tree::assert_equal(&mount.path(".snapshots/one"), &sandbox.path("backup/files"));
    run("cd ..; quorumfs snapshot send two --since one >changes; head -c 6000 changes >part
        fails 'send without --since' quorumfs snapshot receive empty <changes; fails 'not a stream' quorumfs snapshot receive backup </dev/null
        fails 'is incomplete' quorumfs snapshot receive backup <part
        quorumfs snapshot send one --since two >back; fails 'partly received' quorumfs snapshot receive backup <back
        quorumfs snapshot receive backup <changes; fails \"contains snapshot 'two'\" quorumfs snapshot receive backup <changes
        getfacl -n backup/files/tree/oddities/new | grep -q :10:");
    tree::assert_equal(&mount.path(".snapshots/two"), &sandbox.path("backup/files"));
    let members = run("tar --warning=none -tf ../changes");
    assert!(
        members.lines().count() < 20 && members.contains("files/tree/moved\n"),
        "{members}"
    );
    run("quorumfs snapshot send one --to ../backup");
    tree::assert_equal(&mount.path(".snapshots/one"), &sandbox.path("backup/files"));

    // Only a pull writes a manifest, without which `verify` fails.
    run("quorumfs snapshot send one --since one --to ../backup; quorumfs backup verify ../backup");

    // Run the next backup after an interrupted one. One name of a file has moved with its directory.
    run("fails 'is incomplete' quorumfs snapshot receive ../backup <../part; mv tree/oddities/length-4 .; mkdir .snapshots/three
        quorumfs snapshot send three --to ../backup");
    tree::assert_equal(&mount.path(".snapshots/three"), &sandbox.path("backup/files"));
    let said = run("mkdir -p $(seq -s/ -f %0200g 22); mkdir .snapshots/deep
        quorumfs snapshot send deep --since three | quorumfs snapshot receive ../backup 2>&1
        quorumfs snapshot send deep --to ../backup; test $(find ../backup/files/000* | wc -l) = 22");
    assert!(said.contains("2 devices, extended attributes or paths"), "{said}");
}

#[test]
fn interrupted_backup_keeps_complete_files() {
    let sandbox = Sandbox::light("backup-interrupted");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let run = |script: &str| shell(&cluster.script_in(mount.directory(), script));
    run("mkdir moved other-kind; echo one >moved/one; echo two >other-kind/two; seq 2000 >changed; cp changed ../old
        echo rotated >log; mkdir -p ../first/incoming; echo mine >../first/incoming/file
        quorumfs snapshot create old; quorumfs snapshot send old --to ../first
        mv moved a; mv other-kind b; echo file >other-kind; seq 3000 >changed; mv log log.1; seq 2000 >log
        quorumfs snapshot create new; quorumfs snapshot send new --since old >../changes");
    run(
        r#"cd ..; for length in $(seq 1100 1500 $(($(stat -c %s changes) - 2000))); do
            rm -rf backup; cp -a first backup; head -c $length changes >part; fails 'is incomplete' quorumfs snapshot receive backup <part
            grep -rqx one backup; grep -rqx two backup; grep -rqx rotated backup
            cmp -s old backup/files/changed || seq 3000 | cmp - backup/files/changed
            quorumfs snapshot receive backup <changes; test "$(ls -A backup | xargs)" = 'files incoming snapshot.json'
        done"#,
    );
    tree::assert_equal(&mount.path(".snapshots/new"), &sandbox.path("backup/files"));
}

#[test]
fn small_backup_disk_removes_first() {
    let sandbox = Sandbox::light("backup-small");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let script = "mkdir old; head -c 3M /dev/urandom >old/file; quorumfs snapshot create old; quorumfs snapshot send old --to ../backup
        cp -r old new; rm -r old; quorumfs snapshot create new
        mv ../backup/files ../files; mkdir ../backup/files; mount -t tmpfs -o size=4m none ../backup/files; trap 'umount ../backup/files' EXIT
        cp -a ../files/. ../backup/files
        fails 'use --remove-first' quorumfs snapshot send new --to ../backup; cmp new/file ../backup/files/old/file
        quorumfs snapshot send new --to ../backup --remove-first; diff -r .snapshots/new ../backup/files";
    shell(&cluster.script_in(mount.directory(), script));
}

#[test]
fn tar_unpacks_long_links_and_acls() {
    let sandbox = Sandbox::light("backup-tar");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let run = |script: &str| shell(&cluster.script_in(mount.directory(), script));
    run(
        "long=$(seq -s- 50); mkdir $long; echo text >$long/one; ln $long/one $long/two; ln -s $long//one link
        install -m 600 /dev/null private; setfacl -m u:1002:rw private; setfacl -dm g:7:rx $long
        quorumfs snapshot create night; quorumfs snapshot send night >../night.tar",
    );
    let look = "stat -c '%N %F %a' *; stat -c '%n %h %s' */*; getfacl -n *";
    for tar in ["tar", "bsdtar"] {
        let unpack =
            format!("mkdir ../{tar}; cd ../{tar}; {tar} --xattrs --acls -xpf ../night.tar 2>/dev/null");
        assert_eq!(run(&format!("{unpack}; cd files; {look}")), run(look), "{tar}");
    }
}

#[test]
fn folder_token_restores_only_its_folder() {
    let sandbox = Sandbox::light("browser-undo");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let mount = cluster.mount();
    let http = cluster.http(1);
    let run = |script: &str| shell(&cluster.script_in(mount.directory(), script));
    run(
        "mkdir -p anna/trip/day; echo secret >other; echo sun >anna/trip/day/a.txt; echo 'Dear all' >anna/letter.txt",
    );
    let token_for = |directory: &str| {
        let wanted = format!(r#"{{"name": "a", "scope": "write", "directory": "{directory}"}}"#);
        http.post("/tokens", wanted).expect(&[201]).json::<Value>()["token"]
            .as_str()
            .expect("a token")
            .to_string()
    };
    let token = token_for("anna");
    let everywhere = token_for("/");
    run(
        "chmod u+s anna/trip/day/a.txt; mkdir .snapshots/yesterday; rm -r anna/trip; echo oops >anna/letter.txt",
    );
    for (token, method, path, body) in [
        (&token, "GET", "/download/.snapshots/yesterday/other", ""),
        (&token, "GET", "/versions/other", ""),
        (&token, "GET", "/snapshots/yesterday/stream", ""),
        (&token, "POST", "/restore/other", r#"{"to": "anna/other"}"#),
        (&token, "POST", "/restore/anna/trip", r#"{"to": "trip"}"#),
        (
            &token,
            "PUT",
            "/upload/anna/.snapshots/yesterday/letter.txt",
            "new",
        ),
        (&everywhere, "DELETE", "/snapshots/yesterday", ""),
        (&everywhere, "DELETE", "/dav/.snapshots/yesterday/", ""),
        (&everywhere, "DELETE", "/upload/.snapshots/yesterday", ""),
        (&everywhere, "MKCOL", "/dav/.snapshots/new/", ""),
    ] {
        let shown = format!("Bearer {token}");
        let reply = http
            .clone()
            .without_token()
            .ask_with(method, path, &[("Authorization", &shown)], body);
        assert_eq!(reply.status, 403, "{method} {path}: {}", reply.text());
    }

    let Some(browser) = Browser::start(&sandbox) else {
        return;
    };
    let step = |button: &str, text: &str| {
        browser.click(button);
        browser.wait_text(text);
    };
    browser.open(&format!("http://{}/", http.address()));
    browser.fill("token", &token);
    step("Log in", "letter.txt");
    step("Deleted", "1 entry, last seen");
    browser.picture("undo-deleted");
    step("Open", "You are viewing the snapshot yesterday");
    browser.wait_text("Modified");
    browser.picture("undo-inside");
    step(
        "Restore this folder",
        "This restores 3 entries (4 B) and removes 0 entries.",
    );
    step("Restore", "trip was restored");
    assert_eq!(run("cat anna/trip/day/a.txt; find anna -perm -u+s"), "sun\n");
    step("Back to current files", "letter.txt");
    browser.be_a_phone();
    step("Actions for letter.txt", "Rename");
    step("Earlier versions", "Saved");
    browser.wait_fits();
    browser.picture("undo-versions");
    step("Open", "Dear all");
    step("Close", "Saved");
    step("Restore", "Keep both");
    browser.picture("undo-restore");
    step("Restore", "letter.txt was restored");
    assert_eq!(
        fs::read(mount.path("anna/letter.txt")).expect("read"),
        b"Dear all\n"
    );
    assert_eq!(run("cat anna/.snapshots/*-before-restore/letter.txt"), "oops\n");
    browser.assert_no_errors();
}

#[test]
fn restore_previews_and_keeps_hard_links() {
    let sandbox = Sandbox::light("restore-links");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let run = |script: &str| shell(&cluster.script_in(mount.directory(), script));
    run(
        "mkdir -p top/a top/b; for n in $(seq 40); do echo $n >top/a/$n; done; ln top/a/* top/b/; echo old >top/letter",
    );
    let preview = run("quorumfs snapshot create then >/dev/null; mv top/b top/c; echo newer >top/letter
        quorumfs restore top --at then --dry-run; test -d top/c; grep -q newer top/letter; test $(ls .snapshots) = then");
    for part in [
        "42 entries",
        "1 entry to remove",
        "add      /top/b\n",
        "remove   /top/c\n",
        "replace  /top/letter\n",
    ] {
        assert!(preview.contains(part), "{part}: {preview}");
    }
    assert!(
        !preview.contains("/top/a") && !preview.contains("/top/b/"),
        "{preview}"
    );
    for (round, change) in [
        "true",
        "mv top/b out",
        "rm -r top/b",
        "mv top/a top/d",
        "ln top/a/1 outside; rm top/b/1",
    ]
    .iter()
    .enumerate()
    {
        run(&format!(
            "{change}; quorumfs restore top --at then{}
            for n in $(seq 40); do test top/a/$n -ef top/b/$n; grep -qx $n top/b/$n; done; quorumfs snapshot create then{round}",
            round.checked_sub(1).map_or(String::new(), |before| before.to_string())
        ));
    }
    run("test top/b/1 -ef outside
        mkdir -p real/.snapshots; echo old >real/.snapshots/then; quorumfs snapshot create real; echo new | tee real/.snapshots/then >real/newer
        quorumfs restore real/.snapshots/then; grep -qx old real/.snapshots/then; test -e real/newer");
}

#[test]
fn backup_skips_holes_and_known_data() {
    let sandbox = Sandbox::light("backup-reuse");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let run = |script: &str| {
        let edit = "edit() { echo $3 | dd of=$1 bs=1 seek=$2 conv=notrunc status=none; }";
        shell(&cluster.script_in(mount.directory(), &format!("{edit}\n{script}")))
    };
    run("truncate -s 1T huge; edit huge 500000000000 middle; for n in $(seq 40); do edit scattered ${n}00001 $n; done
        quorumfs snapshot create holes; quorumfs snapshot send holes >../holes.tar; test $(stat -c %s ../holes.tar) -lt 300000
        cd ..; mkdir -p by-tar by-bsdtar; tar -C by-tar -xf holes.tar; bsdtar -C by-bsdtar -xf holes.tar; quorumfs snapshot receive by-us <holes.tar
        for copy in by-*; do
            test $(stat -c %s $copy/files/huge) = 1099511627776; cmp $copy/files/scattered $OLDPWD/scattered
            dd if=$copy/files/huge bs=1 skip=500000000000 count=6 status=none | grep -qx middle
        done; rm -r by-* $OLDPWD/huge");

    run("mkdir -p album/deep gone turned; for file in album/deep/a gone/b turned/c edited mode log log.1 linked cut punched; do head -c 1M /dev/urandom >$file; done
        ln linked second; quorumfs snapshot create one; quorumfs snapshot send one --to ../backup
        mv album photos; mv gone/b b; rmdir gone; mv turned/c c; rmdir turned; echo file >turned; chmod 400 mode
        edit edited 300000 changed; mv log.1 log.2; echo more >>log; mv log log.1; echo new >log; edit linked 5 changed
        truncate -s 300001 cut; truncate -s 2M cut; fallocate -p -o 100001 -l 500000 punched
        quorumfs snapshot create two; quorumfs snapshot send two --since one --reuse >../changes
        test $(stat -c %s ../changes) -lt 80000; cp -a ../backup ../before
        fails 'without --reuse' quorumfs snapshot receive ../backup --remove-first <../changes
        quorumfs snapshot receive ../backup <../changes");
    let assert_whole =
        |backup| tree::assert_equal(&mount.path(".snapshots/two"), &sandbox.path(backup).join("files"));
    assert_whole("backup");
    run("cd ..; cp -a before cut; head -c -4000 changes | fails 'is incomplete' quorumfs snapshot receive cut
        fails 'without --reuse' quorumfs snapshot receive cut <changes; quorumfs snapshot send two --to cut
        echo tampered >before/files/gone/b; quorumfs snapshot send two --to before 2>&1 | grep -c 'files in full'");
    assert_whole("cut");
    assert_whole("before");
}

#[test]
fn a_backup_by_an_ordinary_user_gets_past_closed_directories() {
    let sandbox = Sandbox::light("backup-closed");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let script = "mkdir -p closed/open; seq 100000 >closed/open/file; seq 9000 >closed/moved; chmod 0 closed closed/open/file
        mkdir -m 777 ../vault; cp $(command -v quorumfs) ../vault/
        back_up() { (cd ../vault; setpriv --reuid 7 --regid 7 --clear-groups ./quorumfs snapshot send $1 --to $PWD/backup); }
        quorumfs snapshot create one; back_up one; echo more >>closed/open/file; echo new >closed/open/new
        quorumfs snapshot create two; back_up two; diff -r .snapshots/two ../vault/backup/files
        test $(stat -c %a ../vault/backup/files/closed) = 0";
    shell(&cluster.script_in(mount.directory(), script));
}

#[test]
fn token_cannot_read_history_of_moved_directory() {
    let sandbox = Sandbox::light("token-moved-in");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let mount = cluster.mount();
    let http = cluster.http(1);
    let script = "mkdir -p anna/report public; echo hidden >anna/report/secret; mkdir .snapshots/then
        rm anna/report/secret; mv anna/report public/; echo shared >public/report/text; mkdir .snapshots/later; rm public/report/text";
    let wanted = r#"{"name": "a", "scope": "write", "directory": "public"}"#;
    let token = http.post("/tokens", wanted).expect(&[201]).json::<Value>()["token"].clone();
    shell(&cluster.script_in(mount.directory(), script));
    let shown = format!("Bearer {}", token.as_str().expect("a token"));
    let ask = |method, path| {
        let headers = [("Authorization", &shown[..]), ("Destination", "/dav/public/copy")];
        http.clone().without_token().ask_with(method, path, &headers, "")
    };
    for (method, path) in [
        ("GET", "/download/public/report/.snapshots/then/secret"),
        ("GET", "/dav/public/report/.snapshots/then/secret"),
        ("COPY", "/dav/public/report/.snapshots/then"),
        ("GET", "/archive/public/report/.snapshots/then"),
        ("GET", "/versions/public/report/secret"),
        ("POST", "/restore/public/report/secret"),
    ] {
        ask(method, path).expect(&[404]);
    }
    for path in ["/archive/public/report/.snapshots", "/versions/public/report"] {
        let body = ask("GET", path).expect(&[200]).body;
        let text = String::from_utf8_lossy(&body);
        assert!(text.contains("later/text") && !text.contains("secret"), "{path}");
    }
    ask("GET", "/download/public/report/.snapshots/later/text").expect(&[200]);
}

#[test]
fn a_dry_run_counts_hard_links_as_the_restore_does() {
    let sandbox = Sandbox::light("dry-run-links");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let run = |script: &str| shell(&cluster.script_in(mount.directory(), script));
    run(
        "mkdir top; cd top; echo stays >a; ln a b; echo goes >c; ln c d; quorumfs snapshot create then; rm b c d",
    );
    for flag in ["--dry-run", ""] {
        let result: Value =
            serde_json::from_str(&run(&format!("quorumfs --json restore top --at then {flag}")))
                .expect("JSON");
        assert!(result["entries"] == 3 && result["bytes"] == 5, "{result}");
    }
}

#[test]
fn real_snapshots_directory_is_ordinary() {
    let sandbox = Sandbox::light("restore-real");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount_with(quorumfs_tests::mount::MountOptions::options("nosnapdir"));
    shell(&cluster.script_in(
        mount.directory(),
        "mkdir top; quorumfs snapshot create then; mkdir -p top/.snapshots/then; touch top/newer
        fails 'no snapshot contains' quorumfs restore top/.snapshots/then; test -e top/newer",
    ));
}

#[test]
fn backup_spares_linked_generations() {
    let sandbox = Sandbox::light("backup-generations");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let run = |script: &str| shell(&cluster.script_in(mount.directory(), script));
    run("truncate -s 5M mode; seq 2000 | tee -a mode time label moved; truncate -s 9M mode; ln mode twin; cp -a . ../original
        quorumfs snapshot send $(quorumfs snapshot create one) --to ../backup; cp -al ../backup/files ../older
        chmod 600 mode; touch -d 2001-01-01 time; setfattr -n user.a -v b label; mv moved there
        quorumfs snapshot send $(quorumfs snapshot create two) --to ../backup
        test ../older/moved -ef ../backup/files/there; test ! ../older/label -ef ../backup/files/label");
    // The renamed file is still shared, which its link count would show.
    run("cp -a ../older ../unshared; rm -r ../older");
    tree::assert_equal(&sandbox.path("original"), &sandbox.path("unshared"));
    tree::assert_equal(mount.directory(), &sandbox.path("backup/files"));
}
