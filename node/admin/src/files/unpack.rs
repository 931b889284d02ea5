//! Unpacks the archive of a directory, possibly over an earlier copy.
//!
//! Invariant: nothing is written through a symbolic link. An earlier copy may have one where the directory now has something else, and
//! whoever can write to the directory chose its target.

use std::fs::{self, Permissions};
use std::io::Read;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, ensure};

/// Like `cp -r`: `to` is the copy of the one directory in `stream`, or if it exists, contains it afterwards.
pub fn unpack(stream: impl Read, to: &Path) -> anyhow::Result<()> {
    let mut modes;
    let top = if to.exists() {
        modes = unpack_into(stream, to)?;
        to.join(&modes.first().context("the archive is empty")?.0)
    } else {
        // The copy appears whole or not at all.
        let beside = tempfile::tempdir_in(std::path::absolute(to)?.parent().unwrap_or(to))?;
        modes = unpack_into(stream, beside.path())?;
        fs::rename(
            beside
                .path()
                .join(&modes.first().context("the archive is empty")?.0),
            to,
        )?;
        to.to_path_buf()
    };
    // Last, and children first: a directory may forbid its owner to change it.
    while let Some((path, mode)) = modes.pop() {
        let below_top: PathBuf = path.components().skip(1).collect();
        fs::set_permissions(top.join(below_top), Permissions::from_mode(mode))?;
    }
    Ok(())
}

/// Returns the directories, parents first, with the modes that they are still to get.
fn unpack_into(stream: impl Read, folder: &Path) -> anyhow::Result<Vec<(PathBuf, u32)>> {
    let (folder, mut modes) = (folder.canonicalize()?, Vec::new());
    for member in tar::Archive::new(stream).entries()? {
        let mut member = member?;
        let path = member.path()?.into_owned();
        let place: PathBuf = folder.components().chain(path.components()).collect();
        let is_plain = path.components().all(|part| matches!(part, Component::Normal(_)));
        let parent = place
            .parent()
            .filter(|parent| is_plain && parent.starts_with(&folder));
        let parent = parent.with_context(|| format!("{} is not in the copy", path.display()))?;
        ensure!(
            parent.canonicalize()? == parent,
            "{} is below a symbolic link",
            path.display()
        );
        if !member.header().entry_type().is_dir() {
            member.unpack_in(&folder)?;
            continue;
        }
        if place.is_symlink() {
            ensure!(
                parent != folder,
                "{} is a symbolic link; name the directory that it leads to, or remove it",
                place.display()
            );
            fs::remove_file(&place)?;
        }
        fs::create_dir_all(&place).with_context(|| format!("cannot create {}", place.display()))?;
        let mode = member.header().mode()? & 0o777;
        fs::set_permissions(&place, Permissions::from_mode(mode | 0o700))?;
        modes.push((path, mode));
    }
    Ok(modes)
}
