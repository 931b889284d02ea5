//! Unmounts or remounts after all pending changes are committed, because the system calls themselves do not
//! wait for that.
//!
//! umount(8), and thus systemd, calls this code as `umount.fuse.quorumfs`. With `-l` or `-f` it does not
//! wait; the mount process then keeps running until it has committed everything. While the machine is
//! shutting down, it waits only until the changes are saved on the local disk.

use std::ffi::{CStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use clap::Parser;
use nix::NixPath as _;
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags};
use quorumfs_proto::durability::RECOVERY_DIRECTORY;

use crate::mountpoint::{FILESYSTEM_TYPE, remove_dead_mounts, shown_flags};
use quorumfs_runtime::mount_table::{self, topmost};

/// The prefix of the executable name that selects the unmount helper.
const PREFIX: &[u8] = b"umount.";

/// Reading this attribute of a mount's root announces an unmount. The mount commits its deferred changes and
/// briefly defers no new ones, so that applications that exit before the unmount leave nothing uncommitted.
pub(crate) const LEAVING: &CStr = c"user.quorumfs.leaving";

/// Like [`LEAVING`], in a namespace for which the kernel checks no permissions. That check needs the
/// attributes of the root, which a deleted snapshot no longer has, and which cannot be fetched without a
/// quorum.
pub(crate) const LEAVING_UNCHECKED: &CStr = c"system.quorumfs.leaving";

/// Like [`LEAVING_UNCHECKED`], but it includes open files, and saves on the local disk what it cannot commit.
pub(crate) const SHUTDOWN: &CStr = c"system.quorumfs.shutdown";

/// Reading this attribute of any file or directory commits everything, including the data of open files. It
/// leaves pending error reports to their applications, and ignores `timeout=`, because a timeout must not
/// discard the data of other applications.
pub(crate) const SYNC: &CStr = quorumfs_reports::load::SYNC_ATTRIBUTE;

/// Time after which the user is told why the command is waiting.
const NOTICE_AFTER: Duration = Duration::from_secs(5);

/// The umount(8) helper of QuorumFS: commits pending changes, then unmounts.
#[derive(Debug, Parser)]
#[command(name = "umount.fuse.quorumfs")]
pub struct UnmountRequest {
    /// The directory to unmount
    directory: PathBuf,
    /// Do not wait for the cluster
    #[arg(short = 'f')]
    force: bool,
    /// Detach the mount now, and end it when it is no longer in use
    #[arg(short = 'l')]
    lazy: bool,
    /// Remount read-only if the mount is in use
    #[arg(short = 'r')]
    read_only: bool,
    /// Ignored; /etc/mtab is never written
    #[arg(short = 'n')]
    no_mtab: bool,
    /// Ignored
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
    /// Parses a command line. Returns `None` if the binary was not called by the helper's name.
    pub fn from_arguments(
        arguments: &[OsString],
        version: &'static str,
    ) -> Option<Result<UnmountRequest, clap::Error>> {
        let program = Path::new(arguments.first()?).file_name()?;
        let is_helper = program.as_encoded_bytes().starts_with(PREFIX);
        is_helper.then(|| crate::options::parse_as(arguments, version))
    }

