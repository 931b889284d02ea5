//! The command line.

use std::path::PathBuf;

use bytesize::ByteSize;
use clap::{Args, Parser, Subcommand};
use quorumfs_proto::Durability;
use quorumfs_proto::durability::WriteBackSettings;
use serde::Serialize;

/// Asks and changes a QuorumFS cluster.
///
/// Exit code: 0 if all is well, 1 if `status` or `verify` found something that needs attention, 2 if the command failed or the
/// cluster cannot be used. The manual is /usr/share/doc/quorumfs-node/administration.md on a node.
#[derive(Debug, Parser)]
#[command(name = "quorumfs", version, max_term_width = 100)]
pub struct Arguments {
    /// HTTP addresses of nodes; the first that answers is used. By default the node of --config, or else localhost:8081.
    #[arg(
        long,
        global = true,
        env = "QUORUMFS_NODE",
        value_name = "HOST:PORT,…",
        value_delimiter = ','
    )]
    pub node: Vec<String>,
    /// The settings file of the node on this machine, which has its address, its authority and the way to its token.
    #[arg(
        long,
        global = true,
        env = "QUORUMFS_CONFIG",
        default_value = crate::settings::DEFAULT_FILE,
        value_name = "FILE"
    )]
    pub config: PathBuf,
    #[command(flatten)]
    pub identity: Identity,
    /// Print JSON.
    #[arg(long, global = true)]
    pub json: bool,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// Who asks, and whom to trust.
