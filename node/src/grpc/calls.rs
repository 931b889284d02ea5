//! Decodes, authenticates and dispatches the calls of mounts, and records their metrics.
//!
//! Stream limits are enforced in `filesystem`. `LeaderCalls` decides which leases a call recalls and grants.

use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorumfs_api::metrics::Origin;
use quorumfs_metadata::{Failure, TokenId, UnlinkedReply, View};
use quorumfs_proto::call::SessionState;
use quorumfs_proto::command::Signature;
use quorumfs_proto::journal::Claims;
use quorumfs_proto::{
    ClientKind, ClientRequest, ClientResponse, FsError, InodeNumber, Operation, Query, Refusal,
    SessionClient, SessionId, SessionSecret, Timestamp, codec, level, release,
};
use quorumfs_runtime::tls::fingerprints_in;
use quorumfs_wire as wire;
use tracing::error;

use super::access::{Caller, Confinement};
use super::attribution::attribution;
use super::tickets::TicketKey;
use quorumfs_node_leader::call_stream::CallStream;
use quorumfs_node_leader::leases::LeaseCall;
use quorumfs_node_leader::metrics::CountedCommand;
use quorumfs_node_leader::metrics::kinds::OperationKind;
use quorumfs_node_shared::node::{Components, Node};
use quorumfs_node_shared::roles::Role;

/// Maximum number of unlinked inodes that a session is queried about in one response.
const UNLINKED_ASKED_MAX: usize = 2048;

/// Executes a call that arrived on `stream`, and records its metrics.
pub(super) async fn answer(
    caller: Arc<Caller>,
    stream: Arc<CallStream>,
    mut request: wire::CallRequest,
) -> wire::CallResponse {
    enum Counted {
        Command(CountedCommand),
        Other(OperationKind),
    }
    let node = &caller.node;
    let mut response = wire::CallResponse::default();
    let call = match codec::decode::<ClientRequest>(&request.call) {
        Ok(call) => call,
        Err(error) => {
            let reason = error.to_string();
            response.level = Some(served_level(node));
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
            Counted::Other(OperationKind::of_query(query)),
        ),
        ClientRequest::OpenSession { session, .. }
        | ClientRequest::OpenSessionWithKey { session, .. }
        | ClientRequest::KeepAlive { session }
        | ClientRequest::UnlinkedReplies { session, .. }
        | ClientRequest::CloseSession { session }
        | ClientRequest::CloseSessionWithKey { session, .. }
        | ClientRequest::ReturnLeases { session, .. }
        | ClientRequest::RenewLeases { session } => (*session, Counted::Other(OperationKind::Session)),
    };
    let is_close = matches!(
        call,
        ClientRequest::CloseSession { .. } | ClientRequest::CloseSessionWithKey { .. }
    );
    let began = Instant::now();
    let executed = async {
        let parts = node.ready().map_err(Refusal::unavailable)?;
        if is_of_outdated_mount(&request) {
            return Err(outdated_mount());
        }
        if let Some(confinement) = &caller.confinement {
            admit_confined(parts, confinement, &call, &mut request)?;
        }
        let execution = Execution {
            caller: &caller,
            parts,
            stream: &stream,
            session,
            request: &request,
        };
        execution.run(call, &mut response).await
    }
    .await;
    if let (Some(confinement), Ok(ClientResponse::Reply(Ok(reply)))) = (&caller.confinement, &executed)
        && let extents @ [_, ..] = &reply.extents()[..]
        && let Some(parts) = caller.node.parts()
        && let Some(key) = TicketKey::of(&parts.context.view(), confinement.id)
    {
        response.tickets = key.issue_for(extents);
    }
    let reply = &executed.unwrap_or_else(ClientResponse::from);
    let took = began.elapsed();
    response.reply = codec::encode(reply);
    if matches!(reply, ClientResponse::Refused(Refusal::Invalid { .. })) {
        response.level = Some(served_level(node));
    }
    // Only the leader's time may be sent, and a node that refuses a call might not be the leader.
    if !matches!(reply, ClientResponse::Refused(_)) {
        let time = node
            .parts()
            .and_then(|parts| parts.context.stamps.time_for_clients());
        response.clock_ns = time.map_or(0, Timestamp::unix_ns);
        if request.takes_leases
            && let Some(parts) = node.parts()
        {
            response.report = parts.calls.report(session, reply);
        }
    }
    let metrics = node.metrics();
    let origin = origin_of(node, session);
    match counted {
        Counted::Command(counted) => metrics.command(origin, counted, reply, took),
        Counted::Other(kind) => {
            metrics.call(origin, kind, reply, took);
            if !matches!(reply, ClientResponse::Session(_)) {
                return response;
            }
            if is_close {
                metrics.mounts.closed(session);
            } else if let Some(statistics) = request.statistics {
                metrics.mounts.heard(
                    session,
                    client_of(node, session).unwrap_or_default(),
                    token_name_of(node, session),
                    statistics.into(),
                    request.certificate_ends_unix_s,
                );
            }
        }
    }
    response
}

