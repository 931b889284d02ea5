//! Tells a mount, with each response, its tenure and which writes it may accept without asking.
//!
//! Invariant: the tenure is read after the state that the response shows. A mount therefore learns of its
//! eviction before it sees anything that another client did afterwards.

use quorumfs_metadata::View;
use quorumfs_proto::lease::Tenure;
use quorumfs_proto::limits::BUFFERED_BYTES_MAX;
use quorumfs_proto::{ClientResponse, FileKind, InodeNumber, Reply, SessionId};
use quorumfs_wire::SessionReport;

use super::LeaderCalls;
use crate::footprint;

impl LeaderCalls {
    /// Returns the report for `session` that accompanies `reply`, which this node has produced as leader.
    pub fn report(&self, session: SessionId, reply: &ClientResponse) -> Option<SessionReport> {
        let view = self.context.view();
        let tenure = if view.is_living(session) {
            view.tenure(session).ok()?
        } else {
            Tenure::ended(session)
        };
        let mut report = SessionReport {
            session: session.0,
            evictions: tenure.evictions,
            disks_are_tight: !self.read_path.space.quorum_has_space_for(BUFFERED_BYTES_MAX),
            has_quotas: view.has_byte_quotas(),
            ..SessionReport::default()
        };
        let shown = match reply {
            ClientResponse::Outcome(Ok(outcome)) => &outcome.touched[..],
            ClientResponse::Reply(Ok(Reply::Attributes(found))) => std::slice::from_ref(found),
            ClientResponse::Reply(Ok(Reply::Extents(page))) => std::slice::from_ref(&page.attributes),
            _ => &[],
        };
        if report.has_quotas {
            for touched in shown.iter().filter(|shown| !shown.inode.is_past()) {
                let (quota, is_ample) = quota_of(&view, touched.inode);
                let list = if is_ample {
                    &mut report.ample
                } else {
                    &mut report.tight
                };
                list.extend((touched.kind == FileKind::File).then_some(touched.inode.0));
                list.extend(quota.map(|quota| quota.0).filter(|quota| !list.contains(quota)));
            }
        }
        Some(report)
    }
}

/// Returns the innermost quota of `inode`, and whether all its quotas would hold the full write buffers of
/// all sessions.
pub(super) fn quota_of(view: &View, inode: InodeNumber) -> (Option<InodeNumber>, bool) {
    let spaces = footprint::quota_spaces_of(view, inode);
    let needed_bytes = if view.counts_for_quotas() {
        // The usage is unknown, so only the absence of a limit is enough.
        u64::MAX
    } else {
        view.living_count() as u64 * BUFFERED_BYTES_MAX
    };
    let is_ample = spaces.iter().all(|space| space.left.bytes >= needed_bytes);
    (spaces.first().map(|space| space.directory), is_ample)
}
