//! Fills the data directory of a stopped node with files, for `tests/bench/layout-scale`.
//!
//! It applies commands to the real stores without Raft, which is many times faster than a mount. The result
//! looks like an installed Raft snapshot: the metadata is ahead of the log. All members must get a copy of
//! both stores before any of them starts again.

use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use quorumfs_content::{ContentOptions, ContentStore};
use quorumfs_metadata::{ApplyResult, LogBody, LogCommand, MetadataOptions, MetadataStore};
use quorumfs_proto::call::Mutation;
use quorumfs_proto::command::{IfExists, NewInode, NewKind, Privileges, Target};
use quorumfs_proto::{
    Chunk, ChunkBody, ChunkId, Command, Extent, InodeNumber, Lane, Name, NewChunk, Operation,
    OperationResult, Outcome, RequestId, SessionId, codec,
};

const SESSION: SessionId = SessionId(52);
const DIRECTORY_FILES: u64 = 1000;

fn main() -> anyhow::Result<()> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [data, files, file_bytes, chunk_files] = arguments.as_slice() else {
        bail!("usage: quorumfs-populate DATA_DIRECTORY FILES FILE_BYTES FILES_PER_CHUNK");
    };
    let (files, file_bytes, chunk_files): (u64, u32, u16) =
        (files.parse()?, file_bytes.parse()?, chunk_files.parse()?);
    ensure!(
        DIRECTORY_FILES.is_multiple_of(chunk_files.into()),
        "FILES_PER_CHUNK must divide {DIRECTORY_FILES}"
    );
    let metadata = MetadataStore::open(&Path::new(data).join("metadata.redb"), MetadataOptions::default())?;
    ensure!(
        metadata.layout().is_some() && metadata.view().inode_count() == 1,
        "{data} must belong to an empty cluster with a layout table"
    );
    let (content, _) = ContentStore::open(&Path::new(data).join("content"), ContentOptions::default())?;
    let mut writer = Writer {
        metadata,
        sequence: 0,
    };
    writer.apply(LogBody::OpenSession {
        session: SESSION,
        description: "quorumfs-populate".to_string(),
    })?;
    let payload = Bytes::from(vec![b'x'; file_bytes as usize * usize::from(chunk_files)]);
    let mut directory = InodeNumber::ROOT;
    for (counter, first) in (0..).zip((0..files).step_by(chunk_files.into())) {
        if first.is_multiple_of(DIRECTORY_FILES) {
            let made = writer.call(Command::single(creation(
                InodeNumber::ROOT,
                first / DIRECTORY_FILES,
                NewKind::Directory,
            )?))?;
            let [OperationResult::Entry { inode, .. }] = made.results[..] else {
                bail!("no directory was created: {made:?}")
            };
            directory = inode;
        }
        let chunk = Chunk::new(
            ChunkId {
                session: SESSION,
                counter,
            },
            payload.clone(),
        )?;
        content.append(&chunk)?;
        let mut operations = Vec::new();
        for place in 0..chunk_files {
            operations.push(creation(directory, first + u64::from(place), NewKind::File)?);
            operations.push(Operation::Write {
                inode: Target::Created(2 * place),
                extents: vec![Extent {
                    file_offset: 0,
                    length: file_bytes,
                    chunk: chunk.id(),
                    chunk_offset: u32::from(place) * file_bytes,
                }],
                mtime: None,
                privileges: Privileges::Keep,
            });
        }
        let chunks = vec![NewChunk {
            id: chunk.id(),
            length: chunk.length(),
            sha256: chunk.sha256(),
            body: ChunkBody::Stored,
        }];
        writer.call(Command { chunks, operations })?;
    }
    writer.apply(LogBody::EndSession { session: SESSION })?;
    content.sync()?;
    writer.flush()
}

fn creation(parent: InodeNumber, number: u64, kind: NewKind) -> anyhow::Result<Operation> {
    Ok(Operation::Create {
        parent: Target::Inode(parent),
        name: Name::new(number.to_string().into_bytes())?,
        inode: NewInode {
            kind,
            mode: 0o755,
            uid: 0,
            gid: 0,
        },
        existing: IfExists::Refuse,
    })
}

struct Writer {
    metadata: MetadataStore,
    sequence: u64,
}

impl Writer {
    fn call(&mut self, command: Command) -> anyhow::Result<Outcome> {
        self.sequence += 1;
        let request = RequestId {
            session: SESSION,
            lane: Lane(0),
            sequence: self.sequence,
        };
        let chunk_low_water = command.chunks.first().map_or(0, |chunk| chunk.id.counter);
        match self.apply(LogBody::Call(Mutation {
            request,
            chunk_low_water,
            command,
        }))? {
            ApplyResult::Outcome(outcome) => Ok(outcome?),
            other => bail!("a command was not applied: {other:?}"),
        }
    }

    fn apply(&self, body: LogBody) -> anyhow::Result<ApplyResult> {
        let mut position = self.metadata.position();
        // An encoded log ID ends with its index. Each encoding starts with a version byte.
        let [old, new] = [position.index, position.index + 1].map(|index| codec::encode(&index).slice(1..));
        let leader = position.log_id.as_ref().and_then(|id| id.strip_suffix(&old[..]));
        position.log_id = Some(
            [leader.context("the log ID has an unknown form")?, &new[..]]
                .concat()
                .into(),
        );
        position.index += 1;
        let command = LogCommand {
            stamp: self.metadata.last_stamp(),
            body,
        };
        let mut batch = self.metadata.begin();
        let applied = batch.apply(position.index, &command)?;
        batch.publish(position);
        if self.metadata.overlay_bytes() > self.metadata.options().overlay_bytes_max / 8 {
            self.flush()?;
        }
        Ok(applied.result)
    }

    fn flush(&self) -> anyhow::Result<()> {
        self.metadata.freeze();
        self.metadata.flush()?;
        Ok(())
    }
}
