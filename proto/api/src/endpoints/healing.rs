//! The endpoints of replica recovery, the scrub and audits.

use super::declaration::endpoints;
use super::description::STARTING;
use crate::healing::{AuditReport, FileResult, RecoveryStatus, RepairStatus, SyncReport, VerifyRequest};

endpoints! {
    tag: "healing";

    /// Returns the progress and the results of the scrub on this node.
    GetRepairStatus {
        route: Get "/repair/status",
        requires: Cluster(Read),
        response: RepairStatus,
        statuses: [200 => "Progress and results of the scrub", STARTING],
    }

    /// Returns the result of the last audit, which compared this node's metadata with its peers'.
    GetAudit {
        route: Get "/repair/audit",
        requires: Cluster(Read),
        response: Option<AuditReport>,
        statuses: [200 => "The last audit; null if none has run", STARTING],
    }

    /// Starts an audit, which compares the metadata of all nodes.
    ///
    /// A node whose metadata differs from the majority's rebuilds it from its peers.
    BeginAudit {
        route: Post "/repair/audit",
        requires: Cluster(Admin),
        statuses: [202 => "The audit has started; GET returns its result", 503 => "There is no leader"],
    }

    /// Verifies a file: every node reads its replicas from disk, and corrupt replicas are repaired.
    VerifyFile<'a> {
        route: Post "/repair/verify",
        requires: Cluster(Admin),
        recorded: Never,
        body: &'a VerifyRequest,
        response: FileResult,
        statuses: [
            200 => "The result of each node for each chunk, and the repairs",
            400 => "The body or the path is invalid",
            404 => "The file does not exist",
            409 => "The path is not a regular file",
            503 => "The node is still starting, or cannot read the metadata",
        ],
    }

    /// Returns how much data this node is missing, and the progress of its recovery.
    ///
    /// The result includes every change that was applied before the request.
    GetRecoveryStatus {
        route: Get "/recovery/status",
        requires: Cluster(Read),
        response: RecoveryStatus,
        statuses: [200 => "The amounts of stored and missing data", STARTING],
    }

    /// Starts a recovery pass over all referenced chunks, unless one is already running.
    BeginRecovery {
        route: Post "/recovery/sync",
        requires: Cluster(Admin),
        response: SyncReport,
        statuses: [202 => "A pass has started, or was already running", STARTING],
    }
}