    /// Commits pending changes and unmounts. After an error the directory is still mounted.
    pub fn run(&self) -> anyhow::Result<()> {
        let path = self.directory.display();
        if !self.force && !self.lazy {
            match with_notice(|| announce_unmount(&self.directory)) {
                // A process that dies during the commit gives ECONNABORTED instead, which is a failure.
                Err(error) if error.kind() == io::ErrorKind::NotConnected => {
                    eprintln!(
                        "the mount process of {path} has died; changes that it had not committed are lost"
                    );
                }
                committed => committed
                    .map_err(explain)
                    .with_context(|| format!("{path} is still mounted"))?,
            }
        }
        let mut flags = MntFlags::UMOUNT_NOFOLLOW;
        flags.set(MntFlags::MNT_DETACH, self.lazy);
        flags.set(MntFlags::MNT_FORCE, self.force);
        let unmounted = match nix::mount::umount2(&self.directory, flags) {
            Err(Errno::EPERM) => crate::fusermount::unmount(&self.directory, flags),
            result => result.map_err(io::Error::from),
        };
        match unmounted {
            Ok(()) => remove_dead_mounts(&self.directory),
            Err(error) if error.raw_os_error() != Some(libc::EBUSY) => {
                bail!("cannot unmount {path}: {error}")
            }
            Err(_) if self.read_only => {
                // `MsFlags::all` would lack `nosymfollow`, which nix does not define.
                remount(&self.directory, MsFlags::MS_RDONLY, MsFlags::from_bits_retain(!0))?;
                eprintln!("{path} is in use, and was remounted read-only");
            }
            Err(_) => bail!("{path} is in use; {}", how_to_list_users(&self.directory)),
        }
        Ok(())
    }
}

fn how_to_list_users(directory: &Path) -> String {
    // `fuser` knows no `--`, and an absolute path cannot look like an option.
    let directory = std::path::absolute(directory).unwrap_or_else(|_| directory.into());
    format!(
        "`fuser -vm {}` lists the processes",
        quorumfs_text::quoted(directory)
    )
}

/// Sets `flags` on the mount on `directory`, and clears all others except `kept`. Commits everything before
/// the mount becomes read-only.
pub fn remount(directory: &Path, mut flags: MsFlags, kept: MsFlags) -> anyhow::Result<()> {
    let path = directory.display();
    let directory = directory
        .canonicalize()
        .with_context(|| format!("cannot resolve {path}"))?;
    let mounts = mount_table::read()?;
    let Some(current) = topmost(&mounts, &directory).filter(|top| top.kind == FILESYSTEM_TYPE) else {
        bail!("cannot remount {path}: it is not a QuorumFS mount point");
    };
    flags |= kept & shown_flags(current);
    // The user who runs a mount controls the modes that it reports, and must not gain privileges through
    // them.
    if current.option("user_id") != Some("0") {
        flags |= MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    }
    // The kernel leaves `noatime` set unless another access time flag replaces it.
    if current.option("noatime").is_some() && !flags.contains(MsFlags::MS_NOATIME) {
        flags |= MsFlags::MS_RELATIME;
    }
    let read_only = flags.contains(MsFlags::MS_RDONLY);
    if read_only {
        commit(&directory).with_context(|| format!("{path} was not remounted"))?;
    }
    let unchanged = None::<&str>;
    match nix::mount::mount(
        unchanged,
        &directory,
        unchanged,
        flags | MsFlags::MS_REMOUNT,
        unchanged,
    ) {
        // Applications may have written more between the first commit and the remount.
        Ok(()) if read_only => commit(&directory).with_context(|| format!("{path} is now read-only")),
        Ok(()) => Ok(()),
        Err(Errno::EBUSY) => bail!(
            "{path} has files that are open for writing or deleted but in use; {}",
            how_to_list_users(&directory)
        ),
        Err(Errno::EPERM) => bail!("only root can remount {path}; unmount it and mount it again instead"),
        Err(errno) => bail!("cannot remount {path}: {}", errno.desc()),
    }
}

/// Makes the mount process commit everything, and waits for the result.
fn commit(directory: &Path) -> anyhow::Result<()> {
    with_notice(|| read_attributes(directory, &[SYNC, LEAVING])).map_err(explain)
}

/// Runs `committing`, and tells the user what it is waiting for if it takes long.
fn with_notice(committing: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let (_committing, committed) = mpsc::channel::<()>();
    std::thread::spawn(move || {
        if committed.recv_timeout(NOTICE_AFTER) == Err(mpsc::RecvTimeoutError::Timeout) {
            eprintln!(
                "waiting for the cluster to commit pending writes; `umount -f` does not wait, but may lose them"
            );
        }
    });
    committing()
}

