//! Gives a volume with `access=single` to one worker at a time, with the record and the fence of CSI.
//!
//! Two empty directories mark such a volume. The one for its name outlasts a restore, and the one for its
//! inode a rename. Each mount repairs the other.
//!
//! Invariant: a worker creates its token before its record, and mounts only if the record is then its own. A
//! record without a token thus protects nothing, so revoking the holder's token frees the volume.

use anyhow::{Context as _, ensure};
use quorumfs_api_client::files::ATTACHMENTS;
use quorumfs_runtime::mount_string::MountString;
use quorumfs_runtime::this_machine::host_name;

use crate::cluster::Cluster;
use crate::csi::attachments::{Attachment, token_name};
use crate::csi::drafts::Drafts;
use crate::csi::ids::{Handle, VolumeId};
use crate::csi::store::inode_of;

/// Begins the error of a start that the plugin must not repeat.
pub const MOVED: &str = "only one worker may have this volume";

/// A directory as a volume for one worker.
pub struct Single<'a> {
    cluster: &'a Cluster,
    path: String,
    id: VolumeId,
}

/// Returns the mark for the name of the volume at `path`.
pub fn name_mark(path: &str) -> String {
    let (parent, name) = path.rsplit_once('/').unwrap_or_default();
    format!("{parent}/.single/{name}")
}

impl<'a> Single<'a> {
    /// Does not check the marks.
    pub fn at(cluster: &'a Cluster, path: &str) -> anyhow::Result<Single<'a>> {
        let inode = inode_of(cluster, path)?
            .with_context(|| format!("no such volume: the cluster has no directory /{path}"))?;
        let name = String::from("docker").try_into().map_err(anyhow::Error::msg)?;
        Ok(Single {
            cluster,
            path: path.into(),
            id: VolumeId::Dynamic(Handle { name, inode }),
        })
    }

    fn inode_mark(&self) -> String {
        format!("{ATTACHMENTS}/.single-{}", self.id.key())
    }

    fn attachment(&self) -> Attachment<'_> {
        Attachment::of(self.cluster, &self.id)
    }

    pub fn is_marked(&self) -> anyhow::Result<bool> {
        Ok(self.cluster.exists(&name_mark(&self.path))? || self.cluster.exists(&self.inode_mark())?)
    }

    /// Marks the directory, which is or will be at `path`.
    pub fn mark(&self, path: &str) -> anyhow::Result<()> {
        self.cluster.make_directories(&self.inode_mark())?;
        self.cluster.make_directories(&name_mark(path))
    }

    pub fn holder(&self) -> anyhow::Result<Option<String>> {
        self.attachment().holder()
    }

    pub fn own_token_name(&self) -> anyhow::Result<String> {
        Ok(token_name(&self.id, &host_name()?))
    }

    /// Makes this worker the holder, and returns the string for its next mount. It must have no live one.
    pub fn take(&self, drafts: &Drafts) -> anyhow::Result<MountString> {
        let worker = host_name()?;
        self.free_record(&worker)?;
        // This finishes an interrupted release, which would revoke the new token.
        self.attachment().attach(&worker, None)?;
        self.mark(&self.path)?;
        let created = self
            .cluster
            .create_token(&self.own_token_name()?, &self.path, None)?;
        // The locks of a mount from before a crash end with its token.
        self.cluster
            .revoke_where(|token, _| token.name == created.view.name && token.id != created.view.id)?;
        if let Err(error) = self.attachment().attach(&worker, Some(drafts)) {
            self.cluster.revoke(&created.view)?;
            // Another worker may have been faster.
            if self.holder()?.is_some_and(|holder| holder != worker) {
                self.free_record(&worker)?;
            }
            return Err(error);
        }
        MountString::decode(&created.token)
    }

    /// Removes a record that has no token any more. Fails if another worker holds the volume, and once if
    /// the record was that of `worker`, whose engine would otherwise take the volume back at once.
    fn free_record(&self, worker: &str) -> anyhow::Result<()> {
        let Some(holder) = self.holder()? else {
            return Ok(());
        };
        let name = token_name(&self.id, &holder);
        let tokens = self.cluster.tokens()?;
        let Some((token, _)) = tokens.iter().find(|(token, _)| token.name == name) else {
            self.attachment().detach(Some(&holder))?;
            ensure!(
                holder != worker,
                "{MOVED}; its token here was revoked, so start again only if it is to stay here"
            );
            return Ok(());
        };
        ensure!(
            holder == worker,
            "{MOVED}: it is held by {holder}; stop its containers there. If {holder} is unreachable, run \
             `quorumfs token revoke {}` on a node, which ends its writes, and start again",
            token.id
        );
        Ok(())
    }

    pub fn release(&self) -> anyhow::Result<()> {
        self.attachment().detach(Some(&host_name()?))
    }

    /// Removes what belongs to the inode, after its directory was deleted.
    pub fn forget(&self) -> anyhow::Result<()> {
        self.attachment().detach(None)?;
        self.cluster.remove_tree(&self.inode_mark())
    }
}
