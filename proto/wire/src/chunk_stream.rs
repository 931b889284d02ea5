//! Streams of [`PutChunkRequest`] and [`GetChunkResponse`] whose payloads are not copied when they are sent,
//! and only once when they are received.
//!
//! tonic's codec copies every message into a buffer of its own, at an address that does not allow a direct
//! write to the disk. So the body of these streams bypasses the codec, in an extension of the request, and
//! this module does gRPC's framing. The bytes on the wire are ordinary gRPC: either side may use tonic's
//! codec instead.
//!
//! The sender encodes the payload as the last field, and the receiver reads the last MiB of a large message
//! into a [`ChunkBuffer`]. A full-size payload therefore is that buffer. Only speed depends on that.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use futures::future::MapOk;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _, TryFutureExt as _};
use http_body::Frame;
use http_body_util::{BodyExt as _, Limited, StreamBody};
use parking_lot::Mutex;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use quorumfs_flow::{COPIED_BYTES_MAX, LinkMeter, join_short};
use quorumfs_proto::chunk_buffer::{BUFFER_BYTES, ChunkBuffer};
use quorumfs_proto::limits::MESSAGE_BYTES_MAX;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::transport::{self, Endpoint};
use tonic::{Code, Request, Response, Status, Streaming};
use tower::Service;
use tower::util::{MapRequestLayer, MapResponseLayer};

use crate::calls::{ReplyStream, with_notices};
use crate::{GetChunkResponse, PutChunkRequest};

/// The numbers of the fields `PutChunkRequest.payload` and `GetChunkResponse.payload`.
const PUT_PAYLOAD_FIELD: u32 = 4;
const GET_PAYLOAD_FIELD: u32 = 5;
/// gRPC's prefix of a message: whether it is compressed, and its length.
const PREFIX_BYTES: usize = 5;
/// The methods whose responses are streams of chunks.
const GET_METHODS: [&str; 2] = [
    "/quorumfs.v1.FileSystem/GetChunks",
    "/quorumfs.v1.Peer/FetchChunks",
];
/// The methods whose requests are streams of chunks.
const PUT_METHODS: [&str; 2] = [
    "/quorumfs.v1.FileSystem/PutChunks",
    "/quorumfs.v1.Peer/PushChunks",
];
/// The only method whose request tonic reads before the client is authenticated, and the maximum size of that
/// request.
const DISCOVER: &str = "/quorumfs.v1.FileSystem/Discover";
const DISCOVER_BYTES_MAX: usize = 4096;

type Rewrite = fn(http::Request<Body>) -> http::Request<Body>;
type RewriteResponse = fn(http::Response<Body>) -> http::Response<Body>;

/// A channel for all requests. It can carry the result of [`request`], and its streams of chunks must be read
/// with [`responses`].
#[derive(Clone, Debug)]
pub struct Channel(pub transport::Channel);

impl Service<http::Request<Body>> for Channel {
    type Response = http::Response<Body>;
    type Error = transport::Error;
    type Future = MapOk<<transport::Channel as Service<http::Request<Body>>>::Future, RewriteResponse>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), transport::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        if let Some(body) = take_detached(request.extensions_mut()) {
            *request.body_mut() = body;
        }
        let rewrite: RewriteResponse = match GET_METHODS.contains(&request.uri().path()) {
            true => |mut response| {
                let body = std::mem::take(response.body_mut());
                detach(response.extensions_mut(), body);
                response
            },
            false => std::convert::identity,
        };
        self.0.call(request).map_ok(rewrite)
    }
}

/// The body of a request or response while it bypasses tonic's codec. Extensions must be `Clone`.
#[derive(Clone)]
struct Detached(Arc<Mutex<Option<Body>>>);

fn detach(extensions: &mut http::Extensions, body: Body) {
    extensions.insert(Detached(Arc::new(Mutex::new(Some(body)))));
}

fn take_detached(extensions: &mut http::Extensions) -> Option<Body> {
    extensions.remove::<Detached>()?.0.lock().take()
}

/// Returns the chunks of a `response` that came over a [`Channel`].
pub fn responses(
    mut response: Response<Streaming<GetChunkResponse>>,
) -> Response<ReplyStream<GetChunkResponse>> {
    let body = take_detached(response.extensions_mut());
    response.map(|_| decode(body.expect("the channel has detached it"), None))
}

