//! The bytes of the openraft types that nodes store or send. They are released formats: if an update of
//! openraft changes one, keep the old layout in a type of our own, as `vote_request` does.

use std::collections::{BTreeMap, BTreeSet};

use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, StreamAppendError, StreamAppendResult, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{EntryPayload, Membership};
use quorumfs_proto::{Addresses, codec};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{entry, log_id, open_session, vote};
use crate::network::{Addressed, SnapshotHeader};
use crate::types::{Entry, SnapshotMeta, StoredMembership, TypeConfig, Vote, VoterId};
use crate::vote_request::WireVoteRequest;

/// `vote(7, 2)`: term, `Some`, slot, incarnation, committed.
const VOTE: &[u8] = &[7, 1, 2, 2, 1];
/// `log_id(5, 300)`: term, index.
const LOG_ID: &[u8] = &[5, 0xac, 2];
/// [`membership`]: one set of one voter, then one node with its two addresses.
const MEMBERSHIP: &[u8] = &[1, 1, 3, 3, 1, 3, 3, 1, b'g', 1, b'h'];
const NONE: &[u8] = &[0];
const SOME: &[u8] = &[1];
const OK: &[u8] = &[0];
const ERR: &[u8] = &[1];

fn membership() -> Membership<VoterId, Addresses> {
    let addresses = Addresses {
        grpc: "g".into(),
        http: "h".into(),
    };
    let id = VoterId::from(3);
    Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, addresses)])).unwrap()
}

/// Checks that `value` is encoded as version 1 followed by `fields`, and that decoding these bytes loses
/// nothing.
#[track_caller]
fn check<T: Serialize + DeserializeOwned>(value: T, fields: &[&[u8]]) {
    let expected = [vec![1], fields.concat()].concat();
    assert_eq!(codec::encode(&value), expected);
    assert_eq!(codec::encode(&codec::decode::<T>(&expected).unwrap()), expected);
}

#[test]
fn stored_types_keep_their_bytes() {
    let log_id = log_id(5, 300);
    check(log_id, &[LOG_ID]);
    check(vote(7, 2), &[VOTE]);
    check(Vote::new(7, 2.into()), &[&[7, 1, 2, 2, 0]]);
    check(
        StoredMembership::new(Some(log_id), membership()),
        &[SOME, LOG_ID, MEMBERSHIP],
    );
    let with = |payload| Entry { log_id, payload };
    check(with(EntryPayload::Blank), &[LOG_ID, &[0]]);
    let command = codec::encode(&open_session(300, "x"));
    check(entry(5, 300, "x"), &[LOG_ID, &[1], &command[1..]]);
    check(
        with(EntryPayload::Membership(membership())),
        &[LOG_ID, &[2], MEMBERSHIP],
    );
}

#[test]
fn appends_keep_their_bytes() {
    type Response = StreamAppendResult<TypeConfig>;
    let body = AppendEntriesRequest::<TypeConfig> {
        vote: vote(7, 2),
        prev_log_id: Some(log_id(5, 300)),
        entries: vec![Entry {
            log_id: log_id(7, 301),
            payload: EntryPayload::Blank,
        }],
        leader_commit: None,
    };
    check(
        Addressed { to: 3.into(), body },
        &[&[3, 3], VOTE, SOME, LOG_ID, &[1, 7, 0xad, 2, 0], NONE],
    );
    check(Response::Ok(Some(log_id(5, 300))), &[OK, SOME, LOG_ID]);
    check(
        Response::Err(StreamAppendError::Conflict(log_id(5, 300))),
        &[ERR, &[0], LOG_ID],
    );
    check(
        Response::Err(StreamAppendError::HigherVote(vote(7, 2))),
        &[ERR, &[1], VOTE],
    );
}

#[test]
fn votes_and_leadership_transfers_keep_their_bytes() {
    type Response = TransferLeaderResponse<TypeConfig>;
    let last = Some(log_id(5, 300));
    check(
        WireVoteRequest::from(VoteRequest::new(vote(7, 2), last)),
        &[VOTE, SOME, LOG_ID, &[0]],
    );
    check(
        VoteResponse::<TypeConfig>::new(vote(7, 2), last, false),
        &[VOTE, &[0], SOME, LOG_ID],
    );
    check(
        TransferLeaderRequest::<TypeConfig>::new(vote(7, 2), 3.into(), last),
        &[VOTE, &[3, 3], SOME, LOG_ID],
    );
    check(Response::Ok(()), &[OK]);
    let changed = TransferLeaderError::VoteChanged {
        expected: vote(7, 2),
        actual: vote(8, 3),
    };
    check(Response::Err(changed), &[ERR, &[0], VOTE, &[8, 1, 3, 3, 1]]);
    let behind = TransferLeaderError::LogNotFlushed {
        expected: last,
        actual: None,
    };
    check(Response::Err(behind), &[ERR, &[1], SOME, LOG_ID, NONE]);
}

#[test]
fn snapshot_messages_keep_their_bytes() {
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(5, 300)),
        last_membership: StoredMembership::new(None, membership()),
    };
    let vote = vote(7, 2);
    let empty_snapshot_id = &[0];
    check(
        SnapshotHeader { vote, meta },
        &[VOTE, SOME, LOG_ID, NONE, MEMBERSHIP, empty_snapshot_id],
    );
    check(SnapshotResponse::<TypeConfig> { vote }, &[VOTE]);
}
