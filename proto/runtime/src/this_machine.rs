//! Finds or creates the key by which the cluster recognizes this machine (see [`quorumfs_proto::machine`]).
//!
//! Invariants:
//! - A key is stored durably before its creator reports it, because a fence must hold after a reboot.
//! - Packages create no key, so the clones of a fresh image get different ones.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use nix::sys::utsname::uname;
use quorumfs_proto::machine::{KEY_DIGITS, Machine};
use rand::TryRng as _;
use rand::rngs::SysRng;

use crate::atomic_file;

/// Unlike `/var`, this directory is there before any filesystem is mounted.
pub const DIRECTORY: &str = "/etc/quorumfs";
/// The usual data directory of a node, which may have had to store its key there.
const NODE_DIRECTORY: &str = "/var/lib/quorumfs";
/// On a node, ordinary users cannot enter that directory.
const PUBLIC_COPY: &str = "/run/quorumfs-machine-key";
const FILE: &str = "machine-key";
/// All users who can reach the file report the same machine.
const MODE: u32 = 0o644;

static FOUND: OnceLock<Option<ThisMachine>> = OnceLock::new();

/// The machine on which this process runs.
pub struct ThisMachine {
    /// What the cluster records.
    pub machine: Machine,
    /// The value of [`quorumfs_proto::machine::HEADER`].
    pub header: String,
}

/// Returns this machine, unless no key can be stored. Blocking.
pub fn identify() -> Option<&'static ThisMachine> {
    identify_with([users_directory()])
}

/// Like [`identify`], for a node. Its data directory must be initialized, and is the last resort.
pub fn identify_node(data: &Path) -> Option<&'static ThisMachine> {
    identify_with([
        users_directory().filter(|own| !own.starts_with(data)),
        Some(data.into()),
    ])
}

fn identify_with<const N: usize>(fallbacks: [Option<PathBuf>; N]) -> Option<&'static ThisMachine> {
    let find = || {
        let Some(this) = in_directory(Path::new(DIRECTORY)) else {
            return read(Path::new(PUBLIC_COPY))
                .or_else(|| fallbacks.iter().flatten().find_map(|own| in_directory(own)));
        };
        if fs::metadata(DIRECTORY).is_ok_and(|found| found.permissions().mode() & 1 == 0)
            && read(Path::new(PUBLIC_COPY)).is_none_or(|copy| copy.header != this.header)
        {
            // This fails without root.
            let _ = atomic_file::install(
                Path::new(PUBLIC_COPY),
                &this.header.as_bytes()[..KEY_DIGITS],
                MODE,
                None,
            );
        }
        Some(this)
    };
    FOUND.get_or_init(find).as_ref()
}

/// Returns the result of an earlier [`identify`]. Libraries use this, so that simulations touch no file.
pub fn identified() -> Option<&'static ThisMachine> {
    FOUND.get()?.as_ref()
}

fn users_directory() -> Option<PathBuf> {
    Some(crate::directories::state_home()?.join("quorumfs"))
}

fn in_directory(directory: &Path) -> Option<ThisMachine> {
    let path = directory.join(FILE);
    read(&path).or_else(|| create(directory, &path).ok().and_then(|()| read(&path)))
}

/// Returns this machine's host name.
pub fn host_name() -> io::Result<String> {
    Ok(uname()?.nodename().to_string_lossy().into_owned())
}

fn read(path: &Path) -> Option<ThisMachine> {
    let host = host_name()
        .ok()?
        .replace(|letter: char| !letter.is_ascii_graphic(), "?");
    let header = format!("{} {host}", fs::read_to_string(path).ok()?.trim());
    let machine = Machine::of_header(header.as_bytes())?;
    Some(ThisMachine { machine, header })
}

/// Stores a new key, unless there is one. An empty file asks for a new key, as with /etc/machine-id.
fn create(directory: &Path, path: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let mut file = File::options().append(true).create(true).open(path)?;
    // Several programs may start at once.
    file.lock()?;
    if file.metadata()?.len() == 0 {
        let of_node = fs::read_to_string(Path::new(NODE_DIRECTORY).join(FILE)).ok();
        let key = of_node
            .filter(|key| key.trim().len() == KEY_DIGITS)
            .map_or_else(new_key, Ok)?;
        file.set_permissions(Permissions::from_mode(MODE))?;
        file.write_all(key.as_bytes())?;
    }
    file.sync_all()?;
    File::open(directory)?.sync_all()
}

/// Asks the kernel, because the processes that a mount forks would inherit a generator that was seeded here.
fn new_key() -> io::Result<String> {
    let mut bytes = [0; KEY_DIGITS / 2];
    SysRng.try_fill_bytes(&mut bytes).map_err(io::Error::other)?;
    Ok(format!("{:0KEY_DIGITS$x}\n", u128::from_be_bytes(bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simultaneous_starts_get_one_id() {
        let directory = tempfile::tempdir().unwrap();
        let id = || in_directory(&directory.path().join("new")).unwrap().machine.id;
        let ids =
            std::thread::scope(|scope| [(); 8].map(|()| scope.spawn(id)).map(|one| one.join().unwrap()));
        assert_eq!(ids, [id(); 8]);
        fs::write(directory.path().join("new").join(FILE), "").unwrap();
        assert_ne!(id(), ids[0]);
    }
}
