//! The operations of the judge as system calls, with the two rules that are stricter over HTTP: replacing a
//! file needs write permission on both it and its directory, and a tree is touched only if its top may go.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;

use quorumfs_tests::Random;
use rustix::fs::{XattrFlags, removexattr, setxattr};

use super::{Operation, Outcome, USERS, pick};

const ACL: &str = "system.posix_acl_access";

pub struct Permissions {
    owner: (u32, u32),
    mode: u32,
    acl: Option<Vec<u8>>,
}

impl Permissions {
    pub fn random(random: &mut Random, is_directory: bool) -> Permissions {
        let choices: &[u32] = if is_directory {
            &[7, 7, 7, 7, 7, 7, 5, 5, 3, 1, 4, 6, 0]
        } else {
            &[6, 6, 6, 4, 4, 2, 0]
        };
        let [own, group, other, named_user, named_group, mask] = [(); 6].map(|()| pick(random, choices));
        let special = if is_directory {
            pick(random, &[0, 0, 0o1000, 0o2000])
        } else {
            0
        };
        let has_acl = random.below(3) == 0;
        let (user, team) = (pick(random, &USERS).0, pick(random, &USERS).1);
        let entries = [
            (1, own, 0),
            (2, named_user, user),
            (4, group, 0),
            (8, named_group, team),
            (0x10, mask, 0),
            (0x20, other, 0),
        ];
        let encoded = entries
            .into_iter()
            .flat_map(|(tag, bits, id): (u32, u32, u32)| [tag | bits << 16, id]);
        Permissions {
            owner: (pick(random, &USERS).0, pick(random, &USERS).1),
            mode: special | own << 6 | if has_acl { mask } else { group } << 3 | other,
            acl: has_acl.then(|| {
                [2].into_iter()
                    .chain(encoded)
                    .flat_map(u32::to_le_bytes)
                    .collect()
            }),
        }
    }

    pub fn apply(&self, path: &Path) {
        chown(path, Some(self.owner.0), Some(self.owner.1)).unwrap();
        match &self.acl {
            Some(acl) => setxattr(path, ACL, acl, XattrFlags::empty()).unwrap(),
            None => drop(removexattr(path, ACL)),
        }
        fs::set_permissions(path, fs::Permissions::from_mode(self.mode)).unwrap();
    }
}

/// Runs `work` in `directory`, on a thread that has only this user and group.
pub fn as_user<T: Send>(user: (u32, u32), directory: &Path, work: impl FnOnce() -> T + Send) -> T {
    as_member(user, &[], directory, work)
}

/// Like [`as_user`], with further `groups`.
pub fn as_member<T: Send>(
    (uid, gid): (u32, u32),
    groups: &[u32],
    directory: &Path,
    work: impl FnOnce() -> T + Send,
) -> T {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            // SAFETY: the call takes no pointers.
            assert_eq!(unsafe { libc::unshare(libc::CLONE_FS) }, 0);
            std::env::set_current_dir(directory).unwrap();
            // SAFETY: `groups` has that length. Unlike their wrappers in libc, they change only this thread.
            let results = unsafe {
                [
                    libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()),
                    libc::syscall(libc::SYS_setresgid, gid, gid, gid),
                    libc::syscall(libc::SYS_setresuid, uid, uid, uid),
                ]
            };
            assert_eq!(results, [0; 3]);
            work()
        });
        thread.join().unwrap()
    })
}

/// Returns the owner and the data of each entry below `top`.
pub fn entries_below(top: &Path) -> BTreeMap<String, (u32, String)> {
    let mut all = BTreeMap::new();
    let mut left = vec![top.to_path_buf()];
    while let Some(directory) = left.pop() {
        for entry in directory.read_dir().unwrap() {
            let path = entry.unwrap().path();
            let about = path.metadata().unwrap();
            let data = if about.is_dir() {
                String::new()
            } else {
                fs::read_to_string(&path).unwrap()
            };
            all.insert(
                path.strip_prefix(top).unwrap().display().to_string(),
                (about.uid(), data),
            );
            left.extend(about.is_dir().then_some(path));
        }
    }
    all
}

pub fn is_denied<T>(result: io::Result<T>) -> bool {
    result.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

pub fn run(operation: &Operation) -> Outcome {
    match try_to_run(operation) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => None,
        result => Some(result.unwrap_or_else(|error| panic!("{operation:?}: {error}"))),
    }
}

fn try_to_run(operation: &Operation) -> io::Result<BTreeSet<String>> {
    match operation {
        Operation::Read(path) => return Ok([fs::read_to_string(path)?].into()),
        Operation::List(path) => return list(path),
        Operation::Find(path) => return find(path),
        Operation::Archive(path) => return Ok(find(path)?.iter().flat_map(fs::read_to_string).collect()),
        Operation::Write(path, data) => {
            if fs::exists(path)? {
                require_removable(path)?;
            }
            fs::write(path, data)?;
        }
        Operation::MakeDirectory(path) => fs::create_dir(path)?,
        Operation::Unlink(path) => fs::remove_file(path)?,
        Operation::RemoveTree(path) => {
            require_removable(path)?;
            remove_tree(path)?;
        }
        Operation::Move(from, to) => fs::rename(from, to)?,
        Operation::Copy(from, to) => {
            copy(from, None)?;
            copy(from, Some(to))?;
        }
        Operation::SetTime(path) => {
            let time = rustix::fs::Timespec {
                tv_sec: 1_000_000_000,
                tv_nsec: 0,
            };
            let times = rustix::fs::Timestamps {
                last_access: time,
                last_modification: time,
            };
            rustix::fs::utimensat(rustix::fs::CWD, path, &times, rustix::fs::AtFlags::empty())?;
        }
        Operation::SetAttribute(path) => setxattr(path, "user.colour", b"red", XattrFlags::empty())?,
    }
    Ok(BTreeSet::new())
}

/// Lists a directory like `ls -l`.
fn list(path: &str) -> io::Result<BTreeSet<String>> {
    File::open(format!("{path}/."))?;
    fs::read_dir(path)?
        .map(|entry| Ok(entry?.path().display().to_string()))
        .collect()
}

fn find(path: &str) -> io::Result<BTreeSet<String>> {
    let below = |entry: String| match Path::new(&entry).is_dir() {
        true => find(&entry).unwrap_or_default(),
        false => [entry].into(),
    };
    Ok(list(path)?.into_iter().flat_map(below).collect())
}

fn require_removable(path: &str) -> io::Result<()> {
    let aside = format!("{path}-aside");
    fs::rename(path, &aside)?;
    fs::rename(aside, path)
}

/// Removes what it can, like `rm -r`.
fn remove_tree(path: &str) -> io::Result<()> {
    if !Path::new(path).is_dir() {
        return fs::remove_file(path);
    }
    for entry in list(path).unwrap_or_default() {
        let _ = remove_tree(&entry);
    }
    fs::remove_dir(path).map_err(|_| io::ErrorKind::PermissionDenied.into())
}

/// Copies a tree, or with `None` only reads it.
fn copy(from: &str, to: Option<&str>) -> io::Result<()> {
    if !fs::metadata(from)?.is_dir() {
        let data = fs::read(from)?;
        return to.map_or(Ok(()), |to| fs::write(to, data));
    }
    let entries = list(from)?;
    to.map_or(Ok(()), fs::create_dir)?;
    entries
        .iter()
        .try_for_each(|entry| copy(entry, to.map(|to| entry.replacen(from, to, 1)).as_deref()))
}
