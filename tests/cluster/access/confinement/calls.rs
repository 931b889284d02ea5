//! An example of every operation and query. [`assert_complete`] fails when a variant is added without one.

use std::fmt::Debug;

use quorumfs_proto::command::{
    AttributeChanges, Condition, FileRange, IfExists, NewInode, NewKind, OpenBySender, Privileges,
    RenameMode, Target, XattrMode,
};
use quorumfs_proto::journal::{JournalQuery, Order};
use quorumfs_proto::key_listing::{KeyQuery, KeyReader};
use quorumfs_proto::lease::Tenure;
use quorumfs_proto::lock::{Lock, LockAction, LockMode, LockOwner, LockRange};
use quorumfs_proto::object::{ObjectChange, ObjectDetail};
use quorumfs_proto::path_lock::{LockToken, PathLockAction, PathUse};
use quorumfs_proto::permissions::Owner;
use quorumfs_proto::query::{EntryDetail, PastQuery};
use quorumfs_proto::settings::Setting;
use quorumfs_proto::snapshot::{SnapshotAction, SnapshotId};
use quorumfs_proto::{
    Command, Durability, InodeNumber, Name, Operation, Query, SessionId, Timestamp, XattrName,
};

const RANGE: FileRange = FileRange { offset: 0, length: 5 };
const ROOT_USER: Owner = Owner { uid: 0, gid: 0 };

/// A directory with the entries `file`, `link`, `empty` and `full`.
#[derive(Clone, Copy)]
pub struct Tree {
    pub root: InodeNumber,
    pub file: InodeNumber,
    pub link: InodeNumber,
}

impl Tree {
    pub fn in_snapshot(self, id: SnapshotId) -> Tree {
        let [root, file, link] = [self.root, self.file, self.link].map(|inode| inode.in_snapshot(id));
        Tree { root, file, link }
    }
}

/// Asserts that `examples` include every variant of the enum `T`, which serde's error message lists.
pub fn assert_complete<T: Debug + serde::de::DeserializeOwned>(examples: &[T]) {
    let error = serde_json::from_str::<T>("\"?\"")
        .expect_err("no such variant")
        .to_string();
    let variants = Vec::from_iter(error.split('`').skip(3).step_by(2));
    assert!(variants.len() > 1, "{error}");
    for variant in variants {
        let is_example = |example: &T| format!("{example:?}").split([' ', '(']).next() == Some(variant);
        assert!(examples.iter().any(is_example), "{variant} is not tried");
    }
}

pub fn name(text: &'static str) -> Name {
    Name::new(text).expect("a name")
}

fn note() -> XattrName {
    XattrName::new("user.note").expect("a name")
}

fn new_file() -> NewInode {
    NewInode {
        kind: NewKind::File,
        mode: 0o644,
        uid: 0,
        gid: 0,
    }
}

pub fn create(parent: InodeNumber) -> Operation {
    Operation::Create {
        parent: Target::Inode(parent),
        name: name("new"),
        inode: new_file(),
        existing: IfExists::Refuse,
    }
}

pub fn set_note(inode: InodeNumber) -> Operation {
    Operation::SetXattr {
        inode: Target::Inode(inode),
        name: note(),
        value: "note".into(),
        mode: XattrMode::Set,
    }
}

pub fn lock(session: SessionId, inode: InodeNumber, mode: LockMode) -> Operation {
    let lock = Lock {
        session,
        owner: LockOwner::Flock(1),
        range: LockRange::WHOLE,
        mode,
        process: 1,
    };
    Operation::Locks {
        inode,
        action: LockAction::Take { lock, waits: false },
    }
}

pub fn extents(inode: InodeNumber) -> Query {
    Query::Extents {
        inode,
        from: 0,
        to: 1 << 20,
        extents_max: 100,
    }
}

/// Operations that bring something from one tree into another.
pub fn transfers(from: Tree, to: Tree) -> Vec<Operation> {
    let source = Target::Inode(from.file);
    let parent = Target::Inode(to.root);
    vec![
        Operation::CopyRange {
            from: source,
            range: RANGE,
            to: Target::Inode(to.file),
            to_offset: 100,
            privileges: Privileges::Keep,
        },
        Operation::Link {
            inode: source,
            parent,
            name: name("linked"),
            existing: IfExists::Refuse,
        },
        Operation::Rename {
            from_parent: Target::Inode(from.root),
            from_name: name("link"),
            to_parent: parent,
            to_name: name("moved"),
            mode: RenameMode::Replace,
            held: OpenBySender::No,
        },
    ]
}

