//! Keeps the cluster's record of an unfinished restore, through which all attempts count as one restore.
//!
//! Invariant: an attempt that fails before it writes leaves the record as it has found it. So does one whose
//! generation has the path half restored.

use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use anyhow::Context as _;
use quorumfs_api::endpoints::{ListRestores, UpdateRestore};
use quorumfs_api::restores::{OWED_MAX, RestoreAttempt, RestoreUpdate, UnfinishedRestore};
use quorumfs_api_client::{Node, encoded};
use quorumfs_local::output::say_aside;

use super::Mode;
use super::cluster::Cluster;
use super::source::Source;
use super::views::Saved as _;
use crate::local::{child, shown};
use crate::omissions::{decoded, overlaps, rest_of, without_slash};

/// Returns the cluster's unfinished restores.
pub(super) fn unfinished_restores(node: &Node) -> anyhow::Result<Vec<UnfinishedRestore>> {
    node.call(ListRestores)
}

/// Ends the unfinished restores of the part `only` to the path `to`, where `None` matches any. Returns their
/// paths as text.
pub fn abandon_restores(node: &Node, only: Option<&Path>, to: Option<&Path>) -> anyhow::Result<Vec<String>> {
    let matches = |wanted: Option<&Path>, found: &str| {
        wanted.is_none_or(|wanted| wanted.as_os_str().as_bytes() == decoded(found))
    };
    let mut paths = Vec::new();
    for UnfinishedRestore { path, attempt } in unfinished_restores(node)? {
        if matches(only, &attempt.only) && matches(to, &path) {
            paths.push(shown(&decoded(&path)));
            record(node, &decoded(&path), None)?;
        }
    }
    Ok(paths)
}

fn record(node: &Node, path: &[u8], attempt: Option<RestoreAttempt>) -> anyhow::Result<()> {
    let path = encoded(path);
    node.call(UpdateRestore {
        body: &RestoreUpdate { path, attempt },
    })
}

/// One run of a restore into a cluster.
pub(super) struct Attempt<'a> {
    node: &'a Node,
    path: Vec<u8>,
    own: RestoreAttempt,
    /// The unfinished restores that overlap the path, before this attempt began.
    earlier: Vec<UnfinishedRestore>,
    /// Whether the cluster has this attempt's record, although nothing has been written.
    is_tentative: bool,
}

impl<'a> Attempt<'a> {
    /// Records the attempt, unless it is a dry run.
    pub(super) fn begin(
        node: &'a Node,
        cluster: &Cluster,
        source: &Source,
        path: &[u8],
        mode: Mode,
    ) -> anyhow::Result<Attempt<'a>> {
        let mut earlier = unfinished_restores(node)?;
        earlier.retain(|other| overlaps(&decoded(&other.path), path));
        let owed = earlier.iter().flat_map(|other| &other.attempt.owed);
        let own = RestoreAttempt {
            token: cluster.token.id.clone(),
            generation: source.generation.name.clone(),
            only: encoded(&source.top),
            was_empty: earlier.iter().any(|other| other.attempt.was_empty) || cluster.is_empty()?,
            owed: owed.copied().take(OWED_MAX).collect(),
        };
        let is_tentative = mode == Mode::Write;
        if is_tentative {
            record(node, path, Some(own.clone())).context("cannot begin the restore")?;
        }
        Ok(Attempt {
            node,
            path: path.to_vec(),
            own,
            earlier,
            is_tentative,
        })
    }

    /// Whether an earlier attempt may have created directories.
    pub(super) fn is_repeated(&self) -> bool {
        !self.earlier.is_empty()
    }

    /// Whether the cluster was empty before the first attempt.
    pub(super) fn found_empty_cluster(&self) -> bool {
        self.own.was_empty
    }

    /// Whether an earlier attempt has created and finished the directory `inode`, but not its settings.
    pub(super) fn owes(&self, inode: u64) -> bool {
        self.own.owed.contains(&inode)
    }

    /// Leaves the record in the cluster from now on, until [`Attempt::finish`].
    pub(super) fn begin_writing(&mut self) {
        self.is_tentative = false;
    }

    /// Leaves the settings of the `directories` to the next attempt.
    pub(super) fn owe(&mut self, mut directories: Vec<u64>) -> anyhow::Result<()> {
        directories.truncate(OWED_MAX);
        if directories == self.own.owed {
            return Ok(());
        }
        self.own.owed = directories;
        record(self.node, &self.path, Some(self.own.clone()))
    }

    /// Ends this restore, and the earlier ones whose paths it has restored too.
    pub(super) fn finish(self, source: &Source) -> anyhow::Result<()> {
        for other in &self.earlier {
            let path = decoded(&other.path);
            let rest = rest_of(&path, &self.path).filter(|rest| !rest.is_empty());
            if rest.is_some_and(|rest| has_whole(source, &child(&source.top, without_slash(rest)))) {
                record(self.node, &path, None)?;
            }
        }
        let unfinished = self.found().filter(|_| source.half_restored().next().is_some());
        let other = unfinished.filter(|found| found.generation != self.own.generation);
        record(self.node, &self.path, other)
            .context("everything was restored, but the cluster does not know that; repeat the restore")
    }

    /// Returns the record that the path had before this attempt.
    fn found(&self) -> Option<RestoreAttempt> {
        let mut earlier = self.earlier.iter();
        let found = earlier.find(|other| decoded(&other.path) == self.path)?;
        Some(found.attempt.clone())
    }
}

/// Whether `source` has `path`, and no part of that in a half-restored state.
fn has_whole(source: &Source, path: &[u8]) -> bool {
    source.contains(path) && !source.half_restored().any(|half| overlaps(half, path))
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if self.is_tentative
            && let Err(error) = record(self.node, &self.path, self.found())
        {
            say_aside!(
                "the cluster reports this restore as unfinished until you repeat or abandon it: {error:#}"
            );
        }
    }
}
