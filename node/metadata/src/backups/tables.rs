//! The rows of backup jobs and restores, which are absent below feature level 29.

use super::Job;
use super::restores::Restore;
use crate::tables::rows_of_meta;
use crate::tokens::TokenId;

rows_of_meta! {
    /// The jobs, by the IDs of their tokens.
    BackupJobs(b"backup_job", TokenId, Job),
    /// The restores, oldest first, from level 38 on.
    Restores(b"restores", (), Vec<Restore>),
}
