//! The command-line arguments. Clap turns the doc comments in this file into `--help` and the man pages.
//!
//! Setup takes no secret as an argument, because every local user could see it. The node checks zones,
//! weights and ranges of dates.

pub mod backup;
mod durations;
mod empty;
pub mod volumes;

pub use empty::reject_empty_values;

use std::net::IpAddr;
use std::path::PathBuf;

use bytesize::ByteSize;
use clap::builder::BoolishValueParser;
use clap::{Args, Parser, Subcommand, value_parser};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use quorumfs_proto::Durability;
use quorumfs_proto::durability::WriteBackSettings;

use self::durations::{seconds_after, whole_seconds};
use self::volumes::{KubernetesAction, VolumePluginArgs};

/// The heading of the options that say how to reach the cluster.
const CONNECTION: &str = "Connection options";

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
    /// HTTP addresses of nodes; the first reachable one is used. Defaults to the node in --config, or else
    /// localhost:8081.
    #[arg(
        long,
        global = true,
        env = "QUORUMFS_NODE",
        value_name = "HOST:PORT,…",
        value_delimiter = ',',
        help_heading = CONNECTION
    )]
    pub node: Vec<String>,
    /// Config file of the local node; supplies its address, CA certificate and token path.
    #[arg(
        long,
        global = true,
        env = "QUORUMFS_CONFIG",
        default_value = crate::settings::DEFAULT_FILE,
        value_name = "FILE",
        help_heading = CONNECTION
    )]
    pub config: PathBuf,
    #[command(flatten)]
    pub identity: Identity,
    #[command(subcommand)]
    pub command: Command,
}

