//! Space comes back on real filesystems, as statvfs shows it, and a quota is like a full disk.

use std::process::Command;

use super::*;

const MIB: u64 = 1 << 20;

/// A filesystem on a loop device; unmounted when dropped.
struct Volume(tempfile::TempDir);

impl Volume {
    fn new(kind: &str, size: &str) -> Volume {
        let volume = Volume(tempfile::tempdir().unwrap());
        volume.run(&format!(
            "truncate -s {size} image; mkfs.{kind} -q image; mkdir disk; mount -o loop image disk"
        ));
        volume
    }

    fn run(&self, script: &str) {
        let output = Command::new("sh")
            .args(["-ec", script])
            .current_dir(self.0.path())
            .output()
            .unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
    }

    fn open(&self) -> ContentStore {
        ContentStore::open(&self.0.path().join("disk/content"), ContentOptions::default())
            .unwrap()
            .0
    }

    fn free_bytes(&self) -> u64 {
        // Freezing also waits for XFS, which frees the blocks of unlinked files in the background.
        self.run("sync -f disk; fsfreeze -f disk; fsfreeze -u disk");
        let stat = nix::sys::statvfs::statvfs(&self.0.path().join("disk")).unwrap();
        stat.blocks_available() * stat.fragment_size()
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        let _ = nix::mount::umount2(&self.0.path().join("disk"), nix::mount::MntFlags::MNT_DETACH);
    }
}

/// Stores chunks of 256 KiB with these counters, until there is no space. Returns those that were stored.
fn fill(store: &ContentStore, counters: std::ops::Range<u64>) -> Vec<Chunk> {
    let payload = Bytes::copy_from_slice(chunk(0, 256 << 10).payload());
    let chunks = counters.map(|counter| Chunk::new(id(counter), payload.clone()).unwrap());
    let stored = Vec::from_iter(chunks.take_while(|chunk| match store.append(chunk) {
        Ok(()) => true,
        Err(ContentError::NoSpace) => false,
        Err(error) => panic!("{error}"),
    }));
    store.sync().unwrap();
    stored
}

/// Discards every third chunk, which frees no whole extent on btrfs. Returns the discarded bytes.
fn thin_out(store: &ContentStore, chunks: &mut Vec<Chunk>) -> u64 {
    let dead = chunks.extract_if(.., |chunk| chunk.id().counter % 3 == 0);
    let dead = Vec::from_iter(dead.map(|chunk| chunk.id()));
    store.discard(&permit(&dead)).unwrap();
    dead.len() as u64 * MIB / 4
}

/// Rewrites until nothing is left to do, and returns the bytes that were moved.
fn settle(store: &ContentStore, activity: Activity) -> u64 {
    let mut moved_bytes = 0;
    loop {
        let step = store.rewrite_sparse(4 * MIB, activity).unwrap().moved_bytes;
        if step == 0 {
            return moved_bytes;
        }
        moved_bytes += step;
        assert!(
            step < 5 * MIB && moved_bytes < 2 * store.counts().1,
            "{step} of {moved_bytes}"
        );
    }
}

#[test]
fn space_comes_back_from_the_active_segment_and_after_a_restart() {
    for (kind, restarts) in [("ext4", false), ("xfs", false), ("btrfs", false), ("btrfs", true)] {
        let volume = Volume::new(kind, "900M");
        let empty = volume.free_bytes();
        let mut store = volume.open();
        let mut chunks = fill(&store, 0..192);
        thin_out(&store, &mut chunks);
        if restarts {
            drop(store);
            store = volume.open();
        }
        assert_eq!(settle(&store, Activity::Busy), 0, "{kind}");
        let moved_bytes = settle(&store, Activity::Quiet);
        assert_eq!(moved_bytes > 0, kind == "btrfs", "{kind}: {moved_bytes}");
        let used = empty - volume.free_bytes();
        assert!(used < (32 + 8 + 3) * MIB, "{kind}: {used}");
        drop(store);
        let store = volume.open();
        assert_eq!(store.counts().0, 128);
        chunks.iter().for_each(|chunk| assert_served(&store, chunk));
    }
}

