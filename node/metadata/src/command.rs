//! The contents of log entries for the metadata, and the results of applying them.
//!
//! A [`LogCommand`] has everything that `apply` may depend on besides the state itself. It contains the
//! leader's timestamp, so no node reads a clock.

use bytes::Bytes;
use derive_more::Display;
use quorumfs_proto::call::Mutation;
use quorumfs_proto::journal::{Act, Actor, Attribution};
use quorumfs_proto::layout::LayoutChange;
use quorumfs_proto::lease::ChangedInode;
use quorumfs_proto::scope::Owner;
use quorumfs_proto::snapshot::SnapshotAction;
use quorumfs_proto::token_role::Hold;
use quorumfs_proto::{
    ChunkId, Extent, FsError, InodeNumber, Machine, NewChunk, Outcome, RequestId, SessionClient, SessionId,
    Sha256, Timestamp, level,
};
use serde::{Deserialize, Serialize};

use super::tokens::credential::Credential;
use super::tokens::layouts::Token;
use super::tokens::{ClusterKey, MountToken, TokenId};
use crate::backups::JobChange;
use crate::identities::{Credentials, Identities, Provenance};
use crate::journal::steps::TrimStep;
use crate::machines::CredentialId;
use crate::snapshots::retention::{ClockReading, ScheduleState};

/// The payload of one log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display("{body}")]
pub struct LogCommand {
    /// The leader's clock at the time of the proposal.
    pub stamp: Timestamp,
    /// The entry's action.
    pub body: LogBody,
}

impl LogCommand {
    /// Whether the entry can increase disk usage. Opening a session takes a few hundred bytes but does not
    /// count, because a new client needs a session to delete files.
    pub fn takes_space(&self) -> bool {
        match &self.body {
            LogBody::Call(mutation) | LogBody::CallBy(mutation, _) => !mutation.command.frees_space(),
            LogBody::Rewrite { .. } | LogBody::FillPlaces { .. } => true,
            LogBody::OpenSession { .. }
            | LogBody::RecordAct(..)
            | LogBody::TrimJournal(_)
            | LogBody::EndSession { .. }
            | LogBody::ExpireSession { .. }
            | LogBody::DropDormantHolds(_)
            | LogBody::CloseSession { .. }
            | LogBody::FenceMount { .. }
            | LogBody::WriteLeases { .. }
            | LogBody::ForgetSession { .. }
            | LogBody::ReclaimUnlinked { .. }
            | LogBody::Refuse { .. }
            | LogBody::SetReplicas { .. }
            | LogBody::RaiseFeatureLevel { .. }
            | LogBody::Audit
            | LogBody::ChangeLayout { .. }
            | LogBody::ObserveTime { .. }
            | LogBody::SetTimeBack
            | LogBody::Settle { .. }
            | LogBody::Relocate { .. }
            | LogBody::OpenSessionWithKey { .. }
            | LogBody::OpenContentSession { .. }
            | LogBody::OpenClientSession { .. }
            | LogBody::UnlinkedReplies { .. }
            | LogBody::Reclaim { .. }
            | LogBody::FreeUnlinked { .. }
            | LogBody::FreeFile { .. }
            | LogBody::NoteSilences { .. }
            | LogBody::WalkOmissions { .. }
            | LogBody::FinishPurge { .. }
            | LogBody::CountForQuotas { .. }
            | LogBody::Snapshot(_)
            | LogBody::PruneHistory { .. }
            | LogBody::CreateCredential { .. }
            | LogBody::CreateMountToken { .. }
            | LogBody::RemoveMountToken { .. }
            | LogBody::OpenScopedSession { .. }
            | LogBody::SetClusterKey(_)
            | LogBody::ChangeIdentities(_)
            | LogBody::ChangeCredentials { .. }
            | LogBody::SetProvenance { .. }
            | LogBody::NoteMachine { .. }
            | LogBody::FenceMachine { .. }
            | LogBody::SetContactKey { .. }
            | LogBody::EndLogin { .. }
            | LogBody::SetWebhook(_)
            | LogBody::ChangeBackupJob { .. }
            | LogBody::SetTokenWithOwner { .. }
            | LogBody::SetLimitedToken { .. }
            | LogBody::SetLink { .. }
            | LogBody::SetRestore { .. }
            | LogBody::ChangePeople(_)
            | LogBody::EditPeople(_)
            | LogBody::NoteUse { .. }
            | LogBody::SetToken { .. } => false,
        }
    }
}

