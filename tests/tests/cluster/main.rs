//! Whole clusters: real processes, mounts, sockets and faults. One binary, so that it is linked once.
//!
//! Each test has a sandbox of its own; tests of a promise begin with its number.

mod admin;
mod audit;
mod authorization;
mod bad_disk;
mod bad_input;
mod conformance;
mod costs;
mod documents;
mod formats;
mod future;
mod health;
mod held_back;
mod like_local;
mod metrics;
mod mount_program;
mod openapi;
mod p1_durability;
mod p2_p3_content;
mod p4_once;
mod p5_coherence;
mod p5_creations;
mod p5_locks;
mod p6_failover;
mod p6_interrupts;
mod p7_damage;
mod p7_healing;
mod p7_incarnations;
mod p7_membership;
mod p7_placement;
mod p8_bounds;
mod p9_mounts;
mod pages;
mod posix_shell;
mod programs;
mod quotas;
mod recovery;
mod released;
mod repair;
mod rest;
mod sessions;
mod sweep;
mod tls;
mod upgrades;
mod webdav;
