//! The filesystem on a cluster in memory.

mod absences;
mod appends;
mod changes;
mod closes;
mod copies;
mod create_race;
mod deferred_appends;
mod direct;
mod failures;
mod held;
mod kernel;
mod leased;
mod locks;
mod order;
mod random;
mod ranges;
mod rejections;
mod rewrites;
mod scattered;
mod slow_links;
mod space;
pub(crate) mod support;
mod teams;
mod tmpfile;
mod unlinked;
mod unnamed;
mod verbs;