/// The action of an entry. The order of the variants is part of the encoding: append, never reorder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
pub enum LogBody {
    /// A client's mutation.
    #[display("call {}", _0.request)]
    Call(Mutation),
    /// Registers a session. Has no effect on a session that is known or has ended; the latter returns
    /// [`ApplyResult::UnknownSession`].
    #[display("open session {session}")]
    OpenSession {
        /// Random ID chosen by the client.
        session: SessionId,
        /// Human-readable description.
        description: String,
    },
    /// Ends the session and releases its pins, holds and locks. Its stored results are kept until
    /// [`LogBody::ForgetSession`].
    #[display("end session {session}")]
    EndSession {
        /// ID of the session.
        session: SessionId,
    },
    /// Removes a session's remaining rows a day after it ended, or 30 days if its mount may return. Has no
    /// effect on a live session. If more pins, holds or locks are left than one step drops, the session stays
    /// known and the leader proposes this again.
    #[display("forget session {session}")]
    ForgetSession {
        /// ID of the session.
        session: SessionId,
    },
    /// One step of freeing unreachable data: the extents of an unlinked inode that no session holds, or
    /// extents left over from a truncation. The leader repeats it while [`super::View::reclaimable`] returns
    /// the inode.
    #[display("reclaim inode {inode}")]
    ReclaimUnlinked {
        /// The inode number.
        inode: InodeNumber,
        /// Maximum number of extents (and extended attributes) that this step examines.
        extents_max: u32,
    },
    /// Rejects a mutation for which the leader had no space, unless its lane already has a result. A retry of
    /// an applied mutation therefore gets the original result, and never this rejection (P4).
    #[display("call {request}")]
    Refuse {
        /// The ID of the mutation.
        request: RequestId,
        /// The error to return to the client.
        verdict: FsError,
    },
    /// Sets the number of nodes that hold each chunk, from now on.
    #[display("keep {replicas} replicas")]
    SetReplicas {
        /// The number of replicas. A majority of the voters is used if that is larger.
        replicas: u8,
    },
    /// Raises the feature level once all members support it. A node that does not support the level stops at
    /// this entry with an error, so that it cannot diverge from the others.
    #[display("raise the feature level to {level}")]
    RaiseFeatureLevel {
        /// A level up to [`level::NEWEST`].
        level: u32,
    },
    /// Makes every node keep a view of the state at this entry, so that the states can be compared.
    #[display("compare the state")]
    Audit,
    /// Replaces small extents of a file by one with the same bytes. Clients see no change, not even of the
    /// content version. Fails with [`FsError::Stale`] if the extents are not exactly those that the proposer
    /// read.
    #[display("rewrite extents of inode {inode}")]
    Rewrite {
        /// Inode number of the file.
        inode: InodeNumber,
        /// Offset of the first of the extents in the file.
        from: u64,
        /// Number of extents that are replaced, at most [`super::COMMAND_FREED_EXTENTS_MAX`].
        extents: u32,
        /// [`super::Run::digest`] of the extents.
        digest: Sha256,
        /// The bytes of the extents, with zeros for the holes between them, on the disks of f + 1 voters. The
        /// chunk's session must be alive.
        chunk: NewChunk,
    },
    /// Clears the fragmentation mark of a file that would not benefit from a rewrite, unless it has been
    /// marked again since.
    #[display("inode {inode} is not fragmented")]
    Settle {
        /// Inode number of the file.
        inode: InodeNumber,
        /// The content version that was examined.
        through_version: u64,
    },
    /// Like [`LogBody::OpenSession`], for a client that proves its identity and replies to queries about
    /// unlinked inodes in order. A live session without a key gets this key. If the session has another key,
    /// nothing changes, and the result is [`ApplyResult::WrongKey`].
    #[display("open session {session}")]
    OpenSessionWithKey {
        /// Random ID chosen by the client.
        session: SessionId,
        /// Human-readable description.
        description: String,
        /// The key with which the client proves its identity.
        key: SessionKey,
    },
    /// Like [`LogBody::OpenSessionWithKey`], for the internal session in which the leader creates chunks.
    /// This session opens no files, so it is never queried about unlinked inodes and holds none.
    #[display("open session {session}")]
    OpenContentSession {
        /// Random ID chosen by the leader.
        session: SessionId,
        /// Human-readable description.
        description: String,
        /// The key; only the leader acts for the session.
        key: SessionKey,
    },
    /// Records which unlinked inodes sessions hold.
    #[display("{} replies about unlinked inodes", answers.len())]
    UnlinkedReplies {
        /// The replies of the sessions; outdated ones are ignored.
        answers: Vec<UnlinkedReply>,
    },
    /// One step of freeing unreachable data of many inodes. The leader repeats it while
    /// [`super::View::has_reclaimable`] returns true.
    #[display("reclaim {work_max} rows")]
    Reclaim {
        /// Maximum number of rows (extents, extended attributes, inodes, holds) that this step frees.
        work_max: u32,
    },
    /// Records how long sessions have been silent, so that the next leader continues the count.
    #[display("{} sessions are silent", silences.len())]
    NoteSilences {
        /// The duration of each silence in milliseconds. 0 means that the session is active again.
        silences: Vec<(SessionId, u64)>,
    },
    /// One step of the recount after a quota was set or removed. The leader repeats it while
    /// [`super::View::counts_for_quotas`] is true.
    #[display("count for quotas")]
    CountForQuotas {
        /// Maximum number of directory entries that this step examines.
        entries_max: u32,
    },
    /// Creates, replaces or removes a token. The result is [`FsError::NoSpace`] if there are too many.
    #[display("{} token {:016x}", if token.is_some() { "set" } else { "remove" }, id.0)]
    SetToken {
        /// ID of the token.
        id: TokenId,
        /// The new token, or `None` to remove it. Its creation time is replaced by the time of the command.
        token: Option<Token>,
    },
    /// A snapshot action initiated by the leader. The result is an outcome, as for a client's command.
    #[display("snapshots: {_0:?}")]
    Snapshot(SnapshotAction),
    /// Removes the earlier values of rows that no snapshot needs.
    #[display("prune the history of {} rows", rows.len())]
    PruneHistory {
        /// The rows, from [`super::View::garbage`].
        rows: Vec<Bytes>,
    },
    /// Changes the record of a session's write leases. Has no effect on a session that has ended.
    #[display("record the write leases of session {session}")]
    WriteLeases {
        /// The holder.
        session: SessionId,
        /// The change.
        change: LeaseRecordChange,
    },
    /// Records the observed time, by which snapshots and their locks age, and the state of the schedule.
    #[display("record the observed time")]
    ObserveTime {
        /// The leader's clocks.
        reading: ClockReading,
        /// The new state.
        state: ScheduleState,
    },
    /// Sets the command time back to the timestamp of this entry, after a date in the future was corrected.
    #[display("set the time back")]
    SetTimeBack,
    /// One step of purging trees or marking them as excluded. The leader repeats it while
    /// [`super::View::has_walks`] is true.
    #[display("continue exclusions and purges")]
    WalkOmissions {
        /// The approximate number of rows that this step reads or writes.
        work_max: u32,
    },
    /// Records that the history has been pruned after a purge. The purge ends once none of its chunks is left
    /// to compact.
    #[display("finish the purge of entry {index}")]
    FinishPurge {
        /// The result of [`super::View::purge_to_finish`] before pruning began. The entry has no effect after
        /// a later purge.
        index: u64,
        /// The [`super::View::purged_chunks`] that have been compacted.
        chunks: Vec<ChunkId>,
    },
    /// Redirects extents, live and in snapshots, to a new chunk with the same bytes. Clients see no change.
    /// Fails with [`FsError::Stale`] if no extent is left to redirect, or if one may have been cloned since
    /// the survey.
    #[display("move data to chunk {}", chunk.id)]
    Relocate {
        /// The bytes and their extents.
        relocation: Relocation,
        /// The new chunk, on the disks of f + 1 voters. Its session must be alive.
        chunk: NewChunk,
    },
    /// Changes the layout table. Fails with [`FsError::Stale`] if the table has changed since the proposer
    /// read it.
    #[display("change the layout table")]
    ChangeLayout {
        /// The epoch of the table that the proposer read, or 0 if there was none.
        based_on: u64,
        /// The change.
        change: LayoutChange,
    },
    /// Creates a mount token, which works once [`super::View::is_mount_token_ready`] is true. Repeating the
    /// entry has no effect. The result is [`FsError::Exists`] if the ID is in use, and [`FsError::NoSpace`]
    /// if there are too many tokens or quotas.
    #[display("create mount token {:016x}", id.0)]
    CreateMountToken {
        /// ID of the token.
        id: TokenId,
        /// The token. Its creation time is replaced by the time of the command.
        token: MountToken,
        /// A random key, which is stored if the cluster has none yet.
        cluster_key: ClusterKey,
    },
    /// Removes a mount token, if it exists. Its sessions can change nothing more, and the leader ends them.
    #[display("remove mount token {:016x}", id.0)]
    RemoveMountToken {
        /// ID of the token.
        id: TokenId,
    },
    /// Like [`LogBody::OpenSessionWithKey`], for a session that is confined to the scope of a mount token.
    /// The result is [`ApplyResult::WrongKey`] if the ID was used without this token, and
    /// [`ApplyResult::UnknownSession`] if the token does not work. It is [`FsError::NoSpace`] if there are
    /// too many confined sessions.
    #[display("open session {session}")]
    OpenScopedSession {
        /// Random ID chosen by the client.
        session: SessionId,
        /// Human-readable description.
        description: String,
        /// The key with which the client proves its identity.
        key: SessionKey,
        /// The token that the client has presented.
        token: TokenId,
    },
    /// Stores a random key if the cluster has none yet, from [`level::OBJECTS`] on.
    #[display("set the cluster key")]
    SetClusterKey(ClusterKey),
    /// Like `EndSession`, for a session whose mount may return: its locks stay dormant. From
    /// [`level::ABSENCES`] on.
    #[display("expire session {session}")]
    ExpireSession {
        /// The session.
        session: SessionId,
    },
    /// Replaces the identities. Fails with [`FsError::Stale`] unless their epoch is the next one.
    #[display("change the identities")]
    ChangeIdentities(Box<Identities>),
    /// Like `EndSession`, for a mount that was unmounted, and so does not count as absent. From
    /// [`level::FAILOVER`] on.
    #[display("close session {session}")]
    CloseSession {
        /// The session.
        session: SessionId,
    },
    /// Ends all sessions of a mount, and drops their dormant locks. Opening another then fails with
    /// [`FsError::AccessDenied`]. Fails like [`View::mount_of`](crate::View::mount_of). From
    /// [`level::FAILOVER`] on.
    #[display("fence the mount of session {session}")]
    FenceMount {
        /// A present or earlier session of the mount.
        session: SessionId,
    },
    /// Adds, changes or removes a backup job. From [`level::BACKUP_JOBS`] on.
    #[display("change backup job {:016x}", id.0)]
    ChangeBackupJob {
        /// ID of the job's token.
        id: TokenId,
        /// The change.
        change: JobChange,
    },
    /// Like [`LogBody::SetToken`], for a token that has an owner. From [`level::TEAMS`]
    /// on.
    #[display("set token {:016x}", id.0)]
    SetTokenWithOwner {
        /// ID of the token.
        id: TokenId,
        /// The new token.
        token: Token,
        /// The owner of the entries that its requests create.
        owner: Owner,
    },
    /// Like [`LogBody::ChangeIdentities`], and also replaces the credentials. From
    /// [`level::THEFT`] on.
    #[display("change the credentials")]
    ChangeCredentials {
        /// The new identities.
        identities: Box<Identities>,
        /// The new credentials.
        credentials: Box<Credentials>,
    },
    /// Records who has created a token, an invitation or a backup job, unless that is gone. From
    /// [`level::THEFT`] on.
    #[display("set the provenance of {:016x}", id.0)]
    SetProvenance {
        /// ID of the token, invitation or job.
        id: TokenId,
        /// Its creators.
        provenance: Provenance,
    },
    /// Records that a machine has used a credential, unless that is gone or has too many uses. From
    /// [`level::MACHINES`] on.
    #[display("note the machine {}", machine.id)]
    NoteMachine {
        /// The credential.
        held: CredentialId,
        /// Its user.
        machine: Machine,
    },
    /// Begins or ends the fence of a machine, whose present mounts stay fenced afterwards. Fails with
    /// [`FsError::NoSpace`] if there are too many. From [`level::MACHINES`] on.
    #[display("change the fence of the machine {}", machine.id)]
    FenceMachine {
        /// The machine.
        machine: Machine,
        /// Whether its mounts may open no session.
        is_fenced: bool,
    },
    /// Replaces the contact key of an API token, unless that is gone. From
    /// [`level::MACHINES`] on.
    #[display("set the contact key of {:016x}", id.0)]
    SetContactKey {
        /// ID of the token.
        id: TokenId,
        /// The key with which the nodes prove their CAs to the token's holder.
        key: quorumfs_proto::Sha256,
    },
    /// Replaces or removes the URL to which the nodes send their alerts. It may contain a secret. From
    /// [`level::SHARES`] on.
    #[display("change the webhook")]
    SetWebhook(Option<String>),
    /// Gives up the unlinked files that an expired session keeps for its mount, because space is low. From
    /// [`level::RESUMPTION`] on.
    #[display("release the unlinked files of the session {_0}")]
    DropDormantHolds(SessionId),
    /// Creates an API token that reaches only its own directories. From
    /// [`level::ACTORS`] on.
    #[display("set the limited token {:016x}", id.0)]
    SetLimitedToken {
        /// ID of the token.
        id: TokenId,
        /// The token.
        token: Token,
    },
    /// Creates or removes a share link. Fails with [`FsError::NoSpace`] if its issuer has too many, and with
    /// [`FsError::NotFound`] if that is gone. From [`level::ACTORS`] on. From [`level::LINKED_NAMES`] on, it
    /// fails with [`FsError::Stale`] if the link's inode no longer has its path.
    #[display("set the share link {:016x}", id.0)]
    SetLink {
        /// The token on whose behalf the link serves; 0 on a node that requires no credentials.
        issuer: TokenId,
        /// ID of the link.
        id: TokenId,
        /// The link; `None` removes it.
        link: Option<crate::Link>,
    },
    /// Records an attempt to restore a path from a backup, or the end of that restore. Fails with
    /// [`FsError::NoSpace`] if too many are unfinished. From [`level::RESTORES`] on.
    #[display("record a restore")]
    SetRestore {
        /// The path of the copy.
        path: Vec<quorumfs_proto::Name>,
        /// The attempt; `None` ends the restore.
        attempt: Option<crate::backups::restores::Attempt>,
    },
    /// Replaces the users and groups, creates the accounts of new users, and revokes the tokens that no user
    /// has any more. Fails with [`FsError::Stale`] unless the epoch is the next one, and with
    /// [`FsError::NoSpace`] if there are too many tokens. From [`level::USERS`] until [`level::FOLDERS`].
    #[display("change the users")]
    ChangePeople(Box<crate::people::OldPeople>),
    /// Records the use of an API token or a share link. Fails with [`FsError::NotFound`] for an unknown link,
    /// and with [`FsError::FileTooLarge`] if it has too few bytes left. From
    /// [`level::USERS`] on.
    #[display("record a use")]
    NoteUse {
        /// The token, or the issuer of the link.
        token: TokenId,
        /// The link.
        link: Option<TokenId>,
        /// The size of an upload through the link.
        bytes: u64,
    },
    /// Like [`LogBody::Reclaim`], but only for the inodes about which all sessions have replied. That command
    /// first unlinks all of a removed tree, which adds rows. From
    /// [`level::FULL_DISKS`] on.
    #[display("free {work_max} rows")]
    FreeUnlinked {
        /// Maximum number of rows that this step frees.
        work_max: u32,
    },
    /// Like [`LogBody::ReclaimUnlinked`], but once all sessions have replied about the inode, it need not
    /// wait for its turn in the queue. From [`level::FULL_DISKS`] on.
    #[display("free inode {inode}")]
    FreeFile {
        /// The inode number.
        inode: InodeNumber,
        /// Maximum number of rows that this step frees.
        work_max: u32,
    },
    /// Creates an API token or a mount token with all its facts, and gives it to its user. Repeating the
    /// entry has no effect. Fails with [`FsError::Exists`] if the ID is in use, with [`FsError::NoSpace`] if
    /// there are too many tokens or quotas, and like
    /// [`Draft::give_token`](crate::people::Draft::give_token). From [`level::CREDENTIALS`] on, where it
    /// replaces the other entries that create tokens.
    #[display("create token {:016x}", id.0)]
    CreateCredential {
        /// ID of the token.
        id: TokenId,
        /// The record. Its creation time is replaced by the time of the command.
        credential: Box<Credential>,
        /// The condition for the token of a volume. Unless it is met, the entry fails with
        /// [`FsError::WouldBlock`].
        hold: Option<Hold>,
        /// A random key, which is stored if the cluster has none yet.
        cluster_key: ClusterKey,
    },
    /// Like [`LogBody::OpenScopedSession`] or, without a token, [`LogBody::OpenSessionWithKey`], but the
    /// facts of the client are fields. From [`level::SESSION_FIELDS`] on.
    #[display("open session {session}")]
    OpenClientSession {
        /// Random ID chosen by the client.
        session: SessionId,
        /// What the client says about itself.
        client: Box<SessionClient>,
        /// The key with which the client proves its identity.
        key: SessionKey,
        /// The mount token that the client has presented.
        token: Option<TokenId>,
    },
    /// One step of giving places to older inodes. The leader repeats it while
    /// [`super::View::is_filling_places`] is true. From [`level::PLACES`] on.
    #[display("fill in places")]
    FillPlaces {
        /// Maximum number of directory entries that this step examines.
        entries_max: u32,
    },
    /// Ends a login, unless its account is gone. From [`level::LAPTOPS`] on.
    #[display("end a login of {:016x}", account.0)]
    EndLogin {
        /// The account of its user.
        account: TokenId,
        /// Its expiry as a Unix time, which tells it from the other logins.
        expires_s: u32,
    },
    /// Like [`LogBody::ChangePeople`], but with only the users and groups that change. From
    /// [`level::FOLDERS`] on.
    #[display("edit the users")]
    EditPeople(Box<crate::people::PeopleEdit>),
    /// Like [`LogBody::Call`], and the journal records its changes. From [`level::JOURNAL`] on, where it
    /// replaces that entry.
    #[display("call {}", _0.request)]
    CallBy(Mutation, Box<Attribution>),
    /// Records a successful administrative request in the journal. From [`level::JOURNAL`] on.
    #[display("record an act")]
    RecordAct(Box<Actor>, Box<Act>),
    /// One step of trimming the journal, from [`super::JournalTrimmer`]. From [`level::JOURNAL`] on.
    #[display("trim the journal")]
    TrimJournal(TrimStep),
}

