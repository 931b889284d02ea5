//! Finds a node for a job, and keeps the job's addresses and CAs up to date.
//!
//! Invariant: a job that uses TLS never stops using it.

use std::time::Duration;

use anyhow::anyhow;
use quorumfs_api::backups::{BackupContact, BackupFinish};
use quorumfs_api::endpoints::{FinishBackup, GetBackupJob, Request};
use quorumfs_api::errors::ErrorCode;
use quorumfs_api_client::{Connection, Identity, Node, has_any_error_code, node_search};
use quorumfs_local::settings::Settings;
use serde::de::DeserializeOwned;

use super::local::LocalJob;

/// A node without a leader says so within this time.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// A change may first have to wait for the eviction of a mount.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(180);

/// Whether the caller has named a cluster, or this machine is a node.
pub fn knows_cluster(connection: &Connection) -> bool {
    !connection.node.is_empty()
        || matches!(Settings::read(&connection.config), Ok(Some(own)) if own.http.is_some())
}

/// Returns a node that has a leader, and its description of the job. Updates the addresses and CAs in `job`.
pub fn connect(job: &mut LocalJob) -> anyhow::Result<(Node, BackupContact)> {
    let access = &mut job.access;
    let identity = Identity::of_token(access.token.clone(), access.certificates.clone());
    let nodes = Node::new(&access.addresses, &identity, false)?;
    let secrets = [job.contact_secret.as_str(), &job.next_contact_secret];
    let (node, found) = node_search::reach(&nodes, &secrets, |node| query(node, &access.name))
        .map_err(|problems| anyhow!("cannot reach the backup job '{}': {problems}", access.name))?;
    access.addresses = node_search::next_addresses(&node, found.http_addresses.clone());
    if access.certificates.is_some() && found.certificates.is_some() {
        access.certificates.clone_from(&found.certificates);
    }
    Ok((node, found))
}

/// Sends a change of the job, and repeats it once on any node if it fails.
pub fn change<R>(job: &mut LocalJob, node: &Node, request: R) -> anyhow::Result<R::Response>
where
    R: Request<Response: DeserializeOwned> + Copy,
{
    let send = |node: &Node| node.with_timeout(Some(CHANGE_TIMEOUT)).reply(request);
    send(node).or_else(|_| send(&connect(job)?.0))?.decode()
}

/// Reports the result of a run, or an error outside one.
pub fn finish(job: &mut LocalJob, node: &Node, report: &BackupFinish) -> anyhow::Result<()> {
    let name = &job.access.name.clone();
    change(job, node, FinishBackup { name, body: report })
}

fn query(node: &Node, name: &str) -> anyhow::Result<BackupContact> {
    match node
        .with_timeout(Some(QUERY_TIMEOUT))
        .call(GetBackupJob { name, mount: None })
    {
        Err(error) if has_any_error_code(&error, &[ErrorCode::TokenRefused, ErrorCode::NoSuchBackupJob]) => {
            Err(anyhow!(
                "{} does not know the job; if it was removed or the cluster is new, repeat `quorumfs backup add` and `init`",
                node.addresses().concat()
            ))
        }
        found => found,
    }
}
