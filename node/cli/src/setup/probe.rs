//! Finds out whether other machines run a node, of any cluster.
//!
//! Invariants: it sends no credential, because it cannot verify who responds. Silence and other services do
//! not count as a node.

use std::time::Duration;

use quorumfs_api::endpoints::CheckAlive;
use quorumfs_api::errors::ErrorCode;
use quorumfs_api_client::{Identity, Node, has_error_code};
use quorumfs_runtime::tls::unverified;

use super::hosts;

/// All ports of all hosts are probed at once, so silent ones cost this time only once.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The subject alternative name of a node's certificate.
const ROLE: &[u8] = b"quorumfs:node";

/// Returns those of `hosts` on which a node responds at one of these ports.
pub fn with_node<'a>(hosts: &[&'a str], grpc_port: u16, http_ports: [u16; 2]) -> Vec<&'a str> {
    std::thread::scope(|scope| {
        let probes = Vec::from_iter(hosts.iter().map(|&host| {
            let [first, second] = http_ports.map(|port| scope.spawn(move || serves_http(host, port)));
            // This finds a node with TLS whatever its HTTP port is, which each node chooses for itself.
            let is_node = |certificate: &[u8]| certificate.windows(ROLE.len()).any(|bytes| bytes == ROLE);
            let grpc = scope.spawn(move || presents(host, grpc_port, is_node).unwrap_or(false));
            (host, [first, second, grpc])
        }));
        let found = probes.into_iter().filter_map(|(host, probes)| {
            let mut results = probes.into_iter().flat_map(|probe| probe.join());
            results.any(|is_node| is_node).then_some(host)
        });
        found.collect()
    })
}

/// Asks without TLS, which a node with TLS rejects with an error code of its own.
fn serves_http(host: &str, port: u16) -> bool {
    Node::new(&[hosts::address(host, port)], &Identity::default(), true)
        .and_then(|node| node.with_timeout(Some(TIMEOUT)).reply(CheckAlive))
        .map_or_else(
            |error| has_error_code(&error, ErrorCode::HttpsRequired),
            |reply| reply.json == serde_json::json!({"alive": true}),
        )
}

/// Whether one of the certificates of this TLS server passes `test`.
pub fn presents(host: &str, port: u16, test: impl Fn(&[u8]) -> bool) -> anyhow::Result<bool> {
    let connect =
        async { unverified::connect(host, tokio::net::TcpStream::connect((host, port)).await?).await };
    let stream = quorumfs_runtime::block_on(async {
        tokio::time::timeout(TIMEOUT, connect).await?.map_err(Into::into)
    })?;
    let mut chain = stream.get_ref().1.peer_certificates().into_iter().flatten();
    Ok(chain.any(|certificate| test(certificate)))
}
