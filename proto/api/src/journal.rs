//! The journal of changes, and the undo of one actor's changes.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::actor::ActorView;
use crate::snapshots::{EndedLock, SnapshotView};

/// What an entry of the journal did.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum JournalEventKind {
    /// A name was added, or has moved here from a directory that the caller may not list.
    Created,
    /// A file's data or length changed, or another file took its name.
    Written,
    /// A name moved.
    Renamed,
    /// A name was removed, or has moved to a directory that the caller may not list.
    Removed,
    /// The mode, owner, group or an ACL changed.
    Permissions,
    /// The modification time or another extended attribute changed.
    Attributes,
    /// An administrative request succeeded.
    Act,
    /// A kind of a later release.
    #[serde(other, skip_serializing)]
    Unknown,
}

/// An entry of the journal.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct JournalEvent {
    /// The cursor of this entry.
    pub cursor: String,
    /// The time (RFC 3339).
    pub time: String,
    /// What happened.
    pub kind: JournalEventKind,
    /// Who did it.
    pub actor: ActorView,
    /// The path of that time, from the root; bytes that are not UTF-8 are replaced. Absent only for an act.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The path, percent-encoded; only if it is not UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_encoded: Option<String>,
    /// The path before a rename.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// That path, percent-encoded; only if it is not UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_encoded: Option<String>,
    /// The kind of the file, as in listings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_kind: Option<String>,
    /// The inode number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inode: Option<u64>,
    /// Whether another file had this name before.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replaces: bool,
    /// For the last of many writes, the time of the first one. Those between are no longer listed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repeated_since: Option<String>,
    /// The method and route of an act, such as `DELETE /tokens/{id}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub route: Option<String>,
    /// What an act was about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
}

/// A period in which one actor's events are missing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JournalGap {
    /// Whose events are missing.
    pub actor: ActorView,
    /// The time of the first one (RFC 3339).
    pub from: String,
    /// The time of the last one (RFC 3339).
    pub to: String,
    /// A directory that contained them, or the requested path if the caller may not know more.
    pub path: String,
    /// `cap` if the journal was too large, and `space` if the disks were full.
    pub cause: String,
}

/// A page of the journal.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct JournalView {
    /// The entries, in the requested order. A page may be empty without being the last.
    pub events: Vec<JournalEvent>,
    /// The gaps in the period of this page. The next page may repeat one.
    pub gaps: Vec<JournalGap>,
    /// The cursor with which the next request continues.
    pub next: String,
    /// Whether this page has reached the present, or when reading backwards the oldest requested entry.
    pub is_end: bool,
    /// The time from which the caller's journal is complete (RFC 3339). Null while an upgraded cluster
    /// prepares its journal.
    #[schema(required)]
    pub complete_since: Option<String>,
}

/// The options of an undo.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UndoRequest {
    /// Whose changes are reverted: a name, or for administrators `user:NAME`, `machine:NAME`, `token:NAME` or
    /// `uid:NUMBER`.
    pub by: String,
    /// The time from which they are reverted (RFC 3339).
    pub since: String,
    /// Change nothing, and report what the undo would do.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

/// A step of an undo.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum UndoAction {
    /// An entry gets its earlier name again.
    MoveBack,
    /// An entry gets its earlier contents or permissions again.
    Revert,
    /// A deleted entry returns. A directory's contents are not listed separately.
    BringBack,
    /// An entry that the actor has created is removed.
    Remove,
    /// An action of a later release.
    #[serde(other, skip_serializing)]
    Unknown,
}

/// A change that an undo makes.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct UndoChange {
    /// The path from the root.
    pub path: String,
    /// What is done.
    pub action: UndoAction,
    /// The path from which an entry moves back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
}

/// Why an undo leaves one of the actor's changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum KeptReason {
    /// Somebody else has changed, moved or removed the entry afterwards.
    ChangedByOther,
    /// Another entry has the name, or the directory for it is gone.
    NameTaken,
    /// The actor's directory has entries that stay.
    NotEmpty,
    /// Events are missing here, or before the beginning of the journal.
    Gap,
    /// No snapshot has the earlier version.
    NoSnapshot,
    /// The snapshot lacks an earlier change of somebody else, or of the actor before the requested time.
    SnapshotTooOld,
    /// The actor's entry may be all that is left of a deleted one that cannot return.
    Remains,
    /// An earlier undo, with a later time or of another actor, has brought back another version.
    OtherVersion,
    /// The actor has made the change by undoing somebody else's.
    ByUndo,
    /// A mount writes or locks the file, or a WebDAV client has locked it.
    InUse,
    /// The caller may not make the change, or it reaches outside the requested path.
    NotPermitted,
    /// The change has failed, for example for lack of space.
    Failed,
    /// A reason of a later release.
    #[serde(other, skip_serializing)]
    Unknown,
}

/// One of the actor's changes that an undo leaves.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct UndoKept {
    /// The path from the root.
    pub path: String,
    /// Why it stays.
    pub reason: KeptReason,
    /// The same as a sentence for people.
    pub explanation: String,
}

/// The result of an undo. It is complete if `kept_total` is 0.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Undone {
    /// The path from the root.
    pub path: String,
    /// Whether this was a dry run.
    pub dry_run: bool,
    /// The actors that the name has selected, and that have events there.
    pub actors: Vec<ActorView>,
    /// The number of entries that have their earlier names again.
    pub moved_back: u64,
    /// The number of entries that have their earlier contents or permissions again.
    pub reverted: u64,
    /// The number of deleted entries that have returned.
    pub brought_back: u64,
    /// The number of the actor's entries that were removed.
    pub removed: u64,
    /// The first 1,000 changes.
    pub changes: Vec<UndoChange>,
    /// The first 1,000 changes that stay.
    pub kept: Vec<UndoKept>,
    /// The number of all changes that stay.
    pub kept_total: u64,
    /// The snapshot that preserves the state before the undo; null if nothing was changed.
    #[schema(required)]
    pub replaced_in: Option<SnapshotView>,
    /// The WebDAV locks that an administrator's undo has ended, or would end.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ended_locks: Vec<EndedLock>,
}
