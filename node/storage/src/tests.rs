//! Tests of several chunk stores as one. The stores share a filesystem here; the cluster tests use real
//! disks.

use std::assert_matches;
use std::collections::BTreeSet;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use quorumfs_content::{ContentError, ContentOptions, ContentStore};
use quorumfs_planner::gate;
use quorumfs_proto::{Chunk, ChunkId, ClusterId, SessionId};

use super::admission::{Initialize, pool_of};
use super::records::MARKER_FILE;
use super::set::SMALL_BYTES;
use super::store::DISCARD_TICKS;
use super::watchdog::{HUNG_TICKS, Silence, Watchdog};
use super::{DiskError, DiskManager, DiskState, Disks, Mover, Owner, Store};

const GIB: u64 = 1 << 30;

fn dead(counter: u64) -> gate::Discard {
    gate::dead([(id(counter), gate::Liveness::Dead)])
}

fn id(counter: u64) -> ChunkId {
    ChunkId {
        session: SessionId(7),
        counter,
    }
}

fn chunk(counter: u64, length: u32) -> Chunk {
    Chunk::new(id(counter), vec![counter as u8; length as usize].into()).unwrap()
}

/// Returns a mover for three stores, home first, which appear to have this many GiB free of 100.
fn three_stores(root: &Path, free_gib: [u64; 3]) -> (Mover, Vec<Arc<Store>>) {
    let open = |name: &str| {
        let options = ContentOptions {
            segment_bytes: 2 << 20,
            ..ContentOptions::default()
        };
        let opened = ContentStore::open(&root.join(name).join("content"), options);
        std::fs::write(root.join(name).join(MARKER_FILE), "").unwrap();
        opened.unwrap().0
    };
    let disks = Disks::new(&root.join("home"));
    disks.attach_home(Arc::new(open("home")));
    for name in ["a", "b"] {
        disks.attach(disks.new_store(&root.join(name), open(name)));
    }
    let stores = disks.stores();
    for (store, free_gib) in stores.iter().zip(free_gib) {
        let space = &mut store.observed.lock().space;
        space.capacity_bytes = 100 * GIB;
        space.space_bytes = free_gib * GIB;
    }
    let mover = Mover {
        disks: disks.clone(),
        report_corrupt: Box::new(move |id, _| {
            let disks = disks.clone();
            Box::pin(async move { blocking(move || drop(disks.quarantine(id, None))).await })
        }),
    };
    (mover, stores)
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    quorumfs_runtime::blocking(work).await.unwrap()
}

fn counts(stores: &[Arc<Store>]) -> Vec<u64> {
    stores.iter().map(|store| store.content.counts().0).collect()
}

fn corrupt(store: &Store, id: ChunkId) {
    let place = store.content.place(id, 0, 0).unwrap();
    let file = std::fs::File::options().write(true).open(place.path).unwrap();
    file.write_all_at(b"bad", place.position).unwrap();
}

#[tokio::test]
async fn large_chunks_follow_free_space() {
    let root = tempfile::tempdir().unwrap();
    let (Mover { disks, .. }, stores) = three_stores(root.path(), [26, 25, 75]);
    for counter in 0..100 {
        disks.put(chunk(counter, SMALL_BYTES)).await.unwrap();
    }
    let large = counts(&stores);
    assert!(large[0] < 6 && (12..38).contains(&large[1]), "{large:?}");
    disks.put(chunk(100, 10)).await.unwrap();
    assert!(disks.home().unwrap().holds(id(100)));
    stores[0].observed.lock().space.space_bytes = 24 * GIB;
    disks.put(chunk(101, 10)).await.unwrap();
    assert!(disks.holds(id(101)) && !disks.home().unwrap().contains(id(101)));
    assert_eq!(disks.ids_after(Some(id(9)), 20), Vec::from_iter((10..30).map(id)));
}

