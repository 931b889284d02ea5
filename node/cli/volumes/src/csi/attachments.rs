//! Records which worker may use a single-node volume, and revokes a detached worker's tokens, which is a
//! *volume fence*.
//!
//! The record is the directory `csi/attachments/KEY` with one subdirectory, `on-WORKER` or `leaving-WORKER`.
//! It has no file data, so that a volume can be detached and deleted on full disks.
//!
//! Invariant: no other worker is attached while one still has a token. A worker checks the record *after* it
//! has obtained its token, and a detach changes the record *before* it lists the tokens to revoke, so one of
//! the two notices the other.

use anyhow::{bail, ensure};
use quorumfs_api::machines::VOLUME_TOKEN;
use quorumfs_api_client::files::ATTACHMENTS;
use quorumfs_api_client::{encoded, unless};
use tonic::Status;

use super::drafts::Drafts;
use super::ids::{VolumeId, digest};
use super::store::{exclude_attachments, names_in};
use crate::cluster::Cluster;

const ON: &str = "on-";
const LEAVING: &str = "leaving-";
/// The kernel's limit for a host name.
const WORKER_BYTES_MAX: usize = 64;

/// The name of a worker's token for a volume. Unlike the token's directory, it does not change with a rename.
pub fn token_name(id: &VolumeId, worker: &str) -> String {
    format!("{VOLUME_TOKEN}{worker}{}", token_suffix(id))
}

pub fn token_suffix(id: &VolumeId) -> String {
    format!(" for CSI {}", digest(&id.to_string()))
}

pub struct Attachment<'a> {
    cluster: &'a Cluster,
    id: &'a VolumeId,
}

impl<'a> Attachment<'a> {
    pub fn of(cluster: &'a Cluster, id: &'a VolumeId) -> Attachment<'a> {
        Attachment { cluster, id }
    }

    fn path(&self) -> String {
        format!("{ATTACHMENTS}/{}", self.id.key())
    }

    /// Returns the name in the record, which is empty at the end of a detach.
    fn entry(&self) -> anyhow::Result<Option<String>> {
        Ok(names_in(self.cluster, &self.path())?.map(|names| names.concat()))
    }

    /// Returns the worker to which the volume is attached.
    pub fn holder(&self) -> anyhow::Result<Option<String>> {
        Ok(self
            .entry()?
            .and_then(|name| name.strip_prefix(ON).map(String::from)))
    }

    /// Lets `worker` use the volume. With `drafts`, it becomes the only one.
    pub fn attach(&self, worker: &str, drafts: Option<&Drafts>) -> anyhow::Result<()> {
        if worker.len() > WORKER_BYTES_MAX || worker.contains(['/', '\0']) {
            bail!(Status::not_found(format!(
                "{worker:?} is not the host name of a worker"
            )));
        }
        let mut entry = self.entry()?;
        if let Some(name) = entry.take_if(|name| !name.starts_with(ON)) {
            self.finish_detach(name.strip_prefix(LEAVING))?;
        }
        if let (None, Some(drafts)) = (&entry, drafts) {
            self.cluster.make_directories(ATTACHMENTS)?;
            exclude_attachments(self.cluster);
            let draft = drafts.begin(self.cluster, Some(&format!("{ON}{worker}")))?;
            let published = draft.publish(ATTACHMENTS, &self.id.key().to_string());
            // Another controller may have been faster.
            entry = self.entry()?;
            if !entry.as_ref().is_some_and(|name| name.starts_with(ON)) {
                published?;
                bail!(Status::aborted("the volume was detached meanwhile"));
            }
        }
        match entry.as_ref().and_then(|name| name.strip_prefix(ON)) {
            Some(other) if other != worker => bail!(Status::failed_precondition(format!(
                "the volume {} is attached to {other}, and only one worker may have it",
                self.id
            ))),
            _ => Ok(()),
        }
    }

    /// Fails unless the volume is attached to `worker` alone.
    pub fn require(&self, worker: &str) -> anyhow::Result<()> {
        ensure!(
            self.entry()? == Some(format!("{ON}{worker}")),
            Status::failed_precondition(format!("the volume {} is not attached to {worker}", self.id))
        );
        Ok(())
    }

    /// Ends the access of `worker`, or of all workers. Afterwards, nothing that its mounts write reaches the
    /// volume.
    pub fn detach(&self, worker: Option<&str>) -> anyhow::Result<()> {
        let is_meant = |holder: &&str| worker.is_none_or(|worker| worker == *holder);
        if let Some(name) = self.entry()? {
            if let Some(holder) = name.strip_prefix(ON).filter(is_meant) {
                let path = self.path();
                self.cluster
                    .rename(&format!("{path}/{name}"), &format!("{path}/{LEAVING}{holder}"))?;
                self.finish_detach(Some(holder))?;
            } else if !name.starts_with(ON) {
                self.finish_detach(name.strip_prefix(LEAVING))?;
            }
        }
        self.revoke(worker)
    }

    /// Only empty directories are removed, so a late repetition cannot remove the record of a successor.
    fn finish_detach(&self, leaving: Option<&str>) -> anyhow::Result<()> {
        let remove = |path: String| {
            let url = format!("/upload/{}", encoded(path));
            self.cluster.node.delete_unless("not_found", &url)
        };
        if let Some(worker) = leaving {
            self.revoke(Some(worker))?;
            remove(format!("{}/{LEAVING}{worker}", self.path()))?;
        }
        unless("directory_not_empty", remove(self.path())).map(drop)
    }

    fn revoke(&self, worker: Option<&str>) -> anyhow::Result<()> {
        let own = worker.map(|worker| token_name(self.id, worker));
        let suffix = token_suffix(self.id);
        self.cluster.revoke_where(|token, _| {
            own.as_ref()
                .map_or_else(|| token.name.ends_with(&suffix), |own| token.name == *own)
        })
    }
}
