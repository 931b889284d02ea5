//! Decides whether a node has refused a call because it runs an older version.
//!
//! A node that cannot decode a call refuses it as invalid, like one that is out of bounds. The feature level
//! that comes with the refusal tells the two apart.
//!
//! Invariants:
//! - The level is never cached, so neither a change of leader nor a rise of the level can outdate it.
//! - No call is withheld because of a level. The leader decides whether an unsupported command fails or waits
//!   for the upgrade.
//! - A missing level says nothing about the node's features. Only then does the wording of a refusal matter,
//!   and only here.

use quorumfs_proto::{ClientRequest, ClientResponse, FsError, Refusal, codec, level};

/// How nodes that send no level begin the refusal of a call that they cannot decode.
const UNDECODABLE: &str = "malformed";

/// Whether `reply`, which came with `level`, means that the cluster is too old for the encoded `call`.
pub(crate) fn is_unknown_call(call: &[u8], reply: &ClientResponse, level: Option<u32>) -> bool {
    let ClientResponse::Refused(Refusal::Invalid { reason }) = reply else {
        return false;
    };
    match level {
        Some(level) => codec::decode(call).is_ok_and(|call| may_be_unknown(&call, level)),
        None => reason.starts_with(UNDECODABLE),
    }
}

/// Whether a node that reports `level` may lack `call`.
fn may_be_unknown(call: &ClientRequest, level: u32) -> bool {
    match call {
        ClientRequest::Mutate(mutation) => mutation.command.signatures().any(|needed| needed.level > level),
        // A query's limits are capped rather than checked, so it needs no level of its own.
        ClientRequest::Query(_) => level < level::NEWEST,
        // Every node that reports a level knows these.
        ClientRequest::OpenSession { .. }
        | ClientRequest::OpenSessionWithKey { .. }
        | ClientRequest::KeepAlive { .. }
        | ClientRequest::UnlinkedReplies { .. }
        | ClientRequest::CloseSession { .. }
        | ClientRequest::CloseSessionWithKey { .. }
        | ClientRequest::ReturnLeases { .. }
        | ClientRequest::RenewLeases { .. } => false,
    }
}

/// Returns the error of an unknown call, and advises an upgrade once per process.
pub(crate) fn unsupported() -> FsError {
    static TOLD: std::sync::Once = std::sync::Once::new();
    TOLD.call_once(|| {
        tracing::warn!(
            target: "quorumfs_client::calls",
            "the nodes run an older version than this mount, so newer operations fail, such as locks (ENOLCK), \
             fallocate and quotas (EOPNOTSUPP); upgrade the nodes"
        );
    });
    FsError::NotSupported
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::{SessionId, SessionSecret};

    use super::*;

    #[test]
    fn node_with_level_knows_session_keys() {
        let call = codec::encode(&ClientRequest::OpenSessionWithKey {
            session: SessionId(1),
            description: String::new(),
            secret: SessionSecret([7; 32]),
        });
        // A starting node has no level to send, so its wording must stay recognizable too.
        let reason = codec::decode::<ClientRequest>(&[call[0], 127])
            .unwrap_err()
            .to_string();
        let reply = Refusal::Invalid { reason }.into();
        assert!(is_unknown_call(&call, &reply, None));
        assert!(!is_unknown_call(&call, &reply, Some(level::FIRST)));
    }
}
