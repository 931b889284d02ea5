//! Hashes and verifies the passwords of users and of share links, with Argon2id.
//!
//! Invariants:
//! - At most [`HASHES_MAX`] hashes are computed at a time, at a low priority.
//! - A wrong password delays only the next attempts from the same client, so nobody can lock a user out from
//!   elsewhere.
//! - No guess is answered faster than by a hash. A client that guesses wrong loses its cached result.
//! - A wrong password that its client repeats is no new guess: it waits for nobody, and delays nobody.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use argon2::Argon2;
use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher as _, PasswordVerifier as _};
use axum::http::header::RETRY_AFTER;
use axum::http::{Extensions, HeaderMap, HeaderValue};
use icu_normalizer::ComposingNormalizerBorrowed;
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use quorumfs_node_gateway::connections::{Activity, ClientAddress};
use quorumfs_node_gateway::files::authorship::forwarded_address;
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_proto::Sha256;
use subtle::ConstantTimeEq as _;
use tokio::sync::{OwnedMutexGuard, Semaphore, oneshot};
use tokio::time::sleep;

use super::presented::from_latin_1;

const CHARACTERS_MIN: usize = 8;
const BYTES_MAX: usize = 256;
/// Each takes 19 MiB of memory.
const HASHES_MAX: usize = 2;
const NICENESS: libc::c_int = 10;
/// After a wrong password, its client waits this long for the next attempt.
const CLIENT_PAUSE: Duration = Duration::from_secs(1);
/// The part of that pause which applies to all clients behind one address, because any can claim to be a
/// proxy.
const ADDRESS_PAUSE: Duration = Duration::from_millis(100);
/// The time for which an attempt waits for its turn.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// WebDAV clients send the password with every request, so a correct one is remembered for this long.
const CACHE_TIME: Duration = Duration::from_mins(5);
const CACHED_MAX: usize = 4096;

/// The sender of a password.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Client {
    address: Option<ClientAddress>,
    /// The address that a proxy reports.
    forwarded: Option<ClientAddress>,
}

impl Client {
    pub(crate) fn of(headers: &HeaderMap, extensions: &Extensions) -> Client {
        Client {
            address: extensions
                .get::<Arc<Activity>>()
                .map(|connection| connection.address()),
            forwarded: forwarded_address(headers),
        }
    }
}

/// Those whose attempts take turns.
#[derive(PartialEq, Eq, Hash)]
enum Queue {
    Client(Client),
    Address(Option<ClientAddress>),
}

/// The state of a node's password checks.
pub(crate) struct Passwords {
    hashes: Arc<Semaphore>,
    queues: Mutex<HashMap<Queue, Weak<tokio::sync::Mutex<()>>>>,
    /// By client and hash: a digest of the correct password, and when it was verified.
    verified: Cache<(Client, String), (Sha256, Instant)>,
    /// The digests of the wrong attempts of each client. They cover the hash, so they never become right.
    refused: Cache<(Client, Sha256), ()>,
}

impl Default for Passwords {
    fn default() -> Passwords {
        Passwords {
            hashes: Arc::new(Semaphore::new(HASHES_MAX)),
            queues: Mutex::default(),
            verified: Cache::new(CACHED_MAX),
            refused: Cache::new(CACHED_MAX),
        }
    }
}

/// Keyboards differ in how they compose accents.
fn normalized(password: &str) -> String {
    ComposingNormalizerBorrowed::new_nfc()
        .normalize(password)
        .into_owned()
}

/// Removes the white space that a file, a paste or a phone's keyboard adds.
fn trimmed(password: &str) -> &str {
    password.trim_matches(|character: char| character.is_whitespace() || character == '\u{feff}')
}

/// Returns the passwords that `sent` may stand for. Up to 0.6.0, passwords were stored untrimmed. A few texts
/// in ISO 8859-1, such as `ß§`, are also valid UTF-8.
fn readings(sent: &str) -> Vec<String> {
    let mut readings = vec![normalized(trimmed(sent)), normalized(sent)];
    readings.dedup();
    if !sent.is_ascii() {
        readings.push(normalized(trimmed(&from_latin_1(sent.as_bytes()))));
    }
    readings
}

fn new_hash(password: &str) -> String {
    let hashed = Argon2::default().hash_password_with_salt(password.as_bytes(), &rand::random::<[u8; 16]>());
    hashed.expect("the salt and the parameters are valid").to_string()
}

