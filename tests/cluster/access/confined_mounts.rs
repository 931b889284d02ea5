//! Real mounts with mount tokens, as their users see them.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::mpsc;

use quorumfs_tests::environment::{HANG, binary, wait_for};
use quorumfs_tests::mount_tokens::MountToken;
use quorumfs_tests::posix::{errno, open_uncached, write_closed, write_synced};
use quorumfs_tests::{Cluster, Random, Sandbox, shell};
use serde_json::json;

#[test]
fn token_file_suffices_for_tls() {
    let sandbox = Sandbox::light("confined-tls");
    let tls = format!(
        "'{}' tls --dir '{}'",
        binary("quorumfs").display(),
        sandbox.path("tls").display()
    );
    shell(&format!("exec 2>&1; {tls} init; {tls} node a 127.0.0.1"));
    let [authority, certificate, key] =
        ["ca", "a", "a-key"].map(|name| sandbox.path(format!("tls/{name}.pem")));
    let cluster = Cluster::builder(&sandbox)
        .nodes(1)
        .tls(&authority, &certificate, &key)
        .start();
    cluster.http(1).post("/upload/a/old", "old").expect(&[201]);
    let token = MountToken::create(
        &sandbox,
        &cluster,
        json!({"name": "a", "directory": "a", "scope": "write"}),
    );
    let mut mount = token.mount(&sandbox, "");
    assert_eq!(fs::read(mount.path("old")).expect("read"), b"old");
    let data = Random::seeded(1).bytes(1_500_000);
    write_synced(&mount.path("new"), &data).expect("write");
    assert!(cluster.http(1).get("/download/a/new").body == data);
    let example = crate::manual::examples::token_mount_example().replace("/mnt/", "");
    let script = format!("cp -p *.token desk.token; mkdir desk; {example} cat desk/old; umount -i desk");
    assert_eq!(shell(&cluster.script_in(sandbox.folder(), &script)), "old");

    let mut open = File::options().write(true).open(mount.path("old")).expect("open");
    token.revoke(&cluster);
    wait_for("the mount notices the revocation", HANG, || {
        mount.log().contains("lost its access")
    });
    assert_eq!(
        errno(open.write_all(b"new").and_then(|()| open.sync_all())),
        libc::EACCES
    );
    drop(open);
    assert_eq!(errno(fs::read(mount.path("new"))), libc::EACCES);
    assert_eq!(cluster.http(1).get("/download/a/old").text(), "old");
    let file = token.file.display();
    let directory = mount.directory().display();
    let script =
        format!("umount -i {directory}; fails revoked quorumfs-mount --token-file {file} {directory}");
    shell(&cluster.script_in(sandbox.folder(), &script));
    mount.wait_ended(HANG);
}

#[test]
fn owners_snapshots_and_quotas_work_inside_a_scope() {
    let sandbox = Sandbox::light("confined-owner");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let all = cluster.mount();
    let prepare =
        "exec 2>&1; mkdir -p private/a; chmod 700 private; chown 700:701 private/a; mkdir .snapshots/before";
    shell(&cluster.script_in(all.directory(), prepare));
    let create = |fields| MountToken::create(&sandbox, &cluster, fields);
    let writing =
        create(json!({"name": "w", "directory": "private/a", "scope": "write", "owner": "700:701"}));
    let reading = create(json!({"name": "r", "directory": "private/a", "scope": "read"}));
    let writer = writing.mount(&sandbox, "uid=800,gid=801");
    let reader = reading.mount(&sandbox, "");
    let script = format!(
        r#"all={} reader={}
        user() {{ setpriv --reuid 800 --regid 801 --clear-groups "$@"; }}
        user sh -ec 'mkdir -m 700 own; echo first > own/file'
        touch by-root; chown 5:5 by-root
        fails 'not permitted' chmod u+s by-root
        fails 'not permitted' chmod g+s by-root
        fails 'not permitted' mknod device c 1 3
        chmod g+s own; sync .
        chgrp 77 $all/private/a/own; user sh -ec 'echo a > own/edited; sed -i s/a/b/ own/edited'
        stat -c %u:%g own/edited
        stat -c %u:%g own/file by-root $all/private/a/own/file $all/private/a/by-root
        mkdir $all/.snapshots/after; echo second > own/file
        ls .snapshots; user cat .snapshots/after/own/file
        fails Read-only mkdir .snapshots/mine
        fails Read-only touch $reader/new
        flock -s $reader/own/file cat $reader/own/file
        fails Read-only flock -x $reader/own/file true
        setfattr -n user.quorumfs.quota -v bytes=8MiB $all/private/a; stat -f -c %b ."#,
        all.directory().display(),
        reader.directory().display()
    );
    let shown = shell(&cluster.script_in(writer.directory(), &script));
    assert_eq!(
        shown,
        "800:77\n800:801\n800:801\n700:701\n700:701\nafter\nfirst\nsecond\n2048\n"
    );
    let past = reading.mount(&sandbox, "snapshot=after");
    assert_eq!(fs::read(past.path("own/file")).expect("read"), b"first\n");
    for mount in [past, reader, writer, all] {
        mount.unmount();
    }
}

