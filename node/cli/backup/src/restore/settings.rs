//! Plans and applies the quotas, exclusions, public buckets, mount tokens, users and snapshot settings of a
//! restore.
//!
//! Invariant: a setting is applied only to a directory that this restore has created, and one of the root
//! only to a cluster that was empty. Any other present setting is newer than the backup's, and stays. Only
//! users and groups that the cluster has never had are added to any.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;

use anyhow::anyhow;
use quorumfs_api::access::TokenView;
use quorumfs_api::endpoints::{
    AddExclusion, ChangeSnapshotSettings, ListTokens, PublishBucket, RestorePeople, ReviveMountTokens,
    SetQuota, SetSnapshotSchedule,
};
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::restores::RestoredDirectory;
use quorumfs_api::transfer::SavedSettings;
use quorumfs_api_client::{Node, decode, has_any_error_code};
use quorumfs_local::output::{printable, say, say_aside};
use serde_json::{Value, json};

use super::attempt::Attempt;
use super::cluster::Cluster;
use super::people::is_foreign;
use super::plan::Outcome::{Failed, Skipped};
use super::plan::Plan;
use super::plan::State::Done;
use super::views::{Live as _, Saved as _};
use super::{Counts, Mode, Restored, access};
use crate::local::shown;
use crate::omissions::{decoded, plugin_state, rest_of};

/// The kinds of settings, in the order in which they are applied.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
enum Kind {
    #[display("quota")]
    Quota,
    #[display("mount tokens")]
    MountTokens,
    #[display("exclusion from snapshots")]
    Exclusion,
    #[display("public access")]
    Public,
    #[display("snapshot schedule")]
    Schedule,
    #[display("snapshot settings")]
    Snapshots,
    #[display("users and groups")]
    People,
}

impl Kind {
    /// Whether only the backup of an entire filesystem has the setting.
    fn is_global(self) -> bool {
        matches!(self, Kind::Schedule | Kind::Snapshots | Kind::People)
    }

    /// Whether the setting must wait until its directory is complete and committed. A repetition would skip
    /// an excluded directory, and a client with a token would start to work in half a tree.
    fn is_late(self) -> bool {
        matches!(self, Kind::Exclusion | Kind::MountTokens)
    }
}

/// A kind of setting, and the path of its directory.
type Key = (Kind, Vec<u8>);

pub(super) struct Settings<'a> {
    node: &'a Node,
    /// The settings to apply, each with the body of its request.
    pending: Vec<(Key, Value)>,
    /// The settings that wait for the commit, each also with the inode number of its directory.
    late: Vec<(Key, Value, u64)>,
    /// The inode numbers of the directories whose settings have failed.
    failed: BTreeSet<u64>,
    counts: Counts,
    kept: Vec<String>,
    /// Whether deleted directories return to their places, so that users expect their mounts to work again.
    recreates_directories: bool,
}

