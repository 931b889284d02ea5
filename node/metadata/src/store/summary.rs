//! The summary: counters and small tables that are kept in memory next to the rows.

use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use quorumfs_proto::layout::LayoutTable;
use quorumfs_proto::snapshot::{Snapshot, SnapshotId, SnapshotSettings};
use quorumfs_proto::{InodeNumber, Name, SessionId, Timestamp};

use super::overlay::{KeyRange, Layers};
use crate::backups::Job;
use crate::backups::tables::BackupJobs;
use crate::fault::StorageFault;
use crate::identities::tables::{CredentialsRow, IdentitiesRow};
use crate::identities::{Credentials, Identities};
use crate::limits::check_feature_level;
use crate::objects::tables::PublicBuckets;
use crate::omissions::index::OmissionIndex;
use crate::omissions::tables::Omissions;
use crate::sessions::marks::MarkTable;
use crate::snapshots::retention::RetentionRecord;
use crate::snapshots::tables::{SnapshotLocks, Snapshots};
use crate::tables::{
    FORMAT, Format, LayoutRow, Marks, Meta, MetaRecord, Position, QuotaCount, QuotaRecord, Quotas, Replicas,
    ReservedBytes, Retention, Rows as _, Sessions, Silences, SnapshotCounter, SnapshotLock,
    SnapshotSettingsRow, SnapshotState, SortedDirectories,
};
use crate::tokens::TokenId;
use crate::tokens::scope_index::ScopeIndex;

/// The net change in referenced chunks since the store was opened or a Raft snapshot was installed. A caller that counted the
/// chunks in one view can derive the totals for any later view of the same generation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NamedChange {
    /// The number of Raft snapshots installed since the store was opened.
    pub generation: u64,
    /// Change of the number of chunks.
    pub chunks: i64,
    /// Change of the number of bytes.
    pub bytes: i64,
}

/// In-memory state derived from the rows. Each batch writes the counters to `meta`, and the small tables are loaded when the
/// database is opened. `named_change` is not persisted.
#[derive(Clone)]
pub(crate) struct Summary {
    pub(crate) position: Position,
    pub(crate) last_stamp: Timestamp,
    pub(crate) feature_level: u32,
    pub(crate) replicas: Replicas,
    pub(crate) layout: Option<Arc<LayoutTable>>,
    pub(crate) identities: Arc<Identities>,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) backup_jobs: OrdMap<TokenId, Job>,
    pub(crate) next_inode: u64,
    pub(crate) inode_count: u64,
    /// Sessions that have not ended, with their chunks' low-water marks.
    pub(crate) living: OrdMap<SessionId, u64>,
    /// For each live session, the log index up to which it has reported the unlinked inodes that it holds.
    pub(crate) marks: MarkTable,
    /// The sessions that were silent at the leader's last check, with the duration in milliseconds.
    pub(crate) silences: OrdMap<SessionId, u64>,
    pub(crate) named_change: NamedChange,
    /// See [`crate::View::partial_releases`]. Not persisted.
    pub(crate) partial_releases: u64,
    /// The total bytes reserved by fallocate.
    pub(crate) reserved_bytes: u64,
    /// The quotas, by directory.
    pub(crate) quotas: OrdMap<InodeNumber, QuotaRecord>,
    /// Whether a quota recount is in progress, during which the quota directory in an inode's record may be stale.
    pub(crate) counts_for_quotas: bool,
    pub(crate) scopes: Arc<ScopeIndex>,
    /// The directories that are indexed by name, each with its cursor while the index is incomplete.
    pub(crate) sorted_directories: OrdMap<InodeNumber, Option<Bytes>>,
    pub(crate) public_buckets: OrdMap<InodeNumber, Vec<Name>>,
    pub(crate) snapshot_locks: OrdMap<SnapshotId, SnapshotLock>,
    pub(crate) snapshot_settings: SnapshotSettings,
    pub(crate) retention: Arc<RetentionRecord>,
    pub(crate) omissions: OmissionIndex,
    /// The snapshots, oldest first.
    pub(crate) snapshots: OrdMap<SnapshotId, Snapshot>,
    pub(crate) snapshot_counter: SnapshotCounter,
    /// Lower bounds on the keys in `unlinked_queue` and `reclaimable`, which let scans skip unflushed tombstones. They never affect
    /// what a scan finds, so they may differ between nodes. A restart resets them to the lowest key.
    pub(crate) queue_from: (u64, InodeNumber),
    pub(crate) reclaimable_from: InodeNumber,
}

