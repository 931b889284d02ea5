//! Runs the same random calls on two mounts and on a local filesystem, and requires identical results.

use std::fmt::Debug;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use nix::fcntl::{FallocateFlags, RenameFlags, fallocate};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::{Cluster, Random, Sandbox, posix, shell};

use super::twins::{Driver, Twins, summary};

const STEPS: usize = 4000;
/// Maximum number of files that are kept open.
const OPEN_FILES_MAX: usize = 6;
/// There are few paths, so that calls often affect the same files.
const PATHS: [&str; 9] = ["a", "b", "c", "a/a", "a/b", "b/a", "b/c", "a/b/a", "a/b/c"];

/// A file that is open on a mount, and its twin on the local filesystem.
struct OpenFile {
    mount: usize,
    path: &'static str,
    handles: Twins<File>,
    /// Whether the other mount has written to the file since it was opened. If so, this handle must show the
    /// new size, but need not show the new data (close-to-open).
    is_stale: bool,
}

impl OpenFile {
    fn local_inode(&self) -> u64 {
        self.handles.local.metadata().expect("stat").ino()
    }
}

/// One call, with all its randomly chosen arguments.
#[derive(Clone, Debug)]
enum Call {
    Write {
        at: &'static str,
        offset: u64,
        bytes: Vec<u8>,
        is_new: bool,
    },
    Append {
        at: &'static str,
        bytes: Vec<u8>,
    },
    Truncate {
        at: &'static str,
        size: u64,
    },
    Allocate {
        at: &'static str,
        offset: i64,
        length: i64,
        how: FallocateFlags,
    },
    Read {
        at: &'static str,
    },
    Copy {
        from: &'static str,
        to: &'static str,
    },
    MakeDirectory {
        at: &'static str,
    },
    RemoveDirectory {
        at: &'static str,
    },
    Remove {
        at: &'static str,
    },
    Rename {
        from: &'static str,
        to: &'static str,
        how: RenameFlags,
    },
    Link {
        from: &'static str,
        to: &'static str,
    },
    Symlink {
        target: &'static str,
        at: &'static str,
    },
    SetMode {
        at: &'static str,
        mode: u32,
    },
    SetXattr {
        at: &'static str,
        value: Vec<u8>,
    },
    GetXattr {
        at: &'static str,
    },
    List {
        at: &'static str,
    },
    Look {
        at: &'static str,
    },
}

fn call(random: &mut Random) -> Call {
    let at = PATHS[random.below(PATHS.len() as u64) as usize];
    let other = PATHS[random.below(PATHS.len() as u64) as usize];
    // Small writes are inlined in commands, and larger ones are stored as chunks.
    let length = [200, 5000, 70_000][random.below(3) as usize];
    let (offset, length) = (random.below(150_000), random.below(length) as usize + 1);
    match random.below(28) {
        0..=3 => Call::Write {
            at,
            offset,
            bytes: random.bytes(length),
            is_new: random.below(4) == 0,
        },
        4 | 5 => Call::Append {
            at,
            bytes: random.bytes(length),
        },
        6 => Call::Truncate { at, size: offset },
        7 | 8 => Call::Allocate {
            at,
            offset: offset as i64,
            length: length as i64,
            how: [
                FallocateFlags::empty(),
                FallocateFlags::FALLOC_FL_KEEP_SIZE,
                FallocateFlags::FALLOC_FL_KEEP_SIZE | FallocateFlags::FALLOC_FL_PUNCH_HOLE,
            ][random.below(3) as usize],
        },
        9..=12 => Call::Read { at },
        13 => Call::Copy { from: at, to: other },
        14 | 15 => Call::MakeDirectory { at },
        16 => Call::RemoveDirectory { at },
        17 => Call::Remove { at },
        18..=20 => Call::Rename {
            from: at,
            to: other,
            how: [
                RenameFlags::empty(),
                RenameFlags::RENAME_NOREPLACE,
                RenameFlags::RENAME_EXCHANGE,
            ][random.below(3) as usize],
        },
        21 => Call::Link { from: at, to: other },
        22 => Call::Symlink { target: other, at },
        23 => Call::SetMode {
            at,
            mode: random.below(0o1000) as u32 | 0o600,
        },
        24 => Call::SetXattr {
            at,
            value: random.bytes(length.min(900)),
        },
        25 => Call::GetXattr { at },
        26 => Call::List { at },
        _ => Call::Look { at },
    }
}