/// Commands that succeed in this order if the client may change `tree`, whose file has `content_version`.
pub fn changes(session: SessionId, tree: Tree, content_version: u64) -> Vec<Command> {
    let parent = Target::Inode(tree.root);
    let inode = Target::Inode(tree.file);
    let privileges = Privileges::Keep;
    let at = Timestamp::default();
    let tenure = Tenure {
        session,
        evictions: 0,
    };
    let write = || Operation::Write {
        inode,
        extents: Vec::new(),
        mtime: None,
        privileges,
    };
    let chmod = |mode| Operation::SetAttributes {
        inode,
        changes: AttributeChanges {
            mode: Some(mode),
            ..AttributeChanges::default()
        },
    };
    let unlink = |text| Operation::Unlink {
        parent,
        name: name(text),
        held: OpenBySender::No,
    };
    let mut commands = vec![
        vec![
            Operation::DeferredWriteV1 {
                inode: tree.file,
                content_version,
            },
            write(),
        ],
        vec![
            Operation::DeferredWrite {
                inode: tree.file,
                tenure,
                content_version,
                is_named: true,
            },
            write(),
        ],
        vec![
            Operation::Deferred {
                at,
                inode: tree.file,
                other: None,
            },
            chmod(0o640),
        ],
        vec![
            Operation::DeferredAccess {
                at,
                inode: tree.file,
                seen: quorumfs_proto::rules::xattrs::Access {
                    mode: 0o640,
                    uid: 0,
                    gid: 0,
                    acls: Default::default(),
                },
            },
            chmod(0o640),
        ],
        vec![
            Operation::DeferredPermissions {
                at,
                inode: tree.file,
                mode: 0o640,
                uid: 0,
                gid: 0,
            },
            chmod(0o600),
        ],
        vec![
            Operation::CreateUnlinked { inode: new_file() },
            Operation::Link {
                inode: Target::Created(0),
                parent,
                name: name("named"),
                existing: IfExists::Refuse,
            },
        ],
    ];
    let single = [
        Operation::Require(Condition::Entry {
            parent,
            name: name("absent"),
            seen: None,
        }),
        create(tree.root),
        Operation::CreateDetached {
            parent,
            inode: new_file(),
        },
        chmod(0o666),
        write(),
        Operation::Append {
            inode,
            extents: Vec::new(),
            privileges,
        },
        Operation::Allocate {
            inode,
            range: RANGE,
            clears: true,
            extends: false,
            privileges,
        },
        set_note(tree.file),
        Operation::RemoveXattr { inode, name: note() },
        lock(session, tree.file, LockMode::Exclusive),
        unlink("new"),
        Operation::RemoveDirectory {
            parent,
            name: name("empty"),
        },
    ];
    commands.extend(
        single
            .into_iter()
            .chain(transfers(tree, tree))
            .map(|operation| vec![operation]),
    );
    commands.push(vec![Operation::ReplaceContent {
        inode,
        extents: Vec::new(),
        mtime: None,
        privileges,
    }]);
    commands.push(vec![
        Operation::DeferredRemovalV1 {
            at,
            inode: tree.file,
            other: None,
            tenure,
            seen: Vec::new(),
        },
        unlink("file"),
    ]);
    commands.into_iter().map(Command::of).collect()
}

/// Operations that may succeed, but must have no effect on `tree`.
pub fn ignored(tree: Tree) -> Vec<Operation> {
    vec![
        Operation::Accessed {
            files: vec![(tree.file, std::time::SystemTime::now().into())],
        },
        Operation::ReleaseUnlinked {
            inodes: vec![tree.file],
        },
        Operation::ReserveInodes { count: 1 },
    ]
}

