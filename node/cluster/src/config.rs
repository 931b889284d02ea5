//! Node configuration. Flags override environment variables, which override a TOML file.
//!
//! All settings are validated here, so a [`Config`] is always valid. Errors name the setting and, for parse
//! errors, its line in the file. `clap` parses flags and the environment, `toml` parses the file, and
//! [`Settings::or`] merges them. A configuration crate would replace only that function: `figment` loses line
//! numbers, and `confique` needs a second version of `toml` and extra attributes on every flag.

mod listening;
mod log_filter;
mod number;
mod profile;
mod recover;
mod s3;
mod scrub;
mod webhook;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Component, Path, PathBuf};

use clap::Parser;
use quorumfs_proto::{Addresses, Member, NodeId, settings_text};
use serde::Deserialize;

pub use self::listening::{ADDRESS_FILE, ListenerNames};
use self::log_filter::check_log_filter;
use self::number::Number;
use self::profile::Weight;
use quorumfs_consensus::transport::ClusterSecret;
use quorumfs_runtime::tls::{IdentityFiles, TlsFiles};

pub use self::profile::{Profile, check_weight, check_zone};
pub use self::recover::RecoverSettings;
pub use self::s3::S3Config;
pub use self::scrub::ScrubPolicy;
pub use self::webhook::{Webhook, WebhookFormat};

/// Maximum number of members. The leader sends its log to each, and each polls all others.
pub const MEMBERS_MAX: usize = 64;
/// Leader priority of a node that sets none, or runs a release without the setting.
pub const LEADER_PRIORITY_DEFAULT: u32 = 50;
/// Highest slot number.
const SLOT_MAX: u16 = 255;
/// Default log filter. It hides election details and the failed heartbeats to a dead node, which the health
/// monitor reports once.
const LOG_DEFAULT: &str = "info,openraft=warn,openraft::core::heartbeat=error";
const DAY_S: u64 = 86_400;
const YEAR_S: u64 = 365 * DAY_S;
/// Default NTP server.
const NTP_DEFAULT: &str = "pool.ntp.org";
const NTP_PORT: u16 = 123;
/// Maximum number of NTP servers.
const NTP_SERVERS_MAX: usize = 8;