/// The client's credentials, and the CA that it trusts.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = CONNECTION)]
pub struct Identity {
    /// File containing an API token, such as admin-token in a node's data directory.
    ///
    /// Alternatively, put the token itself in the QUORUMFS_TOKEN environment variable.
    #[arg(long, global = true, env = "QUORUMFS_TOKEN_FILE", value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// The token itself. The flag is hidden in favor of the variable, because every local user can see a
    /// process's arguments.
    #[arg(
        env = "QUORUMFS_TOKEN",
        hide = true,
        hide_env_values = true,
        long,
        global = true
    )]
    pub token: Option<String>,
    /// The cluster's CA certificate (PEM); enables HTTPS.
    #[arg(long, global = true, env = "QUORUMFS_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// Client certificate (PEM) to authenticate with instead of a token.
    #[arg(long, global = true, env = "QUORUMFS_TLS_CERT", value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// Private key (PEM) of the client certificate.
    #[arg(long, global = true, env = "QUORUMFS_TLS_KEY", value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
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
    Settings {
        /// The settings to change. Either all of them change, or none.
        #[arg(value_name = "NAME=VALUE", value_parser = parse_setting)]
        changes: Vec<(String, serde_json::Value)>,
    },
    /// Show or set the default durability mode of mounts and the write-back settings.
    Durability(DurabilityArgs),
    /// List the mounts, or evict or fence one.
    Mounts {
        #[command(flatten)]
        selection: MountSelection,
        #[command(subcommand)]
        action: Option<MountsAction>,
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
    /// all S3 keys and all share links are replaced. The command shows its plan and asks first. It can be
    /// interrupted and repeated.
    Stolen(StolenArgs),
    /// Verify a file's replicas on every node, and repair corrupt ones.
    Verify {
        /// Path from the root of the filesystem.
        path: String,
    },
    /// List files.
    ///
    /// On a terminal, lists one directory in columns. Otherwise, lists all matching paths recursively, one
    /// per line.
    Ls(Listing),
    /// Show the disk usage of a directory and its subdirectories, largest last.
    Du {
        /// Directory to show; defaults to the root of the filesystem. On a client, a path in a mount.
        #[arg(default_value = "")]
        directory: String,
        /// Bypass the cache, in which totals for large directories can be up to a minute old.
        #[arg(long)]
        fresh: bool,
    },
    /// Download a file or directory.
    Get {
        /// Path from the root of the filesystem.
        path: String,
        /// Local destination, or an existing directory to download into. The default, `-`, writes to standard
        /// output (a directory as a tar archive).
        file: Option<PathBuf>,
    },
    /// Upload a file or directory.
    Put {
        /// Local file or directory; `-` reads standard input.
        file: PathBuf,
        /// Destination path from the root of the filesystem. If it ends in `/`, the source's name is
        /// appended. Missing directories are created.
        path: String,
    },
    /// Print a link with which anybody can download a file or directory.
    ///
    /// The link serves whatever the path contains at the time of the download. It ends early if the token
    /// that created it is revoked or expires.
    Share(ShareArgs),
    /// Remove files, links and directories.
    Rm {
        /// Remove directories and their contents. Each directory is removed atomically.
        #[arg(short, long)]
        recursive: bool,
        /// Paths from the root of the filesystem.
        #[arg(required = true)]
        paths: Vec<String>,
    },
    /// List snapshots (the default), or create, delete, schedule and back them up.
    ///
    /// A snapshot covers the entire filesystem. In a mount, every directory exposes its snapshots under
    /// .snapshots/NAME, which is hidden even from `ls -a`.
    Snapshot {
        #[command(subcommand)]
        action: Option<SnapshotAction>,
    },
    /// Set up, run, check and restore backups. Without a subcommand, list the jobs.
    Backup(backup::BackupArgs),
    /// List earlier versions of a file or directory, and the entries deleted from a directory.
    History {
        /// Path from the root of the filesystem, or on a client a local path; may refer to a deleted file or
        /// directory.
        #[arg(default_value = "")]
        path: String,
    },
    /// Restore a file or directory from a snapshot. Anything it replaces is first saved in a new snapshot.
    Restore(RestoreArgs),
    /// Show live cluster status and the busiest mounts, or on a client the busiest programs. Press `q` to
    /// quit.
    ///
    /// Without a terminal, or with --json, it prints one sample.
    Top {
        /// Show the programs that use this local mount. Only root and the user who mounted it may do so.
        mount: Option<PathBuf>,
        /// Refresh interval, in seconds.
        #[arg(long, default_value_t = 2.0, value_name = "SECONDS", value_parser = seconds)]
        interval: f64,
    },
    /// Compare the nodes' metadata. Once a majority agrees, waits about 5 more seconds at most for the other
    /// nodes.
    Audit {
        /// Show the result of the last audit instead of starting a new one.
        #[arg(long)]
        last: bool,
    },
    /// Test the notifications that a node sends to its `webhook`.
    Webhook {
        #[command(subcommand)]
        action: WebhookAction,
    },
    /// Check whether this machine is ready to run a node or a mount.
    Doctor,
    /// Benchmark a directory on any filesystem.
    Bench {
        /// Directory to benchmark. The test files are removed afterwards.
        directory: PathBuf,
        /// Duration of each timed workload, in seconds.
        #[arg(long, default_value_t = 2.0, value_name = "SECONDS", value_parser = seconds)]
        time: f64,
        /// Size of the large test file, in MiB.
        #[arg(long, default_value_t = 256, value_name = "MIB", value_parser = value_parser!(u16).range(1..))]
        size: u16,
    },
    /// Collect diagnostics for a bug report.
    Debug {
        #[command(subcommand)]
        action: DebugAction,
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
    Completions {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Print the man page, in man(7) format.
    Man {
        /// Write one page per command into this directory instead.
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
    },
}

#[derive(Debug, Args)]
pub struct TlsArgs {
    /// Directory for the CA and the certificates it issues. Defaults to quorumfs-tls; if that has no CA, the
    /// cluster's is used.
    #[arg(long, value_name = "DIR", global = true)]
    pub dir: Option<PathBuf>,
    /// Validity period of the certificate, in days.
    #[arg(long, default_value_t = quorumfs_runtime::tls::issue::CERTIFICATE_DAYS, global = true, value_parser = value_parser!(u32).range(1..=36_500))]
    pub days: u32,
    /// Renew an existing certificate, keeping its host names, and its key unless that is revoked.
    #[arg(long, global = true)]
    pub renew: bool,
    #[command(subcommand)]
    pub action: TlsAction,
}

#[derive(Debug, Args)]
pub struct StolenArgs {
    /// The host name or ID of a node, or the name of a client.
    pub machine: String,
    /// When it was stolen, such as `yesterday 18:00`. Without this, the theft of a node suspends all client
    /// certificates until they are renewed.
    #[arg(long, value_name = "TIME")]
    pub at: Option<String>,
    /// Do not ask.
    #[arg(long)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct RotateArgs {
    /// When a node was stolen, such as `yesterday 18:00`. Also replaces all S3 keys, ends all share links,
    /// and lists the credentials to check. `quorumfs stolen` does all this, and first shuts the node out.
    #[arg(long, value_name = "TIME")]
    pub stolen_at: Option<String>,
    /// Do not ask, even if clients lose access.
    #[arg(long)]
    pub yes: bool,
    /// Keep the old CA. This is possible until the switch.
    #[arg(long, conflicts_with = "stolen_at")]
    pub cancel: bool,
}

#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// Path from the root of the filesystem; may refer to a deleted file or directory. `/` restores
    /// everything, after confirmation if run on a terminal.
    pub path: String,
    /// Snapshot name or local time: `14:30`, `yesterday 18:00`, `2026-12-24 18:00`, `10 minutes ago`. A date
    /// without a time means 00:00. Defaults to the newest version that differs from the current one; required
    /// for a directory that still exists.
    #[arg(long, value_name = "TIME")]
    pub at: Option<String>,
    /// Restore to this new path instead of replacing the original. If it ends in `/`, the original name is
    /// appended.
    #[arg(long, value_name = "PATH")]
    pub to: Option<String>,
    /// List what would be added, replaced and removed, without changing anything.
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
pub struct SendArgs {
    /// Snapshot name.
    pub name: String,
    /// Send only the changes since this snapshot, which the receiver must have. --to finds the changes
    /// without this.
    #[arg(long, value_name = "BASE")]
    pub since: Option<String>,
    /// Update the backup in this local directory, as `receive` does, instead of writing to standard output.
    #[arg(long, value_name = "DIR")]
    pub to: Option<PathBuf>,
    /// Send only the changed ranges of files, and no data for renamed files. Plain tar cannot unpack such a
    /// stream. --to does this automatically when it can.
    #[arg(long, requires = "since", conflicts_with = "to")]
    pub reuse: bool,
    /// Delete removed and replaced files immediately, to save space. If the transfer is interrupted, renamed
    /// files may be missing from the backup.
    #[arg(long, requires = "to")]
    pub remove_first: bool,
    /// Maximum bytes per second, such as 5MB; 0 for no limit.
    #[arg(long, value_name = "SIZE", value_parser = backup::rate)]
    pub limit_rate: Option<u64>,
    /// Replace the backup even if it was made of another cluster. Files that this cluster lacks are deleted
    /// from it.
    #[arg(long, requires = "to", conflicts_with = "since")]
    pub accept_other_filesystem: bool,
}

/// The arguments of `ls`.
#[derive(Debug, Args)]
pub struct Listing {
    /// Directory or path prefix to list; defaults to the root.
    #[arg(default_value = "")]
    pub prefix: String,
    /// Also show mode, owner, size and modification time.
    #[arg(short, long)]
    pub long: bool,
    /// List recursively, even on a terminal.
    #[arg(short = 'R', long)]
    pub recursive: bool,
    /// List one directory in columns, even if the output is not a terminal.
    #[arg(short = 'C', long, conflicts_with = "recursive")]
    pub columns: bool,
}

#[derive(Debug, Subcommand)]
pub enum SnapshotAction {
    /// Create a snapshot and print its name. It is kept until you delete it.
    Create {
        /// Snapshot name; defaults to the current time in the schedule's time zone.
        name: Option<String>,
    },
    /// List all snapshots, oldest first.
    ///
    /// UNIQUE is the space that deleting the snapshot frees. SHARED is deleted or overwritten data that other
    /// snapshots contain too. A protected snapshot is never deleted early to free space.
    List {
        /// Show space, locks and protection even if the output is not a terminal.
        #[arg(short, long)]
        long: bool,
    },
    /// Show the details of a snapshot.
    Show {
        /// Snapshot name.
        name: String,
    },
    /// Show the directories whose deleted or overwritten data a snapshot retains.
    Space {
        /// Snapshot name.
        name: String,
    },
    /// Lock a snapshot, or extend its lock. Nobody can delete it before the lock ends, or shorten the lock.
    Lock(LockArgs),
    /// Show or change the daily locks, the cap on space, and whether mounts may delete automatic snapshots.
    Settings(SettingsChanges),
    /// Delete snapshots. Their space is reclaimed in the background.
    Delete {
        /// Snapshot names.
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Show or change the retention schedule of automatic snapshots.
    Schedule(ScheduleChanges),
    /// Exclude the contents of a directory from future snapshots and backups.
    Exclude {
        /// Directory, from the root of the filesystem.
        path: String,
    },
    /// Include an excluded directory in future snapshots again.
    Include {
        /// Directory, from the root of the filesystem.
        path: String,
    },
    /// List the excluded directories.
    Exclusions,
    /// Permanently remove a file or directory from all snapshots. The live filesystem is not changed.
    Purge(PurgeArgs),
    /// Write a full or incremental backup of a snapshot to standard output, as a tar stream.
    Send(SendArgs),
    /// Update a local backup from a `send` stream on standard input.
    ///
    /// Afterwards, DIR/files matches the snapshot. This command does not connect to a cluster.
    Receive {
        /// Backup directory; must be new or empty for the first stream.
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// Delete removed and replaced files immediately, to save space. If the transfer is interrupted,
        /// renamed files may be missing from the backup.
        #[arg(long)]
        remove_first: bool,
    },
    /// Restore the ETags, content types and user metadata of S3 objects whose files were copied from a
    /// backup.
    #[command(name = "restore-s3-metadata")]
    RestoreS3Metadata(S3MetadataArgs),
}

#[derive(Debug, Args)]
pub struct S3MetadataArgs {
    /// Backup directory.
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
    /// The file or directory that was copied, relative to DIR/files; everything by default.
    #[arg(long, value_name = "PATH")]
    pub only: Option<String>,
    /// The path of the copy, from the root of the filesystem; the original path by default.
    #[arg(long, value_name = "PATH")]
    pub to: Option<String>,
}

#[derive(Debug, Args)]
pub struct PurgeArgs {
    /// File or directory, from the root of the filesystem. It may have been deleted.
    pub path: String,
    /// Show what would be purged, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Leave the path in locked snapshots, instead of failing.
    #[arg(long)]
    pub skip_locked: bool,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    pub yes: bool,
}

/// Changes to the snapshot schedule. Omitted settings keep their values.
#[derive(Debug, Args)]
pub struct ScheduleChanges {
    /// Keep one snapshot per minute for this many minutes.
    #[arg(long, value_name = "COUNT")]
    pub minutes: Option<u16>,
    /// Keep one snapshot per hour for this many hours.
    #[arg(long, value_name = "COUNT")]
    pub hours: Option<u16>,
    /// Keep one snapshot per day for this many days.
    #[arg(long, value_name = "COUNT")]
    pub days: Option<u16>,
    /// Time zone for snapshot names and day boundaries, such as Europe/Berlin. An empty value selects the
    /// leader's system time zone.
    #[arg(long, value_name = "ZONE")]
    pub time_zone: Option<String>,
    /// Disable automatic snapshots. Existing ones still expire.
    #[arg(long, conflicts_with_all = ["minutes", "hours", "days"])]
    pub off: bool,
}

#[derive(Debug, Subcommand)]
pub enum DebugAction {
    /// Write an archive with status reports from all nodes, plus the local node's log and config file.
    Bundle {
        /// Archive to create.
        #[arg(default_value = "quorumfs-debug.tar.gz")]
        file: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
pub enum WebhookAction {
    /// Make the node send a test message, and report whether the receiver accepted it.
    Test,
}

fn seconds(text: &str) -> Result<f64, String> {
    let seconds = text
        .parse()
        .ok()
        .filter(|seconds| (0.1..=3600.0).contains(seconds));
    seconds.ok_or_else(|| String::from("expected a number from 0.1 to 3600"))
}

#[derive(Debug, Subcommand)]
pub enum PublicAction {
    /// List the public buckets.
    List,
    /// Let anybody read the objects of a bucket by their keys. Listings, snapshots and unfinished uploads
    /// stay private.
    Add {
        /// The bucket's directory, from the root of the filesystem.
        path: String,
    },
    /// Make a bucket private again, within five seconds on every node.
    Remove {
        /// The path with which it was made public.
        path: String,
    },
}

#[derive(Debug, Subcommand)]
pub enum QuotaAction {
    /// List the quotas with their usage.
    List {
        /// List only the quotas in this directory tree.
        #[arg(default_value = "")]
        path: String,
    },
    /// Show a directory's quota and usage.
    Get {
        /// Directory to show; defaults to the root of the filesystem.
        #[arg(default_value = "")]
        path: String,
    },
    /// Set the quota of a directory tree. An omitted limit means unlimited.
    Set {
        /// The directory; `/` for the whole filesystem.
        path: String,
        /// Maximum total size, such as 100GiB.
        #[arg(long)]
        bytes: Option<ByteSize>,
        /// Maximum number of files and directories.
        #[arg(long)]
        inodes: Option<u64>,
    },
    /// Remove a directory's quota.
    Remove {
        /// The directory; `/` for the whole filesystem.
        path: String,
    },
}

#[derive(Debug, Subcommand)]
pub enum TlsAction {
    /// Create the cluster's CA.
    Init,
    /// Issue a node certificate.
    Node {
        /// All host names and IP addresses that are used to reach the node.
        #[arg(required = true, value_name = "HOST")]
        hosts: Vec<String>,
    },
    /// Issue a client certificate for mounting. It cannot be used to run a node.
    Mount {
        /// Name of the client machine.
        name: String,
    },
    /// Issue a client certificate for an administrator.
    Admin {
        /// Name of the administrator.
        name: String,
    },
    /// Show the cluster's CA, its rotation and the revoked keys.
    Status,
    /// List the certificates, and the credential through which each was issued.
    List,
    /// Copy the CA's key to every node, so that each can invite nodes and renews its own certificate.
    Adopt,
    /// Replace the CA and the nodes' keys, or continue doing so. Every node holds the new CA's key.
    ///
    /// Nodes and connected mounts first save the new CA. The command then lists who would lose access, and
    /// asks before it switches.
    Rotate(RotateArgs),
    /// Make the nodes reject a certificate, and all others with its key.
    ///
    /// A member is shut out at once, unless the quorum needs it.
    Revoke {
        /// The certificate's file, or its name, key or node as `tls list` shows them.
        #[arg(value_name = "FILE|NAME")]
        file: PathBuf,
        /// Accept the key again.
        #[arg(long)]
        undo: bool,
    },
}

/// The settings that `quorumfs durability` changes.
#[derive(Debug, Args)]
pub struct DurabilityArgs {
    /// Default mode for mounts without the `durability` option. With `close`, a change is durable when close,
    /// mkdir or rename returns. With `fsync`, which is several times faster, it is durable after fsync or
    /// within a second.
    #[arg(value_name = "close|fsync", value_parser = |text: &str| text.parse::<Durability>().map_err(|expected| format!("expected {expected}")))]
    pub durability: Option<Durability>,
    /// How long a mount with deferred changes may be unresponsive before it is evicted so that other mounts
    /// can proceed (3 to 60).
    #[arg(long = "eviction-time", value_name = "SECONDS", value_parser = parse_eviction_time)]
    pub eviction_s: Option<u32>,
    /// Whether mounts in `fsync` mode may defer small O_APPEND writes, which makes logging much faster.
    #[arg(long, value_name = "yes|no", value_parser = parse_yes_or_no)]
    pub defer_appends: Option<bool>,
    /// Whether mounts in `fsync` mode may defer O_TRUNC together with the new content, which makes
    /// overwriting small files much faster.
    #[arg(long, value_name = "yes|no", value_parser = parse_yes_or_no)]
    pub defer_rewrites: Option<bool>,
}

fn parse_setting(text: &str) -> Result<(String, serde_json::Value), &'static str> {
    let (name, value) = text
        .split_once('=')
        .ok_or("expected NAME=VALUE, such as eviction_s=30")?;
    let value = match parse_yes_or_no(value) {
        Ok(switch) => switch.into(),
        Err(_) => value.parse().unwrap_or_else(|_| value.into()),
    };
    Ok((name.replace('-', "_"), value))
}

fn parse_eviction_time(text: &str) -> Result<u32, String> {
    let valid = WriteBackSettings::EVICTION_S;
    let seconds = text.parse().ok().filter(|seconds| valid.contains(seconds));
    seconds.ok_or_else(|| {
        format!(
            "expected a number of seconds from {} to {}",
            valid.start(),
            valid.end()
        )
    })
}

fn parse_yes_or_no(text: &str) -> Result<bool, &'static str> {
    match text {
        "yes" => Ok(true),
        "no" => Ok(false),
        _ => Err("expected `yes` or `no`"),
    }
}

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
        /// Forget a disk that still has data. The node fetches that data again, provided that other nodes
        /// have it.
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, clap::Args)]
pub struct MountSelection {
    /// Also list mounts that have lost their session and may return, and those fenced within the last day.
    #[arg(long)]
    pub all: bool,
}

#[derive(Debug, Subcommand)]
pub enum MountsAction {
    /// List the mounts with their version, scope, traffic and locked files (the default).
    List(MountSelection),
    /// End the session of a mount, which releases its locks.
    ///
    /// Its applications get I/O errors on the files that they had locked. A mount that is still running
    /// continues with a new session; to keep it out, use `quorumfs mounts fence`.
    Evict {
        /// The session, as shown by `quorumfs mounts`.
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        session: String,
    },
    /// Shut a mount out, before you start its services on another machine.
    ///
    /// Once this succeeds, the mount changes nothing and holds no locks until somebody mounts it again.
    /// Changes that it does not commit within four seconds are lost. The mount need not be reachable.
    Fence {
        /// The session, as shown by `quorumfs mounts --all`.
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        session: String,
    },
}

/// The permissions of a token. Each scope includes the preceding ones.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum ScopeArg {
    /// Read files and cluster status.
    Read,
    /// Also modify files.
    Write,
    /// Also administer the cluster.
    Admin,
}

