//! The global options and the list of commands. Each command's own arguments are in its file in `commands`.
//!
//! Clap turns the doc comments here and there into `--help` and the man pages. No command imports this file.

mod empty;
mod purpose;

pub use empty::reject_empty_values;
pub use purpose::Purpose;

use clap::{Parser, Subcommand};
use quorumfs_api_client::Connection;

use crate::commands::audit::AuditArgs;
use crate::commands::backup::BackupArgs;
use crate::commands::bench::BenchArgs;
use crate::commands::completions::CompletionsArgs;
use crate::commands::debug::DebugAction;
use crate::commands::disk::DiskAction;
use crate::commands::du::DuArgs;
use crate::commands::get::GetArgs;
use crate::commands::group::GroupAction;
use crate::commands::history::HistoryArgs;
use crate::commands::init::InitArgs;
use crate::commands::invite::InviteArgs;
use crate::commands::join::JoinArgs;
use crate::commands::kubernetes::KubernetesAction;
use crate::commands::layout::LayoutAction;
use crate::commands::leave::LeaveArgs;
use crate::commands::log::LogArgs;
use crate::commands::ls::LsArgs;
use crate::commands::machines::MachinesAction;
use crate::commands::man::ManArgs;
use crate::commands::members::MembersAction;
use crate::commands::mounts::{MountSelection, MountsAction};
use crate::commands::public::PublicAction;
use crate::commands::put::PutArgs;
use crate::commands::quota::QuotaAction;
use crate::commands::restore::RestoreArgs;
use crate::commands::rm::RmArgs;
use crate::commands::settings::SettingsArgs;
use crate::commands::share::ShareArgs;
use crate::commands::snapshot::SnapshotAction;
use crate::commands::stolen::StolenArgs;
use crate::commands::tls::TlsArgs;
use crate::commands::token::TokenAction;
use crate::commands::top::TopArgs;
use crate::commands::user::UserAction;
use crate::commands::verify::VerifyArgs;
use crate::commands::volume::VolumeAction;
use crate::commands::volume_plugin::VolumePluginArgs;
use crate::commands::webhook::WebhookAction;

