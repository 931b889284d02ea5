//! The calls of mounts: who may make them, what they do, and which leases their answers grant.
//!
//! Does not know streams and their bounds.

use std::time::{Duration, Instant};

use quorumfs_leases::shown::ShownInodes;
use quorumfs_leases::wanted::{Holding, WantedWrites, directory_of_query};
use quorumfs_metadata::{Failure, SessionKey, UnlinkedAnswer, level};
use quorumfs_proto::call::{Mutation, SessionState};
use quorumfs_proto::snapshot::SnapshotAction;
use quorumfs_proto::{
    Answer, ClientRequest, ClientResponse, FileKind, InodeNumber, Name, Operation, Query, Refusal, SessionId,
    Timestamp, codec,
};
use quorumfs_wire as wire;
use tracing::error;

use quorumfs_consensus::Observer as _;
use quorumfs_node_parts::call_stream::{CallStream, Standing};
use quorumfs_node_parts::leader::leases::LeaseCall;
use quorumfs_node_parts::node::{Node, Parts};
use quorumfs_node_parts::observe::metrics::CountedCommand;
use quorumfs_node_parts::observe::metrics::kinds::{OperationKind, Origin};

/// Most unlinked inodes in one question to a session.
const UNLINKED_ASKED_MAX: usize = 2048;

/// Executes the call of a request that came on `stream`.
pub(super) async fn answer(
    node: &Node,
    stream: &CallStream,
    mut request: wire::CallRequest,
) -> wire::CallResponse {
    let answered = match codec::decode::<ClientRequest>(&request.call) {
        Ok(call) => execute_measured(node, stream, call, &mut request).await,
        Err(error) => {
            let reason = error.to_string();
            ClientResponse::Refused(Refusal::Invalid { reason }).into()
        }
    };
    wire::CallResponse {
        clock_ns: clock_ns(node, &answered.reply),
        reply: codec::encode(&answered.reply),
        lease: answered.lease,
        unlinked: answered.question,
        ..wire::CallResponse::default()
    }
}

/// The result of a call.
struct CallResult {
    reply: ClientResponse,
    /// What the answer grants.
    lease: Option<wire::LeaseGrant>,
    /// A question to the session.
    question: Option<wire::UnlinkedQuestion>,
}

impl From<ClientResponse> for CallResult {
    fn from(reply: ClientResponse) -> CallResult {
        CallResult {
            reply,
            lease: None,
            question: None,
        }
    }
}

/// Returns the leader's clock for an answer with `reply`; 0 if this node may not be the leader.
fn clock_ns(node: &Node, reply: &ClientResponse) -> i64 {
    let time = match reply {
        ClientResponse::Refused(_) => None,
        ClientResponse::Outcome(_) | ClientResponse::Answer(_) | ClientResponse::Session(_) => {
            node.parts().and_then(|parts| parts.write_path.time())
        }
    };
    time.map_or(0, Timestamp::unix_ns)
}

/// Executes a call and records its metrics.
async fn execute_measured(
    node: &Node,
    stream: &CallStream,
    call: ClientRequest,
    request: &mut wire::CallRequest,
) -> CallResult {
    enum Counted {
        Command(CountedCommand),
        Query(OperationKind),
        Session,
    }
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
        | ClientRequest::AnswerUnlinked { session, .. }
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
    let statistics = request.statistics.take();
    let (takes_leases, certificate_ends) = (request.takes_leases, request.certificate_ends_unix_s);
    let answered = execute(node, stream, call, request).await;
    let answered = answered.unwrap_or_else(|refusal| ClientResponse::from(refusal).into());
    let reply = &answered.reply;
    let took = began.elapsed();
    let metrics = node.metrics();
    let origin = origin_of(node, session);
    match counted {
        Counted::Command(counted) => metrics.command(origin, counted, reply, took),
        Counted::Query(kind) => metrics.query(origin, kind, reply, took),
        Counted::Session => {
            metrics.session(origin, reply, took);
            if !matches!(reply, ClientResponse::Session(_)) {
                return answered;
            }
            if is_close {
                metrics.mounts.closed(session);
            } else if let Some(statistics) = statistics {
                let mut description = description_of(node, session).unwrap_or_default();
                if !takes_leases {
                    description.push_str(OUTDATED_MOUNT);
                }
                metrics
                    .mounts
                    .heard(session, description, statistics.into(), certificate_ends);
            }
        }
    }
    answered
}