#[derive(Debug, Subcommand)]
pub enum TokenAction {
    /// Create a token and print it. It cannot be displayed again.
    Create {
        /// A label that describes the token's purpose.
        name: String,
        /// Create a token for mounting instead of the API. Save it in a file, and mount with
        /// `-o token-file=FILE`.
        #[arg(long)]
        mount: bool,
        /// Print the token's S3 keys instead of the token; --json prints both.
        #[arg(long, value_enum, value_name = "FORMAT", num_args = 0..=1, require_equals = true)]
        #[arg(default_missing_value = "env", conflicts_with = "mount")]
        s3: Option<S3Format>,
        /// Permissions to grant. The default is read, or write with --mount or --s3.
        #[arg(long, value_enum)]
        scope: Option<ScopeArg>,
        /// Make this user and group the owner of everything that is created with the token. This is not a
        /// login: only --scope and --directory limit which files it can reach.
        #[arg(long, value_name = "UID:GID")]
        owner: Option<String>,
        /// Restrict the token to this directory tree. By default, it is unrestricted.
        #[arg(long)]
        directory: Option<String>,
        /// Number of days until the token expires. By default, it never expires.
        #[arg(long = "valid-days", value_name = "DAYS")]
        days: Option<u32>,
    },
    /// Print the S3 keys of an existing token.
    S3 {
        /// Token name or ID, as shown by `token list`; only for administrators. Defaults to the token that
        /// this command uses.
        id: Option<String>,
        /// The form in which to print the keys.
        #[arg(long, value_enum, default_value = "env")]
        format: S3Format,
    },
    /// List all tokens, without their secrets.
    List,
    /// Revoke tokens.
    Revoke {
        /// Token names or IDs, as shown by `token list`.
        #[arg(required = true)]
        ids: Vec<String>,
    },
    /// Make a directory whose mount tokens were all revoked an ordinary one again, or list such directories.
    ///
    /// Until then, a new token sees the directory's earlier snapshots, and renames and hard links across its
    /// boundary can fail.
    Forget {
        /// The directory, as a path from the root of the filesystem.
        directory: Option<String>,
    },
}