/// Takes as long without a `hash`, so that the time does not tell which users exist.
fn matches(hash: &str, password: &str) -> bool {
    match PasswordHash::new(hash) {
        Ok(hash) => Argon2::default()
            .verify_password(password.as_bytes(), &hash)
            .is_ok(),
        Err(_) => std::hint::black_box(new_hash(password)).is_empty(),
    }
}

impl Passwords {
    /// Runs `work` on a thread of its own, because the priority of a thread cannot be raised again.
    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let permit = self.hashes.clone().acquire_owned().await;
        let (sender, result) = oneshot::channel();
        let started = std::thread::Builder::new()
            .name("password".into())
            .spawn(move || {
                // SAFETY: the call takes no pointers. On Linux, it affects only this thread.
                unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICENESS) };
                let _ = sender.send(work());
                drop(permit);
            });
        started.map_err(|error| ApiError::unavailable(format!("cannot start a thread: {error}")))?;
        result
            .await
            .map_err(|_| ApiError::internal("cannot hash a password"))
    }

    /// Returns the hash of a new `password`, which must not match the `earlier` hash.
    pub(crate) async fn hash(&self, password: &str, earlier: Option<String>) -> Result<String, ApiError> {
        let readings = readings(password);
        let password = normalized(trimmed(password));
        if password.chars().count() < CHARACTERS_MIN || password.len() > BYTES_MAX {
            return Err(ErrorCode::InvalidPassword.because(format!(
                "a password must have at least {CHARACTERS_MIN} characters, and at most {BYTES_MAX} bytes"
            )));
        }
        let hashing = self.compute(move || {
            let is_repeated = earlier.is_some_and(|hash| readings.iter().any(|text| matches(&hash, text)));
            (!is_repeated).then(|| new_hash(&password))
        });
        let repeated = || ErrorCode::InvalidPassword.because("choose another password than your last one");
        hashing.await?.ok_or_else(repeated)
    }

    /// Whether `password` matches `hash`, which is that of the user `name` or of a link. Fails with 429 if
    /// the client has too many attempts waiting.
    pub(crate) async fn verify(
        self: &Arc<Self>,
        client: Client,
        name: &str,
        hash: Option<&str>,
        password: &str,
    ) -> Result<bool, ApiError> {
        let hash = hash.unwrap_or_default().to_string();
        // Without the name, a wrong password would count as repeated for all users who do not exist.
        let digest = Sha256::of(format!("{name:?}{hash}:{password}").as_bytes());
        let key = (client, hash.clone());
        if let Some(is_correct) = self.recall(&key, digest) {
            return Ok(is_correct);
        }
        let turn = tokio::time::timeout(WAIT_MAX, self.turn(Queue::Client(client))).await;
        let turn = turn.map_err(|_| too_many_attempts())?;
        if let Some(is_correct) = self.recall(&key, digest) {
            return Ok(is_correct);
        }
        let shared = tokio::time::timeout(WAIT_MAX, self.turn(Queue::Address(client.address))).await;
        let shared = shared.map_err(|_| too_many_attempts())?;
        let passwords = self.clone();
        let readings = readings(password);
        // This is a task, so that a client cannot skip its pause by disconnecting.
        let attempt = quorumfs_runtime::spawn(async move {
            let is_correct = passwords
                .compute(move || readings.iter().any(|password| matches(&hash, password)))
                .await?;
            if is_correct {
                passwords.verified.insert(key, (digest, Instant::now()));
            } else {
                passwords.refused.insert((client, digest), ());
                sleep(ADDRESS_PAUSE).await;
                drop(shared);
                sleep(CLIENT_PAUSE - ADDRESS_PAUSE).await;
            }
            drop(turn);
            Ok(is_correct)
        });
        attempt
            .await
            .map_err(|error| ApiError::internal(error.to_string()))?
    }

    /// Returns the earlier result of the attempt with `digest`, or `None` if it is a new guess.
    fn recall(&self, key: &(Client, String), digest: Sha256) -> Option<bool> {
        if self.refused.get(&(key.0, digest)).is_some() {
            return Some(false);
        }
        let is_same =
            |(known, at): (Sha256, Instant)| at.elapsed() < CACHE_TIME && known.0.ct_eq(&digest.0).into();
        let is_verified = self.verified.get(key).is_some_and(is_same);
        if !is_verified {
            self.verified.remove(key);
        }
        is_verified.then_some(true)
    }

    async fn turn(&self, queue: Queue) -> OwnedMutexGuard<()> {
        let lock = {
            let mut queues = self.queues.lock();
            queues.get(&queue).and_then(Weak::upgrade).unwrap_or_else(|| {
                let new = Arc::default();
                queues.retain(|_, lock| lock.strong_count() > 0);
                queues.insert(queue, Arc::downgrade(&new));
                new
            })
        };
        lock.lock_owned().await
    }
}