/// Makes the mount process commit its deferred changes. If it has none, the cluster is not needed.
fn announce_unmount(directory: &Path) -> io::Result<()> {
    let read = |attribute: &CStr| {
        let read = directory.with_nix_path(|path| {
            // SAFETY: both strings end with NUL, and with a size of 0 nothing is written.
            unsafe { libc::getxattr(path.as_ptr(), attribute.as_ptr(), std::ptr::null_mut(), 0) }
        });
        Errno::result(read?)
    };
    if crate::systemd::is_shutting_down() && read(SHUTDOWN).is_ok() {
        return Ok(());
    }
    match read(LEAVING_UNCHECKED) {
        // This is no QuorumFS mount, so there is nothing to commit.
        Err(Errno::EOPNOTSUPP | Errno::ENODATA) => Ok(()),
        // The mount serves only its owner.
        Err(Errno::EACCES) => {
            match read_attributes(directory, &[LEAVING]) {
                // The mounted directory or snapshot was deleted.
                Err(error) if error.kind() == io::ErrorKind::StaleNetworkFileHandle => Ok(()),
                read => read,
            }
        }
        read => Ok(read.map(drop)?),
    }
}

fn read_attributes(directory: &Path, attributes: &[&CStr]) -> io::Result<()> {
    match File::open(directory) {
        Ok(root) => attributes.iter().try_for_each(|attribute| {
            // SAFETY: the name ends with NUL, and with a size of 0 nothing is written.
            let read =
                unsafe { libc::fgetxattr(root.as_raw_fd(), attribute.as_ptr(), std::ptr::null_mut(), 0) };
            match Errno::result(read) {
                // The mount was fenced since the open. fsync still tells whether writes were lost.
                Err(Errno::EACCES) => root.sync_all(),
                read => Ok(read.map(drop)?),
            }
        }),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => sync_as_owner(directory)
            .unwrap_or_else(|| {
                eprintln!("cannot confirm that pending writes are committed; check the mount's log");
                Ok(())
            }),
        Err(error) => Err(error),
    }
}

/// Returns the cause of a failed commit, and the remedy.
fn explain(error: io::Error) -> anyhow::Error {
    if matches!(
        error.kind(),
        io::ErrorKind::NotConnected | io::ErrorKind::ConnectionAborted
    ) {
        return anyhow!(
            "its mount process has died, and its uncommitted changes are lost; unmount it, then mount it again"
        );
    }
    anyhow!(
        "some writes could not be committed: {error}. The mount's log lists the files, and says \
         which of them were saved in /{RECOVERY_DIRECTORY}. Run the command again; if the disks \
         are full, free some space first"
    )
}

/// Syncs a user's private mount, which even root cannot open, as that user. Returns `None` if that is not
/// permitted either.
fn sync_as_owner(directory: &Path) -> Option<io::Result<()>> {
    let mounts = mount_table::read().ok()?;
    let id = |name| topmost(&mounts, directory)?.option(name)?.parse().ok();
    let (user, group): (u32, u32) = (id("user_id")?, id("group_id")?);
    let syncing = move || {
        // SAFETY: these calls touch no memory. Unlike the functions of libc, they affect only this thread.
        let has_changed = unsafe {
            libc::syscall(libc::SYS_setresgid, group, group, group) == 0
                && libc::syscall(libc::SYS_setresuid, user, user, user) == 0
        };
        let synced = has_changed.then(|| File::open(directory)?.sync_all())?;
        Some(synced)
            .filter(|synced| !matches!(synced, Err(error) if error.kind() == io::ErrorKind::PermissionDenied))
    };
    std::thread::scope(|scope| scope.spawn(syncing).join().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(words: &[&str]) -> Option<Result<UnmountRequest, clap::Error>> {
        let words: Vec<OsString> = words.iter().map(OsString::from).collect();
        UnmountRequest::from_arguments(&words, "0")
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