/// Run one node of a QuorumFS cluster. A node stores replicas of file data and takes part in Raft consensus.
///
/// Start one node on each machine, with the same --members and its own --slot and --data. The nodes bootstrap
/// the cluster once all of them are running with empty data directories. For disaster recovery, see
/// `quorumfs-node recover --help`.
#[derive(Debug, Default, Parser, Deserialize)]
#[command(name = "quorumfs-node", max_term_width = 110)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct Settings {
    /// Node ID: this node's position in --members, starting at 1, or an unused number with --join
    #[arg(long, env = "QUORUMFS_SLOT", value_name = "N")]
    slot: Option<u16>,
    /// gRPC addresses of all members, in slot order
    #[arg(
        long,
        env = "QUORUMFS_MEMBERS",
        value_name = "HOST:PORT,…",
        value_delimiter = ','
    )]
    #[serde(deserialize_with = "list_or_text")]
    members: Option<Vec<String>>,
    /// Join a running cluster through any of these gRPC addresses (instead of --members)
    #[arg(
        long,
        env = "QUORUMFS_JOIN",
        value_name = "HOST:PORT,…",
        value_delimiter = ','
    )]
    #[serde(deserialize_with = "list_or_text")]
    join: Option<Vec<String>>,
    /// gRPC address that this node advertises (required with --join; default: its entry in --members)
    #[arg(long, env = "QUORUMFS_GRPC", value_name = "HOST:PORT")]
    grpc: Option<String>,
    /// Replace the permanently lost member in this slot, even if it had another address and was reachable
    /// recently
    #[arg(long, env = "QUORUMFS_REPLACE", num_args = 0..=1, default_missing_value = "true")]
    replace: Option<bool>,
    /// Data directory for the log, metadata and file data; created if it does not exist
    #[arg(long, env = "QUORUMFS_DATA", value_name = "DIR")]
    data: Option<PathBuf>,
    /// Directory of a further disk for file data; may be repeated (see also `quorumfs disk`)
    #[arg(long, env = "QUORUMFS_DISK", value_name = "DIR", value_delimiter = ',')]
    #[serde(deserialize_with = "list_or_text")]
    disk: Option<Vec<String>>,
    /// Name of the room, rack or site whose nodes may fail together (default: the node is a zone of its own)
    #[arg(long, env = "QUORUMFS_ZONE", value_name = "NAME")]
    zone: Option<String>,
    /// Give this node the share of the data that suits disks of this size, such as 2TB (default: the size of
    /// its disks)
    #[arg(long, env = "QUORUMFS_WEIGHT", value_name = "SIZE")]
    weight: Option<Weight>,
    /// Vote, but store file data only while another node is absent
    #[arg(long, env = "QUORUMFS_WITNESS", num_args = 0..=1, default_missing_value = "true")]
    witness: Option<bool>,
    /// Has no effect; settings files and units of earlier releases may have it
    #[arg(long, env = "QUORUMFS_LAYOUT", hide = true)]
    layout: Option<String>,
    /// HTTP address that this node advertises to clients
    #[arg(long, env = "QUORUMFS_HTTP", value_name = "HOST:PORT")]
    http: Option<String>,
    /// Address to listen on for gRPC, if it differs from the advertised address
    #[arg(long, env = "QUORUMFS_LISTEN_GRPC", value_name = "HOST:PORT")]
    listen_grpc: Option<String>,
    /// Address to listen on for HTTP, if it differs from --http
    #[arg(long, env = "QUORUMFS_LISTEN_HTTP", value_name = "HOST:PORT")]
    listen_http: Option<String>,
    /// Serve S3 at this address, with the same TLS settings as HTTP (default: off)
    #[arg(long, env = "QUORUMFS_S3", value_name = "HOST:PORT")]
    s3: Option<String>,
    /// Address to listen on for S3, if not that of --s3. S3 follows --listen-http if both name the same host.
    #[arg(long, env = "QUORUMFS_LISTEN_S3", value_name = "HOST:PORT")]
    listen_s3: Option<String>,
    /// Also serve each bucket under the host name BUCKET.NAME (virtual-host addressing); may be repeated
    #[arg(long, env = "QUORUMFS_S3_DOMAIN", value_name = "NAME", value_delimiter = ',')]
    #[serde(deserialize_with = "list_or_text")]
    s3_domain: Option<Vec<String>>,
    /// PEM file of the CA certificate that signs the certificates of all nodes and clients
    #[arg(long, env = "QUORUMFS_TLS_CA", value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// PEM file of this node's certificate
    #[arg(long, env = "QUORUMFS_TLS_CERT", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// PEM file of this node's private key
    #[arg(long, env = "QUORUMFS_TLS_KEY", value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// PEM file of a second certificate and its chain, from a CA that browsers trust. Clients that ask for
    /// one of its names get it
    #[arg(long, env = "QUORUMFS_HTTP_CERT", value_name = "FILE")]
    http_cert: Option<PathBuf>,
    /// PEM file of the private key of --http-cert
    #[arg(long, env = "QUORUMFS_HTTP_KEY", value_name = "FILE")]
    http_key: Option<PathBuf>,
    /// The URL with which share links and login links begin, such as `https://files.example.org`
    #[arg(long, env = "QUORUMFS_PUBLIC_URL", value_name = "URL")]
    public_url: Option<String>,
    /// Allow listening on non-loopback addresses without TLS; anyone who can reach the ports can read and
    /// modify every file
    #[arg(long, env = "QUORUMFS_INSECURE_PLAINTEXT", num_args = 0..=1, default_missing_value = "true")]
    insecure_plaintext: Option<bool>,
    /// Serve HTTP and S3 without requiring tokens; on a non-loopback address, this also needs
    /// --insecure-plaintext
    #[arg(long, env = "QUORUMFS_OPEN", num_args = 0..=1, default_missing_value = "true")]
    open: Option<bool>,
    /// Log level: error, warn, info, debug, trace, or a filter such as `info,quorumfs_consensus=debug`
    /// (default: info, with only warnings and errors from the Raft library)
    #[arg(long, env = "QUORUMFS_LOG", value_name = "LEVEL")]
    log: Option<String>,
    /// Time that an HTTP request waits for a quorum before it fails with 503, in milliseconds
    /// (default: 10000)
    #[arg(long, env = "QUORUMFS_REQUEST_TIMEOUT_MS", value_name = "MS")]
    request_timeout_ms: Option<Number<10_000, 100, 600_000>>,
    /// Rate limit of the scrub, which verifies stored data, in MiB per second (default: 16, or enough for a
    /// pass in a week)
    #[arg(long, env = "QUORUMFS_SCRUB_MIB_PER_S", value_name = "MIB")]
    scrub_mib_per_s: Option<Number<{ scrub::MIB_PER_S_DEFAULT }, 1, 100_000>>,
    /// Minimum time between the starts of two scrub passes, in seconds (default: 60, growing with the data to
    /// 30 days)
    #[arg(long, env = "QUORUMFS_SCRUB_INTERVAL_S", value_name = "S")]
    scrub_interval_s: Option<Number<60, 1, { YEAR_S + DAY_S }>>,
    /// Interval between sweeps, which free unreferenced data, in seconds (default: 60)
    #[arg(long, env = "QUORUMFS_SWEEP_INTERVAL_S", value_name = "S")]
    sweep_interval_s: Option<Number<60, 1, DAY_S>>,
    /// Interval between audits, which compare the metadata of all nodes, in seconds (default: 21600)
    #[arg(long, env = "QUORUMFS_AUDIT_INTERVAL_S", value_name = "S")]
    // An audit reads all metadata.
    audit_interval_s: Option<Number<21_600, 1, YEAR_S>>,
    /// Rate limit for fetching missing data from other nodes, in MiB per second (default: 100)
    #[arg(long, env = "QUORUMFS_RECOVERY_MIB_PER_S", value_name = "MIB")]
    // The default is about the throughput of gigabit Ethernet.
    recovery_mib_per_s: Option<Number<100, 1, 100_000>>,
    /// NTP servers to check this node's clock against, or `none`; the default port is 123 (default:
    /// pool.ntp.org)
    #[arg(
        long,
        env = "QUORUMFS_NTP",
        value_name = "HOST[:PORT],…",
        value_delimiter = ','
    )]
    #[serde(deserialize_with = "list_or_text")]
    ntp: Option<Vec<String>>,
    /// Interval of the NTP queries, in milliseconds (default: 64000)
    #[arg(long, env = "QUORUMFS_NTP_INTERVAL_MS", value_name = "MS", hide = true)]
    ntp_interval_ms: Option<Number<64_000, 100, 600_000>>,
    /// Interval between health probes of each peer, in milliseconds (default: 5000)
    #[arg(long, env = "QUORUMFS_PROBE_INTERVAL_MS", value_name = "MS")]
    probe_interval_ms: Option<Number<5_000, 100, 600_000>>,
    /// Preference for this node as leader, from 0 to 100: the healthy voter with the highest priority leads
    /// (default: 50)
    #[arg(long, env = "QUORUMFS_LEADER_PRIORITY", value_name = "N")]
    leader_priority: Option<Number<{ LEADER_PRIORITY_DEFAULT as u64 }, 0, 100>>,
    /// Minimum election timeout, in milliseconds; the maximum is twice that (for tests that need a stable
    /// leader on a busy machine)
    #[arg(long, env = "QUORUMFS_ELECTION_MS", value_name = "MS", hide = true)]
    election_ms: Option<Number<200, 50, 60_000>>,
    /// Give the default snapshot schedule to a cluster that has none (false in tests that count log entries
    /// or space)
    #[arg(long, env = "QUORUMFS_USUAL_SCHEDULE", hide = true)]
    usual_schedule: Option<bool>,
    /// While this node leads, mounts send all file data to it, even if the cluster has more nodes than
    /// replicas [default: false]
    #[arg(long, env = "QUORUMFS_DATA_THROUGH_LEADER", value_name = "BOOL")]
    data_through_leader: Option<bool>,
    /// File with the cluster's secret, the same for every node; it is required for /replicate and
    /// /delete-content
    #[arg(long, env = "QUORUMFS_SECRET_FILE", value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Send changes of the cluster's health to this URL, or to the one in the file at this absolute path. A
    /// prefix of ntfy+, slack+ or json+ selects the format
    #[arg(
        long,
        env = "QUORUMFS_WEBHOOK",
        value_name = "URL|FILE",
        hide_env_values = true
    )]
    webhook: Option<String>,
    /// Interval between activity summaries in the log, in seconds; idle intervals are not logged
    /// (default: 300)
    #[arg(long, env = "QUORUMFS_METRICS_SUMMARY_S", value_name = "S")]
    metrics_summary_s: Option<Number<300, 1, DAY_S>>,
    /// TOML file with any of these settings (the same names, without the leading dashes)
    #[arg(long, env = "QUORUMFS_CONFIG", value_name = "FILE")]
    #[serde(skip)]
    config: Option<PathBuf>,
    /// Check that this user could start the node, change nothing, and exit
    #[arg(long)]
    #[serde(skip)]
    pub check: bool,
}

