//! fallocate, copy_file_range, and what new files inherit.

use quorumfs_proto::command::{FileRange, NewInode, NewKind, Privileges, XattrMode};
use quorumfs_proto::{AclKind, FsError, Operation};

use super::support::*;
use crate::{Allocation, NewFile};
use quorumfs_memory::MemoryCluster;

fn range(offset: u64, length: u64) -> FileRange {
    FileRange { offset, length }
}

/// Encodes an access control list of these tags, permissions and ids.
fn list(entries: &[(u8, u8, u32)]) -> Vec<u8> {
    let mut list = vec![2, 0, 0, 0];
    for (tag, permissions, id) in entries {
        list.extend([*tag, 0, *permissions, 0]);
        list.extend(id.to_le_bytes());
    }
    list
}

#[tokio::test]
async fn copy_includes_earlier_writes_and_moves_no_bytes() {
    let cluster = MemoryCluster::new();
    let fs = mount(&cluster, 1);
    let other = mount(&cluster, 2);
    let data = pattern(3 << 20, 1);
    let (_, source) = create(&fs, "source").await;
    for (at, part) in data.chunks(MIB as usize).enumerate() {
        write(&fs, source, at as u64 * MIB, part).await;
    }
    let (_, copy) = create(&fs, "copy").await;
    write(&fs, copy, 0, b"before").await;
    let share = |from, to| fs.copy_range(source, from, copy, to, Privileges::Keep);
    assert_eq!(share(range(10, u64::MAX >> 2), 6).await, Ok((3 << 20) - 10));
    let puts = cluster.puts.load(std::sync::atomic::Ordering::Relaxed);
    assert_eq!(puts, 3, "only the content of the source was put");
    assert_eq!(
        read(&fs, copy, 0, 16).await,
        [&b"before"[..], &data[10..20]].concat()
    );
    // A short range is copied faster by reading and writing.
    assert_eq!(share(range(0, 4096), 0).await, Err(FsError::NotSupported));
    assert_eq!(share(range(3 << 20, MIB), 0).await, Err(FsError::NotSupported));
    close(&fs, source).await;
    close(&fs, copy).await;
    assert_eq!(contents(&other, "copy").await, [b"before", &data[10..]].concat());
}

#[tokio::test]
async fn a_range_becomes_a_hole_or_extends_the_file() {
    let cluster = MemoryCluster::new();
    let fs = mount(&cluster, 1);
    let (inode, handle) = create(&fs, "file").await;
    write(&fs, handle, 0, &[7; 10_000]).await;
    let allocate = |at, clears, extends| {
        let how = Allocation { clears, extends };
        fs.allocate(handle, at, how, Privileges::Keep)
    };
    let size = async || fs.attributes(inode, None).await.unwrap().size;
    allocate(range(100, 200), true, false).await.unwrap();
    let mut expected = vec![7; 10_000];
    expected[100..300].fill(0);
    assert_eq!(read(&fs, handle, 0, 10_000).await, expected);
    allocate(range(9_000, 2_000), true, false).await.unwrap();
    assert_eq!(size().await, 10_000);
    allocate(range(9_000, 2_000), true, true).await.unwrap();
    assert_eq!(size().await, 11_000);
    allocate(range(0, 20_000), false, false).await.unwrap();
    assert_eq!(size().await, 11_000);
    allocate(range(0, 20_000), false, true).await.unwrap();
    assert_eq!(size().await, 20_000);
    expected.resize(20_000, 0);
    expected[9_000..].fill(0);
    assert_eq!(read(&fs, handle, 0, 30_000).await, expected);
    let beyond = allocate(range(1, u64::MAX >> 1), false, true).await;
    assert_eq!(beyond, Err(FsError::FileTooLarge));
    let too_much = allocate(range(0, 1 << 60), false, true).await;
    assert_eq!(too_much, Err(FsError::NoSpace));
    close(&fs, handle).await;
    assert_eq!(contents(&fs, "file").await, expected);
}

#[tokio::test]
async fn the_default_list_of_a_directory_replaces_the_umask() {
    let cluster = MemoryCluster::new();
    let fs = mount(&cluster, 1);
    let directory = NewInode {
        kind: NewKind::Directory,
        mode: 0o777,
        uid: 0,
        gid: 0,
    };
    let top = fs
        .make_node(ROOT, b"top", directory.clone(), 0o022, &[])
        .await
        .unwrap();
    assert_eq!(top.mode, 0o755);
    // user::rwx, user:1000:rw-, group::r-x, mask::rwx, other::---
    let list = list(&[(1, 7, !0), (2, 6, 1000), (4, 5, !0), (0x10, 7, !0), (0x20, 0, !0)]);
    let access = AclKind::Access.name();
    let default = AclKind::Default.name();
    fs.set_xattr(top.inode, default.as_bytes(), list.clone().into(), XattrMode::Set)
        .await
        .unwrap();
    let new = NewFile {
        mode: 0o666,
        umask: 0o077,
        uid: 0,
        gid: 0,
    };
    let made = fs.create_for(0, top.inode, b"file", new, read_write()).await;
    let (file, opened) = made.unwrap();
    assert_eq!(file.mode, 0o660);
    close(&fs, opened.handle).await;
    let below = fs
        .make_node(top.inode, b"below", directory, 0o077, &[])
        .await
        .unwrap();
    assert_eq!(below.mode, 0o770);
    assert_eq!(fs.get_xattr(below.inode, default.as_bytes()).await.unwrap(), list);
    assert_eq!(fs.list_xattrs(file.inode).await.unwrap(), [access]);
}

#[tokio::test]
async fn mode_equivalent_acl_needs_no_extra_command() {
    let cluster = MemoryCluster::new();
    let fs = mount_with(&cluster, 1, without_commits_by_age());
    let (inode, handle) = create(&fs, "copy").await;
    let commands = || cluster.commands.lock().len();
    let before = commands();
    // user::rw-, group::r--, other::---
    let list = list(&[(1, 6, !0), (4, 4, !0), (0x20, 0, !0)]);
    let access = AclKind::Access.name();
    let default = AclKind::Default.name();
    fs.remove_xattr(inode, default.as_bytes()).await.unwrap();
    fs.remove_xattr(inode, access.as_bytes()).await.unwrap();
    assert_eq!(commands(), before);
    fs.set_xattr(inode, access.as_bytes(), list.into(), XattrMode::Set)
        .await
        .unwrap();
    assert_eq!(fs.attributes(inode, None).await.unwrap().mode, 0o640);
    let last = cluster.commands.lock().last().cloned().unwrap();
    assert!(
        matches!(last.operations[..], [Operation::SetAttributes { .. }]),
        "{last:?}"
    );
    close(&fs, handle).await;
}