/// What the status says of a mount that may keep nothing in memory: those of versions before leases do not ask for any.
const OUTDATED_MOUNT: &str =
    ": slow, because its program is older than the nodes; install the new one, unmount, and mount again";

/// Returns whether a session belongs to a mount or a node; reads the metadata once for each session.
pub(super) fn origin_of(node: &Node, session: SessionId) -> Origin {
    let describe = || match session.0 {
        // Peers, and programs without this field, do not send the session.
        0 => None,
        _ => description_of(node, session),
    };
    node.metrics().origin(session, describe)
}

fn description_of(node: &Node, session: SessionId) -> Option<String> {
    let view = node.parts()?.metadata.view().ok()?;
    // A failure to read is reported by whoever needs the data.
    Some(view.session(session).ok()??.description)
}

async fn execute(
    node: &Node,
    stream: &CallStream,
    call: ClientRequest,
    request: &wire::CallRequest,
) -> Result<CallResult, Refusal> {
    let Some(parts) = node.parts() else {
        return Err(Refusal::unavailable(node.not_ready()));
    };
    if !parts.consensus.is_leader() {
        return Err(Refusal::not_leader(parts.consensus.leader()));
    }
    match call {
        ClientRequest::Mutate(mutation) => {
            let session = mutation.request.session;
            check_session(parts, stream, session).await?;
            parts.sessions.note_call(session, stream);
            let call = begin_lease_call(node, parts, stream, session, request).await?;
            Ok(mutate(parts, mutation, call, holding(parts, request)).await)
        }
        ClientRequest::Query(query) => {
            let session = SessionId(request.session);
            let found = match session.0 {
                0 => Standing::Unknown,
                _ => standing(parts, stream, session).await,
            };
            match found {
                Standing::Proven => {
                    let call = begin_lease_call(node, parts, stream, session, request).await?;
                    answer_query(parts, session, &query, call, holding(parts, request)).await
                }
                Standing::Unknown => {
                    enter_term(node, parts).await?;
                    answer_query(parts, SessionId(0), &query, None, Holding::Nothing).await
                }
                Standing::Refused(refusal) => Err(refusal),
            }
        }
        ClientRequest::RenewLeases { session } => {
            check_session(parts, stream, session).await?;
            let call = begin_lease_call(node, parts, stream, session, request).await?;
            parts.read_path.barrier().await?;
            Ok(CallResult {
                lease: call.map(|call| parts.leases.grant(&call, &ShownInodes::These(Vec::new()), 0, &[])),
                ..CallResult::from(ClientResponse::Session(SessionState::default()))
            })
        }
        ClientRequest::ReturnLeases {
            session,
            number,
            released,
        } => {
            check_session(parts, stream, session).await?;
            parts.leases.returned(session, number, &released);
            Ok(ClientResponse::Session(SessionState::default()).into())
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
            Ok(ended.into())
        }
        ClientRequest::CloseSessionWithKey { session, secret } => {
            stream.key_of_new(session, &secret);
            check_session(parts, stream, session).await?;
            Ok(parts.write_path.end_session(session).await.into())
        }
        ClientRequest::KeepAlive { session } => {
            check_session(parts, stream, session).await?;
            // An idle mount is the first to tell a new leader that nobody has to wait for its leases.
            begin_lease_call(node, parts, stream, session, request).await?;
            keep_alive(parts, stream, session, request, 1).await
        }
        ClientRequest::AnswerUnlinked {
            session,
            from,
            through,
            held,
        } => {
            check_session(parts, stream, session).await?;
            if held.len() > 2 * UNLINKED_ASKED_MAX {
                let reason = String::from("the answer has more inodes than the question");
                return Err(Refusal::Invalid { reason });
            }
            let answer = UnlinkedAnswer {
                session,
                from,
                through,
                held,
            };
            parts.sessions.answer_unlinked(answer).await?;
            // A smaller question waits for the next keep-alive, so that not every unlink causes a command.
            keep_alive(parts, stream, session, request, UNLINKED_ASKED_MAX).await
        }
    }
}