impl<'a> Settings<'a> {
    /// Compares the saved settings of the selected directories with the present ones.
    pub(super) fn plan(
        cluster: &Cluster<'a>,
        plan: &Plan,
        attempt: &Attempt,
    ) -> anyhow::Result<Settings<'a>> {
        let mut directories = plan.groups.iter().filter_map(|group| group.own.as_ref());
        let mut settings = Settings {
            node: cluster.node,
            pending: Vec::new(),
            late: Vec::new(),
            failed: BTreeSet::new(),
            counts: Counts::default(),
            kept: Vec::new(),
            recreates_directories: plan.target.is_in_place(plan.source)
                && (attempt.is_repeated() || directories.any(|own| own.state.is_pending())),
        };
        let Some(mut saved) = saved_in(plan) else {
            return Ok(settings);
        };
        let is_foreign = is_foreign(cluster, plan);
        if settings.recreates_directories && !is_foreign {
            for path in lost_directories(cluster)? {
                let path = path.trim_matches('/').as_bytes().to_vec();
                if let Some(own) = plan
                    .directory(&path)
                    .filter(|_| is_new(plan, attempt, Kind::MountTokens, &path))
                {
                    saved.insert(
                        (Kind::MountTokens, path),
                        plan.source.record(own.offset)?.version.inode.into(),
                    );
                }
            }
        }
        let present = values_of(&cluster.present.settings);
        for key in BTreeSet::from_iter(saved.keys().chain(present.keys())) {
            let (kind, path) = key;
            let is_unknown = kind.is_global() && !saved.contains_key(key);
            if is_unknown || plan.directory(path).is_none_or(|own| own.state == Done(Skipped)) {
                continue;
            }
            match (saved.get(key), present.get(key)) {
                (saved, present) if saved == present => settings.counts.equal += 1,
                (Some(value), _)
                    if is_new(plan, attempt, *kind, path) || (*kind == Kind::People && is_foreign) =>
                {
                    if plan.options.mode == Mode::Show {
                        say!(
                            "{:<7}  {kind} of {}: {}",
                            "set",
                            shown(path),
                            described(Some(value))
                        );
                    }
                    settings.pending.push((key.clone(), value.clone()));
                }
                (saved, present) => settings.keep(key, saved, present),
            }
        }
        Ok(settings)
    }

    fn keep(&mut self, (kind, path): &Key, saved: Option<&Value>, present: Option<&Value>) {
        self.counts.kept += 1;
        self.kept.push(format!(
            "Kept the {kind} of {}: {} (in the backup: {}).",
            shown(path),
            described(present),
            described(saved)
        ));
    }

    /// Applies the pending settings except the late ones, and names the failures.
    pub(super) fn apply_early(&mut self, plan: &Plan, attempt: &Attempt) {
        for (key, value) in std::mem::take(&mut self.pending) {
            let (kind, path) = &key;
            // The directory may have failed, or somebody else may have created it since the plan.
            let found = plan.target.root.find(path).ok().flatten();
            let found = found.filter(|(_, found)| {
                path.is_empty() || access::was_created(found) || is_owed(attempt, *kind, found.ino())
            });
            match found {
                None => self.keep(&key, Some(&value), None),
                Some((_, found)) if kind.is_late() => self.late.push((key, value, found.ino())),
                Some((_, found)) => self.apply(&key, &value, found.ino()),
            }
        }
    }

    /// Fails the late settings of the directories in which an entry has failed.
    pub(super) fn withhold_from_incomplete(&mut self, plan: &Plan) {
        let incomplete = self
            .late
            .extract_if(.., |((_, path), ..)| has_failure_below(plan, path));
        for (key, _, inode) in Vec::from_iter(incomplete) {
            let reason = anyhow!("some of the directory's files have failed; repeat the restore");
            self.fail(&key, inode, &reason);
        }
    }

    /// Applies the remaining settings, and names the failures.
    pub(super) fn apply_late(&mut self) {
        for (key, value, inode) in std::mem::take(&mut self.late) {
            self.apply(&key, &value, inode);
        }
        if self.recreates_directories {
            for token in tokens_without_directory(self.node).into_iter().flatten() {
                self.kept.push(format!(
                    "The {}token '{}' still has no directory; replace it with `quorumfs invite` or `token create`.",
                    if token.mount { "mount " } else { "" },
                    printable(&token.name)
                ));
            }
        }
    }

    /// Returns the inode numbers of the directories to which a repetition would still owe a setting.
    pub(super) fn owed(&self) -> Vec<u64> {
        let mut owed = self.failed.clone();
        owed.extend(self.late.iter().map(|(.., inode)| *inode));
        Vec::from_iter(owed)
    }

    fn apply(&mut self, key: &Key, value: &Value, inode: u64) {
        match self.send(key, value, inode) {
            Ok(()) => {
                self.counts.restored += 1;
                if let (Kind::Public, path) = key {
                    say_aside!(
                        "{} is public, as in the backup; `quorumfs public remove` makes it private",
                        shown(path)
                    );
                }
                if key.0 == Kind::People {
                    say_aside!(
                        "the users have no passwords yet; `quorumfs user password NAME` prints a link for each"
                    );
                }
            }
            Err(error)
                if has_any_error_code(
                    &error,
                    &[
                        ErrorCode::PublicAccessBlocked,
                        ErrorCode::NameInUse,
                        ErrorCode::IdInUse,
                    ],
                ) =>
            {
                self.keep(key, Some(value), None)
            }
            Err(error) => self.fail(key, inode, &error),
        }
    }

    fn fail(&mut self, (kind, path): &Key, inode: u64, error: &anyhow::Error) {
        say_aside!("{}: cannot restore the {kind}: {error:#}", shown(path));
        self.counts.failed += 1;
        self.failed.insert(inode);
    }

    fn send(&self, (kind, path): &Key, value: &Value, inode: u64) -> anyhow::Result<()> {
        let node = self.node;
        match kind {
            Kind::Quota => node.call(SetQuota {
                path,
                body: &decode(value)?,
            }),
            Kind::Exclusion => node.call(AddExclusion { path }),
            Kind::Public => node.call(PublishBucket { path }),
            Kind::Schedule => node.call(SetSnapshotSchedule {
                body: &decode(value)?,
            }),
            Kind::Snapshots => node.call(ChangeSnapshotSettings {
                body: &decode(value)?,
            }),
            Kind::People => node.call(RestorePeople {
                body: &decode(value)?,
            }),
            Kind::MountTokens => {
                let original = value.as_u64().unwrap_or_default();
                let body = &RestoredDirectory {
                    original,
                    copy: inode,
                };
                node.call(ReviveMountTokens { body })
            }
        }
    }

    /// Returns `restored` with the fates of the settings. Those that are still pending count as restored.
    pub(super) fn added_to(self, restored: Restored) -> Restored {
        Restored {
            failed: restored.failed + self.counts.failed,
            settings: Counts {
                restored: self.counts.restored + self.pending.len() as u64,
                ..self.counts
            },
            kept_settings: self.kept,
            ..restored
        }
    }
}