/// An invalid setting.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A required setting is missing.
    #[error("--{0} is not set; give it as a flag, as {1}, or in the file named by --config")]
    Missing(&'static str, &'static str),
    /// A setting has an invalid value.
    #[error("--{field}: {reason}")]
    Invalid {
        /// The flag's name.
        field: &'static str,
        /// The problem and its remedy.
        reason: String,
    },
    /// The name of a listener has no address. Unlike the other errors, this may end by itself.
    #[error("--{field}: {error}")]
    Unresolved {
        /// The flag's name.
        field: &'static str,
        /// The error of the lookup.
        error: std::io::Error,
    },
    /// The file cannot be read or parsed.
    #[error("--config {file}: {reason}")]
    File {
        /// Path of the file.
        file: PathBuf,
        /// The read or parse error.
        reason: String,
    },
}

/// The validated settings of a node.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node's slot, from 1.
    pub slot: u16,
    /// gRPC addresses of all initial members in slot order, including this node; or the `--join` addresses if
    /// [`Config::bootstraps`] is false.
    pub members: Vec<String>,
    /// Whether this node may bootstrap a cluster (`--members`) rather than only join one (`--join`).
    pub bootstraps: bool,
    /// Whether this node may replace a recently reachable member that has the same slot and another address.
    pub replace: bool,
    /// This node's gRPC address as others reach it.
    pub grpc: String,
    /// The data directory.
    pub data: PathBuf,
    /// The further disks that the settings name.
    pub disks: Vec<PathBuf>,
    /// This node's HTTP address as others reach it.
    pub http: String,
    /// Address to listen on for gRPC.
    pub listen_grpc: SocketAddr,
    /// Address to listen on for HTTP.
    pub listen_http: SocketAddr,
    /// The host names from which the listening addresses come.
    pub listener_names: ListenerNames,
    /// The S3 service, if it is enabled.
    pub s3: Option<S3Config>,
    /// Files for mutual TLS on gRPC.
    pub tls: Option<TlsFiles>,
    /// The second certificate of HTTP and S3, with the cluster's CA.
    pub http_tls: Option<TlsFiles>,
    /// The scheme, host and port at which browsers reach this node.
    pub public_url: Option<String>,
    /// Whether HTTP and S3 require no tokens.
    pub open: bool,
    /// Whether, without TLS, other users of this machine may mount the cluster or act as its nodes.
    pub trusts_local_users: bool,
    /// Whether the node reports its machine. No setting changes this, but a simulated node has none.
    pub has_machine: bool,
    /// The log filter.
    pub log: String,
    /// Maximum time that a REST request waits for a quorum, in milliseconds.
    pub request_timeout_ms: u64,
    /// The rate and the interval of the scrub.
    pub scrub: ScrubPolicy,
    /// The receiver of notifications.
    pub webhook: Option<Webhook>,
    /// Interval between sweeps, in seconds.
    pub sweep_interval_s: u64,
    /// Interval between audits, in seconds.
    pub audit_interval_s: u64,
    /// Maximum number of bytes of missing data fetched per second.
    pub recovery_bytes_per_s: u64,
    /// NTP servers as `HOST:PORT`; empty if the clock check is disabled.
    pub ntp: Vec<String>,
    /// Interval of the NTP queries, in milliseconds.
    pub ntp_interval_ms: u64,
    /// Interval of the health probes, in milliseconds.
    pub probe_interval_ms: u64,
    /// This node's place in the layout.
    pub profile: Profile,
    /// Minimum election timeout in milliseconds, if overridden.
    pub election_ms: Option<u64>,
    /// Whether a cluster without a snapshot schedule gets the default one.
    pub usual_schedule: bool,
    /// Whether clients send all chunks to this node while it leads.
    pub data_through_leader: bool,
    /// The secret for the internal endpoints, which are disabled without it.
    pub secret: Option<ClusterSecret>,
    /// Interval of the summary in the log, in seconds.
    pub metrics_summary_s: u64,
}