/// The result of a call, as an application sees it.
fn answer(root: &Path, call: &Call) -> io::Result<Vec<u8>> {
    let path = |at: &str| root.join(at);
    let existing = |at: &str| OpenOptions::new().write(true).open(path(at));
    let nothing = |()| Vec::new();
    match call {
        Call::Write {
            at,
            offset,
            bytes,
            is_new,
        } => {
            let mut options = OpenOptions::new();
            options.write(true).mode(0o644);
            let file = match is_new {
                true => options.create_new(true).open(path(at)),
                false => options.create(true).open(path(at)),
            }?;
            file.write_all_at(bytes, *offset)?;
            posix::close(file).map(nothing)
        }
        Call::Append { at, bytes } => {
            let mut file = OpenOptions::new().append(true).open(path(at))?;
            file.write_all(bytes)?;
            posix::close(file).map(nothing)
        }
        Call::Truncate { at, size } => existing(at)?.set_len(*size).map(nothing),
        Call::Allocate {
            at,
            offset,
            length,
            how,
        } => Ok(fallocate(existing(at)?, *how, *offset, *length).map(nothing)?),
        Call::Read { at } => fs::read(path(at)),
        Call::Copy { from, to } => {
            let bytes = fs::copy(path(from), path(to))?;
            Ok(bytes.to_le_bytes().to_vec())
        }
        Call::MakeDirectory { at } => fs::create_dir(path(at)).map(nothing),
        Call::RemoveDirectory { at } => fs::remove_dir(path(at)).map(nothing),
        Call::Remove { at } => fs::remove_file(path(at)).map(nothing),
        Call::Rename { from, to, how } => posix::rename(&path(from), &path(to), *how).map(nothing),
        Call::Link { from, to } => fs::hard_link(path(from), path(to)).map(nothing),
        Call::Symlink { target, at } => std::os::unix::fs::symlink(target, path(at)).map(nothing),
        Call::SetMode { at, mode } => {
            fs::set_permissions(path(at), Permissions::from_mode(*mode)).map(nothing)
        }
        Call::SetXattr { at, value } => {
            // Symbolic links cannot have `user.*` extended attributes.
            fs::metadata(path(at))?;
            posix::set_xattr(&path(at), "trusted.x", value, 0).map(nothing)
        }
        Call::GetXattr { at } => posix::get_xattr(&path(at), "trusted.x"),
        Call::List { at } => {
            let entries = fs::read_dir(path(at))?.map(|entry| entry.map(|entry| entry.file_name()));
            let mut names = entries.collect::<io::Result<Vec<_>>>()?;
            names.sort();
            Ok(format!("{names:?}").into_bytes())
        }
        Call::Look { at } => {
            let found = fs::symlink_metadata(path(at))?;
            let size = if found.is_dir() { 0 } else { found.len() };
            let mode = found.mode();
            let links = found.nlink();
            Ok(format!("{mode:o} {links} {size}").into_bytes())
        }
    }
}

struct Judge {
    /// Declared first, so that they are closed before their mounts end.
    files: Vec<OpenFile>,
    driver: Driver,
    step: usize,
}

impl Judge {
    fn take_step(&mut self) {
        let mount = self.driver.any_mount();
        match self.driver.random.below(10) {
            0 if self.files.len() < OPEN_FILES_MAX => self.open(mount),
            1 if !self.files.is_empty() => self.write_or_close(),
            2 if !self.files.is_empty() => self.read(),
            _ => self.call_by_path(mount),
        }
    }

