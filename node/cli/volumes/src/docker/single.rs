//! Gives a single volume of Docker or Podman to the worker that starts a container, until that one releases
//! it.
//!
//! Invariant: a worker mounts only as the holder, and only if no other worker has the volume mounted from
//! when it was shared. Revoking the holder's token frees the volume, and a start needs no space.

use anyhow::{Context as _, anyhow, ensure};
use quorumfs_api::access::TokenView;
use quorumfs_api::errors::ErrorCode;
use quorumfs_api_client::unless;
use quorumfs_local::output::option;
use quorumfs_proto::token_role::{Hold, VolumePurpose};
use quorumfs_runtime::mount_string::MountString;
use quorumfs_runtime::this_machine::host_name;

use super::marks::Marks;
use crate::DEFAULT_DIRECTORY;
use crate::cluster::{Cluster, purpose_of, token_request};
use crate::csi::drafts::Drafts;
use crate::csi::ids::{Handle, VolumeId};
use crate::csi::store::inode_of;
use crate::holding::{Answer, Holding};
use crate::previous_release::Record;
use crate::request::Access;

/// Begins the error of a start that the plugin must not repeat.
pub const MOVED: &str = "only one worker may have this volume";
/// The error code of full disks. They accept new tokens, but no directories.
pub const NO_SPACE: ErrorCode = ErrorCode::NoSpace;

/// A directory as a volume of Docker and Podman.
pub struct Volume<'a> {
    pub(super) cluster: &'a Cluster,
    path: String,
    id: VolumeId,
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

    pub fn holding(&self) -> Holding<'_> {
        Holding::of(self.cluster, &self.id)
    }

    fn record(&self) -> Record<'_> {
        Record::of(self.holding())
    }

    pub fn marks(&self) -> Marks<'_> {
        Marks {
            cluster: self.cluster,
            id: &self.id,
            path: &self.path,
        }
    }

    pub fn is_held_here(&self) -> anyhow::Result<bool> {
        self.holding().is_held_by(&host_name()?)
    }

    /// Whether `token` is of the kind with which a worker mounts the volume while that is shared. Every
    /// worker that has created or mounted a volume has one, which also keeps the others from deleting it.
    pub fn is_shared_token(&self, token: &TokenView) -> bool {
        purpose_of(token) == Some(&VolumePurpose::Shared) && token.directory == self.path && !token.missing
    }

    /// Returns a shared token with which another than `worker` has the volume mounted.
    pub fn shared_mount_except(&self, worker: Option<&str>) -> anyhow::Result<Option<TokenView>> {
        let tokens = self.cluster.tokens()?.into_iter();
        let mut used = tokens.filter_map(|(token, is_used)| is_used.then_some(token));
        Ok(used.find(|token| self.is_shared_token(token) && Some(token.machine()) != worker))
    }

    /// Replaces the shared tokens of the `chosen` workers by ones whose secret nobody has.
    pub fn end_shared_mounts(&self, chosen: impl Fn(&str) -> bool) -> anyhow::Result<()> {
        for (token, _) in self.cluster.tokens()? {
            if self.is_shared_token(&token) && chosen(token.machine()) {
                self.cluster
                    .create_token(&token_request(token.role.clone(), &self.path))?;
                self.cluster.revoke(&token)?;
            }
        }
        Ok(())
    }

    /// Makes this worker the holder, and returns the string for its next mount. A mount with its previous
    /// holder's token ends.
    pub fn take(&self, drafts: &Drafts) -> anyhow::Result<MountString> {
        let worker = host_name()?;
        let has_space = unless(NO_SPACE, self.end_revoked_holder(&worker))?.is_some();
        if let Some(shared) = self.shared_mount_except(Some(&worker))? {
            // A holder's mount may be older than the volume's mark.
            return Err(self.refusal(&self.holding().rival_of(&worker)?.unwrap_or(shared)));
        }
        let created = match self.holding().acquire(&worker, &self.path, Hold::Take)? {
            Answer::Granted(created) => created,
            Answer::Held(rival) => return Err(self.refusal(&rival)),
        };
        let new = &created.view;
        // The locks of a mount from before a crash end with its token.
        self.cluster
            .revoke_where(|token, _| token.role == new.role && token.id != new.id)?;
        if has_space && let Err(error) = unless(NO_SPACE, self.record().write(&worker, drafts)) {
            self.cluster.revoke(new)?;
            return Err(self.refusal_or(error, &worker));
        }
        MountString::decode(&created.token)
    }

    /// Ends the mount of a recorded holder that has no token any more. Fails once if that is `worker`, whose
    /// engine would otherwise take the volume back at once.
    fn end_revoked_holder(&self, worker: &str) -> anyhow::Result<()> {
        let Some(recorded) = self.record().worker()? else {
            // This finishes an interrupted release, which would revoke the new token.
            let finished = self.record().admit(worker);
            return finished.map(drop).map_err(|error| self.refusal_or(error, worker));
        };
        if !self.holding().is_held_by(&recorded)? {
            // Its mount may be older than the volume's mark.
            self.end_shared_mounts(|other| other == recorded)?;
            self.record().detach(Some(&recorded))?;
            ensure!(
                recorded != worker,
                "{MOVED}; its token here was revoked, so start again only if it is to stay here"
            );
        }
        Ok(())
    }

    /// Explains an `error` with the record, if another than `worker` has taken the volume meanwhile.
    fn refusal_or(&self, error: anyhow::Error, worker: &str) -> anyhow::Error {
        match self.holding().rival_of(worker) {
            Ok(Some(rival)) => self.refusal(&rival),
            _ => error,
        }
    }

    /// Returns the error for a start while another worker has the `token`.
    pub fn refusal(&self, token: &TokenView) -> anyhow::Error {
        let holder = token.machine();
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
        self.record().detach(Some(&host_name()?))
    }

    /// Removes what belongs to the inode, after its directory was deleted.
    pub fn forget(&self) -> anyhow::Result<()> {
        self.record().detach(None)?;
        self.marks().forget_inode()
    }
}
