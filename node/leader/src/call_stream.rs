//! Per-stream state of a client: the sessions that the stream may act for, and the channels for notices to
//! the client.
//!
//! A client authenticates its session once per stream, with the secret that it opened the session with. The
//! metadata stores the secret's digest. Certificates are not used for this, because they can be renewed
//! during a session.
//!
//! A call on a stream that has not presented the secret is rejected. A stream remembers at most four
//! sessions.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use quorumfs_proto::lease::Recall;
use quorumfs_proto::{Attributes, InodeNumber, Refusal, SessionId, SessionSecret, Sha256};
use quorumfs_wire as wire;
use subtle::ConstantTimeEq as _;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};

use crate::client_connection::ClientConnection;
use quorumfs_metadata::{Failure, MetadataStore, SessionKey, TokenId};

/// Maximum number of sessions that one stream may claim. A client has one at a time, and opens another if it
/// loses that one.
const CLAIMS_MAX: usize = 4;
/// Maximum number of notices queued per stream, sized for the usual number of other clients' commands in
/// flight. If a session does not read its notices, its leases expire.
const NOTICES_QUEUED_MAX: usize = 1024;

/// Maximum number of concurrent calls per stream.
pub const CALLS_PER_STREAM_MAX: usize = 512;
/// Maximum number of those calls that may wait for other mounts. A client keeps fewer in flight, but the
/// calls that it has abandoned go on waiting here. The rest is reserved for answers to recalls, which those
/// other mounts may be waiting for in turn.
const WAITING_CALLS_MAX: usize = CALLS_PER_STREAM_MAX - 64;

/// The state of one client's call stream.
pub struct CallStream {
    /// At most one for each session, oldest first.
    claims: Mutex<Vec<Claim>>,
    /// The most recently authenticated session, or 0.
    proven: AtomicU64,
    connection: Option<ClientConnection>,
    /// The client's mount token. With one, the stream can act only for sessions that were opened with it.
    token: Option<TokenId>,
    /// Whether the client is connected directly, without a proxy.
    is_direct: AtomicBool,
    nudges: mpsc::Sender<()>,
    notices: mpsc::Sender<Notice>,
    waiting: Semaphore,
}

/// An unsolicited message from the leader to a client.
#[derive(Debug)]
pub enum Notice {
    /// Leases are recalled. The client may cache these new attributes of recalled directories.
    Recall(Recall, Vec<Attributes>),
    /// A request to commit, with its occasion.
    Request(Recall, Occasion),
    /// The locks on a file have changed.
    ChangedLocks(InodeNumber),
    /// The members or the placement have changed.
    Cluster(wire::ClusterView),
    /// Placement groups have changed.
    Groups(wire::GroupUpdate),
}

/// The reason for a [`Notice::Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Occasion {
    /// A snapshot is taken, or a mount is about to lose its access.
    Commit,
    /// A node is stopping, and the quorum may end with it.
    Stop,
    /// A late change would remove these files.
    LateRemoval(Vec<InodeNumber>),
}

/// The receivers for a stream's unsolicited messages.
pub struct Notices {
    /// Requests for a keep-alive.
    pub nudges: mpsc::Receiver<()>,
    /// All other notices, in order.
    pub notices: mpsc::Receiver<Notice>,
}

/// A client's claim to own a session.
struct Claim {
    session: SessionId,
    key: SessionKey,
}

impl CallStream {
    /// Creates an unauthenticated stream and the receivers for its notices.
    pub fn new(connection: Option<ClientConnection>, token: Option<TokenId>) -> (CallStream, Notices) {
        // One pending keep-alive request is enough.
        let (nudges, nudged) = mpsc::channel(1);
        let (notices, noticed) = mpsc::channel(NOTICES_QUEUED_MAX);
        let stream = CallStream {
            claims: Mutex::default(),
            proven: AtomicU64::new(0),
            connection,
            token,
            is_direct: AtomicBool::new(false),
            nudges,
            notices,
            waiting: Semaphore::new(WAITING_CALLS_MAX),
        };
        let receivers = Notices {
            nudges: nudged,
            notices: noticed,
        };
        (stream, receivers)
    }

