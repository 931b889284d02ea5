//! Checks whether the calling user can mount, either directly or through `fusermount3`.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context as _, bail, ensure};
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::{AccessFlags, access};
use quorumfs_runtime::processes;

const CAP_SYS_ADMIN: u64 = 1 << 21;

/// Describes how this user can mount, or fails with the cause and the remedy.
pub fn check() -> anyhow::Result<&'static str> {
    match File::options().read(true).write(true).open("/dev/fuse") {
        Ok(_) => {}
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            bail!("no access to /dev/fuse; root can grant it with `chmod 666 /dev/fuse`")
        }
        Err(error) => bail!("cannot open /dev/fuse: {error}; run `modprobe fuse` as root"),
    }
    let status = processes::status("self").context("cannot read /proc/self/status")?;
    if status.capeff & CAP_SYS_ADMIN != 0 {
        return Ok("this user can mount directly");
    }
    ensure!(
        status.capbnd.unwrap_or(0) & CAP_SYS_ADMIN != 0 && status.nonewprivs != Some(1),
        "this container or service forbids gaining CAP_SYS_ADMIN; grant it that capability"
    );
    let helper = std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default())
        .map(|directory| directory.join("fusermount3"))
        .find(|path| access(path, AccessFlags::X_OK).is_ok())
        .context("fusermount3 is missing or not executable; install the fuse3 package")?;
    let file = helper.metadata()?;
    let flags = statvfs(&helper)?.flags();
    let is_setuid =
        file.uid() == 0 && file.mode() & libc::S_ISUID != 0 && !flags.contains(FsFlags::ST_NOSUID);
    ensure!(
        is_setuid,
        "fusermount3 does not run setuid root; reinstall the fuse3 package"
    );
    Ok("this user can mount through fusermount3")
}
