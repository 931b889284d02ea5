//! Cluster tests with real processes, mounts, sockets and faults. They share one binary to save link time.
//!
//! Each feature has a directory, and each test its own sandbox. The name of a test for a guarantee starts
//! with the guarantee's number.

/// Tokens, certificates and confined mounts.
mod access {
    mod authorization;
    mod certificates;
    mod confined_mounts;
    mod confinement;
    pub(crate) mod logins;
    mod people;
    mod permissions;
    mod theft;
    mod thefts;
    mod tls;
    mod upload_owners;
}

/// The commands, pages and metrics of an administrator.
mod admin {
    mod bad_input;
    mod commands;
    mod dialogs;
    mod load;
    mod metrics;
    mod mounts;
    mod names;
    mod notifications;
    mod pages;
    mod requests;
    mod safeguards;
}

/// Backups and their restores.
mod backup {
    mod disks;
    mod jobs;
    mod restores;
    mod transfer;
}

/// The data, public names and binaries of other releases.
mod compatibility {
    mod archives;
    mod formats;
    mod future;
    mod hashed;
    mod outdated;
    mod released;
    pub(crate) mod upgrades;
}

/// The volume plugin and the CSI driver.
mod containers {
    mod csi;
    mod histories;
    mod volumes;
    mod workers;
}

/// Real databases on mounts.
mod databases {
    pub(crate) mod fences;
    mod takeover;
}

/// Changes that a mount commits after the call has returned.
mod deferred {
    mod failover;
    mod fsync;
    mod leases;
    mod order;
    mod pauses;
    mod saved_queues;
    mod space;
    mod sync_options;
}

/// The disks of a node, and the layout of data on them.
mod disks {
    mod faults;
    mod hard_disk;
    mod idle;
    mod layout;
    mod opening;
    pub(crate) mod several;
}

/// Nothing acknowledged is lost or damaged.
mod durability {
    mod acknowledged;
    mod content;
    mod false_successes;
    mod recovery;
}

/// Nodes that fail, leave or cannot be found.
mod failover {
    mod damage;
    mod full_forwarder;
    mod interrupts;
    mod leaders;
    mod membership;
    mod names;
}

/// The REST API and WebDAV.
mod http {
    mod bodies;
    mod browsers;
    mod everyday;
    mod openapi;
    mod refusals;
    mod rest;
    mod webdav;
}

/// The journal of changes, and the undo of one actor's changes.
mod journal {
    mod actors;
    pub(crate) mod office;
    mod ransomware;
    mod reading;
}

/// The examples and the reference of the manual.
mod manual {
    pub(crate) mod examples;
    mod offline;
    mod reference;
}

/// What applications and users see of a mount.
mod mount {
    mod at_once;
    mod coherence;
    mod conformance;
    mod creations;
    mod life_cycle;
    mod like_disk;
    mod like_local;
    mod locks;
    pub(crate) mod mounting;
    mod outages;
    mod plain_sync;
    mod posix_shell;
    mod programs;
    mod programs_expect;
    mod removed_in_use;
    mod restarts;
    mod sessions;
    mod twins;
}

/// The S3 interface.
mod s3 {
    pub(crate) mod access;
    pub(crate) mod browser;
    mod clients;
    mod consistency;
    mod listing;
    pub(crate) mod multipart;
    mod objects;
    mod protocol;
    mod public;
    mod records;
}

/// What work costs in requests, memory and file descriptors.
mod scaling {
    mod costs;
    mod descriptors;
    mod languages;
    mod memory;
    mod mounts;
    mod prefetch;
    mod scattered;
    mod shares;
    pub(crate) mod team;
}

/// Setting up machines and their clocks.
mod setup {
    mod clocks;
    mod doctor;
    pub(crate) mod machines;
}

/// Snapshots, and restores from them.
mod snapshots {
    mod management;
    mod omissions;
    mod protection;
    mod ransomware;
    mod slow_deletion;
    mod undo;
    mod views;
}

/// Quotas and free space.
mod space {
    mod quotas;
    mod unequal_disks;
    mod unnamed_quotas;
}
