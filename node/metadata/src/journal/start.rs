//! Starts the journal, as soon as the feature level allows it and every inode has its place.

use quorumfs_proto::journal::Moment;
use quorumfs_proto::{Timestamp, level};

use super::tables::JournalStart;
use crate::apply::writer::RowWriter;
use crate::fault::StorageFault;

impl RowWriter {
    /// Starts the journal after the present entry, which the leader proposed at `time`, if it is due.
    pub(crate) fn start_journal(&mut self, time: Timestamp) -> Result<(), StorageFault> {
        let is_wanted = self.summary.feature_level >= level::JOURNAL && !self.summary.recording.has_started();
        if is_wanted && !self.is_filling_places()? {
            let index = self.index;
            self.put::<JournalStart>(&(), &Moment { index, time });
            self.recording_mut().start();
        }
        Ok(())
    }
}
