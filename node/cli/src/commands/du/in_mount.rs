//! `quorumfs du` on a client, which counts a directory by walking it in the mount.

use std::cmp::Reverse;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::ensure;
use quorumfs_api::files::{DirectoryUsage, UsageReport};
use quorumfs_local::exit_codes::ATTENTION;
use quorumfs_local::file_errors::FileContext as _;
use quorumfs_local::joined_mounts::locate;
use quorumfs_local::output::{say, say_aside};

use super::print_usage;

/// Prints the usage of the local `path`, as a node would. The exit code tells whether the totals are
/// complete.
pub fn show(path: &str, json: bool) -> anyhow::Result<ExitCode> {
    // As for other tools, a trailing slash follows a symbolic link.
    let followed = if path.ends_with('/') {
        std::fs::canonicalize(path).ok()
    } else {
        None
    };
    let (_, path) = locate(followed.as_deref().unwrap_or(path.as_ref()))?;
    let top = path.symlink_metadata().or_cannot("read", &path)?;
    ensure!(top.is_dir(), "{} is not a directory", path.display());
    let mut count = Count {
        device: top.dev(),
        denied: 0,
    };
    let mut total = nothing_in(&path);
    let mut largest = Vec::new();
    for directory in count.entries(&path, &mut total)? {
        let mut usage = nothing_in(&directory);
        let mut left = vec![directory];
        while let Some(next) = left.pop() {
            left.extend(count.entries(&next, &mut usage)?);
        }
        total.bytes = total.bytes.saturating_add(usage.bytes);
        total.files += usage.files;
        total.directories += usage.directories;
        largest.push(usage);
    }
    largest.sort_by(|one, other| (Reverse(one.bytes), &one.name).cmp(&(Reverse(other.bytes), &other.name)));
    let report = UsageReport { total, largest };
    if json {
        say!("{}", serde_json::to_value(report)?)
    } else {
        print_usage(report)
    }
    if count.denied == 0 {
        return Ok(ExitCode::SUCCESS);
    }
    say_aside!(
        "the totals are too low, because this user may not read {} of the directories; repeat the command as root",
        count.denied
    );
    Ok(ATTENTION.into())
}

fn nothing_in(directory: &Path) -> DirectoryUsage {
    DirectoryUsage {
        name: directory.file_name().unwrap_or_default().to_string_lossy().into(),
        ..DirectoryUsage::default()
    }
}

struct Count {
    /// The device of the mount. Other filesystems that are mounted in it are not counted.
    device: u64,
    /// The number of directories that this user may not read.
    denied: u64,
}

impl Count {
    /// Adds the entries of `directory` to `usage`, and returns its subdirectories.
    fn entries(&mut self, directory: &Path, usage: &mut DirectoryUsage) -> anyhow::Result<Vec<PathBuf>> {
        let mut below = Vec::new();
        let mut add_all = || -> io::Result<()> {
            for entry in fs::read_dir(directory)? {
                let entry = entry?;
                match entry.metadata() {
                    Err(error) if is_removed(&error) => {}
                    Err(error) => return Err(error),
                    Ok(found) if found.dev() != self.device => {}
                    Ok(found) if found.is_dir() => {
                        usage.directories += 1;
                        below.push(entry.path());
                    }
                    Ok(found) => {
                        // The blocks exclude holes, but are rounded up.
                        let bytes = found.len().min(found.blocks().saturating_mul(512));
                        usage.bytes = usage.bytes.saturating_add(bytes / found.nlink().max(1));
                        usage.files += 1;
                    }
                }
            }
            Ok(())
        };
        match add_all() {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => self.denied += 1,
            Err(error) if is_removed(&error) => {}
            result => result.or_cannot("list", directory)?,
        }
        Ok(below)
    }
}

fn is_removed(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle
    )
}