impl LogBody {
    /// Returns the client's mutation in this body. Code that looks for one calls this, because two variants
    /// have one.
    pub fn mutation(&self) -> Option<&Mutation> {
        match self {
            LogBody::Call(mutation) | LogBody::CallBy(mutation, _) => Some(mutation),
            _ => None,
        }
    }

    /// Returns the feature level that the cluster needs before this body is proposed. Nothing is proposed
    /// below [`level::OLDEST`], and a client's command has a level of its own, which the write path checks.
    pub fn level(&self) -> u32 {
        match self {
            LogBody::FreeUnlinked { .. } | LogBody::FreeFile { .. } => level::FULL_DISKS,
            LogBody::CreateCredential { .. } => level::CREDENTIALS,
            LogBody::EditPeople(_) => level::FOLDERS,
            LogBody::OpenClientSession { .. } => level::SESSION_FIELDS,
            LogBody::FillPlaces { .. } => level::PLACES,
            LogBody::EndLogin { .. } => level::LAPTOPS,
            LogBody::CallBy(..) | LogBody::RecordAct(..) | LogBody::TrimJournal(_) => level::JOURNAL,
            LogBody::Call(_)
            | LogBody::OpenSession { .. }
            | LogBody::EndSession { .. }
            | LogBody::ForgetSession { .. }
            | LogBody::ReclaimUnlinked { .. }
            | LogBody::Refuse { .. }
            | LogBody::SetReplicas { .. }
            | LogBody::RaiseFeatureLevel { .. }
            | LogBody::Audit
            | LogBody::Rewrite { .. }
            | LogBody::Settle { .. }
            | LogBody::OpenSessionWithKey { .. }
            | LogBody::OpenContentSession { .. }
            | LogBody::UnlinkedReplies { .. }
            | LogBody::Reclaim { .. }
            | LogBody::NoteSilences { .. }
            | LogBody::CountForQuotas { .. }
            | LogBody::SetToken { .. }
            | LogBody::Snapshot(_)
            | LogBody::PruneHistory { .. }
            | LogBody::WriteLeases { .. }
            | LogBody::ObserveTime { .. }
            | LogBody::SetTimeBack
            | LogBody::WalkOmissions { .. }
            | LogBody::FinishPurge { .. }
            | LogBody::Relocate { .. }
            | LogBody::ChangeLayout { .. }
            | LogBody::CreateMountToken { .. }
            | LogBody::RemoveMountToken { .. }
            | LogBody::OpenScopedSession { .. }
            | LogBody::SetClusterKey(_)
            | LogBody::ExpireSession { .. }
            | LogBody::ChangeIdentities(_)
            | LogBody::CloseSession { .. }
            | LogBody::FenceMount { .. }
            | LogBody::ChangeBackupJob { .. }
            | LogBody::SetTokenWithOwner { .. }
            | LogBody::ChangeCredentials { .. }
            | LogBody::SetProvenance { .. }
            | LogBody::NoteMachine { .. }
            | LogBody::FenceMachine { .. }
            | LogBody::SetContactKey { .. }
            | LogBody::SetWebhook(_)
            | LogBody::DropDormantHolds(_)
            | LogBody::SetLimitedToken { .. }
            | LogBody::SetLink { .. }
            | LogBody::SetRestore { .. }
            | LogBody::ChangePeople(_)
            | LogBody::NoteUse { .. } => level::OLDEST,
        }
    }
}

