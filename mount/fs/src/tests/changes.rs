//! With `durability=fsync`, deferred changes take few commands and behave like direct ones.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;
use proptest::sample::select;
use quorumfs_client::WriteBackHolder as _;
use quorumfs_memory::MemoryCluster;
use quorumfs_proto::command::{AttributeChanges, NewInode, NewKind, RenameMode, SetTime, XattrMode};
use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber, SymlinkTarget, Timestamp};

use super::held::{Mount, close, create, directory_of, mount_with, write};
use super::support::{ROOT, pattern, read_write};
use super::teams::{ACCESS, DEFAULT, acl_for};
use crate::write_back::Holder;
use crate::{Durability, NewFile, OpenFlags, Transfer};

const LABEL: &[u8] = b"user.label";
const NEW_FILE: NewFile = NewFile {
    mode: 0o640,
    umask: 0,
    uid: 7,
    gid: 8,
};

fn new_inode(kind: NewKind) -> NewInode {
    NewInode {
        kind,
        mode: 0o755,
        uid: 1,
        gid: 2,
    }
}

#[tokio::test]
async fn committed_content_counts_although_the_clock_of_the_mount_was_ahead() {
    let fs = mount_with(&MemoryCluster::new(), 1, Durability::Fsync);
    let (_, handle) = create(&fs, ROOT, "file").await;
    let mut predicted = fs.known_attributes(handle).unwrap();
    predicted.ctime.seconds += 3600;
    fs.mount.open.update(&[predicted]);
    write(&fs, handle, b"content").await;
    fs.fsync(handle).await.unwrap();
    assert_eq!(fs.known_attributes(handle).unwrap().size, 7);
}

#[tokio::test]
async fn idle_lease_exposes_only_its_files() {
    let fs = mount_with(&MemoryCluster::new(), 1, Durability::Fsync);
    let queue = Holder(Arc::downgrade(fs.write_back()), Durability::Fsync);
    let is_private = |inode| fs.leases().lock().queue.is_private(inode);
    let idle = directory_of(&fs, "idle").await;
    let busy = directory_of(&fs, "busy").await;
    let (in_idle, _) = create(&fs, idle, "file").await;
    let (moved, _) = create(&fs, busy, "moved").await;
    assert_eq!(fs.lookup(idle, b"moved").await.err(), Some(FsError::NotFound));
    fs.rename(busy, b"moved", idle, b"moved", RenameMode::Replace)
        .await
        .unwrap();
    let (exchanged, _) = create(&fs, busy, "exchanged").await;
    create(&fs, idle, "other").await;
    fs.rename(idle, b"other", busy, b"exchanged", RenameMode::Exchange)
        .await
        .unwrap();
    fs.fsync_directory(idle).await.unwrap();
    assert!(is_private(exchanged));
    let (in_busy, _) = create(&fs, busy, "file").await;
    queue.commit_for_idle(&[idle]).await;
    assert!(fs.leases().lock().queue.is_empty());
    assert_eq!(
        [in_idle, moved, exchanged, in_busy].map(is_private),
        [false, false, false, true]
    );

    // The new directory has no lease of its own before its commit.
    assert_eq!(fs.lookup(busy, b"new").await.err(), Some(FsError::NotFound));
    let new = fs
        .make_node(busy, b"new", new_inode(NewKind::Directory), 0, &[])
        .await
        .unwrap();
    let (in_new, _) = create(&fs, new.inode, "file").await;
    assert!(is_private(in_new));
    queue.commit_for_idle(&[busy]).await;
    assert!(!is_private(in_new));
}

