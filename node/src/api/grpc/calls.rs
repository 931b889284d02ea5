//! Decodes, authenticates and dispatches the calls of mounts, and records their metrics.
//!
//! Stream limits are enforced in `filesystem`. `LeaderCalls` decides which leases a call recalls and grants.

use std::time::{Duration, Instant};

use quorumfs_metadata::{Failure, SessionKey, TokenId, UnlinkedReply, View, level};
use quorumfs_proto::call::SessionState;
use quorumfs_proto::command::Signature;
use quorumfs_proto::{
    ClientRequest, ClientResponse, FsError, InodeNumber, Operation, Refusal, Reply, SessionId, Timestamp,
    codec,
};
use quorumfs_wire as wire;
use tracing::error;

use super::access::Confinement;
use crate::node::{Components, Node};
use quorumfs_node_leader::call_stream::CallStream;
use quorumfs_node_leader::connection_info::Role;
use quorumfs_node_leader::leases::LeaseCall;
use quorumfs_node_leader::metrics::CountedCommand;
use quorumfs_node_leader::metrics::kinds::{OperationKind, Origin};

/// Maximum number of unlinked inodes that a session is queried about in one response.
const UNLINKED_ASKED_MAX: usize = 2048;

/// Executes a call that arrived on `stream`, and records its metrics.
pub(super) async fn answer(
    node: &Node,
    stream: &CallStream,
    role: Role,
    confinement: Option<&Confinement>,
    mut request: wire::CallRequest,
) -> wire::CallResponse {
    enum Counted {
        Command(CountedCommand),
        Query(OperationKind),
        Session,
    }
    let mut response = wire::CallResponse::default();
    let call = match codec::decode::<ClientRequest>(&request.call) {
        Ok(call) => call,
        Err(error) => {
            let reason = error.to_string();
            response.reply = codec::encode(&ClientResponse::Refused(Refusal::Invalid { reason }));
            return response;
        }
    };
    let (session, counted) = match &call {
        ClientRequest::Mutate(mutation) => (
            mutation.request.session,
            Counted::Command(CountedCommand::of(&mutation.command)),
        ),
        ClientRequest::Query(query) => (
            SessionId(request.session),
            Counted::Query(OperationKind::of_query(query)),
        ),
        ClientRequest::OpenSession { session, .. }
        | ClientRequest::OpenSessionWithKey { session, .. }
        | ClientRequest::KeepAlive { session }
        | ClientRequest::UnlinkedReplies { session, .. }
        | ClientRequest::CloseSession { session }
        | ClientRequest::CloseSessionWithKey { session, .. }
        | ClientRequest::ReturnLeases { session, .. }
        | ClientRequest::RenewLeases { session } => (*session, Counted::Session),
    };
    let is_close = matches!(
        call,
        ClientRequest::CloseSession { .. } | ClientRequest::CloseSessionWithKey { .. }
    );
    let began = Instant::now();
    let executed = match confinement.map(|confinement| admit_confined(node, confinement, &call, &mut request))
    {
        Some(Err(refusal)) => Err(refusal),
        _ => execute(node, stream, role, call, &request, &mut response).await,
    };
    if let (Some(confinement), Ok(ClientResponse::Reply(Ok(Reply::Extents(page))))) = (confinement, &executed)
    {
        response.tickets = confinement.tickets.issue_for(&page.extents);
    }
    let (reply, took) = (&executed.unwrap_or_else(ClientResponse::from), began.elapsed());
    response.reply = codec::encode(reply);
    // Only the leader's time may be sent, and a node that refuses a call might not be the leader.
    if !matches!(reply, ClientResponse::Refused(_)) {
        let time = node.parts().and_then(|parts| parts.write_path.time());
        response.clock_ns = time.map_or(0, Timestamp::unix_ns);
    }
    let metrics = node.metrics();
    let origin = origin_of(node, session);
    match counted {
        Counted::Command(counted) => metrics.command(origin, counted, reply, took),
        Counted::Query(kind) => metrics.query(origin, kind, reply, took),
        Counted::Session => {
            metrics.session(origin, reply, took);
            if !matches!(reply, ClientResponse::Session(_)) {
                return response;
            }
            if is_close {
                metrics.mounts.closed(session);
            } else if let Some(statistics) = request.statistics {
                let mut description = description_of(node, session).unwrap_or_default();
                // Every version that is able to defer changes safely also sets this field, even on a read-only mount.
                if !request.accepts_partial_listings {
                    description.push_str(OUTDATED_MOUNT);
                }
                metrics.mounts.heard(
                    session,
                    description,
                    statistics.into(),
                    request.certificate_ends_unix_s,
                );
            }
        }
    }
    response
}

