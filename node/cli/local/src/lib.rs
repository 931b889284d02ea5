//! The machine on which `quorumfs` runs: its terminal, its files and programs, its node's settings, its
//! mounts, and the invitations that are pasted into it.
//!
//! The commands, the API client, the backups and the volume plugin share this crate. It sends no request to a
//! node, and does not know the command line.

#![deny(clippy::print_stdout, clippy::print_stderr, reason = "see `output`")]

pub mod exit_codes;
pub mod file_errors;
pub mod invitation;
pub mod joined_mounts;
pub mod local_time;
pub mod mount_probe;
pub mod output;
pub mod paste;
pub mod programs;
pub mod progress;
pub mod settings;
pub mod system;
pub mod tar_members;
pub mod temporary_mount;
pub mod tree;
pub mod updatedb;