impl Config {
    /// Returns this node as a member, with its advertised addresses.
    pub fn member(&self, id: NodeId) -> Member {
        Member {
            id,
            addresses: Addresses {
                grpc: self.grpc.clone(),
                http: self.http.clone(),
            },
        }
    }
}

/// Generates the methods that handle every setting allowed in the config file.
macro_rules! each_setting {
    ($($field:ident)*) => {
        impl Settings {
            /// Fills the unset settings from `file`.
            fn or(self, file: Settings) -> Settings {
                Settings { $($field: self.$field.or(file.$field),)* config: self.config, check: self.check }
            }

            /// Returns the config file keys of the settings that are set.
            fn given(&self) -> Vec<String> {
                let mut given = Vec::new();
                $(if self.$field.is_some() { given.push(stringify!($field).replace('_', "-")); })*
                given
            }
        }
    };
}

each_setting!(
    slot members join grpc replace data disk http listen_grpc listen_http tls_ca tls_cert tls_key
    insecure_plaintext open log request_timeout_ms scrub_mib_per_s scrub_interval_s sweep_interval_s
    audit_interval_s recovery_mib_per_s ntp ntp_interval_ms probe_interval_ms election_ms secret_file
    metrics_summary_s usual_schedule leader_priority data_through_leader zone weight witness layout
    s3 listen_s3 s3_domain webhook http_cert http_key public_url
);

