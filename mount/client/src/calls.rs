//! The stream of metadata calls: [`ClientRequest`] in `CallRequest`, [`ClientResponse`] in `CallResponse`.
//!
//! This module knows the encoding, and which refusals the stream handles itself. It does not know lanes or
//! sessions. Callers decode replies, so that a long listing does not delay the task that reads the stream;
//! that task only decodes refusals.
//!
//! When the stream is lost, the mount immediately invalidates its own and the kernel's caches, and commits
//! its write-back queue. A new leader therefore waits the full lease time only if a mount failed together
//! with the old leader.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::OptionFuture;
use quorumfs_proto::codec;
use quorumfs_proto::lease::{Recall, RecallScope, Tenure};
use quorumfs_proto::{
    ClientRequest, ClientResponse, FsError, InodeNumber, Refusal, SessionClient, SessionId, SessionSecret,
    Timestamp, level, limits,
};
use quorumfs_wire::calls::{ReplyStream, with_notices};
use quorumfs_wire::{CallRequest, CallResponse, ClientStatistics, UnlinkedQuestion};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};

use crate::cluster::Cluster;
use crate::connector::Purpose;
use crate::interface::{Covered, Report, WriteBackHolder};
use crate::leader_link::{LeaderLink, LinkOutcome, Protocol};
use crate::lease::BootTime;
use crate::node_addresses::NodeAddresses;
use crate::trust::Trust;

/// Maximum number of concurrent queries of one client; further ones wait. This many are enough to saturate a
/// connection, even with small responses.
pub(crate) const QUERIES_MAX: usize = 256;
/// Maximum number of concurrent calls that open, keep alive and close sessions, plus the reserved query.
const SESSION_CALLS_MAX: usize = 5;

/// The protocol of metadata calls.
#[derive(Clone)]
pub(crate) struct Calls;

impl Protocol for Calls {
    const NAME: &'static str = "calls";
    const OUTSTANDING_MAX: usize = QUERIES_MAX + limits::LANES_MAX as usize + SESSION_CALLS_MAX;
    const RESEND_AFTER_MS: u64 = 2_000;
    type Request = CallRequest;
    type Response = CallResponse;

    async fn open(
        address: &str,
        requests: ReceiverStream<CallRequest>,
        cluster: &Cluster,
    ) -> Result<Response<ReplyStream<CallResponse>>, Status> {
        let mut request = with_notices(requests);
        cluster.nodes(|nodes| nodes.groups().announce(&mut request));
        let mut client = cluster.connector().client(address, Purpose::Calls)?;
        let opened = client.calls(cluster.connector().with_token(request)).await?;
        Ok(opened.map(futures::StreamExt::boxed))
    }

    fn take_report(report: &CallResponse, cluster: &Cluster) {
        if report.frees_space {
            cluster.space_progress.advance();
            cluster.put_progress.advance();
        }
    }

    /// Adds this client's lease state to `request` and, once per stream, its session credentials.
    fn prepare(request: &mut CallRequest, cluster: &Cluster, announced: &mut u64) {
        let lease = cluster.lease();
        lease.describe(request);
        request.round_trip_us = u32::try_from(cluster.clock().round_trip().as_micros()).unwrap_or(u32::MAX);
        request.takes_leases = lease.holder().is_some();
        request.accepts_partial_listings = request.takes_leases;
        request.takes_extras = request.takes_leases;
        // Also before the filesystem has started, because an idle mount may make no further call for seconds.
        request.validates_files = true;
        request.takes_write_leases = lease.queue().is_some();
        request.holds_changes = lease.queue().is_some_and(WriteBackHolder::holds_all_changes);
        request.hello = cluster.hello().filter(|hello| hello.session != *announced);
        if let Some(hello) = &request.hello {
            request.local_addresses = cluster.connector().local_addresses();
            *announced = hello.session;
        }
    }

