//! Answers for the root of the mount while the cluster is silent.
//!
//! `df` and `ls -l /mnt` only pass by, and must not hang on a laptop that is away from its cluster. Their
//! queries of the root get the last known values, which the kernel does not cache. Everything below the root
//! still waits.
//!
//! The kernel checks permissions with the same queries. Invariant: a request that such an answer has admitted
//! runs only if the permissions of the root turn out to be the same. Otherwise it fails with ESTALE, on which
//! the kernel repeats most calls.

use std::collections::{BTreeMap, HashMap};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use quick_cache::unsync::Cache;
use quorumfs_fs::{Filesystem, FreeSpace};
use quorumfs_proto::{AclKind, Attributes, FsError, XattrName};

/// The interval at which a waiting query checks for silence. It thus gets this time even if the cluster has
/// only just returned.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum number of recorded threads. Only those matter that are between two requests of one call.
const THREADS_MAX: usize = 4096;

/// How long after the return of the cluster an admitted thread may still send its request.
const ADMISSION_TIME: Duration = Duration::from_secs(5);

/// The result of a query, and whether the kernel may cache it.
pub(super) enum Answer<T> {
    Current(T),
    Provisional(T),
}

impl<T> Answer<T> {
    pub(super) fn value(self) -> T {
        let (Answer::Current(value) | Answer::Provisional(value)) = self;
        value
    }
}

/// What the kernel checks before it admits a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Permissions {
    mode: u16,
    uid: u32,
    gid: u32,
    acl: Option<Bytes>,
}

impl Permissions {
    fn new(attributes: &Attributes, acl: Option<Bytes>) -> Permissions {
        let Attributes { mode, uid, gid, .. } = *attributes;
        Permissions { mode, uid, gid, acl }
    }

    /// Waits for the cluster, and fails with [`FsError::Stale`] if the root has other permissions.
    pub(super) async fn confirm(self, fs: Arc<Filesystem>) -> Result<(), FsError> {
        let attributes = fs.attributes(fs.root(), None).await?;
        let acl = xattr_of_root(&fs, &AclKind::Access.name()).await?;
        (Permissions::new(&attributes, acl) == self).ok_or(FsError::Stale)
    }
}

struct State {
    attributes: Option<Attributes>,
    space: Option<FreeSpace>,
    xattrs: BTreeMap<XattrName, Bytes>,
    /// The threads whose last answer was not current, and the handles that they have opened.
    threads: Cache<u32, Permissions>,
    handles: HashMap<u64, Permissions>,
    /// The time of the last answer that was not current, and the permissions of that time.
    shown: Option<(Instant, Permissions)>,
    /// When the attributes were first current again, while `threads` is not empty.
    returned_at: Option<Instant>,
}

/// The last known state of the root.
pub struct KnownRoot(Mutex<State>);

impl Default for KnownRoot {
    fn default() -> KnownRoot {
        KnownRoot(Mutex::new(State {
            attributes: None,
            space: None,
            xattrs: BTreeMap::new(),
            threads: Cache::new(THREADS_MAX),
            handles: HashMap::new(),
            shown: None,
            returned_at: None,
        }))
    }
}

impl KnownRoot {
    /// Queries everything once, because the cluster may be gone before any application has asked.
    pub(super) async fn learn(&self, fs: &Filesystem) -> Result<(), FsError> {
        let (attributes, space) =
            futures::try_join!(fs.attributes(fs.root(), None), fs.free_space(fs.root()))?;
        let xattrs = match attributes.xattr_count {
            0 => Vec::new(),
            _ => fs.xattrs(fs.root()).await?,
        };
        let mut state = self.0.lock();
        state.attributes = Some(attributes);
        state.space = Some(space);
        state.xattrs = xattrs.into_iter().collect();
        Ok(())
    }

    pub(super) async fn attributes(
        &self,
        fs: &Filesystem,
        thread: u32,
    ) -> Result<Answer<Attributes>, FsError> {
        let began = Instant::now();
        let query = fs.attributes(fs.root(), None);
        let answer = self
            .unless_silent(fs, thread, query, |state| state.attributes.clone())
            .await?;
        let Answer::Current(attributes) = answer else {
            return Ok(answer);
        };
        let mut state = self.0.lock();
        if attributes.xattr_count == 0 {
            state.xattrs.clear();
        }
        state.attributes = Some(attributes.clone());
        // The kernel ignores a reply that another has overtaken, and checks the permissions of that one.
        match state.shown.clone().filter(|(at, _)| began < *at + POLL_INTERVAL) {
            Some((_, shown)) => {
                state.threads.insert(thread, shown);
                state.returned_at = None;
            }
            None => drop(state.threads.remove(&thread)),
        }
        if !state.threads.is_empty()
            && state.returned_at.get_or_insert_with(Instant::now).elapsed() > ADMISSION_TIME
        {
            state.threads.clear();
        }
        // Each recorded thread must ask again itself, because only that ends its admission.
        Ok(if state.threads.is_empty() {
            Answer::Current(attributes)
        } else {
            Answer::Provisional(attributes)
        })
    }

