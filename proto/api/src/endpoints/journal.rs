//! The endpoint that reads the journal of changes.

use super::declaration::endpoints;
use super::description::{Format, INVALID_REQUEST, NO_QUORUM};
use crate::journal::JournalView;

endpoints! {
    tag: "journal";

    /// Lists who changed what at or below a path, for the last 30 days.
    ///
    /// The caller sees only names that it could list then and can list now. A page may be short or empty;
    /// continue with `next` until `is_end` is true.
    ReadJournal<'a> {
        derive: Default,
        route: Get "/journal/{*path}",
        empty_path: ["/"],
        requires: Path(Read),
        parameters: {
            path: &'a [u8] = "The file or directory, which may have been deleted; empty for the root",
            after: Option<&'a str> = "A cursor: lists the entries after it, oldest first",
            before: Option<&'a str> = "A cursor: lists the entries before it, newest first",
            order: Option<&'a str> = "`oldest` or `newest`: the entries that come first. The default is \
                `oldest`, except with `before`",
            since: Option<&'a str> = "Only entries at or after this time (RFC 3339)",
            by: Option<&'a str> = "Only the entries of the actor with this name. An administrator may also \
                give `user:NAME`, `machine:NAME`, `token:NAME` or `uid:NUMBER`",
            limit: Option<u32> = "The maximum number of entries per page; 1,000 by default"
                as Format::Between(1, 1000),
            wait: Option<bool> = "Whether to wait up to 5 s if there is no new entry; false by default",
        },
        response: JournalView,
        statuses: [
            200 => "A page of the journal",
            INVALID_REQUEST,
            409 => "The cursor belongs to another cluster",
            NO_QUORUM,
        ],
    }
}