/// The form in which S3 keys are printed.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum S3Format {
    /// Shell commands that set the variables of aws, the AWS SDKs and restic, and define the rclone remote
    /// `quorumfs:`.
    Env,
    /// The profile `quorumfs`, for ~/.aws/config.
    Aws,
    /// The remote `quorumfs`, for rclone.conf.
    Rclone,
}

#[derive(Debug, Subcommand)]
pub enum MembersAction {
    /// Add a node that is waiting to join.
    Add {
        /// The node's gRPC address.
        #[arg(value_name = "HOST:PORT")]
        address: String,
    },
    /// Remove nodes, after re-replicating their data to the remaining ones.
    Remove {
        /// Host names or node IDs (slots).
        #[arg(required = true)]
        slots: Vec<String>,
        /// Cancel the removal of these nodes, which has not finished yet.
        #[arg(long)]
        cancel: bool,
        /// The nodes are permanently lost: remove them now, even if some data has no other replica.
        #[arg(long, conflicts_with = "cancel")]
        accept_loss: bool,
        /// Do not ask for confirmation if only two nodes remain, which cannot tolerate a failure.
        #[arg(long, short)]
        yes: bool,
    },
    /// Change a node's zone or weight. Data is rebalanced in the background.
    #[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
    Set {
        /// Host name or node ID (slot).
        slot: String,
        /// Name of the room, rack or site whose nodes may fail together.
        #[arg(long, value_name = "NAME", group = "change")]
        zone: Option<String>,
        /// Take the node out of its zone.
        #[arg(long, group = "change", conflicts_with = "zone")]
        no_zone: bool,
        /// The size by which the node's share is computed, such as 2TB; `auto` follows its disks, and 0 makes
        /// it a witness.
        #[arg(long, value_name = "SIZE|auto", group = "change", value_parser = weight)]
        weight: Option<Setting<u64>>,
    },
    /// Announce planned work on a node, so that its absence does not cause a rebuild of its data.
    Maintenance {
        /// Host name or node ID (slot).
        slot: String,
        /// How long the maintenance lasts, such as 90m, 4h or 2d.
        #[arg(long = "for", value_name = "TIME", default_value = "24h", value_parser = whole_seconds)]
        seconds: u32,
        /// End the maintenance now.
        #[arg(long, conflicts_with = "seconds")]
        end: bool,
    },
    /// Set the number of replicas of file data.
    Replicas {
        /// Number of replicas. The effective number is at least a majority of the voters, and at most the
        /// nodes that store data.
        #[arg(value_parser = value_parser!(u8).range(1..=9))]
        count: u8,
    },
    /// Transfer leadership to another node. Automatic transfers for priority or latency then pause for an
    /// hour.
    TransferLeader {
        /// Host name or node ID (slot) of the new leader; defaults to the most suitable other voter.
        slot: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
pub enum LayoutAction {
    /// Turn on weights, zones, witnesses and automatic rebuilds in an upgraded cluster. This may move data,
    /// and cannot be undone.
    Enable,
    /// Set how long a node may be silent before its data is rebuilt on the other nodes.
    RebuildAfter {
        /// A time such as 30m, 1h or 2d, or `never`.
        #[arg(value_parser = seconds_or_never)]
        time: Setting<u32>,
    },
    /// Show the progress of a rebalance or removal, and return when it has finished.
    Wait,
}

/// A number, or `None` for the word that the argument accepts in its place.
#[derive(Clone, Copy, Debug)]
pub struct Setting<T>(pub Option<T>);

fn weight(text: &str) -> Result<Setting<u64>, &'static str> {
    match (text, text.parse()) {
        ("auto", _) => Ok(Setting(None)),
        // A weight such as 0.5 must not be rounded down to that of a witness.
        (_, Ok(ByteSize(bytes))) if bytes > 0 || text == "0" => Ok(Setting(Some(bytes))),
        _ => Err("expected a size such as 500GB or 2TiB, `auto`, or 0 for a witness"),
    }
}

fn seconds_or_never(text: &str) -> Result<Setting<u32>, String> {
    let seconds = (text != "never").then(|| whole_seconds(text)).transpose();
    seconds
        .map(Setting)
        .map_err(|expected| format!("{expected}, or `never`"))
}

#[derive(Debug, Args)]
pub struct InitArgs {
    /// Names or IP addresses of the nodes. If this machine is not among them, it is added.
    #[arg(value_name = "HOST", value_parser = host)]
    pub hosts: Vec<String>,
    /// Also invite this machine, as a node that votes but normally stores no file data.
    #[arg(long, value_name = "HOST", value_parser = host)]
    pub witness: Vec<String>,
    /// The port on which all nodes serve each other and the mounts.
    #[arg(long, value_name = "PORT", default_value_t = 3030, value_parser = value_parser!(u16).range(1024..))]
    pub grpc_port: u16,
    #[command(flatten)]
    pub options: NodeOptions,
}

/// The settings that each node chooses for itself.
#[derive(Debug, Args)]
pub struct NodeOptions {
    /// This node's port for the dashboard, this command and the REST API.
    #[arg(long, value_name = "PORT", default_value_t = 8081, value_parser = value_parser!(u16).range(1024..))]
    pub http_port: u16,
    /// Also serve S3 on this node, on this port.
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1024..))]
    pub s3_port: Option<u16>,
    /// Name of this node's room, rack or site.
    #[arg(long, value_name = "NAME")]
    pub zone: Option<String>,
}

