//! Extended attributes and ACLs cost no requests of their own, and a late change never widens access.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use quorumfs_proto::command::{AttributeChanges, RenameMode, XattrMode};
use quorumfs_proto::extras::VALUES_BYTES_MAX;
use quorumfs_proto::{Acl, FsError, InodeNumber};

use super::closes::{content, leased_file, overwrite, two_mounts};
use super::held::{Mount, close, create, directory_of, write};
use super::rejections::{find, incident, text_at};
use super::support::ROOT;

pub(super) const ACCESS: &[u8] = b"system.posix_acl_access";
pub(super) const DEFAULT: &[u8] = b"system.posix_acl_default";

/// Returns an ACL that gives all rights to the owner and to `group`.
pub(super) fn acl_for(group: u32) -> Bytes {
    let entries = [
        (0x01, 7, !0),
        (0x04, 0, !0),
        (0x08, 7, group),
        (0x10, 7, !0),
        (0x20, 0, !0),
    ];
    let entries =
        entries.map(|(tag, rights, id): (u8, u8, u32)| [[tag, 0, rights, 0], id.to_le_bytes()].concat());
    [vec![2, 0, 0, 0], entries.concat()].concat().into()
}

/// Returns the ACL of a file with `mode` that stems from [`acl_for`].
fn inherited(group: u32, mode: u16) -> Bytes {
    Acl::decode(&acl_for(group))
        .unwrap()
        .unwrap()
        .with_mode(mode)
        .encode()
}

async fn set(mount: &Mount, inode: InodeNumber, name: &[u8], value: impl Into<Bytes>) {
    mount
        .set_xattr(inode, name, value.into(), XattrMode::Set)
        .await
        .unwrap();
}

async fn chmod(mount: &Mount, inode: InodeNumber, mode: u16) {
    let changes = AttributeChanges {
        mode: Some(mode),
        ..AttributeChanges::default()
    };
    mount.set_attributes(inode, None, changes).await.unwrap();
}

async fn save(mount: &Mount, directory: InodeNumber, name: &str) -> InodeNumber {
    let (file, handle) = create(mount, directory, name).await;
    set(mount, file, b"user.label", name.to_owned()).await;
    write(mount, handle, b"secret").await;
    close(mount, handle).await.unwrap();
    file
}

async fn team_directory(mount: &Mount) -> InodeNumber {
    let directory = directory_of(mount, "team").await;
    set(mount, directory, DEFAULT, acl_for(100)).await;
    mount.fsync_directory(directory).await.unwrap();
    directory
}

#[tokio::test]
async fn inherited_acls_take_few_requests() {
    let (cluster, one, other) = two_mounts();
    let directory = team_directory(&one).await;
    one.directories().list_directory(directory, 0).await.unwrap();
    let requests = || cluster.commands.lock().len() + cluster.queries.load(Relaxed) as usize;
    let before = requests();
    let mut files = Vec::new();
    for number in 0..50 {
        files.push(save(&one, directory, &number.to_string()).await);
        chmod(&one, files[number], 0o660).await;
    }
    one.fsync_directory(directory).await.unwrap();
    for mount in [&one, &other] {
        mount.directories().list_directory(directory, 0).await.unwrap();
        for (number, file) in files.iter().enumerate() {
            assert_eq!(mount.get_xattr(*file, ACCESS).await, Ok(inherited(100, 0o660)));
            assert_eq!(
                mount.get_xattr(*file, b"user.label").await,
                Ok(number.to_string().into())
            );
            assert_eq!(
                mount.get_xattr(*file, b"user.other").await,
                Err(FsError::NoAttribute)
            );
            assert_eq!(mount.list_xattrs(*file).await.unwrap().len(), 2);
        }
    }
    assert!(requests() - before <= 10, "{} requests", requests() - before);
}

