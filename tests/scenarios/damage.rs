//! P3, P7: corrupt metadata and logs on disk. No client sees a wrong result. A corrupt node is rebuilt as
//! soon as the others can do without it, and discards nothing before then.

use std::path::Path;
use std::time::{Duration, Instant};

use quorumfs_tests::damage::{find_bytes, flip, try_open_metadata};
use quorumfs_tests::environment::{wait_for, wait_until};
use quorumfs_tests::healing::{ask, assert_same_metadata};
use quorumfs_tests::{Cluster, Random, Sandbox};
use redb::{ReadableDatabase as _, ReadableTable as _, TableHandle as _};
use serde_json::Value;

use super::mount::Mount;
use super::stage::stage;

const LIMIT: Duration = Duration::from_secs(90);
const DIRECTORIES: u64 = 8;
const FILES: u64 = 40;

fn content(folder: u64, file: u64) -> Vec<u8> {
    vec![(folder * 31 + file) as u8; (file * 997 % 9_000) as usize]
}

fn write_tree(mount: &Mount) {
    for folder in 0..DIRECTORIES {
        mount.mkdir(format!("folder-{folder}")).expect("mkdir");
        for file in 0..FILES {
            let path = format!("folder-{folder}/file-{file:04}");
            mount.write(path, content(folder, file)).expect("write");
        }
    }
}

/// Asserts that the tree has exactly the expected names and data.
fn assert_tree(mount: &Mount) {
    for folder in 0..DIRECTORIES {
        let mut names = mount.list(format!("folder-{folder}"));
        names.sort();
        let expected: Vec<_> = (0..FILES).map(|file| format!("file-{file:04}")).collect();
        assert_eq!(names, expected, "in folder {folder}");
        for file in 0..FILES {
            let path = format!("folder-{folder}/file-{file:04}");
            assert!(mount.read(&path).expect(&path) == content(folder, file), "{path}");
        }
    }
}

fn incarnation(cluster: &Cluster, slot: usize) -> Option<String> {
    let incarnation = &json(cluster, slot, "/status")["node"]["incarnation"];
    incarnation.as_str().map(str::to_string)
}

fn json(cluster: &Cluster, slot: usize, path: &str) -> Value {
    match cluster.http(slot).try_get(path) {
        Ok(answer) if answer.status == 200 => answer.json(),
        _ => Value::Null,
    }
}

/// Chooses a random bit in a non-empty block of the file.
fn random_bit(random: &mut Random, file: &Path) -> (u64, u8) {
    let bytes = std::fs::read(file).expect("read the metadata of a node that is down");
    loop {
        let at = random.below(bytes.len() as u64) as usize;
        let block = at / 4096 * 4096;
        if bytes[block..(block + 4096).min(bytes.len())]
            .iter()
            .any(|byte| *byte != 0)
        {
            return (at as u64, 1 << random.below(8));
        }
    }
}

fn flip_bit(file: &Path, at: u64, bit: u8) {
    use std::os::unix::fs::FileExt as _;
    let file = std::fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open(file)
        .expect("open");
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).expect("read");
    file.write_all_at(&[byte[0] ^ bit], at).expect("write");
    file.sync_all().expect("sync");
}

/// Whether each row of a table can be read.
fn reads_all(transaction: &redb::ReadTransaction, table: &str) -> bool {
    let definition: redb::TableDefinition<&[u8], &[u8]> = redb::TableDefinition::new(table);
    let table = transaction.open_table(definition);
    table.is_ok_and(|table| table.iter().is_ok_and(|mut rows| rows.all(|row| row.is_ok())))
}

/// Whether every metadata row in `file` is readable. If not, the node must detect and repair the corruption.
fn is_readable(file: &Path) -> bool {
    let read = || {
        let database = try_open_metadata(file).ok()?;
        let transaction = database.begin_read().ok()?;
        let mut tables = transaction.list_tables().ok()?;
        Some(tables.all(|table| reads_all(&transaction, table.name())))
    };
    // Some corruption makes redb panic.
    std::panic::catch_unwind(read).is_ok_and(|read| read == Some(true))
}