#[derive(Debug, Args)]
pub struct InviteArgs {
    /// The name or IP address by which others reach the new node. With --mount or --volumes, any label.
    #[arg(value_name = "HOST", required_unless_present_any = ["list", "revoke"])]
    pub name: Option<String>,
    /// Time within which the invitation must be used, such as 30m, 12h or 7d [default: 1d].
    #[arg(long = "expires", value_name = "DURATION", value_parser = link_seconds, conflicts_with = "long")]
    pub seconds: Option<u64>,
    /// Print the credentials themselves, which do not expire and work repeatedly. Older versions of `join`
    /// need this.
    #[arg(long)]
    pub long: bool,
    /// List the invitations.
    #[arg(long, conflicts_with_all = ["name", "mount", "witness", "seconds", "long", "revoke"])]
    pub list: bool,
    /// Revoke an invitation. For a mount, this also revokes its token.
    #[arg(long, value_name = "ID|NAME", conflicts_with_all = ["name", "mount", "witness", "seconds", "long"])]
    pub revoke: Option<String>,
    /// Invite a node that votes but normally stores no file data.
    #[arg(long, conflicts_with = "mount")]
    pub witness: bool,
    /// Directory of the CA, if the cluster does not hold its key.
    #[arg(long, value_name = "DIR", default_value = crate::settings::CA_DIRECTORY, conflicts_with = "mount")]
    pub ca_dir: PathBuf,
    /// Invite a machine that runs containers. It gets an administrator's token, with which it manages their
    /// volumes.
    #[arg(long, conflicts_with_all = ["mount", "witness", "ca_dir", "long", "seconds", "list", "revoke"])]
    pub volumes: bool,
    /// Invite a machine that mounts the filesystem.
    #[arg(long)]
    pub mount: bool,
    /// Confine the mount to this directory. For a mount that may write, it is created if necessary.
    #[arg(long, requires = "mount", conflicts_with_all = ["witness", "ca_dir"])]
    pub directory: Option<String>,
    /// What the mount may do [default: write].
    #[arg(long, requires = "mount", conflicts_with_all = ["witness", "ca_dir"], value_parser = ["read", "write"])]
    pub scope: Option<String>,
    /// The owner of everything that the mount creates.
    #[arg(long, requires = "mount", conflicts_with_all = ["witness", "ca_dir"], value_name = "UID:GID")]
    pub owner: Option<String>,
    /// Number of days until the mount's token expires. By default, it never expires.
    #[arg(long, requires = "mount", conflicts_with_all = ["witness", "ca_dir"], value_name = "DAYS")]
    pub valid_days: Option<u32>,
}

