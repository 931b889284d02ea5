//! The volumes of Docker and Podman in a cluster: the subdirectories of one directory.
//!
//! Invariants: a volume never appears without its quota, and every step can be repeated after a failure. The
//! token of a deleted directory neither protects a later volume of the same name, nor permits deleting it.

use std::path::Path;

use anyhow::{bail, ensure};
use quorumfs_api::access::TokenView;
use quorumfs_api::files::{FileEntry, QuotaRequest};
use quorumfs_api::machines::VOLUME_TOKEN;
use quorumfs_api_client::{encoded, files};
use quorumfs_runtime::mount_string::MountString;

use super::known::Names;
use crate::cluster::{Cluster, SESSION_TIMEOUT, host_name, retry, unless};
use crate::request::VolumeName;

pub struct Catalog {
    pub cluster: Cluster,
    pub directory: &'static str,
}

/// What has become of the token of a volume.
pub enum Standing {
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

    /// Creates a volume, or accepts an existing one unless it contradicts `limits`.
    pub fn create(&self, name: &VolumeName, limits: Option<QuotaRequest>) -> anyhow::Result<()> {
        let path = self.path(name);
        // Create nothing with a credential that could not mount it.
        self.cluster.tokens()?;
        // Another machine may create the same volume concurrently.
        if !self.exists(name)?
            && let Err(error) = self.make_directory(&path, limits)
            && !self.exists(name)?
        {
            return Err(error);
        }
        ensure!(
            limits.is_none() || limits == self.cluster.limits(&path)?,
            "the volume {name} already exists with other limits; omit the options, or run `quorumfs quota set {path}`"
        );
        Ok(())
    }

    /// Prepares the directory under a name that no volume can have, and then moves it to `path`.
    fn make_directory(&self, path: &str, limits: Option<QuotaRequest>) -> anyhow::Result<()> {
        let draft = format!("{}/.new-{:016x}", self.directory, rand::random::<u64>());
        let make = || {
            self.cluster.make_directories(&draft)?;
            if let Some(limits) = limits {
                self.cluster.set_limits(&draft, limits)?;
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
        let path = self.path(name);
        ensure!(
            self.exists(name)?,
            "no such volume: the cluster has no directory /{path}"
        );
        self.cluster.renew_token(&own_token_name()?, &path, store)
    }

    /// Gives up this machine's token for a volume that is not mounted anywhere, and deletes the files if it
    /// was the last one.
    ///
    /// An engine prunes every volume that its own containers do not need, so its request cannot speak for
    /// other machines.
    pub fn remove(&self, name: &VolumeName) -> anyhow::Result<()> {
        let (path, own_name) = (self.path(name), own_token_name()?);
        let (exists, tokens) = retry(SESSION_TIMEOUT, || {
            // This comes first, because it commits a rename that a mount has deferred.
            let exists = self.exists(name)?;
            let mut tokens = self.cluster.tokens()?;
            tokens.retain(|(token, _)| Path::new(&token.directory).starts_with(&path));
            for (token, is_used) in tokens.iter().filter(|(token, _)| !token.missing) {
                let Some(host) = token.name.strip_prefix(VOLUME_TOKEN) else {
                    bail!(
                        "the mount token {:?} gives access to the volume {name}; run `quorumfs token revoke {}` first",
                        token.name,
                        token.id
                    );
                };
                ensure!(
                    !is_used,
                    "the volume {name} is in use on {host}; stop its containers there first"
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
        let (own, others): (Vec<TokenView>, Vec<TokenView>) =
            tokens.into_iter().partition(|token| token.name == own_name);
        if let Some(other) = others.iter().find(|token| !token.missing) {
            revoke(&own)?;
            bail!(
                "this machine has given up the volume {name}, but its files are kept for {}; remove it there too, or run `quorumfs rm -r {path}`",
                other.name.trim_start_matches(VOLUME_TOKEN)
            );
        }
        ensure!(
            own.iter().any(|token| !token.missing && token.directory == path),
            "this machine has no token for the volume {name}, so its files are kept; to delete them, run `quorumfs rm -r {path}`"
        );
        // The token goes last, so that an interrupted removal can be repeated.
        self.cluster.remove_tree(&path)?;
        revoke(&own)
    }

    /// Returns the volumes for which this machine has a token.
    pub fn used_here(&self) -> anyhow::Result<Names> {
        let (own_name, parent) = (own_token_name()?, format!("{}/", self.directory));
        let tokens = self.cluster.tokens()?.into_iter().map(|(token, _)| token);
        let own = tokens.filter(|token| token.name == own_name && !token.missing);
        Ok(own
            .filter_map(|token| token.directory.strip_prefix(&parent)?.to_string().try_into().ok())
            .collect())
    }

    /// Tells whether `string` still mounts the volume `name`.
    pub fn standing(&self, name: &VolumeName, string: &MountString) -> anyhow::Result<Standing> {
        // As in `remove`, this request commits a deferred rename.
        self.exists(name)?;
        // The text of a token is `qfs_ID_SECRET`.
        let id = string.token.split('_').nth(1);
        let mut tokens = self.cluster.tokens()?.into_iter();
        Ok(
            match tokens.find(|(token, _)| Some(token.id.as_str()) == id && !token.missing) {
                Some((token, _)) if token.directory == self.path(name) => Standing::Valid,
                Some((token, _)) => Standing::Moved(token.directory),
                None => Standing::Rejected,
            },
        )
    }
}

fn own_token_name() -> anyhow::Result<String> {
    Ok(format!("{VOLUME_TOKEN}{}", host_name()?))
}