    pub(super) async fn space(&self, fs: &Filesystem, thread: u32) -> Result<FreeSpace, FsError> {
        let query = fs.free_space(fs.root());
        let space = self
            .unless_silent(fs, thread, query, |state| state.space)
            .await?
            .value();
        self.0.lock().space = Some(space);
        Ok(space)
    }

    /// Whether `ls -l` or a check of permissions reads the extended attribute `name`.
    pub(super) fn answers_xattr(name: &XattrName) -> bool {
        AclKind::of(name).is_some() || name.as_bytes().starts_with(b"security.")
    }

    pub(super) async fn xattr(
        &self,
        fs: &Filesystem,
        thread: u32,
        name: XattrName,
    ) -> Result<Bytes, FsError> {
        let query = xattr_of_root(fs, &name);
        let known = |state: &State| Some(state.xattrs.get(&name).cloned());
        let value = self.unless_silent(fs, thread, query, known).await?.value();
        let xattrs = &mut self.0.lock().xattrs;
        match &value {
            Some(value) => xattrs.insert(name, value.clone()),
            None => xattrs.remove(&name),
        };
        value.ok_or(FsError::NoAttribute)
    }

    pub(super) async fn xattr_names(&self, fs: &Filesystem, thread: u32) -> Result<Vec<XattrName>, FsError> {
        let known = |state: &State| Some(state.xattrs.keys().cloned().collect());
        Ok(self
            .unless_silent(fs, thread, fs.list_xattrs(fs.root()), known)
            .await?
            .value())
    }

    /// Runs `query`, which must be safe to drop, until the cluster is silent and a value is `known`.
    async fn unless_silent<T>(
        &self,
        fs: &Filesystem,
        thread: u32,
        query: impl Future<Output = Result<T, FsError>>,
        known: impl FnOnce(&State) -> Option<T>,
    ) -> Result<Answer<T>, FsError> {
        let mut query = pin!(query);
        loop {
            if let Ok(done) = tokio::time::timeout(POLL_INTERVAL, &mut query).await {
                return done.map(Answer::Current);
            }
            if fs.cluster().is_silent(Duration::ZERO) {
                break;
            }
        }
        if !is_passing_through(thread).await {
            let mut state = self.0.lock();
            if let (Some(value), Some(attributes)) = (known(&state), &state.attributes) {
                let shown = Permissions::new(attributes, state.xattrs.get(&AclKind::Access.name()).cloned());
                state.threads.insert(thread, shown.clone());
                state.shown = Some((Instant::now(), shown));
                state.returned_at = None;
                return Ok(Answer::Provisional(value));
            }
        }
        query.await.map(Answer::Current)
    }

    /// Returns the permissions that have admitted the requests of `thread`, unless they were current. One
    /// call can send several: after an error, the kernel looks a cached name up again without another check.
    pub(super) fn admission(&self, thread: u32) -> Option<Permissions> {
        self.0.lock().threads.peek(&thread).cloned()
    }

    /// Whether any thread may be admitted. The kernel must then cache no name in the root, because such a
    /// thread would use it without a request.
    pub(super) fn has_admissions(&self) -> bool {
        !self.0.lock().threads.is_empty()
    }

    /// Records this mount's own change of the root's attributes.
    pub(super) fn changed(&self, attributes: &Attributes) {
        self.0.lock().attributes = Some(attributes.clone());
    }

    /// Records that `thread` has opened the root. Only a listing reveals anything, so the check waits until
    /// then.
    pub(super) fn opened(&self, thread: u32, handle: u64) {
        if let Some(shown) = self.admission(thread) {
            self.0.lock().handles.insert(handle, shown);
        }
    }

    /// Returns the permissions that have admitted the open of `handle`, unless they were current.
    pub(super) fn admission_of(&self, handle: u64) -> Option<Permissions> {
        self.0.lock().handles.get(&handle).cloned()
    }

    pub(super) fn closed(&self, handle: u64) {
        self.0.lock().handles.remove(&handle);
    }
}

/// Returns the value of the root's extended attribute `name`, if it has one.
async fn xattr_of_root(fs: &Filesystem, name: &XattrName) -> Result<Option<Bytes>, FsError> {
    match fs.get_xattr(fs.root(), name.as_bytes()).await {
        Err(FsError::NoAttribute) => Ok(None),
        value => value.map(Some),
    }
}

/// Whether the kernel is checking the root on its way to a name below it. Such a call waits where it is. Once
/// admitted, it would wait with a lock of the root or of that name, and the calls behind it could not be
/// killed.
///
/// Only root can read a kernel stack, so nothing but that depends on the result.
async fn is_passing_through(thread: u32) -> bool {
    let stack = quorumfs_runtime::blocking(move || std::fs::read_to_string(format!("/proc/{thread}/stack")));
    matches!(stack.await, Ok(Ok(stack)) if stack.contains("link_path_walk"))
}
