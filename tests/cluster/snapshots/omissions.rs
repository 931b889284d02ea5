//! Excluded directories and purged paths, together with the restores, copies and backups that read from
//! snapshots.

use quorumfs_tests::healing::{ask, damage, number};
use quorumfs_tests::random::Content;
use quorumfs_tests::{Cluster, Sandbox, shell};

#[test]
fn restores_and_backups_respect_exclusions_and_purges() {
    let sandbox = Sandbox::light("omissions");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let run = |script: &str| shell(&cluster.script_in(mount.directory(), script));
    let back_up = |name: &str| {
        run(&format!(
            "mkdir .snapshots/{name}; quorumfs snapshot send {name} --to ../backup 2>&1"
        ))
    };
    run(
        "mkdir -p p/cache/sub p/big; for file in cache/old cache/sub/x big/a big/b secret plan; do echo one >p/$file; done",
    );
    back_up("one");

    run("quorumfs snapshot exclude p/cache; rm p/cache/old; echo two | tee p/cache/new p/plan; mv p/cache/sub p/out
        fails 'not a directory' quorumfs snapshot exclude p/plan; fails root quorumfs snapshot exclude /
        fails 'no exclusion' quorumfs snapshot include p; quorumfs snapshot exclusions | grep /p/cache");
    assert!(run("quorumfs history p/cache/new 2>&1").contains("/p/cache is excluded"));
    assert!(back_up("two").contains("/p/cache is excluded"));
    assert_eq!(
        run("ls .snapshots/two/p/cache; cat .snapshots/two/p/out/x ../backup/files/p/cache/old"),
        "one\none\n"
    );
    assert!(run("quorumfs get .snapshots/two/p ../copy 2>&1").contains("cache"));
    let copy = |to| {
        cluster
            .http(1)
            .ask_with("COPY", "/dav/.snapshots/two/p", &[("Destination", to)], "")
    };
    copy("/dav/p").expect(&[409]);
    let onto_excluded = [("Destination", "/dav/p/cache/new")];
    cluster
        .http(1)
        .ask_with("COPY", "/dav/.snapshots/one/p/plan", &onto_excluded, "")
        .expect(&[409]);
    assert_eq!(
        copy("/dav/q").expect(&[201]).header("quorumfs-excluded"),
        Some("cache")
    );

    run("mkdir -p p/added/scratch; quorumfs snapshot exclude p/added/scratch; echo three >p/added/scratch/x");
    assert!(run("quorumfs restore p --at one").contains("/p/cache"));
    assert_eq!(run("cat p/plan p/cache/* p/added/scratch/x"), "one\ntwo\nthree\n");
    run("fails 'would destroy' quorumfs restore p/cache --at one; quorumfs restore p/cache --at one --to then; test -e then/old
        rm -r p/added; quorumfs snapshot include p/cache; quorumfs restore p --at two; test -e p/cache/new");
    back_up("three");
    run("diff -r . ../backup/files");

    run(
        "cat .snapshots/*/p/secret; ln p/secret link; rm p/secret p/big/a; fails undone quorumfs snapshot purge p/secret </dev/null",
    );
    assert!(
        run("quorumfs snapshot purge p/secret --dry-run; test -e .snapshots/one/p/secret")
            .contains("  /link")
    );
    assert!(
        run("quorumfs snapshot purge p/secret --yes; quorumfs snapshot purge p/big --yes")
            .contains("still exists")
    );
    run(
        "fails 'No such file' cat .snapshots/one/p/secret; fails 'no snapshot' quorumfs snapshot purge p/secret --yes",
    );
    assert_eq!(run("ls .snapshots/one/p"), "cache\nplan\n");
    run("quorumfs restore p --at three; test -e p/big/b");
    back_up("four");
    run("diff -r . ../backup/files");
}

#[test]
fn a_restore_keeps_a_live_file_that_is_purged_meanwhile() {
    let sandbox = Sandbox::light("purge-during-restore");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let script =
        "mkdir -p $(seq -f p/many/%g 300); echo data >p/image; mkdir .snapshots/good; rm -r p/many; touch p/added
        quorumfs restore p --at good & restore=$!
        until test -e p/many || ! kill -0 $restore; do sleep 0.01; done
        quorumfs snapshot purge p/image --yes; wait $restore
        test -s p/image; test ! -e p/added";
    shell(&cluster.script_in(mount.directory(), script));
}

#[test]
fn a_copy_from_a_snapshot_does_not_delete_a_purged_path() {
    let sandbox = Sandbox::light("copy-over-purged");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let run = |script: &str| shell(&cluster.script_in(mount.directory(), script));
    let copy = |path: &str| {
        let (from, to) = (format!("/dav/.snapshots/one/{path}"), format!("/dav/{path}"));
        cluster
            .http(1)
            .ask_with("COPY", &from, &[("Destination", to.as_str())], "")
    };
    run(
        "mkdir -p p/a/b p/other; echo data >p/a/b/image; mkdir .snapshots/one; quorumfs snapshot purge p/a/b/image --yes",
    );
    copy("p/a/b").expect(&[409]);
    copy("p/other").expect(&[204]);
    run("mv p old; cp -r old p");
    copy("p").expect(&[409]);
    run("rm p/a/b/image");
    copy("p").expect(&[204]);
}

#[test]
fn lost_chunk_does_not_block_purges() {
    let sandbox = Sandbox::light("purge-lost-chunk");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let run = |script: &str| shell(&cluster.script_in(mount.directory(), script));
    let files = [
        ("lost".to_string(), 1, 500_000),
        ("later".to_string(), 2, 500_000),
    ];
    for (name, seed, length) in &files {
        cluster
            .http(1)
            .post_stream(
                &format!("/upload/{name}"),
                Content::new(*seed, *length),
                Some(*length),
            )
            .expect(&[201]);
    }
    // So few dead bytes are removed only by a purge.
    run("mkdir .snapshots/one; truncate -s 499000 lost later; sync lost later");
    damage(&cluster, 1, &files[0], 8192);
    run(
        "fails '1 chunk that no node can read' quorumfs snapshot purge lost --yes
        fails '1 chunk that no node can read' quorumfs snapshot purge later --yes",
    );
    assert!(run("quorumfs status || true").contains("a purge is pending"));
    let metrics = ask(&cluster, 1, "/metrics?format=json");
    assert_eq!(number(&metrics["compaction"], "moved_bytes"), 499_000);
    run("mkdir .snapshots/two; rm lost; quorumfs snapshot purge lost --yes");
}

#[test]
fn a_purge_reports_data_with_too_many_clones() {
    let sandbox = Sandbox::light("purge-many-clones");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let script = r#"dd if=/dev/urandom of=secret bs=1M count=1 conv=fsync status=none
        touch clones; python3 -c 'import os
source, clones = os.open("secret", os.O_RDONLY), os.open("clones", os.O_RDWR)
size = os.copy_file_range(source, clones, 1000 << 10)
while size < 1 << 35: size += os.copy_file_range(clones, clones, size, 0, size)'
        mkdir .snapshots/one; rm secret
        fails 'too many clones' quorumfs snapshot purge secret --yes"#;
    shell(&cluster.script_in(mount.directory(), script));
}

#[test]
fn a_purge_sees_a_deferred_deletion() {
    let sandbox = Sandbox::light("purge-deferred");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount_by_default();
    let script = "echo data >secret; mkdir .snapshots/one; rm secret; quorumfs snapshot purge secret --yes";
    let output = shell(&cluster.script_in(mount.directory(), script));
    assert!(!output.contains("still exists"), "{output}");
}

#[test]
fn a_slow_purge_reports_its_progress_only_on_a_terminal() {
    let sandbox = Sandbox::light("purge-slow");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    // A purge waits for several seconds while a deleted file is open. `shell` fails if anything is written to
    // standard error.
    let purge = |command: &str| {
        let prepare = "echo data >secret; mkdir .snapshots/$$; exec 3<secret; rm secret";
        shell(&cluster.script_in(mount.directory(), &format!("{prepare}; {command}")))
    };
    purge("quorumfs snapshot purge secret --yes");
    let shown = purge("script -qec 'quorumfs snapshot purge secret --yes' /dev/null");
    assert!(shown.contains("continues if you interrupt"), "{shown}");
}
