//! The settings that determine when an application's changes become durable.

use std::ops::RangeInclusive;
use std::str::FromStr;

use derive_more::Display;
use serde::{Deserialize, Serialize};

/// The point at which a change is on the disks of a quorum. The order of the variants is part of the
/// encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// Writes are durable when the file is closed, and other changes when their system call returns.
    #[display("close")]
    Close,
    /// Changes are durable after fsync, or within a second. Closes and namespace changes return early, and
    /// are committed in order.
    #[display("fsync")]
    Fsync,
}

impl FromStr for Durability {
    /// A description of the valid values.
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Durability, &'static str> {
        match text {
            "close" => Ok(Durability::Close),
            "fsync" => Ok(Durability::Fsync),
            _ => Err("`close` or `fsync`"),
        }
    }
}

/// The top-level directory in which mounts save closed files whose deferred commit was rejected.
pub const RECOVERY_DIRECTORY: &str = "quorumfs-recovered";

/// The settings of a cluster for deferred changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteBackSettings {
    /// How long a holder of write leases may be silent before it loses them, in seconds.
    pub eviction_s: u32,
    /// Whether mounts with [`Durability::Fsync`] may defer O_APPEND writes.
    pub defers_appends: bool,
}

impl WriteBackSettings {
    /// The valid eviction times. The minimum exceeds the length of a read lease, which is how long a mount
    /// may take to stop deferring. The maximum is one minute, after which the session of a silent mount
    /// expires anyway.
    pub const EVICTION_S: RangeInclusive<u32> = 3..=60;

    /// The settings of a cluster that was bootstrapped before these settings existed: its appends stay
    /// durable on return.
    pub const UPGRADED: WriteBackSettings = WriteBackSettings {
        eviction_s: 15,
        defers_appends: false,
    };

    /// The settings of a new cluster.
    pub const NEW: WriteBackSettings = WriteBackSettings {
        defers_appends: true,
        ..WriteBackSettings::UPGRADED
    };
}