#[derive(Clone, Debug, clap::Args)]
pub struct Identity {
    /// File with the token to show, such as admin-token in the data folder of a node.
    ///
    /// The variable QUORUMFS_TOKEN may hold the token itself.
    #[arg(long, global = true, env = "QUORUMFS_TOKEN_FILE", value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// The token itself, only as a variable: arguments can be seen by every user of the machine.
    #[arg(
        env = "QUORUMFS_TOKEN",
        hide = true,
        hide_env_values = true,
        long,
        global = true
    )]
    pub token: Option<String>,
    /// PEM file of the authority of the cluster; with it nodes are asked over HTTPS.
    #[arg(long, global = true, env = "QUORUMFS_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// PEM file of a certificate to show instead of a token.
    #[arg(long, global = true, env = "QUORUMFS_TLS_CERT", value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// PEM file of its private key.
    #[arg(long, global = true, env = "QUORUMFS_TLS_KEY", value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Show how the cluster is: nodes, space, healing, mounts.
    Status,
    /// Show, add and remove nodes.
    Members {
        /// What to do; shows the members by default.
        #[command(subcommand)]
        action: Option<MembersAction>,
    },
    /// Limit what a directory may hold.
    Quota {
        /// What to do.
        #[command(subcommand)]
        action: QuotaAction,
    },
    /// Show or set when the changes of mounts are durable, and how they are deferred.
    Durability(DurabilityChange),
    /// Make, show and revoke the tokens of the REST interface.
    Token {
        /// What to do.
        #[command(subcommand)]
        action: TokenAction,
    },
    /// Make an authority for the cluster, and certificates for nodes, mounts and administrators.
    ///
    /// To renew a certificate, give its command again with --renew, and copy the new NAME.pem over the old one. The key stays.
    /// Nodes and mounts read it within seconds, without a restart.
    Tls {
        /// The folder of the authority.
        #[arg(long, default_value = "quorumfs-tls", value_name = "FOLDER", global = true)]
        dir: PathBuf,
        /// Days for which a certificate is valid.
        #[arg(long, default_value_t = 3650, global = true, value_parser = clap::value_parser!(u32).range(1..=36_500))]
        days: u32,
        /// Replace a certificate that exists by one with the same key and names.
        #[arg(long, global = true)]
        renew: bool,
        /// What to make.
        #[command(subcommand)]
        action: TlsAction,
    },
    /// Let every node read its copies of a file, and repair bad ones.
    Verify {
        /// Path from the root of the filesystem.
        path: String,
    },
    /// List files: on a terminal one directory in columns, else all paths below it, one a line.
    Ls(Listing),
    /// Show how much is below a directory and each of its sub-directories, the largest last.
    Du {
        /// The directory; the whole filesystem by default.
        #[arg(default_value = "")]
        directory: String,
        /// Count everything now; else the figures of large directories may be a minute old.
        #[arg(long)]
        fresh: bool,
    },
    /// Copy a file or a directory from the cluster.
    Get {
        /// Path from the root of the filesystem.
        path: String,
        /// The path of the copy, or a folder to put it in; `-`, the default, is standard output, where a directory is a tar archive.
        file: Option<PathBuf>,
    },
    /// Copy a file or a directory to the cluster.
    Put {
        /// The file or directory; `-` for standard input.
        file: PathBuf,
        /// The path of the copy, from the root of the filesystem; after a final `/` the name is added. Missing directories are made.
        path: String,
    },
    /// Remove files, links and directories.
    Rm {
        /// Remove directories with all that they have; each goes as a whole.
        #[arg(short, long)]
        recursive: bool,
        /// Paths from the root of the filesystem.
        #[arg(required = true)]
        paths: Vec<String>,
    },
    /// Make, show and delete snapshots of everything; set their schedule; make backups of them.
    ///
    /// Each directory of a mount has its snapshots in .snapshots/NAME, which `ls -a` does not list.
    Snapshot {
        /// What to do; lists the snapshots by default.
        #[command(subcommand)]
        action: Option<SnapshotAction>,
    },
    /// Show the earlier versions of a file or directory, and what was deleted in a directory.
    History {
        /// Path from the root of the filesystem; it need not exist any more.
        #[arg(default_value = "")]
        path: String,
    },
    /// Bring a file or a directory back as it was. What it replaces is kept in a snapshot.
    Restore {
        /// Path from the root of the filesystem; it need not exist any more. The root itself is `/`, for which a terminal asks first.
        path: String,
        /// The name of a snapshot, or a local time: `14:30`, `yesterday 18:00`, `2026-12-24 18:00`, `10 minutes ago`. A day alone means
        /// its beginning. By default the last version that differs from the present one.
        #[arg(long, value_name = "TIME")]
        at: Option<String>,
        /// A new path for it, so that nothing is replaced; after a final `/` its name is added.
        #[arg(long, value_name = "PATH")]
        to: Option<String>,
        /// Change nothing, and list what the restore would add, replace and remove.
        #[arg(long)]
        dry_run: bool,
    },
    /// Show the status and what programs do, again and again; `q` ends it.
    Top {
        /// Seconds between two looks.
        #[arg(long, default_value_t = 2.0, value_name = "SECONDS", value_parser = seconds)]
        interval: f64,
    },
    /// Compare the metadata of all nodes, now; or show how the last comparison ended.
    Audit {
        /// Only show.
        #[arg(long)]
        last: bool,
    },
    /// Check this machine before a node or a mount starts on it.
    Doctor,
    /// Measure how fast a directory is, on any filesystem.
    Bench {
        /// The directory. Nothing is left there.
        directory: PathBuf,
        /// Seconds for each kind of work.
        #[arg(long, default_value_t = 2.0, value_name = "SECONDS", value_parser = seconds)]
        time: f64,
        /// Size of the large file, in MiB.
        #[arg(long, default_value_t = 256, value_name = "MIB", value_parser = clap::value_parser!(u16).range(1..))]
        size: u16,
    },
    /// Collect what a bug report needs.
    Debug {
        /// What to make.
        #[command(subcommand)]
        action: DebugAction,
    },
    /// Print the completions for a shell.
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Print the manual page, in the form of man(7).
    Man {
        /// Write it into this folder instead, with a page for each command.
        #[arg(long, value_name = "FOLDER")]
        dir: Option<PathBuf>,
    },
}