/// Bytes that move to a new chunk, and where the extents that refer to them are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relocation {
    /// The bytes, which do not overlap. The "file offset" of a piece is its offset in the new chunk.
    pub pieces: Vec<Extent>,
    /// Sorted, separate ranges of files that contain those extents, live or in snapshots.
    pub places: Vec<Place>,
    /// The log index at which `places` was complete.
    pub surveyed_at: u64,
}

/// A range of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Place {
    pub(super) inode: InodeNumber,
    pub(super) from: u64,
    pub(super) to: u64,
}

impl Place {
    /// Extends this range by `next` if that begins within it or at its end. Returns whether it did.
    pub(super) fn absorb(&mut self, next: &Place) -> bool {
        let touches = self.inode == next.inode && (self.from..=self.to).contains(&next.from);
        if touches {
            self.to = self.to.max(next.to);
        }
        touches
    }
}

/// A change of the recorded write leases of a session. The order of the variants is part of the encoding.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseRecordChange {
    /// Adds these inodes. The result is an empty outcome that carries the log index.
    Add(Vec<InodeNumber>),
    /// Replaces everything that was recorded up to a log index.
    Retain {
        /// The log index.
        through: u64,
        /// The inodes that the session still holds.
        inodes: Vec<InodeNumber>,
    },
    /// Removes all recorded leases, and starts the session's next [`quorumfs_proto::lease::Tenure`].
    Evict,
}