#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Where to mount the filesystem, if the invitation is for a mount.
    #[arg(conflicts_with_all = ["http_port", "s3_port", "zone"])]
    pub directory: Option<String>,
    /// Honour setuid and setgid bits in the mount. Any client that can write to it can then become root on
    /// this machine.
    #[arg(long, requires = "directory")]
    pub suid: bool,
    /// Honour device files in the mount, with the same risk.
    #[arg(long, requires = "directory")]
    pub dev: bool,
    #[command(flatten)]
    pub options: NodeOptions,
}

/// Returns the one spelling of a host name or IP address that certificates, file names and settings use.
pub fn host(text: &str) -> Result<String, &'static str> {
    let name = text.trim_end_matches('.').to_ascii_lowercase();
    let is_label = |label: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        (1..64).contains(&label.len()) && label.bytes().all(is_allowed) && label.trim_matches('-') == label
    };
    let is_numeric = name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    match text.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) if address.is_unspecified() => {
            Err("other machines cannot connect to this address; give the machine's own")
        }
        Ok(address) => Ok(address.to_string()),
        // The certificate NAME.pem would have the file name of the CA's certificate, or of a key.
        Err(_) if name == "ca" || name.ends_with("-key") => {
            Err("this name is reserved; give the full domain name or the IP address")
        }
        Err(_) if name.len() <= 240 && !is_numeric && name.split('.').all(is_label) => Ok(name),
        Err(_) => Err("expected a host name or an IP address, without a port"),
    }
}

