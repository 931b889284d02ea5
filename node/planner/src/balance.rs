//! Assigns the placement groups to members, in proportion to their weights and with as little movement as
//! possible.
//!
//! [`target`] computes where all groups should end up, and [`next_step`] chooses the groups to move next.
//! Neither keeps any state, so a new leader continues where the previous one stopped.
//!
//! Invariants: a target is its own target, so a balanced cluster moves nothing. Free space and reachability
//! only delay or divert moves; they never change the share that a member is entitled to.

mod draft;
mod goal;
mod search;
mod step;
#[cfg(test)]
mod tests;

pub use self::goal::{Goal, newcomer_holds_everything, replica_count};
pub use self::search::{fresh_target, target};
pub use self::step::{Conditions, STEP_GROUPS_MAX, lost_replicas, next_step, receivers, transfers};
