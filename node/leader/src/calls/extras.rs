//! Adds the extended attributes and link targets of the inodes in a reply to its lease grant.

use quorumfs_metadata::TokenId;
use quorumfs_proto::{FsError, Query, Refusal, Reply, codec};
use quorumfs_wire::LeaseGrant;

use super::LeaderCalls;

impl LeaderCalls {
    /// Returns `answer`, which is shorter than before if the extras of a listing are large.
    pub(super) async fn add_extras(
        &self,
        query: &Query,
        token: Option<TokenId>,
        mut answer: Result<Reply, FsError>,
        grant: &mut LeaseGrant,
    ) -> Result<Result<Reply, FsError>, Refusal> {
        let view = self.context.view();
        let is_long = match &answer {
            Ok(Reply::Prefetched(_)) => true,
            Ok(listing @ Reply::Entries(_)) => listing.found().any(|found| found.has_extras()),
            _ => false,
        };
        // A reply without attributes gets the current extras, and the inode may have left the token's
        // directory since.
        let is_bare = matches!(
            query,
            Query::GetXattr { .. } | Query::ListXattrs { .. } | Query::ReadLink { .. }
        );
        if is_bare && token.is_some_and(|token| view.check_query(token, query).is_err()) {
            return Ok(answer);
        }
        let extras;
        if is_long {
            let query = query.clone();
            let reading = self
                .read_path
                .query_reads
                .run(move || (view.extras_for(&query, &mut answer), answer));
            (extras, answer) = reading.await.map_err(Refusal::unavailable)?;
        } else {
            extras = view.extras_for(query, &mut answer);
        }
        if !extras.is_empty() {
            grant.extras = codec::encode(&extras);
        }
        Ok(answer)
    }
}