/// Returns the saved settings of the selection at their paths in the target, if the backup has any.
fn saved_in(plan: &Plan) -> Option<BTreeMap<Key, Value>> {
    let Plan { source, target, .. } = plan;
    let emptied = plugin_state(&source.generation.directory);
    let is_everything = source.top.is_empty() && target.to.is_empty();
    let mut saved = values_of(source.settings.as_ref()?);
    saved.retain(|(kind, path), _| {
        (is_everything || !kind.is_global())
            && !(*kind == Kind::People && plan.options.without_users)
            && rest_of(path, &source.top).is_some()
            && emptied.iter().all(|top| rest_of(path, top).is_none())
    });
    let moved = saved
        .into_iter()
        .map(|((kind, path), value)| ((kind, target.path_of(&path)), value));
    Some(moved.collect())
}

fn values_of(settings: &SavedSettings) -> BTreeMap<Key, Value> {
    let mut values = BTreeMap::new();
    for quota in &settings.quotas {
        let limits = json!({"bytes": quota.bytes, "inodes": quota.inodes});
        values.insert((Kind::Quota, decoded(&quota.path)), limits);
    }
    for (kind, paths) in [
        (Kind::Exclusion, &settings.exclusions),
        (Kind::Public, &settings.public_buckets),
    ] {
        values.extend(paths.iter().map(|path| ((kind, decoded(path)), Value::Null)));
    }
    let global = [
        (Kind::Schedule, json!(settings.schedule)),
        (Kind::Snapshots, json!(settings.snapshots)),
        (Kind::People, json!(settings.people)),
    ];
    for (kind, value) in global.into_iter().filter(|(_, value)| !value.is_null()) {
        values.insert((kind, Vec::new()), value);
    }
    values
}

/// Whether the directory `path` is one that this restore creates, and may get a setting of this kind.
fn is_new(plan: &Plan, attempt: &Attempt, kind: Kind, path: &[u8]) -> bool {
    // A copy elsewhere is not the bucket that its owner chose to publish.
    if kind == Kind::Public && !plan.target.is_in_place(plan.source) {
        return false;
    }
    if path.is_empty() {
        return attempt.found_empty_cluster();
    }
    let found = plan.target.root.find(path).ok().flatten();
    plan.directory(path).is_some_and(|own| own.state.is_pending())
        || found.is_some_and(|(_, found)| {
            (attempt.is_repeated() && access::was_created(&found)) || is_owed(attempt, kind, found.ino())
        })
}

/// A finished directory may have got private files since, so it is never published.
fn is_owed(attempt: &Attempt, kind: Kind, inode: u64) -> bool {
    kind != Kind::Public && attempt.owes(inode)
}

fn has_failure_below(plan: &Plan, top: &[u8]) -> bool {
    let first = plan.groups.partition_point(|group| group.path[..] < *top);
    let near = plan.groups[first..]
        .iter()
        .take_while(|group| group.path.starts_with(top));
    let mut items = near
        .filter(|group| rest_of(&group.path, top).is_some())
        .flat_map(|group| group.items());
    items.any(|item| item.state == Done(Failed))
}

/// Returns the paths of the deleted directories that tokens, users or teams are waiting for.
fn lost_directories(cluster: &Cluster) -> anyhow::Result<Vec<String>> {
    let tokens = tokens_without_directory(cluster.node)?;
    let mut paths = Vec::from_iter(tokens.into_iter().map(|token| token.directory));
    if let Some(people) = &cluster.present.settings.people {
        let homes = people.users.iter().filter(|user| user.home_missing);
        paths.extend(homes.map(|user| user.home.clone()));
        for group in &people.groups {
            paths.extend(group.directory.clone().filter(|_| group.missing));
            let parts = group.limited_members.iter().filter(|member| member.missing);
            paths.extend(parts.filter_map(|member| member.only.clone()));
        }
    }
    Ok(paths)
}

fn tokens_without_directory(node: &Node) -> anyhow::Result<Vec<TokenView>> {
    let mut tokens = node.call(ListTokens)?;
    tokens.retain(|token| token.missing);
    Ok(tokens)
}

fn described(value: Option<&Value>) -> String {
    match value {
        None => "off".into(),
        Some(people) if let Some(users) = people["users"].as_array() => {
            let all = users
                .iter()
                .chain(people["groups"].as_array().into_iter().flatten());
            printable(&Vec::from_iter(all.filter_map(|one| one["name"].as_str())).join(" "))
        }
        Some(Value::Object(fields)) => {
            let given = fields.iter().filter(|(_, value)| !value.is_null());
            Vec::from_iter(given.map(|(name, value)| format!("{name}={value}"))).join(" ")
        }
        Some(_) => "on".into(),
    }
}