/// Checks that a mount token is still valid, and that its holder does not pose as one of the nodes' own sessions.
fn admit_confined(
    node: &Node,
    confinement: &Confinement,
    call: &ClientRequest,
    request: &mut wire::CallRequest,
) -> Result<(), Refusal> {
    let parts = node
        .parts()
        .ok_or_else(|| Refusal::unavailable(node.not_ready()))?;
    confinement
        .check(parts)
        .map_err(|status| Refusal::unavailable(status.message()))?;
    request.takes_write_leases &= !confinement.token.scope.is_read_only;
    // Otherwise the client could raise a warning in the cluster's status.
    request.certificate_ends_unix_s = None;
    let poses_as_node = match call {
        ClientRequest::OpenSessionWithKey {
            session, description, ..
        } => session.0 == 0 || Origin::of_description(description) != Origin::Mount,
        // See `View::only_makes_content`.
        ClientRequest::UnlinkedReplies { through, .. } => *through == u64::MAX,
        _ => false,
    };
    if poses_as_node {
        let reason = String::from("a mount token does not permit a session like those of the nodes");
        return Err(Refusal::Invalid { reason });
    }
    Ok(())
}

/// Returns those of `inodes` that a client with this mount `token` may know of.
fn visible(
    view: &View,
    token: Option<TokenId>,
    inodes: Vec<InodeNumber>,
) -> Result<Vec<InodeNumber>, Failure> {
    let Some(token) = token else { return Ok(inodes) };
    let mut inside = Vec::new();
    for inode in inodes {
        if view.is_in_scope(token, inode)? {
            inside.push(inode);
        }
    }
    Ok(inside)
}

/// Appended to the description of a mount that is not allowed to defer changes because it predates recorded write leases.
const OUTDATED_MOUNT: &str =
    ": slow, because its version is older than the nodes'; upgrade it, then unmount and mount again";

/// Returns whether a session belongs to a mount or a node; reads the metadata once for each session.
pub(super) fn origin_of(node: &Node, session: SessionId) -> Origin {
    let describe = || match session.0 {
        // Peers and older clients do not send a session ID.
        0 => None,
        _ => description_of(node, session),
    };
    node.metrics().origin(session, describe)
}

fn description_of(node: &Node, session: SessionId) -> Option<String> {
    let view = node.parts()?.context.metadata.view().ok()?;
    // Read errors are ignored here. The code that needs the data reports them.
    Some(view.session(session).ok()??.description)
}

