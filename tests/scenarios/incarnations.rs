//! P7: a node with a corrupt metadata row or file rebuilds its metadata automatically, as a new incarnation
//! that keeps its chunks. Incarnations are never confused with each other.

use std::path::Path;
use std::time::Duration;

use quorumfs_proto::ClusterId;
use quorumfs_tests::Cluster;
use quorumfs_tests::damage::open_metadata;
use quorumfs_tests::environment::wait_for;
use quorumfs_tests::healing::assert_same_metadata;
use quorumfs_wire as wire;
use quorumfs_wire::peer_client::PeerClient;
use redb::ReadableTable as _;

use super::mount::Mount;
use super::stage::stage;

const LIMIT: Duration = Duration::from_secs(60);

/// Flips a bit in the row's checksum. Returns false if the row is not on disk yet.
fn damage_row(database: &Path, table: &str, is_it: impl Fn(&[u8]) -> bool) -> bool {
    let database = open_metadata(database);
    let definition: redb::TableDefinition<&[u8], &[u8]> = redb::TableDefinition::new(table);
    let transaction = database.begin_write().expect("write");
    let damaged = {
        let mut table = transaction.open_table(definition).expect("table");
        let row = table.iter().expect("rows").find_map(|row| {
            let (key, value) = row.expect("a row");
            is_it(key.value()).then(|| (key.value().to_vec(), value.value().to_vec()))
        });
        row.map(|(key, mut value)| {
            *value.last_mut().expect("a checksum") ^= 1;
            table.insert(&key[..], &value[..]).expect("insert");
        })
    };
    transaction.commit().expect("commit");
    damaged.is_some()
}

/// Asserts that the node in `slot` detects the corruption and becomes a voter again under a new incarnation.
fn assert_rebuilt(cluster: &Cluster, slot: usize, before: Option<String>) {
    cluster.wait_log(
        slot,
        "quarantined, and the node rejoins as a new incarnation",
        LIMIT,
    );
    wait_for("it takes part as a new incarnation", LIMIT, || {
        cluster.incarnation(slot) != before
    });
    cluster.wait_voters(&[1, 2, 3], LIMIT);
    cluster.wait_at_rest();
    assert_same_metadata(cluster);
    let recovery = cluster.recovery_status(slot).expect("recovery status");
    assert_eq!(recovery.fetched_chunks, 0, "it kept its content: {recovery:?}");
}

#[test]
fn p7_a_node_with_damaged_metadata_rebuilds_it() {
    let sandbox = stage("damaged-metadata");
    let cluster = Cluster::start(&sandbox);
    let mount = Mount::new(&cluster);
    let content = vec![7; 100_000];
    mount.write("file", &content).expect("write");
    let inode = mount.stat("file").expect("stat").inode.0;
    cluster.wait_at_rest();
    assert_same_metadata(&cluster);
    let followers = cluster.followers();
    let database = |slot: usize| cluster.data_directory(slot).join("metadata.redb");

    // A row that is needed to open the database.
    let slot = followers[0];
    let before = cluster.incarnation(slot);
    cluster.terminate(slot);
    assert!(damage_row(&database(slot), "meta", |key| key == b"state"));
    cluster.start_node(slot);
    assert_rebuilt(&cluster, slot, before);

    // A row that is read only when a command refers to it.
    let slot = followers[1];
    let before = cluster.incarnation(slot);
    wait_for("the inode is on disk", LIMIT, || {
        std::thread::sleep(Duration::from_secs(1));
        cluster.terminate(slot);
        let damaged = damage_row(&database(slot), "inodes", |key| key == inode.to_be_bytes());
        cluster.start_node(slot);
        damaged
    });
    cluster.wait_ready();
    mount
        .at("file", async |files, path| files.chown(path, 7).await)
        .expect("chown");
    assert_rebuilt(&cluster, slot, before);

    // Corrupt the entire database file.
    let slot = followers[0];
    let before = cluster.incarnation(slot);
    cluster.terminate(slot);
    let bytes = std::fs::metadata(database(slot)).expect("look").len();
    std::fs::write(database(slot), vec![0; bytes as usize]).expect("overwrite");
    cluster.start_node(slot);
    assert_rebuilt(&cluster, slot, before);

    assert_eq!(mount.read("file").expect("read"), content);
    assert_eq!(mount.stat("file").expect("stat").uid, 7);
    mount.unmount();
}

#[test]
fn p7_a_question_for_another_incarnation_is_refused() {
    let sandbox = stage("addressed");
    let cluster = Cluster::start(&sandbox);
    let address = format!("http://{}", cluster.grpc_address(1));
    let runtime = tokio::runtime::Runtime::new().expect("start a runtime");
    runtime.block_on(async {
        let mut peer = PeerClient::connect(address).await.expect("connect");
        let hello = peer.hello(wire::HelloRequest::default()).await.expect("hello");
        let hello = hello.into_inner();
        let own = hello.node.expect("it says who it is");
        let cluster_id = ClusterId::from_bytes(&hello.cluster_id)
            .expect("16 bytes")
            .to_string();
        let name = |incarnation: u64| format!("{}@{incarnation:016x}", own.slot);
        let asked = |node: Option<String>| {
            let mut request = tonic::Request::new(wire::HeldChunksRequest::default());
            let metadata = request.metadata_mut();
            metadata.insert("quorumfs-cluster", cluster_id.parse().expect("a value"));
            if let Some(node) = node {
                metadata.insert("quorumfs-node", node.parse().expect("a value"));
            }
            request
        };
        // Older nodes do not specify the incarnation that they address.
        for meant in [None, Some(name(own.incarnation))] {
            peer.held_chunks(asked(meant)).await.expect("an answer");
        }
        let other = Some(name(own.incarnation.wrapping_add(1)));
        let refused = peer.held_chunks(asked(other)).await.expect_err("not it");
        assert_eq!(refused.code(), tonic::Code::FailedPrecondition, "{refused}");
    });
}
