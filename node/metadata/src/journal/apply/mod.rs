//! Records commands and administrative requests in the journal.
//!
//! `events` derives the events of each operation, `directories` finds their paths, `merging` omits repeated
//! changes, and `actors` names who made them. `rows` writes the result when the command ends.

mod actors;
mod acts;
mod directories;
pub(crate) mod events;
mod merging;
mod rows;