/// Refuses a call that may not act for `session`.
async fn check_session(parts: &Parts, stream: &CallStream, session: SessionId) -> Result<(), Refusal> {
    match standing(parts, stream, session).await {
        Standing::Proven => Ok(()),
        Standing::Unknown => Err(Refusal::UnknownSession),
        Standing::Refused(refusal) => Err(refusal),
    }
}

/// Returns whether calls of a stream may act for `session`.
async fn standing(parts: &Parts, stream: &CallStream, session: SessionId) -> Standing {
    let mut standing = stream.standing(&parts.metadata, session);
    if matches!(standing, Ok(Standing::Unknown)) {
        // A new leader may not have applied the opening of the session yet. A former leader must not report it as
        // unknown, because the client would then give up everything it holds.
        if let Err(refusal) = parts.read_path.barrier().await {
            return Standing::Refused(refusal);
        }
        standing = stream.standing(&parts.metadata, session);
    }
    standing.unwrap_or_else(|fault| Standing::Refused(unreadable(&fault)))
}

fn unreadable(fault: &Failure) -> Refusal {
    error!(%fault, "cannot read the metadata");
    Refusal::unavailable(fault)
}

/// Tells the leases in which term this node leads. Sessions of nodes never take leases, so nobody waits for those of a
/// leader that has failed.
///
/// # Errors
/// [`Refusal`] if this node cannot be confirmed as leader.
async fn enter_term(node: &Node, parts: &Parts) -> Result<(), Refusal> {
    let term = parts.consensus.term();
    if parts.leases.has_entered(term) {
        return Ok(());
    }
    // No session may be missed that was opened just before the last leader failed.
    parts.read_path.barrier().await?;
    parts.leases.enter(term, || match parts.metadata.view() {
        Ok(view) => {
            let living = view.living_sessions();
            let mounts = living.filter(|session| {
                !view.only_makes_content(*session) && origin_of(node, *session) == Origin::Mount
            });
            (mounts.collect(), view.index())
        }
        // After damage the node must stop, and answers nothing more.
        Err(_) => (Vec::new(), 0),
    });
    Ok(())
}

/// Notes a call for the leases; `None` if the client does not take any.
///
/// # Errors
/// [`Refusal`] if this node cannot be confirmed as leader.
async fn begin_lease_call(
    node: &Node,
    parts: &Parts,
    stream: &CallStream,
    session: SessionId,
    request: &wire::CallRequest,
) -> Result<Option<LeaseCall>, Refusal> {
    enter_term(node, parts).await?;
    let lapse_in_ms = match request.lease_term == parts.consensus.term() {
        true => request.earlier_leases_lapse_in_ms,
        false => request.leases_lapse_in_ms,
    };
    parts
        .leases
        .report(session, Duration::from_millis(lapse_in_ms.into()));
    let begin = || parts.leases.begin_call(session, stream, parts.consensus.term());
    Ok(request.takes_leases.then(begin))
}

/// Returns what the client may hold back: nothing without space, nor before all nodes know of it.
fn holding(parts: &Parts, request: &wire::CallRequest) -> Holding {
    let is_permitted = parts.placement.feature_level() >= level::LOCKS && parts.space.quorum_has_room();
    match (request.holds_names && is_permitted, request.holds_changes) {
        (false, _) => Holding::Nothing,
        (true, false) => Holding::NewFiles,
        (true, true) => Holding::AllChanges,
    }
}

