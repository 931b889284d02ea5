//! Mounts the cluster for the duration of one command, below a private directory.
//!
//! Invariant: nothing here removes a directory recursively, because that could reach into the mount.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, ensure};
use nix::mount::{MntFlags, umount2};
use quorumfs_runtime::atomic_file::{self, Flush, PRIVATE};
use quorumfs_runtime::mount_table;

use crate::file_errors::{FileContext as _, if_exists};
use crate::output::say_aside;
use crate::programs::{mount_program, run};

const MOUNT_POINT: &str = "files";
const TOKEN: &str = "mount-token";
/// An unattended run must end, so that the next one can begin.
const OPTIONS: &str = "nosuid,nodev,noallow_other,nosnapdir,restart=never,timeout=600";

/// A mount, which is detached when it is dropped.
pub struct TemporaryMount {
    directory: PathBuf,
    /// The mount point.
    pub point: PathBuf,
}

impl TemporaryMount {
    /// Mounts with `mount_string` and further `options`, which must not come from the cluster unchecked.
    pub fn new(directory: &Path, mount_string: &str, options: &str) -> anyhow::Result<TemporaryMount> {
        let program = mount_program()?;
        clean_up(directory)?;
        let directory = directory.canonicalize().or_cannot("open", directory)?;
        let point = directory.join(MOUNT_POINT);
        let token_file = directory.join(TOKEN);
        let mount = TemporaryMount { directory, point };
        fs::create_dir(&mount.point)
            .and_then(|()| {
                atomic_file::replace(&token_file, mount_string.as_bytes(), PRIVATE, Flush::Nothing)
            })
            .or_cannot("write", &token_file)?;
        let options = format!("{OPTIONS},{options}");
        run(Command::new(program)
            .arg("--token-file")
            .arg(token_file)
            .arg(&mount.point)
            .args(["-o", &options]))?;
        Ok(mount)
    }

    /// Unmounts, and fails unless all changes have been committed.
    pub fn commit(self) -> anyhow::Result<()> {
        run(Command::new(mount_program()?)
            .arg0("umount.fuse.quorumfs")
            .arg(&self.point))
    }
}

impl Drop for TemporaryMount {
    fn drop(&mut self) {
        if let Err(error) = clean_up(&self.directory) {
            say_aside!("{error:#}");
        }
    }
}

/// Detaches and removes what a mount has left in `directory`, also if its command was killed.
pub fn clean_up(directory: &Path) -> anyhow::Result<()> {
    let point = directory
        .canonicalize()
        .or_cannot("open", directory)?
        .join(MOUNT_POINT);
    if mount_table::topmost(&mount_table::read()?, &point).is_some()
        && umount2(&point, MntFlags::MNT_DETACH).is_err()
    {
        // Only root may use the system call.
        let detached = Command::new("fusermount3").arg("-uz").arg(&point).status();
        ensure!(
            detached.is_ok_and(|status| status.success()),
            "cannot unmount {}",
            point.display()
        );
    }
    if_exists(fs::remove_file(directory.join(TOKEN))).or_cannot("remove", &directory.join(TOKEN))?;
    if_exists(fs::remove_dir(&point))
        .map(drop)
        .or_cannot("remove", &point)
}

/// A process that detaches the mount in a directory and removes that directory when it is dropped, or when
/// this process is killed.
pub struct Watchdog(Child);

impl Watchdog {
    /// Starts the watchdog for the mount below `directory`.
    pub fn start(directory: &Path) -> anyhow::Result<Watchdog> {
        // `read` returns when the pipe is closed.
        let script = r#"trap '' HUP INT TERM; read -r _; rm -f "$2"; rmdir "$1" || { umount -il "$1"; rmdir "$1"; }; rmdir "$0""#;
        let started = Command::new("/bin/sh")
            .args(["-c", script])
            .args([directory, &directory.join(MOUNT_POINT), &directory.join(TOKEN)])
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        started.map(Watchdog).context("cannot run /bin/sh")
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // This closes the pipe first.
        let _ = self.0.wait();
    }
}
