//! Helpers that the tests share: a store in its own directory, short commands, and the rows of the state.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorumfs_proto::call::Mutation;
use quorumfs_proto::chunk::{ChunkBody, NewChunk};
use quorumfs_proto::command::*;
use quorumfs_proto::*;

use crate::snapshots::tables::{History, Snapshots};
use crate::store::overlay::KeyRange;
use crate::tables::*;
use crate::tokens::tables::{MountTokens, Reservations, Scopes, SessionTokens};
use crate::*;

pub const SMALL: MetadataOptions = MetadataOptions {
    overlay_bytes_max: 64 << 20,
    cache_bytes: 4 << 20,
};

/// A store, the log that led to it, and the next index.
pub struct Node {
    pub folder: tempfile::TempDir,
    pub store: MetadataStore,
    pub index: u64,
    /// Next sequence by session and lane.
    sequences: BTreeMap<(SessionId, Lane), u64>,
}

impl Node {
    pub fn new() -> Node {
        let folder = tempfile::tempdir().unwrap();
        let store = MetadataStore::open(&folder.path().join("metadata.redb"), SMALL).unwrap();
        Node {
            folder,
            store,
            index: 0,
            sequences: BTreeMap::new(),
        }
    }

    /// Makes a node with open sessions 1 to `sessions`.
    pub fn with_sessions(sessions: u64) -> Node {
        let mut node = Node::new();
        for session in 1..=sessions {
            node.apply(LogBody::OpenSession {
                session: SessionId(session),
                description: String::new(),
            });
        }
        node
    }

    /// Returns the result of a new mutation of session 1, whatever it is.
    pub fn result_of(&mut self, command: Command) -> ApplyResult {
        let mutation = self.mutation(SessionId(1), command);
        let sequence = mutation.request.sequence;
        let result = self.apply(LogBody::Call(mutation)).result;
        if !matches!(result, ApplyResult::Outcome(_)) {
            // Nothing was applied: the lane expects the same sequence again.
            self.sequences.insert((SessionId(1), Lane(0)), sequence - 1);
        }
        result
    }

    /// Makes a node at the newest feature level, with open sessions 1 to `sessions`, which reply about
    /// unlinked inodes in order.
    pub fn at_newest_level(sessions: u64) -> Node {
        let mut node = Node::new();
        node.apply(LogBody::RaiseFeatureLevel { level: level::NEWEST });
        for session in 1..=sessions {
            node.open_with_key(session);
        }
        node
    }

    pub fn open_with_key(&mut self, session: u64) {
        let opened = self.apply(LogBody::OpenSessionWithKey {
            session: SessionId(session),
            description: String::new(),
            key: key(SessionId(session)),
        });
        assert_eq!(opened.result, ApplyResult::Done);
    }

    /// Replies to all queries about unlinked inodes, reporting `held` as in use. Returns the number of inodes
    /// queried.
    pub fn answer_all(&mut self, session: u64, held: &[InodeNumber]) -> usize {
        let page = self.view().unlinked_page(SessionId(session), usize::MAX).unwrap();
        let Some(page) = page else { return 0 };
        let answer = UnlinkedReply {
            session: SessionId(session),
            from: page.from,
            through: page.through,
            held: held.to_vec(),
        };
        self.apply(LogBody::UnlinkedReplies {
            answers: vec![answer],
        });
        page.inodes.len()
    }

    /// Removes the last name of `text` in the root directory; no session holds the inode.
    pub fn unlink_for_all(&mut self, text: &str) {
        self.operate(unlink(InodeNumber::ROOT, text, OpenBySender::No))
            .unwrap();
        for session in self.view().living_sessions() {
            self.answer_all(session.0, &[]);
        }
    }

    /// Frees what can be freed, in steps of `work_max`; returns the chunks that died.
    pub fn reclaim(&mut self, work_max: u32) -> Vec<ChunkId> {
        let mut dead = Vec::new();
        for step in 0.. {
            assert!(step < 100_000, "reclaiming does not end");
            if !self.view().has_reclaimable().unwrap() {
                break;
            }
            dead.extend(self.apply(LogBody::Reclaim { work_max }).effects.dead);
        }
        dead
    }

    pub fn apply(&mut self, body: LogBody) -> Applied {
        self.apply_at(Timestamp::default(), body)
    }

    pub fn apply_at(&mut self, stamp: Timestamp, body: LogBody) -> Applied {
        self.index += 1;
        let mut batch = self.store.begin();
        let entry = LogCommand { stamp, body };
        let applied = batch.apply(self.index, &entry).unwrap();
        super::signatures::assert_kept(&entry.body, &applied);
        batch.publish(at(self.index));
        applied
    }

    /// Makes a new mutation of a session, in its lane 0.
    pub fn mutation(&mut self, session: SessionId, command: Command) -> Mutation {
        let sequence = self.sequences.entry((session, Lane(0))).or_insert(0);
        *sequence += 1;
        Mutation {
            request: RequestId {
                session,
                lane: Lane(0),
                sequence: *sequence,
            },
            chunk_low_water: 0,
            command,
        }
    }

