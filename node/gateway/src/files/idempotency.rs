//! `Idempotency-Key`: an upload that is repeated with the same key gets the response of the first one.
//!
//! The cache is local to this node and lost with the process. It saves a client a second upload after a lost
//! response; it does not replace `If-None-Match: *`. Only successful uploads are cached.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;

use super::error::{ApiError, ErrorCode};

/// The maximum key length. A UUID takes 36 bytes, and a hexadecimal SHA-256 takes 64.
pub(crate) const KEY_BYTES_MAX: usize = 255;

/// The maximum number of cached responses, which take a few MiB with typical paths. The oldest is evicted
/// first.
const REPLIES_MAX: usize = 10_000;

/// The path and size of an upload, which must match when its key is used again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Subject {
    /// The path, decoded.
    pub(crate) path: Vec<u8>,
    /// The value of `Content-Length`; `None` for a body of unknown length.
    pub(crate) size_bytes: Option<u64>,
}

/// The cached responses of a node.
#[derive(Debug)]
pub(crate) struct IdempotencyCache<Reply>(Mutex<State<Reply>>);

#[derive(Debug)]
struct State<Reply> {
    known: HashMap<String, (Subject, Option<Reply>)>,
    /// Keys with a response, oldest first.
    completed: VecDeque<String>,
    responses_max: usize,
}

/// The state of a key.
pub(crate) enum Lookup<Reply> {
    /// The key is new: the caller performs the upload and reports its result.
    New(PendingUpload<Reply>),
    /// The response to the first upload.
    Done(Reply),
}

impl<Reply: Clone> IdempotencyCache<Reply> {
    pub(crate) fn new() -> IdempotencyCache<Reply> {
        IdempotencyCache::with_capacity(REPLIES_MAX)
    }

    fn with_capacity(responses_max: usize) -> IdempotencyCache<Reply> {
        IdempotencyCache(Mutex::new(State {
            known: HashMap::new(),
            completed: VecDeque::new(),
            responses_max,
        }))
    }

    /// Looks up `key` and, if it is new, reserves it until the returned guard is completed or dropped.
    ///
    /// # Errors
    /// 422 if the key belongs to another path or size, 409 if the first upload is in progress.
    pub(crate) fn begin(
        self: &Arc<IdempotencyCache<Reply>>,
        key: &str,
        subject: Subject,
    ) -> Result<Lookup<Reply>, ApiError> {
        let mut memory = self.0.lock();
        match memory.known.get(key) {
            None => {
                memory.known.insert(key.to_string(), (subject, None));
                Ok(Lookup::New(PendingUpload {
                    memory: Arc::clone(self),
                    key: key.to_string(),
                }))
            }
            Some((first, _)) if *first != subject => Err(ErrorCode::IdempotencyKeyReused
                .because("this Idempotency-Key was used for an upload with another path or size")
                .hint("use a new key for each upload, and the same key only to repeat one")),
            Some((_, None)) => Err(ErrorCode::UploadUnderWay
                .because("an upload with this Idempotency-Key is in progress")
                .hint("repeat the request when the first one has ended")),
            Some((_, Some(response))) => Ok(Lookup::Done(response.clone())),
        }
    }
}

/// The first upload of a key. Dropping it without a response, because the upload failed, frees the key.
#[derive(Debug)]
pub(crate) struct PendingUpload<Reply> {
    memory: Arc<IdempotencyCache<Reply>>,
    key: String,
}

impl<Reply> PendingUpload<Reply> {
    /// Stores the response of a successful upload.
    pub(crate) fn complete(self, response: Reply) {
        let mut memory = self.memory.0.lock();
        if let Some((_, slot)) = memory.known.get_mut(&self.key) {
            *slot = Some(response);
        }
        memory.completed.push_back(self.key.clone());
        if memory.completed.len() > memory.responses_max
            && let Some(oldest) = memory.completed.pop_front()
        {
            memory.known.remove(&oldest);
        }
    }
}

impl<Reply> Drop for PendingUpload<Reply> {
    fn drop(&mut self) {
        let mut memory = self.memory.0.lock();
        if matches!(memory.known.get(&self.key), Some((_, None))) {
            memory.known.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subject(size_bytes: u64) -> Subject {
        Subject {
            path: b"a".to_vec(),
            size_bytes: Some(size_bytes),
        }
    }

    fn fresh(memory: &Arc<IdempotencyCache<u32>>, key: &str) -> PendingUpload<u32> {
        match memory.begin(key, subject(1)) {
            Ok(Lookup::New(pending)) => pending,
            _ => panic!("{key} is not fresh"),
        }
    }

    fn error(memory: &Arc<IdempotencyCache<u32>>, key: &str, size_bytes: u64) -> u16 {
        match memory.begin(key, subject(size_bytes)) {
            Err(error) => error.status.as_u16(),
            Ok(_) => panic!("{key} was not refused"),
        }
    }

    #[test]
    fn repeated_key_gets_first_response() {
        let memory = Arc::new(IdempotencyCache::with_capacity(10));
        let first = fresh(&memory, "k");
        assert_eq!(error(&memory, "k", 1), 409, "under way");
        first.complete(42);
        assert!(matches!(memory.begin("k", subject(1)), Ok(Lookup::Done(42))));
        assert_eq!(error(&memory, "k", 2), 422, "another size");
    }

    #[test]
    fn a_failure_frees_the_key() {
        let memory = Arc::new(IdempotencyCache::with_capacity(10));
        drop(fresh(&memory, "k"));
        fresh(&memory, "k");
    }

    #[test]
    fn the_oldest_answer_is_forgotten_first() {
        let memory = Arc::new(IdempotencyCache::with_capacity(2));
        for (response, key) in ["a", "b", "c"].into_iter().enumerate() {
            fresh(&memory, key).complete(response as u32);
        }
        assert!(matches!(memory.begin("b", subject(1)), Ok(Lookup::Done(1))));
        assert!(matches!(memory.begin("c", subject(1)), Ok(Lookup::Done(2))));
        fresh(&memory, "a");
    }
}
