//! The volumes of Docker and Podman in a cluster: the subdirectories of one directory.
//!
//! Invariants: a volume never appears without its options, and every step can be repeated after a failure.
//! The token of a deleted directory neither protects a later volume of the same name, nor permits deleting
//! it. A machine that has only asked for a volume protects it, but may not delete it.

use std::path::Path;

use anyhow::{Context as _, anyhow, bail, ensure};
use quorumfs_api::access::TokenView;
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::files::FileEntry;
use quorumfs_api_client::{files, unless};
use quorumfs_local::output::operands;
use quorumfs_proto::token_role::VolumePurpose;
use quorumfs_runtime::mount_string::MountString;
use quorumfs_runtime::this_machine::host_name;
use serde_json::{Value, json};

use super::known::Names;
use super::marks::Marks;
use super::single::Volume;
use crate::cluster::{Cluster, SESSION_TIMEOUT, own_role, purpose_of, retry, token_request};
use crate::csi::checks::Parameters;
use crate::csi::drafts::Drafts;
use crate::csi::ids::{TOP, VolumeId};
use crate::holding::holds;
use crate::request::{Access, Settings, VolumeName};

const DEFAULT_MODE: u32 = 0o755;

pub struct Catalog {
    pub cluster: Cluster,
    pub directory: &'static str,
}

/// What has become of the token of a volume.
pub enum TokenStatus {
    Valid,
    /// Its directory now has this path.
    Moved(String),
    /// It was revoked, or its directory was deleted.
    Rejected,
}

impl Catalog {
    fn path(&self, name: &VolumeName) -> String {
        format!("{}/{name}", self.directory)
    }

    /// Returns the volume's path for a command, which may be run in any directory.
    fn operand(&self, name: &VolumeName) -> String {
        operands([&format!("/{}", self.path(name))])
    }

    pub fn names(&self) -> anyhow::Result<Names> {
        let entries = files::entries(&self.cluster.node, files::in_directory(self.directory.as_bytes()));
        let entries: Vec<FileEntry> = unless(ErrorCode::NotFound, entries.collect())?.unwrap_or_default();
        let directories = entries.iter().filter(|entry| entry.kind == "directory");
        let names = directories.filter_map(|entry| entry.path.rsplit('/').next());
        Ok(names
            .filter_map(|name| name.to_string().try_into().ok())
            .collect())
    }

    pub fn exists(&self, name: &VolumeName) -> anyhow::Result<bool> {
        self.cluster.exists(&self.path(name))
    }