    fn take_notice(response: &CallResponse, link: &LeaderLink<Calls>) -> bool {
        let cluster = link.cluster();
        if let Some(view) = &response.cluster {
            cluster.nodes(|nodes| {
                nodes.learn_view(view);
                crate::remembered::update(nodes);
            });
        } else if let Some(update) = &response.groups {
            cluster.nodes(|nodes| nodes.learn_groups(update));
        } else if response.keep_alive_now {
            cluster.request_keep_alive();
        } else if !response.changed_locks.is_empty() {
            cluster
                .lease()
                .locks_changed(&inode_numbers(&response.changed_locks));
        } else if response.recall.is_empty() {
            return false;
        } else {
            match codec::decode(&response.recall) {
                Ok(recall) => link.take_recall(&recall, response),
                // The recall stays unacknowledged, so the leader waits for the leases to expire.
                Err(error) => tracing::error!(%error, "cannot decode a recall of leases"),
            }
        }
        true
    }

    fn learn(response: &CallResponse, cluster: &Cluster, sent_at: BootTime) -> Option<u64> {
        cluster.clock().update(sent_at, response.clock_ns);
        if let (Some(report), Some(holder)) = (&response.report, cluster.lease().holder())
            && report.session == cluster.lease().session()
        {
            holder.take_report(Report {
                tenure: Tenure {
                    session: SessionId(report.session),
                    evictions: report.evictions,
                },
                at: (response.clock_ns != 0).then(|| Timestamp::from_unix_ns(response.clock_ns)),
                disks_are_tight: report.disks_are_tight,
                has_quotas: report.has_quotas,
                ample: &inode_numbers(&report.ample),
                tight: &inode_numbers(&report.tight),
            });
        }
        cluster.lease().granted(sent_at, response.lease.as_ref()?)
    }

    /// The next stream may lead to a new leader, which does not know the existing read leases and makes all
    /// clients wait until they have expired. To shorten that wait, everything cached under them is dropped
    /// immediately. The write leases stay in force at the leader until this client has committed its deferred
    /// changes and returned the leases.
    fn ended(cluster: &Arc<Cluster>) {
        cluster.nodes(NodeAddresses::forbid_relays);
        cluster.clock().forget_round_trip();
        let lease = cluster.lease();
        let Some(holder) = lease.holder() else {
            return;
        };
        let given_up = lease.give_up();
        // The commit runs in a task of its own.
        drop(lease.queue().map(WriteBackHolder::commit));
        let forgotten = holder.forget_all();
        let cluster = Arc::clone(cluster);
        quorumfs_runtime::spawn(async move {
            cluster.lease().forget(given_up, forgotten).await;
            // The keep-alive tells the next leader that the leases are gone.
            cluster.request_keep_alive();
        });
    }

    fn outcome(response: &CallResponse) -> LinkOutcome {
        match ClientResponse::encoded_refusal(&response.reply) {
            Some(Refusal::NotLeader { leader }) => LinkOutcome::NotLeader { hint: leader },
            Some(Refusal::Unavailable { reason }) => LinkOutcome::Unavailable { reason },
            _ => LinkOutcome::Decided,
        }
    }
}

pub(crate) fn inode_numbers(numbers: &[u64]) -> Vec<InodeNumber> {
    numbers.iter().copied().map(InodeNumber).collect()
}

/// Decodes a reply. A malformed reply becomes a refusal to the caller, because sending the call again would
/// not help.
fn decode(reply: &[u8]) -> ClientResponse {
    codec::decode(reply).unwrap_or_else(|error| {
        ClientResponse::Refused(Refusal::Invalid {
            reason: format!("cannot decode the reply: {error}"),
        })
    })
}

/// Logs that the leader refused a call as invalid, and returns the error for the caller.
pub(crate) fn invalid_call(reason: &str) -> FsError {
    tracing::error!(reason, "the cluster refused a call as invalid");
    FsError::InvalidArgument
}

/// The leader's decision on a call.
pub(crate) struct Decision {
    pub(crate) reply: Covered<ClientResponse>,
    /// How often the call was sent.
    pub(crate) sends: u32,
    /// The query about unlinked inodes that may come with the reply to a keep-alive.
    pub(crate) unlinked: Option<UnlinkedQuestion>,
}