/// Returns a request that sends `chunks` over a [`Channel`], and that opts in to progress reports.
pub fn request(
    chunks: impl Stream<Item = PutChunkRequest> + Send + 'static,
) -> Request<stream::Empty<PutChunkRequest>> {
    let mut request = with_notices(stream::empty());
    let parts = chunks.flat_map(|mut chunk| {
        let payload = std::mem::take(&mut chunk.payload);
        stream::iter(encode(&chunk, PUT_PAYLOAD_FIELD, payload))
    });
    detach(request.extensions_mut(), body_of(parts));
    request
}

/// Returns a response that sends `responses` on a server with [`response_layer`].
pub fn response(responses: ReplyStream<GetChunkResponse>) -> Response<ReplyStream<GetChunkResponse>> {
    let frames = responses
        .chain(stream::iter([Err(Status::ok(""))]))
        .flat_map(|response| {
            stream::iter(match response {
                Ok(mut response) => {
                    let is_long = response.payload.len() > COPIED_BYTES_MAX;
                    let payload = if is_long {
                        std::mem::take(&mut response.payload)
                    } else {
                        Bytes::new()
                    };
                    Vec::from_iter(
                        encode(&response, GET_PAYLOAD_FIELD, payload).map(|part| Ok(Frame::data(part))),
                    )
                }
                // Trailers end the body.
                Err(status) => {
                    let mut trailers = http::HeaderMap::new();
                    vec![
                        status
                            .add_header(&mut trailers)
                            .map(|()| Frame::trailers(trailers)),
                    ]
                }
            })
        });
    let mut response = Response::new(stream::empty().boxed());
    let frames = join_short(
        frames,
        |frame: &Frame<Bytes>| Some(frame.data_ref()?),
        |data| Frame::data(data.into()),
    );
    let body = Body::new(StreamBody::new(frames));
    detach(response.extensions_mut(), body);
    response
}

/// Returns the server layer that sends the body of a [`response`].
pub fn response_layer() -> MapResponseLayer<RewriteResponse> {
    MapResponseLayer::new(|mut response| {
        if let Some(body) = take_detached(response.extensions_mut()) {
            *response.body_mut() = body;
        }
        response
    })
}

/// Returns the server layer that lets [`receive`] read chunk streams without tonic's codec. It also limits
/// the memory that an unauthenticated request can occupy.
pub fn server_layer() -> MapRequestLayer<Rewrite> {
    MapRequestLayer::new(|mut request| {
        if PUT_METHODS.contains(&request.uri().path()) {
            let body = std::mem::take(request.body_mut());
            detach(request.extensions_mut(), body);
        } else if request.uri().path() == DISCOVER {
            return request.map(|body| Body::new(Limited::new(body, DISCOVER_BYTES_MAX)));
        }
        request
    })
}

/// Returns the chunks of `request`, and measures their arrival with `meter`. On a server without
/// [`server_layer`], tonic's codec decodes them, and nothing is measured.
pub fn receive(
    mut request: Request<Streaming<PutChunkRequest>>,
    meter: LinkMeter,
) -> BoxStream<'static, Result<PutChunkRequest, Status>> {
    match take_detached(request.extensions_mut()) {
        Some(body) => decode(body, Some(meter)),
        None => request.into_inner().boxed(),
    }
}

fn body_of(parts: impl Stream<Item = Bytes> + Send + 'static) -> Body {
    Body::new(StreamBody::new(
        parts.map(|part| Ok::<_, Status>(Frame::data(part))),
    ))
}

/// Encodes `message` with `payload` as its `field`. Returns the bytes before the payload, and the payload if
/// there is one.
fn encode<M: Message>(message: &M, field: u32, payload: Bytes) -> impl Iterator<Item = Bytes> + use<M> {
    let payload = Some(payload).filter(|payload| !payload.is_empty());
    let payload_bytes = payload
        .as_ref()
        .map_or(0, |payload| prost::encoding::bytes::encoded_len(field, payload));
    let length = message.encoded_len() + payload_bytes;
    let mut head = Vec::with_capacity(PREFIX_BYTES + length - payload.as_ref().map_or(0, Bytes::len));
    head.put_u8(0);
    head.put_u32(length as u32);
    message.encode(&mut head).expect("a vector grows as needed");
    if let Some(payload) = &payload {
        encode_key(field, WireType::LengthDelimited, &mut head);
        encode_varint(payload.len() as u64, &mut head);
    }
    std::iter::once(head.into()).chain(payload)
}

