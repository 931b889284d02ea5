//! Whole clusters: real processes, mounts, sockets and faults. One binary, so that it is linked once.
//!
//! Each test has a sandbox of its own; tests of a promise begin with its number.

mod admin;
mod authorization;
mod bad_day;
mod bad_disk;
mod bad_input;
mod clocks;
mod conformance;
mod costs;
mod documents;
mod formats;
mod future;
mod held_back;
mod like_local;
mod metrics;
mod mount_program;
mod openapi;
mod p1_durability;
mod p2_p3_content;
mod p5_coherence;
mod p5_creations;
mod p5_locks;
mod p6_failover;
mod p6_interrupts;
mod p7_damage;
mod p7_membership;
mod p8_bounds;
mod p9_mounts;
mod pages;
mod posix_shell;
mod programs;
mod quotas;
mod recovery;
mod released;
mod removed_in_use;
mod requests;
mod rest;
mod sessions;
mod snapshots;
mod sync_options;
mod tls;
mod undo;
mod upgrades;
mod webdav;
