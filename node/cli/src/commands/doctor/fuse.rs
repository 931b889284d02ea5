//! Checks whether the calling user can mount, either directly or through `fusermount3`.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context as _, bail, ensure};
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::{AccessFlags, access};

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
    let status = fs::read_to_string("/proc/self/status")?;
    let has = |field: &str, bit: u64| {
        let value = status.lines().find_map(|line| line.strip_prefix(field));
        u64::from_str_radix(value.unwrap_or("").trim(), 16).is_ok_and(|bits| bits & bit != 0)
    };
    if has("CapEff:", CAP_SYS_ADMIN) {
        return Ok("this user can mount directly");
    }
    ensure!(
        has("CapBnd:", CAP_SYS_ADMIN) && !has("NoNewPrivs:", 1),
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
