//! LOCK, UNLOCK, and the `If` header, in which clients submit their lock tokens.
//!
//! Locks are stored in the replicated metadata, so every node enforces them and they survive node failures.
//! Unless refreshed, a lock expires after the timeout that its owner requested, which is capped at one hour.

use std::collections::HashMap;
use std::time::SystemTime;

use axum::http::StatusCode;
use axum::http::header::HeaderName;
use axum::response::{IntoResponse as _, Response};
use quorumfs_proto::command::NewKind;
use quorumfs_proto::lock::LockMode;
use quorumfs_proto::path_lock::{LockToken, LockedPath, PathLock, PathLockAction, PathUse};
use quorumfs_proto::{FileKind, FsError, Name, Operation, Timestamp};

use super::resource::{Resource, is_shown, names_in, url_of};
use super::syntax::bodies::{WantedLock, owner_text, wanted_lock};
use super::syntax::conditions::{IfHeader, State};
use super::syntax::headers::{Depth, timeout_seconds};
use super::syntax::responses::{active_lock, lock_reply};
use super::{Call, bad_header, xml};
use crate::files::access::{Access, changed_each_time, fs_result};
use crate::files::conditional::{Guard, etag, precondition_error};
use crate::files::error::{ApiError, ErrorCode};
use crate::files::locate::{display_names, require_file};
use crate::files::times;

/// The lock timeout if the client requests none.
const LOCK_SECONDS: u64 = 600;
const LOCK_SECONDS_MAX: u64 = 3600;
/// The maximum number of attempts when concurrent changes interfere.
const ATTEMPTS_MAX: usize = 8;

const TOKEN_PREFIX: &str = "urn:uuid:";
const LOCK_TOKEN: HeaderName = HeaderName::from_static("lock-token");

/// The locks that a recent query returned.
#[derive(Clone, Debug, Default)]
pub(super) struct KnownLocks {
    locks: Vec<LockedPath>,
    now: Timestamp,
}

impl KnownLocks {
    /// Queries the unexpired locks that affect `path` or its descendants.
    pub(super) async fn of(access: &Access, path: &[Name]) -> Result<KnownLocks, ApiError> {
        let now = Timestamp::from(SystemTime::now());
        let mut locks = access.path_locks(path.to_vec()).await?;
        locks.retain(|locked| locked.lock.expires > now);
        Ok(KnownLocks { locks, now })
    }

    /// Returns the locks on `path`, and the depth-infinity locks on its ancestors.
    fn on<'a>(&'a self, path: &'a [Name]) -> impl Iterator<Item = &'a LockedPath> {
        self.locks.iter().filter(move |locked| {
            locked.path == path || locked.lock.covers_below && path.starts_with(&locked.path)
        })
    }

    /// Returns the `activelock` elements for `path`.
    pub(super) fn describe(&self, path: &[Name]) -> String {
        let mut out = String::new();
        for LockedPath { path: root, lock } in self.on(path) {
            let token = text_of(lock.token);
            let root = url_of(root, FileKind::File);
            out += &active_lock(
                lock,
                &token,
                &root,
                (lock.expires.seconds - self.now.seconds).max(0),
            );
        }
        out
    }
}

/// Returns the unexpired locks that affect `path` or its descendants.
pub(crate) async fn locks_around(access: &Access, path: &[Name]) -> Result<Vec<LockedPath>, ApiError> {
    Ok(KnownLocks::of(access, path).await?.locks)
}

/// Names the user who has taken `lock`, or else repeats what its client says about itself.
pub(crate) fn lock_holder(access: &Access, lock: &PathLock) -> String {
    let user = (lock.token.user()).and_then(|uid| (access.caller.service.node.user_name)(uid));
    let owner = owner_text(std::str::from_utf8(&lock.owner).unwrap_or_default());
    match user {
        Some(name) => name,
        None if owner.is_empty() => "an anonymous client".to_string(),
        None => owner.chars().take(100).collect(),
    }
}

/// Replaces a generic 423 with one that names the locked path and the lock's owner, if the lock still exists.
pub(crate) async fn describe_lock_conflict(
    access: &Access,
    paths: &[Vec<Name>],
    error: ApiError,
) -> ApiError {
    for path in paths {
        let mut known = KnownLocks::of(access, path).await.unwrap_or_default().locks;
        if let Some((_, directory)) = path.split_last() {
            // A depth 0 lock on the parent directory also protects the names in it.
            let around = KnownLocks::of(access, directory).await.unwrap_or_default().locks;
            known.extend(around.into_iter().filter(|locked| locked.path == directory));
        }
        let depth = path.len();
        let Some(LockedPath { path, lock }) = known.first() else {
            continue;
        };
        if !access.would_list(depth, path).await.unwrap_or(false) {
            continue;
        }
        let by = lock_holder(access, lock);
        let until = times::http_date(lock.expires).unwrap_or_default();
        let message = format!(
            "'{}' is locked by {by}; the lock expires on {until} unless it is refreshed",
            display_names(path)
        );
        return ErrorCode::Locked.because(message).hint("try again later");
    }
    error
}

