//! Redeems an invitation.
//!
//! Invariant: the secret goes only over a connection that was verified with the one CA whose fingerprint the
//! invitation has. Nothing that an unverified server says keeps the other addresses from being tried.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use bytes::Bytes;
use hyper_util::rt::TokioIo;
use quorumfs_proto::Sha256;
use quorumfs_runtime::Retry;
use quorumfs_runtime::invitation::Invitation;
use quorumfs_runtime::tls::{Certificates, unverified};
use quorumfs_wire::calls::describe;
use quorumfs_wire::enrollment_client::EnrollmentClient;
pub use quorumfs_wire::redeem_request::Key;
use quorumfs_wire::{AuthorityRequest, RedeemReply, RedeemRequest};
pub use quorumfs_wire::{InstalledMount, InvitedFolder, UserMounts};
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Status};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for one node: two handshakes and a few kilobytes.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
/// The time after which no further round over the nodes begins. It outlasts an election or a restart.
const PATIENCE: Duration = Duration::from_secs(25);
const ROUND_PAUSE: Duration = Duration::from_secs(1);

/// Returns eight hexadecimal digits that tell invitations apart, and are not secret.
pub fn label_of(invitation: &Invitation) -> String {
    Sha256::of(&invitation.secret).to_string()[..8].to_owned()
}

/// Returns a secret for the tokens of `invitation`. After 96 random bits comes the label, by which a repeated
/// `quorumfs join` recognizes a token without a record of its own.
pub fn new_secret(invitation: &Invitation) -> String {
    format!("{:024x}{}", rand::random::<u128>() >> 32, label_of(invitation))
}

/// Binds `invitation` to `key`, and returns the credentials. The caller must have saved the key's secret
/// durably, because after an interruption no other key works.
#[quorumfs_macros::compiled_once]
pub async fn redeem(invitation: &Invitation, key: Key) -> anyhow::Result<RedeemReply> {
    redeem_beside(invitation, key, Vec::new()).await
}

/// Like [`redeem`], on a user's machine that has the `installed` mounts.
#[quorumfs_macros::compiled_once]
pub async fn redeem_beside(
    invitation: &Invitation,
    key: Key,
    installed: Vec<InstalledMount>,
) -> anyhow::Result<RedeemReply> {
    let request = RedeemRequest {
        secret: Bytes::copy_from_slice(&invitation.secret),
        key: Some(key),
        installed,
    };
    quorumfs_runtime::this_machine::identify();
    let retry = Retry::every(ROUND_PAUSE).within(PATIENCE);
    loop {
        let mut problems = Vec::new();
        let mut may_change = false;
        for address in &invitation.addresses {
            let attempt =
                tokio::time::timeout(ATTEMPT_TIMEOUT, redeem_at(address, invitation, request.clone()));
            let status = match attempt.await {
                Ok(Ok(reply)) => return Ok(reply),
                Ok(Err(status)) => status,
                Err(_) => Status::unavailable("no response"),
            };
            match status.code() {
                Code::Unauthenticated => bail!("{}", status.message()),
                Code::FailedPrecondition | Code::InvalidArgument => {}
                _ => may_change = true,
            }
            problems.push(format!(
                "{address}: {}",
                describe(&status).replace(char::is_control, " ")
            ));
        }
        ensure!(
            may_change && retry.again().await,
            "cannot use the invitation (check the cluster's status, its host names and the firewall):\n  {}",
            problems.join("\n  ")
        );
    }
}

async fn redeem_at(
    address: &str,
    invitation: &Invitation,
    request: RedeemRequest,
) -> Result<RedeemReply, Status> {
    let offered = client(address, Server::Unverified)?
        .authority(AuthorityRequest {})
        .await;
    let offered = offered.map_err(|status| Status::unavailable(describe(&status)))?;
    let authority = unverified::pick(&offered.get_ref().pem, invitation.fingerprint)
        .and_then(|pem| Certificates::of_authority(&pem).ok())
        .ok_or_else(|| Status::failed_precondition(
            "it does not have the invitation's CA, so it belongs to another cluster or the CA was replaced; get a new invitation",
        ))?;
    let mut request = tonic::Request::new(request);
    crate::machine::name_machine(&mut request);
    Ok(client(address, Server::VerifiedBy(authority))?
        .redeem(request)
        .await?
        .into_inner())
}

#[derive(Clone)]
enum Server {
    Unverified,
    VerifiedBy(Arc<Certificates>),
}

fn client(address: &str, server: Server) -> Result<EnrollmentClient<Channel>, Status> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    let connect = move |uri: Uri| {
        let server = server.clone();
        async move {
            let host = uri.host().unwrap_or_default();
            let port = uri.port_u16().unwrap_or(443);
            let stream = quorumfs_flow::connect_within(host, port, CONNECT_TIMEOUT).await?;
            std::io::Result::Ok(TokioIo::new(match server {
                Server::Unverified => unverified::connect(host, stream).await?,
                Server::VerifiedBy(authority) => authority.connect(host, stream).await?,
            }))
        }
    };
    Ok(EnrollmentClient::new(
        endpoint.connect_with_connector_lazy(tower::service_fn(connect)),
    ))
}
