//! The summary: counters and small tables that are kept in memory next to the rows.
//!
//! Each feature defines and loads its own part, whose fields are private to it. The other fields belong to
//! `apply` and the store.

use std::sync::Arc;

use imbl::OrdMap;
use quorumfs_proto::Timestamp;
use quorumfs_proto::layout::LayoutTable;
use quorumfs_proto::scope::Owner;

use super::overlay::Layers;
use crate::backups::state::BackupState;
use crate::fault::StorageFault;
use crate::identities::state::IdentityState;
use crate::journal::state::Recording;
use crate::limits::check_feature_level;
use crate::objects::state::ObjectState;
use crate::omissions::index::OmissionIndex;
use crate::people::People;
use crate::people::tables::load_people;
use crate::quotas::state::QuotaState;
use crate::sessions::state::SessionState;
use crate::snapshots::state::SnapshotCatalog;
use crate::tables::{FORMAT, Format, LayoutRow, Meta, MetaRecord, Position, Replicas, ReservedBytes};
use crate::tokens::TokenId;
use crate::tokens::linked_directories::LinkedDirectories;
use crate::tokens::owners::load_owners;
use crate::tokens::scope_index::ScopeIndex;
use crate::unlinked::state::UnlinkedState;

/// The net change in referenced chunks since the store was opened or a Raft snapshot was installed. A caller
/// that counted the chunks in one view can derive the totals for any later view of the same generation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NamedChange {
    /// The number of Raft snapshots installed since the store was opened.
    pub generation: u64,
    /// Change of the number of chunks.
    pub chunks: i64,
    /// Change of the number of bytes.
    pub bytes: i64,
}

/// In-memory state derived from the rows. Each batch writes the counters to `meta`, and the small tables are
/// loaded when the database is opened. `named_change` is not persisted.
#[derive(Clone)]
pub(crate) struct Summary {
    pub(crate) position: Position,
    pub(crate) last_stamp: Timestamp,
    pub(crate) feature_level: u32,
    pub(crate) replicas: Replicas,
    pub(crate) layout: Option<Arc<LayoutTable>>,
    pub(crate) next_inode: u64,
    pub(crate) inode_count: u64,
    pub(crate) named_change: NamedChange,
    /// See [`crate::View::partial_releases`]. Not persisted.
    pub(crate) partial_releases: u64,
    /// Counts the changes after which a directory may have another path. Not persisted.
    pub(crate) directory_moves: u64,
    /// The total bytes reserved by fallocate.
    pub(crate) reserved_bytes: u64,
    pub(crate) backups: BackupState,
    pub(crate) identities: IdentityState,
    pub(crate) links: LinkedDirectories,
    pub(crate) objects: ObjectState,
    pub(crate) omissions: OmissionIndex,
    pub(crate) people: Arc<People>,
    pub(crate) quotas: QuotaState,
    pub(crate) recording: Recording,
    pub(crate) scopes: Arc<ScopeIndex>,
    pub(crate) sessions: SessionState,
    pub(crate) snapshots: SnapshotCatalog,
    pub(crate) token_owners: OrdMap<TokenId, Owner>,
    pub(crate) unlinked: UnlinkedState,
}

impl Summary {
    pub(crate) fn load(layers: &Layers) -> Result<Summary, StorageFault> {
        let meta = read_meta(layers)?;
        check_feature_level(meta.feature_level)?;
        let sessions = SessionState::load(layers)?;
        Ok(Summary {
            position: meta.position,
            last_stamp: meta.last_stamp,
            feature_level: meta.feature_level,
            replicas: meta.replicas,
            layout: layers.get::<LayoutRow>(&())?.map(Arc::new),
            next_inode: meta.next_inode,
            inode_count: meta.inode_count,
            named_change: NamedChange::default(),
            partial_releases: 0,
            directory_moves: 0,
            reserved_bytes: layers.get::<ReservedBytes>(&())?.unwrap_or(0),
            backups: BackupState::load(layers)?,
            identities: IdentityState::load(layers)?,
            links: LinkedDirectories::load(layers)?,
            objects: ObjectState::load(layers)?,
            omissions: OmissionIndex::load(layers)?,
            people: Arc::new(load_people(layers)?),
            quotas: QuotaState::load(layers)?,
            recording: Recording::load(layers)?,
            scopes: Arc::new(ScopeIndex::load(layers)?),
            snapshots: SnapshotCatalog::load(layers)?,
            token_owners: load_owners(layers)?,
            unlinked: UnlinkedState::load(layers, sessions.living())?,
            sessions,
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