impl Decision {
    fn new(response: &mut CallResponse, lease: Option<u64>, sends: u32) -> Decision {
        Decision {
            reply: Covered {
                value: decode(&response.reply),
                as_of: response.lease.as_ref().map_or(0, |grant| grant.as_of),
                // The response to a resent call may reflect an earlier state.
                lease: if sends == 1 { lease } else { None },
            },
            sends,
            unlinked: response.unlinked.take(),
        }
    }
}

/// Describes a reply for the log.
pub(crate) fn describe_reply(reply: &ClientResponse) -> String {
    String::from(match reply {
        ClientResponse::Outcome(_) => "the outcome of a mutation",
        ClientResponse::Reply(_) => "the reply to a query",
        ClientResponse::Session(_) => "the state of a session",
        ClientResponse::Refused(refusal) => match refusal {
            Refusal::NotLeader { .. } => "the node is not the leader",
            Refusal::Unavailable { reason } => return format!("no decision is possible now: {reason}"),
            Refusal::PutAgain { chunks } => return format!("{} chunks must be put again", chunks.len()),
            Refusal::UnknownSession => "the session is unknown or has ended",
            Refusal::StaleSequence => "a later mutation of the lane was already decided",
            Refusal::Invalid { reason } => return format!("the call is invalid: {reason}"),
            Refusal::NeverDecided => "the session ended before the mutation was decided",
        },
    })
}

impl LeaderLink<Calls> {
    /// Sends an encoded call until the leader decides, so the reply is never `NotLeader` or `Unavailable`.
    /// Returns `None` if the client is closing.
    pub(crate) async fn execute_leased(&self, call: Bytes) -> Option<Decision> {
        self.execute_claiming(call, Bytes::new()).await
    }

    /// Like [`LeaderLink::execute_leased`], for a mutation with these encoded `claims`.
    pub(crate) async fn execute_claiming(&self, call: Bytes, claims: Bytes) -> Option<Decision> {
        let request = CallRequest {
            call,
            claims,
            ..CallRequest::default()
        };
        let (mut response, lease, sends) = self.call(request).await?;
        self.cluster().decisions.advance();
        let decision = Decision::new(&mut response, lease, sends);
        let reply = &decision.reply;
        if let ClientResponse::Reply(Ok(answer)) = &reply.value
            && !response.tickets.is_empty()
        {
            self.cluster().tickets.keep(&answer.extents(), &response.tickets);
        }
        if let Some((lease, grant)) = reply.lease.zip(response.lease)
            && !grant.extras.is_empty()
            && let Some(holder) = self.cluster().lease().holder()
        {
            holder.take_extras(lease, codec::decode(&grant.extras).unwrap_or_default());
        }
        Some(decision)
    }