#[tokio::test]
async fn mover_keeps_good_replica() {
    for is_drain in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let (mover, stores) = three_stores(root.path(), [20, 10, 90]);
        for counter in 0..3 {
            stores[1].put(chunk(counter, 100)).await.unwrap();
            stores[2].put(chunk(counter, 100)).await.unwrap();
        }
        corrupt(&stores[1], id(1));
        corrupt(&stores[2], id(2));
        if is_drain {
            stores[1].set_draining(true);
            mover.drain(&stores[1]).await;
            mover.drain(&stores[1]).await;
            assert_eq!(counts(&stores), [0, 0, 3]);
        } else {
            mover.remove_all_duplicates(&mut None).await;
            assert_eq!(counts(&stores), [0, 1, 2]);
        }
        for counter in 0..3 {
            mover.disks.read_async(id(counter), 0, 100).await.unwrap();
        }
    }
}

#[tokio::test]
async fn waiting_read_finds_moved_chunk() {
    let root = tempfile::tempdir().unwrap();
    let (Mover { disks, .. }, stores) = three_stores(root.path(), [50; 3]);
    stores[1].put(chunk(1, 100)).await.unwrap();
    let mut blockers = Vec::new();
    for _ in 0..20 {
        let (release, released) = std::sync::mpsc::channel::<()>();
        let mut read = Box::pin(stores[1].read(move |_| Ok(released.recv())));
        assert!(futures::poll!(&mut read).is_pending());
        blockers.push((release, read));
    }
    let mut waiting = Box::pin(disks.read_async(id(1), 0, 100));
    assert!(futures::poll!(&mut waiting).is_pending());
    stores[2].put(chunk(1, 100)).await.unwrap();
    let source = stores[1].clone();
    blocking(move || source.content.discard(&dead(1)).unwrap()).await;
    drop(blockers);
    waiting.await.unwrap();
}

#[tokio::test]
async fn a_source_is_kept_if_its_copy_has_gone_meanwhile() {
    let root = tempfile::tempdir().unwrap();
    let (Mover { disks, .. }, stores) = three_stores(root.path(), [50; 3]);
    for store in &stores {
        store.put(chunk(1, 100)).await.unwrap();
        store.put(chunk(2, 100)).await.unwrap();
    }
    blocking(move || {
        disks.discard(&dead(1)).unwrap();
        assert_eq!(counts(&stores), [1, 1, 1]);
        disks.home().unwrap().append(&chunk(1, 100)).unwrap();
        stores[2].take_out("it has failed");
        let moved = vec![(id(1), stores[1].clone()), (id(2), stores[2].clone())];
        disks.drop_moved(&stores[0], moved).unwrap();
        assert_eq!(counts(&stores)[0], 2);
    })
    .await;
}

#[tokio::test]
async fn drain_waits_for_space() {
    let root = tempfile::tempdir().unwrap();
    let (mover, stores) = three_stores(root.path(), [0, 50, 0]);
    stores[1].put(chunk(1, 100)).await.unwrap();
    stores[1].set_draining(true);
    mover.drain(&stores[1]).await;
    assert!(mover.disks.list()[1].problem.as_ref().unwrap().contains("full"));
    stores[2].observed.lock().space.space_bytes = GIB;
    mover.drain(&stores[1]).await;
    assert_eq!(mover.disks.list()[1].state, DiskState::Drained);
    assert!(mover.disks.holds(id(1)));
}

#[tokio::test]
async fn a_disk_is_not_drained_until_its_unreadable_chunks_are_replaced() {
    let root = tempfile::tempdir().unwrap();
    let (mover, stores) = three_stores(root.path(), [50; 3]);
    stores[1].put(chunk(1, 100)).await.unwrap();
    corrupt(&stores[1], id(1));
    stores[1].set_draining(true);
    mover.drain(&stores[1]).await;
    assert_eq!(mover.disks.list()[1].state, DiskState::Draining);
    stores[1].observed.lock().drained_at = None;
    mover.drain(&stores[1]).await;
    assert!(mover.disks.list()[1].problem.is_some());
    blocking(move || stores[1].content.discard(&gate::replaced(vec![id(1)])).unwrap()).await;
    assert_eq!(mover.disks.list()[1].state, DiskState::Drained);
}