    /// Admits a call that may wait for other mounts, until the permit is dropped.
    ///
    /// # Errors
    /// [`Refusal`] if too many are waiting. The client then repeats the call.
    pub fn admit_waiting(&self) -> Result<SemaphorePermit<'_>, Refusal> {
        let permit = self.waiting.try_acquire();
        permit.map_err(|_| Refusal::unavailable("too many calls of this client are waiting"))
    }

    /// Records the session and secret that the client presents.
    pub fn hello(&self, hello: &wire::SessionHello) {
        self.claim(SessionId(hello.session), &hello.secret);
    }

    /// Records the claim to a session that is being opened on this stream, and returns the key to store for
    /// it.
    pub fn key_of_new(&self, session: SessionId, secret: &SessionSecret) -> SessionKey {
        self.claim(session, &secret.0)
    }

    fn claim(&self, session: SessionId, secret: &[u8]) -> SessionKey {
        let key = SessionKey {
            secret: Sha256::of(secret),
            certificate: None,
        };
        let mut claims = self.claims.lock();
        claims.retain(|claim| claim.session != session);
        if claims.len() >= CLAIMS_MAX {
            claims.remove(0);
        }
        claims.push(Claim {
            session,
            key: key.clone(),
        });
        key
    }

    /// Checks against this node's metadata whether the stream may act for `session`. The outer error is a
    /// storage failure.
    pub fn authenticate(
        &self,
        metadata: &MetadataStore,
        session: SessionId,
    ) -> Result<Result<(), Refusal>, Failure> {
        // A session's key never changes, so the result can be cached.
        if session.0 != 0 && self.proven.load(Ordering::Relaxed) == session.0 {
            return Ok(Ok(()));
        }
        let view = metadata.view();
        if view.session(session)?.is_none() {
            return Ok(Err(Refusal::UnknownSession));
        }
        let has_same_token = view.session_token(session) == self.token;
        match view.session_key(session)? {
            Some(key) if has_same_token && self.shows(session, &key) => {
                self.proven.store(session.0, Ordering::Relaxed)
            }
            // The first releases stored no keys. Their sessions only wait to expire.
            None => return Ok(Err(Refusal::UnknownSession)),
            _ => {
                return Ok(Err(Refusal::Invalid {
                    reason: format!("session {session} belongs to another client"),
                }));
            }
        }
        Ok(Ok(()))
    }

    /// Whether this stream has presented the session's secret. The comparison runs in constant time.
    pub fn shows(&self, session: SessionId, key: &SessionKey) -> bool {
        let claims = self.claims.lock();
        let claim = claims.iter().find(|claim| claim.session == session);
        claim.is_some_and(|claim| claim.key.secret.0.ct_eq(&key.secret.0).into())
    }

    /// Detects a proxy by comparing the client's local socket `addresses` with the connection's peer address.
    pub fn comes_from(&self, addresses: &[String]) {
        let is_direct = self
            .connection
            .as_ref()
            .is_some_and(|connection| connection.comes_from(addresses));
        self.is_direct.store(is_direct, Ordering::Relaxed);
    }

    /// Whether the client is known to be connected without a proxy.
    pub fn is_direct(&self) -> bool {
        self.is_direct.load(Ordering::Relaxed)
    }

    /// Returns the mount token that confines the client.
    pub fn token(&self) -> Option<TokenId> {
        self.token
    }

    /// Returns the connection that carries this stream.
    pub fn connection(&self) -> Option<&ClientConnection> {
        self.connection.as_ref()
    }

    /// Returns a sender of keep-alive requests that works until the stream ends.
    pub fn nudges(&self) -> mpsc::WeakSender<()> {
        self.nudges.downgrade()
    }

    /// Returns a sender of notices that works until the stream ends.
    pub fn notices(&self) -> mpsc::WeakSender<Notice> {
        self.notices.downgrade()
    }

    /// Whether `notices` belongs to this stream.
    pub fn sends(&self, notices: &mpsc::WeakSender<Notice>) -> bool {
        notices
            .upgrade()
            .is_some_and(|notices| notices.same_channel(&self.notices))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SESSION: SessionId = SessionId(7);
    const SECRET: SessionSecret = SessionSecret([1; 32]);

    fn hello(secret: &[u8]) -> wire::SessionHello {
        wire::SessionHello {
            session: SESSION.0,
            secret: bytes::Bytes::copy_from_slice(secret),
        }
    }

    #[test]
    fn session_is_authenticated_by_secret() {
        let certificate = Some(Sha256::of(b"certificate"));
        let (opened, _) = CallStream::new(None, None);
        let key = opened.key_of_new(SESSION, &SECRET);
        assert!(opened.shows(SESSION, &key));

        let (other, _) = CallStream::new(None, None);
        assert!(!other.shows(SESSION, &key), "nothing was shown");
        other.hello(&hello(&[2; 32]));
        assert!(!other.shows(SESSION, &key), "another secret");
        other.hello(&hello(&SECRET.0));
        assert!(other.shows(SESSION, &key));
        assert!(
            other.shows(SESSION, &SessionKey { certificate, ..key }),
            "opened by an earlier program"
        );
    }

    #[test]
    fn claims_are_bounded_and_the_oldest_go() {
        let (stream, _) = CallStream::new(None, None);
        let keys: Vec<SessionKey> = (1..=2 * CLAIMS_MAX as u64)
            .map(|session| stream.key_of_new(SessionId(session), &SECRET))
            .collect();
        let shown = (1..=keys.len()).filter(|at| stream.shows(SessionId(*at as u64), &keys[at - 1]));
        assert_eq!(shown.count(), CLAIMS_MAX);
        assert!(stream.shows(SessionId(keys.len() as u64), keys.last().unwrap()));
    }
}
