//! Applies the settings that a backup has saved to a cluster, after its files have been restored there.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use percent_encoding::percent_decode_str;
use quorumfs_api::files::{QuotaRequest, QuotaView};
use quorumfs_api::snapshots::NewSnapshotSettings;
use quorumfs_api::transfer::SavedQuota;
use quorumfs_api_client::{Node, encoded, has_error_code};
use quorumfs_local::output::complain;
use quorumfs_local::tree::relative;
use reqwest::Method;

use super::description::Description;
use super::generations::Generation;
use super::local::below;
use super::omissions::{plugin_state, rest_of};
use super::s3_restore;

/// Where a restore has put its copy in a cluster.
#[derive(Default)]
pub struct Copied {
    pub(super) to: Vec<u8>,
    /// The directories that it has left alone, because they are excluded from snapshots.
    pub(super) skipped: Vec<Vec<u8>>,
    /// The directories in which an entry has failed.
    pub(super) incomplete: Vec<Vec<u8>>,
}

/// Restores the S3 metadata and the settings of the part `only` of `generation`. Returns the number of
/// failures, which it names. With `keeps_present`, it adds missing quotas, and changes no other setting.
pub fn restore_settings(
    node: &Node,
    generation: &Generation,
    only: &Path,
    copied: &Copied,
    keeps_present: bool,
) -> anyhow::Result<u64> {
    let to = below(Path::new("/"), &copied.to);
    let skipped = Vec::from_iter(copied.skipped.iter().map(|path| below(Path::new("/"), path)));
    let mut failed = s3_restore::restore(node, &generation.path, only, &to, &skipped)?.failed;
    let Some(pulled) = Description::of(&generation.path)?.and_then(|description| description.pulled) else {
        return Ok(failed);
    };
    let mut check = |what: &str, path: &Path, result: anyhow::Result<reqwest::blocking::Response>| {
        if let Err(error) = result {
            complain!("cannot restore the {what} of {}: {error:#}", path.display());
            failed += 1;
        }
    };
    let copy_of = |saved: &str| {
        copy_of(saved, only, &to).filter(|path| !skipped.iter().any(|skipped| path.starts_with(skipped)))
    };
    let settings = pulled.settings;
    let emptied = plugin_state(&pulled.directory);
    let is_saved = |path: &str| emptied.iter().all(|top| rest_of(path.as_bytes(), top).is_none());
    for quota in settings.quotas.iter().filter(|quota| is_saved(&quota.path)) {
        let has_none = |path: &PathBuf| {
            node.json(&url("quota", path))
                .is_err_and(|error| has_error_code(&error, "no_quota"))
        };
        if let Some(path) = copy_of(&quota.path).filter(|path| !keeps_present || has_none(path)) {
            check("quota", &path, set_quota(node, &path, quota));
        }
    }
    if keeps_present {
        complain!(
            "the cluster keeps its present quotas, exclusions, public buckets and snapshot settings; --overwrite restores the saved ones"
        );
        return Ok(failed);
    }
    for path in settings.exclusions.iter().filter_map(|saved| copy_of(saved)) {
        // A repeated restore would skip an excluded directory, and never bring back the rest.
        let is_inside = |inner: &Vec<u8>| below(Path::new("/"), inner).starts_with(&path);
        let result = if copied.incomplete.iter().any(is_inside) {
            Err(anyhow!(
                "some of its files have failed; repeat the restore, or use `quorumfs snapshot exclude`"
            ))
        } else {
            node.send(&Method::PUT, &url("snapshot-exclusions", &path))
        };
        check("exclusion", &path, result);
    }
    // A copy elsewhere is not the bucket that its owner chose to publish.
    if to == Path::new("/").join(&pulled.directory).join(only) {
        for path in settings.public_buckets.iter().filter_map(|saved| copy_of(saved)) {
            match node.put(&url("public-buckets", &path), &()) {
                Err(error) if has_error_code(&error, "public_access_blocked") => {
                    complain!(
                        "{} stays private, because of a public access block",
                        path.display()
                    );
                }
                result => check("public access", &path, result),
            }
        }
    }
    if only.as_os_str().is_empty() && to.parent().is_none() {
        if let Some(schedule) = &settings.schedule {
            check("snapshot schedule", &to, node.put("/snapshot-schedule", schedule));
        }
        if let Some(saved) = &settings.snapshots {
            let changes = NewSnapshotSettings {
                lock_days: Some(saved.lock_days),
                cap_percent: Some(saved.cap_percent),
                mounts_may_delete: Some(saved.mounts_may_delete),
            };
            check("snapshot settings", &to, node.put("/snapshot-settings", &changes));
        }
    }
    Ok(failed)
}

/// Raises the cluster's quotas below `to` that are smaller than the saved ones. [`restore_settings`] reports
/// failures.
pub(super) fn raise_quotas(node: &Node, generation: &Generation, only: &Path, to: &[u8]) {
    let description = Description::of(&generation.path).ok().flatten();
    let pulled = description.and_then(|description| description.pulled);
    let is_below =
        |present: Option<u64>, saved: Option<u64>| present.unwrap_or(u64::MAX) < saved.unwrap_or(u64::MAX);
    for quota in pulled.iter().flat_map(|pulled| &pulled.settings.quotas) {
        if let Some(path) = copy_of(&quota.path, only, &below(Path::new("/"), to))
            && let Ok(present) = node.get::<QuotaView>(&url("quota", &path))
            && (is_below(present.bytes, quota.bytes) || is_below(present.inodes, quota.inodes))
        {
            let _ = set_quota(node, &path, quota);
        }
    }
}

fn set_quota(node: &Node, path: &Path, quota: &SavedQuota) -> anyhow::Result<reqwest::blocking::Response> {
    let limits = QuotaRequest {
        bytes: quota.bytes,
        inodes: quota.inodes,
    };
    node.put(&url("quota", path), &limits)
}

/// Returns the cluster's path for the percent-encoded path `saved`, if that is in the part `only`.
fn copy_of(saved: &str, only: &Path, to: &Path) -> Option<PathBuf> {
    let saved = Vec::from_iter(percent_decode_str(saved));
    // In a URL, `..` would lead to another route.
    let saved = relative(Path::new(OsStr::from_bytes(&saved))).ok()?;
    let below = saved.strip_prefix(only).ok()?;
    Some(PathBuf::from_iter(to.components().chain(below.components())))
}

fn url(route: &str, path: &Path) -> String {
    format!("/{route}/{}", encoded(path.as_os_str().as_bytes()))
}