/// Returns the feature level for clients. A node that has just started may have applied a lower one than
/// [`level::OLDEST`], but serves nothing below it.
fn served_level(node: &Node) -> u32 {
    let applied = node.parts().map_or(0, |parts| parts.context.feature_level());
    applied.max(level::OLDEST)
}

/// Whether `request` comes from a mount that is too old even to keep its session. One that validates its
/// files keeps the session that it has, so that it can still commit its changes.
fn is_of_outdated_mount(request: &wire::CallRequest) -> bool {
    request.takes_leases && !request.validates_files
}

fn outdated_mount() -> Refusal {
    let reason = release::refusal("this mount");
    Refusal::Invalid { reason }
}

fn posing_as_node() -> Refusal {
    let reason = String::from("a mount token does not permit a session like those of the nodes");
    Refusal::Invalid { reason }
}

/// Checks that a mount token is still valid, and that its holder does not pose as one of the nodes' own
/// sessions.
fn admit_confined(
    parts: &Components,
    confinement: &Confinement,
    call: &ClientRequest,
    request: &mut wire::CallRequest,
) -> Result<(), Refusal> {
    confinement
        .check(parts)
        .map_err(|status| Refusal::unavailable(status.message()))?;
    request.takes_write_leases &= !confinement.token.scope.is_read_only;
    // Otherwise the client could raise a warning in the cluster's status.
    request.certificate_ends_unix_s = None;
    match call {
        // See `View::only_makes_content`.
        ClientRequest::UnlinkedReplies {
            through: u64::MAX, ..
        } => Err(posing_as_node()),
        _ => Ok(()),
    }
}

/// Returns those of `inodes` that a client with this mount `token` may know of.
fn visible(
    view: &View,
    token: Option<TokenId>,
    inodes: Vec<InodeNumber>,
) -> Result<Vec<InodeNumber>, Failure> {
    let Some(token) = token else { return Ok(inodes) };
    view.only_in_scope(token, inodes)
}

/// Returns whether a session belongs to a mount or a node; reads the metadata once for each session.
pub(super) fn origin_of(node: &Node, session: SessionId) -> Origin {
    // Peers do not send a session ID.
    node.metrics().origin(session, || match session.0 {
        0 => None,
        _ => client_of(node, session).map(|client| client.kind),
    })
}

fn client_of(node: &Node, session: SessionId) -> Option<SessionClient> {
    let view = node.parts()?.context.view();
    // Read errors are ignored here. The code that needs the data reports them.
    Some(view.session(session).ok()??.client)
}

fn token_name_of(node: &Node, session: SessionId) -> Option<String> {
    let view = node.parts()?.context.view();
    Some(view.mount_token(view.session_token(session)?)?.name.clone())
}

/// A call that is being executed.
struct Execution<'a> {
    caller: &'a Caller,
    parts: &'a Components,
    stream: &'a CallStream,
    /// The session that the call names.
    session: SessionId,
    request: &'a wire::CallRequest,
}

