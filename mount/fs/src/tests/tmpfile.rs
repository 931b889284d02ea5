//! Files that are created with O_TMPFILE.

use bytes::Bytes;
use quorumfs_memory::MemoryCluster;
use quorumfs_proto::FsError;
use quorumfs_proto::command::{NewInode, NewKind, XattrMode};

use super::support::{
    ROOT, close, contents, mount, mount_with, pattern, read_write, without_commits_by_age, write,
};
use crate::{Durability, FsOptions, NewFile};

const NEW: NewFile = NewFile {
    mode: 0o666,
    umask: 0o077,
    uid: 7,
    gid: 8,
};

#[tokio::test]
async fn a_linked_tmpfile_is_complete_and_stays() {
    for durability in [Durability::Close, Durability::Fsync] {
        let cluster = MemoryCluster::new();
        let fs = mount_with(
            &cluster,
            1,
            FsOptions {
                durability,
                ..without_commits_by_age()
            },
        );
        let other = mount(&cluster, 2);
        let (file, opened) = fs.tmpfile(ROOT, NEW, read_write()).await.unwrap();
        assert_eq!((file.links, file.mode, file.uid, file.gid), (0, 0o600, 7, 8));
        write(&fs, opened.handle, 0, b"first").await;
        cluster.reclaim();
        assert_eq!(fs.link(file.inode, ROOT, b"file").await.unwrap().links, 1);
        assert_eq!(contents(&other, "file").await, b"first");
        write(&fs, opened.handle, 5, b" second").await;
        close(&fs, opened.handle).await;
        fs.flush_all().await.unwrap();
        cluster.reclaim();
        assert_eq!(contents(&other, "file").await, b"first second");
    }
}

#[tokio::test]
async fn tmpfile_is_freed() {
    for is_closed in [true, false] {
        let cluster = MemoryCluster::new();
        let fs = mount(&cluster, 1);
        let (_, opened) = fs.tmpfile(ROOT, NEW, read_write()).await.unwrap();
        write(&fs, opened.handle, 0, b"data").await;
        fs.flush_all().await.unwrap();
        cluster.reclaim();
        assert_eq!(cluster.inode_count(), 2);
        if is_closed {
            close(&fs, opened.handle).await;
            fs.flush_all().await.unwrap();
        } else {
            cluster.end_session(1);
        }
        cluster.reclaim();
        assert_eq!(cluster.inode_count(), 1, "closed: {is_closed}");
    }
}

#[tokio::test]
async fn a_tmpfile_inherits_the_group_and_the_default_acl() {
    let cluster = MemoryCluster::new();
    let fs = mount(&cluster, 1);
    let new = NewInode {
        kind: NewKind::Directory,
        mode: 0o2777,
        uid: 0,
        gid: 99,
    };
    let directory = fs.make_node(ROOT, b"shared", new, 0, &[]).await.unwrap().inode;
    // Owner, user 5, group, mask, others.
    let mut acl = 2u32.to_le_bytes().to_vec();
    for (tag, rights, id) in [(1, 6, !0), (2, 6, 5u32), (4, 4, !0), (16, 6, !0), (32, 0, !0)] {
        acl.extend([tag, 0, rights, 0]);
        acl.extend(id.to_le_bytes());
    }
    let acl = Bytes::from(acl);
    fs.set_xattr(
        directory,
        b"system.posix_acl_default",
        acl.clone(),
        XattrMode::Set,
    )
    .await
    .unwrap();
    let (file, _) = fs.tmpfile(directory, NEW, read_write()).await.unwrap();
    assert_eq!((file.mode, file.gid), (0o660, 99));
    assert_eq!(
        fs.get_xattr(file.inode, b"system.posix_acl_access").await,
        Ok(acl)
    );
}

#[tokio::test]
async fn a_tmpfile_that_has_lost_data_gets_no_name() {
    let cluster = MemoryCluster::new();
    let fs = mount(&cluster, 1);
    let (file, opened) = fs.tmpfile(ROOT, NEW, read_write()).await.unwrap();
    *cluster.put_fault.lock() = Some(FsError::NoSpace);
    write(&fs, opened.handle, 0, &pattern(100_000, 1)).await;
    assert_eq!(fs.link(file.inode, ROOT, b"file").await, Err(FsError::NoSpace));
    assert_eq!(fs.lookup(ROOT, b"file").await, Err(FsError::NotFound));
}