/// Administer a QuorumFS cluster and access its files.
///
/// Exit status: 0 on success; 1 if a check (`status`, `verify`, `audit`, `doctor`) found a problem that needs
/// attention; 2 if the command failed or the cluster is unavailable. On a node, the manual starts at
/// /usr/share/doc/quorumfs-node/README.md.
#[derive(Debug, Parser)]
#[command(name = "quorumfs", max_term_width = 100)]
pub struct Arguments {
    /// Print JSON instead of text.
    // The order puts it after a command's own options.
    #[arg(long, global = true, display_order = 900)]
    pub json: bool,
    #[command(flatten)]
    pub connection: Connection,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a cluster with TLS on this machine, and print invitations for the other nodes.
    Init(InitArgs),
    /// Print the invitation with which another machine becomes a node, mounts the filesystem or provides
    /// volumes.
    Invite(InviteArgs),
    /// Make this machine a node, mount the filesystem or provide volumes, with an invitation from standard
    /// input.
    Join(JoinArgs),
    /// Undo `join`: remove a mount from this machine, or take its node out of the cluster.
    ///
    /// A node first hands its data and its vote to the others. No files are deleted, neither in the cluster
    /// nor in the data directory.
    Leave(LeaveArgs),
    /// Show cluster health, nodes, disk usage and mounts; on a client, the state of its mounts.
    Status,
    /// List the cluster's nodes (the default), or change its members, leader or replica count.
    Members {
        #[command(subcommand)]
        action: Option<MembersAction>,
    },
    /// Show the nodes' zones, weights and shares of the data (the default), or change how data is placed.
    Layout {
        #[command(subcommand)]
        action: Option<LayoutAction>,
    },
    /// List one node's disks (the default), or add, drain or forget a disk.
    Disk {
        #[command(subcommand)]
        action: Option<DiskAction>,
    },
    /// List, show, set or remove directory quotas.
    Quota {
        #[command(subcommand)]
        action: QuotaAction,
    },
    /// List the S3 buckets that anybody may read, or change them.
    Public {
        #[command(subcommand)]
        action: Option<PublicAction>,
    },
    /// Show or change the settings of the cluster.
    Settings(SettingsArgs),
    /// List the machines and their credentials, or fence one.
    Machines {
        #[command(subcommand)]
        action: Option<MachinesAction>,
    },
    /// List the mounts, or evict or fence one.
    Mounts {
        #[command(flatten)]
        selection: MountSelection,
        #[command(subcommand)]
        action: Option<MountsAction>,
    },
    /// List the users (the default), or add or remove one.
    User {
        #[command(subcommand)]
        action: Option<UserAction>,
    },
    /// List the groups with their team folders (the default), or change them.
    Group {
        #[command(subcommand)]
        action: Option<GroupAction>,
    },
    /// Create, list or revoke tokens for the API, for S3 and for mounts.
    Token {
        #[command(subcommand)]
        action: TokenAction,
    },
    /// Create or replace the certificate authority (CA), and issue or revoke certificates.
    ///
    /// To renew a certificate, repeat the command that issued it with --renew, then copy the new NAME.pem
    /// over the old one. The private key does not change. Nodes and mounts reload the certificate within
    /// seconds, without a restart.
    Tls(TlsArgs),
    /// Shut out a stolen node or client, and show what is left to check.
    ///
    /// This revokes the machine's certificates, tokens and backup job. A node is also removed, and the CA,
    /// all S3 keys, all share links and all passwords are replaced. The command shows its plan and asks
    /// first. It can be interrupted and repeated.
    Stolen(StolenArgs),
    /// Verify a file's replicas on every node, and repair corrupt ones.
    Verify(VerifyArgs),
    /// List files.
    ///
    /// On a terminal, lists one directory in columns. Otherwise, lists all matching paths recursively, one
    /// per line.
    Ls(LsArgs),
    /// Show the disk usage of a directory and its subdirectories, largest last.
    Du(DuArgs),
    /// Download a file or directory.
    Get(GetArgs),
    /// Upload a file or directory.
    Put(PutArgs),
    /// Print a link with which anybody can download a file or directory, or upload files.
    ///
    /// The link ends early if the token that created it is revoked or expires.
    Share(ShareArgs),
    /// Remove files, links and directories.
    Rm(RmArgs),
    /// Commit all changes of a mount, and wait until the cluster has them.
    ///
    /// This includes files that are still open. Unlike plain `sync`, it never settles for the local disk: it
    /// waits while the cluster is unreachable, and fails if a change was lost or rejected.
    Sync(crate::commands::sync::SyncArgs),
    /// List snapshots (the default), or create, delete, schedule and back them up.
    ///
    /// A snapshot covers the entire filesystem. In a mount, every directory exposes its snapshots under
    /// .snapshots/NAME, which is hidden even from `ls -a`.
    Snapshot {
        #[command(subcommand)]
        action: Option<SnapshotAction>,
    },
    /// Set up, run, check and restore backups. Without a subcommand, list the jobs.
    Backup(BackupArgs),
    /// List earlier versions of a file or directory, and the entries deleted from a directory.
    History(HistoryArgs),
    /// Show who changed what in the last 30 days.
    ///
    /// Users see the names that they may list, and who changed them. Administrators also see machines and
    /// administrative requests. With --json, each line is one change, or a gap in the journal.
    Log(LogArgs),
    /// Restore a file or directory from a snapshot. Anything it replaces is first saved in a new snapshot.
    Restore(RestoreArgs),
    /// Show live cluster status and the busiest mounts, or on a client the busiest programs. Press `q` to
    /// quit.
    ///
    /// Without a terminal, or with --json, it prints one sample.
    Top(TopArgs),
    /// Compare the nodes' metadata. Once a majority agrees, waits about 5 more seconds at most for the other
    /// nodes.
    Audit(AuditArgs),
    /// Set, show or test the URL to which the nodes send alerts.
    Webhook {
        #[command(subcommand)]
        action: Option<WebhookAction>,
    },
    /// Check that this machine's node starts and is reachable, and that its mounts work.
    Doctor,
    /// Benchmark a directory on any filesystem.
    Bench(BenchArgs),
    /// Collect diagnostics for a bug report.
    Debug {
        #[command(subcommand)]
        action: DebugAction,
    },
    /// Change a volume of Docker or Podman.
    Volume {
        #[command(subcommand)]
        action: VolumeAction,
    },
    /// Provide volumes to Docker, Podman, Kubernetes and Nomad on this machine.
    ///
    /// Runs until it is terminated, usually as quorumfs-volumes.service. It needs root and an administrator's
    /// credential. Volumes stay mounted when it stops.
    VolumePlugin(VolumePluginArgs),
    /// Connect a Kubernetes cluster to the volume plugins on its workers.
    Kubernetes {
        #[command(subcommand)]
        action: KubernetesAction,
    },
    /// Print a shell completion script.
    Completions(CompletionsArgs),
    /// Print the man page, in man(7) format.
    Man(ManArgs),
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Arguments::command().debug_assert();
    }
}
