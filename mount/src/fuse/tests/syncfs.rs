//! Only a program that is about to call syncfs(2) commits the mount by opening something.

use quorumfs_fs::{NewFile, Transfer, WritePosition};
use quorumfs_proto::command::Privileges;

use super::*;

/// Leaves a byte uncommitted. It bypasses the kernel, because a child would flush an inherited descriptor.
async fn write_pending(fs: &Arc<Filesystem>, name: &str) {
    let new = NewFile {
        mode: 0o644,
        umask: 0,
        uid: 0,
        gid: 0,
    };
    let creating = fs.create_for(0, InodeNumber::ROOT, name.as_bytes(), new, libc::O_WRONLY.into());
    let (_, opened) = creating.await.unwrap();
    let position = WritePosition::At(0);
    let writing = fs.write(
        opened.handle,
        position,
        "x".into(),
        Privileges::Keep,
        Transfer::default(),
    );
    writing.await.unwrap();
}

#[test]
fn only_callers_of_syncfs_commit() {
    let options = FsOptions {
        dirty_age_ms: 3_600_000,
        ..FsOptions::default()
    };
    let mount = MemoryCluster::new().mount_as(MsFlags::empty(), options);
    let programs = tempfile::tempdir().unwrap();
    for name in ["rpm", "pg_combinebackup", "rsync"] {
        symlink("/bin/sh", programs.path().join(name)).unwrap();
    }
    fs::write(mount.path("file"), "").unwrap();
    let commands = [
        ("sync -f .", true),
        ("sync -f file", true),
        ("sync file --file-system", true),
        ("rpm -c ': <.'", true),
        ("pg_combinebackup -c ': <.'", true),
        ("rpm -c ': <file'", false),
        ("rsync -c ': <.'", false),
        ("df .", false),
        ("dd if=file iflag=nonblock status=none", false),
        ("python3 -c 'import os; os.open(\".\", os.O_NONBLOCK)'", false),
    ];
    for (number, (command, commits)) in commands.into_iter().enumerate() {
        mount
            .runtime
            .block_on(write_pending(&mount.filesystem, &number.to_string()));
        quorumfs_tests::shell(&format!(
            "PATH={}:$PATH; cd {}; {command}",
            programs.path().display(),
            mount.directory().display()
        ));
        assert_eq!(mount.filesystem.dirty_bytes() == 0, commits, "{command}");
    }
}