fn decode<M: Message + Default + 'static>(body: Body, meter: Option<LinkMeter>) -> ReplyStream<M> {
    let reader = Reader {
        body,
        meter,
        unread: Bytes::new(),
    };
    let next = |mut reader: Reader| async move {
        match reader.next_message().await {
            // As in tonic, a stream that the other side has cancelled simply ends.
            Err(status) if status.code() == Code::Cancelled => Ok(None),
            next => Ok(next?.map(|message| (message, reader))),
        }
    };
    stream::try_unfold(reader, next).fuse().boxed()
}

struct Reader {
    body: Body,
    meter: Option<LinkMeter>,
    /// The rest of the latest frame.
    unread: Bytes,
}

impl Reader {
    async fn next_message<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        if !self.has_more().await? {
            return Ok(None);
        }
        let mut prefix = [0; PREFIX_BYTES];
        self.fill(&mut prefix).await?;
        let is_compressed = prefix[0] != 0;
        let length = (&prefix[1..]).get_u32() as usize;
        if is_compressed {
            return Err(Status::unimplemented("chunks must be sent without compression"));
        }
        if length > MESSAGE_BYTES_MAX {
            let reason = format!("the message has {length} bytes; the maximum is {MESSAGE_BYTES_MAX}");
            return Err(Status::out_of_range(reason));
        }
        let transfer = self.meter.as_ref().map(|meter| meter.begin(length));
        let head_bytes = length.checked_sub(BUFFER_BYTES).unwrap_or(length);
        let mut head = Vec::with_capacity(head_bytes);
        while head.len() < head_bytes {
            head.extend_from_slice(&self.next_part(head_bytes - head.len()).await?);
        }
        let mut tail = Bytes::new();
        if head_bytes < length {
            let mut buffer = ChunkBuffer::take();
            self.fill(&mut buffer).await?;
            tail = buffer.freeze();
        }
        if let Some(transfer) = transfer {
            transfer.complete();
        }
        let message = M::decode(Bytes::from(head).chain(tail));
        message
            .map(Some)
            .map_err(|error| Status::internal(error.to_string()))
    }

    async fn fill(&mut self, mut buffer: &mut [u8]) -> Result<(), Status> {
        while !buffer.is_empty() {
            let part = self.next_part(buffer.len()).await?;
            buffer.put_slice(&part);
        }
        Ok(())
    }

    /// Returns the next bytes of a message.
    async fn next_part(&mut self, bytes_max: usize) -> Result<Bytes, Status> {
        if !self.has_more().await? {
            return Err(Status::internal("the stream ended in the middle of a message"));
        }
        Ok(self.unread.split_to(self.unread.len().min(bytes_max)))
    }

    /// Waits until there are unread bytes, or the body has ended.
    async fn has_more(&mut self) -> Result<bool, Status> {
        while self.unread.is_empty() {
            let Some(frame) = self.body.frame().await.transpose()? else {
                return Ok(false);
            };
            match frame.trailers_ref().and_then(Status::from_header_map) {
                Some(status) if status.code() != Code::Ok => return Err(status),
                _ => self.unread = frame.into_data().unwrap_or_default(),
            }
        }
        Ok(true)
    }
}

