//! Reads of files that are scattered over many chunks, or whose data compaction moves.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _, chown};

use quorumfs_tests::environment::{HANG, binary, wait_for};
use quorumfs_tests::healing::{content_directory, damage, number, upload};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::{Cluster, Mount, Random, Sandbox, shell};

const MIB: usize = 1 << 20;

/// Returns a mount that may not open the nodes' files, like one on another machine.
fn remote_mount(sandbox: &Sandbox, cluster: &Cluster) -> Mount {
    for slot in cluster.slots() {
        chown(content_directory(cluster, slot), Some(1), None).expect("chown");
    }
    let program = sandbox.path("remote-mount");
    let mount = binary("quorumfs-mount");
    let script =
        format!("#!/bin/sh\nexec setpriv --bounding-set=-dac_override,-dac_read_search {mount:?} \"$@\"");
    fs::write(&program, script).expect("write");
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("chmod");
    cluster.mount_with(MountOptions {
        program: Some(program),
        ..MountOptions::default()
    })
}

/// Returns the number of read requests that the nodes have served for mounts, and their bytes.
fn served(cluster: &Cluster) -> [u64; 2] {
    let mut rows = cluster.operations();
    rows.retain(|row| row["kind"] == "read" && row["origin"] == "mount");
    ["count", "bytes"].map(|field| rows.iter().map(|row| number(row, field)).sum())
}

#[test]
fn scattered_file_needs_few_requests() {
    const PIECE: usize = 16 << 10;
    let sandbox = Sandbox::light("scattered");
    // With five nodes, none has all chunks.
    let cluster = Cluster::builder(&sandbox).nodes(5).start();
    let writer = cluster.mount();
    let mut random = Random::announced();
    let mut content = random.bytes(6 * MIB);
    fs::write(writer.path("image"), &content).expect("write");
    assert!(fs::read(cluster.mount().path("image")).expect("read") == content);
    assert_eq!(
        served(&cluster)[1],
        content.len() as u64,
        "direct reads count too"
    );

    let image = File::options()
        .write(true)
        .open(writer.path("image"))
        .expect("open");
    for round in 0..30 {
        // The snapshots keep the overwritten data in its chunks.
        fs::create_dir(writer.path(format!(".snapshots/{round}"))).expect("create a snapshot");
        for _ in 0..MIB / PIECE {
            let at = random.below((content.len() - PIECE) as u64);
            let piece = random.bytes(PIECE);
            image.write_all_at(&piece, at).expect("write");
            content[at as usize..][..PIECE].copy_from_slice(&piece);
        }
        image.sync_all().expect("fsync");
    }
    let mut download = Vec::new();
    cluster
        .http(1)
        .get_stream("/upload/image")
        .read_to_end(&mut download)
        .expect("download");
    assert!(download == content);
    for mount in [cluster.mount(), remote_mount(&sandbox, &cluster)] {
        let before = served(&cluster);
        assert!(fs::read(mount.path("image")).expect("read") == content);
        let after = served(&cluster);
        let requests = after[0] - before[0];
        let bytes = after[1] - before[1];
        println!("{requests} requests, {bytes} bytes");
        assert!(requests <= 100 && bytes <= 3 * content.len() as u64);
    }
}

#[test]
fn paused_readers_continue_after_compaction_has_deleted_their_chunks() {
    /// Much more than readahead and socket buffers hold.
    const CHUNK_SPANS: usize = 64;
    let sandbox = Sandbox::light("scattered-paused");
    let cluster = Cluster::builder(&sandbox)
        .nodes(1)
        .arguments(&["--sweep-interval-s", "1"])
        .start();
    let writer = cluster.mount();
    let mount = cluster.mount();
    let rest = cluster.http(1);
    let run = |script: &str| shell(&cluster.script_in(writer.directory(), script));
    run("quorumfs snapshot schedule --off; mkdir vm");
    let mut content = Random::announced().bytes(CHUNK_SPANS * MIB);
    fs::write(writer.path("vm/image"), &content).expect("write");
    // Each of two snapshots is the last to contain a quarter of every chunk.
    run(&format!(
        "for quarter in 0 1; do
            quorumfs snapshot create holds-$quarter
            for range in $(seq 0 {}); do fallocate -p -o $((range * 1024 + quarter * 256))K -l 256K vm/image; done
        done
        quorumfs snapshot create kept",
        CHUNK_SPANS - 1
    ));
    content.chunks_mut(MIB).for_each(|range| range[..MIB / 2].fill(0));

    let mut readers: Vec<(Box<dyn Read>, Vec<u8>)> = Vec::new();
    for path in ["vm/image", ".snapshots/kept/vm/image"] {
        readers.push((Box::new(File::open(mount.path(path)).expect("open")), Vec::new()));
    }
    for path in [
        "/upload/vm/image",
        "/upload/.snapshots/kept/vm/image",
        "/archive/vm",
        "/snapshots/kept/stream",
    ] {
        readers.push((Box::new(rest.get_stream(path)), Vec::new()));
    }
    for quarter in 0..2 {
        for (reader, bytes) in &mut readers {
            reader
                .take(((1 + 11 * quarter) * MIB) as u64)
                .read_to_end(bytes)
                .expect("read");
        }
        run(&format!("quorumfs snapshot delete holds-{quarter}"));
        let left = ((3 - quarter) * CHUNK_SPANS * MIB / 4 + MIB) as u64;
        wait_for("the old chunks are deleted", HANG, || {
            cluster
                .recovery_status(1)
                .is_ok_and(|status| status.held_bytes <= left)
        });
    }
    for (number, (mut reader, mut bytes)) in readers.into_iter().enumerate() {
        reader.read_to_end(&mut bytes).expect("read");
        if number >= 4 {
            let archive = sandbox.path("archive");
            let unpacked = sandbox.path("unpacked");
            fs::write(&archive, bytes).expect("write");
            shell(&format!("bsdtar -xOf {archive:?} '*image' >{unpacked:?}"));
            bytes = fs::read(unpacked).expect("read");
        }
        assert!(bytes == content, "reader {number}");
    }
}

#[test]
fn a_lost_chunk_does_not_keep_its_neighbours_from_being_compacted() {
    let sandbox = Sandbox::light("scattered-lost");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let run = |script: &str| shell(&cluster.script_in(mount.directory(), script));
    run("quorumfs snapshot schedule --off");
    let files = upload(
        &cluster,
        1,
        "vm",
        [4 * MIB as u64].into_iter(),
        &mut Random::announced(),
    );
    damage(&cluster, 1, &files[0], 0);
    run("for range in 0 1 2 3; do fallocate -p -o $((range * 1024 + 32))K -l 992K vm/file-0; done");
    wait_for("the intact chunks are compacted", HANG, || {
        cluster
            .recovery_status(1)
            .is_ok_and(|status| status.held_bytes < MIB as u64)
    });
}
