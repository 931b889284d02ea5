//! Scripted cluster tests on simulated machines. They check what randomized runs do not: the status, metrics
//! and logs of nodes. They share the harness of the real-process tests, but waiting takes no real time and
//! results do not depend on the host.
//!
//! A scenario starts with `stage` instead of a sandbox. The nodes share one disk with the test, so the test
//! can read and corrupt their files. Computation takes no simulated time, so two operations overlap only if
//! one of them blocks. `QUORUMFS_TEST_LOG=debug` prints more logs to standard error, and leaves the log files
//! on the simulated disk as they are.

mod absences;
mod audit;
mod chains;
mod compaction;
mod confined;
mod damage;
mod deletion;
mod discards;
mod failover;
mod first_answers;
mod groups;
mod health;
mod holders;
mod incarnations;
mod journal;
mod lan;
mod last_copy;
mod leadership;
mod links;
mod locks;
mod logs;
mod membership;
mod metrics;
mod mount;
mod omissions;
mod once;
mod placement;
mod progress;
mod rebalancing;
mod recovery;
mod removal_notice;
mod repair;
mod rest;
mod retention;
mod round_trips;
mod s3;
mod scaling;
mod service;
mod sessions;
mod space;
mod stage;
mod sweep;
mod tokens;
mod voters;
mod webdav;
mod year;