/// Returns the HTTP/2 settings of a connection to a node. Fails if `address` is not a valid authority of a
/// URI.
pub fn endpoint(address: &str, ping_interval: Duration, is_bulk: bool) -> Result<Endpoint, transport::Error> {
    // With `https` tonic would do the handshake itself.
    Ok(Endpoint::from_shared(format!("http://{address}"))?
        .http2_keep_alive_interval(ping_interval)
        .keep_alive_timeout(quorumfs_flow::Watched::PING_TIMEOUT)
        .keep_alive_while_idle(true)
        // With the default windows, 1 MiB messages were measured at half the throughput.
        .initial_stream_window_size(is_bulk.then_some(8 << 20))
        .initial_connection_window_size(is_bulk.then_some(32 << 20))
        .max_frame_size(is_bulk.then_some(256 << 10)))
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;
    use futures::{FutureExt as _, TryStreamExt as _};
    use quorumfs_proto::{Chunk, ChunkId, SessionId};

    use super::*;

    const PAGE_BYTES: usize = 4096;

    fn chunk(length: usize) -> PutChunkRequest {
        let id = ChunkId {
            session: SessionId(7),
            counter: length as u64,
        };
        let payload = Vec::from_iter((0..length).map(|at| (at % 251) as u8));
        PutChunkRequest {
            inode: 9,
            ..(&Chunk::new(id, payload.into()).unwrap()).into()
        }
    }

    fn chunks() -> Vec<PutChunkRequest> {
        vec![
            chunk(1),
            PutChunkRequest::default(),
            chunk(BUFFER_BYTES),
            chunk(5_000),
        ]
    }

    fn encoded(mut chunk: PutChunkRequest) -> impl Iterator<Item = Bytes> {
        let payload = std::mem::take(&mut chunk.payload);
        encode(&chunk, PUT_PAYLOAD_FIELD, payload)
    }

    fn decoded(bytes: &[u8], frame_bytes: usize) -> Result<Vec<PutChunkRequest>, Code> {
        let frames = Vec::from_iter(bytes.chunks(frame_bytes).map(Bytes::copy_from_slice));
        block_on(decode(body_of(stream::iter(frames)), None).try_collect()).map_err(|status| status.code())
    }

    #[test]
    fn chunks_survive_any_framing() {
        let bytes = Vec::from_iter(chunks().into_iter().flat_map(encoded).flatten());
        for frame_bytes in [3, 1_000, 1 << 20] {
            let received = decoded(&bytes, frame_bytes).unwrap();
            assert_eq!(received, chunks());
            assert_eq!(received[2].payload.as_ptr().addr() % PAGE_BYTES, 0);
        }
    }

    #[test]
    fn either_side_may_use_the_ordinary_codec() {
        let mut ordinary = Vec::new();
        for chunk in chunks() {
            ordinary.put_u8(0);
            ordinary.put_u32(chunk.encoded_len() as u32);
            ordinary.extend(chunk.encode_to_vec());
        }
        assert_eq!(decoded(&ordinary, 100), Ok(chunks()));
        let body = body_of(stream::iter(chunks().into_iter().flat_map(encoded)));
        let decoder = tonic_prost::ProstDecoder::<PutChunkRequest>::default();
        let received: Vec<_> =
            block_on(Streaming::new_request(decoder, body, None, None).try_collect()).unwrap();
        assert_eq!(received, chunks());
    }

    #[test]
    fn a_payload_is_sent_without_a_copy() {
        let chunk = chunk(PAGE_BYTES);
        assert_eq!(
            encoded(chunk.clone()).last().unwrap().as_ptr(),
            chunk.payload.as_ptr()
        );
    }

    #[test]
    fn ready_responses_share_a_frame() {
        let mut lengths = [PAGE_BYTES; 14];
        lengths[10] = 1 << 20;
        let sent = Vec::from_iter(lengths.iter().map(|length| GetChunkResponse {
            payload: chunk(*length).payload,
            ..GetChunkResponse::default()
        }));
        // The last frame must not wait for a further response.
        let responses = stream::iter(sent.clone()).map(Ok).chain(stream::pending());
        let mut body = take_detached(response(responses.boxed()).extensions_mut()).unwrap();
        let ready = std::iter::from_fn(|| body.frame().now_or_never()?);
        let frames = Vec::from_iter(ready.map(|frame| frame.unwrap().into_data().unwrap()));
        let pages = Vec::from_iter(frames.iter().map(|frame| frame.len() / PAGE_BYTES));
        assert_eq!(pages, [8, 2, 256, 3]);
        assert_eq!(frames[2].as_ptr(), sent[10].payload.as_ptr());
        let decoder = tonic_prost::ProstDecoder::<GetChunkResponse>::default();
        let received = Streaming::new_request(decoder, body_of(stream::iter(frames)), None, None);
        assert_eq!(block_on(received.try_collect::<Vec<_>>()).unwrap(), sent);
    }

    #[test]
    fn the_status_that_ends_responses_reaches_the_reader() {
        let sent = [
            Ok(GetChunkResponse::default()),
            Err(Status::unauthenticated("revoked")),
        ];
        let body = take_detached(response(stream::iter(sent).boxed()).extensions_mut()).unwrap();
        let received = block_on(decode::<GetChunkResponse>(body, None).collect::<Vec<_>>());
        let codes = received
            .into_iter()
            .map(|next| next.err().map(|status| status.code()));
        assert_eq!(Vec::from_iter(codes), [None, Some(Code::Unauthenticated)]);
    }

    #[test]
    fn truncated_compressed_oversized_and_malformed_messages_are_rejected() {
        let whole = Vec::from_iter(encoded(chunk(100)).flatten());
        for length in 1..whole.len() {
            assert_eq!(decoded(&whole[..length], 7), Err(Code::Internal));
        }
        assert_eq!(decoded(&[1, 0, 0, 0, 0], 7), Err(Code::Unimplemented));
        assert_eq!(decoded(&[0, 255, 255, 255, 255], 7), Err(Code::OutOfRange));
        assert_eq!(decoded(&[0, 0, 0, 0, 1, 255], 7), Err(Code::Internal));
    }
}
