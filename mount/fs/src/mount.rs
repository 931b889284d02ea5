//! The state that all components of a filesystem share. It knows none of them, and [`crate::write::send`]
//! commits its dirty data.

pub(crate) mod access_times;
pub(crate) mod claims;
pub(crate) mod leased;
pub(crate) mod lock_table;

use std::sync::Arc;

use crate::at_risk::{Risk, RiskFlag};
use crate::caches::chunk_cache::ChunkCache;
use crate::caches::extent_cache::ExtentBudget;
use crate::handles::OpenFiles;
use crate::handles::dirty::DirtyData;
use crate::mount::access_times::AccessTimes;
use crate::mount::leased::Leases;
use crate::mount::lock_table::LockTable;
use crate::state::flights::Flights;
use crate::state::recent_lookups::RecentLookups;
use crate::state::space::SpaceReports;
use crate::state::tenure::Tenures;
use crate::state::unlinked::Unlinked;
use crate::{Cluster, FsOptions, Put};

/// The cluster, the options and the tables of one mount. Each table has its own locks.
#[derive(quorumfs_macros::ThreadSafe)]
pub(crate) struct Mount {
    pub cluster: Arc<dyn Cluster>,
    pub options: FsOptions,
    pub open: OpenFiles<Put>,
    pub lock_table: LockTable,
    pub unlinked: Unlinked,
    pub recent_lookups: RecentLookups,
    pub access_times: AccessTimes,
    pub dirty: DirtyData,
    pub leases: Leases,
    pub chunks: ChunkCache,
    pub tenures: Tenures,
    pub space: SpaceReports,
    pub flights: Flights,
}

impl Mount {
    pub(crate) fn new(cluster: Arc<dyn Cluster>, options: FsOptions, takes_leases: bool) -> Self {
        let flag = |risk| RiskFlag::new(options.at_risk, risk);
        Mount {
            open: OpenFiles::new(
                ExtentBudget::new(options.extent_cache_bytes),
                flag(Risk::MappableFiles),
                flag(Risk::UnreportedLoss),
            ),
            lock_table: LockTable::new(flag(Risk::Locks)),
            unlinked: Unlinked::default(),
            tenures: Tenures::default(),
            space: SpaceReports::default(),
            flights: Flights::default(),
            chunks: ChunkCache::new(options.cache_bytes),
            recent_lookups: RecentLookups::new(options.lookup_grace_ms),
            access_times: AccessTimes::default(),
            dirty: DirtyData::new(cluster.clone(), options.clone()),
            leases: Leases::new(cluster.clone(), takes_leases, flag(Risk::DeferredChanges)),
            cluster,
            options,
        }
    }
}
