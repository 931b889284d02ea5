//! Tells whether the local data directory has ever belonged to a cluster. Anything that is not known to be
//! worthless counts as data.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use quorumfs_local::file_errors::{FileContext as _, if_exists};
use quorumfs_local::settings::{DEFAULT_FILE, Settings};
use quorumfs_local::system;
use quorumfs_runtime::directories::create_private_dirs;
use serde::Deserialize;

pub const DEFAULT: &str = "/var/lib/quorumfs";
/// The files that a node creates before it has a cluster. The identity comes last, because a node refuses the
/// others without it.
const FIRST_FILES: [&str; 7] = [
    "addresses",
    "admin-token",
    "begins-table",
    "history.json",
    "last-program",
    "lock",
    "identity.toml",
];

/// Returns [`FIRST_FILES`], each after the draft that a full disk or a crash may leave of it.
fn first_files() -> impl Iterator<Item = String> {
    FIRST_FILES
        .into_iter()
        .flat_map(|name| [format!("{name}.new"), name.to_string()])
}

/// The subset of identity.toml that setup uses. All fields are empty before the node's first start.
#[derive(Deserialize)]
pub struct Identity {
    pub slot: Option<u16>,
    pub incarnation: Option<String>,
    pub cluster: Option<String>,
    /// The initial members, if this node is one of them.
    #[serde(default)]
    pub members: Vec<InitialMember>,
}

#[derive(Deserialize)]
pub struct InitialMember {
    pub slot: u16,
    pub grpc: String,
    pub http: String,
}

pub struct DataDirectory(pub PathBuf);

impl DataDirectory {
    pub fn configured() -> anyhow::Result<DataDirectory> {
        let path = Settings::read(DEFAULT_FILE.as_ref())?.and_then(|settings| settings.data);
        Ok(DataDirectory(path.unwrap_or_else(|| DEFAULT.into())))
    }

    pub fn identity(&self) -> anyhow::Result<Identity> {
        let file = self.0.join("identity.toml");
        toml::from_str(&system::read(&file)?).with_context(|| file.display().to_string())
    }

    /// Fails if the directory contains anything but the remains of a node that never had a cluster.
    pub fn require_unused(&self) -> anyhow::Result<()> {
        let path = self.0.display();
        ensure!(
            self.identity()?.cluster.is_none(),
            "the node in {path} already belongs to a cluster"
        );
        let entries = if_exists(std::fs::read_dir(&self.0)).or_cannot("list", &self.0)?;
        for entry in entries.into_iter().flatten() {
            let name = entry?.file_name();
            ensure!(
                name == "lost+found" || first_files().any(|first| name == first.as_str()),
                "the data directory {path} contains {}, so a new node cannot use it; move that away, or set another `data` in {DEFAULT_FILE}",
                name.display()
            );
        }
        Ok(())
    }

    /// Moves `other` and the contents of this directory, which may be a mount point, into a private directory
    /// beside it, and returns that. The node must be stopped. The identity moves last, for a repetition.
    pub fn set_aside(&self, incarnation: &str, other: &Path) -> anyhow::Result<PathBuf> {
        let aside = self.0.with_added_extension(format!("left-{incarnation}"));
        create_private_dirs(&aside).or_cannot("create", &aside)?;
        let mut paths = Vec::from_iter(other.exists().then(|| other.to_path_buf()));
        for entry in std::fs::read_dir(&self.0).or_cannot("list", &self.0)? {
            paths.push(entry?.path());
        }
        paths.sort_by_key(|path| path.ends_with("identity.toml"));
        for path in paths.iter().filter(|path| !path.ends_with("lost+found")) {
            // Unlike rename(2), mv crosses filesystems. An interrupted one may have left a partial copy.
            let (from, to) = (path.to_string_lossy(), aside.to_string_lossy());
            system::run("mv", &["--backup=numbered", "--", &from, &to])?;
        }
        Ok(aside)
    }

    /// Empties an unused directory, so that it can get another slot. The node must be stopped.
    pub fn clear(&self) -> anyhow::Result<()> {
        self.require_unused()?;
        first_files().try_for_each(|name| system::remove(&self.0.join(name)))
    }
}
