//! Marks the work that answers recalls, for which a lane and a query are reserved.
//!
//! All other calls of a mount may be waiting for another mount's write leases. If that mount is in the same
//! state, only the commit of a write-back queue can end the wait, so it must not need anything that those
//! calls hold.

tokio::task_local! {
    static RESERVED: ();
}

/// Runs `work` with access to the reserve. At most one task may do so at a time, with one call at a time.
pub fn with_reserve<Work: Future>(work: Work) -> impl Future<Output = Work::Output> {
    RESERVED.scope((), work)
}

pub(crate) fn has_reserve() -> bool {
    RESERVED.try_with(|()| ()).is_ok()
}
