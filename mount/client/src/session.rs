//! The session of this client, and its replacement after the cluster has ended it.
//!
//! Invariants: lanes, sequence numbers and chunk counters belong to one [`Epoch`] and end with it; nothing of
//! it is sent under another session. There is one current epoch; the next begins when `keep_alive` has opened
//! its session.
//!
//! This module uses the call stream, but does not know mutations.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use quorumfs_proto::command::Predecessor;
use quorumfs_proto::{ClientResponse, FsError, Refusal, SessionClient, SessionId, SessionSecret, Sha256};
use tokio::sync::{SetOnce, watch};

use crate::calls::{Calls, describe_reply};
use crate::chunk::SessionChunks;
use crate::lanes::Lanes;
use crate::leader_link::LeaderLink;
use crate::options::FENCED;

/// One session of the client, from its opening to its end.
#[derive(Debug)]
pub(crate) struct Epoch {
    pub(crate) session: SessionId,
    /// Authenticates the session.
    pub(crate) secret: SessionSecret,
    /// Number of the session among those of this client, starting at 1.
    pub(crate) generation: u64,
    pub(crate) lanes: Arc<Lanes>,
    pub(crate) chunks: Arc<SessionChunks>,
    lost: SetOnce<()>,
}

impl Epoch {
    pub(crate) fn is_lost(&self) -> bool {
        self.lost.initialized()
    }

    fn as_predecessor(&self) -> Predecessor {
        Predecessor {
            session: self.session,
            key: Sha256::of(&self.secret.0),
            sent: self.lanes.sent(),
        }
    }
}

/// The consecutive sessions of one client.
#[derive(Debug)]
pub(crate) struct Sessions {
    client: SessionClient,
    current: watch::Sender<Arc<Epoch>>,
    /// The sessions that are not known to be resumed, and the newest one, which may not be current yet.
    line: Mutex<(Vec<Predecessor>, Arc<Epoch>)>,
    /// Whether the last session is being ended on purpose.
    is_closing: AtomicBool,
}

impl Sessions {
    /// Opens the first session.
    ///
    /// # Errors
    /// The reason that the leader gave, or `None` if the client is being closed.
    pub(crate) async fn open(
        calls: &LeaderLink<Calls>,
        client: SessionClient,
    ) -> Result<Sessions, Option<String>> {
        let epoch = open_new(calls, &client, 1).await?;
        tracing::info!(session = %epoch.session, "opened a session");
        Ok(Sessions {
            client,
            line: Mutex::new((Vec::new(), epoch.clone())),
            current: watch::Sender::new(epoch),
            is_closing: AtomicBool::new(false),
        })
    }

    pub(crate) fn current(&self) -> Arc<Epoch> {
        self.current.borrow().clone()
    }

    /// Returns the current epoch; while it is lost, waits for the next.
    pub(crate) async fn wait_until_open(&self) -> Arc<Epoch> {
        let mut epochs = self.current.subscribe();
        let epoch = epochs.wait_for(|epoch| !epoch.is_lost()).await;
        epoch.expect("the sender lives as long as self").clone()
    }

    /// Records that the session is being closed deliberately, so that its loss is not logged.
    pub(crate) fn begin_close(&self) {
        self.is_closing.store(true, Ordering::Release);
    }

    /// Marks `epoch` as lost, because the cluster does not know its session or one of its mutations ended
    /// without a result.
    pub(crate) fn mark_lost(&self, epoch: &Epoch, reason: &str) {
        if epoch.lost.set(()).is_ok() {
            if !self.is_closing.load(Ordering::Acquire) {
                tracing::warn!(session = %epoch.session, reason, "the session was lost");
            }
            epoch.lanes.close();
        }
    }

    /// Waits until the current session is lost. Returns immediately if it is already lost and has not been
    /// replaced yet.
    pub(crate) async fn wait_for_loss(&self) {
        self.current().lost.wait().await;
    }

    /// Opens the session that will replace the lost one. Other calls go on waiting until [`Sessions::begin`].
    ///
    /// # Errors
    /// As [`Sessions::open`].
    pub(crate) async fn open_next(&self, calls: &LeaderLink<Calls>) -> Result<Arc<Epoch>, Option<String>> {
        let generation = self.current().generation + 1;
        let epoch = open_new(calls, &self.client, generation).await?;
        tracing::warn!(session = %epoch.session, generation, "opened a new session");
        let (earlier, newest) = &mut *self.line.lock();
        earlier.push(std::mem::replace(newest, epoch.clone()).as_predecessor());
        Ok(epoch)
    }

    /// Returns the sessions that the newest one has yet to resume.
    pub(crate) fn unresumed(&self) -> Vec<Predecessor> {
        self.line.lock().0.clone()
    }

    pub(crate) fn set_unresumed(&self, sessions: Vec<Predecessor>) {
        self.line.lock().0 = sessions;
    }

    /// Returns the sessions that a successor of the newest one must resume.
    pub(crate) fn line(&self) -> Vec<Predecessor> {
        let (earlier, newest) = &*self.line.lock();
        Vec::from_iter(earlier.iter().cloned().chain([newest.as_predecessor()]))
    }

    /// Makes `epoch` the current one.
    pub(crate) fn begin(&self, epoch: Arc<Epoch>) {
        self.current.send_replace(epoch);
    }
}

/// Opens a session with a random id and secret.
async fn open_new(
    calls: &LeaderLink<Calls>,
    client: &SessionClient,
    generation: u64,
) -> Result<Arc<Epoch>, Option<String>> {
    loop {
        let session = SessionId(rand::random_range(1..=u64::MAX));
        let secret = SessionSecret(rand::random());
        return match calls.open_session(session, secret, client).await.ok_or(None)? {
            ClientResponse::Session(_) => {
                calls.cluster().set_session(session, secret);
                Ok(Arc::new(Epoch {
                    session,
                    secret,
                    generation,
                    lanes: Lanes::new(session),
                    chunks: SessionChunks::new(session),
                    lost: SetOnce::new(),
                }))
            }
            ClientResponse::Outcome(Err(FsError::AccessDenied)) => {
                calls.cluster().deny(FENCED);
                Err(None)
            }
            // An earlier attempt opened the session, and it expired while this machine was unreachable.
            ClientResponse::Refused(Refusal::UnknownSession) => continue,
            ClientResponse::Refused(Refusal::Invalid { reason }) => Err(Some(reason)),
            reply => Err(Some(format!("unexpected reply: {}", describe_reply(&reply)))),
        };
    }
}
