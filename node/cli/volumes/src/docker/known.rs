//! Remembers which volumes the cluster has, for the time when it is unavailable. The plugin's other
//! durable lists of names have the same form.
//!
//! Docker takes any error or timeout for "no such volume", and gives the container an empty local one. The
//! plugin cannot claim all names instead: Docker queries every plugin for new local volumes too, and both
//! engines would report a `volume create` as done without sending it.
//!
//! Invariants: a name is forgotten only if the cluster says that it is gone, in a response to a query that
//! began after the last change. The file is replaced atomically and durably, and only when it is out of date.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use anyhow::Context as _;
use quorumfs_local::output::say_aside;
use quorumfs_runtime::atomic_file::{self, ORDINARY};

use crate::request::VolumeName;

/// No volume can have this name.
const FILE: &str = ".known.json";

pub type Names = BTreeSet<VolumeName>;

pub struct KnownVolumes {
    /// The local directory that contains the file.
    location: PathBuf,
    /// The cluster's directory that contains the volumes.
    directory: &'static str,
    /// `None` if this machine has never reached the cluster.
    names: Option<Names>,
    version: u64,
    is_saved: bool,
}

impl KnownVolumes {
    /// Loads the list from the local directory `location`.
    pub fn load(location: PathBuf, directory: &'static str) -> KnownVolumes {
        let bytes = fs::read(location.join(FILE)).unwrap_or_default();
        let stored = serde_json::from_slice::<(String, Names)>(&bytes).ok();
        KnownVolumes {
            location,
            directory,
            names: stored.and_then(|(parent, names)| (parent == directory).then_some(names)),
            version: 0,
            is_saved: true,
        }
    }

    pub fn names(&self) -> Option<&Names> {
        self.names.as_ref()
    }

    pub fn contains(&self, name: &VolumeName) -> bool {
        self.names().is_some_and(|names| names.contains(name))
    }

    /// Forgets a name, unless one was added since `version`.
    pub fn forget(&mut self, version: u64, name: &VolumeName) {
        self.update(version, |names| names.retain(|other| other != name));
    }

    /// Returns the value to pass to [`KnownVolumes::update`] with the response to a query that begins now.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Records that a volume exists.
    pub fn add(&mut self, name: &VolumeName) {
        self.update(self.version, |names| names.extend([name.clone()]));
        self.version += 1;
    }

    /// Applies the response to a query that began at `version`.
    pub fn update(&mut self, version: u64, change: impl FnOnce(&mut Names)) {
        let mut names = self.names.clone().unwrap_or_default();
        change(&mut names);
        if version != self.version {
            names.extend(self.names.iter().flatten().cloned());
        }
        if self.names() != Some(&names) {
            self.names = Some(names);
            self.version += 1;
        } else if self.is_saved {
            return;
        }
        let saved = self.save().with_context(|| self.location.display().to_string());
        if let Err(error) = &saved
            && self.is_saved
        {
            say_aside!(
                "cannot store the list of volumes, which is needed after a restart during an outage: {error:#}"
            );
        }
        self.is_saved = saved.is_ok();
    }

    fn save(&self) -> anyhow::Result<()> {
        fs::create_dir_all(&self.location)?;
        let bytes = serde_json::to_vec(&(self.directory, &self.names))?;
        Ok(atomic_file::save(&self.location.join(FILE), &bytes, ORDINARY)?)
    }
}