/// Returns the reply to `call`, and adds any granted leases or unlinked inodes to `response`.
async fn execute(
    node: &Node,
    stream: &CallStream,
    role: Role,
    call: ClientRequest,
    request: &wire::CallRequest,
    response: &mut wire::CallResponse,
) -> Result<ClientResponse, Refusal> {
    let Some(parts) = node.parts() else {
        return Err(Refusal::unavailable(node.not_ready()));
    };
    if !parts.context.consensus.is_leader() {
        return Err(Refusal::not_leader(parts.context.consensus.leader()));
    }
    let _waiting = may_wait_for_others(&call)
        .then(|| stream.admit_waiting())
        .transpose()?;
    match call {
        ClientRequest::Mutate(mutation) => {
            let session = mutation.request.session;
            check_session(parts, stream, session).await?;
            parts.sessions.note_call(session, stream);
            if role == Role::Mount
                && mutation
                    .command
                    .operations
                    .iter()
                    .any(Operation::needs_administrator)
            {
                return Ok(parts
                    .write_path
                    .reject(mutation.request, FsError::NotPermitted)
                    .await);
            }
            let call = begin_lease_call(node, parts, stream, session, request).await?;
            let (reply, lease) = parts
                .calls
                .mutate(mutation, stream.token(), call, request)
                .await?;
            response.lease = lease;
            Ok(reply)
        }
        ClientRequest::Query(query) => {
            let session = SessionId(request.session);
            let checked = match session.0 {
                0 => Err(Refusal::UnknownSession),
                _ => check_session(parts, stream, session).await,
            };
            let (session, call) = match checked {
                Ok(()) => (
                    session,
                    begin_lease_call(node, parts, stream, session, request).await?,
                ),
                Err(Refusal::UnknownSession) => {
                    enter_term(node, parts).await?;
                    (SessionId(0), None)
                }
                Err(refusal) => return Err(refusal),
            };
            let (reply, lease) = parts
                .calls
                .query(session, &query, stream.token(), call, request)
                .await?;
            response.lease = lease;
            Ok(reply)
        }
        ClientRequest::RenewLeases { session } => {
            check_session(parts, stream, session).await?;
            let call = begin_lease_call(node, parts, stream, session, request).await?;
            parts.read_path.barrier().await?;
            response.lease = call.map(|call| parts.calls.renew(&call));
            Ok(ClientResponse::Session(SessionState::default()))
        }
        ClientRequest::ReturnLeases {
            session,
            number,
            released,
        } => {
            check_session(parts, stream, session).await?;
            parts.leases.returned(session, number, &released);
            Ok(ClientResponse::Session(SessionState::default()))
        }
        ClientRequest::OpenSession { session, description } => {
            open_session(node, parts, stream, session, description, None).await
        }
        ClientRequest::OpenSessionWithKey {
            session,
            description,
            secret,
        } => {
            let key = stream.key_of_new(session, &secret);
            open_session(node, parts, stream, session, description, Some(key)).await
        }
        ClientRequest::CloseSession { session } => {
            check_session(parts, stream, session).await?;
            let ended = parts.write_path.end_session(session).await;
            parts.leases.close(session);
            Ok(ended)
        }
        ClientRequest::CloseSessionWithKey { session, secret } => {
            stream.key_of_new(session, &secret);
            check_session(parts, stream, session).await?;
            Ok(parts.write_path.end_session(session).await)
        }
        ClientRequest::KeepAlive { session } => {
            check_session(parts, stream, session).await?;
            // An idle mount sends only keep-alives, so this is how a new leader learns that it need not wait for the mount's leases.
            begin_lease_call(node, parts, stream, session, request).await?;
            keep_alive(parts, stream, session, request, response, 1).await
        }
        ClientRequest::UnlinkedReplies {
            session,
            from,
            through,
            held,
        } => {
            check_session(parts, stream, session).await?;
            if held.len() > 2 * UNLINKED_ASKED_MAX {
                let reason = String::from("the reply lists more inodes than were queried");
                return Err(Refusal::Invalid { reason });
            }
            let view = parts.context.metadata.view().map_err(Failure::from);
            let held = view
                .and_then(|view| visible(&view, stream.token(), held))
                .map_err(|fault| unreadable(&fault))?;
            let answer = UnlinkedReply {
                session,
                from,
                through,
                held,
            };
            parts.sessions.answer_unlinked(answer).await?;
            // A partial page of inodes waits for the next keep-alive, so that not every unlink causes a log entry.
            keep_alive(parts, stream, session, request, response, UNLINKED_ASKED_MAX).await
        }
    }
}

/// Whether `call` may have to wait for the write leases of other mounts. Deferred changes are covered by the sender's own leases.
fn may_wait_for_others(call: &ClientRequest) -> bool {
    match call {
        ClientRequest::Mutate(mutation) => {
            let mut inodes = mutation.command.signatures().flat_map(Signature::inodes);
            inodes.next().is_some() && !mutation.command.is_deferred()
        }
        call => matches!(call, ClientRequest::Query(_)),
    }
}

/// Rejects the call unless `stream` is authorized to act for `session`.
async fn check_session(parts: &Components, stream: &CallStream, session: SessionId) -> Result<(), Refusal> {
    let authenticate = || {
        stream
            .authenticate(&parts.context.metadata, session)
            .map_err(|fault| unreadable(&fault))?
    };
    match authenticate() {
        // A new leader may not have applied the opening of the session yet. A former leader must not report the session as
        // unknown, because the client would then give up everything it holds.
        Err(Refusal::UnknownSession) => {
            parts.read_path.barrier().await?;
            authenticate()
        }
        result => result,
    }
}

fn unreadable(fault: &Failure) -> Refusal {
    error!(%fault, "cannot read the metadata");
    Refusal::unavailable(fault)
}

