//! Record layouts: released bytes stay as they are, the feature level selects the layout, and the digest
//! ignores it.

use std::assert_matches;
use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use quorumfs_proto::codec::DecodeError;
use quorumfs_proto::command::NewKind;
use quorumfs_proto::crc::crc32c;
use quorumfs_proto::quota::QuotaLimits;
use quorumfs_proto::scope::{Owner, Scope};
use quorumfs_proto::snapshot::{SnapshotAction, SnapshotId, SnapshotKind};
use quorumfs_proto::token_role::{TokenRole, VolumePurpose};
use quorumfs_proto::*;

use super::support::*;
use crate::identities::{Ancestor, Provenance};
use crate::people::{Holder, Holding};
use crate::snapshots::tables::History;
use crate::store::overlay::KeyRange;
use crate::tables::*;
use crate::tokens::layouts::Stored;
use crate::tokens::tables::Reservations;
use crate::{
    ClusterKey, Credential, LogBody, MountToken, Row, SessionKey, Token, TokenId, TokenReach, TokenScope,
    View,
};

const ROOT: InodeNumber = InodeNumber::ROOT;
const EARLIER_LEVEL: u32 = level::RECORDS - 1;

/// Returns attributes in which every field has a different value, and their released encoding.
fn sample(kind: FileKind, parent: u8) -> (Attributes, Vec<u8>) {
    let time = |seconds, nanoseconds| Timestamp { seconds, nanoseconds };
    let attributes = Attributes {
        inode: InodeNumber(2),
        kind,
        mode: 0o644,
        uid: 3,
        gid: 4,
        links: 5,
        size: 6,
        allocated_bytes: 7,
        rdev: 8,
        atime: time(5, 11),
        mtime: time(6, 13),
        ctime: time(7, 15),
        birth_time: time(8, 17),
        content_version: 18,
        xattr_count: 19,
        has_capability: true,
        parent: InodeNumber(parent.into()),
    };
    let kind = u8::from(kind == FileKind::Directory);
    (
        attributes,
        vec![
            2, kind, 0xa4, 3, 3, 4, 5, 6, 7, 8, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 1, parent,
        ],
    )
}

#[track_caller]
fn assert_layout<R: Record + Debug + PartialEq>(record: &R, level: u32, parts: &[&[u8]]) {
    let mut row = parts.concat();
    row.extend(crc32c(&row).to_le_bytes());
    assert_eq!(record.encode(level), row);
    assert_eq!(&decode::<R>(&row).unwrap(), record);
    row[1] ^= 1;
    assert_matches!(decode::<R>(&row), Err(DecodeError::Checksum { .. }));
    let future = codec::encode_checked_as(6, &());
    assert_eq!(
        decode::<R>(&future),
        Err(DecodeError::UnknownVersion { found: 6 })
    );
}

#[test]
fn inode_rows_keep_their_released_bytes() {
    let (attributes, bytes) = sample(FileKind::File, 0);
    let file = InodeRecord {
        cuts: vec![Cut {
            from: 30,
            version: 31,
        }],
        trim_cursor: 32,
        quota_directory: InodeNumber(33),
        ..InodeRecord::new(attributes)
    };
    assert_layout(
        &file,
        EARLIER_LEVEL,
        &[&[1], &sample(FileKind::File, 33).1, &[1, 30, 31, 32]],
    );
    assert_layout(&file, level::RECORDS, &[&[2], &bytes, &[1, 30, 31, 32, 33, 0]]);

    let overwritten = InodeRecord {
        overwritten: 17,
        ..file.clone()
    };
    assert_layout(
        &overwritten,
        level::GROWING_FILES,
        &[&[4], &bytes, &[1, 30, 31, 32, 33, 0, 0, 17]],
    );

    let placed = InodeRecord {
        place: Some(InodePlace::File {
            directory: InodeNumber(20),
            cookie: 21,
        }),
        stamp: Some(EventStamp {
            digest: [41, 42, 43, 44, 45, 46],
            kinds: 7,
        }),
        ..overwritten
    };
    assert_layout(
        &placed,
        level::PLACES,
        &[
            &[5],
            &bytes,
            &[1, 30, 31, 32, 33, 0, 0, 17, 0, 20, 21],
            &[1, 41, 42, 43, 44, 45, 46, 7],
        ],
    );

    let (attributes, bytes) = sample(FileKind::Directory, 20);
    let directory = InodeRecord {
        quota_directory: InodeNumber(33),
        removal_cursor: Some(34),
        ..InodeRecord::new(attributes)
    };
    assert_layout(&directory, EARLIER_LEVEL, &[&[1], &bytes, &[1, 34, 0, 33]]);
    assert_layout(&directory, level::RECORDS, &[&[2], &bytes, &[0, 0, 33, 1, 34]]);

    let exclusion = Some(crate::tables::OmissionKey {
        directory: InodeNumber(35),
        index: 36,
    });
    let marked = InodeRecord {
        exclusion,
        ..directory
    };
    assert_layout(&marked, level::SPACE, &[&[3], &bytes, &[0, 0, 33, 1, 34, 35, 36]]);

    let placed = InodeRecord {
        place: Some(InodePlace::Directory {
            parent: InodeNumber(20),
            name: name("d"),
        }),
        ..marked
    };
    assert_layout(
        &placed,
        level::PLACES,
        &[&[5], &bytes, &[0, 0, 33, 1, 34, 1, 35, 36, 0, 1, 20, 1, b'd', 0]],
    );
}

