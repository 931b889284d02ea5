//! Helpers of the tests.

use std::sync::Arc;

use bytes::Bytes;
use quorumfs_proto::command::Privileges;
use quorumfs_proto::{InodeNumber, Operation};

use crate::{Durability, Filesystem, FsOptions, Handle, NewFile, OpenFlags, Transfer, WritePosition};
use quorumfs_memory::MemoryCluster;

const NEW_FILE: NewFile = NewFile {
    mode: 0o644,
    umask: 0,
    uid: 0,
    gid: 0,
};

pub(crate) const ROOT: InodeNumber = InodeNumber::ROOT;
pub(crate) const MIB: u64 = 1 << 20;

pub(crate) async fn contents(fs: &Arc<Filesystem>, name: &str) -> Vec<u8> {
    let found = fs.lookup(ROOT, name.as_bytes()).await.unwrap();
    let opened = fs
        .open(found.inode, OpenFlags::from(libc::O_RDONLY))
        .await
        .unwrap();
    let mut all = Vec::new();
    loop {
        let part = read(fs, opened.handle, all.len() as u64, 128 << 10).await;
        if part.is_empty() {
            break;
        }
        all.extend_from_slice(&part);
    }
    assert_eq!(all.len() as u64, found.size);
    close(fs, opened.handle).await;
    all
}

pub(crate) fn pattern(length: usize, seed: u64) -> Vec<u8> {
    (0..length as u64)
        .map(|at| (at.wrapping_mul(2_654_435_761) >> 13) as u8 ^ seed as u8)
        .collect()
}

pub(crate) fn written_operations(cluster: &MemoryCluster) -> Vec<Operation> {
    cluster
        .commands
        .lock()
        .iter()
        .flat_map(|command| command.operations.clone())
        .collect()
}

/// Returns the position of a write as the kernel states it if the flags have not changed since the open.
pub fn write_position(fs: &Filesystem, handle: Handle, offset: u64) -> WritePosition {
    match fs.mount.open.get(handle) {
        Ok(file) if file.flags.append => WritePosition::End {
            offset,
            more_bytes: None,
        },
        _ => WritePosition::At(offset),
    }
}

pub(crate) fn mount(cluster: &Arc<MemoryCluster>, session: u64) -> Arc<Filesystem> {
    mount_with(cluster, session, FsOptions::default())
}

pub(crate) fn mount_with(cluster: &Arc<MemoryCluster>, session: u64, options: FsOptions) -> Arc<Filesystem> {
    match options.durability {
        Durability::Close => Filesystem::new(cluster.connect(session), options, &Arc::default()),
        // Without leases nothing is deferred.
        Durability::Fsync => Filesystem::with_leases(cluster.connect(session), options, &Arc::default()),
    }
}

/// Options that disable the commit of dirty data based on its age.
pub(crate) fn without_commits_by_age() -> FsOptions {
    FsOptions {
        dirty_age_ms: 3_600_000,
        ..FsOptions::default()
    }
}

pub(crate) fn read_write() -> OpenFlags {
    OpenFlags::from(libc::O_RDWR)
}

pub(crate) async fn create(fs: &Arc<Filesystem>, name: &str) -> (InodeNumber, Handle) {
    let flags = read_write();
    let (attributes, opened) = fs
        .create_for(0, ROOT, name.as_bytes(), NEW_FILE, flags)
        .await
        .unwrap();
    (attributes.inode, opened.handle)
}

/// Creates a file with `content` and a write lease, so that with `durability=fsync` its closes do not wait.
pub(crate) async fn create_with(fs: &Arc<Filesystem>, name: &str, content: &[u8]) -> (InodeNumber, Handle) {
    let (inode, handle) = create(fs, name).await;
    fs.flush(handle).await.unwrap();
    fs.fsync(handle).await.unwrap();
    write(fs, handle, 0, content).await;
    fs.fsync(handle).await.unwrap();
    (inode, handle)
}

pub(crate) async fn write(fs: &Arc<Filesystem>, handle: Handle, offset: u64, data: &[u8]) {
    let written = fs
        .write(
            handle,
            write_position(fs, handle, offset),
            Bytes::copy_from_slice(data),
            Privileges::Keep,
            Transfer::default(),
        )
        .await;
    assert_eq!(written, Ok(data.len() as u32));
}

pub(crate) async fn read(fs: &Arc<Filesystem>, handle: Handle, offset: u64, length: u32) -> Bytes {
    fs.read(handle, offset, length, Transfer::default())
        .await
        .unwrap()
}

pub(crate) async fn close(fs: &Arc<Filesystem>, handle: Handle) {
    fs.flush(handle).await.unwrap();
    fs.release(handle).await.unwrap();
}
