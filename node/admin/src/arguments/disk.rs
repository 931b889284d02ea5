//! The arguments of `quorumfs disk`.

use std::path::PathBuf;

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub enum DiskAction {
    /// List the node's disks with their state and usage.
    List,
    /// Store file data on another disk; also reopens a failed or replaced disk, and cancels a drain.
    Add {
        /// Directory on the node at which the disk is mounted; the node's user must own it.
        directory: PathBuf,
        /// Accept a directory on the root filesystem.
        #[arg(long)]
        force: bool,
    },
    /// Move a disk's data to the node's other disks, in the background.
    Drain {
        /// Directory of the disk.
        directory: PathBuf,
        /// Show the progress, and return when the disk is empty.
        #[arg(long)]
        wait: bool,
    },
    /// Stop using a drained, failed or missing disk. Its files are left unchanged.
    Forget {
        /// Directory of the disk.
        directory: PathBuf,
        /// Forget a disk that still has data. The node fetches that data again, provided that other nodes have it.
        #[arg(long)]
        force: bool,
    },
}
