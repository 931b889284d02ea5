//! The volumes of Docker and Podman in a cluster: the subdirectories of one directory.
//!
//! Invariants: a volume never appears without its options, and every step can be repeated after a failure.
//! The token of a deleted directory neither protects a later volume of the same name, nor permits deleting
//! it. A machine that has only asked for a volume protects it, but may not delete it.

use std::path::Path;

use anyhow::{anyhow, bail, ensure};
use quorumfs_api::access::TokenView;
use quorumfs_api::files::FileEntry;
use quorumfs_api::machines::{VOLUME_TOKEN, named_after};
use quorumfs_api_client::{encoded, files, unless};
use quorumfs_local::output::operands;
use quorumfs_runtime::mount_string::MountString;
use quorumfs_runtime::this_machine::host_name;
use serde_json::{Value, json};

use super::known::Names;
use super::single::{Single, name_mark};
use crate::cluster::{Cluster, SESSION_TIMEOUT, retry};
use crate::csi::attachments::token_suffix;
use crate::csi::checks::Parameters;
use crate::csi::drafts::Drafts;
use crate::csi::ids::VolumeId;
use crate::request::{Settings, VolumeName};

/// Ends the name of a token that only keeps other machines from deleting a volume.
const INTEREST: &str = " for later use";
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

    pub fn names(&self) -> anyhow::Result<Names> {
        let entries = files::entries(&self.cluster.node, format!("dir={}", encoded(self.directory)));
        let entries: Vec<FileEntry> = unless("not_found", entries.collect())?.unwrap_or_default();
        let directories = entries.iter().filter(|entry| entry.kind == "directory");
        let names = directories.filter_map(|entry| entry.path.rsplit('/').next());
        Ok(names
            .filter_map(|name| name.to_string().try_into().ok())
            .collect())
    }

    pub fn exists(&self, name: &VolumeName) -> anyhow::Result<bool> {
        self.cluster.exists(&self.path(name))
    }

    /// Returns the volume if it has `access=single`.
    pub fn single(&self, name: &VolumeName) -> anyhow::Result<Option<Single<'_>>> {
        let single = Single::at(&self.cluster, &self.path(name))?;
        Ok(single.is_marked()?.then_some(single))
    }

    /// Returns the options that are in force, and the holder.
    pub fn status(&self, name: &VolumeName) -> anyhow::Result<Value> {
        let path = self.path(name);
        let single = self.single(name)?;
        if let Some(single) = &single
            && !self.cluster.exists(&name_mark(&path))?
        {
            // The volume has been renamed. Its next mount repeats this after a failure.
            let _ = single.mark(&path);
        }
        let limits = self.cluster.limits(&path)?.unwrap_or_default();
        let mut entries = files::entries(
            &self.cluster.node,
            format!("recursive=false&prefix={}", encoded(&path)),
        );
        let entry: Option<FileEntry> = entries.next().transpose()?;
        let entry = entry.as_ref();
        Ok(json!({
            "access": if single.is_some() { "single" } else { "shared" },
            "holder": single.map(|single| single.holder()).transpose()?,
            "size": limits.bytes,
            "inodes": limits.inodes,
            "uid": entry.map(|entry| entry.uid),
            "gid": entry.map(|entry| entry.gid),
            "mode": entry.map(|entry| &entry.mode),
        }))
    }

    /// Creates a volume, or accepts an existing one unless it contradicts `settings`.
    pub fn create(&self, name: &VolumeName, settings: &Settings, drafts: &Drafts) -> anyhow::Result<()> {
        let limits = settings.limits;
        let path = self.path(name);
        // Create nothing with a credential that could not mount it.
        self.cluster.tokens()?;
        // Another machine may create the same volume concurrently.
        if !self.exists(name)?
            && let Err(error) = self.make_directory(&path, settings, drafts)
            && !self.exists(name)?
        {
            return Err(error);
        }
        ensure!(
            limits.is_none() || limits == self.cluster.limits(&path)?,
            "the volume {name} already exists with other limits; omit the options, or run `quorumfs quota set {}`",
            operands([&path])
        );
        ensure!(
            !settings.is_single || self.single(name)?.is_some(),
            "the volume {name} already exists, and is shared; omit the option, or choose another name"
        );
        Ok(())
    }

    /// Prepares the directory under a name that no volume can have, and then moves it to `path`.
    fn make_directory(&self, path: &str, settings: &Settings, drafts: &Drafts) -> anyhow::Result<()> {
        let mut permissions =
            Parameters::of(&settings.permissions).map_err(|status| anyhow!("{}", status.message()))?;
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
            if settings.is_single {
                Single::at(&self.cluster, &draft)?.mark(path)?;
            } else if self.cluster.exists(&name_mark(path))? {
                self.cluster.remove_tree(&name_mark(path))?;
            }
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
        self.cluster
            .renew_token(&own_token_name()?, &self.path(name), store)
    }

    /// Keeps other machines from deleting a volume. With `may_delete`, this one may do so as its last user.
    pub fn protect(&self, name: &VolumeName, may_delete: bool) -> anyhow::Result<()> {
        let path = self.path(name);
        let own_name = own_token_name()?;
        let wanted = format!("{own_name}{}", if may_delete { "" } else { INTEREST });
        let suffices = |token: &TokenView| {
            token.directory == path && !token.missing && [&own_name, &wanted].contains(&&token.name)
        };
        if !self.cluster.tokens()?.iter().any(|(token, _)| suffices(token)) {
            self.cluster.create_token(&wanted, &path, None)?;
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
        let own_name = own_token_name()?;
        let single = if self.exists(name)? {
            self.single(name)?
        } else {
            None
        };
        single.iter().try_for_each(Single::release)?;
        let (exists, tokens) = retry(SESSION_TIMEOUT, || {
            // This comes first, because it commits a rename that a mount has deferred.
            let exists = self.exists(name)?;
            let mut tokens = self.cluster.tokens()?;
            let of_pods = static_suffix(&path);
            tokens.retain(|(token, _)| {
                Path::new(&token.directory).starts_with(&path) || token.name.ends_with(&of_pods)
            });
            for (token, is_used) in tokens.iter().filter(|(token, _)| !token.missing) {
                ensure!(
                    token.name.starts_with(VOLUME_TOKEN),
                    "the mount token {:?} gives access to the volume {name}; run `quorumfs token revoke {}` first",
                    token.name,
                    token.id
                );
                ensure!(
                    !is_used,
                    "the volume {name} is in use on {}; stop its containers there first",
                    named_after(&token.name)
                );
            }
            Ok((exists, tokens))
        })?;
        let tokens = tokens.into_iter().map(|(token, _)| token);
        let tokens = Vec::from_iter(tokens.filter(|token| token.name.starts_with(VOLUME_TOKEN)));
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
            .partition(|token| token.name.trim_end_matches(INTEREST) == own_name);
        let others = Vec::from_iter(others.iter().filter(|token| !token.missing));
        if let Some(other) = others.first() {
            // Some machine must remain that may delete the files.
            let is_last_user = own.iter().any(|token| token.name == own_name)
                && others.iter().all(|token| token.name.ends_with(INTEREST));
            ensure!(
                !is_last_user,
                "the files of the volume {name} are kept for {}; remove it there and then here again, or run `quorumfs rm -r {}`",
                named_after(&other.name),
                operands([&path])
            );
            revoke(&own)?;
            bail!(
                "this machine has given up the volume {name}, but its files are kept for {}; remove it there too, or run `quorumfs rm -r {}`",
                named_after(&other.name),
                operands([&path])
            );
        }
        if !own
            .iter()
            .any(|token| !token.missing && token.directory == path && token.name == own_name)
        {
            revoke(&Vec::from_iter(
                own.into_iter().filter(|token| token.name != own_name),
            ))?;
            bail!(
                "this machine has no token for the volume {name} that permits deleting it, so its files are kept; to delete them, run `quorumfs rm -r {}`",
                operands([&path])
            );
        }
        // The token goes last, so that an interrupted removal can be repeated.
        self.cluster.remove_tree(&path)?;
        single.iter().try_for_each(Single::forget)?;
        revoke(&own)
    }

    /// Returns the name of the volume to which this machine's `token` may be the key.
    pub fn own_volume(&self, token: &TokenView) -> Option<VolumeName> {
        let purpose = token.name.strip_prefix(&own_token_name().ok()?)?;
        let name = token.directory.strip_prefix(self.directory)?.strip_prefix('/')?;
        let is_key = purpose.starts_with(" for ") && purpose != INTEREST && !token.missing;
        name.to_string().try_into().ok().filter(|_| is_key)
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

/// Ends the name of the token of a pod that has the directory `path` as a static volume.
pub fn static_suffix(path: &str) -> String {
    token_suffix(&VolumeId::Static(path.into()))
}

fn own_token_name() -> anyhow::Result<String> {
    Ok(format!("{VOLUME_TOKEN}{}", host_name()?))
}
