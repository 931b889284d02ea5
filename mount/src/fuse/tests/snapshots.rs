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
    let (mount, other) = (cluster.mount(), cluster.mount_holding_back());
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
            "ls -A a/b; ls a/b/.snapshots; ls later/.snapshots",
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
        // The same directory by another entrance does not move the shell.
        (
            "cd a/b/.snapshots/then; ls $OLDPWD/.snapshots/then/a/b; /bin/pwd -P | grep -o a/b/.*; ls ..",
            "letter\na/b/.snapshots/then\nthen\n",
        ),
    ] {
        assert_eq!(run(script), said, "{script}");
    }
    let refused = "for change in 'touch new' 'touch large' 'rm large' 'rmdir b' 'mkdir new' 'chmod 0 b' 'mv large b' 'truncate -s 0 large' \
        'ln large ../../linked' 'setfattr -n user.a -v b large' 'mkdir ../new' 'rmdir ../then'; do fails Read-only $change; done
        fails 'No such' ls .snapshots; cd ../../..; fails exists mkdir a/.snapshots; fails '' mv -T later a/.snapshots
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