impl Settings {
    /// Adds the file's settings where neither a flag nor the environment gave a value, and checks all
    /// settings.
    ///
    /// # Errors
    /// [`ConfigError`] for the first invalid setting.
    pub fn resolve(self) -> Result<Config, ConfigError> {
        let Some(path) = &self.config else {
            return self.validate();
        };
        let fail = |reason: String| ConfigError::File {
            file: path.clone(),
            reason,
        };
        let bytes = std::fs::read(path).map_err(|e| fail(e.to_string()))?;
        let text = settings_text::decode(&bytes).map_err(|e| fail(e.to_string()))?;
        let file = toml::from_str(&text).or_else(|error| {
            // Ignore invalid values that a flag or an environment variable overrides.
            let mut table: toml::Table = toml::from_str(&text).map_err(|_| error.clone())?;
            self.given()
                .into_iter()
                .for_each(|name| drop(table.remove(&name)));
            table.try_into().map_err(|_| error)
        });
        let file: Settings = file.map_err(|error| fail(webhook::without_urls(&error.to_string())))?;
        self.or(file).validate()
    }

    fn validate(self) -> Result<Config, ConfigError> {
        let slot = self.slot.ok_or(ConfigError::Missing("slot", "QUORUMFS_SLOT"))?;
        let (members, grpc, bootstraps) = match self.join {
            Some(join) => {
                let grpc = self.grpc.ok_or(ConfigError::Missing("grpc", "QUORUMFS_GRPC"))?;
                check_address("grpc", &grpc)?;
                (joined("join", join)?, grpc, false)
            }
            None => {
                let members = self
                    .members
                    .ok_or(ConfigError::Missing("members", "QUORUMFS_MEMBERS"))?;
                let (members, grpc) = initial_members(members, slot)?;
                (members, self.grpc.unwrap_or(grpc), true)
            }
        };
        if slot == 0 || slot > SLOT_MAX {
            return Err(invalid("slot", format!("{slot} is not from 1 to {SLOT_MAX}")));
        }
        let data = self.data.filter(|data| !data.as_os_str().is_empty());
        let data = data.ok_or(ConfigError::Missing("data", "QUORUMFS_DATA"))?;
        let http = self.http.ok_or(ConfigError::Missing("http", "QUORUMFS_HTTP"))?;
        check_address("http", &http)?;
        quorumfs_flow::RESOLVER.load(&data.join(ADDRESS_FILE));
        let mut listener_names = ListenerNames::default();
        let listen_grpc = listener_names.resolve(("listen-grpc", self.listen_grpc), ("grpc", &grpc))?;
        let listen_http = listener_names.resolve(("listen-http", self.listen_http), ("http", &http))?;
        let tls = match (self.tls_ca, self.tls_cert, self.tls_key) {
            (Some(authority), Some(certificate), Some(key)) => Some(TlsFiles {
                authority,
                identity: Some(IdentityFiles { certificate, key }),
            }),
            (None, None, None) => None,
            _ => {
                return Err(invalid(
                    "tls-ca",
                    "--tls-ca, --tls-cert and --tls-key go together; give all three",
                ));
            }
        };
        let http_tls = match (&tls, self.http_cert, self.http_key) {
            (Some(tls), Some(certificate), Some(key)) => Some(TlsFiles {
                authority: tls.authority.clone(),
                identity: Some(IdentityFiles { certificate, key }),
            }),
            (_, None, None) => None,
            _ => {
                let reason = "--http-cert and --http-key go together, and need --tls-cert as well";
                return Err(invalid("http-cert", reason));
            }
        };
        let plaintext_allowed = self.insecure_plaintext.unwrap_or(false);
        let s3 = S3Config::new(
            self.s3,
            self.listen_s3,
            self.s3_domain,
            &http,
            listen_http,
            &mut listener_names,
        )?;
        let mut listeners = vec![("listen-grpc", listen_grpc), ("listen-http", listen_http)];
        if let Some(s3) = &s3 {
            if [listen_grpc, listen_http].contains(&s3.listen) {
                let reason = format!(
                    "{} already serves gRPC or HTTP; S3 needs a port of its own",
                    s3.listen
                );
                return Err(invalid("s3", reason));
            }
            listeners.push(("s3", s3.listen));
        }
        for (field, address) in listeners {
            if !address.ip().is_loopback() && tls.is_none() && !plaintext_allowed {
                let reason = format!(
                    "{address} can be reached from other machines but is not protected by TLS. Create the certificates:\n  \
                     quorumfs tls init\n  quorumfs tls node HOST\n  quorumfs-node … --tls-ca ca.pem --tls-cert HOST.pem \
                     --tls-key HOST-key.pem\nOr listen on 127.0.0.1, or pass --insecure-plaintext to serve it unprotected"
                );
                return Err(invalid(field, reason));
            }
        }
        let open = self.open.unwrap_or(false);
        let mut for_files = s3.iter().map(|s3| s3.listen).chain([listen_http]);
        let public = for_files.find(|address| !address.ip().is_loopback());
        if open
            && !plaintext_allowed
            && let Some(address) = public
        {
            let reason = format!(
                "{address} can be reached from other machines; without tokens anyone there could read and modify every \
                 file. If that is intended, also pass --insecure-plaintext"
            );
            return Err(invalid("open", reason));
        }
        let ntp = ntp_servers(self.ntp.unwrap_or_else(|| vec![NTP_DEFAULT.to_string()]))
            .map_err(|reason| invalid("ntp", reason))?;
        let secret = self.secret_file.as_deref().map(read_secret).transpose()?;
        let webhook = self
            .webhook
            .as_deref()
            .filter(|url| !url.is_empty())
            .map(Webhook::parse)
            .transpose();
        let log = self.log.unwrap_or_else(|| LOG_DEFAULT.to_string());
        check_log_filter(&log).map_err(|reason| invalid("log", reason))?;
        if let Some(zone) = &self.zone {
            check_zone(zone).map_err(|reason| invalid("zone", reason))?;
        }
        let fixed_weight_bytes = match (self.witness, self.weight) {
            (Some(true), Some(Weight(1..))) => {
                return Err(invalid("weight", "a witness has none; omit it or --witness"));
            }
            (Some(true), _) => Some(0),
            (_, weight) => weight.map(|Weight(bytes)| bytes),
        };
        Ok(Config {
            slot,
            members,
            bootstraps,
            replace: self.replace.unwrap_or(false),
            grpc,
            disks: disk_paths(self.disk, &data).map_err(|reason| invalid("disk", reason))?,
            data,
            http,
            listen_grpc,
            listen_http,
            listener_names,
            s3,
            tls,
            http_tls,
            public_url: self.public_url.as_deref().map(public_url).transpose()?,
            open,
            trusts_local_users: open || plaintext_allowed,
            has_machine: false,
            log,
            request_timeout_ms: Number::of(self.request_timeout_ms),
            scrub: ScrubPolicy {
                bytes_per_s: self.scrub_mib_per_s.map(|Number(mib)| mib << 20),
                interval_s: self.scrub_interval_s.map(|Number(seconds)| seconds),
            },
            webhook: webhook.map_err(|reason| invalid("webhook", reason))?,
            sweep_interval_s: Number::of(self.sweep_interval_s),
            audit_interval_s: Number::of(self.audit_interval_s),
            recovery_bytes_per_s: Number::of(self.recovery_mib_per_s) << 20,
            ntp,
            ntp_interval_ms: Number::of(self.ntp_interval_ms),
            probe_interval_ms: Number::of(self.probe_interval_ms),
            profile: Profile {
                zone: self.zone,
                fixed_weight_bytes,
                begins_table: true,
                leader_priority: Number::of(self.leader_priority) as u32,
            },
            election_ms: self.election_ms.map(|Number(ms)| ms),
            usual_schedule: self.usual_schedule.unwrap_or(true),
            data_through_leader: self.data_through_leader.unwrap_or(false),
            secret,
            metrics_summary_s: Number::of(self.metrics_summary_s),
        })
    }
}