/// Returns those of `directories` in which a session may hold changes back: the others have quotas that the cluster must check
/// first. It cannot check the number of files after programs have seen them, nor, for a rename, whether quotas are crossed.
fn without_quotas(parts: &Parts, mut directories: Vec<InodeNumber>, holding: Holding) -> Vec<InodeNumber> {
    if directories.is_empty() {
        return directories;
    }
    let view = match parts.metadata.view() {
        Ok(view) if view.has_quotas() => view,
        // After damage the node must stop.
        _ => return directories,
    };
    directories.retain(|directory| {
        let quotas = view.quotas(*directory).unwrap_or_default();
        match holding {
            Holding::AllChanges => quotas.is_empty(),
            _ => quotas.iter().all(|quota| quota.limits.inodes.is_none()),
        }
    });
    directories
}

async fn mutate(parts: &Parts, mutation: Mutation, call: Option<LeaseCall>, holding: Holding) -> CallResult {
    let operations = &mutation.command.operations;
    if let [Operation::Snapshot(SnapshotAction::Create(..))] = operations[..] {
        parts.leases.have_all_commit().await;
    }
    let sets_quota = |operation: &Operation| matches!(operation, Operation::SetQuota { .. });
    let (session, named) = match operations.iter().any(sets_quota) {
        // Nobody holds anything back when a quota begins to count, not even the sender.
        true => (SessionId(0), ShownInodes::Any),
        false => (
            mutation.request.session,
            ShownInodes::by_refusal(&mutation.command),
        ),
    };
    let moves = mutation.command.finds_directories();
    let held_back = |operation: &Operation| matches!(operation, Operation::HeldBack { .. });
    let is_held_back = operations.iter().any(held_back);
    // Who moves a directory waits for what is held back in it, which therefore waits for no name.
    let _used = match is_held_back {
        true => None,
        false => Some(parts.names.take(names_of(operations), moves).await),
    };
    let comes_first = is_held_back && parts.leases.comes_first(session);
    let moved = moves.then_some(|| moved_directories(parts, operations));
    let _needed = match comes_first {
        true => None,
        false => Some(parts.leases.admit(session, &named, moved).await),
    };
    let wanted = WantedWrites::by(operations, holding);
    let first_operations = comes_first.then(|| operations.clone());
    let reply = parts.rewriter.mutate(mutation).await;
    let (shown, as_of) = match &reply {
        ClientResponse::Outcome(Ok(outcome)) => (ShownInodes::by_outcome(outcome), outcome.index),
        // A refusal shows a state up to now.
        ClientResponse::Outcome(Err(_)) => (named, parts.metadata.position().index),
        _ => return reply.into(),
    };
    // What only its sender knows waits for nobody, so that the names after it are committed in time.
    let only_held_back = first_operations
        .is_some_and(|operations| shown.besides_held_back(&operations) == ShownInodes::These(Vec::new()));
    if !only_held_back {
        parts.leases.settle(session, &shown, as_of).await;
    }
    let written = match &reply {
        ClientResponse::Outcome(Ok(outcome)) => without_quotas(parts, wanted.directories(outcome), holding),
        _ => Vec::new(),
    };
    CallResult {
        lease: call.map(|call| parts.leases.grant(&call, &shown, as_of, &written)),
        ..CallResult::from(reply)
    }
}

/// Returns the names that `operations` may change in directories that exist.
fn names_of(operations: &[Operation]) -> Vec<(InodeNumber, Name)> {
    let names = operations.iter().flat_map(Operation::names);
    names
        .filter_map(|(parent, name)| Some((parent.number()?, name.clone())))
        .collect()
}

/// Returns the directories that `operations` move, replace or remove.
fn moved_directories(parts: &Parts, operations: &[Operation]) -> Vec<InodeNumber> {
    let Ok(view) = parts.metadata.view() else {
        // After damage the node must stop, and changes nothing more.
        return Vec::new();
    };
    let names = operations
        .iter()
        .filter(|operation| operation.moves_directories());
    let names = names.flat_map(Operation::names);
    let found = names.filter_map(|(parent, name)| view.lookup(parent.number()?, name).ok());
    let directories = found.filter(|found| found.kind == FileKind::Directory);
    directories.map(|found| found.inode).collect()
}

