//! Random operations of two mounts on one cluster, against a model that is a map of byte vectors.
//!
//! While a file is open on one mount, the other does not touch its content; after its close either may open
//! it and must see every byte (close-to-open). Names are changed by both mounts at any time.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use quorumfs_proto::command::{AttributeChanges, FileRange, Privileges, RenameMode};
use quorumfs_proto::{FsError, InodeNumber};

use super::support::{mount_with, write_position};
use crate::state::buffer::Scope;
use crate::{Allocation, Durability, Filesystem, FsOptions, Handle, NewFile, OpenFlags, Transfer};
use quorumfs_memory::MemoryCluster;

const NEW_FILE: NewFile = NewFile {
    mode: 0o644,
    umask: 0,
    uid: 0,
    gid: 0,
};

const ROOT: InodeNumber = InodeNumber::ROOT;

#[derive(Clone, Debug)]
enum Step {
    Open {
        mount: usize,
        name: u8,
        flags: i32,
    },
    Write {
        handle: usize,
        offset: u64,
        length: usize,
    },
    Read {
        handle: usize,
        offset: u64,
        length: u32,
    },
    Sync {
        handle: usize,
    },
    Background {
        handle: usize,
        everything: bool,
    },
    Close {
        handle: usize,
    },
    Truncate {
        mount: usize,
        name: u8,
        size: u64,
    },
    /// Replaces a file, and sets its length through the handle.
    Announce {
        mount: usize,
        name: u8,
        size: u64,
    },
    Rename {
        mount: usize,
        from: u8,
        to: u8,
        mode: RenameMode,
    },
    Link {
        mount: usize,
        from: u8,
        to: u8,
    },
    Unlink {
        mount: usize,
        name: u8,
    },
    Stat {
        mount: usize,
        name: u8,
    },
    Allocate {
        handle: usize,
        offset: u64,
        length: u64,
        how: Allocation,
    },
    CopyRange {
        from: usize,
        offset: u64,
        length: u64,
        to: usize,
        to_offset: u64,
    },
    Reclaim,
    Pause,
}

fn sized(size: u64) -> AttributeChanges {
    AttributeChanges {
        size: Some(size),
        ..AttributeChanges::default()
    }
}

fn step() -> impl Strategy<Value = Step> {
    let mount = 0usize..2;
    let name = 0u8..4;
    let handle = 0usize..6;
    let offset = prop_oneof![
        Just(0u64),
        0u64..20_000,
        (1u64 << 20) - 5000..(1 << 20) + 5000,
        0u64..3_000_000
    ];
    let length = prop_oneof![4 => 1usize..6000, 2 => 1usize..300_000, 1 => 1_000_000usize..2_200_000];
    let flags = prop_oneof![
        5 => Just(libc::O_CREAT),
        2 => Just(libc::O_CREAT | libc::O_TRUNC),
        2 => Just(libc::O_CREAT | libc::O_APPEND),
        1 => Just(libc::O_CREAT | libc::O_EXCL),
        1 => Just(0),
        1 => Just(libc::O_TRUNC),
    ];
    let mode = prop_oneof![
        3 => Just(RenameMode::Replace),
        1 => Just(RenameMode::NoReplace),
        1 => Just(RenameMode::Exchange),
    ];
    prop_oneof![
        4 => (mount.clone(), name.clone(), flags).prop_map(|(mount, name, flags)| Step::Open { mount, name, flags }),
        8 => (handle.clone(), offset.clone(), length).prop_map(|(handle, offset, length)| Step::Write { handle, offset, length }),
        6 => (handle.clone(), offset.clone(), 1u32..400_000).prop_map(|(handle, offset, length)| Step::Read { handle, offset, length }),
        2 => handle.clone().prop_map(|handle| Step::Sync { handle }),
        2 => (handle.clone(), any::<bool>()).prop_map(|(handle, everything)| Step::Background { handle, everything }),
        3 => handle.clone().prop_map(|handle| Step::Close { handle }),
        2 => (mount.clone(), name.clone(), offset.clone()).prop_map(|(mount, name, size)| Step::Truncate { mount, name, size }),
        3 => (mount.clone(), name.clone(), offset.clone()).prop_map(|(mount, name, size)| Step::Announce { mount, name, size }),
        2 => (mount.clone(), name.clone(), name.clone(), mode)
            .prop_map(|(mount, from, to, mode)| Step::Rename { mount, from, to, mode }),
        1 => (mount.clone(), name.clone(), name.clone()).prop_map(|(mount, from, to)| Step::Link { mount, from, to }),
        2 => (mount.clone(), name.clone()).prop_map(|(mount, name)| Step::Unlink { mount, name }),
        2 => (mount, name).prop_map(|(mount, name)| Step::Stat { mount, name }),
        2 => (handle.clone(), offset.clone(), 1u64..2_000_000, any::<(bool, bool)>())
            .prop_map(|(handle, offset, length, (clears, extends))| Step::Allocate {
                handle, offset, length, how: Allocation { clears, extends },
            }),
        2 => (handle.clone(), offset.clone(), 30_000u64..2_000_000, handle.clone(), offset.clone())
            .prop_map(|(from, offset, length, to, to_offset)| Step::CopyRange { from, offset, length, to, to_offset }),
        1 => Just(Step::Reclaim),
        2 => Just(Step::Pause),
    ]
}