#[test]
fn a_token_whose_directory_was_deleted_does_not_mount() {
    let sandbox = Sandbox::light("confined-deleted");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let all = cluster.mount();
    shell(&cluster.script_in(all.directory(), "mkdir a; sync ."));
    let token = MountToken::create(
        &sandbox,
        &cluster,
        json!({"name": "a", "directory": "a", "scope": "read"}),
    );
    shell(&cluster.script_in(all.directory(), "rmdir a; mkdir a; sync ."));
    all.unmount();
    let file = token.file.display();
    let script = format!("mkdir desk; fails 'was deleted' quorumfs-mount --token-file {file} desk");
    shell(&cluster.script_in(sandbox.folder(), &script));
}

/// Tickets cover only the bytes that a file uses, and the nodes send zeros for the rest of a block.
#[test]
fn files_that_use_parts_of_a_chunk_are_read_correctly() {
    let sandbox = Sandbox::light("confined-tickets");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let all = cluster.mount();
    let mut random = Random::announced();
    let original = random.bytes(2_200_000);
    fs::create_dir(all.path("a")).expect("mkdir");
    write_synced(&all.path("a/original"), &original).expect("write");
    // The copy shares the chunks of the original.
    fs::copy(all.path("a/original"), all.path("a/patched")).expect("copy");
    let file = File::options()
        .write(true)
        .open(all.path("a/patched"))
        .expect("open");
    let mut patched = original.clone();
    for _ in 0..100 {
        let at = random.below(2_190_000) as usize;
        let patch = random.bytes(700);
        file.write_all_at(&patch, at as u64).expect("write");
        patched[at..at + patch.len()].copy_from_slice(&patch);
    }
    drop(file);
    let token = MountToken::create(
        &sandbox,
        &cluster,
        json!({"name": "a", "directory": "a", "scope": "read"}),
    );
    let mount = token.mount(
        &sandbox,
        &format!("cache-dir={}", sandbox.path("cache").display()),
    );
    let file = open_uncached(&mount.path("patched"));
    let mut block = [0; 8192];
    for _ in 0..40 {
        let at = 4096 * random.below(500) as usize;
        file.read_exact_at(&mut block, at as u64).expect("read");
        assert!(block == patched[at..at + block.len()], "at {at}");
    }
    drop(file);
    assert!(fs::read(mount.path("patched")).expect("read") == patched);
    assert!(fs::read(mount.path("original")).expect("read") == original);
    mount.unmount();
    all.unmount();
}

