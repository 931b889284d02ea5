//! Tests of the whole crate:
//! - `against_model` compares random histories with a simple model.
//! - `scripts` runs the golden scripts: the rules of names and attributes, for people to read.
//! - `signatures` holds what all tests apply against what its operations state.
//! - `stories` checks single rules.
//! - `freeing` checks the freeing of unreachable data.
//! - `listing` checks directories and trees in pages.
//! - `unlinked` checks inodes without a name.
//! - `levels` checks feature levels and digests.
//! - `bounded` checks the bounds of the work of a command.
//! - `rewriting` checks the combining of small extents.
//! - `locks` checks locks on files.
//! - `deferred` checks changes that a session has shown before.
//! - `quotas` checks quotas.
//! - `tokens` checks the tokens of the REST interface.
//! - `snapshots` checks earlier states, and their history.
//! - `full_disk` checks Raft's snapshots without space.
//! - `damage` checks damage on disk.

mod against_model;
mod bounded;
mod changes;
mod conditions;
mod damage;
mod deferred;
mod ended;
mod events;
mod freeing;
mod full_disk;
mod history;
mod levels;
mod listing;
mod locks;
mod model;
mod model_attributes;
mod model_sessions;
mod quotas;
mod ranges;
mod records;
mod rewriting;
mod scripts;
mod signatures;
mod snapshots;
mod stories;
pub(crate) mod support;
mod tokens;
mod trees;
mod unlinked;