struct OpenHere {
    mount: usize,
    handle: Handle,
    file: usize,
    append: bool,
}

struct World {
    cluster: Arc<MemoryCluster>,
    mounts: [Arc<Filesystem>; 2],
    names: BTreeMap<u8, usize>,
    files: Vec<Vec<u8>>,
    open: Vec<OpenHere>,
    steps: usize,
}

fn name_bytes(name: u8) -> Vec<u8> {
    format!("name {name}").into_bytes()
}

fn model_read(bytes: &[u8], offset: u64, length: u32) -> &[u8] {
    let from = (offset as usize).min(bytes.len());
    let to = (offset as usize + length as usize).min(bytes.len());
    &bytes[from..to]
}

impl World {
    fn new(durability: Durability) -> World {
        let cluster = MemoryCluster::new();
        let options = FsOptions {
            dirty_bytes_max: 6 << 20,
            cache_bytes: 8 << 20,
            dirty_age_ms: 20,
            lookup_grace_ms: 0,
            durability,
            ..FsOptions::default()
        };
        let mounts = [1, 2].map(|session| mount_with(&cluster, session, options.clone()));
        World {
            cluster,
            mounts,
            names: BTreeMap::new(),
            files: Vec::new(),
            open: Vec::new(),
            steps: 0,
        }
    }

    /// Returns the mount that may access the content of `file` now.
    fn mount_for(&self, file: usize, wanted: usize) -> usize {
        self.open
            .iter()
            .find(|open| open.file == file)
            .map_or(wanted, |open| open.mount)
    }

    fn data(&self, length: usize) -> Vec<u8> {
        (0..length)
            .map(|at| (at * 7 + self.steps * 13 + at / 251) as u8 | 1)
            .collect()
    }

