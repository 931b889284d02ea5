//! Resolves paths, and explains why resolution failed.
//!
//! Symbolic links are never followed: the meaning of a target depends on the mount point, which HTTP does not
//! know, and an absolute target is outside the tree.

use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name};

use super::access::{Access, if_exists};
use super::error::{ApiError, ErrorCode};
use super::path::{FilePath, display, joined};

/// The result of resolving the path of a directory.
#[derive(Debug)]
pub(crate) enum Directory {
    Found(Attributes),
    /// Only the first `existing` components exist; they lead to the directory `nearest`.
    Missing {
        nearest: Attributes,
        existing: usize,
    },
    /// The component at index `at` refers to `by`, which is not a directory.
    Blocked {
        by: Attributes,
        at: usize,
    },
}

/// Resolves the directory `names`.
pub(crate) async fn locate_directory(access: &Access, names: &[Name]) -> Result<Directory, ApiError> {
    if let Some(found) = access.find_directory(names).await? {
        return Ok(Directory::Found(found));
    }
    // The path does not resolve to a directory: find out where it ends.
    let mut nearest = access.attributes(InodeNumber::ROOT).await?;
    for (existing, name) in names.iter().enumerate() {
        match if_exists(access.lookup(Some(existing), nearest.inode, name).await)? {
            Some(found) if found.kind == FileKind::Directory => nearest = found,
            Some(by) => return Ok(Directory::Blocked { by, at: existing }),
            None => return Ok(Directory::Missing { nearest, existing }),
        }
    }
    Ok(Directory::Found(nearest))
}

/// Returns the attributes of the inode at `path`. Fails with 409 if a parent component is a symbolic link, or
/// with a 404 that names the first component that is missing or is not a directory.
pub(crate) async fn find_entry(access: &Access, path: &FilePath) -> Result<Attributes, ApiError> {
    if let Some(found) = if_exists(access.resolve(path.names()).await)? {
        return Ok(found);
    }
    let (parents, _) = path.split();
    let why = match locate_directory(access, parents).await? {
        Directory::Blocked { by, at } if by.kind == FileKind::Symlink => {
            return Err(is_symlink(access, &parents[..=at], &by).await);
        }
        Directory::Blocked { at, .. } => {
            format!("'{}' is not a directory", display_names(&parents[..=at]))
        }
        Directory::Missing { existing, .. } => {
            format!(
                "the directory '{}' does not exist",
                display_names(&parents[..=existing])
            )
        }
        Directory::Found(_) => "the parent directory has no such entry".to_string(),
    };
    let message = format!("'{}' does not exist: {why}", display_names(path.names()));
    Err(ErrorCode::NotFound
        .because(message)
        .hint("paths begin at the root of the filesystem and are case-sensitive"))
}

/// Creates a 409: the path `names` is a symbolic link.
pub(crate) async fn is_symlink(access: &Access, names: &[Name], link: &Attributes) -> ApiError {
    let target = match access.read_link(link.inode).await {
        Ok(target) => format!(" to '{}'", display(target.as_bytes())),
        Err(_) => String::new(),
    };
    ErrorCode::SymbolicLink.because(
        format!("'{}' is a symbolic link{target}", display_names(names)),
    )
    .hint("symbolic links are not followed over HTTP; use the path of the file itself (DELETE removes the link)")
}

/// Creates a 409: the directory `names` does not exist, and the request does not create it.
pub(crate) fn no_directory(names: &[Name]) -> ApiError {
    let message = format!("the directory '{}' does not exist", display_names(names));
    ErrorCode::NoDirectory.because(message).hint("create it first")
}

/// Creates a 409: the path `names` is a directory, but a file is required.
pub(crate) fn is_directory(names: &[Name]) -> ApiError {
    ErrorCode::IsADirectory
        .because(format!("'{}' is a directory", display_names(names)))
        .hint("specify a file inside it")
}

/// Fails with 409 unless `found` is a regular file.
pub(crate) async fn require_file(
    access: &Access,
    names: &[Name],
    found: &Attributes,
) -> Result<(), ApiError> {
    match found.kind {
        FileKind::File => Ok(()),
        FileKind::Directory => Err(is_directory(names)),
        FileKind::Symlink => Err(is_symlink(access, names, found).await),
        special => {
            let message = format!(
                "'{}' is a {}, not a file",
                display_names(names),
                kind_name(special)
            );
            Err(ErrorCode::NotAFile.because(message))
        }
    }
}

/// Returns the name of a kind in listings and messages.
pub(crate) fn kind_name(kind: FileKind) -> &'static str {
    match kind {
        FileKind::File => "file",
        FileKind::Directory => "directory",
        FileKind::Symlink => "symlink",
        FileKind::Fifo => "fifo",
        FileKind::Socket => "socket",
        FileKind::CharacterDevice => "character_device",
        FileKind::BlockDevice => "block_device",
    }
}

pub(crate) fn display_names(names: &[Name]) -> String {
    display(&joined(names))
}
