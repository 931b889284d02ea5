//! Chooses the identity by which a mount is fenced.
//!
//! Invariant: it is chosen before the guard is forked, so a restart after a crash keeps it. Nothing tells a
//! service manager's restart from a person's command, so a new process keeps the identity only through
//! `identity-file`.

use std::path::Path;
use std::{fs, io};

use anyhow::Context as _;
use quorumfs_proto::{MountId, MountOrigin, SessionClient};
use quorumfs_runtime::atomic_file::{self, PRIVATE};
use quorumfs_runtime::this_machine;

/// The identity of a mount, and its origin if this machine has an ID.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Identity {
    mount: MountId,
    origin: Option<MountOrigin>,
}

impl Identity {
    /// Returns what the mount at `mount_point` tells the cluster about itself.
    pub(crate) fn at(self, mount_point: &Path) -> SessionClient {
        let host = this_machine::host_name().unwrap_or_else(|_| "unknown host".to_owned());
        SessionClient::mount(self.mount, self.origin, &host, mount_point)
    }
}

/// Returns the identity in `file`, which is created if necessary, or else a new one.
pub(crate) fn choose(file: Option<&Path>) -> anyhow::Result<Identity> {
    let start = random()?;
    let in_file = |path: &Path| {
        read_or_create(path).with_context(|| format!("cannot use the identity file {}", path.display()))
    };
    let machine = this_machine::identify().map(|this| this.machine.id);
    Ok(Identity {
        mount: file.map_or(Ok(start), in_file)?,
        origin: machine.map(|machine| MountOrigin { machine, start }),
    })
}

fn read_or_create(path: &Path) -> anyhow::Result<MountId> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let id = random()?;
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            atomic_file::save(path, format!("{id}\n").as_bytes(), PRIVATE)?;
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
