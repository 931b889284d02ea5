//! The invitation of a backup job: a prefix with the version, then a [`pasted`] word of JSON.
//!
//! It contains the job's token, so no message quotes it.

use anyhow::Context as _;
use quorumfs_api::backups::is_job_name;
use quorumfs_local::invitation::BACKUP_PREFIX as PREFIX;
use quorumfs_runtime::pasted;
use serde::{Deserialize, Serialize};

/// All that a backup machine needs to reach its job.
#[derive(Clone, Serialize, Deserialize)]
pub struct JobInvitation {
    /// The job's name.
    pub name: String,
    /// The job's token.
    pub token: String,
    /// The HTTP addresses of the nodes, the most promising first.
    pub addresses: Vec<String>,
    /// The certificates of the CAs, in PEM format; `None` for a cluster without TLS.
    pub certificates: Option<String>,
}

impl JobInvitation {
    /// Returns the text to paste.
    pub fn encode(&self) -> anyhow::Result<String> {
        Ok(pasted::encode(PREFIX, &serde_json::to_vec(self)?))
    }

    /// Parses and checks a pasted text.
    pub fn decode(text: &str) -> anyhow::Result<JobInvitation> {
        let text = pasted::unwrapped(text);
        let encoded = text
            .strip_prefix(PREFIX)
            .context("standard input has no invitation of a backup job; `quorumfs backup add NAME` on a node prints one")?;
        pasted::decode(encoded)
            .and_then(|json| serde_json::from_slice::<JobInvitation>(&json).ok())
            .filter(|invitation| is_job_name(&invitation.name) && !invitation.addresses.is_empty())
            .context("the invitation is incomplete or corrupt; copy all of it again")
    }

    /// Returns the ID and the secret of the token.
    pub fn token_parts(&self) -> (&str, &str) {
        quorumfs_api::access::token_parts(&self.token).unwrap_or_default()
    }
}
