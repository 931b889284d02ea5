//! Recovery and the sweeper as an administrator sees them: missing chunks are restored automatically, and
//! deleting files frees space.

use std::fs;
use std::time::{Duration, Instant};

use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::healing::{ask, assert_served, content_directory, disk_bytes, number, upload};
use quorumfs_tests::{Cluster, Random, Sandbox, scaled};

#[test]
fn p7_deleted_chunks_return_without_rebuild() {
    let sandbox = Sandbox::light("repair-live");
    let mut random = Random::announced();
    let cluster = Cluster::start_for_faults(&sandbox);
    let mut files = upload(&cluster, 1, "before", (0..8).map(|_| 3 << 20), &mut random);
    cluster.wait_at_rest();
    let hurt = cluster.followers()[0];
    let before = cluster.incarnation(hurt);
    fs::remove_dir_all(content_directory(&cluster, hurt)).expect("delete the content");
    // New chunks now go to an unlinked segment file, and must not count as stored on that node.
    let other = cluster.leader();
    files.extend(upload(
        &cluster,
        other,
        "after",
        (0..4).map(|_| 3 << 20),
        &mut random,
    ));
    cluster.wait_log(hurt, "was removed while it was in use", Duration::from_secs(60));
    wait_for("it is whole again", Duration::from_secs(60), || {
        cluster
            .recovery_status(hurt)
            .is_ok_and(|status| status.missing_chunks == 0 && status.held_chunks == status.referenced_chunks)
    });
    assert_eq!(cluster.incarnation(hurt), before);
    let gone = hurt % 3 + 1;
    cluster.kill(gone);
    cluster.leader();
    assert_served(&cluster, hurt, &files);
}

#[test]
fn p7_deleting_files_gives_room_back() {
    let sandbox = Sandbox::heavy("repair-room");
    let mut random = Random::announced();
    let cluster = Cluster::start_for_faults(&sandbox);
    let mount = cluster.mount();
    let folder = mount.path("small");
    fs::create_dir(&folder).expect("mkdir");
    // Small files share pages, so most of their space is freed only by rewriting the segment.
    let count = scaled(16_000).max(2000);
    let content = random.bytes(1500);
    std::thread::scope(|scope| {
        for thread in 0..8 {
            let folder = &folder;
            let content = &content;
            scope.spawn(move || {
                for n in (thread..count).step_by(8) {
                    fs::write(folder.join(format!("{n}")), content).expect("write");
                }
            });
        }
    });
    mount.unmount();
    cluster.wait_at_rest();
    // A restart seals the segments; open ones are not rewritten.
    cluster.kill_all();
    cluster.start_all();
    cluster.wait_ready();
    cluster.wait_at_rest();
    // The next segment is preallocated. It must exist before the first measurement, so that the totals are
    // comparable.
    upload(&cluster, 1, "more", [40_000].into_iter(), &mut random);
    cluster.wait_at_rest();
    let before: Vec<u64> = cluster
        .slots()
        .map(|slot| disk_bytes(&content_directory(&cluster, slot)))
        .collect();
    let mount = cluster.mount();
    let folder = mount.path("small");
    for n in (0..count).filter(|n| n % 10 != 0) {
        fs::remove_file(folder.join(format!("{n}"))).expect("remove");
    }
    let began = Instant::now();
    for slot in cluster.slots() {
        let was = before[slot - 1];
        // Punching holes frees only two thirds, because every page with a live record stays allocated.
        wait_for("the room comes back", Duration::from_secs(150), || {
            disk_bytes(&content_directory(&cluster, slot)) + count * 1500 * 85 / 100 <= was
        });
        let now = disk_bytes(&content_directory(&cluster, slot));
        eprintln!(
            "node {slot}: {was} bytes on disk, {now} after {:?}",
            began.elapsed()
        );
    }
    for n in (0..count).step_by(10) {
        assert!(
            fs::read(folder.join(format!("{n}"))).expect("read") == content,
            "{n}"
        );
    }
    mount.unmount();
    for slot in cluster.slots() {
        cluster.wait_log(slot, "sparse segments were rewritten", HANG);
        assert_eq!(number(&ask(&cluster, slot, "/repair/status"), "found_corrupt"), 0);
    }
}