fn invalid(field: &'static str, reason: impl Into<String>) -> ConfigError {
    ConfigError::Invalid {
        field,
        reason: reason.into(),
    }
}

/// Checks a list of addresses, which must not contain duplicates.
fn joined(field: &'static str, addresses: Vec<String>) -> Result<Vec<String>, ConfigError> {
    let addresses: Vec<String> = addresses.into_iter().map(|m| m.trim().to_string()).collect();
    for (at, address) in addresses.iter().enumerate() {
        check_address(field, address)?;
        if addresses[..at].contains(address) {
            let reason = format!("{address} is named twice; each member needs its own address");
            return Err(invalid(field, reason));
        }
    }
    Ok(addresses)
}

/// Checks the members of a new cluster; returns them and this node's address.
fn initial_members(members: Vec<String>, slot: u16) -> Result<(Vec<String>, String), ConfigError> {
    let members = joined("members", members)?;
    let count = members.len();
    if !(1..=MEMBERS_MAX).contains(&count) {
        let reason = format!("{count} addresses; a cluster has 1 to {MEMBERS_MAX} members");
        return Err(invalid("members", reason));
    }
    let own = usize::from(slot).checked_sub(1).and_then(|at| members.get(at));
    let Some(own) = own.cloned() else {
        let reason = format!("{slot} is not a position in --members; give a number from 1 to {count}");
        return Err(invalid("slot", reason));
    };
    Ok((members, own))
}

