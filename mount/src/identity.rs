//! Chooses the identity by which a mount is fenced.
//!
//! Invariant: it is chosen before the guard is forked, so a restart after a crash keeps it. Nothing tells a
//! service manager's restart from a person's command, so a new process keeps the identity only through
//! `identity-file`.

use std::path::Path;
use std::{fs, io};

use anyhow::Context as _;
use quorumfs_proto::MountId;
use quorumfs_runtime::atomic_file::{self, Flush, PRIVATE};

/// Returns the identity in `file`, which is created if necessary, or else a new one.
pub(crate) fn choose(file: Option<&Path>) -> anyhow::Result<MountId> {
    match file {
        Some(path) => {
            read_or_create(path).with_context(|| format!("cannot use the identity file {}", path.display()))
        }
        None => random(),
    }
}

fn read_or_create(path: &Path) -> anyhow::Result<MountId> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let id = random()?;
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            atomic_file::replace(
                path,
                format!("{id}\n").as_bytes(),
                PRIVATE,
                Flush::ContentsAndName,
            )?;
            Ok(id)
        }
        text => text?
            .trim()
            .parse()
            .ok()
            .context("it contains no identity; name a file that does not exist yet"),
    }
}

/// Asks the kernel, because every restart would inherit a generator that was seeded here, and repeat its
/// session IDs.
fn random() -> anyhow::Result<MountId> {
    let mut bytes = [0; 8];
    // SAFETY: the call writes at most `bytes.len()` bytes. So few are never returned in part.
    let result = unsafe { libc::getrandom(bytes.as_mut_ptr().cast(), bytes.len(), 0) };
    nix::errno::Errno::result(result).context("cannot get random bytes")?;
    Ok(MountId(u64::from_ne_bytes(bytes)))
}