impl Summary {
    pub(crate) fn load(layers: &Layers) -> Result<Summary, StorageFault> {
        let meta = read_meta(layers)?;
        check_feature_level(meta.feature_level)?;
        let (mut living, mut marks) = (OrdMap::new(), MarkTable::default());
        for row in layers.scan::<Sessions>(KeyRange::ALL)? {
            let (session, record) = row?;
            if record.ended.is_none() {
                living.insert(session, record.chunk_low_water);
                marks.opened(session, layers.get::<Marks>(&session)?);
            }
        }
        Ok(Summary {
            position: meta.position,
            last_stamp: meta.last_stamp,
            feature_level: meta.feature_level,
            replicas: meta.replicas,
            layout: layers.get::<LayoutRow>(&())?.map(Arc::new),
            identities: Arc::new(layers.get::<IdentitiesRow>(&())?.unwrap_or_default()),
            credentials: Arc::new(layers.get::<CredentialsRow>(&())?.unwrap_or_default()),
            backup_jobs: layers
                .scan::<BackupJobs>(KeyRange::prefix(BackupJobs::PREFIX))?
                .collect::<Result<_, _>>()?,
            next_inode: meta.next_inode,
            inode_count: meta.inode_count,
            living,
            marks,
            silences: layers.all::<Silences, _>()?,
            named_change: NamedChange::default(),
            partial_releases: 0,
            reserved_bytes: layers.get::<ReservedBytes>(&())?.unwrap_or(0),
            quotas: layers.all::<Quotas, _>()?,
            scopes: Arc::new(ScopeIndex::load(layers)?),
            sorted_directories: layers.all::<SortedDirectories, _>()?,
            public_buckets: layers
                .scan::<PublicBuckets>(KeyRange::prefix(PublicBuckets::PREFIX))?
                .collect::<Result<_, _>>()?,
            retention: Arc::new(layers.get::<Retention>(&())?.unwrap_or_default()),
            omissions: OmissionIndex::new(layers.all::<Omissions, _>()?),
            counts_for_quotas: layers.contains::<QuotaCount>(&())?,
            snapshot_locks: layers.all::<SnapshotLocks, _>()?,
            snapshot_settings: layers
                .get::<SnapshotSettingsRow>(&())?
                .unwrap_or(SnapshotSettings::UPGRADED),
            snapshots: layers.all::<Snapshots, _>()?,
            snapshot_counter: layers.get::<SnapshotState>(&())?.unwrap_or_default(),
            queue_from: (0, InodeNumber(0)),
            reclaimable_from: InodeNumber(0),
        })
    }

    pub(crate) fn meta(&self) -> MetaRecord {
        MetaRecord {
            position: self.position.clone(),
            last_stamp: self.last_stamp,
            feature_level: self.feature_level,
            replicas: self.replicas,
            next_inode: self.next_inode,
            inode_count: self.inode_count,
        }
    }
}

fn read_meta(layers: &Layers) -> Result<MetaRecord, StorageFault> {
    match layers.get::<Format>(&())? {
        Some(FORMAT) => {}
        Some(found) => {
            return Err(StorageFault::UnknownFormat { found, known: FORMAT });
        }
        None => return Err(StorageFault::corrupt("the row with the format is missing")),
    }
    layers
        .get::<Meta>(&())?
        .ok_or_else(|| StorageFault::corrupt("the row with the position is missing"))
}
