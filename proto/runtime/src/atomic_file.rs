//! Replaces a small file, so that a reader sees either its old or its new contents.
//!
//! The draft is `NAME.new` beside the file. That name is fixed, so a crash leaves at most one draft, and two
//! writers of one file must exclude each other.

use std::fs::{File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::Path;

/// What a power failure may do to a replaced file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flush {
    /// The file may be old, new or corrupt.
    Nothing,
    /// The file is old or new.
    Contents,
    /// The file is new.
    ContentsAndName,
}

/// The mode of a file that only its owner may read.
pub const PRIVATE: u32 = 0o600;
/// The mode of a file whose readers the umask determines.
pub const ORDINARY: u32 = 0o666;

/// Creates or replaces the file `path`. Blocking.
pub fn replace(path: &Path, contents: &[u8], mode: u32, flush: Flush) -> io::Result<()> {
    let draft = path.with_added_extension("new");
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(&draft)?;
    finish(file, contents, &draft, path, flush)
}

/// Like [`replace`], with [`Flush::ContentsAndName`]. Blocking.
pub fn save(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    replace(path, contents, mode, Flush::ContentsAndName)
}

/// Durably creates or replaces a file in a directory of the administrator, with exactly this mode and group.
/// Blocking.
///
/// The draft is `NAME.qfs-new`, because `NAME.new` may be the administrator's. It is removed after a failure.
pub fn install(path: &Path, contents: &[u8], mode: u32, group: Option<u32>) -> io::Result<()> {
    install_for(path, contents, mode, None, group)
}

/// Like [`install`], and gives the file to `user`.
pub fn install_for(
    path: &Path,
    contents: &[u8],
    mode: u32,
    user: Option<u32>,
    group: Option<u32>,
) -> io::Result<()> {
    let draft = path.with_added_extension("qfs-new");
    // Another user may have the draft of an earlier attempt open.
    let discard = || drop(std::fs::remove_file(&draft));
    discard();
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(PRIVATE)
        .open(&draft)?;
    // A sandbox may kill a service for calling fchown at all.
    let is_owned = file.metadata().is_ok_and(|new| {
        user.is_none_or(|user| user == new.uid()) && group.is_none_or(|group| group == new.gid())
    });
    let owned = if is_owned {
        Ok(())
    } else {
        fchown(&file, user, group)
    };
    owned
        .and_then(|()| file.set_permissions(Permissions::from_mode(mode)))
        .and_then(|()| finish(file, contents, &draft, path, Flush::ContentsAndName))
        .inspect_err(|_| discard())
}

fn finish(mut file: File, contents: &[u8], draft: &Path, path: &Path, flush: Flush) -> io::Result<()> {
    file.write_all(contents)?;
    if flush != Flush::Nothing {
        file.sync_all()?;
    }
    std::fs::rename(draft, path)?;
    if flush == Flush::ContentsAndName {
        let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        File::open(directory.unwrap_or(Path::new(".")))?.sync_all()?;
    }
    Ok(())
}
