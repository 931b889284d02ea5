//! Looks up backup jobs, which are kept in memory, and restores.

use super::Job;
use super::restores::Restore;
use super::tables::Restores;
use crate::fault::StorageFault;
use crate::tokens::TokenId;
use crate::view::View;

impl View {
    /// Returns the backup jobs.
    pub fn backup_jobs(&self) -> impl Iterator<Item = (TokenId, &Job)> {
        self.summary.backups.jobs.iter().map(|(id, job)| (*id, job))
    }

    /// Returns the job whose token has this ID.
    pub fn backup_job(&self, id: TokenId) -> Option<&Job> {
        self.summary.backups.jobs.get(&id)
    }

    /// Returns the restores, oldest first.
    pub fn restores(&self) -> Result<Vec<Restore>, StorageFault> {
        Ok(self.get::<Restores>(&())?.unwrap_or_default())
    }
}
