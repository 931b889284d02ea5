//! Writes the rows of directory entries.

use quorumfs_proto::key_listing::UPLOADS_DIRECTORY;
use quorumfs_proto::level;
use quorumfs_proto::rules::Entry;

use crate::apply::transaction::Transaction;
use crate::objects::tables::UploadBuckets;
use crate::tables::{DirentKey, Dirents};

/// Writes or removes the row of a directory entry, and keeps [`UploadBuckets`] in step with it.
pub(crate) fn write_entry(transaction: &mut Transaction, key: &DirentKey, entry: Option<Entry>) {
    match entry {
        Some(entry) => transaction.writer.put::<Dirents>(key, &entry),
        None => transaction.writer.remove::<Dirents>(key),
    }
    if key.name.as_bytes() == UPLOADS_DIRECTORY.as_bytes()
        && transaction.writer.summary.feature_level >= level::OBJECTS
    {
        match entry {
            Some(_) => transaction.writer.put::<UploadBuckets>(&key.directory, &()),
            None => transaction.writer.remove::<UploadBuckets>(&key.directory),
        }
    }
}
