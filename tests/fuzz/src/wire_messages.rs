//! Calls, replies and streams of chunks: decoding and validation never panic, and our framing agrees with
//! that of tonic.

use std::convert::Infallible;
use std::fmt::Debug;

use bytes::Bytes;
use futures::executor::block_on;
use futures::{StreamExt as _, stream};
use prost::Message as _;
use quorumfs_api::statistics::ClientStatistics;
use quorumfs_proto::call::Mutation;
use quorumfs_proto::command::{Privileges, Target};
use quorumfs_proto::lease::Recall;
use quorumfs_proto::{
    Chunk, ChunkBody, ChunkId, ChunkRange, ClientRequest, ClientResponse, Command, Extent, InodeNumber, Lane,
    Member, NewChunk, Operation, Query, Refusal, RequestId, SessionId, codec,
};
use quorumfs_wire::{self as wire, PutChunkRequest, chunk_stream};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::body::Body;
use tonic::{Request, Streaming};
use tower::{Layer as _, ServiceExt as _};

/// Checks one input.
pub fn check(input: &[u8]) {
    if let Some(ClientRequest::Mutate(Mutation { request, command, .. })) = decoded(input) {
        // A leader may look at these before it validates the command.
        let _ = (
            command.frees_space(),
            command.growth_max(),
            command.deferred_inodes(),
            command.is_within_allowance(),
        );
        if command
            .validate(request.session)
            .and(command.validate_bytes())
            .is_ok()
        {
            assert!(
                command
                    .written_ranges()
                    .iter()
                    .flatten()
                    .all(|(_, range)| !range.is_empty())
            );
        }
    }
    if let Some(ClientResponse::Refused(refusal)) = decoded(input) {
        let canonical = codec::encode(&ClientResponse::from(refusal.clone()));
        assert_eq!(ClientResponse::encoded_refusal(&canonical), Some(refusal));
    }
    decoded::<Recall>(input);
    let _ = wire::Member::decode(input).map(Member::try_from);
    let _ = wire::GetChunkResponse::decode(input).map(ChunkRange::try_from);
    let _ = wire::ClientStatistics::decode(input).map(ClientStatistics::from);
    if input.first() == Some(&0) {
        let ours = chunks_in(input, "/quorumfs.v1.Peer/PushChunks");
        assert_eq!(ours, chunks_in(input, "/left/to/tonic"));
        for chunk in ours.into_iter().flat_map(Chunk::try_from) {
            assert_eq!(
                chunk.block_crcs(),
                quorumfs_proto::chunk::block_crcs(chunk.payload())
            );
        }
    }
}

/// Decodes `input`, and asserts that the value survives an encoding round trip.
fn decoded<T: Serialize + DeserializeOwned + PartialEq + Debug>(input: &[u8]) -> Option<T> {
    let value = codec::decode(input).ok()?;
    assert_eq!(codec::decode(&codec::encode(&value)).as_ref(), Ok(&value));
    Some(value)
}

/// Returns the messages before the first error, as a server receives them for `method`.
fn chunks_in(input: &[u8], method: &str) -> Vec<PutChunkRequest> {
    let frames = Vec::from_iter(input.chunks(3 + input.len() / 4).map(Bytes::copy_from_slice));
    let body = axum::body::Body::from_stream(stream::iter(frames).map(Ok::<_, Infallible>));
    let request = axum::http::Request::post(method)
        .body(Body::new(body))
        .expect("a request");
    let server = tower::service_fn(|request: axum::http::Request<Body>| async {
        let request = request
            .map(|body| Streaming::new_request(tonic_prost::ProstDecoder::default(), body, None, None));
        let mut received = chunk_stream::receive(Request::from_http(request), Default::default());
        let mut chunks = Vec::new();
        while let Some(Ok(chunk)) = received.next().await {
            chunks.push(chunk);
        }
        Ok::<_, Infallible>(chunks)
    });
    let Ok(chunks) = block_on(chunk_stream::server_layer().layer(server).oneshot(request));
    chunks
}

/// Returns valid inputs.
pub fn seeds() -> Vec<Vec<u8>> {
    let session = SessionId(1);
    let id = ChunkId { session, counter: 1 };
    let chunk = Chunk::new(id, Bytes::from_static(b"data")).expect("a chunk");
    let append = Command {
        chunks: vec![NewChunk {
            id,
            length: 4,
            sha256: chunk.sha256(),
            body: ChunkBody::Inline(chunk.payload().clone()),
        }],
        operations: vec![Operation::Append {
            inode: Target::Inode(InodeNumber(2)),
            extents: vec![Extent {
                file_offset: 0,
                length: 4,
                chunk: id,
                chunk_offset: 0,
            }],
            privileges: Privileges::Keep,
        }],
    };
    let mutation = |command| {
        let request = RequestId {
            session,
            lane: Lane(0),
            sequence: 1,
        };
        codec::encode(&ClientRequest::Mutate(Mutation {
            request,
            chunk_low_water: 1,
            command,
        }))
        .to_vec()
    };
    let put = PutChunkRequest::from(&chunk).encode_to_vec();
    vec![
        mutation(append),
        mutation(Command::single(Operation::ReleaseUnlinked {
            inodes: vec![InodeNumber(2)],
        })),
        codec::encode(&ClientRequest::Query(
            Query::extents(InodeNumber(2), 0, 9, 4).into_parts().0,
        ))
        .to_vec(),
        codec::encode(&ClientResponse::from(Refusal::PutAgain { chunks: vec![id] })).to_vec(),
        [&[0][..], &(put.len() as u32).to_be_bytes(), &put]
            .concat()
            .repeat(2),
    ]
}
