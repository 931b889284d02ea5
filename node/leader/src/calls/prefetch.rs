//! Answers a batch of prefetch requests ([`Query::Prefetch`]), and records all its write leases with one log
//! entry.
//!
//! Invariants: each request passes the checks of the ordinary query that it stands for. None recalls a write
//! lease, waits for deferred changes, or counts as the use of a directory.

use quorumfs_leases::shown::ShownInodes;
use quorumfs_leases::wanted::{Holding, WantedWrites};
use quorumfs_metadata::{ApplyResult, LeaseRecordChange, LogBody, TokenId, View};
use quorumfs_proto::lease::{ChangedInode, ContentChange, OtherNames};
use quorumfs_proto::limits::{DIRECTORY_REPLY_BYTES_MAX, FILE_BYTES_MAX};
use quorumfs_proto::query::{EntryDetail, PREFETCH_REQUESTS_MAX, PrefetchReply, PrefetchRequest, TypedQuery};
use quorumfs_proto::{ClientResponse, FileKind, FsError, InodeNumber, Query, Refusal, Reply, SessionId};
use quorumfs_wire::CallRequest;

use super::{Granted, LeaderCalls};
use crate::leases::{LeaseCall, WriteOffer};

/// Maximum number of extents for one request. A file with more is large or fragmented, so its own query
/// matters little.
const EXTENTS_MAX: u32 = 16;
/// Readers do not yield larger files, because a needless prefetch would cost them the cached data.
const YIELDED_BYTES_MAX: u64 = 1 << 20;

impl LeaderCalls {
    pub(super) async fn prefetch(
        &self,
        session: SessionId,
        prefetches: &[PrefetchRequest],
        token: Option<TokenId>,
        call: Option<LeaseCall>,
        request: &CallRequest,
    ) -> Result<Granted, Refusal> {
        let mut call = match call {
            Some(call) if prefetches.len() <= PREFETCH_REQUESTS_MAX => call,
            _ => return Ok((ClientResponse::Reply(Err(FsError::InvalidArgument)), None)),
        };
        if !call.skip_confirmation(request) {
            self.read_path.barrier().await?;
        }
        let view = self.context.view();
        let batch = prefetches.to_vec();
        let as_of = view.index();
        let reading = self.read_path.query_reads.run(move || {
            let mut bytes_left = DIRECTORY_REPLY_BYTES_MAX;
            Vec::from_iter(
                batch
                    .into_iter()
                    .map(|prefetch| answer(&view, token, prefetch, &mut bytes_left)),
            )
        });
        let mut replies = reading.await.map_err(Refusal::unavailable)?;
        let mut wanted = Vec::new();
        for (prefetch, reply) in prefetches.iter().zip(&replies) {
            let Some(found) = reply.as_ref().map(PrefetchReply::attributes) else {
                continue;
            };
            if found.inode.is_past() {
                // A backup whose prefetches all hit sends no other query.
                self.snapshots.note_read_of(found.inode);
            } else if let PrefetchRequest::WriteLease { inode, directory } = *prefetch
                && found.links > 0
                && self.leases.may_write_ahead(session, inode, directory)
            {
                // A session that returns its lease on a file is not told of the next write, so it must drop
                // its pages now.
                let (other_names, content) = match found.kind {
                    FileKind::Directory => (OtherNames::Kept, ContentChange::Same),
                    _ => (OtherNames::Gone, ContentChange::Changed),
                };
                wanted.push(ChangedInode {
                    inode,
                    names: Vec::new(),
                    other_names,
                    content,
                });
            }
        }
        // Keeps other sessions from recording leases on these inodes meanwhile, because a new leader trusts
        // the later record. It also keeps the read leases that are granted from now on from yielding.
        let _needed = self.leases.need(session, &ShownInodes::These(numbers(&wanted)));
        let offer = self.offer_ahead(session, &wanted, request).await;
        let grant = self.leases.grant_prefetches(&call, &mut replies, as_of, offer);
        Ok((ClientResponse::Reply(Ok(Reply::Prefetched(replies))), Some(grant)))
    }

    /// Records write leases on `inodes`, and asks other sessions to give up their read leases on them.
    async fn offer_ahead(
        &self,
        session: SessionId,
        inodes: &[ChangedInode],
        request: &CallRequest,
    ) -> Option<WriteOffer> {
        let holding = (!inodes.is_empty()).then(|| self.holding(&self.context.view(), session, request));
        let holding = holding.filter(|holding| *holding >= Holding::AllChanges)?;
        // Read leases are recalled below, so they must not rule out a directory either.
        let mut wanted = WantedWrites {
            files: numbers(inodes),
            ..WantedWrites::default()
        };
        let unrecorded = self.select_writes(session, &mut wanted);
        if unrecorded.is_empty() {
            return self.offer(session, &wanted, None, holding);
        }
        let mut asked = inodes.to_vec();
        let is_small = |inode| {
            self.context
                .view()
                .attributes(inode)
                .is_ok_and(|found| found.size <= YIELDED_BYTES_MAX)
        };
        asked.retain(|wanted| unrecorded.contains(&wanted.inode) && is_small(wanted.inode));
        let change = LeaseRecordChange::Add(unrecorded);
        let recording = self
            .write_path
            .housekeep(LogBody::WriteLeases { session, change });
        let Ok(ApplyResult::Outcome(Ok(recorded))) = recording.await else {
            return None;
        };
        self.leases.ask_to_yield(session, &asked, recorded.index).await;
        self.offer(session, &wanted, Some(recorded.index), holding)
    }
}

fn numbers(inodes: &[ChangedInode]) -> Vec<InodeNumber> {
    inodes.iter().map(|wanted| wanted.inode).collect()
}

/// Answers one prefetch request. The listings of a batch share `bytes_left`.
fn answer(
    view: &View,
    token: Option<TokenId>,
    prefetch: PrefetchRequest,
    bytes_left: &mut u32,
) -> Option<PrefetchReply> {
    match prefetch {
        PrefetchRequest::Listing { .. } if *bytes_left == 0 => None,
        PrefetchRequest::Listing {
            inode,
            after,
            bytes_max,
        } => {
            let query =
                Query::read_directory(inode, after, bytes_max.min(*bytes_left), EntryDetail::Attributes);
            let page = ask(view, token, query)?;
            let bytes: usize = page
                .entries
                .iter()
                .map(|entry| entry.reply_bytes(EntryDetail::Attributes))
                .sum();
            *bytes_left = bytes_left.saturating_sub(bytes as u32);
            Some(PrefetchReply::Listing(
                ask(view, token, Query::attributes(inode))?,
                page,
            ))
        }
        PrefetchRequest::Extents(inode) => {
            ask(view, token, Query::extents(inode, 0, FILE_BYTES_MAX, EXTENTS_MAX))
                .map(PrefetchReply::Extents)
        }
        PrefetchRequest::WriteLease { inode, directory } => {
            ask(view, token, Query::attributes(directory))?;
            ask(view, token, Query::attributes(inode)).map(PrefetchReply::Attributes)
        }
    }
}

/// Executes `query` with the rights of `token`. Errors are left for a real query to report.
fn ask<A>(view: &View, token: Option<TokenId>, query: TypedQuery<A>) -> Option<A> {
    let (query, take) = query.into_parts();
    let reply = match token {
        Some(token) => view.answer_scoped(token, &query),
        None => view.answer(&query),
    };
    take(reply.ok()?).ok()
}
