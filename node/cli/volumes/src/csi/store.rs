//! Finds the driver's volumes and snapshots in the cluster. Each is a directory with its files and a
//! description, which never changes.

use std::path::Path;

use anyhow::{Context as _, bail};
use quorumfs_api::endpoints::{AddExclusion, Download, ListFiles, ListQuotas, Upload};
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::files::{DirectoryQuota, FileEntry};
use quorumfs_api_client::files::{ATTACHMENTS, exclusion_of};
use quorumfs_api_client::{files, unless};
use quorumfs_local::output::say_aside;
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::checks::Parameters;
use super::ids::{FILES, Handle, VOLUMES, VolumeId};
use crate::cluster::Cluster;
use crate::request::VolumeName;

const DESCRIPTION: &str = "description.json";

/// What a repeated request is compared with, and what its response needs.
#[derive(Default, Serialize, Deserialize)]
pub struct Description {
    /// The ID of the volume or snapshot that was copied.
    pub source: Option<String>,
    pub parameters: Parameters,
    /// The Unix time of the creation.
    pub created_s: i64,
    /// The capacity that a copy of the files needs; zero for an empty volume.
    pub bytes: u64,
    /// The name and the namespace of the claim in Kubernetes, for someone who has lost that cluster.
    pub claim: Option<String>,
    pub namespace: Option<String>,
}

impl Description {
    pub fn read(cluster: &Cluster, directory: &str) -> anyhow::Result<Description> {
        let path = format!("{directory}/{DESCRIPTION}");
        let response = cluster.node.send(Download {
            path: path.as_bytes(),
        });
        let read = response.and_then(|response| Ok(response.json()?));
        read.with_context(|| format!("cannot read /{directory}/{DESCRIPTION}"))
    }

    pub fn write(&self, cluster: &Cluster, directory: &str) -> anyhow::Result<()> {
        let path = format!("{directory}/{DESCRIPTION}");
        cluster
            .node
            .send_with(
                Upload {
                    path: path.as_bytes(),
                },
                |request| request.json(self),
            )
            .map(drop)
    }
}

fn entries(cluster: &Cluster, listing: ListFiles<'_>) -> anyhow::Result<Option<Vec<FileEntry>>> {
    unless(
        ErrorCode::NotFound,
        files::entries(&cluster.node, listing).collect(),
    )
}

/// Returns the names in `directory`, or `None` if it does not exist.
pub fn names_in(cluster: &Cluster, directory: &str) -> anyhow::Result<Option<Vec<String>>> {
    let name = |entry: FileEntry| entry.path.rsplit('/').next().map(String::from);
    let entries = entries(cluster, files::in_directory(directory.as_bytes()))?;
    Ok(entries.map(|entries| entries.into_iter().filter_map(name).collect()))
}

/// Returns the inode number of the directory `path`.
pub fn inode_of(cluster: &Cluster, path: &str) -> anyhow::Result<Option<u64>> {
    let entries = entries(cluster, files::names_with_prefix(path.as_bytes()))?;
    let found = entries
        .into_iter()
        .flatten()
        .find(|entry| entry.path == path && entry.kind == "directory");
    Ok(found.map(|entry| entry.inode))
}

pub fn find(cluster: &Cluster, parent: &str, name: &VolumeName) -> anyhow::Result<Option<Handle>> {
    let inode = inode_of(cluster, &format!("{parent}/{name}"))?;
    Ok(inode.map(|inode| Handle {
        name: name.clone(),
        inode,
    }))
}

pub fn exists(cluster: &Cluster, parent: &str, handle: &Handle) -> anyhow::Result<bool> {
    Ok(find(cluster, parent, &handle.name)?.is_some_and(|found| found.inode == handle.inode))
}

/// Excludes the attachments from snapshots, if there are any, so that restores leave them alone.
pub fn exclude_attachments(cluster: &Cluster) {
    let exclude = || {
        if cluster.exists(ATTACHMENTS)? && exclusion_of(&cluster.node, ATTACHMENTS)?.is_none() {
            cluster.node.call(AddExclusion {
                path: ATTACHMENTS.as_bytes(),
            })?;
        }
        anyhow::Ok(())
    };
    // The next refresh tries again.
    if let Err(error) = exclude() {
        say_aside!("cannot exclude /{ATTACHMENTS} from snapshots yet: {error:#}");
    }
}

/// Returns the directory for a volume's token. That becomes a boundary for renames and links, so a static
/// volume uses the nearest existing one.
pub fn token_directory(cluster: &Cluster, id: &VolumeId) -> anyhow::Result<String> {
    let VolumeId::Static(path) = id else {
        return Ok(id.directory());
    };
    let boundaries = cluster.node.call(ListQuotas { path: b"" })?;
    let nearest = Path::new(path)
        .ancestors()
        .find(|above| is_boundary(above, &boundaries));
    Ok(nearest.and_then(Path::to_str).unwrap_or_default().into())
}

/// Whether the directory `above` is one of `boundaries`, or has the files of a dynamic volume.
fn is_boundary(above: &Path, boundaries: &[DirectoryQuota]) -> bool {
    // The deletion of a dynamic volume looks for tokens inside it, even if it was never mounted.
    let is_volume = above.ends_with(FILES) && above.ancestors().nth(2) == Some(VOLUMES.as_ref());
    is_volume || boundaries.iter().any(|known| Path::new(&known.path) == above)
}

/// Fails with NOT_FOUND unless the volume exists.
pub fn require(cluster: &Cluster, id: &VolumeId) -> anyhow::Result<()> {
    let exists = match id {
        VolumeId::Dynamic(handle) => exists(cluster, VOLUMES, handle)?,
        VolumeId::Static(path) => unless(ErrorCode::NotADirectory, cluster.exists(path))?.unwrap_or(false),
    };
    if !exists {
        bail!(Status::not_found(format!(
            "the volume {id} does not exist: its directory /{} is missing, or was replaced",
            id.directory()
        )));
    }
    Ok(())
}