/// Deserializes a list from either a TOML array or a comma-separated string.
fn list_or_text<'de, D: serde::Deserializer<'de>>(value: D) -> Result<Option<Vec<String>>, D::Error> {
    match toml::Value::deserialize(value)? {
        toml::Value::String(text) => Ok(Some(text.split(',').map(String::from).collect())),
        list => list.try_into().map(Some).map_err(serde::de::Error::custom),
    }
}

/// Reads the cluster's secret from a file.
fn read_secret(path: &Path) -> Result<ClusterSecret, ConfigError> {
    let fail = |reason| invalid("secret-file", reason);
    let content = std::fs::read(path).map_err(|e| fail(format!("{}: {e}", path.display())))?;
    ClusterSecret::new(&content).ok_or_else(|| {
        fail(format!(
            "{} has less than {} bytes; `openssl rand -hex 32` makes a good secret",
            path.display(),
            ClusterSecret::BYTES_MIN
        ))
    })
}

/// Whether `address` has the form `HOST:PORT`.
pub fn is_host_and_port(address: &str) -> bool {
    let (host, port) = quorumfs_proto::address::split(address);
    !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port != 0) && !host.contains(['/', ' ', '@'])
}

fn check_address(field: &'static str, address: &str) -> Result<(), ConfigError> {
    if is_host_and_port(address) {
        return Ok(());
    }
    let reason = format!("{address:?} is not HOST:PORT, as in 127.0.0.1:3030");
    Err(invalid(field, reason))
}

