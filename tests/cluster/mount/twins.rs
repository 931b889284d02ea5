//! Drives the same random calls through two mounts and through tmpfs, which supplies the expected results.
//! [`super::like_local`] and [`super::like_disk`] choose the calls.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use quorumfs_tests::{Mount, Random, Sandbox};

/// The number of calls that the report of a difference shows.
const SHOWN_MAX: usize = 40;

/// Something on a mount, and its counterpart on tmpfs.
pub struct Twins<T> {
    pub here: T,
    pub local: T,
}

impl Twins<File> {
    pub fn try_on_both<T>(&self, call: impl Fn(&File) -> T) -> Twins<T> {
        Twins {
            here: call(&self.here),
            local: call(&self.local),
        }
    }

    /// Makes a change that must succeed through both handles.
    #[track_caller]
    pub fn on_both(&self, change: impl Fn(&File) -> io::Result<()>) {
        change(&self.here).expect("a change on the mount");
        change(&self.local).expect("a change on tmpfs");
    }
}

impl Twins<io::Result<Vec<u8>>> {
    /// Describes the difference, unless both calls have returned the same bytes or the same error.
    pub fn difference(&self) -> Option<String> {
        match (&self.here, &self.local) {
            (Ok(here), Ok(local)) => difference_of(here, local),
            (Err(here), Err(local)) if here.raw_os_error() == local.raw_os_error() => None,
            (here, local) => Some(format!("{} instead of {}", summary(here), summary(local))),
        }
    }
}

/// Describes the difference, if there is one.
pub fn difference_of(found: &[u8], expected: &[u8]) -> Option<String> {
    if found == expected {
        return None;
    }
    let first = found
        .iter()
        .zip(expected)
        .position(|(found, expected)| found != expected);
    Some(format!(
        "{} instead of {}; first wrong byte: {first:?}",
        beginning(found),
        beginning(expected)
    ))
}

pub fn summary(result: &io::Result<Vec<u8>>) -> String {
    result
        .as_ref()
        .map_or_else(ToString::to_string, |bytes| beginning(bytes))
}

fn beginning(bytes: &[u8]) -> String {
    format!(
        "{} bytes {}",
        bytes.len(),
        bytes[..bytes.len().min(20)].escape_ascii()
    )
}

pub struct Driver {
    pub mounts: [Mount; 2],
    /// The root on tmpfs.
    pub local: PathBuf,
    pub random: Random,
    /// Describes the calls so far.
    pub trace: Vec<String>,
}

impl Driver {
    pub fn new(sandbox: &Sandbox, mounts: [Mount; 2]) -> Driver {
        let local = sandbox.small_disk("local", 256);
        fs::create_dir(&local).expect("mkdir");
        Driver {
            mounts,
            local,
            random: Random::announced(),
            trace: Vec::new(),
        }
    }

    pub fn any_mount(&mut self) -> usize {
        self.random.below(2) as usize
    }

    /// Calls `call` with the root of `mount`, and then with that on tmpfs.
    pub fn try_on_both<T>(&self, mount: usize, call: impl Fn(&Path) -> T) -> Twins<T> {
        Twins {
            here: call(self.mounts[mount].directory()),
            local: call(&self.local),
        }
    }

    /// Makes a change that must succeed on `mount` and on tmpfs.
    #[track_caller]
    pub fn on_both(&self, mount: usize, change: impl Fn(&Path) -> io::Result<()>) {
        let results = self.try_on_both(mount, change);
        results.here.expect("a change on the mount");
        results.local.expect("a change on tmpfs");
    }

    pub fn recent_calls(&self) -> String {
        self.trace[self.trace.len().saturating_sub(SHOWN_MAX)..].join("\n  ")
    }

    pub fn unmount(self) {
        for mount in self.mounts {
            mount.unmount();
        }
    }
}
