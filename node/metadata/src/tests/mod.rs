//! Tests of the entire state machine. `against_model` compares random histories with a simple model, and `scripts` runs the golden
//! scripts. The other modules each cover one feature or provide helpers.

mod against_model;
mod bounded;
mod changes;
mod compaction;
mod conditions;
mod damage;
mod deferred;
mod ended;
mod events;
mod freeing;
mod full_disk;
mod history;
mod key_listing;
mod levels;
mod listing;
mod locks;
mod model;
mod model_attributes;
mod model_sessions;
mod objects;
mod omissions;
mod quotas;
mod ranges;
mod records;
mod retained;
mod rewriting;
mod scopes;
mod scripts;
mod signatures;
mod snapshot_locks;
mod snapshots;
mod stories;
pub(crate) mod support;
mod tokens;
mod trees;
mod unlinked;