#[tokio::test]
async fn a_tree_is_made_and_removed_in_a_few_commands() {
    const DIRECTORIES: usize = 30;
    const FILES: usize = 10;
    let cluster = MemoryCluster::new();
    let fs = mount_with(&cluster, 1, Durability::Fsync);
    let top = directory_of(&fs, "top").await;
    fs.fsync_directory(top).await.unwrap();
    let commands = || cluster.commands.lock().len();
    let before = commands();
    let mut made = Vec::new();
    for number in 0..DIRECTORIES {
        let name = format!("d{number}");
        assert_eq!(
            fs.lookup(top, name.as_bytes()).await.err(),
            Some(FsError::NotFound)
        );
        let directory = fs.make_node(top, name.as_bytes(), new_inode(NewKind::Directory), 0, &[]);
        let directory = directory.await.unwrap().inode;
        for number in 0..FILES {
            let (_, handle) = create(&fs, directory, &format!("new-{number}")).await;
            write(&fs, handle, &pattern(100, 1)).await;
            close(&fs, handle).await.unwrap();
            let (from, to) = (format!("new-{number}"), format!("f{number}"));
            let renamed = fs.rename(
                directory,
                from.as_bytes(),
                directory,
                to.as_bytes(),
                RenameMode::Replace,
            );
            renamed.await.unwrap();
        }
        made.push((name, directory));
        // Inode numbers are reserved by a background task.
        for _ in 0..20 {
            tokio::task::yield_now().await;
        }
    }
    fs.fsync_directory(top).await.unwrap();
    let for_making = commands() - before;
    // The 930 changes need one command per 120, plus a few commands that are sent before a batch is full.
    assert!(for_making < 30, "{for_making} commands");

    let before = commands();
    for (name, directory) in made {
        for number in 0..FILES {
            let name = format!("f{number}");
            fs.unlink(directory, name.as_bytes()).await.unwrap();
        }
        fs.remove_directory(top, name.as_bytes()).await.unwrap();
    }
    fs.fsync_directory(top).await.unwrap();
    let for_removing = commands() - before;
    assert!(for_removing < 20, "{for_removing} commands");
    let other = mount_with(&cluster, 2, Durability::Close);
    assert_eq!(other.lookup(top, b"d0").await.err(), Some(FsError::NotFound));
}

#[tokio::test]
async fn p5_every_name_of_a_file_tells_how_many_it_has() {
    let cluster = MemoryCluster::new();
    let fs = mount_with(&cluster, 1, Durability::Fsync);
    let other = mount_with(&cluster, 2, Durability::Close);
    let top = directory_of(&fs, "top").await;
    let (file, handle) = create(&other, ROOT, "first").await;
    close(&other, handle).await.unwrap();
    let links = async || other.lookup(ROOT, b"first").await.unwrap().links;
    assert_eq!(links().await, 1);
    fs.lookup(ROOT, b"first").await.unwrap();
    assert!(fs.lookup(top, b"second").await.is_err());
    fs.link(file, top, b"second").await.unwrap();
    assert_eq!(links().await, 2);
    fs.unlink(top, b"second").await.unwrap();
    assert_eq!(links().await, 1);
}

#[derive(Clone, Copy, Debug)]
struct Place {
    directory: usize,
    name: u8,
}

