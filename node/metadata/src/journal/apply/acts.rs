//! Records administrative requests.
//!
//! Invariant: a row has a bounded size, because it is also written when the disks are full.

use quorumfs_proto::journal::{Act, Actor, LEVELS_MAX};
use quorumfs_proto::{Timestamp, level};

use super::actors::shorten;
use crate::apply::writer::RowWriter;
use crate::fault::Failure;
use crate::journal::tables::{ActRow, JournalActs};

const ROUTE_BYTES_MAX: usize = 256;
const SUBJECT_BYTES_MAX: usize = 1024;

impl RowWriter {
    /// Applies [`crate::LogBody::RecordAct`], which the leader proposed at `time`.
    pub(crate) fn record_act(&mut self, actor: &Actor, act: &Act, time: Timestamp) -> Result<(), Failure> {
        self.require_level(level::JOURNAL)?;
        if !self.summary.recording.has_started() {
            return Ok(());
        }
        let mut act = act.clone();
        shorten(&mut act.route, ROUTE_BYTES_MAX);
        shorten(&mut act.subject, SUBJECT_BYTES_MAX);
        if let Some(path) = &mut act.path {
            path.truncate(LEVELS_MAX);
        }
        let sender = self.sender(actor.clone())?;
        let row = ActRow {
            time,
            observed_s: self.retention().clock.at(self.now),
            actor: self.store_actor(&sender, None)?,
            act,
        };
        let index = self.index;
        self.put::<JournalActs>(&index, &row);
        Ok(())
    }
}
