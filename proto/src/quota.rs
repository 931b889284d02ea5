//! Quotas: limits on the bytes and inodes in a directory tree.

use serde::{Deserialize, Serialize};

use crate::ids::InodeNumber;

/// The limits of a quota; `None` stands for no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaLimits {
    /// Maximum total size of the files. Holes are not counted, and shared data is counted once per file.
    pub bytes: Option<u64>,
    /// Maximum number of inodes of any kind, excluding the directory itself.
    pub inodes: Option<u64>,
}

/// The usage of a quota. Files without a name are counted separately.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaUse {
    /// The total size of the files.
    pub bytes: u64,
    /// Number of inodes.
    pub inodes: u64,
}

/// The quota of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// The directory.
    pub directory: InodeNumber,
    /// Its limits.
    pub limits: QuotaLimits,
    /// The current usage.
    pub used: QuotaUse,
    /// Whether a recount is in progress because a quota was set or removed. `used` is inaccurate until it
    /// ends.
    pub is_counting: bool,
}
