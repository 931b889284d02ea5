//! Caching of metadata under leases, and its invalidation.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorumfs_client::ClusterExt as _;
use quorumfs_client::FreshChunk;
use quorumfs_client::{Cluster, Covered, LeaseHolder, UnlinkedHandler};
use quorumfs_memory::{Connection, MemoryCluster};
use quorumfs_proto::chunk::FilePlace;
use quorumfs_proto::command::{
    AttributeChanges, IfExists, NewInode, NewKind, OpenBySender, RenameMode, Target,
};
use quorumfs_proto::query::{EntryDetail, Reply};
use quorumfs_proto::{ChunkId, Command, FsError, InodeNumber, Name, Operation, Outcome, Query, SessionId};

use super::support::without_commits_by_age;
use crate::Filesystem;

const ROOT: InodeNumber = InodeNumber::ROOT;

/// A connection whose next change times out on demand.
#[derive(Clone)]
struct TimingOut {
    connection: Connection,
    times_out: Arc<AtomicBool>,
    unsettled: Arc<AtomicBool>,
}

impl Cluster for TimingOut {
    fn mutate_covered<'a>(
        &'a self,
        command: Command,
        stored: &'a [FreshChunk],
    ) -> BoxFuture<'a, Covered<Result<Outcome, FsError>>> {
        Box::pin(async move {
            if self.times_out.swap(false, Ordering::SeqCst) {
                self.unsettled.store(true, Ordering::SeqCst);
                return Covered::by_nothing(Err(FsError::TimedOut));
            }
            self.connection.mutate_covered(command, stored).await
        })
    }

    fn query_covered(&self, query: Query) -> BoxFuture<'_, Covered<Result<Reply, FsError>>> {
        self.connection.query_covered(query)
    }

    fn new_chunk(&self, payload: Bytes, place: Option<FilePlace>) -> FreshChunk {
        self.connection.new_chunk(payload, place)
    }

    fn put_chunk<'a>(&'a self, chunk: &'a FreshChunk) -> BoxFuture<'a, Result<(), FsError>> {
        self.connection.put_chunk(chunk)
    }

    fn get_chunk(&self, id: ChunkId, offset: u32, length: u32) -> BoxFuture<'_, Result<Bytes, FsError>> {
        self.connection.get_chunk(id, offset, length)
    }

    fn lease(&self) -> Option<(Duration, u64)> {
        self.connection.lease()
    }

    fn take_leases(&self, holder: Box<dyn LeaseHolder>) {
        self.connection.take_leases(holder);
    }

    fn session(&self) -> SessionId {
        self.connection.session()
    }

    fn has_unsettled_changes(&self) -> bool {
        self.unsettled.load(Ordering::SeqCst)
    }

    fn set_unlinked_handler(&self, handler: UnlinkedHandler) {
        self.connection.set_unlinked_handler(handler);
    }
}

fn with_leases(cluster: impl Cluster) -> Arc<Filesystem> {
    Filesystem::with_leases(cluster, without_commits_by_age(), &Arc::default())
}

fn chmod(inode: InodeNumber, mode: u16) -> Command {
    Command::single(Operation::SetAttributes {
        inode: Target::Inode(inode),
        changes: AttributeChanges {
            mode: Some(mode),
            ..AttributeChanges::default()
        },
    })
}

/// Returns the response and the number of queries that it took.
async fn counted(
    leased: &Filesystem,
    cluster: &MemoryCluster,
    query: Query,
) -> (Result<Reply, FsError>, u64) {
    let before = cluster.queries.load(Ordering::SeqCst);
    let answer = leased.metadata().query(query).await;
    (answer, cluster.queries.load(Ordering::SeqCst) - before)
}