/// What `ls` lists, and how.
#[derive(Debug, clap::Args)]
pub struct Listing {
    /// A directory, or the beginning of paths; the root by default.
    #[arg(default_value = "")]
    pub prefix: String,
    /// Show size, time and owner.
    #[arg(short, long)]
    pub long: bool,
    /// List all paths below, also on a terminal.
    #[arg(short = 'R', long)]
    pub recursive: bool,
    /// List one directory in columns, also elsewhere than on a terminal.
    #[arg(short = 'C', long, conflicts_with = "recursive")]
    pub columns: bool,
}

/// What to do with snapshots.
#[derive(Debug, Subcommand)]
pub enum SnapshotAction {
    /// Make a snapshot that stays until it is deleted, and print its name.
    Create {
        /// Its name; the local time by default.
        name: Option<String>,
    },
    /// Show all snapshots, the newest last.
    List,
    /// Show one snapshot.
    Show {
        /// Its name.
        name: String,
    },
    /// Delete snapshots. Their space comes back in the background.
    Delete {
        /// Their names.
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Show or change how far back automatic snapshots reach.
    Schedule(ScheduleChanges),
    /// Write a snapshot, or what has changed in it, as a tar stream to standard output.
    Send {
        /// Its name.
        name: String,
        /// The snapshot that the receiver has; with --to, by default the one in that folder.
        #[arg(long, value_name = "OTHER")]
        since: Option<String>,
        /// Bring the backup in this folder of this machine up to date instead, as `receive` does.
        #[arg(long, value_name = "FOLDER")]
        to: Option<PathBuf>,
        /// Send only what has changed within files, and nothing of renamed ones; --to does so by itself. tar cannot unpack such a stream.
        #[arg(long, requires = "since", conflicts_with = "to")]
        reuse: bool,
        /// As for `receive`.
        #[arg(long, requires = "to")]
        remove_first: bool,
    },
    /// Take a stream of `send` from standard input: FOLDER/files is like the snapshot afterwards. Needs no cluster.
    Receive {
        /// The folder of the backup; new or empty for the first stream.
        folder: PathBuf,
        /// Delete removed and replaced files at once, to save space. After an interruption, renamed files may then be missing.
        #[arg(long)]
        remove_first: bool,
    },
}

/// What to change of the schedule; the rest stays.
#[derive(Debug, clap::Args)]
pub struct ScheduleChanges {
    /// Keep one for each of so many minutes.
    #[arg(long, value_name = "COUNT")]
    pub minutes: Option<u16>,
    /// Keep one for each of so many hours.
    #[arg(long, value_name = "COUNT")]
    pub hours: Option<u16>,
    /// Keep one for each of so many days.
    #[arg(long, value_name = "COUNT")]
    pub days: Option<u16>,
    /// The time zone of their names and days, such as Europe/Berlin; empty for that of the leader's machine.
    #[arg(long, value_name = "ZONE")]
    pub time_zone: Option<String>,
    /// Make no more. Those that there are stay.
    #[arg(long, conflicts_with_all = ["minutes", "hours", "days"])]
    pub off: bool,
}

/// What to collect.
#[derive(Debug, Subcommand)]
pub enum DebugAction {
    /// Write an archive with the reports of all nodes, and the log and the settings of the one on this machine.
    Bundle {
        /// The archive.
        #[arg(default_value = "quorumfs-debug.tar.gz")]
        file: PathBuf,
    },
}

fn seconds(text: &str) -> Result<f64, String> {
    let seconds = text
        .parse()
        .ok()
        .filter(|seconds| (0.1..=3600.0).contains(seconds));
    seconds.ok_or_else(|| String::from("not a number from 0.1 to 3600"))
}

/// What to do with the members.
#[derive(Debug, Subcommand)]
pub enum MembersAction {
    /// Add a node that waits for membership.
    Add {
        /// The address of its gRPC service.
        #[arg(value_name = "HOST:PORT")]
        address: String,
    },
    /// Remove nodes. The others fetch first what they will have to hold.
    Remove {
        /// Their slots.
        #[arg(required = true)]
        slots: Vec<u16>,
    },
    /// Set on how many nodes each piece of content lies.
    Replicas {
        /// The number of copies.
        #[arg(value_parser = clap::value_parser!(u8).range(1..=9))]
        count: u8,
    },
    /// Make another node the leader. Automatic transfers for priority or latency then pause for an hour.
    TransferLeader {
        /// The slot of the new leader; by default, the best other voter.
        slot: Option<u16>,
    },
}

/// What to do with a quota.
#[derive(Debug, Subcommand)]
pub enum QuotaAction {
    /// Show the limits of a directory and what is used.
    Get {
        /// The directory; the whole filesystem by default.
        #[arg(default_value = "")]
        path: String,
    },
    /// Limit a directory with everything below it. A limit that is not given is none.
    Set {
        /// The directory; `/` for the whole filesystem.
        path: String,
        /// Most bytes, such as 100GiB.
        #[arg(long)]
        bytes: Option<ByteSize>,
        /// Most files and directories.
        #[arg(long)]
        inodes: Option<u64>,
    },
    /// Remove the limits.
    Remove {
        /// The directory; `/` for the whole filesystem.
        path: String,
    },
}

/// What a token permits; each scope has those before it.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Scope {
    /// Read files, and the state of the cluster.
    Read,
    /// Change files.
    Write,
    /// Change the cluster.
    Admin,
}

