//! A *run with full disks*: a [`job`] fills small disks with metadata until the cluster refuses more, and
//! then everything is deleted.
//!
//! There are one or three nodes, with disks of unequal size. Snapshots may contain the job's files, and are
//! deleted before or after them. Other software may take part of the reserve. Nodes are killed or lose power
//! while the files are being freed.
//!
//! Every node must answer throughout. A deletion may fail only with ENOSPC, and only while a snapshot exists.
//! In the end, each disk must have its space back, a write must succeed, and a file that was there before the
//! job must be intact.

mod job;

use std::cell::RefCell;
use std::time::Duration;

use anyhow::ensure;
use futures::StreamExt as _;
use futures::future::join_all;
use quorumfs_client::ClusterExt as _;
use quorumfs_fs::Durability;
use quorumfs_machines::{Hardware, elapsed};
use quorumfs_proto::command::Target;
use quorumfs_proto::snapshot::{SnapshotAction, SnapshotKind};
use quorumfs_proto::{Command, FsError, InodeNumber, Name, Operation};
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{random_bool, random_range};
use reqwest::Method;

use self::job::{Filler, JOB};
use crate::checkers;
use crate::files::{Mount, Outcome};
use crate::nodes::{Node, Nodes};
use crate::plan::one_of;
use crate::time::{sleep_ms, sleep_up_to, wait_until};
use crate::trace::{tell, tell_fault};

const MIB: u64 = 1 << 20;
/// The file that must survive, and its length.
const KEPT: &str = "/kept";
const KEPT_BYTES: usize = 100_000;
/// Maximum time without an answer, which includes a restart and an election.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// What the metadata and the chunks of an empty cluster may take beyond those of a new one.
const LEFTOVER_BYTES_MAX: u64 = 6 * MIB;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Snapshots {
    Never,
    DeletedFirst,
    DeletedLast,
}

#[derive(Clone, Copy, Debug)]
enum Deletion {
    /// One command removes the tree, as WebDAV does.
    Tree,
    /// A mount removes each entry, as `rm -r` does.
    EachEntry,
}

#[derive(Debug)]
struct Plan {
    /// The size of each node's disk, in MiB.
    disks: Vec<u64>,
    /// The job first creates this many small entries, and then large ones until the disks are full.
    small: Filler,
    small_count: usize,
    large: Filler,
    snapshots: Snapshots,
    /// What other software leaves of the reserve.
    left_bytes: Option<u64>,
    deletion: Deletion,
    restarts: usize,
}

impl Plan {
    fn random() -> Plan {
        let smallest = random_range(64..76);
        // With the largest differences, the quorum accepts more than the smallest disk can hold.
        let differences: &[u64] =
            one_of(&[&[0][..], &[0], &[0], &[0], &[0, 1, 2], &[0, 8, 16], &[0, 40, 44]]);
        let mut disks = Vec::from_iter(differences.iter().map(|more| smallest + more));
        disks.shuffle(&mut rand::rng());
        Plan {
            small: one_of(&[Filler::ShortNames, Filler::LongNames, Filler::SmallFiles]),
            small_count: random_range(1500..10_000) / disks.len(),
            large: one_of(&[Filler::Symlinks, Filler::Xattrs]),
            snapshots: one_of(&[Snapshots::Never, Snapshots::DeletedFirst, Snapshots::DeletedLast]),
            left_bytes: random_bool(0.5).then(|| random_range(10..20) * MIB),
            deletion: one_of(&[Deletion::Tree, Deletion::Tree, Deletion::EachEntry]),
            restarts: one_of(&[0, 0, 1, 3]),
            disks,
        }
    }
}

/// Does nothing unless the plan has all `words`.
pub async fn run(words: Vec<String>) {
    let plan = Plan::random();
    let described = format!("{plan:?}");
    if !words.iter().all(|word| described.contains(word)) {
        return;
    }
    tell_fault(described);
    let sizes = RefCell::new(plan.disks.iter());
    let hardware = || Hardware {
        disk_bytes: sizes.borrow_mut().next().map_or(0, |size| size * MIB),
        ..Hardware::default()
    };
    let nodes = Nodes::prepare(plan.disks.len(), plan.disks.len(), 1, hardware);
    nodes.set_members(nodes.all.iter().collect());
    let watching = nodes.members().into_iter().map(|node| watch(&nodes, node));
    tokio::select! {
        () = Box::pin(fill_and_delete(&plan, &nodes)) => {}
        _ = join_all(watching) => {}
        () = nodes.supervise(|_| false) => {}
        () = sleep_ms(900_000) => panic!("P6: a call waits forever"),
    }
    nodes.tell_checksums();
}

/// Panics if `node` lists no directory for a long time.
async fn watch(nodes: &Nodes, node: &Node) {
    let mut answered_at = elapsed();
    loop {
        sleep_ms(2_000).await;
        match nodes.send(node, Method::GET, "/files", bytes::Bytes::new()).await {
            Ok((200, _)) => answered_at = elapsed(),
            other => assert!(
                elapsed() < answered_at + SILENCE_MAX,
                "P8: node-{} no longer answers: {other:?}",
                node.slot
            ),
        }
    }
}