    /// Invalidates or commits the recalled state, then acknowledges the recall, which came in `notice`.
    fn take_recall(&self, recall: &Recall, notice: &CallResponse) {
        let lease = self.cluster().lease();
        let Some(holder) = lease.holder() else {
            return;
        };
        let session = SessionId(lease.session());
        let number = recall.number;
        if !lease.begin_reply(number) {
            return;
        }
        let returned = move |released| CallRequest {
            call: codec::encode(&ClientRequest::ReturnLeases {
                session,
                number,
                released,
            }),
            ..CallRequest::default()
        };
        let commit = || OptionFuture::from(lease.queue().map(WriteBackHolder::commit));
        if let Some(queue) = lease.queue()
            && notice.node_stops
        {
            queue.stop_deferring();
        }
        let mut forgotten = match &recall.scope {
            _ if !notice.removed_late.is_empty() => {
                let files = inode_numbers(&notice.removed_late);
                std::future::ready(holder.in_use(&files)).boxed()
            }
            RecallScope::Inodes(recalled) => {
                let updated: Vec<_> = codec::decode(&notice.updated).unwrap_or_default();
                if let Ok(extras) = codec::decode(&notice.updated_extras)
                    && let Some((_, number)) = lease.peek()
                {
                    holder.take_extras(number, extras);
                }
                holder.recall_updating(recall.index, recalled, &updated)
            }
            RecallScope::Writes(none) if none.is_empty() => holder.commit_all().map(|()| Vec::new()).boxed(),
            RecallScope::Writes(inodes) => {
                lease.give_up_writes(number, inodes);
                commit().map(|_| Vec::new()).boxed()
            }
            RecallScope::IdleWrites(inodes) => {
                let parents = holder.parents(inodes);
                let idle = lease.give_up_idle_writes(number, inodes, &parents);
                // An idle directory may still contain new inodes whose changes are deferred.
                let queue = if idle.is_empty() { None } else { lease.queue() };
                let committed = OptionFuture::from(queue.map(|queue| queue.commit_for_idle(&idle)));
                committed.map(|_| idle).boxed()
            }
            RecallScope::All => {
                let given_up = lease.give_up();
                let committed = commit();
                let forgotten = holder.forget_all();
                let cluster = Arc::clone(self.cluster());
                Box::pin(async move {
                    committed.await;
                    cluster.lease().forget(given_up, forgotten).await;
                    Vec::new()
                })
            }
        };
        // Most recalls complete immediately and need no task.
        let link = self.clone();
        let answer = move |released| {
            link.cluster().lease().end_reply(number);
            link.send(returned(released));
        };
        match (&mut forgotten).now_or_never() {
            Some(released) => answer(released),
            None => drop(quorumfs_runtime::spawn(async move { answer(forgotten.await) })),
        }
    }

    /// Like [`LeaderLink::execute`], for a call that keeps the session alive. It carries `statistics`; a
    /// query about unlinked inodes may come with the reply.
    pub(crate) async fn keep_alive(
        &self,
        call: &ClientRequest,
        statistics: Option<ClientStatistics>,
    ) -> Option<Decision> {
        let trust = self.cluster().connector().trust();
        let request = CallRequest {
            call: codec::encode(call),
            statistics,
            trust: trust.map(Trust::report),
            answers_unlinked: true,
            certificate_ends_unix_s: self.cluster().connector().certificate_ends_unix_s(),
            local_addresses: self.cluster().connector().local_addresses(),
            ..CallRequest::default()
        };
        let (mut response, lease, sends) = self.call(request).await?;
        self.cluster().decisions.advance();
        let decision = Decision::new(&mut response, lease, sends);
        if let Some(trust) = trust {
            trust.learn(response.authority);
        }
        Some(decision)
    }

    /// Like [`LeaderLink::execute`], for the call that opens a session.
    pub(crate) async fn open_session(
        &self,
        session: SessionId,
        secret: SessionSecret,
        client: &SessionClient,
    ) -> Option<ClientResponse> {
        let call = ClientRequest::OpenSessionWithKey {
            session,
            description: client.description.clone(),
            secret,
        };
        let request = CallRequest {
            call: codec::encode(&call),
            client: Some(Box::new(client.into())),
            ..CallRequest::default()
        };
        let (response, ..) = self.call(request).await?;
        self.cluster().decisions.advance();
        Some(decode(&response.reply))
    }

    /// Whether the cluster's feature level is below [`level::OLDEST`], or its nodes are too old to state it.
    /// The leader must have decided a call before, because only then does it know the level.
    pub(crate) async fn is_cluster_too_old(&self) -> bool {
        // The refusal of an empty call carries the level.
        let answer = self.call(CallRequest::default()).await;
        answer.is_some_and(|(response, ..)| response.level.is_none_or(|level| level < level::OLDEST))
    }

    /// Encodes `call` and sends it until the leader decides, like [`LeaderLink::execute_leased`].
    pub(crate) async fn execute(&self, call: &ClientRequest) -> Option<ClientResponse> {
        Some(self.execute_leased(codec::encode(call)).await?.reply.value)
    }
}
