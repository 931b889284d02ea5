//! Which inline chunks are saved from the log before a snapshot replaces it.

use bytes::Bytes;

use super::cluster::create_inline;
use super::{append, log_id, open_session};
use crate::fatal::FatalSignal;
use crate::log::LogStore;
use crate::rescue::rescue_content;
use crate::types::Entry;
use crate::wal::WalOptions;
use quorumfs_content::{ContentOptions, ContentStore};
use quorumfs_metadata::{LogCommand, MetadataOptions, MetadataStore, Position};

fn entry_of(index: u64, command: LogCommand) -> Entry {
    Entry {
        log_id: log_id(1, index),
        payload: openraft::EntryPayload::Normal(command),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_referenced_matching_chunks_are_rescued() {
    let folder = tempfile::tempdir().unwrap();
    let payload = |byte: u8| Bytes::from(vec![byte; 5000]);
    let (named, named_id) = create_inline(1, 1, "named", payload(1));
    let (other, other_id) = create_inline(1, 2, "other", payload(2));
    let (differs, _) = create_inline(1, 2, "other", payload(3));
    let (unknown, unknown_id) = create_inline(1, 3, "unknown", payload(4));

    let options = MetadataOptions::default();
    let metadata = MetadataStore::open(&folder.path().join("metadata.redb"), options).unwrap();
    let mut batch = metadata.begin();
    for (index, command) in (1..).zip([&open_session(1, "one"), &named, &other]) {
        batch.apply(index, command).unwrap();
    }
    batch.publish(Position {
        index: 3,
        ..Position::default()
    });

    let log = LogStore::open(
        &folder.path().join("log"),
        &WalOptions::default(),
        FatalSignal::default(),
    )
    .unwrap();
    let commands = [open_session(1, "one"), named, differs, unknown];
    let entries = (1..)
        .zip(commands)
        .map(|(index, command)| entry_of(index, command));
    append(&log, entries.collect()).await;
    let (content, _) = ContentStore::open(&folder.path().join("content"), ContentOptions::default()).unwrap();
    let state = metadata.view();
    let none = rescue_content(&content, &log, &state, 3).unwrap();
    assert_eq!(
        (none, content.counts().0),
        (0, 0),
        "the entry before that was not looked at"
    );
    assert_eq!(rescue_content(&content, &log, &state, 0).unwrap(), 0);
    assert!(content.holds(named_id));
    assert_eq!(*content.read_whole(named_id).unwrap().payload(), payload(1));
    assert!(!content.contains(other_id) && !content.contains(unknown_id));
    log.close();
}
