//! Changes the layout table. Nothing is written below [`LayoutChange::level`].

use std::sync::Arc;

use quorumfs_proto::FsError;
use quorumfs_proto::layout::{LayoutChange, LayoutTable};

use super::writer::RowWriter;
use crate::command::ApplyResult;
use crate::tables::LayoutRow;

impl RowWriter {
    /// Applies [`crate::LogBody::ChangeLayout`].
    pub(super) fn change_layout(&mut self, index: u64, based_on: u64, change: &LayoutChange) -> ApplyResult {
        let table = self.summary.layout.as_deref();
        if self.summary.feature_level < change.level() {
            return ApplyResult::Outcome(Err(FsError::NotSupported));
        }
        if table.map_or(0, |table| table.epoch) != based_on {
            return ApplyResult::Outcome(Err(FsError::Stale));
        }
        let Some(next) = LayoutTable::changed(table, change, index) else {
            return ApplyResult::Outcome(Err(FsError::InvalidArgument));
        };
        self.put::<LayoutRow>(&(), &next);
        self.summary.layout = Some(Arc::new(next));
        ApplyResult::Done
    }
}