#[test]
fn hard_links_change_nothing_outside() {
    let sandbox = Sandbox::light("confined-links");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let all = cluster.mount();
    let run = |script: &str| shell(&cluster.script_in(all.directory(), &format!("exec 2>&1; {script}")));
    run(
        "mkdir -p top/one; cd top; echo original >one/f; cp -al one two; cp -al one archive
        quorumfs token create probe --mount --directory /top/one 2>&1 | grep 'hard links'
        quorumfs snapshot create linked",
    );
    for directory in ["top/one", "top/two"] {
        let fields = json!({"name": "a", "directory": directory, "scope": "write"});
        let mount = MountToken::create(&sandbox, &cluster, fields).mount(&sandbox, "");
        let script = "grep original f; mv f g; mv g f
            fails 'not permitted' chmod 600 f
            fails 'not permitted' sh -c 'echo lost >f'
            fails 'not permitted' sh -c 'echo lost 1<>f'
            cp f copy; mv copy f; ln f inside; echo changed >f; sync f";
        shell(&cluster.script_in(mount.directory(), script));
    }
    assert_eq!(run("cat top/*/f"), "original\nchanged\nchanged\n");
    run("quorumfs restore top --at linked; test top/one/f -ef top/two/f");
}

#[test]
fn a_restore_revives_a_token() {
    let sandbox = Sandbox::light("confined-restore");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let all = cluster.mount();
    let run = |script: &str| shell(&cluster.script_in(all.directory(), &format!("exec 2>&1; {script}")));
    run(
        "mkdir -p private/a; echo plan >private/a/f; quorumfs snapshot create sunday; mv private old; sync .",
    );
    let token = MountToken::create(
        &sandbox,
        &cluster,
        json!({"name": "a", "directory": "old/a", "scope": "write"}),
    );
    run(
        "mv old top; quorumfs snapshot create monday; quorumfs token list | grep '/top/a .*(mount)'
        quorumfs rm -r top; quorumfs restore top --at monday --to elsewhere; quorumfs restore private --at sunday
        mkdir -p top/a; sync top; quorumfs token list | grep 'directory deleted'
        quorumfs restore top --at monday; fails 'still has mount tokens' quorumfs token forget top/a",
    );
    let mount = token.mount(&sandbox, "");
    for path in ["f", ".snapshots/monday/f"] {
        assert_eq!(fs::read(mount.path(path)).expect("read"), b"plan\n");
    }
    mount.unmount();
    token.revoke(&cluster);
    assert_eq!(run("quorumfs token forget"), "/top/a\n");
    run("fails cross-device ln top/a/f link; quorumfs token forget top/a; ln top/a/f link");
}

#[test]
fn closed_files_move_with_their_directory() {
    let sandbox = Sandbox::light("confined-move");
    let cluster = Cluster::start(&sandbox);
    let all = cluster.mount();
    let run = |script: &str| shell(&cluster.script_in(all.directory(), &format!("exec 2>&1; {script}")));
    run("mkdir a; sync .");
    let token = MountToken::create(
        &sandbox,
        &cluster,
        json!({"name": "a", "directory": "a", "scope": "write"}),
    );
    let mount = token.mount(&sandbox, "");
    // In some of the rounds, the move comes between a creation and its response.
    for round in 0..20 {
        run(&format!(
            "mkdir a/{round}; sync a; quorumfs quota set a/{round} --inodes 100000"
        ));
        let directory = File::open(mount.path(round.to_string())).expect("open");
        let inside = format!("/proc/self/fd/{}", directory.as_raw_fd());
        let (sender, closed) = mpsc::channel();
        let moved = all.path(format!("moved-{round}"));
        std::thread::scope(|scope| {
            scope.spawn(move || {
                (0..)
                    .take_while(|file| {
                        write_closed(&Path::new(&inside).join(file.to_string()), b"data").is_ok()
                    })
                    .for_each(|file: u32| sender.send(file).expect("send"));
            });
            closed.recv_timeout(HANG).expect("a first file");
            fs::rename(all.path(format!("a/{round}")), &moved).expect("rename");
        });
        for file in closed {
            let content = fs::read(moved.join(file.to_string()));
            assert_eq!(
                content.ok().as_deref(),
                Some(&b"data"[..]),
                "round {round}, file {file}"
            );
        }
    }
}