#[tokio::test]
async fn recovery_spares_the_home_disk() {
    let root = tempfile::tempdir().unwrap();
    let (Mover { disks, .. }, stores) = three_stores(root.path(), [10, 0, 50]);
    disks.put_recovered(chunk(1, 100)).await.unwrap();
    stores[2].take_out("it was unmounted");
    let refused = disks.put_recovered(chunk(2, 100)).await;
    assert_matches!(refused, Err(ContentError::NoSpace));
}

#[tokio::test]
async fn a_full_home_store_gives_up_its_large_chunks_first() {
    let root = tempfile::tempdir().unwrap();
    let (mover, stores) = three_stores(root.path(), [0, 50, 0]);
    stores[0].observed.lock().space.capacity_bytes = 4 * u64::from(SMALL_BYTES);
    stores[0].put(chunk(1, 100)).await.unwrap();
    stores[0].put(chunk(2, SMALL_BYTES)).await.unwrap();
    let mut relieved_at = None;
    for free_bytes in [0, GIB] {
        stores[1].observed.lock().space.space_bytes = free_bytes;
        mover.relieve_home(&mut relieved_at).await;
    }
    assert_eq!(counts(&stores), [1, 1, 0]);
    assert!(stores[1].content.holds(id(2)));
}

#[tokio::test]
async fn hanging_reads_delay_only_their_disk() {
    let root = tempfile::tempdir().unwrap();
    let (Mover { disks, .. }, stores) = three_stores(root.path(), [50; 3]);
    stores[1].put(chunk(1, 100)).await.unwrap();
    stores[2].put(chunk(2, 100)).await.unwrap();
    let mut releases = Vec::new();
    let mut reads = Vec::new();
    for _ in 0..20 {
        let (release, released) = std::sync::mpsc::channel::<()>();
        let mut read = Box::pin(stores[1].read(move |_| Ok(released.recv())));
        assert!(futures::poll!(&mut read).is_pending());
        releases.push(release);
        reads.push(read);
    }
    let mut waiting = Box::pin(disks.read_async(id(1), 0, 100));
    assert!(futures::poll!(&mut waiting).is_pending());
    disks.read_async(id(2), 0, 100).await.unwrap();
    while !stores[1].reads.is_running() {
        tokio::task::yield_now().await;
    }
    let generation = disks.generation();
    let mut watchdog = Watchdog::new(stores[1].clone());
    for _ in 0..HUNG_TICKS {
        assert!(disks.holds(id(1)));
        watchdog.tick();
    }
    assert!(!disks.holds(id(1)) && generation.has_changed().unwrap());
    assert_matches!(waiting.await, Err(ContentError::NotFound { .. }));
    assert!(futures::future::join_all(reads).await.iter().all(Result::is_err));
    drop(releases);
}

#[tokio::test]
async fn discard_gives_up_on_silent_disk() {
    let root = tempfile::tempdir().unwrap();
    let (Mover { disks, .. }, stores) = three_stores(root.path(), [50; 3]);
    for store in &stores {
        store.put(chunk(1, 100)).await.unwrap();
    }
    stores[1].silent_ticks.send_replace(DISCARD_TICKS);
    blocking(move || {
        disks.discard(&dead(1)).unwrap_err();
        stores[1].silent_ticks.send_replace(0);
        disks.sync().unwrap();
        assert_eq!(counts(&stores), [0, 1, 0]);
        disks.discard(&dead(1)).unwrap();
        assert_eq!(counts(&stores), [0, 0, 0]);
    })
    .await;
}