#[tokio::test]
async fn revoked_acl_entry_reaches_other_mount() {
    let (_cluster, one, other) = two_mounts();
    let file = save(&one, team_directory(&one).await, "file").await;
    for group in [101, 102] {
        find(&other, "team/file").await.unwrap();
        assert_eq!(other.get_xattr(file, ACCESS).await.unwrap()[24], group as u8 - 1);
        set(&one, file, ACCESS, acl_for(group)).await;
        for mount in [&one, &other] {
            mount.attributes(file, None).await.unwrap();
            assert_eq!(mount.get_xattr(file, ACCESS).await, Ok(acl_for(group)));
        }
    }
}

#[tokio::test]
async fn setxattr_of_committed_file_is_durable() {
    let (_cluster, one, _) = two_mounts();
    let file = leased_file(&one).await;
    set(&one, file, b"user.label", "value").await;
    one.remove_xattr(file, b"user.label").await.unwrap();
    assert!(one.leases().lock().queue.is_empty());
}

#[tokio::test]
async fn setxattr_follows_earlier_writes() {
    let (_cluster, one, _) = two_mounts();
    let (file, handle) = create(&one, team_directory(&one).await, "file").await;
    write(&one, handle, b"whole").await;
    set(&one, file, b"user.done", "1").await;
    assert_eq!(one.leases().lock().queue.content_bytes(), 5);
    close(&one, handle).await.unwrap();
}

#[tokio::test]
async fn large_value_is_fetched_alone() {
    let (cluster, one, other) = two_mounts();
    let file = save(&one, team_directory(&one).await, "file").await;
    let large = Bytes::from(vec![7; VALUES_BYTES_MAX + 1]);
    set(&one, file, b"user.large", large.clone()).await;
    assert!(one.leases().lock().queue.is_empty());
    other.attributes(file, None).await.unwrap();
    let before = cluster.queries.load(Relaxed);
    assert_eq!(other.list_xattrs(file).await.unwrap().len(), 3);
    assert_eq!(other.get_xattr(file, b"user.large").await, Ok(large));
    assert_eq!(cluster.queries.load(Relaxed), before + 1);
}

#[tokio::test]
async fn late_creation_needs_same_default_acl() {
    for had_acl in [true, false] {
        let (cluster, one, other) = two_mounts();
        let directory = if had_acl {
            team_directory(&one).await
        } else {
            directory_of(&one, "team").await
        };
        one.fsync_directory(directory).await.unwrap();
        save(&one, directory, "late").await;
        cluster.evict(1).await;
        set(&other, directory, DEFAULT, acl_for(101)).await;
        assert_eq!(one.fsync_directory(directory).await, Err(FsError::Io));
        assert_eq!(find(&other, "team/late").await, Err(FsError::NotFound));
        let saved = format!("{}/team/late", incident(&other).await);
        assert_eq!(text_at(&other, &saved).await, "secret");
        let saved = find(&other, &saved).await.unwrap().inode;
        assert_eq!(
            other.get_xattr(saved, ACCESS).await.ok(),
            had_acl.then(|| inherited(100, 0o640))
        );
        assert_eq!(other.get_xattr(saved, b"user.label").await, Ok("late".into()));
    }
}

#[tokio::test]
async fn late_chmod_compares_acls_and_withholds_data() {
    let (cluster, one, other) = two_mounts();
    let file = leased_file(&one).await;
    set(&one, file, ACCESS, acl_for(100)).await;
    one.get_xattr(file, ACCESS).await.unwrap();
    one.lookup(ROOT, b"file").await.unwrap();
    chmod(&one, file, 0o600).await;
    assert!(overwrite(&one, file, b"secret").await);
    cluster.evict(1).await;
    // The mode stays the same.
    set(&other, file, ACCESS, acl_for(101)).await;
    assert_eq!(one.fsync_directory(ROOT).await, Err(FsError::Io));
    assert_eq!(content(&other, file).await, "first");
    assert_eq!(other.get_xattr(file, ACCESS).await, Ok(acl_for(101)));
    let saved = format!("{}/file", incident(&other).await);
    assert_eq!(text_at(&other, &saved).await, "secret");
    assert_eq!(find(&other, &saved).await.unwrap().mode & 0o077, 0);
}

