//! Gives a volume to one worker at a time, for both front ends.
//!
//! A worker *holds* a volume while it has a token for it with the purpose `Attachment`. The cluster creates
//! such a token only if no other worker has one ([`Hold`]). Revoking it frees the volume and ends the
//! worker's writes, which is a *volume fence*. Neither needs space, and renames and restores change neither.
//!
//! The workers of a CSI volume in a multi-node mode get such tokens without a condition, so that a detach
//! fences them too.

use anyhow::bail;
use quorumfs_api::access::{NewToken, TokenRequest, TokenView};
use quorumfs_api::errors::ErrorCode;
use quorumfs_api_client::has_error_code;
use quorumfs_proto::token_role::{Hold, TokenRole, VolumePurpose};

use crate::cluster::{Cluster, token_request};
use crate::csi::ids::{VolumeId, digest};

/// A refusal is repeated only if the rival has come and gone meanwhile.
const ATTEMPTS_MAX: usize = 3;

/// The tokens with which workers hold one volume.
#[derive(Clone, Copy)]
pub struct Holding<'a> {
    pub cluster: &'a Cluster,
    pub id: &'a VolumeId,
}

/// The answer to a worker that asks for a volume.
pub enum Answer {
    Granted(Box<NewToken>),
    /// Another worker holds the volume with this token.
    Held(Box<TokenView>),
}

/// Whether `token` holds the volume `id`.
pub fn holds(token: &TokenView, id: &VolumeId) -> bool {
    token.role.held_volume() == Some(&digest(&id.to_string()))
}

impl<'a> Holding<'a> {
    pub fn of(cluster: &'a Cluster, id: &'a VolumeId) -> Holding<'a> {
        Holding { cluster, id }
    }

    /// Returns the role of the tokens of `worker`.
    pub fn role(&self, worker: &str) -> TokenRole {
        let digest = digest(&self.id.to_string());
        TokenRole::Volume {
            worker: worker.into(),
            purpose: VolumePurpose::Attachment { digest },
        }
    }

    fn tokens(&self) -> anyhow::Result<Vec<TokenView>> {
        let all = self.cluster.tokens()?.into_iter().map(|(token, _)| token);
        Ok(all.filter(|token| holds(token, self.id)).collect())
    }

    pub fn holder(&self) -> anyhow::Result<Option<String>> {
        Ok(self.tokens()?.first().map(|token| token.machine().to_string()))
    }

    pub fn is_held_by(&self, worker: &str) -> anyhow::Result<bool> {
        Ok(self.tokens()?.iter().any(|token| token.machine() == worker))
    }

    /// Returns a token with which another than `worker` holds the volume.
    pub fn rival_of(&self, worker: &str) -> anyhow::Result<Option<TokenView>> {
        Ok(self.tokens()?.into_iter().find(|token| token.machine() != worker))
    }

    /// Asks for a new token of `worker` for the directory `path`.
    pub fn acquire(&self, worker: &str, path: &str, hold: Hold) -> anyhow::Result<Answer> {
        let request = TokenRequest {
            hold: Some(hold),
            ..token_request(self.role(worker), path)
        };
        for _ in 0..ATTEMPTS_MAX {
            // Even a request that is refused would make the holder commit its deferred changes.
            if let Some(rival) = self.rival_of(worker)? {
                return Ok(Answer::Held(Box::new(rival)));
            }
            match self.cluster.create_token(&request) {
                Err(error) if has_error_code(&error, ErrorCode::HoldRefused) => {}
                Err(error) if lacks_holds(&error) => {
                    return acquire_without_hold(*self, worker, path);
                }
                created => return Ok(Answer::Granted(Box::new(created?))),
            }
        }
        bail!("{worker} has just lost the volume; try again")
    }

    /// Revokes the tokens of `worker`, or of all workers. Afterwards, nothing that their mounts write reaches
    /// the volume.
    pub fn revoke(&self, worker: Option<&str>) -> anyhow::Result<()> {
        // A worker may renew its token meanwhile, but only as long as it has one.
        loop {
            let mut tokens = self.tokens()?;
            tokens.retain(|token| worker.is_none_or(|worker| token.machine() == worker));
            if tokens.is_empty() {
                return Ok(());
            }
            tokens.iter().try_for_each(|token| self.cluster.revoke(token))?;
        }
    }
}

/// Whether a request with a hold has failed because this node, or another one, runs 0.6.0.
fn lacks_holds(error: &anyhow::Error) -> bool {
    has_error_code(error, ErrorCode::InvalidJson) || has_error_code(error, ErrorCode::NotSupported)
}

/// Replaces [`Holding::acquire`] in such a cluster. Two workers that start together may both be refused.
fn acquire_without_hold(holding: Holding, worker: &str, path: &str) -> anyhow::Result<Answer> {
    let created = holding
        .cluster
        .create_token(&token_request(holding.role(worker), path))?;
    let Some(rival) = holding.rival_of(worker)? else {
        return Ok(Answer::Granted(Box::new(created)));
    };
    holding.cluster.revoke(&created.view)?;
    Ok(Answer::Held(Box::new(rival)))
}