async fn answer_query(
    parts: &Parts,
    session: SessionId,
    query: &Query,
    call: Option<LeaseCall>,
    holding: Holding,
) -> Result<CallResult, Refusal> {
    parts.snapshots.note_read(query);
    let mut _needed = None;
    let (answer, as_of, shown) = loop {
        let (answer, as_of) = parts.read_path.query(query).await?;
        let shown = ShownInodes::by_query(query, answer.as_ref().ok());
        match parts.leases.recall_writes(session, &shown, as_of).await {
            None => break (answer, as_of, shown),
            needed => _needed = needed,
        }
    };
    parts.leases.settle(session, &shown, as_of).await;
    if let (Query::Locks { inode }, Ok(Answer::Locks(file))) = (query, &answer)
        && let Some(decider) = file.decider.filter(|_| !file.queue.is_empty())
    {
        // Whoever asks waits for it, so it has not heard, or not answered yet.
        parts.leases.locks_changed(&[(decider, *inode)]);
    }
    let written = directory_of_query(query, holding).into_iter().collect();
    let written = without_quotas(parts, written, holding);
    Ok(CallResult {
        lease: call.map(|call| parts.leases.grant(&call, &shown, as_of, &written)),
        ..CallResult::from(ClientResponse::Answer(answer))
    })
}

async fn open_session(
    node: &Node,
    parts: &Parts,
    stream: &CallStream,
    session: SessionId,
    description: String,
    key: Option<SessionKey>,
) -> Result<CallResult, Refusal> {
    parts.sessions.admit_new(session)?;
    // Before the session exists, which no earlier leader has given leases: nobody waits for those.
    enter_term(node, parts).await?;
    let was_known = parts
        .metadata
        .view()
        .map_err(Failure::from)
        .and_then(|view| Ok(view.session(session)?.is_some()));
    let origin = description.clone();
    let reply = parts.write_path.open_session(session, description, key).await;
    if matches!(reply, ClientResponse::Session(_)) {
        // If the session exists already, another client may have opened it.
        if matches!(was_known, Ok(false)) {
            stream.has_opened(session);
        }
        node.metrics().opened(session, &origin);
        parts.sessions.note_call(session, stream);
    }
    Ok(reply.into())
}

/// Records a keep-alive. Returns the state of the session, and a question if it has at least `asked_min` inodes.
async fn keep_alive(
    parts: &Parts,
    stream: &CallStream,
    session: SessionId,
    request: &wire::CallRequest,
    asked_min: usize,
) -> Result<CallResult, Refusal> {
    let found = session_state(parts, session, request.answers_unlinked);
    // The session was known, so it has ended; this is final for all leaders.
    let (state, question) = found
        .map_err(|fault| unreadable(&fault))?
        .ok_or(Refusal::UnknownSession)?;
    parts.sessions.note_keep_alive(session, stream, request).await?;
    Ok(CallResult {
        question: question.filter(|question| question.inodes.len() >= asked_min),
        ..CallResult::from(ClientResponse::Session(state))
    })
}

/// Returns the state of a live session and a question to it; `None` if it has ended.
fn session_state(
    parts: &Parts,
    session: SessionId,
    answers_unlinked: bool,
) -> Result<Option<(SessionState, Option<wire::UnlinkedQuestion>)>, Failure> {
    let view = parts.metadata.view()?;
    match view.session(session)? {
        Some(record) if record.ended.is_none() => {}
        _ => return Ok(None),
    }
    let unlinked = parts.sessions.held_to_ask(&view, session)?;
    let may_ask = answers_unlinked && view.feature_level() >= level::BOUNDED_WORK;
    let page = match may_ask {
        true => view.unlinked_page(session, UNLINKED_ASKED_MAX)?,
        false => None,
    };
    let question = page.map(|page| wire::UnlinkedQuestion {
        from: page.from,
        through: page.through,
        inodes: page.inodes.into_iter().map(|inode| inode.0).collect(),
    });
    Ok(Some((SessionState { unlinked }, question)))
}