impl Scope {
    /// Its name in the REST interface.
    pub fn name(self) -> &'static str {
        match self {
            Scope::Read => "read",
            Scope::Write => "write",
            Scope::Admin => "admin",
        }
    }
}

/// What to do with tokens.
#[derive(Debug, Subcommand)]
pub enum TokenAction {
    /// Print a new token. It cannot be shown again.
    Create {
        /// What it is for.
        name: String,
        /// What it permits.
        #[arg(long, value_enum, default_value_t = Scope::Read)]
        scope: Scope,
        /// The only directory that it permits; everything by default.
        #[arg(long)]
        directory: Option<String>,
        /// Days until it ends; never by default.
        #[arg(long = "valid-days", value_name = "DAYS")]
        days: Option<u32>,
    },
    /// Show all tokens, without their secrets.
    List,
    /// Make tokens invalid.
    Revoke {
        /// Their ids, as `list` shows them.
        #[arg(required = true)]
        ids: Vec<String>,
    },
}

/// What to make for TLS.
#[derive(Debug, Subcommand)]
pub enum TlsAction {
    /// Make the authority that signs all certificates.
    Init,
    /// Make the certificate of a node.
    Node {
        /// All names and addresses by which others reach it.
        #[arg(required = true, value_name = "HOST")]
        hosts: Vec<String>,
    },
    /// Make the certificate of a machine that mounts. It cannot act as a node.
    Mount {
        /// Name of the machine.
        name: String,
    },
    /// Make the certificate of an administrator.
    Admin {
        /// Name of the administrator.
        name: String,
    },
}

/// The settings that `quorumfs durability` changes; serialized as the body of `PUT /durability`.
#[derive(Debug, Args, Serialize)]
pub struct DurabilityChange {
    /// For mounts that do not choose. `close`: when close, mkdir or rename returns. `fsync`: with fsync or within a second, as on a
    /// local disk, which is several times as fast.
    #[arg(value_name = "close|fsync", value_parser = |text: &str| text.parse::<Durability>().map_err(|expected| format!("expected {expected}")))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub durability: Option<Durability>,
    /// How long a mount with deferred changes may be silent before other mounts go on without it: 3 to 60 seconds.
    #[arg(long = "eviction-time", value_name = "SECONDS", value_parser = parse_eviction_time)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub eviction_s: Option<u32>,
    /// Whether mounts with the durability `fsync` may defer small O_APPEND writes, which makes log files much faster.
    #[arg(long, value_name = "yes|no", value_parser = parse_yes_or_no)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub defer_appends: Option<bool>,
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

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Arguments::command().debug_assert();
    }
}