/// A session's report of which inodes it holds open, among those unlinked in a range of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnlinkedReply {
    /// The reporting session.
    pub session: SessionId,
    /// The end of the session's previous report. This report is ignored if that does not match.
    pub from: u64,
    /// The last log index that this report covers.
    pub through: u64,
    /// The inodes it holds that lost their last name after `from` and up to `through`.
    pub held: Vec<InodeNumber>,
}

/// The result of applying an entry; equal on every node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
pub enum ApplyResult {
    /// The result of a mutation, or of another entry that returns a value or an error. A retried mutation
    /// returns the stored result.
    #[display("{}", _0.as_ref().map_or_else(FsError::to_string, |_| "done".into()))]
    Outcome(Result<Outcome, FsError>),
    /// The session is not, or no longer, known. Nothing was done; whether the mutation was applied before is
    /// unknown.
    #[display("unknown session")]
    UnknownSession,
    /// The mutation's sequence number is neither the lane's last nor its next. Nothing was done.
    #[display("stale sequence")]
    StaleSequence,
    /// The entry is not a mutation and has nothing to return, or it has no command.
    #[display("done")]
    Done,
    /// The mutation would replace more extents than one command may. Nothing was done and no result is
    /// stored. The leader defragments the range and proposes the mutation again.
    #[display("too many extents in inode {}", _0.inode)]
    TooFragmented(TooFragmented),
    /// The session was opened with another key. Nothing was done.
    #[display("wrong key")]
    WrongKey,
    /// The session has ended, and its lanes show that this mutation was never applied. Nothing was done, and
    /// the mutation will never be applied. This result is never stored.
    #[display("never decided")]
    NeverDecided,
}