impl Call {
    /// Returns the conditions for changing `resource`. Fails with 412 if the `If` header is not satisfied.
    pub(super) async fn guard(&self, resource: &Resource) -> Result<Guard, ApiError> {
        let mut guard = Guard::of(&self.headers);
        guard.client = self.client();
        let Some(value) = self.header("if")? else {
            return Ok(guard);
        };
        let header = IfHeader::parse(value).map_err(|error| bad_header("If", error))?;
        guard.tokens = header.tokens().filter_map(token_of).collect();
        let mut states: HashMap<Option<&str>, Vec<State>> = HashMap::new();
        for subject in header.subjects() {
            if states.contains_key(&subject) {
                continue;
            }
            let about = match subject {
                None => resource.clone(),
                // A URL outside `/dav/` matches no lock or ETag.
                Some(url) => match names_in(url) {
                    Ok(names) => self.resource(names).await?,
                    Err(_) => continue,
                },
            };
            let locks = KnownLocks::of(&self.access, &about.names).await?;
            let tokens = locks
                .on(&about.names)
                .map(|locked| State::Token(text_of(locked.lock.token)));
            states.insert(
                subject,
                tokens
                    .chain(about.found.as_ref().map(etag).map(State::Tag))
                    .collect(),
            );
        }

        guard.is_about_version = header.has_tags();
        let mut known = states.values().flatten();
        let has_lock = known
            .any(|state| matches!(state, State::Token(token) if header.tokens().any(|shown| shown == token)));
        if header.is_met(|about, state| states.get(&about).is_some_and(|known| known.contains(state))) {
            Ok(guard)
        } else if !guard.tokens.is_empty() && !has_lock {
            Err(not_locked(
                "the submitted lock token has expired or does not apply to this path",
            ))
        } else {
            Err(precondition_error(resource.found.as_ref()))
        }
    }

    pub(super) async fn lock(self, resource: Resource, body: &[u8]) -> Result<Response, ApiError> {
        let wanted = wanted_lock(body)?;
        let seconds = match self.header("timeout")? {
            None => LOCK_SECONDS,
            Some(value) => timeout_seconds(value).unwrap_or(LOCK_SECONDS_MAX),
        };
        let mut expires = Timestamp::from(SystemTime::now());
        expires.seconds += seconds.clamp(1, LOCK_SECONDS_MAX) as i64;
        match wanted {
            None => self.extend(&resource, expires).await,
            Some(wanted) => self.take(resource, wanted, expires).await,
        }
    }

    async fn take(
        self,
        mut resource: Resource,
        wanted: WantedLock,
        expires: Timestamp,
    ) -> Result<Response, ApiError> {
        let covers_below = match self.depth()? {
            Some(Depth::Infinity) => true,
            Some(Depth::Zero) => false,
            _ => return Err(bad_header("Depth", "expected 0 or infinity")),
        };
        let rights = &self.access.caller.rights;
        // A token whose owner is a user ends with that user, so its locks must too.
        let user_name = &self.access.caller.service.node.user_name;
        let token =
            match (rights.owner).filter(|owner| rights.reach.is_some() || user_name(owner.uid).is_some()) {
                Some(owner) => LockToken::of_user(owner.uid, rand::random()),
                None => LockToken(rand::random()),
            };
        let lock = PathLock {
            token,
            mode: if wanted.is_shared {
                LockMode::Shared
            } else {
                LockMode::Exclusive
            },
            covers_below,
            expires,
            owner: wanted.owner.into_bytes().into(),
        };
        for _ in 0..ATTEMPTS_MAX {
            let guard = self.guard(&resource).await?;
            let take = Operation::LockPath {
                path: resource.names.clone(),
                action: PathLockAction::Take(lock.clone()),
            };
            let taken = match &resource.found {
                Some(found) => {
                    if !is_shown(found.kind) {
                        require_file(&self.access, &resource.names, found).await?;
                    }
                    let mut operations = if resource.names.is_empty() {
                        Vec::new()
                    } else {
                        guard.preconditions(&self.entry(&resource).await?.0)?
                    };
                    operations.push(take);
                    fs_result(self.access.apply(operations).await)?.map(|_| StatusCode::OK)
                }
                // A client may lock a path before writing to it, which creates an empty file.
                None => {
                    let (entry, parent) = self.entry(&resource).await?;
                    let mut then = guard.requirements(&entry, PathUse::Adds)?;
                    then.push(take);
                    let made = self
                        .access
                        .create(&parent, &entry.path, NewKind::File, None, then);
                    fs_result(made.await)?.map(|_| StatusCode::CREATED)
                }
            };
            match taken {
                Ok(status) => {
                    let header = [(LOCK_TOKEN, format!("<{}>", text_of(token)))];
                    return Ok((header, self.show(&resource, status).await?).into_response());
                }
                Err(FsError::Exists | FsError::Stale | FsError::NotFound) => {
                    resource = self.resource(resource.names).await?;
                }
                Err(other) => return Err(other.into()),
            }
        }
        Err(changed_each_time())
    }