#[derive(Debug, Args)]
pub struct LeaveArgs {
    /// The mount to remove. Not needed if this machine has only one, and no node.
    pub directory: Option<PathBuf>,
    /// Take this machine's node out of the cluster. Not needed if the machine has no mount.
    #[arg(long, conflicts_with = "directory")]
    pub cluster: bool,
    /// Remove the node without asking, even if only two remain, which cannot tolerate a failure.
    #[arg(long, short)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct ShareArgs {
    /// File or directory, from the root of the filesystem. A directory is downloaded as a tar archive.
    pub path: String,
    /// Time until the link expires, such as 30m, 12h, 7d, 4w or 1y.
    #[arg(long = "expires", value_name = "DURATION", default_value = "7d", value_parser = link_seconds)]
    pub seconds: u64,
}

fn link_seconds(text: &str) -> Result<u64, &'static str> {
    seconds_after(Timestamp::now(), text)
        .ok_or("expected a positive duration with a unit, such as 30m, 12h or 7d")
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("end").required(true))]
pub struct LockArgs {
    /// Snapshot name.
    pub name: String,
    /// Lock it for this many days from now.
    #[arg(long, value_name = "COUNT", group = "end")]
    pub days: Option<u32>,
    /// Lock it until this local time, such as '2027-06-30 18:00'. A date alone means the start of that day.
    #[arg(long, value_name = "TIME", group = "end", value_parser = date)]
    pub until: Option<Timestamp>,
    /// Confirm a lock of more than a year.
    #[arg(long)]
    pub allow_long: bool,
}