    pub fn volume(&self, name: &VolumeName) -> anyhow::Result<Volume<'_>> {
        Volume::at(&self.cluster, &self.path(name))
    }

    fn entry(&self, path: &str) -> anyhow::Result<FileEntry> {
        let query = files::names_with_prefix(path.as_bytes());
        let entry = files::entries(&self.cluster.node, query).next();
        entry.context("the volume has been removed")?
    }

    /// Returns the options that are in force, and the holder.
    pub fn status(&self, name: &VolumeName) -> anyhow::Result<Value> {
        let path = self.path(name);
        let volume = self.volume(name)?;
        if let Some(access) = volume.marks().read()? {
            // The volume may have been renamed. Its next mount repeats this after a failure.
            let _ = volume.marks().add(access);
        }
        let limits = self.cluster.limits(&path)?.unwrap_or_default();
        let entry = self.entry(&path)?;
        Ok(json!({
            "access": volume.access()?.to_string(),
            "holder": volume.holding().holder()?,
            "size": limits.bytes,
            "inodes": limits.inodes,
            "uid": entry.uid,
            "gid": entry.gid,
            "mode": entry.mode,
        }))
    }

    /// Creates a volume, or accepts an existing one unless it contradicts `settings`.
    pub fn create(&self, name: &VolumeName, settings: &Settings, drafts: &Drafts) -> anyhow::Result<()> {
        let wanted =
            Parameters::of(&settings.permissions).map_err(|status| anyhow!("{}", status.message()))?;
        let path = self.path(name);
        // Create nothing with a credential that could not mount it.
        self.cluster.tokens()?;
        // Another machine may create the same volume concurrently.
        if !self.exists(name)?
            && let Err(error) = self.make_directory(&path, settings, wanted, drafts)
            && !self.exists(name)?
        {
            return Err(error);
        }
        let limits = settings.limits.unwrap_or_default();
        let present = self.cluster.limits(&path)?.unwrap_or_default();
        ensure!(
            agrees(limits.bytes, present.bytes) && agrees(limits.inodes, present.inodes),
            "the volume {name} already exists with other limits; omit the options, or run `quorumfs quota set {}`",
            self.operand(name)
        );
        let FileEntry { uid, gid, mode, .. } = self.entry(&path)?;
        ensure!(
            agrees(wanted.uid, Some(uid))
                && agrees(wanted.gid, Some(gid))
                && agrees(wanted.mode, u32::from_str_radix(&mode, 8).ok()),
            "the volume {name} already exists with uid={uid}, gid={gid} and mode={mode}; omit the options, or run `chown` and `chmod` in a container"
        );
        let volume = self.volume(name)?;
        let present = volume.access()?;
        if let Some(access) = settings.access.filter(|access| *access != present) {
            bail!(
                "the volume {name} already exists with access={present}; omit the option, or run `{}`",
                volume.command(access)
            );
        }
        // A second user would make an unmarked volume shared.
        self.protect(name, volume.marks().read()?.is_some())
    }

    /// Prepares the directory under a name that no volume can have, and then moves it to `path`.
    fn make_directory(
        &self,
        path: &str,
        settings: &Settings,
        mut permissions: Parameters,
        drafts: &Drafts,
    ) -> anyhow::Result<()> {
        permissions.mode.get_or_insert(DEFAULT_MODE);
        let draft = format!("{}/.new-{:016x}", self.directory, rand::random::<u64>());
        let make = || {
            self.cluster.close(self.directory, true)?;
            self.cluster.make_directories(&draft)?;
            if !settings.permissions.is_empty() {
                drafts
                    .begin(&self.cluster, None)?
                    .set_permissions_at(&draft, Some(permissions))?;
            }
            if let Some(limits) = settings.limits {
                self.cluster.set_limits(&draft, limits)?;
            }
            self.cluster.close(TOP, true)?;
            let volume = Volume::at(&self.cluster, &draft)?;
            Marks {
                path,
                ..volume.marks()
            }
            .replace(settings.access.unwrap_or(Access::Single))?;
            self.cluster.rename(&draft, path)
        };
        // If the removal fails too, only an empty, hidden directory remains.
        make().inspect_err(|_| drop(self.cluster.remove_tree(&draft)))
    }

    /// Replaces this machine's token for a volume, and passes the new one to `store`.
    pub fn renew_token(
        &self,
        name: &VolumeName,
        store: impl FnOnce(&MountString) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let request = token_request(own_role(VolumePurpose::Shared)?, &self.path(name));
        self.cluster
            .switch_to(&self.cluster.create_token(&request)?, store)
    }

    /// Keeps other machines from deleting a volume. With `may_delete`, this one may do so as its last user.
    pub fn protect(&self, name: &VolumeName, may_delete: bool) -> anyhow::Result<()> {
        let path = self.path(name);
        let shared = own_role(VolumePurpose::Shared)?;
        let wanted = if may_delete {
            shared.clone()
        } else {
            own_role(VolumePurpose::LaterUse)?
        };
        let is_protected = self.cluster.tokens()?.iter().any(|(token, _)| {
            token.directory == path && !token.missing && [&shared, &wanted].contains(&&token.role)
        });
        if !is_protected {
            self.cluster.create_token(&token_request(wanted, &path))?;
        }
        Ok(())
    }

    /// Gives up this machine's token for a volume that is not mounted anywhere, and deletes the files if it
    /// was the last one.
    ///
    /// An engine prunes every volume that its own containers do not need, so its request cannot speak for
    /// other machines.
    pub fn remove(&self, name: &VolumeName) -> anyhow::Result<()> {
        let path = self.path(name);
        let shared = own_role(VolumePurpose::Shared)?;
        let later_use = own_role(VolumePurpose::LaterUse)?;
        let volume = self.exists(name)?.then(|| self.volume(name)).transpose()?;
        volume.iter().try_for_each(Volume::release)?;
        let (exists, tokens) = retry(SESSION_TIMEOUT, || {
            // This comes first, because it commits a rename that a mount has deferred.
            let exists = self.exists(name)?;
            let mut tokens = self.cluster.tokens()?;
            tokens.retain(|(token, _)| {
                Path::new(&token.directory).starts_with(&path) || is_of_pod(token, &path)
            });
            for (token, is_used) in tokens.iter().filter(|(token, _)| !token.missing) {
                ensure!(
                    token.role.is_volume(),
                    "the mount token {:?} gives access to the volume {name}; run `quorumfs token revoke {}` first",
                    token.name,
                    token.id
                );
                ensure!(
                    !is_used,
                    "the volume {name} is in use on {}; stop its containers there first",
                    token.machine()
                );
            }
            Ok((exists, tokens))
        })?;
        let tokens = tokens.into_iter().map(|(token, _)| token);
        let tokens: Vec<_> = tokens.filter(|token| token.role.is_volume()).collect();
        let revoke = |tokens: &[TokenView]| tokens.iter().try_for_each(|token| self.cluster.revoke(token));
        if !exists {
            // Another machine may have just created the volume, and the tokens would then be its own.
            ensure!(
                !self.exists(name)?,
                "the volume {name} was created during its removal; try again"
            );
            return revoke(&tokens);
        }
        let (own, others): (Vec<TokenView>, Vec<TokenView>) = tokens
            .into_iter()
            .partition(|token| token.role == shared || token.role == later_use);
        let others = Vec::from_iter(others.iter().filter(|token| !token.missing));
        if let Some(other) = others.first() {
            // Some machine must remain that may delete the files.
            let is_last_user = own.iter().any(|token| token.role == shared)
                && others
                    .iter()
                    .all(|token| purpose_of(token) == Some(&VolumePurpose::LaterUse));
            ensure!(
                !is_last_user,
                "the files of the volume {name} are kept for {}; remove it there and then here again, or run `quorumfs rm -r {}`",
                other.machine(),
                self.operand(name)
            );
            revoke(&own)?;
            bail!(
                "this machine has given up the volume {name}, but its files are kept for {}; remove it there too, or run `quorumfs rm -r {}`",
                other.machine(),
                self.operand(name)
            );
        }
        if !own
            .iter()
            .any(|token| !token.missing && token.directory == path && token.role == shared)
        {
            revoke(&Vec::from_iter(
                own.into_iter().filter(|token| token.role != shared),
            ))?;
            bail!(
                "this machine has no token for the volume {name} that permits deleting it, so its files are kept; to delete them, run `quorumfs rm -r {}`",
                self.operand(name)
            );
        }
        // The token goes last, so that an interrupted removal can be repeated.
        self.cluster.remove_tree(&path)?;
        volume.iter().try_for_each(Volume::forget)?;
        revoke(&own)
    }

    /// Returns the name of the volume to which this machine's `token` may be the key.
    pub fn own_volume(&self, token: &TokenView) -> Option<VolumeName> {
        let is_key = !matches!(
            purpose_of(token)?,
            VolumePurpose::Shared | VolumePurpose::LaterUse
        );
        let is_own = token.machine() == host_name().ok()?;
        self.volume_of(token).filter(|_| is_key && is_own)
    }

    /// Returns the volumes that this machine has created or mounted.
    pub fn used_here(&self) -> anyhow::Result<Names> {
        let shared = own_role(VolumePurpose::Shared)?;
        let tokens = self.cluster.tokens()?;
        let own = tokens.iter().filter(|(token, _)| token.role == shared);
        Ok(own.filter_map(|(token, _)| self.volume_of(token)).collect())
    }

    fn volume_of(&self, token: &TokenView) -> Option<VolumeName> {
        let name = token.directory.strip_prefix(self.directory)?.strip_prefix('/')?;
        name.to_string().try_into().ok().filter(|_| !token.missing)
    }

    /// Tells whether `string` still mounts the volume `name`.
    pub fn token_status(&self, name: &VolumeName, string: &MountString) -> anyhow::Result<TokenStatus> {
        // As in `remove`, this request commits a deferred rename.
        self.exists(name)?;
        let id = quorumfs_api_client::token_id(&string.token);
        let mut tokens = self.cluster.tokens()?.into_iter();
        Ok(
            match tokens.find(|(token, _)| Some(token.id.as_str()) == id && !token.missing) {
                Some((token, _)) if token.directory == self.path(name) => TokenStatus::Valid,
                Some((token, _)) => TokenStatus::Moved(token.directory),
                None => TokenStatus::Rejected,
            },
        )
    }
}

/// Whether a pod has the directory `path` as a static volume with `token`.
pub fn is_of_pod(token: &TokenView, path: &str) -> bool {
    holds(token, &VolumeId::Static(path.into()))
}

fn agrees<T: PartialEq>(wanted: Option<T>, present: Option<T>) -> bool {
    wanted.is_none() || wanted == present
}
