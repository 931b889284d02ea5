//! What the workers and nodes of 0.6.0 need, which know no [`Hold`](quorumfs_proto::token_role::Hold). It
//! stays for one release.
//!
//! Those workers recognize a holder's token by its name, and keep a [`Record`] of the holder:
//! - Under Docker, such a worker creates its token without a condition, and withdraws it if another worker
//!   then has one. Whichever token comes first thus wins against either release.
//! - Under CSI, their controllers attach a volume only in the record, and their workers stage it only with
//!   one. So every attachment has a record too, and a worker checks it.
//!
//! Two uses of the record need a replacement before it can go: it names the writer in the mode
//! `MULTI_NODE_SINGLE_WRITER`, and tells Docker's next holder whose token an administrator has revoked.
//!
//! Invariant: a worker checks the record *after* it has obtained its token, and a detach changes the record
//! *before* it lists the tokens to revoke, so one of the two notices the other.

use anyhow::{bail, ensure};
use quorumfs_api::endpoints::DeleteFile;
use quorumfs_api::errors::ErrorCode;
use quorumfs_api_client::files::ATTACHMENTS;
use quorumfs_api_client::unless;
use tonic::Status;

use crate::csi::drafts::Drafts;
use crate::csi::store::{exclude_attachments, names_in};
use crate::holding::Holding;

const ON: &str = "on-";
const LEAVING: &str = "leaving-";
/// The kernel's limit for a host name.
const WORKER_BYTES_MAX: usize = 64;

/// The directory `csi/attachments/KEY`, with one subdirectory: `on-WORKER` or `leaving-WORKER`. It has no
/// file data, so that a volume can be detached and deleted on full disks.
pub struct Record<'a> {
    holding: Holding<'a>,
}

impl<'a> Record<'a> {
    pub fn of(holding: Holding<'a>) -> Record<'a> {
        Record { holding }
    }

    fn path(&self) -> String {
        format!("{ATTACHMENTS}/{}", self.holding.id.key())
    }

    /// Returns the name in the record, which is empty at the end of a detach.
    fn entry(&self) -> anyhow::Result<Option<String>> {
        Ok(names_in(self.holding.cluster, &self.path())?.map(|names| names.concat()))
    }

    /// Returns the worker that the record names.
    pub fn worker(&self) -> anyhow::Result<Option<String>> {
        Ok(self
            .entry()?
            .and_then(|name| name.strip_prefix(ON).map(String::from)))
    }

    /// Finishes an interrupted detach, and fails if the record names another worker. Returns whether it names
    /// this one.
    pub fn admit(&self, worker: &str) -> anyhow::Result<bool> {
        if worker.len() > WORKER_BYTES_MAX || worker.contains(['/', '\0']) {
            bail!(Status::not_found(format!(
                "{worker:?} is not the host name of a worker"
            )));
        }
        let Some(name) = self.entry()? else {
            return Ok(false);
        };
        match name.strip_prefix(ON) {
            Some(named) => self.require_same(named, worker).map(|()| true),
            None => self.finish_detach(name.strip_prefix(LEAVING)).map(|()| false),
        }
    }

    fn require_same(&self, named: &str, worker: &str) -> anyhow::Result<()> {
        ensure!(
            named == worker,
            Status::failed_precondition(format!(
                "the volume {} is attached to {named}, and only one worker may have it",
                self.holding.id
            ))
        );
        Ok(())
    }

    /// Makes the record name `worker`, unless it names another one.
    pub fn write(&self, worker: &str, drafts: &Drafts) -> anyhow::Result<()> {
        if self.admit(worker)? {
            return Ok(());
        }
        let Holding { cluster, id } = self.holding;
        cluster.make_directories(ATTACHMENTS)?;
        exclude_attachments(cluster);
        let draft = drafts.begin(cluster, Some(&format!("{ON}{worker}")))?;
        let published = draft.publish(ATTACHMENTS, &id.key().to_string());
        // Another controller may have been faster.
        let Some(named) = self.worker()? else {
            published?;
            bail!(Status::aborted("the volume was detached meanwhile"));
        };
        self.require_same(&named, worker)
    }

    /// Fails unless the record names `worker`.
    pub fn require(&self, worker: &str) -> anyhow::Result<()> {
        ensure!(
            self.worker()?.as_deref() == Some(worker),
            Status::failed_precondition(format!(
                "the volume {} is not attached to {worker}",
                self.holding.id
            ))
        );
        Ok(())
    }

    /// Does what [`Holding::revoke`] does, and removes the record of that worker.
    pub fn detach(&self, worker: Option<&str>) -> anyhow::Result<()> {
        if let Some(name) = self.entry()? {
            match name.strip_prefix(ON) {
                Some(named) if worker.is_none_or(|worker| worker == named) => {
                    let path = self.path();
                    let leaving = format!("{path}/{LEAVING}{named}");
                    self.holding.cluster.rename(&format!("{path}/{name}"), &leaving)?;
                    self.finish_detach(Some(named))?;
                }
                Some(_) => {}
                None => self.finish_detach(name.strip_prefix(LEAVING))?,
            }
        }
        self.holding.revoke(worker)
    }

    fn finish_detach(&self, leaving: Option<&str>) -> anyhow::Result<()> {
        if let Some(worker) = leaving {
            self.holding.revoke(Some(worker))?;
            self.remove_empty(&format!("{}/{LEAVING}{worker}", self.path()))?;
        }
        unless(ErrorCode::DirectoryNotEmpty, self.remove_empty(&self.path())).map(drop)
    }

    /// Only empty directories are removed, so a late repetition cannot remove the record of a successor.
    fn remove_empty(&self, path: &str) -> anyhow::Result<()> {
        let path = path.as_bytes();
        self.holding
            .cluster
            .node
            .call_unless(ErrorCode::NotFound, DeleteFile { path })
    }
}