#[derive(Clone, Debug)]
enum Change {
    MakeDirectory,
    Create { bytes: usize },
    Overwrite { bytes: usize },
    Symlink,
    Link { to: Place },
    Rename { to: Place, mode: RenameMode },
    Unlink,
    RemoveDirectory,
    SetMode(u16),
    SetTime,
    SetAcl { name: &'static [u8], group: u32 },
    Label(XattrMode),
    RemoveXattr(&'static [u8]),
    SyncDirectory,
}

fn place() -> impl Strategy<Value = Place> {
    (0..3_usize, 0..4_u8).prop_map(|(directory, name)| Place { directory, name })
}

fn change() -> impl Strategy<Value = Change> {
    let mode = prop_oneof![
        4 => Just(RenameMode::Replace),
        1 => Just(RenameMode::NoReplace),
        1 => Just(RenameMode::Exchange),
    ];
    prop_oneof![
        3 => Just(Change::MakeDirectory),
        6 => (0..300_usize).prop_map(|bytes| Change::Create { bytes }),
        4 => (1..600_usize).prop_map(|bytes| Change::Overwrite { bytes }),
        1 => Just(Change::Symlink),
        2 => place().prop_map(|to| Change::Link { to }),
        5 => (place(), mode).prop_map(|(to, mode)| Change::Rename { to, mode }),
        4 => Just(Change::Unlink),
        2 => Just(Change::RemoveDirectory),
        2 => (0..0o1000_u16).prop_map(Change::SetMode),
        1 => Just(Change::SetTime),
        3 => (select(&[ACCESS, DEFAULT][..]), 0..3_u32).prop_map(|(name, group)| Change::SetAcl { name, group }),
        3 => select(&[XattrMode::Set, XattrMode::Create, XattrMode::Replace][..]).prop_map(Change::Label),
        2 => select(&[ACCESS, DEFAULT, LABEL][..]).prop_map(Change::RemoveXattr),
        1 => Just(Change::SyncDirectory),
    ]
}

/// Looks up directory `number`: the root for 0, otherwise one of two subdirectories that were created
/// beforehand.
async fn directory(fs: &Mount, number: usize) -> Result<InodeNumber, FsError> {
    match number {
        0 => Ok(ROOT),
        _ => Ok(fs.lookup(ROOT, format!("top-{number}").as_bytes()).await?.inode),
    }
}

async fn make(fs: &Mount, at: Place, change: &Change) -> Result<(), FsError> {
    let parent = directory(fs, at.directory).await?;
    let name = [b'a' + at.name];
    // Look up the name first, as the kernel does. It never asks to create a name that exists.
    let found = fs.lookup(parent, &name).await;
    let must_be_new = matches!(
        change,
        Change::MakeDirectory | Change::Create { .. } | Change::Symlink
    );
    match &found {
        Ok(_) if must_be_new => return Err(FsError::Exists),
        Err(error) if !must_be_new => return Err(*error),
        _ => {}
    }
    match change {
        Change::MakeDirectory => {
            let made = fs.make_node(parent, &name, new_inode(NewKind::Directory), 0, &[]);
            made.await.map(drop)
        }
        Change::Symlink => {
            let target = SymlinkTarget::new(b"somewhere".to_vec()).unwrap();
            let made = fs.make_node(parent, &name, new_inode(NewKind::Symlink(target)), 0, &[]);
            made.await.map(drop)
        }
        Change::Create { bytes } => {
            let flags = OpenFlags {
                exclusive: true,
                ..read_write()
            };
            let (_, opened) = fs.create_for(0, parent, &name, NEW_FILE, flags).await?;
            if *bytes > 0 {
                write(fs, opened.handle, &pattern(*bytes, 3)).await;
            }
            close(fs, opened.handle).await
        }
        Change::Overwrite { bytes } => {
            let handle = fs.open(found?.inode, read_write()).await?.handle;
            write(fs, handle, &pattern(*bytes, 3)).await;
            close(fs, handle).await
        }
        Change::Link { to } => {
            let to_parent = directory(fs, to.directory).await?;
            let to_name = [b'a' + to.name];
            fs.link(found?.inode, to_parent, &to_name).await.map(drop)
        }
        Change::Rename { to, mode } => {
            let to_parent = directory(fs, to.directory).await?;
            let to_name = [b'a' + to.name];
            let renamed = fs.rename(parent, &name, to_parent, &to_name, *mode);
            renamed.await.map(drop)
        }
        Change::Unlink => fs.unlink(parent, &name).await,
        Change::RemoveDirectory => fs.remove_directory(parent, &name).await,
        Change::SetMode(mode) => {
            let changes = AttributeChanges {
                mode: Some(*mode),
                ..AttributeChanges::default()
            };
            fs.set_attributes(found?.inode, None, changes).await.map(drop)
        }
        Change::SetTime => {
            let changes = AttributeChanges {
                mtime: Some(SetTime::At(Timestamp::from_unix_ns(5))),
                ..AttributeChanges::default()
            };
            fs.set_attributes(found?.inode, None, changes).await.map(drop)
        }
        Change::SetAcl { name, group } => {
            let inode = if *name == DEFAULT { parent } else { found?.inode };
            fs.set_xattr(inode, name, acl_for(*group), XattrMode::Set).await
        }
        Change::Label(mode) => {
            fs.set_xattr(found?.inode, LABEL, format!("{at:?}").into(), *mode)
                .await
        }
        Change::RemoveXattr(name) => {
            let inode = if *name == DEFAULT { parent } else { found?.inode };
            fs.remove_xattr(inode, name).await
        }
        Change::SyncDirectory => fs.fsync_directory(parent).await,
    }
}

/// Returns the attributes that applications see, except those that differ between two clusters.
async fn seen(fs: &Mount, found: Attributes) -> String {
    let mut content = Vec::new();
    if found.kind == FileKind::File {
        let opened = fs
            .open(found.inode, OpenFlags::from(libc::O_RDONLY))
            .await
            .unwrap();
        let read = fs.read(opened.handle, 0, 4096, Transfer::default());
        content = read.await.unwrap().to_vec();
        close(fs, opened.handle).await.unwrap();
    }
    let xattrs = fs.xattrs(found.inode).await.unwrap();
    let is_set = found.mtime == Timestamp::from_unix_ns(5);
    format!(
        "{:?} {:o} {} {} links {} size {} is_set {is_set} content {} {} {xattrs:?}",
        found.kind,
        found.mode,
        found.uid,
        found.gid,
        found.links,
        found.size,
        content.len(),
        content == pattern(content.len(), 3),
    )
}

/// Returns everything in the three directories.
async fn tree(fs: &Mount) -> BTreeMap<String, String> {
    let mut tree = BTreeMap::new();
    for number in 0..3 {
        let parent = directory(fs, number).await.unwrap();
        let attributes = fs.attributes(parent, None).await.unwrap();
        tree.insert(format!("{number}"), seen(fs, attributes).await);
        for name in b'a'..b'e' {
            if let Ok(found) = fs.lookup(parent, &[name]).await {
                tree.insert(format!("{number}/{}", name as char), seen(fs, found).await);
            }
        }
    }
    tree
}

async fn is_like_strict(steps: Vec<(usize, Place, Change, bool)>) {
    let cluster = MemoryCluster::new();
    let reference = MemoryCluster::new();
    let mounts = [Durability::Fsync, Durability::Close, Durability::Fsync];
    let mounts: Vec<Mount> = (1..)
        .zip(mounts)
        .map(|(session, durability)| mount_with(&cluster, session, durability))
        .collect();
    let strict = mount_with(&reference, 1, Durability::Close);
    for fs in [&mounts[0], &strict] {
        for name in [b"top-1", b"top-2"] {
            assert!(fs.lookup(ROOT, name).await.is_err());
            fs.make_node(ROOT, name, new_inode(NewKind::Directory), 0, &[])
                .await
                .unwrap();
        }
    }
    for (number, (who, place, change, looks)) in steps.iter().enumerate() {
        let fs = &mounts[*who];
        let done = (
            make(fs, *place, change).await,
            make(&strict, *place, change).await,
        );
        assert_eq!(done.0, done.1, "step {number}");
        // Most steps make as few queries as applications do, so that many changes are deferred.
        if *looks {
            assert_eq!(
                tree(fs).await,
                tree(&strict).await,
                "on the same mount, step {number}"
            );
        }
    }
    let expected = tree(&strict).await;
    for fs in [&mounts[1], &mounts[0], &mounts[2]] {
        assert_eq!(tree(fs).await, expected, "after all steps");
    }
    for fs in &mounts {
        fs.flush_all().await.unwrap();
        assert!(fs.leases().lock().queue.is_empty());
        assert_eq!(tree(fs).await, expected, "after everything is committed");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 80, ..ProptestConfig::default() })]

    #[test]
    fn p5_deferred_changes_match_direct_ones(
        steps in prop::collection::vec(
            (prop_oneof![8 => Just(0_usize), 1 => Just(1), 1 => Just(2)], place(), change(), prop::bool::weighted(0.1)),
            1..60,
        )
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(is_like_strict(steps));
    }
}
