//! Mounts and unmounts without root, through the setuid helper `fusermount3`.
//!
//! The helper enforces the system's policy: the user needs write access to the mount point, the mount is
//! `nosuid,nodev`, and `allow_other` must be enabled in `/etc/fuse.conf`.

use std::io::{self, IoSliceMut};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use nix::mount::MntFlags;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};

const PROGRAM: &str = "fusermount3";

/// Mounts on `path` and returns the FUSE device, which the helper sends back through a socket.
pub fn mount(path: &Path, source: &str, options: &str) -> io::Result<OwnedFd> {
    let source = source.replace('\\', "\\\\").replace(',', "\\,");
    let options = format!("subtype=quorumfs,fsname={source},{options}");
    let (ours, theirs) = UnixStream::pair()?;
    let mut command = Command::new(PROGRAM);
    command.env("_FUSE_COMMFD", "0").stdin(OwnedFd::from(theirs));
    run(command.args(["-o", &options]), path)?;
    let mut byte = [0];
    let mut control = nix::cmsg_space!(RawFd);
    let mut data = [IoSliceMut::new(&mut byte)];
    let flags = MsgFlags::MSG_CMSG_CLOEXEC | MsgFlags::MSG_DONTWAIT;
    let message = recvmsg::<()>(ours.as_raw_fd(), &mut data, Some(&mut control), flags)?;
    match message.cmsgs()?.next() {
        // SAFETY: the descriptor was just received, so nothing else owns it.
        Some(ControlMessageOwned::ScmRights(fds)) => Ok(unsafe { OwnedFd::from_raw_fd(fds[0]) }),
        _ => Err(io::Error::other("fusermount3 returned no FUSE device")),
    }
}

/// Unmounts `path`. The helper supports lazy unmounts, but not forced ones.
pub fn unmount(path: &Path, flags: MntFlags) -> io::Result<()> {
    let is_lazy = flags.contains(MntFlags::MNT_DETACH);
    run(
        Command::new(PROGRAM).arg(if is_lazy { "-uz" } else { "-u" }),
        path,
    )
}

fn run(command: &mut Command, path: &Path) -> io::Result<()> {
    let cannot_run = |error| format!("cannot run {PROGRAM}: {error}; install the fuse3 package");
    let output = command.env("LC_ALL", "C").arg("--").arg(path).output();
    let output = output.map_err(|error| io::Error::other(cannot_run(error)))?;
    // The exit code is 1 for every failure, so EBUSY shows only in the message.
    match String::from_utf8_lossy(&output.stderr).trim() {
        _ if output.status.success() => Ok(()),
        message if message.ends_with("esource busy") => Err(io::Error::from_raw_os_error(libc::EBUSY)),
        message => Err(io::Error::other(message)),
    }
}
