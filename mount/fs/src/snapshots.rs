//! The way into the snapshots, and making and deleting them.
//!
//! Inside, inodes are read like any others, by numbers that say which snapshot they belong to.

use quorumfs_proto::snapshot::{Snapshot, SnapshotAction, SnapshotId};
use quorumfs_proto::{Attributes, FsError, InodeNumber, Name, Operation, OperationResult, Query};

use super::{Cluster, Filesystem};

impl<C: Cluster> Filesystem<C> {
    /// Asks for `name` in `parent`. A present directory without a real `.snapshots` has the list of its snapshots by that name.
    pub(super) async fn find_name(&self, parent: InodeNumber, name: Name) -> Result<Attributes, FsError> {
        let may_be_list = name.is_of_snapshots() && !parent.is_past();
        match self.ask(Query::lookup(parent, name)).await {
            Err(FsError::NotFound) if may_be_list => {}
            found => return found,
        }
        match self
            .ask(Query::attributes(parent.in_snapshot(SnapshotId::LIST)))
            .await
        {
            // Some nodes run an earlier program.
            Err(FsError::Stale) => Err(FsError::NotFound),
            found => found,
        }
    }

    /// Asks for a path from the mounted directory, which may lead into a snapshot.
    pub(super) async fn find_path(&self, mut path: &[Name]) -> Result<Attributes, FsError> {
        let mut from = self.options.root;
        while let Some(at) = path.iter().position(Name::is_of_snapshots) {
            let directory = self.ask(Query::resolve(from, path[..at].to_vec())).await?;
            from = self.find_name(directory.inode, path[at].clone()).await?.inode;
            path = &path[at + 1..];
        }
        self.ask(Query::resolve(from, path.to_vec())).await
    }

    /// Whether `inode` is `.snapshots` of the mounted directory.
    pub fn is_snapshots_of_root(&self, inode: InodeNumber) -> bool {
        inode == self.options.root.in_snapshot(SnapshotId::LIST)
    }

    /// Changes the snapshots of the whole cluster. Returns the one that was made or deleted.
    pub async fn change_snapshots(&self, action: SnapshotAction) -> Result<Option<Snapshot>, FsError> {
        self.writable()?;
        Ok(
            match self.mutate(Operation::Snapshot(action)).await?.results.pop() {
                Some(OperationResult::Snapshot(snapshot)) => Some(*snapshot),
                _ => None,
            },
        )
    }
}
