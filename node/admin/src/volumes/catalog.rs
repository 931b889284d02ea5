//! The volumes of a cluster: the subdirectories of one directory, with their quotas and mount tokens.
//!
//! A volume never appears without its quota. No secret is stored in the filesystem, where a read token would reveal it, so each
//! machine has its own token for a volume. Every step can be repeated after a failure.
//!
//! A token belongs to a directory and not to a name: the nodes list it under that directory's current path. The token of a deleted
//! directory neither protects a later volume of the same name, nor permits deleting it.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use backon::{BlockingRetryable as _, ExponentialBuilder};
use quorumfs_api::access::{MountView, NewToken, Scope, TokenRequest, TokenView};
use quorumfs_api::files::{FileEntry, QuotaRequest, QuotaView};
use quorumfs_runtime::mount_string::MountString;
use reqwest::Method;

use super::known::Names;
use super::request::VolumeName;
use crate::node::{Node, decode, encoded, has_error_code};
use crate::output::complain;
use crate::{files, listing, token};

/// Time to wait for a quorum. It covers an election, and ends well before an engine gives up without showing the reason.
pub const QUORUM_TIMEOUT: Duration = Duration::from_secs(20);
/// Time to wait for the session of a volume that was just unmounted to end.
const SESSION_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between attempts doubles, because each may query the name server.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The name of a token that a plugin created is this prefix and the host name.
pub const TOKEN_PREFIX: &str = "volume on ";

pub struct Catalog {
    pub node: Node,
    directory: &'static str,
}

impl Catalog {
    /// Chooses one of `nodes` that has a quorum. Tries again until `timeout` has passed.
    pub fn connect(nodes: &Node, directory: &'static str, timeout: Duration) -> anyhow::Result<Catalog> {
        let node = retry(timeout, || nodes.first_ready())?;
        Ok(Catalog { node, directory })
    }

    fn path(&self, name: &VolumeName) -> String {
        format!("{}/{name}", self.directory)
    }

    pub fn names(&self) -> anyhow::Result<Names> {
        let entries = listing::entries(&self.node, format!("dir={}", encoded(self.directory)));
        let entries: Vec<FileEntry> = unless("not_found", entries.collect())?.unwrap_or_default();
        let directories = entries.iter().filter(|entry| entry.kind == "directory");
        let names = directories.filter_map(|entry| entry.path.rsplit('/').next());
        Ok(names
            .filter_map(|name| name.to_string().try_into().ok())
            .collect())
    }

    pub fn exists(&self, name: &VolumeName) -> anyhow::Result<bool> {
        let url = format!("/files?kind=all&limit=1&dir={}", encoded(self.path(name)));
        Ok(unless("not_found", self.node.send(&Method::GET, &url))?.is_some())
    }

    /// Fails unless the volume exists.
    pub fn require(&self, name: &VolumeName) -> anyhow::Result<()> {
        ensure!(
            self.exists(name)?,
            "no such volume: the cluster has no directory /{}",
            self.path(name)
        );
        Ok(())
    }

    /// Creates a volume, or accepts an existing one unless it contradicts `limits`.
    pub fn create(&self, name: &VolumeName, limits: Option<QuotaRequest>) -> anyhow::Result<()> {
        let path = self.path(name);
        // Create nothing with a credential that could not mount it.
        self.tokens(name)?;
        // Another machine may create the same volume concurrently.
        if !self.exists(name)?
            && let Err(error) = self.make_directory(&path, limits)
            && !self.exists(name)?
        {
            return Err(error);
        }
        ensure!(
            limits.is_none() || limits == self.limits(&path)?,
            "the volume {name} already exists with other limits; omit the options, or run `quorumfs quota set {path}`"
        );
        self.renew_token(name).map(drop)
    }

    fn limits(&self, path: &str) -> anyhow::Result<Option<QuotaRequest>> {
        let quota = unless("no_quota", self.node.get(&format!("/quota/{}", encoded(path))))?;
        Ok(quota.map(|QuotaView { bytes, inodes, .. }| QuotaRequest { bytes, inodes }))
    }

    /// Prepares the directory under a name that no volume can have, and then moves it to `path`.
    fn make_directory(&self, path: &str, limits: Option<QuotaRequest>) -> anyhow::Result<()> {
        let parent = encoded(self.directory);
        unless("exists", files::make_directory(&self.node, &parent))?;
        let draft = format!("{parent}/.new-{:016x}", rand::random::<u64>());
        let make = || {
            files::make_directory(&self.node, &draft)?;
            if let Some(limits) = limits {
                self.node.put(&format!("/quota/{draft}"), &limits)?;
            }
            self.node.send_with(
                &Method::from_bytes(b"MOVE")?,
                &format!("/dav/{draft}/"),
                |request| {
                    request
                        .header("destination", format!("/dav/{}/", encoded(path)))
                        .header("overwrite", "F")
                },
            )
        };
        // If the removal fails too, only an empty, hidden directory remains.
        make()
            .map(drop)
            .inspect_err(|_| drop(self.node.delete(&format!("/upload/{draft}"))))
    }