    async fn step(&mut self, step: &Step) {
        self.steps += 1;
        match step.clone() {
            Step::Open { mount, name, flags } => self.open(mount, name, flags).await,
            Step::Write {
                handle,
                offset,
                length,
            } => {
                let data = self.data(length);
                let Some(open) = self.open.get(handle) else { return };
                let fs = &self.mounts[open.mount];
                let written = fs
                    .write(
                        open.handle,
                        write_position(fs, open.handle, offset),
                        Bytes::from(data.clone()),
                        Privileges::Keep,
                        Transfer::default(),
                    )
                    .await;
                assert_eq!(written, Ok(length as u32));
                let bytes = &mut self.files[open.file];
                let offset = if open.append { bytes.len() } else { offset as usize };
                if bytes.len() < offset + length {
                    bytes.resize(offset + length, 0);
                }
                bytes[offset..offset + length].copy_from_slice(&data);
            }
            Step::Read {
                handle,
                offset,
                length,
            } => {
                let Some(open) = self.open.get(handle) else { return };
                let read = self.mounts[open.mount]
                    .read(open.handle, offset, length, Transfer::default())
                    .await
                    .unwrap();
                let expected = model_read(&self.files[open.file], offset, length);
                assert_eq!(read.len(), expected.len(), "length of a read at {offset}");
                assert!(read == expected, "bytes of a read at {offset}");
            }
            Step::Sync { handle } => {
                let Some(open) = self.open.get(handle) else { return };
                assert_eq!(self.mounts[open.mount].fsync(open.handle).await, Ok(()));
            }
            Step::Background { handle, everything } => {
                let Some(open) = self.open.get(handle) else { return };
                let fs = &self.mounts[open.mount];
                let scope = if everything {
                    Scope::Everything
                } else {
                    Scope::Sealed
                };
                fs.committer
                    .commit_in_background(&fs.mount.open.get(open.handle).unwrap().open_inode, scope);
            }
            Step::Close { handle } => {
                if handle < self.open.len() {
                    let open = self.open.remove(handle);
                    self.close(open).await;
                }
            }
            Step::Truncate { mount, name, size } => {
                let Some(file) = self.names.get(&name).copied() else {
                    return;
                };
                let fs = &self.mounts[self.mount_for(file, mount)];
                let inode = fs.lookup(ROOT, &name_bytes(name)).await.unwrap().inode;
                assert_eq!(
                    fs.set_attributes(inode, None, sized(size)).await.unwrap().size,
                    size
                );
                self.files[file].resize(size as usize, 0);
            }
            Step::Announce { mount, name, size } => {
                // The earlier file earns the mount a write lease on the directory.
                self.open(mount, name, libc::O_CREAT).await;
                let earlier = self.open.pop().unwrap();
                self.close(earlier).await;
                self.mounts[mount].unlink(ROOT, &name_bytes(name)).await.unwrap();
                self.names.remove(&name);
                self.open(mount, name, libc::O_CREAT | libc::O_EXCL).await;
                let fs = &self.mounts[mount];
                let open = self.open.last().unwrap();
                let inode = fs.known_attributes(open.handle).unwrap().inode;
                let resized = fs.set_attributes(inode, Some(open.handle), sized(size)).await;
                assert_eq!(resized.unwrap().size, size);
                self.files[open.file].resize(size as usize, 0);
            }
            Step::Rename {
                mount,
                from,
                to,
                mode,
            } => self.rename(mount, from, to, mode).await,
            Step::Link { mount, from, to } => {
                let Some(file) = self.names.get(&from).copied() else {
                    return;
                };
                let fs = &self.mounts[mount];
                let inode = fs.lookup(ROOT, &name_bytes(from)).await.unwrap().inode;
                let linked = fs.link(inode, ROOT, &name_bytes(to)).await;
                match self.names.entry(to) {
                    Entry::Occupied(_) => assert_eq!(linked, Err(FsError::Exists)),
                    Entry::Vacant(free) => {
                        assert_eq!(linked.unwrap().inode, inode);
                        free.insert(file);
                    }
                }
            }
            Step::Unlink { mount, name } => {
                let unlinked = self.mounts[mount].unlink(ROOT, &name_bytes(name)).await;
                let expected = self.names.remove(&name).map(|_| ()).ok_or(FsError::NotFound);
                assert_eq!(unlinked, expected);
            }
            Step::Stat { mount, name } => {
                let Some(file) = self.names.get(&name).copied() else {
                    let missing = self.mounts[mount].lookup(ROOT, &name_bytes(name)).await;
                    assert_eq!(missing, Err(FsError::NotFound));
                    return;
                };
                let fs = &self.mounts[self.mount_for(file, mount)];
                let attributes = fs.lookup(ROOT, &name_bytes(name)).await.unwrap();
                assert_eq!(attributes.size, self.files[file].len() as u64);
            }
            Step::Allocate {
                handle,
                offset,
                length,
                how,
            } => {
                let Some(open) = self.open.get(handle) else { return };
                let fs = &self.mounts[open.mount];
                let range = FileRange { offset, length };
                let allocated = fs.allocate(open.handle, range, how, Privileges::Keep).await;
                assert_eq!(allocated, Ok(()));
                let (from, to) = (offset as usize, (offset + length) as usize);
                let bytes = &mut self.files[open.file];
                if how.extends && bytes.len() < to {
                    bytes.resize(to, 0);
                }
                let to = to.min(bytes.len());
                if how.clears && from < to {
                    bytes[from..to].fill(0);
                }
            }
            Step::CopyRange {
                from,
                offset,
                length,
                to,
                to_offset,
            } => {
                let (Some(source), Some(copy)) = (self.open.get(from), self.open.get(to)) else {
                    return;
                };
                if source.mount != copy.mount || source.file == copy.file {
                    return;
                }
                let range = FileRange { offset, length };
                let copied = self.mounts[copy.mount]
                    .copy_range(source.handle, range, copy.handle, to_offset, Privileges::Keep)
                    .await;
                let expected = model_read(&self.files[source.file], offset, length as u32).to_vec();
                let Ok(copied) = copied else {
                    // The kernel copies short ranges itself.
                    assert_eq!(copied, Err(FsError::NotSupported));
                    return;
                };
                assert!(copied > 0 && copied <= expected.len() as u64);
                let at = to_offset as usize;
                let end = (to_offset + copied) as usize;
                let bytes = &mut self.files[copy.file];
                if bytes.len() < end {
                    bytes.resize(end, 0);
                }
                bytes[at..end].copy_from_slice(&expected[..copied as usize]);
            }
            Step::Reclaim => self.cluster.reclaim(),
            Step::Pause => tokio::time::sleep(std::time::Duration::from_millis(1)).await,
        }
    }