/// In each round, stops one node or all nodes, and flips a bit in one node's metadata.
fn flip_bits(sandbox: &Sandbox, rounds: u64) {
    let mut random = Random::announced();
    let cluster = Cluster::start(sandbox);
    let mount = Mount::new(&cluster);
    write_tree(&mount);
    assert_same_metadata(&cluster);
    std::thread::sleep(Duration::from_secs(3));
    let mut healed = 0;
    let mut slowest = Duration::ZERO;
    for round in 0..rounds {
        let slot = random.below(3) as usize + 1;
        let leads = cluster.leader() == slot;
        let all = random.below(2) == 0;
        let before = incarnation(&cluster, slot).expect("all nodes answer");
        // A node that does not respond yet may still have its old incarnation.
        let is_anew = || incarnation(&cluster, slot).is_some_and(|now| now != before);
        match all {
            true => cluster.kill_all(),
            false => cluster.kill(slot),
        }
        let file = cluster.data_directory(slot).join("metadata.redb");
        let (at, bit) = random_bit(&mut random, &file);
        flip_bit(&file, at, bit);
        let copy = sandbox.path("copy");
        std::fs::read(&file)
            .and_then(|bytes| std::fs::write(&copy, bytes))
            .expect("copy");
        let counts = !is_readable(&copy);
        let began = Instant::now();
        match all {
            true => cluster.start_all(),
            false => cluster.start_node(slot),
        }
        assert_tree(&mount);
        wait_for("the node is made anew, or finds nothing", LIMIT, || {
            is_anew() || !json(&cluster, slot, "/repair/status")["metadata_check"].is_null()
        });
        cluster.wait_voters(&[1, 2, 3], LIMIT);
        let now = wait_until("it answers", LIMIT, || incarnation(&cluster, slot));
        let anew = now != before;
        assert!(
            anew || !counts,
            "node {slot} keeps metadata that cannot be read, damaged at byte {at}"
        );
        let took = began.elapsed();
        if anew {
            healed += 1;
            slowest = slowest.max(took);
        }
        eprintln!(
            "round {round}: node {slot}, led before: {leads}, all down: {all}, byte {at}: {} after {} ms",
            if anew {
                "made anew"
            } else {
                "nothing that counts was hit"
            },
            took.as_millis()
        );
        assert_tree(&mount);
        cluster.wait_at_rest();
    }
    eprintln!(
        "{healed} of {rounds} flips cost an incarnation, the slowest {} ms",
        slowest.as_millis()
    );
    assert_tree(&mount);
    assert_same_metadata(&cluster);
    for slot in cluster.slots() {
        let status = ask(&cluster, slot, "/repair/status");
        assert_eq!(status.get("trouble"), Some(&Value::Null), "{status}");
        assert!(!cluster.log(slot).contains("panicked"), "{}", cluster.log(slot));
    }
    mount.unmount();
}

#[test]
fn p7_flipped_bits_in_the_metadata_are_healed_and_never_seen() {
    flip_bits(&stage("flips"), 4);
}

#[test]
#[ignore = "slow; `scripts/test.sh soak` runs it"]
fn p7_flipped_metadata_bits_are_healed() {
    flip_bits(&stage("hundred-flips"), 100);
}

/// Until the new incarnation votes, the old one is still a voter at the same address.
#[test]
fn audit_counts_rebuilt_node_once() {
    let sandbox = stage("audit-rebuilt");
    let cluster = Cluster::start(&sandbox);
    assert_same_metadata(&cluster);
    let slot = cluster.leader() % 3 + 1;
    cluster.kill(slot);
    std::fs::remove_dir_all(cluster.data_directory(slot)).expect("wipe");
    cluster.start_node(slot);
    cluster.wait_ready();
    assert_same_metadata(&cluster);
}

/// Corrupts a block of a node's metadata that holds names, and that is not needed to open it.
fn damage_names(sandbox: &Sandbox, cluster: &Cluster, slot: usize) {
    const DIRENTS: redb::TableDefinition<&[u8], &[u8]> = redb::TableDefinition::new("dirents");
    let file = cluster.data_directory(slot).join("metadata.redb");
    let copy = sandbox.path("copy");
    let places = find_bytes(cluster.data_directory(slot), b"file-0007");
    let found = places
        .into_iter()
        .filter(|(found, _)| *found == file)
        .find(|(_, at)| {
            std::fs::read(&file)
                .and_then(|bytes| std::fs::write(&copy, bytes))
                .expect("copy");
            flip(&copy, *at);
            let Ok(database) = try_open_metadata(&copy) else {
                return false;
            };
            let transaction = database.begin_read().expect("read");
            let mut tables = transaction.list_tables().expect("tables");
            let readable =
                tables.all(|table| table.name() == "dirents" || reads_all(&transaction, table.name()));
            let names = transaction.open_table(DIRENTS);
            readable
                && names.is_ok_and(|names| names.iter().is_ok_and(|mut rows| rows.any(|row| row.is_err())))
        });
    let (_, at) = found.expect("the names are on disk");
    flip(&file, at);
}

/// Starts all nodes, of which 1 and 3 are corrupt. Both must be rebuilt without a wrong result, and node 2
/// must keep its incarnation.
fn assert_both_are_rebuilt(cluster: &Cluster, mount: &Mount, before: &[Option<String>]) {
    let began = Instant::now();
    cluster.start_all();
    assert_tree(mount);
    for slot in [1, 3] {
        wait_for("it is made anew", LIMIT, || {
            incarnation(cluster, slot).is_some_and(|now| Some(now) != before[slot - 1])
        });
    }
    cluster.wait_voters(&[1, 2, 3], LIMIT);
    eprintln!("both after {} ms", began.elapsed().as_millis());
    assert_eq!(incarnation(cluster, 2), before[1]);
    assert_tree(mount);
    cluster.wait_at_rest();
    assert_same_metadata(cluster);
}

#[test]
fn p7_corrupt_nodes_rebuild_in_turn() {
    let sandbox = stage("two-damaged");
    let cluster = Cluster::start(&sandbox);
    let mount = Mount::new(&cluster);
    write_tree(&mount);
    assert_same_metadata(&cluster);
    std::thread::sleep(Duration::from_secs(3));
    let before: Vec<_> = cluster.slots().map(|slot| incarnation(&cluster, slot)).collect();
    cluster.kill_all();
    damage_names(&sandbox, &cluster, 1);
    damage_names(&sandbox, &cluster, 3);
    assert_both_are_rebuilt(&cluster, &mount, &before);
    mount.unmount();
}