async fn fill_and_delete(plan: &Plan, nodes: &Nodes) {
    checkers::all_take_part(nodes).await;
    let mount = Mount::new(nodes.addresses(), Durability::Close).await;
    mount.create(KEPT, 1, KEPT_BYTES).await.expect("create a file");
    let kept = mount.read(KEPT).await.expect("read a file");
    let empty_bytes = Vec::from_iter(nodes.members().into_iter().map(bytes_beside_log));

    fill(plan, &mount).await;
    for node in nodes.members() {
        let free_bytes = node.machine.free_bytes();
        tell_fault(format_args!("node-{} has {free_bytes} bytes left", node.slot));
        node.machine.fill_disk(plan.left_bytes);
    }
    tokio::join!(delete(plan, &mount), restart(nodes, plan.restarts));

    wait_until("the disks have their space back (P8)", async || {
        for (node, before) in nodes.members().into_iter().zip(&empty_bytes) {
            let now = bytes_beside_log(node) + node.machine.root_volume().foreign_bytes();
            let taken_bytes = before.saturating_sub(now);
            ensure!(
                taken_bytes <= LEFTOVER_BYTES_MAX,
                "node-{} lacks {taken_bytes} bytes",
                node.slot
            );
        }
        Ok(())
    })
    .await;
    nodes
        .members()
        .iter()
        .for_each(|node| node.machine.fill_disk(None));
    checkers::all_take_part(nodes).await;
    mount
        .create("/letter", 2, MIB as usize)
        .await
        .expect("P8: a write works again");
    assert_eq!(mount.read(KEPT).await, Ok(kept), "P3: {KEPT}");
    assert_eq!(mount.list("").await.map(|names| names.len()), Ok(2));
    checkers::states_are_equal(nodes).await;
}

/// Returns the free space of a node's disk plus the entries in its log, which are kept while there is space.
fn bytes_beside_log(node: &Node) -> u64 {
    let mut log_bytes = 0;
    node.machine.root_volume().inspect(|file| {
        if file.path.parent().is_some_and(|parent| parent.ends_with("wal")) {
            log_bytes += file.allocated_bytes();
        }
    });
    node.machine.free_bytes() + log_bytes
}

async fn fill(plan: &Plan, mount: &Mount) {
    mount.mkdir(JOB).await.expect("create a directory");
    let filled = plan.small.create(mount, "small", plan.small_count).await;
    filled.expect("the small entries fit");
    take_snapshot(plan, mount, "early").await;
    // After the first refusal, the nodes purge their logs, which makes space for more.
    for name in ["large", "larger", "largest"] {
        let filled = plan.large.create(mount, name, usize::MAX).await;
        assert_eq!(filled, Err(FsError::NoSpace));
        sleep_ms(2_000).await;
    }
    take_snapshot(plan, mount, "full").await;
}

async fn take_snapshot(plan: &Plan, mount: &Mount, name: &'static str) {
    if plan.snapshots != Snapshots::Never {
        let action = SnapshotAction::Create(Name::new(name).expect("a name"), SnapshotKind::Manual);
        let taken = mount.fs.snapshots().administer(action).await.map(drop);
        tell(format_args!("snapshot {name} = {taken:?}"));
        assert!(matches!(taken, Ok(()) | Err(FsError::NoSpace)), "{taken:?}");
    }
}

async fn delete_snapshots(mount: &Mount) {
    for snapshot in mount.snapshots().await {
        tell_fault(format_args!("the snapshot {} is deleted", snapshot.name));
        let action = SnapshotAction::Delete(snapshot.name);
        let deleted = mount.fs.snapshots().administer(action).await;
        deleted.expect("P8: a snapshot can be deleted on a full disk");
    }
}

async fn delete(plan: &Plan, mount: &Mount) {
    if plan.snapshots == Snapshots::DeletedFirst {
        delete_snapshots(mount).await;
    }
    tell_fault("the job's files are deleted");
    let deleted = delete_job(plan.deletion, mount).await;
    if plan.snapshots == Snapshots::DeletedLast {
        sleep_up_to(40_000).await;
        delete_snapshots(mount).await;
    }
    let deleted = if deleted == Err(FsError::NoSpace) && plan.snapshots == Snapshots::DeletedLast {
        tell_fault("the deletion was refused, and is repeated");
        delete_job(plan.deletion, mount).await
    } else {
        deleted
    };
    deleted.expect("P8: a deletion works on a full disk");
}

async fn delete_job(deletion: Deletion, mount: &Mount) -> Outcome {
    if matches!(deletion, Deletion::EachEntry) {
        for directory in mount.list(JOB).await? {
            let names = mount.list(&format!("{JOB}/{directory}")).await?;
            let paths = names.iter().map(|name| format!("{JOB}/{directory}/{name}"));
            let removals = paths.map(async |path| mount.remove(&path).await);
            let results: Vec<_> = futures::stream::iter(removals).buffered(16).collect().await;
            results.into_iter().collect::<Outcome>()?;
        }
    }
    let removal = Operation::Remove {
        parent: Target::Inode(InodeNumber::ROOT),
        name: Name::new(&JOB[1..]).expect("a name"),
    };
    mount.client.mutate(Command::single(removal), &[]).await.map(drop)
}

async fn restart(nodes: &Nodes, count: usize) {
    for _ in 0..count {
        sleep_up_to(8_000).await;
        let members = nodes.members();
        let node = members.choose(&mut rand::rng()).expect("a member");
        if random_bool(0.5) {
            tell_fault(format_args!("node-{} is killed", node.slot));
            node.machine.kill();
        } else {
            tell_fault(format_args!("node-{} loses power", node.slot));
            node.machine.cut_power();
        }
        sleep_up_to(2_000).await;
        nodes.revive(node);
    }
}
