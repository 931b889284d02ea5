//! The filesystem on a cluster in memory.

mod appends;
mod changes;
mod closes;
mod copies;
mod create_race;
mod failures;
mod held;
mod kernel;
mod leased;
mod locks;
mod order;
mod random;
mod ranges;
pub(crate) mod support;
mod unlinked;
mod unnamed;
mod verbs;
