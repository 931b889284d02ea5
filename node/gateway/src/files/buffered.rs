//! The one reader of request bodies that are kept in memory as a whole.
//!
//! Invariants: before it reads more than [`UNRESERVED_BYTES_MAX`] and one frame, it reserves the memory for
//! the whole body and for its parsed form. A sender keeps that memory from waiting requests only as long as
//! it keeps up a pace, so trickling bytes does not help.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::RequestExt as _;
use axum::body::{Body, HttpBody as _};
use axum::extract::{FromRequest, Request, State};
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;

use super::Service;
use super::budget::{Purpose, Reservation, TRANSFER_BYTES, exhausted};
use super::error::ApiError;
use super::upload_body::UploadBody;
use crate::connections::{ClientProgress, ClientTimeouts};

/// Such a body counts as memory of its connection, so that an administrator never waits behind large ones.
const UNRESERVED_BYTES_MAX: usize = super::SMALL_BYTES_MAX;
/// A sender counts as stalled while it sends less than this.
const STEP_BYTES: usize = 1 << 20;

/// Reads `body`, which the caller must have limited in size. `parsing_bytes` estimates the
/// memory of the parsed form for a given size. Without a `service`, only a small body can be read.
pub(crate) async fn read(
    body: Body,
    announced_bytes: Option<u64>,
    parsing_bytes: fn(usize) -> usize,
    service: Option<&Service>,
    progress: &Arc<ClientProgress>,
) -> Result<(Vec<u8>, Option<Reservation>), ApiError> {
    let length = announced_bytes.or(body.size_hint().exact());
    let expected_bytes = length.map_or(TRANSFER_BYTES, |length| length as usize);
    let memory_bytes = |bytes: usize| bytes + parsing_bytes(bytes);
    let mut body = UploadBody::new(body, announced_bytes, Arc::clone(progress));
    // Only a waiting request ends a sender that is slow, but not silent.
    let timeouts = ClientTimeouts {
        close_after: Duration::MAX,
        ..progress.timeouts()
    };
    let pace = Arc::new(ClientProgress::new(timeouts, progress.address(), None));
    let mut bytes = Vec::new();
    let mut memory: Option<Reservation> = None;
    if !body.fits_in(UNRESERVED_BYTES_MAX).await? {
        let service = service.ok_or_else(|| ApiError::internal("the route has no memory for its body"))?;
        let reserving = service
            .memory
            .reserve(Purpose::Document, memory_bytes(expected_bytes), &pace);
        let reserved = tokio::time::timeout(service.node.request_timeout, reserving).await;
        memory = Some(reserved.map_err(|_| exhausted())?);
        bytes.reserve_exact(expected_bytes);
    }
    loop {
        let goal = bytes.len() + STEP_BYTES;
        let step = pace.wait_for_client(async {
            while bytes.len() < goal
                && let Some(frame) = body.next_frame().await?
            {
                // Only a body of unknown length outgrows its reservation.
                if let Some(memory) = &memory {
                    memory.grow_to(memory_bytes(bytes.len() + frame.len()))?;
                }
                bytes.extend_from_slice(&frame);
            }
            Ok::<_, ApiError>(())
        });
        step.await.ok_or_else(ApiError::body_timeout)??;
        if bytes.len() < goal {
            return Ok((bytes, memory));
        }
    }
}

/// Extracts the body of a request, up to the `DefaultBodyLimit` of its route.
pub struct Buffered(pub Bytes);

impl<S: Sync> FromRequest<S> for Buffered {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Buffered, ApiError> {
        let (head, body) = request.with_limited_body().into_parts();
        let held = head.extensions.get::<Arc<BodyMemory>>();
        let service = held.map(|held| &*held.service);
        let timeouts = service.map(|service| service.node.timeouts).unwrap_or_default();
        // A list of short strings grows most. The routes with larger bodies decode one item at a time.
        let parsing_bytes = |bytes: usize| 16 * bytes.min(1 << 20);
        let (bytes, memory) = read(
            body,
            None,
            parsing_bytes,
            service,
            &ClientProgress::of(&head, timeouts),
        )
        .await?;
        if let Some(held) = held {
            held.memory.get_or_init(|| memory);
        }
        Ok(Buffered(bytes.into()))
    }
}

/// The memory of a request's [`Buffered`] body.
struct BodyMemory {
    service: Arc<Service>,
    memory: OnceLock<Option<Reservation>>,
}

/// Keeps the memory of a [`Buffered`] body reserved until its handler, which has the parsed form, returns.
pub(crate) async fn hold_memory(
    State(service): State<Arc<Service>>,
    mut request: Request,
    next: Next,
) -> Response {
    let memory = OnceLock::new();
    let held = Arc::new(BodyMemory { service, memory });
    request.extensions_mut().insert(Arc::clone(&held));
    next.run(request).await
}