#[test]
fn unlinked_rows_keep_their_released_bytes() {
    let mut record = UnlinkedRecord {
        since: 5,
        maker: None,
        holds: 6,
        quotas: Vec::new(),
        charged_bytes: 0,
    };
    assert_layout(&record, level::UNNAMED_QUOTAS, &[&[1, 5, 0, 6]]);
    record.quotas = vec![InodeNumber(7)];
    record.charged_bytes = 8;
    assert_layout(&record, level::UNNAMED_QUOTAS, &[&[2, 5, 0, 6, 1, 7, 8]]);
}

#[test]
fn stored_results_and_replies_keep_their_released_bytes() {
    let (attributes, bytes) = sample(FileKind::File, 33);
    let outcome = Outcome {
        results: vec![OperationResult::Entry {
            inode: InodeNumber(2),
            created: true,
        }],
        touched: vec![attributes.clone()],
        index: 41,
    };
    let lane = |result| LaneRecord { sequence: 40, result };
    for level in [level::FIRST, level::RECORDS] {
        assert_layout(
            &lane(Ok(outcome.clone())),
            level,
            &[&[1, 40, 0, 0, 1, 1, 2, 1, 1], &bytes, &[41]],
        );
        assert_layout(&lane(Err(FsError::NotEmpty)), level, &[&[1, 40, 0, 1, 4]]);
    }
    let reply = ClientResponse::Reply(Ok(Reply::Attributes(attributes)));
    assert_eq!(codec::encode(&reply), [&[1, 1, 0, 0], &bytes[..]].concat());
}

#[test]
fn mount_token_encoding_is_stable() {
    let time = |seconds, nanoseconds| Timestamp { seconds, nanoseconds };
    let id = TokenId(20);
    let cluster_key = ClusterKey([21; 32]);
    let secret = Sha256([2; 32]);
    let token = MountToken {
        secret,
        name: String::from("n"),
        directory: vec![name("d")],
        scope: Scope {
            root: InodeNumber(3),
            is_read_only: false,
            owner: Some(Owner { uid: 4, gid: 5 }),
        },
        created: time(3, 7),
        expires: Some(time(4, 9)),
    };
    let bytes = [
        &secret.0[..],
        &[1, b'n', 1, 1, b'd', 3, 0, 1, 4, 5, 6, 7, 1, 8, 9],
    ]
    .concat();
    let scope = ScopeRecord {
        tokens: 2,
        hidden_through: Some(SnapshotId(3)),
    };
    let mut block = NumberBlock::default();
    block.insert(1024 + 64 + 2);
    assert_layout(&Stored::Part(token.clone()), level::MOUNT_TOKENS, &[&[1], &bytes]);
    assert_layout(&scope, level::MOUNT_TOKENS, &[&[1, 2, 1, 3]]);
    assert_layout(&block, level::MOUNT_TOKENS, &[&[1, 0, 4], &[0; 14]]);
    assert_layout(&cluster_key, level::MOUNT_TOKENS, &[&[1], &[21; 32]]);
    assert_layout(&id, level::MOUNT_TOKENS, &[&[1, 20]]);
    assert_layout(&vec![id], level::MOUNT_TOKENS, &[&[1, 1, 20]]);
    assert_eq!(
        Reservations::key(&(id, 2)).to_vec(),
        [20, 2].map(u64::to_be_bytes).concat()
    );

    let assert_entry = |body: LogBody, parts: &[&[u8]]| assert_eq!(codec::encode(&body), parts.concat());
    let creation = LogBody::CreateMountToken {
        id,
        token,
        cluster_key,
    };
    assert_entry(creation, &[&[1, 27, 20], &bytes, &[21; 32]]);
    assert_entry(LogBody::RemoveMountToken { id }, &[&[1, 28, 20]]);
    let opening = LogBody::OpenScopedSession {
        session: SessionId(3),
        description: String::from("d"),
        key: SessionKey {
            secret,
            certificate: None,
        },
        token: id,
    };
    assert_entry(opening, &[&[1, 29, 3, 1, b'd'], &[2; 32], &[0, 20]]);
}