    /// Asserts that two calls returned the same bytes or the same error.
    fn compare(&mut self, what: impl Debug, results: Twins<io::Result<Vec<u8>>>) {
        let mut what = format!("{what:?}");
        what.truncate(what.floor_char_boundary(160));
        self.driver
            .trace
            .push(format!("{} {what}: {}", self.step, summary(&results.local)));
        if let Some(difference) = results.difference() {
            panic!(
                "on the mount: {difference}, after\n  {}",
                self.driver.recent_calls()
            );
        }
    }

    fn open(&mut self, mount: usize) {
        let path = PATHS[self.driver.random.below(PATHS.len() as u64) as usize];
        let opened = self.driver.try_on_both(mount, |root| {
            OpenOptions::new().read(true).write(true).open(root.join(path))
        });
        match (opened.here, opened.local) {
            (Ok(here), Ok(local)) => self.files.push(OpenFile {
                mount,
                path,
                handles: Twins { here, local },
                is_stale: false,
            }),
            (here, local) => {
                let results = Twins {
                    here: here.map(|_| Vec::new()),
                    local: local.map(|_| Vec::new()),
                };
                self.compare((mount, "open", path), results);
            }
        }
    }

    fn write_or_close(&mut self) {
        let random = &mut self.driver.random;
        let index = random.below(self.files.len() as u64) as usize;
        if random.below(3) == 0 {
            let file = self.files.swap_remove(index);
            posix::close(file.handles.here).expect("close");
            return;
        }
        let offset = random.below(100_000);
        let bytes = random.bytes(3000);
        let file = &self.files[index];
        let results = file.handles.try_on_both(|handle| {
            handle.write_all_at(&bytes, offset)?;
            handle.sync_all().map(|()| Vec::new())
        });
        let mount = file.mount;
        let inode = file.local_inode();
        self.compare((mount, "write to the open", file.path, offset), results);
        self.note_write(mount, inode);
    }

    fn read(&mut self) {
        let file = &self.files[self.driver.random.below(self.files.len() as u64) as usize];
        let results = file.handles.try_on_both(|handle| {
            // Query the size first. The kernel requests it, but a writable descriptor learns it only with the
            // next call.
            let mut bytes = vec![0; handle.metadata()?.len() as usize];
            handle.read_exact_at(&mut bytes, 0)?;
            if file.is_stale {
                bytes.fill(0);
            }
            Ok(bytes)
        });
        self.compare((file.mount, "read the open", file.path), results);
    }

    fn call_by_path(&mut self, mount: usize) {
        let call = call(&mut self.driver.random);
        let results = self.driver.try_on_both(mount, |root| answer(root, &call));
        self.compare((mount, &call), results);
        if let Call::Write { at, .. }
        | Call::Append { at, .. }
        | Call::Truncate { at, .. }
        | Call::Allocate { at, .. }
        | Call::Copy { to: at, .. } = call
            && let Ok(written) = fs::metadata(self.driver.local.join(at))
        {
            self.note_write(mount, written.ino());
        }
    }

    /// Notes that `mount` has written to the local file `inode`.
    fn note_write(&mut self, mount: usize, inode: u64) {
        for file in &mut self.files {
            file.is_stale |= file.mount != mount && file.local_inode() == inode;
        }
    }
}

#[test]
fn p5_two_mounts_agree_through_leader_kills() {
    let sandbox = Sandbox::light("like-local");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mounts = [
        cluster.mount(),
        cluster.mount_with(MountOptions::options("durability=fsync")),
    ];
    let mut judge = Judge {
        driver: Driver::new(&sandbox, mounts),
        files: Vec::new(),
        step: 0,
    };
    let mut killed = None;
    for step in 0..STEPS {
        if step % (STEPS / 4) == STEPS / 8 {
            let leader = cluster.leader();
            cluster.kill(leader);
            killed = Some(leader);
        } else if step % (STEPS / 4) == STEPS / 5 {
            cluster.start_node(killed.take().expect("a killed node"));
        }
        judge.step = step;
        judge.take_step();
    }
    judge.files.clear();
    for mount in &judge.driver.mounts {
        shell(&format!(
            "diff -r --no-dereference '{}' '{}'",
            judge.driver.local.display(),
            mount.directory().display()
        ));
    }
    judge.driver.unmount();
}
