//! The interface for tests to the filesystems of a machine: mounts them, makes them fail, and shows what is
//! durable on them.
//!
//! Inspecting a volume takes no simulated time and works whatever its health, so a checker does not disturb a
//! run.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::disk::{Disk, Flaw, Health, Inode, PAGE_BYTES};
use crate::machine::{Machine, call};

/// A filesystem, and the place where it belongs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    disk: usize,
    machine: Machine,
    path: PathBuf,
}

/// The files of a [`Volume`] at an earlier time, as in the snapshot of a virtual machine.
pub struct Image(Disk);

/// A file whose name would survive a power failure.
pub struct DurableFile<'a> {
    /// Its path within its volume.
    pub path: &'a Path,
    /// Its inode number, which the volume reuses only after it is [restored](Volume::restore).
    pub number: u64,
    inode: &'a Inode,
}

impl DurableFile<'_> {
    /// Returns a number that grows whenever the file is changed or flushed.
    pub fn version(&self) -> u64 {
        self.inode.version
    }

    /// Returns the space that it occupies.
    pub fn allocated_bytes(&self) -> u64 {
        self.inode.allocated_pages * PAGE_BYTES as u64
    }

    /// Reads as a process would, and returns the number of bytes.
    pub fn read(&self, offset: u64, buffer: &mut [u8]) -> usize {
        self.inode.read(offset, buffer)
    }

    /// Returns the first offset from `offset` on that is not in a hole.
    pub fn next_data(&self, offset: u64) -> Option<u64> {
        self.inode.next_data(offset)
    }

    /// Whether no power failure could change these bytes.
    pub fn is_durable(&self, bytes: Range<u64>) -> bool {
        self.inode.is_durable(&bytes)
    }
}

impl Machine {
    /// Returns its root filesystem.
    pub fn root_volume(self) -> Volume {
        Volume {
            disk: call().hosts[self.0].disk,
            machine: self,
            path: "/".into(),
        }
    }

    /// Mounts an empty filesystem at `path`, which is created if necessary.
    pub fn add_volume(self, path: impl AsRef<Path>, bytes: u64) -> Volume {
        let mut world = call();
        let root = world.disk(self.0);
        let disk = Disk::new(bytes, root.writes_directly, root.flush_time);
        world.disks.push(disk);
        let volume = Volume {
            disk: world.disks.len() - 1,
            machine: self,
            path: path.as_ref().to_owned(),
        };
        drop(world);
        volume.set_mounted(true);
        volume
    }
}

impl Volume {
    /// Returns its mount point.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Mounts a copy of it at `path` of `machine`.
    pub fn copy_to(&self, machine: Machine, path: impl AsRef<Path>) -> Volume {
        let copy = machine.add_volume(path, 0);
        let mut world = call();
        world.disks[copy.disk] = world.disks[self.disk].clone();
        world.disks[copy.disk].blocked_threads.clear();
        world.disks[copy.disk].health = Health::Working;
        copy
    }

    /// Mounts it, or detaches it as `umount -l` does: open files keep working, and its path leads to the root
    /// filesystem.
    pub fn set_mounted(&self, is_mounted: bool) {
        let mut world = call();
        let root = world.disk(self.machine.0);
        if is_mounted {
            root.mounts.insert(self.path.clone(), self.disk);
            root.create_mount_point(&self.path);
        } else {
            root.mounts.remove(&self.path);
        }
    }

    /// Makes it fail, hang or work again.
    pub fn set_health(&self, health: Health) {
        let mut world = call();
        world.disks[self.disk].health = health;
        for thread in std::mem::take(&mut world.disks[self.disk].blocked_threads) {
            world.wake(thread);
        }
    }

    /// Changes the time that a flush takes at most.
    pub fn set_flush_time(&self, time: Duration) {
        call().disks[self.disk].flush_time = time;
    }

    /// Fills it until `free_bytes` remain, as another application would. `None` releases that space.
    pub fn fill(&self, free_bytes: Option<u64>) {
        let disk = &mut call().disks[self.disk];
        disk.foreign_bytes = 0;
        disk.foreign_bytes = free_bytes.map_or(0, |left| disk.free_bytes().saturating_sub(left));
    }

    /// Returns the space that [`Volume::fill`] has taken.
    pub fn foreign_bytes(&self) -> u64 {
        call().disks[self.disk].foreign_bytes
    }

    /// Removes all files.
    pub fn wipe(&self) {
        call().disks[self.disk].wipe();
    }

    /// Inverts a byte of the file with this [number](DurableFile::number), as a bad medium would.
    pub fn corrupt(&self, file: u64, offset: u64) {
        let disk = &mut call().disks[self.disk];
        disk.inode(file).corrupt(offset);
        disk.flaws.insert((file, offset), Flaw::default());
    }

    /// Makes each read that includes this byte of a file fail with EIO, until [`Volume::end_read_errors`].
    pub fn make_unreadable(&self, file: u64, offset: u64) {
        let flaw = Flaw {
            is_unreadable: true,
            was_read: false,
        };
        call().disks[self.disk].flaws.insert((file, offset), flaw);
    }

    /// Makes all bytes readable again.
    pub fn end_read_errors(&self) {
        call().disks[self.disk]
            .flaws
            .retain(|_, flaw| !flaw.is_unreadable);
    }

    /// Whether a process has tried to read this byte since it became corrupt or unreadable.
    pub fn was_flaw_read(&self, file: u64, offset: u64) -> bool {
        let flaw = call().disks[self.disk].flaws.get(&(file, offset)).copied();
        flaw.is_some_and(|flaw| flaw.was_read)
    }

    /// Returns the files as a power failure at this moment would leave them.
    pub fn image(&self) -> Image {
        let world = &mut *call();
        let mut disk = world.disks[self.disk].clone();
        disk.lose_power(&mut world.random);
        Image(disk)
    }

    /// Replaces all files by those of `image`. No process may have a file open.
    pub fn restore(&self, image: &Image) {
        call().disks[self.disk].restore(&image.0);
    }

    /// Returns a value that changes whenever [`Volume::inspect`] would see other files or
    /// [versions](DurableFile::version).
    pub fn version(&self) -> [u64; 3] {
        call().disks[self.disk].version()
    }

    /// Calls `visit` for each file. It must not use the simulation.
    pub fn inspect(&self, mut visit: impl FnMut(DurableFile<'_>)) {
        let world = call();
        for (path, number, inode) in world.disks[self.disk].durable_files() {
            visit(DurableFile { path, number, inode });
        }
    }
}
