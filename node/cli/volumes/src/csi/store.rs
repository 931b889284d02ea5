//! Finds the driver's volumes and snapshots in the cluster. Each is a directory with its files and a
//! description, which never changes.

use std::path::Path;

use anyhow::{Context as _, bail};
use quorumfs_api::files::{DirectoryQuota, FileEntry};
use quorumfs_api_client::files::{ATTACHMENTS, EXCLUSIONS, exclusion_of};
use quorumfs_api_client::{encoded, files, unless};
use quorumfs_local::output::say_aside;
use reqwest::Method;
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
        let response = cluster.node.send(
            &Method::GET,
            &format!("/download/{}/{DESCRIPTION}", encoded(directory)),
        );
        let read = response.and_then(|response| Ok(response.json()?));
        read.with_context(|| format!("cannot read /{directory}/{DESCRIPTION}"))
    }

    pub fn write(&self, cluster: &Cluster, directory: &str) -> anyhow::Result<()> {
        cluster
            .node
            .put(&format!("/upload/{}/{DESCRIPTION}", encoded(directory)), self)
            .map(drop)
    }
}

fn entries(cluster: &Cluster, query: String) -> anyhow::Result<Option<Vec<FileEntry>>> {
    unless("not_found", files::entries(&cluster.node, query).collect())
}

/// Returns the names in `directory`, or `None` if it does not exist.
pub fn names_in(cluster: &Cluster, directory: &str) -> anyhow::Result<Option<Vec<String>>> {
    let name = |entry: FileEntry| entry.path.rsplit('/').next().map(String::from);
    let entries = entries(cluster, format!("dir={}", encoded(directory)))?;
    Ok(entries.map(|entries| entries.into_iter().filter_map(name).collect()))
}

/// Returns the inode number of the directory `path`.
pub fn inode_of(cluster: &Cluster, path: &str) -> anyhow::Result<Option<u64>> {
    let entries = entries(cluster, format!("recursive=false&prefix={}", encoded(path)))?;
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
            cluster
                .node
                .send(&Method::PUT, &format!("{EXCLUSIONS}/{ATTACHMENTS}"))?;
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
    let boundaries: Vec<DirectoryQuota> = cluster.node.get("/quotas/")?;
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
        VolumeId::Static(path) => unless("not_a_directory", cluster.exists(path))?.unwrap_or(false),
    };
    if !exists {
        bail!(Status::not_found(format!(
            "the volume {id} does not exist: its directory /{} is missing, or was replaced",
            id.directory()
        )));
    }
    Ok(())
}
