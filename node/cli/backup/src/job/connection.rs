//! Finds a node for a job, and keeps the job's addresses and CAs up to date.
//!
//! Invariant: a job that uses TLS never stops using it.

use std::time::Duration;

use anyhow::anyhow;
use quorumfs_api::backups::BackupContact;
use quorumfs_api_client::{Connection, Identity, Node, decode, error_code, json_of, node_search};
use quorumfs_local::settings::Settings;
use reqwest::Method;
use serde::Serialize;
use serde_json::Value;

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

/// Sends a change of the job, and repeats it once on any node if it fails. Returns the body of the response,
/// if any.
pub fn change(job: &mut LocalJob, node: &Node, action: &str, body: &impl Serialize) -> anyhow::Result<Value> {
    let url = format!("/backups/{}/{action}", job.access.name);
    let send = |node: &Node| {
        node.send_with(&Method::POST, &url, |request| {
            request.json(body).timeout(CHANGE_TIMEOUT)
        })
    };
    let response = send(node).or_else(|_| send(&connect(job)?.0))?;
    if response.status() == reqwest::StatusCode::NO_CONTENT {
        Ok(Value::Null)
    } else {
        json_of(response)
    }
}

fn query(node: &Node, name: &str) -> anyhow::Result<BackupContact> {
    let url = format!("/backups/{name}");
    match node.send_with(&Method::GET, &url, |request| request.timeout(QUERY_TIMEOUT)) {
        Err(error) if matches!(error_code(&error), Some("token_refused" | "no_such_backup_job")) => {
            Err(anyhow!(
                "{} does not know the job; if it was removed or the cluster is new, repeat `quorumfs backup add` and `init`",
                node.addresses().concat()
            ))
        }
        response => decode(&json_of(response?)?),
    }
}