/// Changes to the snapshot settings. Omitted settings keep their values.
#[derive(Debug, Args)]
pub struct SettingsChanges {
    /// Lock each daily snapshot for this many days, up to 366; 0 stops locking. Locks cannot be undone, even
    /// when the disks are full.
    #[arg(long, value_name = "COUNT")]
    pub lock_days: Option<u16>,
    /// Limit the space that automatic snapshots retain to this percentage of the capacity.
    #[arg(long, value_name = "PERCENT", value_parser = percent)]
    pub cap: Option<u8>,
    /// Remove the cap.
    #[arg(long, conflicts_with = "cap")]
    pub no_cap: bool,
    /// Whether root on a mount may delete automatic and before-restore snapshots.
    #[arg(long, value_name = "yes|no", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub mounts_may_delete: Option<bool>,
}

fn date(text: &str) -> Result<Timestamp, &'static str> {
    let local = || {
        text.parse::<DateTime>()
            .ok()?
            .to_zoned_datetime(TimeZone::system())
            .ok()
    };
    let time = text.parse().ok().or_else(|| Some(local()?.timestamp()));
    time.ok_or("expected a date such as 2027-06-30 or '2027-06-30 18:00'; for a duration, use --days")
}

fn percent(text: &str) -> Result<u8, &'static str> {
    match text.trim_end_matches('%').parse() {
        Ok(percent @ 1..=100) => Ok(percent),
        _ => Err("expected a whole percentage from 1 to 100; --no-cap removes the cap"),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn a_time_needs_a_unit_and_must_be_positive() {
        assert_eq!(
            ["1s", "1h 30m", "2d"].map(whole_seconds),
            [1, 5400, 172_800].map(Ok)
        );
        for text in ["", "60", "0s", "500ms", "-1h", "1h ago", "200y", "never"] {
            assert!(whole_seconds(text).is_err(), "{text}");
        }
        assert_eq!(seconds_or_never("never").unwrap().0, None);
    }

    #[test]
    fn only_zero_makes_a_witness() {
        assert_eq!(
            ["0", "2MB", "auto"].map(|text| weight(text).unwrap().0),
            [Some(0), Some(2_000_000), None]
        );
        assert!(weight("0.5").is_err());
    }

    #[test]
    fn a_host_has_one_spelling_and_never_names_the_files_of_the_ca() {
        assert_eq!(host("B.example.org.").unwrap(), "b.example.org");
        assert_eq!(host("[fd00:0::1]").unwrap(), "fd00::1");
        for text in [
            "",
            "CA",
            "ca-key",
            "../ca",
            "b:3030",
            "a,b",
            "0.0.0.0",
            "10.0.0.256",
        ] {
            assert!(host(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_duration_is_positive_and_has_a_unit() {
        assert_eq!(link_seconds("7d"), Ok(604_800));
        assert_eq!(link_seconds("1h 30m"), Ok(5_400));
        for text in ["", "7", "0s", "-1d", "2 days ago", "never", "19000y"] {
            assert!(link_seconds(text).is_err(), "{text}");
        }
    }
}