    pub fn call(&mut self, session: u64, command: Command) -> (Result<Outcome, FsError>, Effects) {
        let mutation = self.mutation(SessionId(session), command);
        let applied = self.apply(LogBody::Call(mutation));
        match applied.result {
            ApplyResult::Outcome(outcome) => (outcome, applied.effects),
            other => panic!("not decided: {other:?}"),
        }
    }

    /// Runs one operation of session 1.
    pub fn operate(&mut self, operation: Operation) -> Result<Outcome, FsError> {
        self.call(1, Command::single(operation)).0
    }

    /// Runs an operation of session 1, and returns the inode in its result.
    pub fn entry(&mut self, operation: Operation) -> InodeNumber {
        match self.operate(operation).unwrap().results[..] {
            [OperationResult::Entry { inode, .. }] => inode,
            ref other => panic!("no entry: {other:?}"),
        }
    }

    pub fn view(&self) -> View {
        self.store.view()
    }

    pub fn attributes(&self, inode: InodeNumber) -> Attributes {
        self.view().attributes(inode).unwrap()
    }
}

pub fn at(index: u64) -> Position {
    Position {
        index,
        log_id: Some(Bytes::from(index.to_be_bytes().to_vec())),
        membership: None,
    }
}

/// Returns the key of a test session.
pub fn key(session: SessionId) -> SessionKey {
    SessionKey {
        secret: Sha256::of(&session.0.to_be_bytes()),
        certificate: None,
    }
}

/// Whether this is the result for an unknown or ended session.
pub fn is_of_no_living_session(result: &ApplyResult) -> bool {
    matches!(result, ApplyResult::UnknownSession | ApplyResult::NeverDecided)
}

pub fn name(text: &str) -> Name {
    Name::new(text.as_bytes().to_vec()).unwrap()
}

pub fn new_inode(kind: NewKind) -> NewInode {
    NewInode {
        kind,
        mode: 0o644,
        uid: 1000,
        gid: 1000,
    }
}

pub fn create(parent: InodeNumber, text: &str, kind: NewKind) -> Operation {
    Operation::Create {
        parent: Target::Inode(parent),
        name: name(text),
        inode: new_inode(kind),
        existing: IfExists::Refuse,
    }
}

pub fn unlink(parent: InodeNumber, text: &str, held: OpenBySender) -> Operation {
    Operation::Unlink {
        parent: Target::Inode(parent),
        name: name(text),
        held,
    }
}

pub fn set(inode: InodeNumber, changes: AttributeChanges) -> Operation {
    Operation::SetAttributes {
        inode: Target::Inode(inode),
        changes,
    }
}

pub fn truncate(inode: InodeNumber, size: u64) -> Operation {
    set(
        inode,
        AttributeChanges {
            size: Some(size),
            ..AttributeChanges::default()
        },
    )
}

pub fn chunk(session: u64, counter: u64, length: u32) -> NewChunk {
    NewChunk {
        id: ChunkId {
            session: SessionId(session),
            counter,
        },
        length,
        sha256: Sha256::of(&counter.to_be_bytes()),
        body: ChunkBody::Stored,
    }
}

/// Writes a new chunk at each of the offsets; the counters start at `counter`.
pub fn write_chunks(inode: Target, session: u64, counter: u64, offsets: &[u64], length: u32) -> Command {
    let chunks: Vec<NewChunk> = (counter..)
        .zip(offsets)
        .map(|(counter, _)| chunk(session, counter, length))
        .collect();
    let extents = chunks
        .iter()
        .zip(offsets)
        .map(|(chunk, offset)| Extent {
            file_offset: *offset,
            length,
            chunk: chunk.id,
            chunk_offset: 0,
        })
        .collect();
    Command {
        chunks,
        operations: vec![Operation::Write {
            inode,
            extents,
            mtime: None,
            privileges: Privileges::Keep,
        }],
    }
}

