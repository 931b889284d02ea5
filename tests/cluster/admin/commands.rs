//! Tests the `quorumfs` command against a real cluster.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use quorumfs_tests::environment::{HANG, binary, wait_until};
use quorumfs_tests::{Cluster, Sandbox, shell};
use serde_json::{Value, json};

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("text")
}

#[test]
fn an_audit_accounts_for_every_node() {
    let sandbox = Sandbox::light("admin-audit");
    let cluster = Cluster::start_for_faults(&sandbox);
    let (leader, followers) = cluster.roles();
    let audit = || text(&cluster.quorumfs(&[leader], &["audit"]).stdout);
    let complete = audit();
    assert!(complete.ends_with(": 1, 2, 3.\n"), "{complete}");
    cluster.kill(followers[0]);
    let partial = audit();
    assert!(
        partial.contains(&format!("not compared: {}.", followers[0])),
        "{partial}"
    );
}

#[test]
fn commands_bypass_frozen_leader() {
    // The connection to the frozen node fails after 6 s at the earliest, which would hide a command that
    // waits for it.
    const DELAY_MAX: Duration = Duration::from_secs(2);
    let sandbox = Sandbox::light("admin-frozen");
    let cluster = Cluster::start_for_faults(&sandbox);
    cluster.wait_at_rest();
    let (frozen, followers) = cluster.roles();
    let http = cluster.http(followers[0]);
    let leads = |slot: &usize| {
        let status = cluster.status(*slot);
        status.is_ok_and(|status| status.role == "leader" && status.writable)
    };
    cluster.signal(frozen, Signal::SIGSTOP);
    std::thread::scope(|scope| {
        let setting = scope.spawn(|| http.post("/membership/replicas", r#"{"replicas": 2}"#));
        let transfer = scope.spawn(|| http.post("/membership/transfer-leader", ""));
        let successor = wait_until("a follower leads", HANG, || followers.iter().copied().find(leads));
        let elected = Instant::now();
        let setting = setting.join().expect("set");
        let transfer = transfer.join().expect("transfer");
        let delay = elected.elapsed();
        println!("the commands completed {delay:?} after the election");
        assert!(delay < DELAY_MAX, "{delay:?}");
        assert_eq!(setting.expect(&[200]).json::<Value>()["replicas"], 2);
        // The repeated request must not move leadership a second time.
        let moved = json!({"leader": successor, "previous_leader": frozen});
        assert_eq!(transfer.expect(&[200]).json::<Value>(), moved);
    });
    cluster.signal(frozen, Signal::SIGCONT);
}

#[test]
fn the_admin_command_asks_and_changes_a_cluster() {
    let sandbox = Sandbox::light("admin");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mount = cluster.mount();
    let said = |arguments: &[&str]| {
        let output = cluster.quorumfs(&[1, 2], arguments);
        assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
        text(&output.stdout)
    };
    let original = sandbox.path("letter");
    std::fs::write(&original, "Dear all").expect("write");
    said(&["put", original.to_str().expect("UTF-8"), "/a b/ä%.txt"]);
    assert_eq!(
        std::fs::read(mount.path("a b/ä%.txt")).expect("read"),
        b"Dear all"
    );
    assert_eq!(said(&["ls"]), "a b/\na b/ä%.txt\n");
    assert_eq!(said(&["get", "a b/ä%.txt"]), "Dear all");
    assert!(said(&["verify", "/a b/ä%.txt"]).ends_with("All replicas are healthy.\n"));
    said(&["quota", "set", "a b", "--bytes", "1MiB"]);
    assert!(said(&["quota", "get", "a b"]).contains(" of 1.0 MiB"));
    said(&["quota", "remove", "a b"]);
    said(&["rm", "a b/ä%.txt", "a b"]);
    let absent = cluster.quorumfs(&[1], &["get", "a b"]);
    assert_eq!(absent.status.code(), Some(2));
    assert!(text(&absent.stderr).contains("does not exist"));
    let members = said(&["members"]);
    assert!(
        members.lines().count() == 6 && members.contains("\nsurvives now: "),
        "{members}"
    );
    assert!(said(&["completions", "bash"]).contains("quorumfs"));
    assert!(said(&["audit"]).contains("Nodes with the same metadata"));
    let directory = mount.directory().to_str().expect("UTF-8");
    assert!(said(&["bench", directory, "--time", "0.1", "--size", "4"]).contains("mkdir"));
    assert_eq!(std::fs::read_dir(mount.directory()).expect("list").count(), 0);
    let bundle = sandbox.path("debug.tar.gz");
    // The command is needed most when something hangs, as `df` would on this mount.
    mount.signal(Signal::SIGSTOP);
    said(&["debug", "bundle", bundle.to_str().expect("UTF-8")]);
    mount.signal(Signal::SIGCONT);
    let listed = shell(&format!("tar tzf '{}'", bundle.display()));
    assert!(
        listed.contains("node-3/metrics.json") && listed.contains("here/df.txt"),
        "{listed}"
    );

    let code_with = |sentence| cluster.wait_status(2, sentence).0;
    cluster.wait_at_rest();
    assert_eq!(
        code_with("Healthy: 3 of 3 nodes are reachable; the cluster can lose 1 node."),
        0
    );
    cluster.kill(1);
    assert_eq!(
        code_with(
            "Degraded: 2 of 3 nodes are reachable; warning: the next node failure may stop the cluster."
        ),
        1
    );
    cluster.kill(3);
    // The first listed node need not be reachable. The output is correct immediately.
    let alone = cluster.quorumfs(&[1, 2], &["status"]);
    assert!(
        alone.status.code() == Some(2) && text(&alone.stdout).contains("Applications wait"),
        "{alone:?}"
    );
    cluster.kill(2);
    let nobody = cluster.quorumfs(&[1, 2], &["status"]);
    assert!(text(&nobody.stderr).contains("no node can be reached"));
    cluster.start_all();
    cluster.wait_ready();
    mount.unmount();
}

#[test]
fn on_a_node_the_command_needs_no_options_and_handles_folders() {
    let sandbox = Sandbox::light("admin-folders");
    let cluster = Cluster::builder(&sandbox).nodes(1).guarded().start();
    let mount = cluster.mount();
    let run = |script: &str| {
        shell(&format!(
            "cd '{}'; export QUORUMFS_CONFIG=node.toml; q='{}' mnt='{}'\n{script}",
            sandbox.folder().display(),
            binary("quorumfs").display(),
            mount.directory().display()
        ))
    };
    let settings = format!(
        "http = '{}'\ndata = '{}'\n",
        cluster.http(1).address(),
        cluster.data_directory(1).display()
    );
    let as_notepad_saves: Vec<u8> = settings.encode_utf16().flat_map(u16::to_le_bytes).collect();
    std::fs::write(sandbox.path("node.toml"), as_notepad_saves).expect("write");

    run(
        r#"long=$(printf 'n%.0s' $(seq 200)); mkdir -p tree/empty/too "tree/a b/$long"
        head -c 3145728 /dev/urandom >"tree/a b/$long/large"; echo text >tree/small; : >"tree/a b/$(printf '\377')"
        $q put tree backup/; diff -r tree $mnt/backup/tree
        ln -s "a b/$long" $mnt/backup/tree/link; ln "$mnt/backup/tree/a b/$long/large" $mnt/backup/hard
        $q get backup/tree copy; diff -r --no-dereference copy $mnt/backup/tree
        mkdir piped; $q get backup/tree - | tar x -C piped; diff -r --no-dereference copy piped/tree"#,
    );
    assert_eq!(run("$q get ./backup/tree/small -"), "text\n");
    assert_eq!(run("$q ls -C backup/tree"), "a b/    empty/  link    small\n");
    assert_eq!(
        run("$q du backup | tr -s ' '"),
        " SIZE FILES DIRECTORY\n 1.5 MiB 4 tree/\n 3.0 MiB 5 total\n"
    );
    let proxy = std::net::TcpListener::bind("127.0.0.1:0").expect("bind");
    let through = format!("http://{}", proxy.local_addr().expect("an address"));
    run(&format!(
        "no_proxy= NO_PROXY= http_proxy={through} HTTP_PROXY={through} timeout 60 $q members"
    ));
    // The reader is gone before anything is written.
    let closed =
        "import os, subprocess, sys; r, w = os.pipe(); os.close(r); subprocess.run(sys.argv[1:], stdout=w)";
    for command in ["status", "members", "get backup/hard", "completions bash"] {
        assert_eq!(
            run(&format!("python3 -c '{closed}' $q {command} 2>&1")),
            "",
            "{command}"
        );
    }
    let help = format!(
        "python3 -c '{closed}' '{}' --help 2>&1",
        binary("quorumfs-mount").display()
    );
    assert_eq!(run(&help), "");
    run(r#"echo q | timeout 60 script -qec "$q top" /dev/null"#);
    let shown = run(
        r#"name=$(printf 'x\033]0;title\007'); ln -s "$name" "$mnt/backup/$name"; $q token create "$name" --scope read >/dev/null
        export q name; timeout 60 script -qc '$q ls -R; $q token list; $q get "backup/$name"' /dev/null </dev/null; $q ls | grep -qF "$name""#,
    );
    assert!(
        shown.matches("x?]0;title?").count() >= 3 && !shown.contains("\x1b]"),
        "{shown:?}"
    );
    for (wrong, words) in [
        ("rm backup", "rm -r"),
        ("rm -r backup/tree/..", "must not contain `..`"),
        ("du none", "no directory"),
    ] {
        let said = run(&format!("! $q {wrong} 2>&1"));
        assert!(said.contains(words), "{said}");
    }
    assert_eq!(run("$q rm -r backup/; ls $mnt"), "");

    // Every page that another page refers to exists.
    run(
        r#"mkdir man; $q man --dir man; named=$(cat man/* | tr -d '\\' | grep -o 'quorumfs[a-z-]*(1)')
        for page in $named; do test -f "man/${page%(1)}.1"; done"#,
    );
    let said = run("echo 'slto = 1' >typo.toml; ! $q doctor --config typo.toml");
    assert!(said.contains("unknown field `slto`"), "{said}");
    let said = run(r"printf 'data = \042b\374ro\042' >old.toml; ! $q doctor --config old.toml");
    assert!(
        said.contains("PROBLEM  settings: old.toml: line 1 is in an old code page"),
        "{said}"
    );
}

#[test]
fn get_follows_no_links() {
    let sandbox = Sandbox::light("admin-get");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let run = |script: &str| shell(&cluster.script_in(mount.directory(), script));
    run("mkdir -p ../home/private project; echo mine >../home/private/notes
        ln -s ../private project/docs; ln -s ../private/notes project/file; quorumfs get project ../home
        rm project/*; mkdir project/docs; echo theirs | tee project/file >project/docs/notes
        fails 'symbolic link' quorumfs get project/file ../home/project; fails 'symbolic link' quorumfs get project/docs ../home/project
        quorumfs get project ../home; diff -r --no-dereference project ../home/project");
    assert_eq!(run("cat ../home/private/notes"), "mine\n");

    // Root without its capabilities is bound by permissions like any owner.
    let modes = run(
        r#"mkdir -p "fixed/below/$(printf '\351')$(seq -s- 50)"; ln -s x//./y/. fixed/link; touch fixed/below/file; chmod -R a=rx fixed
        get() { setpriv --bounding-set=-all quorumfs get fixed "$1"; }
        get ../copy; get ../home; get ../home; diff -r --no-dereference fixed ../copy; stat -c %a ../copy ../home/fixed/below"#,
    );
    assert_eq!(modes, "555\n555\n");
}

#[test]
fn mounted_path_is_not_misread() {
    let sandbox = Sandbox::light("local-paths");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    quorumfs_tests::shell(&cluster.script_in(
        mount.directory(),
        r#"top=$PWD; ln -s "$top" ../link; mkdir work; echo root >x; echo work >work/x; test $(quorumfs get ./x) = root; cd work
        for path in x ./x ../work/x "$top/work/x" "${top%/*}/link/work/x"; do
            for command in rm get ls du verify history log restore 'restore /x --to' 'put x' 'quota set'; do
                fails "probably mean '/work/x'" quorumfs $command "$path"
            done
        done
        for command in share 'quota get' 'quota list' 'quota remove' 'public add' 'public remove' 'snapshot exclude' 'snapshot include' \
            'snapshot purge' 'token create t --directory' 'token grant t' 'token forget' 'invite m --mount --directory' \
            'backup add b --directory' 'backup restore /none --to' 'rm /work/x'; do
            fails "probably mean '/work/x'" quorumfs $command x
        done
        test $(quorumfs get /x) = root; test $(quorumfs get /work/x) = work
        mkdir -p "$top$top"; echo literal >"$top$top/x"; test $(quorumfs get "$top/x") = literal"#,
    ));
    // The name of such a mount does not say which directory it shows.
    for (directory, script) in [
        ("/", "test $(quorumfs get ./x) = root"),
        ("/work", "fails 'different directory' quorumfs rm ./x"),
    ] {
        let options = quorumfs_tests::mount::MountOptions::options("fsname=store/shared");
        let named = quorumfs_tests::mount::Mount::start(
            &sandbox,
            &format!("{}:{directory}", cluster.members()),
            options,
        );
        quorumfs_tests::shell(&cluster.script_in(named.directory(), script));
    }
}

#[test]
fn empty_values_never_mean_everything() {
    let sandbox = Sandbox::light("admin-empty");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let script = r#"
        for words in 'invite a --mount --directory' 'token create a --directory' 'volume-plugin --directory' 'token s3' \
            'quota set --bytes 1' 'quota remove' 'snapshot exclude' 'snapshot restore-s3-metadata a --only' share restore
        do fails 'is empty' quorumfs $words ''; done
        fails 'is empty' env QUORUMFS_VOLUME_DIRECTORY= quorumfs volume-plugin
        quorumfs ls ''; quorumfs get '' >/dev/null; quorumfs token create a --directory /"#;
    shell(&cluster.script_in(sandbox.folder(), script));
}

#[test]
fn lost_output_is_a_failure() {
    let sandbox = Sandbox::light("admin-output");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let script = r#"
        printf 'no newline' | quorumfs put - file
        mkfifo pipe; exec 3<>pipe 4>pipe 3<&-
        for words in --help --version 'help ls' man 'completions bash' status '--json status' ls '--json ls' du 'get file' 'get /' \
            'verify file' 'token create a' 'share file' top
        do
            fails 'No space left' sh -c "quorumfs $words >/dev/full"
            test -z "$(quorumfs $words 2>&1 >&4 | grep -i pipe)"
        done
        quorumfs --help >&4"#;
    shell(&cluster.script_in(sandbox.folder(), script));
}

#[test]
fn tokens_are_revoked_by_name() {
    let sandbox = Sandbox::light("admin-names");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let script = "for name in cafe twin twin; do quorumfs token create $name; done
        fails 'several tokens' quorumfs token revoke cafe twin
        fails 'no token' quorumfs token revoke cafe typo
        quorumfs token revoke cafe cafe
        test $(quorumfs token list | awk 'NR > 1 { printf $NF }') = twintwin";
    shell(&cluster.script_in(sandbox.folder(), script));
}

#[test]
fn quotas_are_listed_by_current_path() {
    let sandbox = Sandbox::light("admin-quotas");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    cluster.wait_feature_level();
    let mount = cluster.mount();
    let script = "quorumfs quota list | grep 'No directory'
        mkdir -p a/deep/old ab gone
        for path in / a/deep/old ab gone; do quorumfs quota set $path --bytes 1MiB; done
        mv a/deep/old a/deep/new; rmdir gone; sync .
        paths() { quorumfs quota list $1 | grep '1.0 MiB' | grep -o '/[a-z/]*' | paste -sd,; }
        test $(paths) = /,/a/deep/new,/ab
        test $(paths a) = /a/deep/new";
    shell(&cluster.script_in(mount.directory(), script));
}
