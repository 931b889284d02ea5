//! Finds and creates the directories in which a program keeps its own state, whose files may be missing.

use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

/// Creates a directory, and any missing parents, that only this user can access. Blocking.
pub fn create_private_dirs(path: &Path) -> io::Result<()> {
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
}

/// Returns this user's directory for the state of programs, as the XDG specification defines it.
pub fn state_home() -> Option<PathBuf> {
    let path_in =
        |variable| Some(PathBuf::from(std::env::var_os(variable)?)).filter(|path| path.is_absolute());
    path_in("XDG_STATE_HOME").or_else(|| Some(path_in("HOME")?.join(".local/state")))
}

/// Like [`state_home`], but `/var/lib` for root.
pub fn state_directory() -> Option<PathBuf> {
    if nix::unistd::geteuid().is_root() {
        return Some("/var/lib".into());
    }
    state_home()
}

/// Turns the error for a missing file into `None`.
pub fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
