//! A node rejects a data directory written by a newer version, names the required version, and modifies
//! nothing.
//!
//! The test gives each on-disk format in turn an unknown version number, with valid checksums.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use quorumfs_proto::{Timestamp, codec};
use quorumfs_tests::damage::{files_below, fingerprint, open_metadata};
use quorumfs_tests::environment::HANG;
use quorumfs_tests::{Cluster, Sandbox, shell};
use redb::ReadableTable as _;

const LATER: u8 = 99;

/// Changes a data directory.
type Change = fn(&Path);

/// For each format, the expected error text and a function that gives a data directory a newer version of the
/// format.
const FORMATS: [(&str, Change); 9] = [
    ("disks.toml has format version 99", |data| {
        fs::write(data.join("disks.toml"), "version = 99\n").expect("write");
    }),
    ("directory version 99", |data| {
        fs::write(
            data.join("identity.toml"),
            "version = 99\nwho = 'says it in other words'\n",
        )
        .expect("write");
    }),
    ("(format 99)", |data| {
        change_front(&first_file(data, "wal"), |bytes| bytes[7] = LATER)
    }),
    ("(encoding 99)", |data| {
        change_front(&first_file(data, "wal"), |bytes| {
            // The first record follows the 32 bytes of its batch: length, checksum, kind, payload.
            let length = u32::from_le_bytes(bytes[32..36].try_into().expect("four bytes")) as usize;
            bytes[41] = LATER;
            let covered = [
                &bytes[8..16],
                &32_u64.to_le_bytes(),
                &bytes[32..36],
                &bytes[40..41 + length],
            ]
            .concat();
            bytes[36..40].copy_from_slice(&crc32c::crc32c(&covered).to_le_bytes());
        });
    }),
    ("format version 99", |data| {
        change_front(&first_file(data, "content"), |bytes| later_header(bytes, 24))
    }),
    ("layout 99", |data| {
        change_front(&data.join("metadata.redb"), |bytes| later_header(bytes, 1040))
    }),
    ("metadata format 99", |data| {
        change_row(data, b"format", |_| {
            codec::encode_checked_as(1, &u32::from(LATER))
        })
    }),
    ("encoding version 99", |data| {
        change_row(data, STATE_ROW, |_| {
            codec::encode_checked_as(LATER, &"other fields")
        })
    }),
    ("feature level is 99", |data| {
        change_row(data, STATE_ROW, |row| {
            type State = (
                u64,
                Option<Vec<u8>>,
                Option<Vec<u8>>,
                Timestamp,
                u32,
                (u8, u64),
                u64,
                u64,
            );
            let (version, fields) = codec::open_checked::<State>(row).expect("a whole row");
            let mut state: State = codec::decode_fields(fields).expect("the layout of the record");
            state.4 = LATER.into();
            codec::encode_checked_as(version, &state)
        });
    }),
];

/// The key of the row with the position and the feature level.
const STATE_ROW: &[u8] = b"state";

fn first_file(data: &Path, folder: &str) -> PathBuf {
    files_below(&data.join(folder)).into_iter().min().expect("a file")
}

fn change_front(path: &Path, change: impl FnOnce(&mut [u8])) {
    let file = File::options().read(true).write(true).open(path).expect("open");
    let mut front = [0; 2048];
    file.read_exact_at(&mut front, 0).expect("read");
    change(&mut front);
    file.write_all_at(&front, 0).expect("write");
}

/// Headers of segments and of the database have their version after eight bytes, and end in a checksum.
fn later_header(bytes: &mut [u8], checksum_at: usize) {
    bytes[8] = LATER;
    let checksum = crc32c::crc32c(&bytes[..checksum_at]);
    bytes[checksum_at..][..4].copy_from_slice(&checksum.to_le_bytes());
}

fn change_row(data: &Path, key: &[u8], change: impl FnOnce(&[u8]) -> bytes::Bytes) {
    let database = open_metadata(&data.join("metadata.redb"));
    let transaction = database.begin_write().expect("begin");
    let definition = redb::TableDefinition::<&[u8], &[u8]>::new("meta");
    let mut table = transaction.open_table(definition).expect("the table");
    let changed = change(table.get(key).expect("read").expect("the row").value());
    table.insert(key, &changed[..]).expect("write");
    drop(table);
    transaction.commit().expect("commit");
}

#[test]
fn a_folder_from_the_future_is_refused_and_unchanged() {
    let sandbox = Sandbox::light("future");
    let cluster = Cluster::start_for_faults(&sandbox);
    cluster
        .http(1)
        .post("/upload/file", vec![7; 100_000])
        .expect(&[201]);
    cluster.wait_at_rest();
    // Kill the node, so that each store has recovery work to do. The other nodes stay up, so a rebuild from
    // them would be possible.
    let incarnation = cluster.status(3).expect("status").node.incarnation;
    cluster.kill(3);
    let data = cluster.data_directory(3);
    let kept = sandbox.path("kept");
    let copy = |from: &Path, to: &Path| {
        shell(&format!(
            "rm -rf '{1}'; cp -a '{0}' '{1}'",
            from.display(),
            to.display()
        ))
    };
    copy(data, &kept);
    let noted = fs::read_to_string(data.join("last-program")).expect("read");
    assert_eq!(noted.trim(), env!("CARGO_PKG_VERSION"));

    for (named, make_later) in FORMATS {
        make_later(data);
        fs::write(data.join("last-program"), "9.1.0\n").expect("write");
        let before = fingerprint(data);
        cluster.start_node(3);
        assert_eq!(cluster.wait_ended(3, HANG).code(), Some(1), "{named}");
        let said = cluster.wait_log(3, named, HANG);
        assert!(said.contains("needs quorumfs-node 9.1.0 or later"), "{said}");
        assert_eq!(fingerprint(data), before, "{named}");
        copy(&kept, data);
    }
    cluster.start_node(3);
    cluster.wait_at_rest();
    assert_eq!(cluster.status(3).expect("status").node.incarnation, incarnation);
}