#[test]
fn credential_encoding_is_stable() {
    let credential = Credential {
        secret: Sha256([2; 32]),
        name: "n".into(),
        role: TokenRole::Volume {
            worker: "w".into(),
            purpose: VolumePurpose::Attachment { digest: "a".into() },
        },
        scope: TokenScope::Write,
        directory: vec![name("d")],
        anchor: crate::Anchor {
            inodes: vec![InodeNumber(9)],
            resolved: Timestamp::from_seconds(1),
        },
        reach: TokenReach::Mount { root: InodeNumber(3) },
        owner: Some(Owner { uid: 4, gid: 5 }),
        user: Some(Holder {
            account: TokenId(6),
            holding: Holding::Mount(None),
        }),
        provenance: Provenance(vec![Ancestor::TokenInRole(
            TokenId(7),
            "t".into(),
            TokenRole::Restore,
        )]),
        contact_key: Some(Sha256([8; 32])),
        created: Timestamp::from_seconds(5),
        expires: Some(Timestamp::from_seconds(6)),
        invitation: Some(TokenId(9)),
    };
    let times = [10, 0, 1, 12, 0];
    assert_layout(
        &Stored::Part(Token::from(&credential)),
        level::OLDEST,
        &[&[1], &[2; 32], &[1, b'n', 1, 1, 1, b'd'], &times],
    );
    assert_layout(
        &Stored::<MountToken>::Whole(Box::new(credential)),
        level::CREDENTIALS,
        &[
            &[2],
            &[2; 32],
            &[1, b'n', 3, 1, b'w', 2, 1, b'a', 1, 1, 1, b'd'],
            &[1, 9, 2, 0, 2, 3, 1, 4, 5],
            &[1, 6, 2, 0, 1, 4, 7, 1, b't', 4, 1],
            &[8; 32],
            &times,
            &[1, 9],
        ],
    );
}

#[test]
fn sessions_keep_their_layouts() {
    let text = "mount on a:/m (version 1, process 2, machine 3/4, identity 5)";
    let record = SessionRecord {
        client: session_client::sentence::parse(text),
        opened: Timestamp {
            seconds: 3,
            nanoseconds: 7,
        },
        ended: None,
        chunk_low_water: 8,
    };
    let mount = crate::AbsentMount {
        session: SessionId(9),
        record: record.clone(),
        token: Some(TokenId(10)),
        earlier: vec![SessionId(11)],
        fenced: None,
    };
    let described = [&[text.len() as u8], text.as_bytes(), &[6, 7, 0, 8]].concat();
    let facts = [1, 1, 5, 1, 3, 4, 1, 1, b'a', 1, 2, b'/', b'm', 1, 1, b'1'];
    let with_facts = [&facts[..], &described].concat();
    for (feature_level, layout, fields) in [
        (level::SESSION_FIELDS - 1, 1, described),
        (level::SESSION_FIELDS, 2, with_facts),
    ] {
        assert_layout(&record, feature_level, &[&[layout], &fields]);
        assert_layout(
            &mount,
            feature_level,
            &[&[layout, 9], &fields, &[1, 10, 1, 11, 0]],
        );
    }
}