fn too_many_attempts() -> ApiError {
    ErrorCode::TooManyAttempts
        .because("too many wrong passwords have come from your address")
        .hint("try again in a minute, and look for a program that still has an old password")
        .header(RETRY_AFTER, HeaderValue::from(WAIT_MAX.as_secs()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(host: u8) -> Client {
        Client {
            address: Some(std::net::IpAddr::from([10, 0, 0, host]).into()),
            forwarded: None,
        }
    }

    #[tokio::test]
    async fn guesses_delay_only_their_sender_and_never_hit_the_cache() {
        let passwords = Arc::new(Passwords::default());
        let hash = passwords.hash("caf\u{e9} au lait", None).await.unwrap();
        passwords
            .hash("cafe\u{301} au lait", Some(hash.clone()))
            .await
            .unwrap_err();
        passwords.hash("short", None).await.unwrap_err();
        let verify = async |host, password| {
            passwords
                .verify(client(host), "anna", Some(&hash), password)
                .await
                .unwrap()
        };
        assert!(verify(1, "cafe\u{301} au lait").await);
        assert_eq!(passwords.verified.len(), 1);

        let guesser = passwords.turn(Queue::Client(client(1))).await;
        let mut guess = std::pin::pin!(verify(1, "wrong"));
        assert!(futures::poll!(&mut guess).is_pending());
        assert_eq!(passwords.verified.len(), 0);
        assert!(verify(2, "caf\u{e9} au lait").await);
        let began = Instant::now();
        drop(guesser);
        assert!(!guess.await && began.elapsed() >= CLIENT_PAUSE);
        assert!(!passwords.verify(client(3), "", None, "").await.unwrap());
    }

    #[tokio::test]
    async fn a_repeated_wrong_password_is_no_new_guess() {
        let passwords = Arc::new(Passwords::default());
        let hash = new_hash("the new one");
        let verify = |name, hash, password| passwords.verify(client(1), name, hash, password);
        assert!(!verify("anna", Some(&hash), "the old one").await.unwrap());
        assert!(!verify("nobody", None, "the old one").await.unwrap());
        assert!(verify("anna", Some(&hash), "the new one").await.unwrap());

        let _queue = passwords.turn(Queue::Client(client(1))).await;
        for (name, hash, password, known) in [
            ("anna", Some(hash.as_str()), "the old one", Some(false)),
            ("anna", Some(&hash), "the new one", Some(true)),
            ("nobody", None, "the old one", Some(false)),
            ("nobody else", None, "the old one", None),
            ("anna", Some("a later hash"), "the old one", None),
        ] {
            let result = futures::FutureExt::now_or_never(verify(name, hash, password));
            assert_eq!(result.map(Result::unwrap), known, "{name}: {password}");
        }
    }

    #[tokio::test]
    async fn passwords_match_however_they_were_pasted_or_encoded() {
        let passwords = Arc::new(Passwords::default());
        passwords.hash("  seven.. ", None).await.unwrap_err();
        let hash = passwords.hash("\u{feff}Gruß§ 2027 \r", None).await.unwrap();
        let earlier = new_hash("stored with a space ");
        let repeated = passwords.hash("stored with a space ", Some(earlier.clone()));
        repeated.await.unwrap_err();
        let in_latin_1 = str::from_utf8(b"Gru\xdf\xa7 2027").unwrap();
        for (hash, sent) in [
            (&hash, "Gruß§ 2027"),
            (&hash, "Gruß§ 2027 "),
            (&hash, in_latin_1),
            (&earlier, "stored with a space "),
        ] {
            let result = passwords.verify(client(1), "", Some(hash), sent).await;
            assert!(result.unwrap(), "{sent:?}");
        }
    }
}