#[test]
fn space_comes_back_on_a_full_btrfs() {
    let volume = Volume::new("btrfs", "200M");
    let store = volume.open();
    let mut chunks = fill(&store, 0..1000);
    let dead_bytes = thin_out(&store, &mut chunks);
    assert!(
        settle(&store, Activity::Busy) > 0,
        "a full disk does not wait for quiet"
    );
    settle(&store, Activity::Quiet);
    store.writer.disk.refresh();
    let more = fill(&store, 1000..2000).len() as u64 * MIB / 4;
    assert!(more > dead_bytes * 2 / 3, "{more} of {dead_bytes}");
    chunks.iter().for_each(|chunk| assert_served(&store, chunk));
}

#[test]
fn large_chunks_can_be_compacted_on_a_full_btrfs() {
    let volume = Volume::new("btrfs", "300M");
    let store = volume.open();
    let [large, small] = [1 << 20, 700 << 10].map(|length| chunk(0, length));
    let append = |counter, like: &Chunk| {
        let payload = Bytes::copy_from_slice(like.payload());
        store.append(&Chunk::with_sha256(id(counter), like.sha256(), payload).unwrap())
    };
    let count = (0..300)
        .take_while(|counter| append(*counter, &large).is_ok())
        .count() as u64;
    // A record lies in two extents, so discarding it frees nothing while its neighbours stay.
    for counter in (0..count / 2).step_by(3) {
        while append(crate::COMPACTION_COUNTER_MIN + counter, &small).is_err() {
            let step = store.rewrite_sparse(8 * MIB, Activity::Busy).unwrap();
            assert!(step.moved_bytes > 0, "stuck at {counter}: {:?}", store.space());
        }
        store.discard(&permit(&[id(counter)])).unwrap();
    }
}

#[test]
fn a_quota_is_like_a_full_disk_until_it_is_raised() {
    let volume = Volume::new("btrfs", "3G");
    volume.run("btrfs quota enable disk; btrfs quota rescan -w disk; btrfs qgroup limit 100M disk");
    let store = volume.open();
    let mut chunks = fill(&store, 0..1000);
    let space = store.space().unwrap();
    assert!(chunks.len() > 160, "{}", chunks.len());
    assert!(
        space.space_bytes < MIB && space.capacity_bytes <= 100 * MIB,
        "{space:?}"
    );
    // The log and the metadata still have space.
    volume.run("fallocate -l 40M disk/other; rm disk/other");

    let dead_bytes = thin_out(&store, &mut chunks);
    settle(&store, Activity::Quiet);
    store.writer.disk.refresh();
    let space = store.space().unwrap();
    assert!(space.space_bytes > dead_bytes / 2, "{space:?}");

    volume.run("btrfs qgroup limit none disk");
    store.writer.disk.refresh();
    assert!(store.space().unwrap().space_bytes > 2048 * MIB);
    chunks.iter().for_each(|chunk| assert_served(&store, chunk));
}

#[test]
fn the_reserve_saves_a_write_that_meets_the_quota_first() {
    let volume = Volume::new("btrfs", "3G");
    volume.run("btrfs quota enable disk; btrfs quota rescan -w disk; btrfs qgroup limit 310M disk");
    let store = volume.open();
    fill(&store, 0..1);
    let write = |mebibytes: usize| {
        let bytes = vec![1; mebibytes << 20];
        quorumfs_blocks::disk::within_quota(|| std::fs::write(volume.0.path().join("disk/other"), &bytes))
    };
    write(16).unwrap();
    assert!(store.space().unwrap().available_bytes < 60 * MIB);
    assert_eq!(write(64).unwrap_err().kind(), std::io::ErrorKind::StorageFull);
}

#[test]
fn chunks_leave_the_metadata_reserve_of_a_very_small_disk() {
    let volume = Volume::new("ext4", "176M");
    let store = volume.open();
    fill(&store, 0..1000);
    let free_bytes = volume.free_bytes();
    assert!((22 * MIB..27 * MIB).contains(&free_bytes), "{free_bytes}");
}
