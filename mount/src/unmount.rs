//! The helper `umount.fuse.quorumfs` of umount(8), which systemd calls, too: the mount is taken away when all that programs wrote
//! is at the cluster. The kernel lets umount(2) wait for no FUSE filesystem.
//!
//! With `-l` and `-f` nothing is waited for; the mount process then stays until it has committed all.

use std::ffi::{CStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::Duration;

use clap::Parser;
use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use quorumfs_proto::durability::RECOVERY_DIRECTORY;

/// The beginning of the name under which the program is called.
const PREFIX: &[u8] = b"umount.";

/// Who reads this attribute of the root of a mount, announces its unmount: programs that end before it leave nothing behind.
pub(crate) const LEAVING: &CStr = c"user.quorumfs.leaving";

/// After this time somebody should know what is waited for.
const NOTICE_AFTER: Duration = Duration::from_secs(5);

/// What umount(8) asks for.
#[derive(Debug, Parser)]
#[command(name = "umount.fuse.quorumfs", version)]
pub struct UnmountRequest {
    /// The directory to unmount
    directory: PathBuf,
    /// Do not wait for the cluster
    #[arg(short = 'f')]
    force: bool,
    /// Take it out of the tree now, and end it when its last user does
    #[arg(short = 'l')]
    lazy: bool,
    /// Do not write /etc/mtab (never done)
    #[arg(short = 'n')]
    no_mtab: bool,
    /// Log more (there is no more)
    #[arg(short = 'v')]
    verbose: bool,
    /// Unmount in this mount namespace
    #[arg(short = 'N', value_name = "NAMESPACE")]
    pub namespace: Option<PathBuf>,
    /// The filesystem type given to umount(8)
    #[arg(short = 't', value_name = "TYPE")]
    kind: Option<String>,
}

impl UnmountRequest {
    /// Parses a command line; `None` if its first word (the program's name) is not that of the helper.
    ///
    /// # Errors
    /// If it is not valid.
    pub fn from_arguments(arguments: &[OsString]) -> Option<Result<UnmountRequest, clap::Error>> {
        let program = std::path::Path::new(arguments.first()?).file_name()?;
        let is_helper = program.as_encoded_bytes().starts_with(PREFIX);
        is_helper.then(|| UnmountRequest::try_parse_from(arguments))
    }

    /// Commits what programs wrote, and unmounts.
    ///
    /// # Errors
    /// In words. The directory is still mounted then.
    pub fn run(&self) -> Result<(), String> {
        let place = self.directory.display();
        if !self.force && !self.lazy {
            let commit = || -> io::Result<()> {
                let root = File::open(&self.directory)?;
                // SAFETY: the name ends with NUL, and with a size of 0 nothing is written.
                let read =
                    unsafe { libc::fgetxattr(root.as_raw_fd(), LEAVING.as_ptr(), std::ptr::null_mut(), 0) };
                match Errno::result(read) {
                    // The process of an earlier version does not know the attribute, and tells of failures in the sync.
                    Err(errno @ (Errno::EIO | Errno::ENOSPC)) => Err(errno.into()),
                    _ => root.sync_all(),
                }
            };
            let (_committing, committed) = mpsc::channel::<()>();
            std::thread::spawn(move || {
                if committed.recv_timeout(NOTICE_AFTER) == Err(mpsc::RecvTimeoutError::Timeout) {
                    eprintln!(
                        "umount: waiting until all that programs wrote is at the cluster; `umount -f` does not wait, and may lose it"
                    );
                }
            });
            commit().map_err(|error| {
                format!(
                    "{place} is still mounted, because not all that programs wrote has reached its place: {error}. \
                     The log of the mount names the files, and says which are in /{RECOVERY_DIRECTORY}. Call umount again; if the \
                     disks are full, free some space first"
                )
            })?;
        }
        let mut flags = MntFlags::UMOUNT_NOFOLLOW;
        flags.set(MntFlags::MNT_DETACH, self.lazy);
        flags.set(MntFlags::MNT_FORCE, self.force);
        umount2(&self.directory, flags).map_err(|errno| match errno {
            Errno::EBUSY => format!("{place} is in use: `fuser -vm {place}` shows by whom"),
            errno => format!("cannot unmount {place}: {}", errno.desc()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(words: &[&str]) -> Option<Result<UnmountRequest, clap::Error>> {
        let words: Vec<OsString> = words.iter().map(OsString::from).collect();
        UnmountRequest::from_arguments(&words)
    }

    #[test]
    fn the_name_decides_and_the_options_are_those_of_umount() {
        assert!(parse(&["/usr/bin/quorumfs-mount", "/mnt"]).is_none());
        let all = [
            "/sbin/umount.fuse.quorumfs",
            "/mnt",
            "-f",
            "-l",
            "-n",
            "-v",
            "-N",
            "/proc/1/ns/mnt",
            "-t",
            "fuse.quorumfs",
        ];
        let request = parse(&all).unwrap().unwrap();
        assert!(request.lazy && request.force);
        assert_eq!(request.directory, PathBuf::from("/mnt"));
        assert!(parse(&["umount.fuse.quorumfs"]).unwrap().is_err());
    }
}
