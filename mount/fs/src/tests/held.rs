//! Deferred creations of files: their cost in commands, and their visibility to other mounts.

use std::sync::Arc;

use bytes::Bytes;
use quorumfs_memory::MemoryCluster;
use quorumfs_proto::command::{AttributeChanges, NewInode, NewKind, Privileges, SetTime};
use quorumfs_proto::{FsError, InodeNumber, Timestamp};

use super::support::{ROOT, pattern, read_write, without_commits_by_age};
use crate::{Durability, Filesystem, FsOptions, Handle, NewFile, OpenFlags, Transfer, WritePosition};

const NEW_FILE: NewFile = NewFile {
    mode: 0o640,
    umask: 0,
    uid: 7,
    gid: 8,
};

pub(super) type Mount = Arc<Filesystem>;

fn mount(cluster: &Arc<MemoryCluster>, session: u64) -> Mount {
    mount_with(cluster, session, Durability::Close)
}

pub(super) fn mount_with(cluster: &Arc<MemoryCluster>, session: u64, durability: Durability) -> Mount {
    let options = FsOptions {
        durability,
        ..without_commits_by_age()
    };
    Filesystem::with_leases(cluster.connect(session), options, &Arc::default())
}

pub(super) async fn create(mount: &Mount, parent: InodeNumber, name: &str) -> (InodeNumber, Handle) {
    // As the kernel does.
    assert_eq!(
        mount.lookup(parent, name.as_bytes()).await.err(),
        Some(FsError::NotFound)
    );
    let flags = OpenFlags {
        exclusive: true,
        ..read_write()
    };
    let created = mount
        .create_for(0, parent, name.as_bytes(), NEW_FILE, flags)
        .await;
    let (attributes, opened) = created.unwrap();
    (attributes.inode, opened.handle)
}

pub(super) async fn write(mount: &Mount, handle: Handle, data: &[u8]) {
    let data = Bytes::copy_from_slice(data);
    let written = mount.write(
        handle,
        WritePosition::At(0),
        data,
        Privileges::Keep,
        Transfer::default(),
    );
    written.await.unwrap();
}

pub(super) async fn close(mount: &Mount, handle: Handle) -> Result<(), FsError> {
    let flushed = mount.flush(handle).await;
    mount.release(handle).await.unwrap();
    flushed
}

/// Whether the creation of `inode` is deferred.
fn is_held(mount: &Mount, inode: InodeNumber) -> bool {
    mount.leases().lock().queue.changes(inode)
}

/// Makes a directory and creates files in it until their names are deferred.
pub(super) async fn directory_of(mount: &Mount, name: &str) -> InodeNumber {
    let directory = NewInode {
        kind: NewKind::Directory,
        mode: 0o755,
        uid: 0,
        gid: 0,
    };
    let made = mount
        .make_node(ROOT, name.as_bytes(), directory, 0, &[])
        .await
        .unwrap();
    for number in 0.. {
        let (inode, handle) = create(mount, made.inode, &format!("first-{number}")).await;
        let is_held = is_held(mount, inode);
        close(mount, handle).await.unwrap();
        if is_held {
            return made.inode;
        }
        tokio::task::yield_now().await;
    }
    unreachable!()
}

#[tokio::test]
async fn removal_works_on_full_disks() {
    let cluster = MemoryCluster::new();
    let fs = mount(&cluster, 1);
    let directory = directory_of(&fs, "d").await;
    let (inode, handle) = create(&fs, directory, "new").await;
    assert!(is_held(&fs, inode));
    cluster.is_full.store(true, std::sync::atomic::Ordering::SeqCst);
    fs.unlink(directory, b"first-0").await.unwrap();
    assert_eq!(close(&fs, handle).await, Err(FsError::NoSpace));
}

#[tokio::test]
async fn uncreated_file_awaits_no_space() {
    let cluster = MemoryCluster::new();
    let fs = mount(&cluster, 1);
    let directory = directory_of(&fs, "d").await;
    let (inode, handle) = create(&fs, directory, "new").await;
    write(&fs, handle, b"data").await;
    assert!(is_held(&fs, inode));
    cluster.is_full.store(true, std::sync::atomic::Ordering::SeqCst);
    assert_eq!(close(&fs, handle).await, Err(FsError::NoSpace));
    cluster.is_full.store(false, std::sync::atomic::Ordering::SeqCst);
    assert_eq!((fs.flush_all().await, fs.dirty_bytes()), (Ok(()), 0));
}

#[tokio::test]
async fn an_extracted_file_takes_one_command() {
    let cluster = MemoryCluster::new();
    let fs = mount(&cluster, 1);
    let directory = directory_of(&fs, "d").await;
    let content = pattern(3000, 1);
    let before = cluster.commands.lock().len();
    let time = Timestamp::from_unix_ns(1_000_000_007);
    for number in 0..20 {
        let (inode, handle) = create(&fs, directory, &format!("f{number}")).await;
        write(&fs, handle, &content).await;
        for changes in [
            AttributeChanges {
                mtime: Some(SetTime::At(time)),
                atime: Some(SetTime::At(time)),
                ..AttributeChanges::default()
            },
            AttributeChanges {
                uid: Some(1000),
                gid: Some(1001),
                ..AttributeChanges::default()
            },
            AttributeChanges {
                mode: Some(0o4755),
                ..AttributeChanges::default()
            },
        ] {
            fs.set_attributes(inode, Some(handle), changes).await.unwrap();
        }
        close(&fs, handle).await.unwrap();
    }
    let commands = cluster.commands.lock().len() - before;
    assert!(
        commands <= 21,
        "{commands} commands for 20 files, and one that reserves numbers"
    );

    let other = mount(&cluster, 2);
    let found = other.lookup(directory, b"f7").await.unwrap();
    assert_eq!(
        (found.size, found.mode, found.uid, found.gid),
        (3000, 0o4755, 1000, 1001)
    );
    assert_eq!((found.mtime, found.atime, found.links), (time, time, 1));
    let opened = other
        .open(found.inode, OpenFlags::from(libc::O_RDONLY))
        .await
        .unwrap();
    let read = other.read(opened.handle, 0, 4096, Transfer::default()).await;
    assert_eq!(read.unwrap(), content);
}