/// Returns all rows of a view as bytes.
pub fn dump(view: &View) -> Vec<(u8, Vec<u8>, Vec<u8>)> {
    let mut rows = Vec::new();
    dump_table::<Meta>(view, b"state", &mut rows);
    dump_table::<Format>(view, b"format", &mut rows);
    dump_table::<Inodes>(view, b"", &mut rows);
    dump_table::<Dirents>(view, b"", &mut rows);
    dump_table::<Extents>(view, b"", &mut rows);
    dump_table::<Xattrs>(view, b"", &mut rows);
    dump_table::<Symlinks>(view, b"", &mut rows);
    dump_table::<Sessions>(view, b"", &mut rows);
    dump_table::<Lanes>(view, b"", &mut rows);
    dump_table::<Orphans>(view, b"", &mut rows);
    dump_table::<Pins>(view, b"", &mut rows);
    dump_table::<Reclaimable>(view, b"", &mut rows);
    dump_table::<Chunks>(view, b"", &mut rows);
    dump_table::<Fragmented>(view, b"", &mut rows);
    dump_table::<Unlinked>(view, b"", &mut rows);
    dump_table::<UnlinkedQueue>(view, b"", &mut rows);
    dump_table::<Holds>(view, b"", &mut rows);
    dump_table::<Marks>(view, b"", &mut rows);
    dump_table::<Departed>(view, b"", &mut rows);
    dump_table::<SessionKeys>(view, b"", &mut rows);
    dump_table::<Silences>(view, b"", &mut rows);
    dump_table::<Locks>(view, b"", &mut rows);
    dump_table::<LockSessions>(view, b"", &mut rows);
    dump_table::<LockWaits>(view, b"", &mut rows);
    dump_table::<Quotas>(view, b"", &mut rows);
    dump_table::<Tokens>(view, b"", &mut rows);
    dump_table::<MountTokens>(view, b"", &mut rows);
    dump_table::<Scopes>(view, b"", &mut rows);
    dump_table::<crate::tokens::tables::ScopeOrigins>(view, b"scope_origin", &mut rows);
    dump_table::<crate::quotas::tables::ForeignNames>(view, b"foreign_name", &mut rows);
    dump_table::<crate::objects::tables::PublicBuckets>(view, b"public", &mut rows);
    dump_table::<crate::objects::tables::FormerPublicBuckets>(view, b"former_public", &mut rows);
    dump_table::<crate::tokens::tables::LinkAnchors>(view, b"link_anchor", &mut rows);
    dump_table::<crate::tokens::tables::LinkedNames>(view, b"linked_name", &mut rows);
    dump_table::<SessionTokens>(view, b"", &mut rows);
    dump_table::<Reservations>(view, b"", &mut rows);
    dump_table::<SortedDirectories>(view, b"", &mut rows);
    dump_table::<SortedNames>(view, b"", &mut rows);
    dump_table::<SummarizedFiles>(view, b"", &mut rows);
    dump_table::<crate::places::tables::FurtherPlaces>(view, b"", &mut rows);
    dump_table::<crate::fates::tables::LastStates>(view, b"", &mut rows);
    dump_table::<crate::fates::tables::Predecessors>(view, b"predecessor", &mut rows);
    dump_table::<crate::fates::tables::VacatedPlaces>(view, b"vacated", &mut rows);
    dump_table::<crate::journal::tables::JournalRows>(view, b"", &mut rows);
    dump_table::<crate::journal::tables::JournalSegments>(view, b"", &mut rows);
    dump_table::<crate::journal::tables::JournalActors>(view, b"", &mut rows);
    dump_table::<crate::journal::tables::JournalActs>(view, b"", &mut rows);
    dump_table::<crate::journal::tables::JournalGaps>(view, b"", &mut rows);
    dump_table::<crate::journal::tables::JournalStart>(view, b"journal_start", &mut rows);
    dump_table::<crate::journal::purge::UnerasedPurges>(view, b"journal_purge", &mut rows);
    dump_table::<PathLocks>(view, b"", &mut rows);
    dump_table::<Snapshots>(view, b"", &mut rows);
    dump_table::<History>(view, b"", &mut rows);
    dump_table::<SnapshotState>(view, b"snapshots", &mut rows);
    dump_table::<QuotaCount>(view, b"quota_count", &mut rows);
    dump_table::<crate::quotas::tables::Uncounted>(view, b"uncounted", &mut rows);
    dump_table::<crate::settings::SettingValues>(view, b"setting", &mut rows);
    dump_table::<crate::settings::DefaultDurability>(view, b"durability", &mut rows);
    dump_table::<ReservedBytes>(view, b"set_aside", &mut rows);
    dump_table::<OpenUntilToken>(view, b"open_until_token", &mut rows);
    rows
}

fn dump_table<R: Rows>(view: &View, prefix: &[u8], into: &mut Vec<(u8, Vec<u8>, Vec<u8>)>) {
    let range = KeyRange::prefix(prefix);
    for row in view.layers.scan::<R>(range).unwrap() {
        let (key, value) = row.unwrap();
        into.push((
            R::TABLE.number(),
            R::key(&key).to_vec(),
            value.encode(view.feature_level()).to_vec(),
        ));
    }
}

/// Checks the invariants of a state.
pub fn check_invariants(view: &View) {
    view.check_invariants().unwrap();
}

/// Returns the command with which the leader, as session 1, replaces `run` by a chunk.
pub fn rewrite(inode: InodeNumber, run: &Run, counter: u64) -> LogBody {
    LogBody::Rewrite {
        inode,
        from: run.from(),
        extents: run.replaced,
        digest: run.digest,
        chunk: chunk(1, counter, (run.to() - run.from()) as u32),
    }
}
