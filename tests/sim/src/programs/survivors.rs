//! The invariant of every run: acknowledged data exists intact in at least one place, unless a later
//! operation deliberately removed it (P1).
//!
//! Even with evictions and full disks, the source of a copy stays unless the copy has taken its place. A
//! closed file, a successful link and an append are lost only if their mount crashes before an `fsync`.
//! Writing and syncing a new file in a new directory never fails with EIO because of another file.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use quorumfs_proto::{FileKind, FsError};

use super::images::{self, Images};
use super::service;
use crate::files::{Mount, Outcome};
use crate::judge;
use crate::risk::Receipt;

/// The directory in which mounts save files whose deferred commit was rejected.
const RECOVERED: &str = "/quorumfs-recovered";

/// Returns the values in all files below `directory` and below the recovery directory.
pub async fn values_below(mount: &Mount, directory: &str) -> Outcome<BTreeSet<u32>> {
    values_in_trees(mount, vec![directory.to_owned(), RECOVERED.to_owned()]).await
}

/// Returns the values in all files below the directories `pending`.
pub async fn values_in_trees(mount: &Mount, mut pending: Vec<String>) -> Outcome<BTreeSet<u32>> {
    let mut values = BTreeSet::new();
    while let Some(path) = pending.pop() {
        match mount.stat(&path, |found| found.kind).await {
            Ok(FileKind::Directory) => {
                let names = mount.list(&path).await?;
                pending.extend(names.iter().map(|name| format!("{path}/{name}")));
            }
            // An image has no values. Its rejected writes are completed from the current version, so it must
            // equal the original.
            Ok(_) if path.contains(images::PATH) => Images::new().check(mount, &path).await?,
            Ok(_) if service::has_file(&path) => {}
            Ok(_) => values.extend(mount.read(&path).await?),
            Err(FsError::NotFound) if path == RECOVERED => {}
            Err(error) => return Err(error),
        }
    }
    Ok(values)
}

/// Requires a cause for each file in the recovery directory.
pub async fn judge_recovered(mount: &Mount) -> Outcome {
    let mut pending = vec![RECOVERED.to_owned()];
    while let Some(path) = pending.pop() {
        match mount.stat(&path, |found| found.kind).await {
            Ok(FileKind::Directory) => {
                let names = mount.list(&path).await?;
                pending.extend(names.iter().map(|name| format!("{path}/{name}")));
            }
            Ok(_) => {
                let original = path.splitn(4, '/').nth(3).expect("each incident has a directory");
                judge::check_recovered(&format!("/{original}"));
            }
            Err(FsError::NotFound) if path == RECOVERED => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

struct Claim {
    /// One of these values must exist.
    values: Vec<u32>,
    /// Set if the data was not synced, so that a crash of its mount may lose it.
    receipt: Option<Receipt>,
    failure: String,
}

/// The data that a program expects to find at the end of the run.
#[derive(Default)]
pub struct Survivors(Mutex<Vec<Claim>>);

impl Survivors {
    fn claim(&self, values: &[u32], receipt: Option<Receipt>, failure: String) {
        self.0.lock().push(Claim {
            values: values.to_vec(),
            receipt,
            failure,
        });
    }

    /// Records that `fsync` has acknowledged `value` in the file `path`.
    pub fn synced(&self, path: &str, value: u32) {
        self.claim(&[value], None, format!("fsynced data is lost: {path}"));
    }

    /// Records that the fsynced file `path` is about to be moved or replaced, which must leave one of
    /// `values`.
    pub fn moving(&self, path: &str, values: &[u32]) {
        self.claim(values, None, format!("a moved file is in no place: {path}"));
    }

    /// Records that `path` was closed or linked with `value` in it.
    pub fn closed(&self, path: &str, value: u32, receipt: Receipt) {
        let failure = format!("a closed or linked file is lost without a crash: {path}");
        self.claim(&[value], Some(receipt), failure);
    }

    /// Records that an operation is about to remove `value` deliberately.
    pub fn release(&self, value: u32) {
        self.0.lock().retain(|claim| !claim.values.contains(&value));
    }

    /// Checks all claims against the files below `directory` and the recovery directory.
    pub async fn check(&self, mount: &Mount, directory: &str) -> Outcome {
        let found = values_below(mount, directory).await?;
        for claim in self.0.lock().iter() {
            assert!(
                claim.values.iter().any(|value| found.contains(value))
                    || claim.receipt.is_some_and(|receipt| !receipt.must_survive()),
                "P1: {}, with {:?}",
                claim.failure,
                claim.values
            );
        }
        Ok(())
    }
}
