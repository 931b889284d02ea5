//! What a saved queue has.
//!
//! These types, and those in them, are stored data: a change needs a new format in [`super::queue_file`] or
//! [`super::saved_directory`], and a reader for the old one.

use std::collections::BTreeMap;
use std::path::PathBuf;

use quorumfs_proto::command::Predecessor;
use quorumfs_proto::conflict::Seen;
use quorumfs_proto::{Attributes, ClusterId, InodeNumber, SessionClient, SessionId};
use serde::{Deserialize, Serialize};

use super::recovery::ParentAndName;
use super::rejection::IncidentRules;
use crate::state::flights::Attempt;
use crate::state::pending::saved::{Remainder, SavedData};
use crate::state::queue::Entry;

/// Where a mount saves its changes, and what tells the next mount that they are its own.
#[derive(Clone, Debug)]
pub struct Saving {
    /// The directory of all saved queues.
    pub location: PathBuf,
    /// The mount point.
    pub mount_point: PathBuf,
    /// See [`quorumfs_runtime::saved_queues::credential`].
    pub credential: String,
    /// The cluster.
    pub cluster: ClusterId,
    /// What the mount tells the cluster about itself.
    pub client: SessionClient,
}

/// The uncommitted changes of a mount at the time of a save. The first format has a description as its
/// `Client`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Contents<Client = SessionClient> {
    pub(crate) cluster: ClusterId,
    /// The mounted directory.
    pub(crate) root: InodeNumber,
    /// The mount, with the identity by which it is fenced.
    pub(crate) client: Client,
    /// The number of the entry before the first.
    pub(crate) before: u64,
    pub(crate) entries: Vec<Entry<InodeNumber>>,
    pub(crate) data: BTreeMap<InodeNumber, SavedData>,
    pub(crate) progress: Progress,
}

impl Contents {
    /// Returns the entries that are not known to be decided.
    pub(crate) fn undecided(&self) -> &[Entry<InodeNumber>] {
        let decided = self.progress.decided.saturating_sub(self.before);
        self.entries.get(decided as usize..).unwrap_or_default()
    }
}

/// How much of the [`Contents`] is committed, and what the rest is based on.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// A random number that tells the saves of one directory apart.
    pub(crate) save: u64,
    pub(crate) sessions: Vec<Predecessor>,
    pub(crate) attempts: Vec<Attempt>,
    /// As in [`crate::state::queue::WriteBackQueue`].
    pub(crate) decided: u64,
    pub(crate) sent: u64,
    pub(crate) versions: Vec<(InodeNumber, u64)>,
    pub(crate) incident: IncidentRules,
    /// The files that have pending data, and those of `writers`.
    pub(crate) files: BTreeMap<InodeNumber, FileState>,
    /// The write handles and locking handles of the processes that have pending data.
    pub(crate) writers: Vec<Writer>,
    /// The files whose locks are reclaimed together.
    pub(crate) claims: Vec<Vec<InodeNumber>>,
    /// The session that has taken these locks, and those that may have reclaimed them since.
    pub(crate) lockers: Vec<SessionId>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct FileState {
    pub(crate) committed: Attributes,
    pub(crate) base: Seen,
    pub(crate) remainder: Option<Remainder>,
    pub(crate) place: Option<ParentAndName>,
    pub(crate) is_removed_here: bool,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Writer {
    pub(crate) inode: InodeNumber,
    pub(crate) process: u32,
    pub(crate) appends: bool,
    pub(crate) is_strict: bool,
}