    async fn extend(self, resource: &Resource, expires: Timestamp) -> Result<Response, ApiError> {
        let guard = self.guard(resource).await?;
        let locks = KnownLocks::of(&self.access, &resource.names).await?;
        let known = locks
            .on(&resource.names)
            .find(|locked| guard.tokens.contains(&locked.lock.token));
        let Some(LockedPath { path, lock }) = known.cloned() else {
            return Err(
                not_locked("the If header contains no token of a lock on this path").hint(
                    "a LOCK without a body refreshes an existing lock; send a body to create a new one",
                ),
            );
        };
        let action = PathLockAction::Extend {
            token: lock.token,
            expires,
        };
        self.change_lock(path, action).await?;
        self.show(resource, StatusCode::OK).await
    }

    pub(super) async fn unlock(self, resource: Resource) -> Result<Response, ApiError> {
        let value = self
            .header("lock-token")?
            .ok_or_else(|| bad_header("Lock-Token", "it is missing"))?;
        let token = value.trim().trim_start_matches('<').trim_end_matches('>');
        let locks = KnownLocks::of(&self.access, &resource.names).await?;
        let known = locks
            .on(&resource.names)
            .find(|locked| Some(locked.lock.token) == token_of(token));
        let Some(LockedPath { path, lock }) = known.cloned() else {
            return Err(ErrorCode::NotLocked.because("this path has no lock with this token"));
        };
        self.change_lock(path, PathLockAction::Release { token: lock.token })
            .await?;
        Ok(StatusCode::NO_CONTENT.into_response())
    }

    async fn change_lock(&self, path: Vec<Name>, action: PathLockAction) -> Result<(), ApiError> {
        // A client whose API token is restricted to a directory can discover the token of a lock on an
        // ancestor of that directory, but must not refresh or release that lock.
        if path.len() < self.access.caller.rights.home.len() {
            let message = "the lock is on a parent of the directory to which the API token is restricted";
            return Err(ErrorCode::NotPermitted.because(message));
        }
        let operations = vec![Operation::LockPath { path, action }];
        match fs_result(self.access.apply(operations).await)? {
            Ok(_) => Ok(()),
            Err(FsError::NotFound) => Err(not_locked("the lock has expired or was released")),
            Err(other) => Err(other.into()),
        }
    }

    /// Returns a response that lists the locks on a path.
    async fn show(&self, resource: &Resource, status: StatusCode) -> Result<Response, ApiError> {
        let locks = KnownLocks::of(&self.access, &resource.names).await?;
        Ok(xml(status, lock_reply(&locks.describe(&resource.names))))
    }
}

fn not_locked(message: &str) -> ApiError {
    ApiError::new(StatusCode::PRECONDITION_FAILED, ErrorCode::NotLocked, message)
}

/// Returns a token as a URI.
fn text_of(LockToken(bytes): LockToken) -> String {
    let groups = [0..4, 4..6, 6..8, 8..10, 10..16].map(|group| hex::encode(&bytes[group]));
    format!("{TOKEN_PREFIX}{}", groups.join("-"))
}

/// Parses a lock token URI. Returns `None` if it is not in the format that this server issues.
fn token_of(text: &str) -> Option<LockToken> {
    let digits = text.strip_prefix(TOKEN_PREFIX)?.replace('-', "");
    hex::FromHex::from_hex(digits).ok().map(LockToken)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_read_as_it_is_written() {
        let token = LockToken(*b"0123456789abcdef");
        assert_eq!(text_of(token), "urn:uuid:30313233-3435-3637-3839-616263646566");
        assert_eq!(token_of(&text_of(token)), Some(token));
        for other in [
            "DAV:no-lock",
            "urn:uuid:",
            "urn:uuid:+0313233-3435-3637-3839-61626364656",
            "opaquelocktoken:1",
        ] {
            assert_eq!(token_of(other), None, "{other}");
        }
    }
}