impl Execution<'_> {
    /// Returns the reply to `call`, and adds any granted leases or unlinked inodes to `response`.
    async fn run(
        &self,
        call: ClientRequest,
        response: &mut wire::CallResponse,
    ) -> Result<ClientResponse, Refusal> {
        let Execution {
            caller,
            parts,
            stream,
            session,
            request,
        } = *self;
        parts.read_path.must_lead()?;
        parts.context.first_raise().await?;
        let _waiting = may_wait_for_others(&call)
            .then(|| stream.admit_waiting())
            .transpose()?;
        match call {
            ClientRequest::Mutate(mutation) => {
                self.check_session().await?;
                parts.sessions.note_call(session, stream);
                if caller.role == Role::Mount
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
                let call = self.begin_lease_call().await?;
                let claims = Claims::received(&request.claims, mutation.command.operations.len());
                let by = attribution(caller.role, &caller.principal, claims);
                let (reply, lease) = parts
                    .calls
                    .mutate(mutation, &by, stream.token(), call, request)
                    .await?;
                response.lease = lease;
                Ok(reply)
            }
            // A page has all names and actors. Only the gateway knows which of them a caller may see.
            ClientRequest::Query(Query::Journal(_)) if caller.role != Role::Node => {
                Ok(ClientResponse::Reply(Err(FsError::NotPermitted)))
            }
            ClientRequest::Query(query) => {
                let checked = match session.0 {
                    0 => Err(Refusal::UnknownSession),
                    _ => self.check_session().await,
                };
                let (session, call) = match checked {
                    Ok(()) => (session, self.begin_lease_call().await?),
                    Err(Refusal::UnknownSession) => {
                        parts.calls.enter_term().await?;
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
            ClientRequest::RenewLeases { .. } => {
                self.check_session().await?;
                let call = self.begin_lease_call().await?;
                parts.read_path.barrier().await?;
                response.lease = call.map(|call| parts.calls.renew(&call));
                Ok(ClientResponse::Session(SessionState::default()))
            }
            ClientRequest::ReturnLeases { number, released, .. } => {
                self.check_session().await?;
                parts.leases.returned(session, number, &released);
                Ok(ClientResponse::Session(SessionState::default()))
            }
            ClientRequest::OpenSession { .. } => Err(outdated_mount()),
            ClientRequest::OpenSessionWithKey {
                description, secret, ..
            } => self.open_session(description, &secret).await,
            ClientRequest::CloseSession { .. } => {
                self.check_session().await?;
                let ended = parts.write_path.close_session(session).await;
                parts.leases.close(session);
                Ok(ended)
            }
            ClientRequest::CloseSessionWithKey { secret, .. } => {
                stream.key_of_new(session, &secret);
                self.check_session().await?;
                Ok(parts.write_path.end_session(session).await)
            }
            ClientRequest::KeepAlive { .. } => {
                self.check_session().await?;
                // An idle mount sends only keep-alives, so this is how a new leader learns that it need not
                // wait for the mount's leases.
                self.begin_lease_call().await?;
                self.keep_alive(response, 1).await
            }
            ClientRequest::UnlinkedReplies {
                from, through, held, ..
            } => {
                self.check_session().await?;
                if held.len() > 2 * UNLINKED_ASKED_MAX {
                    let reason = String::from("the reply lists more inodes than were queried");
                    return Err(Refusal::Invalid { reason });
                }
                let held = visible(&parts.context.view(), stream.token(), held).map_err(unreadable)?;
                parts
                    .sessions
                    .answer_unlinked(UnlinkedReply {
                        session,
                        from,
                        through,
                        held,
                    })
                    .await?;
                // A partial page of inodes waits for the next keep-alive, so that not every unlink causes a
                // log entry.
                self.keep_alive(response, UNLINKED_ASKED_MAX).await
            }
        }
    }

    /// Rejects the call unless the stream is authorized to act for the session.
    async fn check_session(&self) -> Result<(), Refusal> {
        let authenticate = || {
            self.stream
                .authenticate(&self.parts.context.metadata, self.session)
                .map_err(unreadable)?
        };
        match authenticate() {
            // A new leader may not have applied the opening of the session yet. A former leader must not
            // report the session as unknown, because the client would then give up everything it holds.
            Err(Refusal::UnknownSession) => {
                self.parts.read_path.barrier().await?;
                authenticate()
            }
            result => result,
        }
    }

    /// Registers the call with the lease table. Returns `None` if the client does not take leases.
    ///
    /// # Errors
    /// [`Refusal`] if this node cannot be confirmed as leader.
    async fn begin_lease_call(&self) -> Result<Option<LeaseCall>, Refusal> {
        let Execution { parts, request, .. } = *self;
        parts.sessions.presence.heard(self.session);
        parts.calls.enter_term().await?;
        let term = parts.context.consensus.term();
        let expire_in_ms = if request.lease_term == term {
            request.earlier_leases_lapse_in_ms
        } else {
            request.leases_lapse_in_ms
        };
        parts
            .leases
            .report(self.session, Duration::from_millis(expire_in_ms.into()));
        Ok(request.takes_leases.then(|| {
            parts
                .leases
                .begin_call(self.session, self.stream, term, request.round_trip_us)
        }))
    }

    async fn open_session(
        &self,
        description: String,
        secret: &SessionSecret,
    ) -> Result<ClientResponse, Refusal> {
        let Execution {
            caller,
            parts,
            stream,
            session,
            request,
        } = *self;
        let client = parts.write_path.client_of(description, request.client.as_deref());
        let kind = client.kind;
        if kind == ClientKind::Mount && !release::is_supported(client.version.as_deref()) {
            return Err(outdated_mount());
        }
        if caller.confinement.is_some() && (session.0 == 0 || kind == ClientKind::Node) {
            return Err(posing_as_node());
        }
        let key = stream.key_of_new(session, secret);
        parts.sessions.admit_new(session)?;
        // Enter the term before the session exists. It has no leases from an earlier leader, so calls should
        // not wait for it.
        parts.calls.enter_term().await?;
        let reply = parts
            .write_path
            .open_session(session, client, key, stream.token())
            .await;
        if matches!(reply, ClientResponse::Session(_)) {
            caller.node.metrics().opened(session, kind);
            parts.sessions.note_call(session, stream);
        }
        Ok(reply)
    }

    /// Records a keep-alive and returns the session's state. If there are at least `asked_min` unlinked
    /// inodes to query the session about, adds them to `response`.
    async fn keep_alive(
        &self,
        response: &mut wire::CallResponse,
        asked_min: usize,
    ) -> Result<ClientResponse, Refusal> {
        let Execution {
            parts,
            stream,
            session,
            request,
            ..
        } = *self;
        let view = parts.context.view();
        // The session was authenticated, so a missing record also means that it has ended. Every later leader
        // will agree.
        if view
            .session(session)
            .map_err(unreadable)?
            .is_none_or(|record| record.ended.is_some())
        {
            return Err(Refusal::UnknownSession);
        }
        let unlinked = parts.sessions.held_to_ask(&view, session).map_err(unreadable)?;
        parts
            .sessions
            .note_keep_alive(&view, session, stream, request)
            .await?;
        if let Some(trust) = request.trust.as_ref().filter(|trust| trust.follows)
            && let Some(certificates) = parts.context.transport.certificates()
        {
            let pem = certificates.authority_pem();
            if fingerprints_in(&pem).concat() != trust.authorities.concat() {
                response.authority = pem;
            }
        }
        if request.answers_unlinked
            && let Some(page) = view
                .unlinked_page(session, UNLINKED_ASKED_MAX)
                .map_err(unreadable)?
            && page.inodes.len() >= asked_min
        {
            // The question is asked even if none of its inodes is visible, because they are freed only after
            // every session has replied.
            let inodes = visible(&view, stream.token(), page.inodes).map_err(unreadable)?;
            response.unlinked = Some(wire::UnlinkedQuestion {
                from: page.from,
                through: page.through,
                inodes: inodes.iter().map(|inode| inode.0).collect(),
            });
        }
        Ok(ClientResponse::Session(SessionState { unlinked }))
    }
}

/// Whether `call` may have to wait for the write leases of other mounts. Deferred changes are covered by the
/// sender's own leases.
fn may_wait_for_others(call: &ClientRequest) -> bool {
    match call {
        ClientRequest::Mutate(mutation) => {
            let mut inodes = mutation.command.signatures().flat_map(Signature::inodes);
            inodes.next().is_some() && !mutation.command.is_deferred()
        }
        call => matches!(call, ClientRequest::Query(_)),
    }
}

fn unreadable(fault: impl Display) -> Refusal {
    error!(%fault, "cannot read the metadata");
    Refusal::unavailable(fault)
}