/// Returns a node below [`level::RECORDS`], and a file that is under a quota and has changed since a
/// snapshot.
fn earlier_node() -> (Node, InodeNumber) {
    let mut node = Node::with_sessions(1);
    node.apply(LogBody::RaiseFeatureLevel { level: EARLIER_LEVEL });
    let limits = Some(QuotaLimits::default());
    node.operate(Operation::SetQuota {
        directory: ROOT,
        limits,
    })
    .unwrap();
    let directory = node.entry(create(ROOT, "directory", NewKind::Directory));
    let file = node.entry(create(directory, "file", NewKind::File));
    node.apply(LogBody::Snapshot(SnapshotAction::Create(
        name("before"),
        SnapshotKind::Manual,
    )));
    node.operate(truncate(file, 10)).unwrap();
    (node, file)
}

fn raft_snapshot(node: &Node) -> Vec<Row> {
    node.store.freeze();
    node.store.flush().unwrap();
    node.store.snapshot().rows().map(Result::unwrap).collect()
}

#[test]
fn changed_row_gets_new_layout() {
    let (mut node, file) = earlier_node();
    let newer_rows = |node: &Node| raft_snapshot(node).iter().filter(|row| row.value[0] != 1).count();
    let before = node.attributes(file);
    assert_eq!(newer_rows(&node), 0);
    node.apply(LogBody::RaiseFeatureLevel {
        level: level::RECORDS,
    });
    assert_eq!(newer_rows(&node), 0);
    let outcome = node.operate(truncate(file, 20)).unwrap();
    assert_eq!(newer_rows(&node), 1);

    let view = node.view();
    for reply in [
        outcome.touched[0].clone(),
        node.attributes(file),
        view.named(file).unwrap(),
        view.resolve(ROOT, &[name("directory"), name("file")]).unwrap(),
        view.extents(file, 0, 1, 1).unwrap().attributes,
    ] {
        assert_eq!((reply.birth_time, reply.parent), (before.birth_time, ROOT));
    }
    let past = node.attributes(file.in_snapshot(view.snapshots().next().unwrap().id));
    assert_eq!((past.birth_time, past.size), (before.birth_time, 0));
}

#[test]
fn old_level_digests_raw_rows() {
    let (node, _) = earlier_node();
    let mut hashed = codec::encode(&node.view().counters()).to_vec();
    for row in raft_snapshot(&node).iter().filter(|row| row.table != 0) {
        hashed.push(row.table);
        for part in [&row.key, &row.value] {
            hashed.extend((part.len() as u64).to_le_bytes());
            hashed.extend_from_slice(part);
        }
    }
    assert_eq!(node.view().digest(|| {}).unwrap(), Sha256::of(&hashed));
}

/// Returns the digest that `view` would have with one row replaced.
fn digest_with<R: Rows>(view: &View, key: &R::Key, value: &R::Value) -> Sha256 {
    let mut view = view.clone();
    let key = R::key(key);
    let value = value.encode(level::RECORDS);
    assert_ne!(view.layers.encoded(R::TABLE, &key).unwrap().unwrap(), value);
    Arc::make_mut(&mut view.layers.active).set(R::TABLE, key, Some(Arc::from(&value[..])));
    view.digest(|| {}).unwrap()
}

#[test]
fn digest_ignores_record_layout() {
    let (mut node, file) = earlier_node();
    node.apply(LogBody::RaiseFeatureLevel {
        level: level::RECORDS,
    });
    let view = node.view();
    let digest = view.digest(|| {}).unwrap();
    let mut record = view.inode(file).unwrap();
    assert_eq!(digest_with::<Inodes>(&view, &file, &record), digest);
    record.quota_directory = InodeNumber(0);
    assert_ne!(digest_with::<Inodes>(&view, &file, &record), digest);

    let mut history = view.layers.scan::<History>(KeyRange::ALL).unwrap();
    let (key, saved): (_, Option<Bytes>) = history.next().unwrap().unwrap();
    let mut saved: InodeRecord = decode(&saved.unwrap()).unwrap();
    assert_eq!(
        digest_with::<History>(&view, &key, &Some(saved.encode(level::RECORDS))),
        digest
    );
    saved.attributes.birth_time.seconds += 1;
    assert_ne!(
        digest_with::<History>(&view, &key, &Some(saved.encode(level::RECORDS))),
        digest
    );
}
