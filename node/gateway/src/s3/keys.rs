//! Reads keys in order, and has large directories indexed on the way.
//!
//! Invariant: fewer entries than requested means that no more exist, however many queries that takes. Usually it takes one.

use std::time::Duration;

use quorumfs_proto::key_listing::{KeyEntry, KeyQuery, PageEnd};
use quorumfs_proto::{FsError, Operation, Query};
use tokio::time::Instant;

use super::syntax::error::S3Error;
use crate::files::access::{Access, fs_result};

/// After this time, a request does without an index, so that its client does not time out. The next request continues to fill it.
const INDEXING_TIME_MAX: Duration = Duration::from_secs(10);

/// Returns the first `query.entries_max` entries, or `None` if the directory does not exist.
pub(super) async fn read_keys(
    access: &Access,
    mut query: KeyQuery,
) -> Result<Option<Vec<KeyEntry>>, S3Error> {
    let began = Instant::now();
    let mut entries = Vec::new();
    loop {
        let page = match fs_result(access.query(Query::list_keys(query.clone())).await)? {
            Err(FsError::Stale | FsError::NotDirectory) => return Ok(None),
            page => page?,
        };
        query.entries_max = query.entries_max.saturating_sub(page.entries.len());
        query.position = page.position;
        entries.extend(page.entries);
        match page.end {
            PageEnd::NoDirectory => return Ok(None),
            PageEnd::Limit if query.entries_max > 0 => {}
            PageEnd::Limit | PageEnd::Complete => return Ok(Some(entries)),
            PageEnd::Unsorted(directory) => {
                let step = access.apply(vec![Operation::SortNames(directory)]).await;
                // Full disks reject the step, and a client must list objects in order to delete them.
                query.may_scan = fs_result(step)?.is_err() || began.elapsed() > INDEXING_TIME_MAX;
            }
        }
    }
}