/// Returns the URL in `text` without a final slash. The pages work only at the root of a host.
fn public_url(text: &str) -> Result<String, ConfigError> {
    if let Ok(url) = reqwest::Url::parse(text)
        && matches!(url.scheme(), "http" | "https")
        && let origin = url.origin().ascii_serialization()
        && url.as_str() == format!("{origin}/")
    {
        return Ok(origin);
    }
    let reason = format!("{text:?} is not a URL without a path, as in https://files.example.org");
    Err(invalid("public-url", reason))
}

/// Returns the servers as `HOST:PORT`, or an empty list if the setting is `none`.
fn ntp_servers(given: Vec<String>) -> Result<Vec<String>, String> {
    let given: Vec<&str> = given.iter().map(|server| server.trim()).collect();
    if given == ["none"] {
        return Ok(Vec::new());
    }
    if given.is_empty() || given.len() > NTP_SERVERS_MAX {
        let reason = format!("{} servers; give 1 to {NTP_SERVERS_MAX}, or `none`", given.len());
        return Err(reason);
    }
    given.into_iter().map(with_ntp_port).collect()
}

/// Returns `server` as `HOST:PORT`, with the port of NTP unless it has one.
fn with_ntp_port(server: &str) -> Result<String, String> {
    // An IPv6 address contains colons: it has a port only after brackets.
    let bare_ipv6 = server.parse::<std::net::Ipv6Addr>().is_ok();
    let whole = if bare_ipv6 {
        format!("[{server}]:{NTP_PORT}")
    } else if server.contains(':') && !server.ends_with(']') {
        server.to_string()
    } else {
        format!("{server}:{NTP_PORT}")
    };
    if !is_host_and_port(&whole) {
        return Err(format!(
            "{server:?} is not HOST or HOST:PORT, as in pool.ntp.org:123"
        ));
    }
    Ok(whole)
}

/// Returns the path by which a node knows the disk at `text`. It does no I/O, because a disk may be unmounted
/// or hang.
///
/// # Errors
/// The problem and its remedy.
pub fn disk_path(text: &str) -> Result<PathBuf, String> {
    let path = Path::new(text);
    if !path.is_absolute()
        || text.contains(char::is_control)
        || path.components().any(|part| part == Component::ParentDir)
    {
        return Err(format!(
            "{text:?} is not an absolute path without `..` and control characters, as in /mnt/disk1"
        ));
    }
    Ok(path.components().collect())
}

/// Returns the paths of the configured disks, each once.
fn disk_paths(given: Option<Vec<String>>, data: &Path) -> Result<Vec<PathBuf>, String> {
    let given = given
        .iter()
        .flatten()
        .map(|text| text.trim())
        .filter(|text| !text.is_empty());
    let paths: BTreeSet<PathBuf> = given.map(disk_path).collect::<Result<_, _>>()?;
    if let Some(path) = paths.iter().find(|path| path.starts_with(data)) {
        return Err(format!(
            "{} is part of the data directory; name only further disks, mounted outside it",
            path.display()
        ));
    }
    Ok(Vec::from_iter(paths))
}

#[cfg(test)]
mod tests;