#[tokio::test]
async fn chunks_are_unknown_until_the_last_disk_is_open() {
    let root = tempfile::tempdir().unwrap();
    let (Mover { disks, .. }, stores) = three_stores(root.path(), [50; 3]);
    stores[0].put(chunk(0, 100)).await.unwrap();
    stores[1].put(chunk(1, 100)).await.unwrap();
    let paths = ["c", "d"].map(|name| root.path().join(name));
    for path in &paths {
        disks
            .absent
            .lock()
            .insert(path.clone(), (DiskState::Missing, String::new()));
        disks.begin_opening(path);
    }
    for counter in [0, 1] {
        disks.read_async(id(counter), 0, 100).await.unwrap();
    }
    assert_matches!(
        disks.read_async(id(2), 0, 100).await,
        Err(ContentError::Opening { .. })
    );
    assert_matches!(disks.verify(id(2)), Err(ContentError::Opening { .. }));

    let (content, _) = ContentStore::open(&paths[0].join("content"), ContentOptions::default()).unwrap();
    content.put(chunk(2, 100)).await.unwrap();
    disks.attach(disks.new_store(&paths[0], content));
    disks.read_async(id(2), 0, 100).await.unwrap();
    assert_matches!(
        disks.read_async(id(3), 0, 100).await,
        Err(ContentError::Opening { .. })
    );
    let states = Vec::from_iter(disks.list().iter().map(|disk| disk.state));
    assert_eq!(states[3..], [DiskState::Active, DiskState::Opening]);

    let generation = disks.generation();
    disks.end_opening(&paths[1]);
    assert!(
        generation.has_changed().unwrap(),
        "recovery must learn of a failed opening too"
    );
    assert_matches!(
        disks.read_async(id(3), 0, 100).await,
        Err(ContentError::NotFound { .. })
    );
}

#[tokio::test]
async fn the_home_store_opens_like_any_other() {
    let root = tempfile::tempdir().unwrap();
    let [data, added] = ["home", "a"].map(|name| root.path().join(name));
    let open = |path: &Path| {
        ContentStore::open(&path.join("content"), ContentOptions::default())
            .unwrap()
            .0
    };
    let names_home = |error| matches!(error, ContentError::Opening { disk } if disk == data);
    let home = open(&data);
    home.put(chunk(1, 100)).await.unwrap();
    let disks = Disks::new(&data);
    assert!(disks.is_opening() && disks.may_have_replicas());
    assert!(names_home(disks.put(chunk(2, 100)).await.unwrap_err()));
    assert_eq!(disks.space().unwrap().space_bytes, 0);
    let listed = &disks.list()[0];
    assert!(listed.is_home && listed.state == DiskState::Opening && listed.free_bytes > 0);
    disks.note_data_in_log(listed.free_bytes);
    assert_eq!(disks.list()[0].free_bytes, 0);

    disks.attach(disks.new_store(&added, open(&added)));
    disks.put(chunk(2, 100)).await.unwrap();
    disks.read_async(id(2), 0, 100).await.unwrap();
    assert!(names_home(disks.read_async(id(1), 0, 100).await.unwrap_err()));
    assert!(names_home(disks.verify(id(1)).unwrap_err()));

    let generation = disks.generation();
    disks.attach_home(Arc::new(home));
    assert!(generation.has_changed().unwrap() && !disks.lacks_disk());
    disks.read_async(id(1), 0, 100).await.unwrap();
    let listed = Vec::from_iter(disks.list().into_iter().map(|disk| (disk.path, disk.state)));
    assert_eq!(listed, [(data, DiskState::Active), (added, DiskState::Active)]);
}

