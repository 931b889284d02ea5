//! `quorumfs backup`: backup jobs, which a backup machine pulls on a schedule and of which the cluster keeps
//! track.
//!
//! `add` creates the job in the cluster and prints an `invitation`. `init` stores that on the backup machine
//! (`local`), puts a `marker` into the destination and enables the `timer`, which follows the `schedule`.
//! Each `run` finds a node (`contact`), has the cluster take a snapshot, lets [`crate::backup`] or another
//! program copy it, and reports the result.
//!
//! Invariant: the cluster chooses neither a local path nor a command.

mod contact;
mod init;
mod invitation;
mod local;
mod marker;
mod report;
mod restore;
mod run;
mod schedule;
mod timer;

use std::process::ExitCode;

use quorumfs_api::backups::{BackupContact, BackupJobRequest, NewBackupJob};
use serde_json::json;

use self::contact::knows_cluster;
use self::invitation::JobInvitation;
use self::local::Store;
use self::marker::locate;
pub use self::report::status_line;
use crate::arguments::Arguments;
use crate::arguments::backup::{AddJobArgs, BackupAction, BackupArgs};
use crate::node::{Node, decode};
use crate::output::{complain, say};

pub fn run(arguments: &Arguments, wanted: &BackupArgs) -> anyhow::Result<ExitCode> {
    let (store, json) = (&Store::new(wanted.state.as_deref())?, arguments.json);
    match wanted
        .action
        .as_ref()
        .unwrap_or(&BackupAction::List { backup: None })
    {
        BackupAction::Add(job) => add(&Node::of(arguments)?, job, json)?,
        BackupAction::Init(job) => init::run(store, job, &arguments.node, json)?,
        BackupAction::Run(job) => return run::run(store, job, json),
        BackupAction::List { backup: None } => return report::jobs(arguments, store),
        BackupAction::List { backup: Some(backup) } => report::generations(&locate(store, backup)?.0, json)?,
        BackupAction::Verify(source) => return report::verify(store, source, json),
        BackupAction::Restore(options) => return restore::run(arguments, store, options),
        BackupAction::Remove { name } => remove(arguments, store, name)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn add(node: &Node, wanted: &AddJobArgs, json: bool) -> anyhow::Result<()> {
    let request = BackupJobRequest {
        name: wanted.name.clone(),
        interval_s: wanted.every,
        directory: wanted.directory.clone().unwrap_or_default(),
        allow_mount: wanted.allow_mount,
    };
    let NewBackupJob { token, contact } = decode(&node.post("/backups", &request)?)?;
    let invitation = JobInvitation {
        name: request.name,
        token,
        addresses: contact.http_addresses,
        certificates: contact.certificates,
    };
    if wanted.every < schedule::CHECK_INTERVAL_S {
        complain!(
            "the timer starts a backup at most every 15 minutes, so this job needs a schedule of your own"
        );
    }
    if json {
        say!(
            "{}",
            json!({"invitation": invitation.encode()?, "job": contact.job})
        );
    } else {
        complain!(
            "on the backup machine, run `quorumfs backup init DIR` and paste this invitation. Keep it secret: it can read the files."
        );
        say!("{}", invitation.encode()?);
    }
    Ok(())
}

fn remove(arguments: &Arguments, store: &Store, name: &str) -> anyhow::Result<()> {
    let url = format!("/backups/{name}");
    // A job whose file is corrupt is removed from this machine only.
    let Some(local) = store.find(name).transpose() else {
        return Node::of(arguments)?.delete(&url);
    };
    // This machine may be a node of a second cluster, which has its own job of this name.
    let is_source = |node: &Node| {
        node.get(&url).is_ok_and(|found: BackupContact| {
            local
                .as_ref()
                .is_ok_and(|local| found.filesystem == local.filesystem)
        })
    };
    let source = knows_cluster(arguments)
        .then(|| Node::of(arguments))
        .transpose()?
        .filter(is_source);
    timer::disable(store, name)?;
    let _lock = store.lock(name)?;
    if let Some(node) = &source {
        node.delete(&url)?;
    }
    store.remove(name)?;
    if source.is_none() {
        complain!(
            "the job was removed from this machine; unless that is done, also run `quorumfs backup remove {name}` on a node"
        );
    }
    Ok(())
}