#[tokio::test]
async fn unprotected_directory_gets_no_late_files() {
    let (cluster, one, other) = two_mounts();
    let directory = team_directory(&one).await;
    let private = directory_of(&one, "private").await;
    save(&one, private, "moved").await;
    one.fsync_directory(private).await.unwrap();
    chmod(&one, directory, 0o700).await;
    one.lookup(directory, b"moved").await.unwrap_err();
    one.rename(private, b"moved", directory, b"moved", RenameMode::Replace)
        .await
        .unwrap();
    save(&one, directory, "late").await;
    cluster.evict(1).await;
    chmod(&other, directory, 0o777).await;
    assert_eq!(one.fsync_directory(directory).await, Err(FsError::Io));
    assert_eq!(find(&other, "team/late").await, Err(FsError::NotFound));
    assert_eq!(find(&other, "team/moved").await, Err(FsError::NotFound));
    assert_eq!(text_at(&other, "private/moved").await, "secret");
    assert_eq!(
        text_at(&other, &format!("{}/team/late", incident(&other).await)).await,
        "secret"
    );
}

#[tokio::test]
async fn late_save_keeps_new_permissions() {
    for change in ["chmod", "acl", "label"] {
        let (cluster, one, other) = two_mounts();
        let directory = directory_of(&one, "team").await;
        let old = save(&one, directory, "pay").await;
        one.fsync_directory(directory).await.unwrap();
        one.get_xattr(old, b"user.label").await.unwrap();
        let new = save(&one, directory, "draft").await;
        one.rename(directory, b"draft", directory, b"pay", RenameMode::Replace)
            .await
            .unwrap();
        cluster.evict(1).await;
        match change {
            "chmod" => chmod(&other, old, 0o600).await,
            "acl" => set(&other, old, ACCESS, acl_for(101)).await,
            _ => set(&other, old, b"user.label", "other").await,
        }
        let is_conflict = change != "label";
        assert_eq!(
            one.fsync_directory(directory).await.is_err(),
            is_conflict,
            "{change}"
        );
        let found = find(&other, "team/pay").await.unwrap();
        assert_eq!(found.inode, if is_conflict { old } else { new });
        if is_conflict {
            let saved = format!("{}/team/pay", incident(&other).await);
            for path in ["team/draft", &saved] {
                assert_eq!(find(&other, path).await.unwrap().mode & 0o077, 0, "{path}");
            }
        }
    }
}

#[tokio::test]
async fn late_backup_keeps_new_permissions() {
    let (cluster, one, other) = two_mounts();
    let directory = directory_of(&one, "team").await;
    let old = save(&one, directory, "pay").await;
    one.fsync_directory(directory).await.unwrap();
    one.rename(directory, b"pay", directory, b"pay~", RenameMode::Replace)
        .await
        .unwrap();
    save(&one, directory, "pay").await;
    cluster.evict(1).await;
    chmod(&other, old, 0o600).await;
    assert_eq!(one.fsync_directory(directory).await, Err(FsError::Io));
    assert_eq!(find(&other, "team/pay").await.unwrap().inode, old);
}

#[tokio::test]
async fn rejected_rename_keeps_recursive_chmod() {
    let (cluster, one, other) = two_mounts();
    let directory = directory_of(&one, "team").await;
    let files = [
        save(&one, directory, "draft").await,
        save(&one, directory, "pay").await,
    ];
    one.fsync_directory(directory).await.unwrap();
    one.rename(directory, b"draft", directory, b"pay", RenameMode::Replace)
        .await
        .unwrap();
    cluster.evict(1).await;
    for file in files {
        chmod(&other, file, 0o660).await;
    }
    assert_eq!(one.fsync_directory(directory).await, Err(FsError::Io));
    assert_eq!(find(&other, "team/draft").await.unwrap().mode & 0o777, 0o660);
}