#[tokio::test]
async fn a_start_waits_for_no_disk() {
    let root = tempfile::tempdir().unwrap();
    let (home, _) = ContentStore::open(&root.path().join("home/content"), ContentOptions::default()).unwrap();
    let disks = Disks::new(&root.path().join("home"));
    disks.attach_home(Arc::new(home));
    // Reading these markers blocks until the test closes them.
    let paths = ["a", "b"].map(|name| root.path().join(name));
    let markers = paths.each_ref().map(|path| {
        std::fs::create_dir(path).unwrap();
        let marker = path.join(MARKER_FILE);
        nix::unistd::mkfifo(&marker, nix::sys::stat::Mode::S_IRWXU).unwrap();
        marker
    });
    let owner = Owner {
        cluster: ClusterId([1; 16]),
        slot: 1,
        replaces: Vec::new(),
        raise_version: Box::new(|| Ok(())),
    };
    let manager = DiskManager::open(disks.clone(), owner, paths.to_vec())
        .await
        .unwrap();
    let writers = blocking(move || markers.map(|marker| std::fs::File::create(marker).unwrap())).await;
    let states = || Vec::from_iter(disks.list()[1..].iter().map(|disk| disk.state));
    assert_eq!(states(), [DiskState::Opening; 2]);

    // Only force gives up a disk whose chunks are unknown.
    let mut forgetting = Box::pin(manager.forget(paths[0].clone(), false));
    assert!(futures::poll!(&mut forgetting).is_pending());
    manager.forget(paths[1].clone(), true).await.unwrap();
    assert_eq!(states(), [DiskState::Opening]);

    drop((forgetting, writers));
    disks.opened().await;
    assert_eq!(states(), [DiskState::Failed]);
}

#[test]
fn slow_progress_and_idleness_are_not_silence() {
    let mut silence = Silence::default();
    let ticks = [(true, 0), (true, 0), (true, 1), (true, 1), (false, 1)];
    assert_eq!(
        ticks.map(|(is_waiting, progress)| silence.tick(is_waiting, progress)),
        [1, 2, 0, 1, 0]
    );
}

#[test]
fn a_disk_is_accepted_only_by_its_node() {
    let root = tempfile::tempdir().unwrap();
    let owner = |cluster, slot, replaced| Owner {
        cluster: ClusterId([cluster; 16]),
        slot,
        replaces: vec![ClusterId([replaced; 16])],
        raise_version: Box::new(|| Ok(())),
    };
    let path = root.path();
    let none = BTreeSet::new();
    let unmarked = owner(1, 1, 0).examine(path, Initialize::Never, &none);
    assert_matches!(unmarked, Err(DiskError::Missing(_)));
    let accepts =
        |owner: Owner, ids: &BTreeSet<String>| owner.examine(path, Initialize::Anywhere, ids).is_ok();
    assert!(accepts(owner(1, 1, 0), &none));
    std::fs::create_dir_all(path.join("content/segment")).unwrap();
    assert!(!accepts(owner(1, 1, 0), &none), "the chunks have no known owner");
    let known = BTreeSet::from([owner(1, 1, 0).mark(path, None).unwrap()]);
    assert!(accepts(owner(1, 1, 0), &none));
    assert!(!accepts(owner(1, 2, 0), &known) && !accepts(owner(2, 1, 0), &none));
    assert!(accepts(owner(2, 1, 1), &none), "the node was recovered");
    assert!(
        accepts(owner(2, 1, 0), &known),
        "the node has joined a recovered cluster"
    );
    let marker = std::fs::read_to_string(path.join(MARKER_FILE)).unwrap();
    std::fs::write(
        path.join(MARKER_FILE),
        marker.replace("version = 1", "version = 2"),
    )
    .unwrap();
    assert!(!accepts(owner(1, 1, 0), &known));
}

#[test]
fn subvolumes_and_datasets_belong_to_their_pool() {
    let mounts = quorumfs_runtime::mount_table::parse_mounts(
        b"1 0 0:1 / / rw - btrfs /dev/sda rw
2 1 0:2 /var /var rw - btrfs /dev/sda rw
3 1 0:3 / /mnt/a\\040b rw - zfs tank/a rw
4 1 0:4 / /tank rw - zfs tank rw",
    );
    let pools =
        ["/tanker", "/var/lib", "/mnt/a b/c", "/tank"].map(|path| pool_of(Path::new(path), &mounts).unwrap());
    assert_eq!(pools, ["/dev/sda", "/dev/sda", "tank", "tank"]);
}
