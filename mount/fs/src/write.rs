//! The commands that carry file data, and the validation that precedes them after an absence.
//! [`crate::commit`] and [`crate::write_back`] decide when they are sent.

pub(crate) mod refresh;
pub(crate) mod send;
pub(crate) mod validation;
