//! Unary requests to peers, with a timeout and with errors worded for administrators.

use std::collections::{BTreeSet, VecDeque};
use std::error::Error;
use std::time::Duration;

use crate::config::MEMBERS_MAX;
use quorumfs_consensus::transport::{Peer, Purpose, Transport};
use quorumfs_proto::Member;
use quorumfs_wire::{HelloRequest, HelloResponse};
use tonic::{Response, Status};

/// Sends one request over the `connection` that the transport returned. On failure, returns a description of
/// the root cause.
pub async fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
    connection: Result<Peer, tonic::transport::Error>,
    timeout: Duration,
    send: impl FnOnce(Peer) -> F,
) -> Result<T, String> {
    let peer = connection.map_err(|error| format!("its address is not valid: {error}"))?;
    match tokio::time::timeout(timeout, send(peer)).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(root_cause(&status)),
        Err(_) => Err(format!("no response in {} s", timeout.as_secs_f32())),
    }
}

/// Asks the node at `address` who it is. Fails if its release is too old to work with.
#[quorumfs_macros::compiled_once]
pub async fn hello(
    transport: &Transport,
    address: &str,
    request: HelloRequest,
    timeout: Duration,
) -> Result<(Member, HelloResponse), String> {
    let peer = transport.peer_at(address, Purpose::Control);
    let mut hello = call(peer, timeout, async |mut peer| peer.hello(request).await).await?;
    let node = hello.node.take().ok_or("the response has no node ID")?;
    let member = Member::try_from(node).map_err(|error| error.to_string())?;
    if hello.feature_level < quorumfs_proto::level::OLDEST {
        return Err(quorumfs_consensus::releases::refusal(member.id));
    }
    Ok((member, hello))
}

/// Tries each address in `to_ask` that is not in `asked`, until the leader agrees. For a node that does not
/// lead, `ask` returns the address of its leader, which may be empty.
///
/// # Errors
/// The refusals, or `no_leader` if there were none.
pub async fn ask_leader<F: Future<Output = Result<Option<String>, String>>>(
    mut to_ask: VecDeque<String>,
    mut asked: BTreeSet<String>,
    no_leader: &str,
    ask: impl Fn(String) -> F,
) -> Result<(), String> {
    let mut refusals = Vec::new();
    while let Some(address) = to_ask.pop_front() {
        if address.is_empty() || asked.len() > MEMBERS_MAX || !asked.insert(address.clone()) {
            continue;
        }
        match ask(address.clone()).await {
            Ok(None) => return Ok(()),
            Ok(Some(leader)) => to_ask.push_front(leader),
            Err(refusal) => refusals.push(format!("{address}: {refusal}")),
        }
    }
    Err(if refusals.is_empty() {
        no_leader.to_string()
    } else {
        refusals.join("; ")
    })
}

/// Describes the innermost error, because tonic's own message is just "transport error".
pub(crate) fn root_cause(status: &Status) -> String {
    let innermost = std::iter::successors(status.source(), |&error| error.source()).last();
    match (innermost, status.message()) {
        (Some(error), _) => without_errno(&error.to_string()),
        (None, "") => status.code().to_string(),
        (None, message) => without_errno(message),
    }
}

/// Turns "Connection refused (os error 111)" into "connection refused". Works on text, because peers relay
/// their errors as text.
pub fn without_errno(text: &str) -> String {
    let mut text = text.to_string();
    while let Some(start) = text.find(" (os error ")
        && let Some(length) = text[start..].find(')')
    {
        text.replace_range(start..=start + length, "");
        let message = text[..start].rfind(": ").map_or(0, |colon| colon + 2);
        if let Some(initial) = text.get_mut(message..=message) {
            initial.make_ascii_lowercase();
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_root_cause_without_its_number() {
        let refused = std::io::Error::from_raw_os_error(111);
        assert_eq!(
            root_cause(&Status::from_error(refused.into())),
            "connection refused"
        );
        let relayed =
            Status::unavailable("/Data: Broken pipe (os error 32); b:1: No route to host (os error 113)");
        assert_eq!(root_cause(&relayed), "/Data: broken pipe; b:1: no route to host");
        assert_eq!(
            without_errno("Ä (os error 1) cut (os error 1"),
            "Ä cut (os error 1"
        );
    }
}