    async fn open(&mut self, mount: usize, name: u8, flags: i32) {
        let known = self.names.get(&name).copied();
        let mount = known.map_or(mount, |file| self.mount_for(file, mount));
        let fs = Arc::clone(&self.mounts[mount]);
        let open_flags = OpenFlags::from(flags | libc::O_RDWR);
        let created = match flags & libc::O_CREAT {
            0 => Err(FsError::Stale),
            _ => {
                fs.create_for(0, ROOT, &name_bytes(name), NEW_FILE, open_flags)
                    .await
            }
        };
        let handle = if let Ok((_, opened)) = created {
            opened.handle
        } else if created == Err(FsError::Exists) {
            assert!(known.is_some() && open_flags.exclusive);
            return;
        } else {
            // Without O_CREAT, or after a failed creation, the kernel opens the existing file.
            assert_eq!(created, Err(FsError::Stale));
            match fs.lookup(ROOT, &name_bytes(name)).await {
                Ok(found) => {
                    let handle = fs.open(found.inode, open_flags).await.unwrap().handle;
                    if flags & libc::O_TRUNC != 0 {
                        fs.set_attributes(found.inode, None, sized(0)).await.unwrap();
                    }
                    handle
                }
                Err(error) => {
                    assert_eq!((error, known), (FsError::NotFound, None));
                    return;
                }
            }
        };
        assert!(known.is_none() || !(open_flags.exclusive && flags & libc::O_CREAT != 0));
        let file = known.unwrap_or_else(|| {
            self.files.push(Vec::new());
            self.files.len() - 1
        });
        self.names.insert(name, file);
        if flags & libc::O_TRUNC != 0 {
            self.files[file].clear();
        }
        self.open.push(OpenHere {
            mount,
            handle,
            file,
            append: open_flags.append,
        });
    }

    async fn rename(&mut self, mount: usize, from: u8, to: u8, mode: RenameMode) {
        let renamed = self.mounts[mount]
            .rename(ROOT, &name_bytes(from), ROOT, &name_bytes(to), mode)
            .await
            .map(|_| ());
        let source = self.names.get(&from).copied();
        let target = self.names.get(&to).copied();
        match (source, target, mode) {
            (None, ..) | (_, None, RenameMode::Exchange) => assert_eq!(renamed, Err(FsError::NotFound)),
            (Some(_), Some(_), RenameMode::NoReplace) => assert_eq!(renamed, Err(FsError::Exists)),
            (Some(source), Some(target), _) if source == target => assert_eq!(renamed, Ok(())),
            (Some(source), Some(target), RenameMode::Exchange) => {
                assert_eq!(renamed, Ok(()));
                self.names.insert(from, target);
                self.names.insert(to, source);
            }
            (Some(source), ..) => {
                assert_eq!(renamed, Ok(()));
                self.names.remove(&from);
                self.names.insert(to, source);
            }
        }
    }

    async fn close(&self, open: OpenHere) {
        let fs = &self.mounts[open.mount];
        assert_eq!(fs.flush(open.handle).await, Ok(()));
        assert_eq!(fs.release(open.handle).await, Ok(()));
    }

    /// Closes everything and checks that both mounts see everything and no inode is left over.
    async fn finish(mut self) {
        for open in std::mem::take(&mut self.open) {
            self.close(open).await;
        }
        for fs in &self.mounts {
            for (name, file) in &self.names {
                let found = fs.lookup(ROOT, &name_bytes(*name)).await.unwrap();
                let opened = fs
                    .open(found.inode, OpenFlags::from(libc::O_RDONLY))
                    .await
                    .unwrap();
                let read = fs
                    .read(opened.handle, 0, 8 << 20, Transfer::default())
                    .await
                    .unwrap();
                assert!(read == self.files[*file], "{name} is the same everywhere");
                fs.release(opened.handle).await.unwrap();
            }
            let root = fs.directories().open_directory(ROOT).await.unwrap();
            let listed = fs
                .directories()
                .read_directory(root, 0, quorumfs_proto::query::EntryDetail::Name, 1 << 20)
                .await
                .unwrap();
            assert_eq!(listed.len(), self.names.len() + 2);
            fs.flush_all().await.unwrap();
            assert_eq!(fs.mount.dirty.bytes(), 0);
            assert!(fs.mount.open.is_empty());
        }
        self.cluster.reclaim();
        let files: std::collections::BTreeSet<usize> = self.names.values().copied().collect();
        assert_eq!(
            self.cluster.inode_count(),
            files.len() + 1,
            "unlinked files are removed"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]
    #[test]
    fn random_operations_of_two_mounts_match_the_model(
        steps in prop::collection::vec(step(), 1..60),
        durability in prop::sample::select(vec![Durability::Close, Durability::Fsync]),
    ) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let run = async {
            let mut world = World::new(durability);
            for step in &steps {
                world.step(step).await;
            }
            world.finish().await;
        };
        let done = runtime.block_on(async { tokio::time::timeout(std::time::Duration::from_secs(60), run).await });
        prop_assert!(done.is_ok(), "a task never ends");
    }
}
