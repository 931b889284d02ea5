//! Gives a single volume to one worker at a time, with the tokens, the record and the fence of CSI.
//!
//! Invariant: a worker creates its token first, and mounts only if no other worker then has one. Revoking the
//! holder's token thus frees the volume, and a start needs no space. The record picks one of two workers that
//! start together, and keeps out those of 0.5.0. Without a token, it protects nothing.

use anyhow::{Context as _, anyhow, ensure};
use quorumfs_api::access::TokenView;
use quorumfs_api::machines::{VOLUME_TOKEN, named_after};
use quorumfs_api_client::unless;
use quorumfs_local::output::option;
use quorumfs_runtime::mount_string::MountString;
use quorumfs_runtime::this_machine::host_name;

use crate::DEFAULT_DIRECTORY;
use crate::cluster::{Cluster, SESSION_TIMEOUT, retry};
use crate::csi::attachments::{Attachment, token_name, token_suffix};
use crate::csi::drafts::Drafts;
use crate::csi::ids::{Handle, VolumeId};
use crate::csi::store::inode_of;
use crate::request::Access;

/// Begins the error of a start that the plugin must not repeat.
pub const MOVED: &str = "only one worker may have this volume";
/// The error code of full disks. They accept new tokens, but no directories.
pub const NO_SPACE: &str = "no_space";

/// A directory as a volume of Docker and Podman.
pub struct Volume<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) path: String,
    pub(super) id: VolumeId,
}

impl<'a> Volume<'a> {
    pub fn at(cluster: &'a Cluster, path: &str) -> anyhow::Result<Volume<'a>> {
        let inode = inode_of(cluster, path)?
            .with_context(|| format!("no such volume: the cluster has no directory /{path}"))?;
        let name = String::from("docker").try_into().map_err(anyhow::Error::msg)?;
        Ok(Volume {
            cluster,
            path: path.into(),
            id: VolumeId::Dynamic(Handle { name, inode }),
        })
    }

    fn attachment(&self) -> Attachment<'_> {
        Attachment::of(self.cluster, &self.id)
    }

    /// Returns the worker in the record.
    pub fn holder(&self) -> anyhow::Result<Option<String>> {
        self.attachment().holder()
    }

    pub fn own_token_name(&self) -> anyhow::Result<String> {
        Ok(token_name(&self.id, &host_name()?))
    }

    pub fn is_held_here(&self) -> anyhow::Result<bool> {
        self.is_held_by(&host_name()?)
    }

    fn is_held_by(&self, worker: &str) -> anyhow::Result<bool> {
        let name = token_name(&self.id, worker);
        Ok(self.cluster.tokens()?.iter().any(|(token, _)| token.name == name))
    }

    /// Whether `token` is of the kind with which a worker mounts the volume while that is shared. Every
    /// worker that has created or mounted a volume has one, which also keeps the others from deleting it.
    pub fn is_shared_token(&self, token: &TokenView) -> bool {
        let is_plain = token.name.strip_prefix(VOLUME_TOKEN) == Some(named_after(&token.name));
        is_plain && token.directory == self.path && !token.missing
    }

    /// Replaces the shared tokens of the `chosen` workers by ones whose secret nobody has.
    pub fn end_shared_mounts(&self, chosen: impl Fn(&str) -> bool) -> anyhow::Result<()> {
        for (token, _) in self.cluster.tokens()? {
            if self.is_shared_token(&token) && chosen(named_after(&token.name)) {
                self.cluster.create_token(&token.name, &self.path, None)?;
                self.cluster.revoke(&token)?;
            }
        }
        Ok(())
    }

    /// Makes this worker the holder, and returns the string for its next mount. A mount with its previous
    /// holder's token ends.
    pub fn take(&self, drafts: &Drafts) -> anyhow::Result<MountString> {
        let worker = host_name()?;
        let has_space = unless(NO_SPACE, self.free_record(&worker))?.is_some();
        self.require_no_rival(&worker)?;
        let created = self
            .cluster
            .create_token(&self.own_token_name()?, &self.path, None)?;
        // The locks of a mount from before a crash end with its token.
        self.cluster
            .revoke_where(|token, _| token.name == created.view.name && token.id != created.view.id)?;
        if has_space && let Err(error) = unless(NO_SPACE, self.attachment().attach(&worker, Some(drafts))) {
            self.cluster.revoke(&created.view)?;
            // Another worker may have been faster.
            return self.require_no_rival(&worker).and(Err(error));
        }
        // A worker that has lost the race for the record withdraws its token.
        if let Err(error) = retry(SESSION_TIMEOUT, || self.require_no_rival(&worker)) {
            return self.release().and(Err(error));
        }
        MountString::decode(&created.token)
    }

    /// Removes a record that has no token any more. Fails once if the record was that of `worker`, whose
    /// engine would otherwise take the volume back at once.
    fn free_record(&self, worker: &str) -> anyhow::Result<()> {
        let Some(holder) = self.holder()? else {
            // This finishes an interrupted release, which would revoke the new token.
            let finished = self.attachment().attach(worker, None);
            return finished.or_else(|error| self.require_no_rival(worker).and(Err(error)));
        };
        if !self.is_held_by(&holder)? {
            // The holder's mount may be older than the volume's mark.
            self.end_shared_mounts(|other| other == holder)?;
            self.attachment().detach(Some(&holder))?;
            ensure!(
                holder != worker,
                "{MOVED}; its token here was revoked, so start again only if it is to stay here"
            );
        }
        Ok(())
    }

    /// Fails if another worker holds the volume, or still has it mounted as a shared one.
    fn require_no_rival(&self, worker: &str) -> anyhow::Result<()> {
        let mut tokens = self.cluster.tokens()?;
        tokens.retain(|(token, _)| named_after(&token.name) != worker);
        let suffix = token_suffix(&self.id);
        let holder = tokens.iter().find(|(token, _)| token.name.ends_with(&suffix));
        let mut used = tokens.iter().filter(|(_, is_used)| *is_used);
        let rival = holder.or_else(|| used.find(|(token, _)| self.is_shared_token(token)));
        rival.map_or(Ok(()), |(token, _)| Err(self.refusal(token)))
    }

    /// Returns the error for a start while another worker has the `token`.
    pub fn refusal(&self, token: &TokenView) -> anyhow::Error {
        let holder = named_after(&token.name);
        anyhow!(
            "{MOVED}: it is held by {holder}; stop its containers there. If {holder} is unreachable, run \
             `quorumfs token revoke {}` on a node, which ends its writes, and start again. If several workers \
             may safely use the files at once, unlike a database's, run `{}`",
            token.id,
            self.command(Access::Shared)
        )
    }

    /// Returns the command that gives the volume this `access`.
    pub fn command(&self, access: Access) -> String {
        let (parent, name) = self.path.rsplit_once('/').unwrap_or_default();
        let command = format!("quorumfs volume access {name} {access}");
        match parent {
            DEFAULT_DIRECTORY => command,
            _ => format!("{command} {}", option("--directory", format!("/{parent}"))),
        }
    }

    pub fn release(&self) -> anyhow::Result<()> {
        self.attachment().detach(Some(&host_name()?))
    }

    /// Removes what belongs to the inode, after its directory was deleted.
    pub fn forget(&self) -> anyhow::Result<()> {
        self.attachment().detach(None)?;
        for access in [Access::Single, Access::Shared] {
            self.cluster.remove_tree(&self.inode_mark(access))?;
        }
        Ok(())
    }
}
