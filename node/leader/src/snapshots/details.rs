//! Completes the details of snapshots with facts that are not in the metadata. Uses only cached figures, so that a listing is cheap.

use quorumfs_proto::snapshot::SnapshotDetails;

use super::SnapshotKeeper;

impl SnapshotKeeper {
    /// Adds the current time, and the protection and space of each snapshot.
    pub fn complete(&self, details: &mut SnapshotDetails) {
        details.now = self.write_path.time().unwrap_or(details.now);
        for (id, protection) in self.protections() {
            if let Some(status) = details.states.get_mut(&id) {
                status.protection = Some(protection.to_string());
            }
        }
        let figures = self.figures();
        for (id, bytes) in figures.data_bytes_of_each() {
            if let Some(status) = details.states.get_mut(&id) {
                let unique_bytes = figures.alone(id).data_bytes();
                status.unique_bytes = Some(unique_bytes);
                status.shared_bytes = Some(bytes - unique_bytes);
            }
        }
    }
}