/// Initializes the lease table for the current term. The nodes' own sessions never take leases and are left out, so that calls do not
/// wait for the session of a failed leader.
///
/// # Errors
/// [`Refusal`] if this node cannot be confirmed as leader.
pub(super) async fn enter_term(node: &Node, parts: &Components) -> Result<(), Refusal> {
    let term = parts.context.consensus.term();
    if parts.leases.has_entered(term) {
        return Ok(());
    }
    // The barrier ensures that the view includes sessions opened just before the previous leader failed.
    parts.read_path.barrier().await?;
    let view = parts.context.metadata.view().map_err(Refusal::unavailable)?;
    let mounts = view
        .living_sessions()
        .filter(|session| !view.only_makes_content(*session) && origin_of(node, *session) == Origin::Mount);
    let recorded = view.write_leases().map_err(Refusal::unavailable)?;
    parts.leases.enter(term, mounts.collect(), &recorded, &view);
    Ok(())
}

/// Registers a call with the lease table. Returns `None` if the client does not take leases.
///
/// # Errors
/// [`Refusal`] if this node cannot be confirmed as leader.
async fn begin_lease_call(
    node: &Node,
    parts: &Components,
    stream: &CallStream,
    session: SessionId,
    request: &wire::CallRequest,
) -> Result<Option<LeaseCall>, Refusal> {
    enter_term(node, parts).await?;
    let lapse_in_ms = if request.lease_term == parts.context.consensus.term() {
        request.earlier_leases_lapse_in_ms
    } else {
        request.leases_lapse_in_ms
    };
    parts
        .leases
        .report(session, Duration::from_millis(lapse_in_ms.into()));
    let begin = || {
        parts
            .leases
            .begin_call(session, stream, parts.context.consensus.term())
    };
    Ok(request.takes_leases.then(begin))
}

async fn open_session(
    node: &Node,
    parts: &Components,
    stream: &CallStream,
    session: SessionId,
    description: String,
    key: Option<SessionKey>,
) -> Result<ClientResponse, Refusal> {
    parts.sessions.admit_new(session)?;
    // Enter the term before the session exists. It has no leases from an earlier leader, so calls should not wait for it.
    enter_term(node, parts).await?;
    let was_known = parts
        .context
        .metadata
        .view()
        .map_err(Failure::from)
        .and_then(|view| Ok(view.session(session)?.is_some()));
    let origin = description.clone();
    let reply = parts
        .write_path
        .open_session(session, description, key, stream.token())
        .await;
    if matches!(reply, ClientResponse::Session(_)) {
        // If the session exists already, another client may have opened it.
        if matches!(was_known, Ok(false)) {
            stream.has_opened(session);
        }
        node.metrics().opened(session, &origin);
        parts.sessions.note_call(session, stream);
    }
    Ok(reply)
}

/// Records a keep-alive and returns the session's state. If there are at least `asked_min` unlinked inodes to query the session
/// about, adds them to `response`.
async fn keep_alive(
    parts: &Components,
    stream: &CallStream,
    session: SessionId,
    request: &wire::CallRequest,
    response: &mut wire::CallResponse,
    asked_min: usize,
) -> Result<ClientResponse, Refusal> {
    let found = session_state(
        parts,
        session,
        stream.token(),
        request.answers_unlinked,
        asked_min,
    );
    // The session was authenticated, so `None` means that it has ended. Every later leader will agree.
    let (state, question) = found
        .map_err(|fault| unreadable(&fault))?
        .ok_or(Refusal::UnknownSession)?;
    parts.sessions.note_keep_alive(session, stream, request).await?;
    response.unlinked = question;
    Ok(ClientResponse::Session(state))
}

/// Returns the state of a session and the unlinked inodes to query it about, or `None` if the session has ended.
fn session_state(
    parts: &Components,
    session: SessionId,
    token: Option<TokenId>,
    answers_unlinked: bool,
    asked_min: usize,
) -> Result<Option<(SessionState, Option<wire::UnlinkedQuestion>)>, Failure> {
    let view = parts.context.metadata.view()?;
    match view.session(session)? {
        Some(record) if record.ended.is_none() => {}
        _ => return Ok(None),
    }
    let unlinked = parts.sessions.held_to_ask(&view, session)?;
    let may_ask = answers_unlinked && view.feature_level() >= level::BOUNDED_WORK;
    let page = if may_ask {
        view.unlinked_page(session, UNLINKED_ASKED_MAX)?
    } else {
        None
    };
    let question = match page.filter(|page| page.inodes.len() >= asked_min) {
        // The question is asked even if none of its inodes is visible, because they are freed only after every session has replied.
        Some(page) => Some(wire::UnlinkedQuestion {
            from: page.from,
            through: page.through,
            inodes: visible(&view, token, page.inodes)?
                .into_iter()
                .map(|inode| inode.0)
                .collect(),
        }),
        None => None,
    };
    Ok(Some((SessionState { unlinked }, question)))
}