/// The range in which a mutation would replace more extents than one command may.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TooFragmented {
    /// Inode number of the file.
    pub inode: InodeNumber,
    /// Start of the range in the file.
    pub from: u64,
    /// End of the range (exclusive). If it equals `from`, the mutation is blocked only by truncated extents
    /// that have not been freed yet.
    pub to: u64,
}

/// The side effects that a node must carry out for an applied entry. Empty for a retried mutation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Effects {
    /// Inline data that a file now refers to: this node stores it.
    pub inline: Vec<InlineChunk>,
    /// Chunks that a file now refers to for the first time, and that should be in the chunk store already.
    pub named: Vec<ChunkId>,
    /// Chunks that no file or snapshot references any more. They can never be referenced again.
    pub dead: Vec<ChunkId>,
    /// The inode changes that sessions can observe. The leader recalls the leases on these inodes.
    pub changed: Vec<ChangedInode>,
    /// The session that learns of these changes from its outcome.
    pub changed_by: Option<SessionId>,
}

impl Effects {
    /// Whether nothing is required of the chunk store.
    pub fn is_empty(&self) -> bool {
        self.inline.is_empty() && self.named.is_empty() && self.dead.is_empty()
    }
}

/// A chunk whose data was carried inline in a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InlineChunk {
    /// The chunk's ID.
    pub id: ChunkId,
    /// SHA-256 of its bytes, as computed by its writer.
    pub sha256: Sha256,
    /// The bytes of the chunk.
    pub payload: Bytes,
}

/// The results of an applied entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The result for the proposer.
    pub result: ApplyResult,
    /// The work for the chunk store, and the changes for which leases are recalled.
    pub effects: Effects,
}

/// The key with which a session proves its identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionKey {
    /// Digest of the secret that the client generated.
    pub secret: Sha256,
    /// The digest of the client's certificate, recorded by older versions. It is ignored, because
    /// certificates get renewed.
    pub certificate: Option<Sha256>,
}