/// Returns the root's mode and the number of queries that it took.
async fn mode(leased: &Filesystem, cluster: &MemoryCluster) -> (u16, u64) {
    match counted(leased, cluster, Query::Attributes { inode: ROOT }).await {
        (Ok(Reply::Attributes(attributes)), queries) => (attributes.mode, queries),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn unsettled_change_disables_cache() {
    let cluster = MemoryCluster::new();
    let timing_out = TimingOut {
        connection: cluster.connect(1),
        times_out: Arc::default(),
        unsettled: Arc::default(),
    };
    let leased = with_leases(timing_out.clone());
    assert_eq!(mode(&leased, &cluster).await, (0o755, 1));
    assert_eq!(mode(&leased, &cluster).await, (0o755, 0));

    timing_out.times_out.store(true, Ordering::SeqCst);
    assert_eq!(
        leased.metadata().mutate_all(chmod(ROOT, 0o700), &[]).await,
        Err(FsError::TimedOut)
    );
    for _ in 0..3 {
        assert_eq!(
            mode(&leased, &cluster).await,
            (0o755, 1),
            "it may take effect at any time"
        );
    }
    timing_out
        .connection
        .mutate(chmod(ROOT, 0o700), &[])
        .await
        .unwrap();
    assert_eq!(mode(&leased, &cluster).await, (0o700, 1));
    timing_out.unsettled.store(false, Ordering::SeqCst);
    assert_eq!(mode(&leased, &cluster).await, (0o700, 1));
    for _ in 0..3 {
        assert_eq!(mode(&leased, &cluster).await, (0o700, 0), "cached again");
    }
}

fn name(text: &str) -> Name {
    Name::new(text.as_bytes().to_vec()).unwrap()
}

fn lookup(parent: InodeNumber, text: &str) -> Query {
    Query::Lookup {
        parent,
        name: name(text),
    }
}

fn list(inode: InodeNumber) -> Query {
    Query::ReadDirectory {
        inode,
        after: 0,
        bytes_max: 1 << 20,
        detail: EntryDetail::Attributes,
    }
}

fn create(parent: InodeNumber, text: &str, kind: NewKind) -> Command {
    Command::single(Operation::Create {
        parent: Target::Inode(parent),
        name: name(text),
        inode: NewInode {
            kind,
            mode: 0o755,
            uid: 0,
            gid: 0,
        },
        existing: IfExists::Refuse,
    })
}

#[tokio::test]
async fn a_listing_answers_its_files_and_absent_names() {
    let cluster = MemoryCluster::new();
    let one = with_leases(cluster.connect(1));
    let other = with_leases(cluster.connect(2));
    for text in ["a", "b", "c"] {
        one.metadata()
            .mutate_all(create(ROOT, text, NewKind::File), &[])
            .await
            .unwrap();
    }
    let (listed, queries) = counted(&other, &cluster, list(ROOT)).await;
    let Ok(Reply::Entries(page)) = &listed else {
        panic!("{listed:?}");
    };
    assert_eq!((page.entries.len(), queries), (3, 1));
    for entry in &page.entries {
        let found = lookup(ROOT, &entry.name.to_string());
        let attributes = entry.attributes.clone().unwrap();
        assert_eq!(
            counted(&other, &cluster, found).await,
            (Ok(Reply::Attributes(attributes)), 0)
        );
    }
    assert_eq!(counted(&other, &cluster, list(ROOT)).await, (listed.clone(), 0));
    let absent = (Err(FsError::NotFound), 0);
    assert_eq!(counted(&other, &cluster, lookup(ROOT, "d")).await, absent);

    one.metadata()
        .mutate_all(create(ROOT, "d", NewKind::File), &[])
        .await
        .unwrap();
    let (found, queries) = counted(&other, &cluster, lookup(ROOT, "d")).await;
    assert!(found.is_ok() && queries == 1, "{found:?}");
    assert_eq!(counted(&other, &cluster, lookup(ROOT, "e")).await, absent);
}

/// Runs a query. A listing is read to its end, because a page may have any number of entries.
async fn whole_reply(cluster: &Filesystem, query: &Query) -> Result<Reply, FsError> {
    let mut answer = cluster.metadata().query(query.clone()).await?;
    while let (Query::ReadDirectory { inode, .. }, Reply::Entries(page)) = (query, &mut answer) {
        let last = match page.entries.last() {
            Some(last) if !page.end => last,
            _ => break,
        };
        let Query::ReadDirectory {
            bytes_max, detail, ..
        } = list(*inode)
        else {
            break;
        };
        let rest = cluster.metadata().query(Query::ReadDirectory {
            inode: *inode,
            after: last.cookie,
            bytes_max,
            detail,
        });
        if let Reply::Entries(rest) = rest.await? {
            page.entries.extend(rest.entries);
            page.end = rest.end;
        }
    }
    Ok(answer)
}

/// Two caching connections and an uncached one always agree, whichever of them makes a change.
#[tokio::test]
async fn changes_are_visible_to_other_sessions() {
    const NAMES: u64 = 6;
    for seed in 1..=30u64 {
        let cluster = MemoryCluster::new();
        let truth = super::support::mount(&cluster, 9);
        let leased = [1, 2].map(|session| with_leases(cluster.connect(session)));
        let made = leased[0]
            .metadata()
            .mutate_all(create(ROOT, "directory", NewKind::Directory), &[])
            .await;
        let directories = [ROOT, made.unwrap().touched.last().unwrap().inode];
        let mut state = seed;
        let mut random = |below: u64| {
            // A linear congruential generator (Knuth, MMIX), whose upper bits are good enough to pick calls.
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) % below
        };
        for step in 0..400 {
            let who = &leased[random(2) as usize];
            let parent = directories[random(2) as usize];
            let text = random(NAMES).to_string();
            let to_parent = directories[random(2) as usize];
            let to_text = random(NAMES).to_string();
            let change = match random(6) {
                0 | 1 => Some(create(parent, &text, NewKind::File)),
                2 => Some(Command::single(Operation::Unlink {
                    parent: Target::Inode(parent),
                    name: name(&text),
                    held: OpenBySender::No,
                })),
                3 => Some(Command::single(Operation::Rename {
                    from_parent: Target::Inode(parent),
                    from_name: name(&text),
                    to_parent: Target::Inode(to_parent),
                    to_name: name(&to_text),
                    mode: [RenameMode::Replace, RenameMode::Exchange][random(2) as usize],
                    held: OpenBySender::No,
                })),
                4 => match truth.metadata().query(lookup(parent, &text)).await {
                    Ok(Reply::Attributes(found)) => Some(chmod(found.inode, random(0o1000) as u16)),
                    _ => None,
                },
                _ => None,
            };
            if let Some(change) = change {
                // A rejection changes nothing.
                let _ = who.metadata().mutate_all(change, &[]).await;
            }
            let query = match random(3) {
                0 => list(parent),
                1 => lookup(to_parent, &to_text),
                _ => lookup(parent, &text),
            };
            let expected = whole_reply(&truth, &query).await;
            for (session, leased) in leased.iter().enumerate() {
                let answered = whole_reply(leased, &query).await;
                assert_eq!(
                    answered, expected,
                    "seed {seed}, step {step}, session {session}, {query:?}"
                );
            }
        }
    }
}
