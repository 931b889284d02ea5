//! Snapshots, as mounts show them in `.snapshots` of every directory.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::Ordering;

use nix::mount::MsFlags;
use quorumfs_fs::FsOptions;
use quorumfs_memory::MemoryCluster;
use quorumfs_proto::InodeNumber;
use quorumfs_tests::Random;
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::shell::{FAILS, shell};
use quorumfs_tests::tree::{self, TreeSize};

use super::Mounting as _;

/// Runs `script` in `folder`; it may use [`FAILS`].
#[track_caller]
fn shell_in(folder: &Path, script: &str) -> String {
    shell(&format!("cd '{}'\n{FAILS}\n{script}", folder.display()))
}

#[test]
fn every_directory_shows_itself_as_it_was_and_refuses_changes() {
    let outside = tempfile::tempdir().expect("make a folder");
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    let other = cluster.mount_holding_back();
    let original = outside.path().join("original");
    tree::make(
        &original,
        TreeSize {
            files: 40,
            bytes: 1 << 20,
        },
        &mut Random::announced(),
    );
    let run = |script: &str| shell_in(mount.directory(), script);
    run(&format!("cp -a '{}' tree", original.display()));
    run("mkdir -p a/b; echo then >a/b/letter; setfacl -m u:10:r a/b/letter
        truncate -s 1G a/sparse; echo end >>a/sparse; head -c 300000 /dev/urandom >a/large");
    assert_eq!(fs::read_dir(other.path(".snapshots")).expect("list").count(), 0);
    fs::create_dir(mount.path(".snapshots/then")).expect("make a snapshot");
    run("rm -rf tree; echo now >a/b/letter; setfacl -b a/b/letter; mkdir later");

    tree::assert_equal(&original, &other.path(".snapshots/then/tree"));
    for (script, said) in [
        (
            "cat a/b/.snapshots/then/letter .snapshots/then/a/b/letter a/b/letter",
            "then\nthen\nnow\n",
        ),
        (
            "ls -A a/b; ls a/b/.snapshots; fails 'No such' ls later/.snapshots",
            "letter\nthen\n",
        ),
        (
            "getfacl -cn a/b/.snapshots/then/letter | grep :10:",
            "user:10:r--\n",
        ),
        (
            "stat -c %b a/.snapshots/then/sparse; tail -c 4 a/.snapshots/then/sparse",
            "1\nend\n",
        ),
        (
            "cp a/.snapshots/then/large copy; cmp copy a/large; flock -s a/.snapshots/then/large true",
            "",
        ),
        (
            "stat -c %i a/b .snapshots/then/a/b a/b/.snapshots/then | uniq | wc -l",
            "2\n",
        ),
        // Reaching the same directory by another path does not change the shell's working directory.
        (
            "cd a/b/.snapshots/then; ls $OLDPWD/.snapshots/then/a/b; /bin/pwd -P | grep -o a/b/.*; ls ..",
            "letter\na/b/.snapshots/then\nthen\n",
        ),
    ] {
        assert_eq!(run(script), said, "{script}");
    }
    let refused = "for change in 'touch new' 'touch large' 'rm large' 'rmdir b' 'mkdir new' 'chmod 0 b' 'mv large b' 'truncate -s 0 large' \
        'ln large ../../linked' 'setfattr -n user.a -v b large' 'mkdir ../new' 'rmdir ../then'; do fails Read-only $change; done
        fails 'No such' ls .snapshots; cd ../../..; fails exists mkdir a/.snapshots
        fails Invalid mkdir .snapshots/12:00; fails denied setpriv --reuid 7 rmdir .snapshots/then";
    for mount in [&mount, &other] {
        shell_in(&mount.path("a/.snapshots/then"), refused);
    }
    let part = FsOptions {
        root: InodeNumber(fs::metadata(mount.path("a/b")).expect("stat").ino()),
        ..FsOptions::default()
    };
    let below = cluster.mount_as(MsFlags::empty(), part);
    assert_eq!(
        fs::read(below.path(".snapshots/then/letter")).expect("read"),
        b"then\n"
    );

    let read = || fs::read(other.path("a/b/.snapshots/then/letter"));
    let asked = || cluster.queries.load(Ordering::Relaxed);
    wait_for("it is read from memory", HANG, || {
        (asked(), read().is_ok()) == (asked(), true)
    });
    run("rmdir .snapshots/then");
    assert!(read().is_err(), "the other mount has forgotten it at once");
    run("mkdir .snapshots/then");
    assert_eq!(read().expect("read"), b"now\n");
    below.unmount();
    other.unmount();
    mount.unmount();
}

#[test]
fn snapshot_grants_no_new_access() {
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    shell_in(
        mount.directory(),
        "mkdir -p private/moved opened/below team/moved listed/moved
        for d in */*; do echo secret >$d/file; done
        chmod 700 private opened; chgrp 500 team; chmod 750 team listed; setfacl -m u:1008:x,u:1009:r,g:500:x listed
        cp /usr/bin/id tool; cp tool plain; chmod 4755 tool
        mkdir .snapshots/then
        rm */*/file tool; chmod 755 opened
        for d in private team listed; do mv $d/moved from-$d; done
        as() { uid=$1 groups=$2; shift 2; setpriv --reuid $uid --regid $uid --groups $groups \"$@\"; }
        for d in from-private opened/below from-team from-listed; do
            cat $d/.snapshots/then/file
            ls -l $d/.snapshots
            fails denied as 1007 1007 cat $d/.snapshots/then/file
        done
        as 1007 500 cat from-team/.snapshots/then/file from-listed/.snapshots/then/file
        as 1008 1008 cat from-listed/.snapshots/then/file
        fails denied as 1009 500 cat from-listed/.snapshots/then/file
        as 1007 1007 --inh-caps +dac_read_search --ambient-caps +dac_read_search cat from-private/.snapshots/then/file
        fails denied as 1007 1007 .snapshots/then/tool -u
        test -u .snapshots/then/tool
        test $(as 1007 1007 .snapshots/then/plain -u) = 1007",
    );
    // A mount of a subdirectory lets users bypass inaccessible directories above it, even in snapshots, but
    // only while those directories are still its ancestors.
    shell_in(
        mount.directory(),
        "mkdir private/shared; echo text >private/shared/file; mkdir .snapshots/later",
    );
    for (path, script) in [
        (
            "from-private",
            "fails denied setpriv --reuid 1007 cat .snapshots/then/file",
        ),
        (
            "opened/below",
            "fails denied setpriv --reuid 1007 cat .snapshots/then/file",
        ),
        ("private/shared", "setpriv --reuid 1007 cat .snapshots/later/file"),
    ] {
        let root = InodeNumber(fs::metadata(mount.path(path)).expect("stat").ino());
        shell_in(
            cluster
                .mount_as(
                    MsFlags::empty(),
                    FsOptions {
                        root,
                        ..FsOptions::default()
                    },
                )
                .directory(),
            script,
        );
    }
}

#[test]
fn a_real_entry_can_have_the_name_of_the_snapshots() {
    let cluster = MemoryCluster::new();
    let mount = cluster.mount_holding_back();
    let script = "mkdir old; echo then >old/letter; mkdir .snapshots/then
        mkdir -p new/.snapshots; echo real >new/.snapshots/file; cp -a new copy; mkdir .snapshots/later
        cat copy/.snapshots/file .snapshots/later/new/.snapshots/file old/.snapshots/then/letter";
    assert_eq!(shell_in(mount.directory(), script), "real\nreal\nthen\n");
    let named = |snapshots_name| {
        cluster.mount_as(
            MsFlags::empty(),
            FsOptions {
                snapshots_name,
                ..FsOptions::default()
            },
        )
    };
    let renamed = named(quorumfs_proto::Name::new(".history").ok());
    let script = "fails 'No such' ls old/.snapshots; cat new/.history/later/.snapshots/file";
    assert_eq!(shell_in(renamed.directory(), script), "real\n");
    shell_in(
        named(None).directory(),
        "fails 'No such' ls .snapshots; mkdir old/.snapshots",
    );
}

#[test]
fn a_mount_of_a_subdirectory_changes_snapshots_only_on_request() {
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    shell_in(mount.directory(), "mkdir part .snapshots/then");
    let part = |manages_snapshots| {
        let root = InodeNumber(fs::metadata(mount.path("part")).expect("stat").ino());
        cluster.mount_as(
            MsFlags::empty(),
            FsOptions {
                root,
                manages_snapshots,
                ..FsOptions::default()
            },
        )
    };
    shell_in(
        part(false).directory(),
        "fails Read-only mkdir .snapshots/new; fails Read-only rmdir .snapshots/then",
    );
    shell_in(
        part(true).directory(),
        "rmdir .snapshots/then; mkdir .snapshots/new",
    );
    assert_eq!(shell_in(mount.directory(), "ls .snapshots"), "new\n");
}

#[test]
fn anonymous_caller_enters_only_unrestricted_snapshots() {
    let access = crate::options::Access::Idmapped;
    let mount = super::mount_for(
        &MemoryCluster::new(),
        1,
        MsFlags::empty(),
        FsOptions::default(),
        access,
    );
    shell_in(
        mount.directory(),
        "all='owner group listed public'
        for d in $all; do mkdir -p $d/moved; echo secret >$d/moved/file; done
        chown 1007 owner; chmod 055 owner; chgrp 1007 group; chmod 705 group
        setfacl -m u:1007:r listed; setfacl -m u:1008:x public
        mkdir .snapshots/then
        for d in $all; do mv $d/moved from-$d; done
        visit() { setpriv --reuid 1007 --regid 1007 --clear-groups cat from-$1/.snapshots/then/file; }
        for d in owner group listed; do cat from-$d/.snapshots/then/file; fails denied visit $d; done
        visit public",
    );
    mount.unmount();
}