/// Operations that no mount token permits, even in its own `tree`.
pub fn forbidden(tree: Tree, source: SnapshotId) -> Vec<Operation> {
    vec![
        Operation::Remove {
            parent: Target::Inode(tree.root),
            name: name("full"),
        },
        Operation::SetQuota {
            directory: tree.root,
            limits: None,
        },
        Operation::LockPath {
            path: vec![name("b")],
            action: PathLockAction::Release {
                token: LockToken([0; 16]),
            },
        },
        Operation::Require(Condition::Unlocked {
            path: vec![name("b")],
            change: PathUse::Changes,
            tokens: Vec::new(),
        }),
        Operation::Require(Condition::Restoring {
            source,
            overdraws_quotas: true,
        }),
        Operation::Snapshot(SnapshotAction::Delete(name("then"))),
        Operation::AdministerSnapshots(SnapshotAction::Delete(name("then"))),
        Operation::SetObject {
            inode: Target::Inode(tree.file),
            change: ObjectChange::Clear,
        },
        Operation::Require(Condition::Implicit { directory: tree.root }),
        Operation::Require(Condition::Plain { directory: tree.root }),
        Operation::Require(Condition::Completing {
            upload: tree.root,
            part_bytes: 1,
        }),
        Operation::Require(Condition::Permissions {
            inode: tree.root,
            mode: 0o755,
            owner: ROOT_USER,
            acl: None,
        }),
        Operation::Require(Condition::OnBehalfOf { client: 1 }),
        Operation::SetDurability(Durability::Close),
        Operation::SortNames(tree.root),
        Operation::Withdraw(Vec::new()),
        Operation::SetDefersRewrites(false),
        Operation::ChangeSetting(Setting::DeferXattrs, 0),
        Operation::RebindScopes(Vec::new()),
        Operation::RebindPublicBuckets(Vec::new()),
        Operation::EndScope(tree.root),
        Operation::SetPublic {
            path: vec![name("b")],
            is_public: true,
        },
        Operation::SetWriteBack {
            eviction_s: Some(60),
            defers_appends: None,
        },
        Operation::RecordWriteLeases {
            inodes: vec![tree.root],
            new_kinds: Vec::new(),
        },
    ]
}

/// Queries that succeed if the client may read `tree`, also in a snapshot.
pub fn reads(tree: Tree) -> Vec<Query> {
    let inode = tree.file;
    vec![
        Query::Lookup {
            parent: tree.root,
            name: name("file"),
        },
        Query::Attributes { inode },
        Query::Resolve {
            from: tree.root,
            path: vec![name("file")],
        },
        Query::ReadDirectory {
            inode: tree.root,
            after: 0,
            bytes_max: 4096,
            detail: EntryDetail::Attributes,
        },
        Query::ReadLink { inode: tree.link },
        Query::GetXattr { inode, name: note() },
        Query::ListXattrs { inode },
        Query::Fate {
            inode,
            directory: Some(tree.root),
        },
        extents(inode),
    ]
}

/// Like [`reads`], for the live filesystem only.
pub fn live_reads(tree: Tree) -> Vec<Query> {
    vec![
        Query::Identify { inode: tree.file },
        Query::Locks { inode: tree.file },
        Query::Quotas { inode: tree.root },
        Query::Lookup {
            parent: tree.root.in_snapshot(SnapshotId::LIST),
            name: name("then"),
        },
    ]
}

/// Queries that no mount token permits.
pub fn forbidden_reads(tree: Tree) -> Vec<Query> {
    let path = || vec![name("b")];
    let past = [
        PastQuery::List,
        PastQuery::Versions {
            path: path(),
            depth_min: 0,
        },
        PastQuery::Deleted(tree.root),
        PastQuery::Omissions(None),
        PastQuery::Purge(path()),
        PastQuery::Details,
        PastQuery::Renamed {
            path: path(),
            depth_min: 0,
        },
    ];
    assert_complete(&past);
    let keys = || Box::new(KeyQuery::new(tree.root, Vec::new()));
    let reader = KeyReader {
        user: ROOT_USER.into(),
        granted_depth: 0,
    };
    past.into_iter()
        .map(Query::Past)
        .chain([Query::ListKeys(keys()), Query::ListKeysFor(keys(), reader)])
        .chain([Query::PathLocks { path: path() }, Query::SpaceAdvice])
        .chain([Query::FileUser(vec![tree.root])])
        .chain([Query::LookupAll(tree.root, path())])
        .chain([Query::Journal(Box::new(JournalQuery {
            path: path(),
            order: Order::OldestFirst,
            beyond: None,
            since: None,
            kinds: Vec::new(),
            actor: None,
            with_acts: false,
            with_hard_links: false,
            events_max: 1,
        }))])
        .chain([Query::Unchanged {
            inode: tree.root,
            version: 1,
            range: 0..1,
        }])
        .chain([Query::Object {
            from: tree.root,
            path: path(),
            detail: ObjectDetail::default(),
        }])
        .collect()
}