#[tokio::test]
async fn p5_another_mount_sees_a_file_when_it_is_created() {
    let cluster = MemoryCluster::new();
    let one = mount(&cluster, 1);
    let other = mount(&cluster, 2);
    let directory = directory_of(&one, "d").await;
    for number in 0..50 {
        let name = format!("f{number}");
        let (inode, handle) = create(&one, directory, &name).await;
        let excluded = other
            .create_for(
                0,
                directory,
                name.as_bytes(),
                NewFile {
                    mode: 0o600,
                    umask: 0,
                    uid: 0,
                    gid: 0,
                },
                OpenFlags {
                    exclusive: true,
                    ..read_write()
                },
            )
            .await;
        assert_eq!(excluded.err(), Some(FsError::Exists), "{name}");
        let found = other.lookup(directory, name.as_bytes()).await.unwrap();
        assert_eq!((found.inode, found.mode, found.uid), (inode, 0o640, 7));
        close(&one, handle).await.unwrap();
    }
    let (_, open) = create(&one, directory, "open").await;
    assert_eq!(
        other.remove_directory(ROOT, b"d").await.err(),
        Some(FsError::NotEmpty),
        "it has names that are held back"
    );
    close(&one, open).await.unwrap();
}

#[tokio::test]
async fn a_file_can_be_used_by_name_before_it_is_closed() {
    let cluster = MemoryCluster::new();
    let fs = mount(&cluster, 1);
    let directory = directory_of(&fs, "d").await;
    let (inode, handle) = create(&fs, directory, "a").await;
    write(&fs, handle, b"text").await;
    let found = fs.lookup(directory, b"a").await.unwrap();
    assert_eq!((found.inode, found.size, found.links), (inode, 4, 1));
    let before = fs.attributes(directory, None).await.unwrap();
    assert!(before.mtime >= found.birth_time, "the directory has changed");
    fs.link(inode, directory, b"b").await.unwrap();
    fs.rename(
        directory,
        b"a",
        directory,
        b"c",
        quorumfs_proto::command::RenameMode::Replace,
    )
    .await
    .unwrap();
    let (_, unlinked) = create(&fs, directory, "short").await;
    fs.unlink(directory, b"short").await.unwrap();
    write(&fs, unlinked, b"still there").await;
    close(&fs, unlinked).await.unwrap();
    close(&fs, handle).await.unwrap();
    for (name, expected) in [("a", None), ("b", Some(4)), ("c", Some(4)), ("short", None)] {
        let found = fs.lookup(directory, name.as_bytes()).await;
        assert_eq!(found.ok().map(|found| found.size), expected, "{name}");
    }
}

#[tokio::test]
async fn a_synced_directory_has_all_names() {
    let cluster = MemoryCluster::new();
    let fs = mount(&cluster, 1);
    let directory = directory_of(&fs, "d").await;
    let (inode, handle) = create(&fs, directory, "a").await;
    assert!(is_held(&fs, inode));
    fs.fsync_directory(directory).await.unwrap();
    assert!(!is_held(&fs, inode));
    close(&fs, handle).await.unwrap();
}

#[tokio::test]
async fn with_durability_fsync_closes_are_committed_in_order() {
    const FILES: u64 = 300;
    let cluster = MemoryCluster::new();
    let fs = mount_with(&cluster, 1, Durability::Fsync);
    let other = mount(&cluster, 2);
    let directory = directory_of(&fs, "d").await;
    let writing = async {
        for number in 0..FILES {
            let (_, handle) = create(&fs, directory, &format!("f{number}")).await;
            write(&fs, handle, &pattern(50, number)).await;
            close(&fs, handle).await.unwrap();
            if number % 7 == 0 {
                tokio::task::yield_now().await;
            }
        }
    };
    let watching = async {
        // Check the state that a crash at any moment would leave: no missing or empty file precedes a
        // complete one.
        for _ in 0..40 {
            let mut sizes = Vec::new();
            for number in (0..FILES).rev() {
                let found = other.lookup(directory, format!("f{number}").as_bytes()).await;
                sizes.push(found.map_or(0, |found| found.size));
            }
            let first_whole = sizes.iter().position(|size| *size == 50).unwrap_or(sizes.len());
            assert!(sizes[first_whole..].iter().all(|size| *size == 50), "{sizes:?}");
            tokio::task::yield_now().await;
        }
    };
    tokio::join!(writing, watching);
    fs.fsync_directory(directory).await.unwrap();
    let found = other
        .lookup(directory, format!("f{}", FILES - 1).as_bytes())
        .await;
    assert_eq!(found.unwrap().size, 50);
}