    /// Replaces this machine's token for a volume, and returns the new mount string.
    ///
    /// A stored string would go out of date when the members or the CA change, or when another directory takes the volume's name.
    /// The old token is revoked last, because it keeps other machines from deleting the volume.
    pub fn renew_token(&self, name: &VolumeName) -> anyhow::Result<String> {
        let own = own_token_name()?;
        let mut old = self.tokens(name)?;
        old.retain(|token| token.name == own && token.directory == self.path(name));
        let wanted = TokenRequest {
            name: own,
            scope: Scope::Write,
            directory: Some(self.path(name)),
            days: None,
            mount: true,
            owner: None,
            s3: false,
        };
        let created = token::create(&self.node, &wanted)?;
        // A mount that was detached may still be serving a container, or committing its changes.
        let revoked = self.tokens_in_use().and_then(|used| {
            old.retain(|token| !used.contains(&token.id));
            self.revoke(&old)
        });
        if let Err(error) = revoked {
            complain!("the old tokens of the volume {name} remain until its next mount: {error:#}");
        }
        Ok(decode::<NewToken>(&created)?.token)
    }

    /// Gives up this machine's token for a volume that is not mounted anywhere, and deletes the files if it was the last one.
    ///
    /// An engine prunes every volume that its own containers do not need, so its request cannot speak for other machines.
    pub fn remove(&self, name: &VolumeName) -> anyhow::Result<()> {
        let (exists, mut tokens) = retry(SESSION_TIMEOUT, || {
            // This comes first, because it commits a rename that a mount has deferred.
            let exists = self.exists(name)?;
            // Listing the mounts makes a lagging node catch up, so that it knows all tokens.
            let (used, tokens) = (self.tokens_in_use()?, self.tokens(name)?);
            for token in tokens.iter().filter(|token| !token.missing) {
                let Some(host) = token.name.strip_prefix(TOKEN_PREFIX) else {
                    bail!(
                        "the mount token {:?} gives access to the volume {name}; run `quorumfs token revoke {}` first",
                        token.name,
                        token.id
                    );
                };
                ensure!(
                    !used.contains(&token.id),
                    "the volume {name} is in use on {host}; stop its containers there first"
                );
            }
            Ok((exists, tokens))
        })?;
        tokens.retain(|token| token.name.starts_with(TOKEN_PREFIX));
        if !exists {
            // Another machine may have just created the volume, and the tokens would then be its own.
            ensure!(
                !self.exists(name)?,
                "the volume {name} was created during its removal; try again"
            );
            return self.revoke(&tokens);
        }
        let (path, own_name) = (self.path(name), own_token_name()?);
        let (own, others): (Vec<TokenView>, Vec<TokenView>) =
            tokens.into_iter().partition(|token| token.name == own_name);
        if let Some(other) = others.iter().find(|token| !token.missing) {
            self.revoke(&own)?;
            bail!(
                "this machine has given up the volume {name}, but its files are kept for {}; remove it there too, or run `quorumfs rm -r {path}`",
                other.name.trim_start_matches(TOKEN_PREFIX)
            );
        }
        ensure!(
            own.iter().any(|token| !token.missing && token.directory == path),
            "this machine has no token for the volume {name}, so its files are kept; to delete them, run `quorumfs rm -r {path}`"
        );
        // The token goes last, so that an interrupted removal can be repeated.
        unless("not_found", files::remove(&self.node, &[path], true))?;
        self.revoke(&own)
    }

    /// Returns the path of the directory that `string` mounts, if that exists but is no longer the volume `name`.
    pub fn moved_to(&self, name: &VolumeName, string: &MountString) -> anyhow::Result<Option<String>> {
        // As in `remove`, these requests make the list current.
        self.exists(name)?;
        self.tokens_in_use()?;
        let tokens: Vec<TokenView> = self.node.get("/tokens")?;
        // The text of a token is `qfs_ID_SECRET`.
        let id = string.token.split('_').nth(1);
        let token = tokens
            .into_iter()
            .find(|token| Some(token.id.as_str()) == id && !token.missing);
        Ok(token
            .map(|token| token.directory)
            .filter(|path| *path != self.path(name)))
    }

    /// Returns the mount tokens for a volume and for the directories in it, including deleted ones that had such a path.
    fn tokens(&self, name: &VolumeName) -> anyhow::Result<Vec<TokenView>> {
        let mut tokens: Vec<TokenView> = self
            .node
            .get("/tokens")
            .context("cannot list the tokens as an administrator")?;
        let path = self.path(name);
        tokens.retain(|token| token.mount && std::path::Path::new(&token.directory).starts_with(&path));
        Ok(tokens)
    }

    fn tokens_in_use(&self) -> anyhow::Result<Vec<String>> {
        let sessions: Vec<MountView> = self.node.get("/mounts")?;
        Ok(sessions
            .into_iter()
            .filter_map(|session| Some(session.token?.id))
            .collect())
    }

    fn revoke(&self, tokens: &[TokenView]) -> anyhow::Result<()> {
        for token in tokens {
            unless(
                "no_such_token",
                self.node.delete(&format!("/tokens/{}", token.id)),
            )?;
        }
        Ok(())
    }
}

fn own_token_name() -> anyhow::Result<String> {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").context("cannot read the host name")?;
    Ok(format!("{TOKEN_PREFIX}{}", host.trim()))
}

/// Turns the error response with this code into `None`.
fn unless<T>(code: &str, result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if has_error_code(&error, code) => Ok(None),
        result => result.map(Some),
    }
}

fn retry<T>(timeout: Duration, attempt: impl Fn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let start = Instant::now();
    let pauses = ExponentialBuilder::new()
        .with_min_delay(PAUSE_MIN)
        .with_max_delay(PAUSE_MAX)
        .without_max_times();
    attempt.retry(pauses).when(|_| start.elapsed() < timeout).call()
}
