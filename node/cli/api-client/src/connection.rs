//! The global options that say how to reach a cluster. Clap turns their doc comments into `--help`.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use quorumfs_local::joined_mounts::is_client;
use quorumfs_local::settings::DEFAULT_FILE;
use reqwest::Url;

/// The heading of the options that say how to reach the cluster.
const CONNECTION: &str = "Connection options";

/// The nodes to ask, and the credentials for them.
#[derive(Debug, Default, Args)]
pub struct Connection {
    /// HTTP addresses or URLs of nodes; the first reachable one is used. Defaults to the node in --config, or
    /// else localhost:8081.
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
        default_value = DEFAULT_FILE,
        value_name = "FILE",
        help_heading = CONNECTION
    )]
    pub config: PathBuf,
    /// The credentials.
    #[command(flatten)]
    pub identity: Identity,
    /// Whether a node was given as an `https` URL, so that nothing may be sent unencrypted.
    #[arg(skip)]
    pub needs_tls: bool,
    /// Whether the command only reads, so that other nodes can stand in for the local one.
    #[arg(skip)]
    pub only_reads: bool,
}

impl Connection {
    /// Replaces each URL among the nodes with its `HOST:PORT`.
    pub fn resolve_urls(&mut self) -> anyhow::Result<()> {
        for node in self.node.iter_mut().filter(|node| node.contains("://")) {
            // The error omits the URL, which may contain a secret.
            let url = Url::parse(node)
                .ok()
                .filter(|url| matches!(url.scheme(), "http" | "https"));
            let url = url.context("--node: expected HOST:PORT, or a URL such as https://HOST:8081")?;
            let port = url.port_or_known_default().unwrap_or_default();
            *node = format!("{}:{port}", url.host_str().unwrap_or_default());
            self.needs_tls |= url.scheme() == "https";
        }
        Ok(())
    }

    /// Whether the mounts are this command's only way to the cluster.
    pub fn has_only_mounts(&self) -> bool {
        let given = &self.identity;
        self.node.is_empty()
            && given.token.is_none()
            && given.token_file.is_none()
            && given.tls_ca.is_none()
            && is_client(&self.config)
    }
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
    /// The CA certificates themselves, which take precedence over the file.
    #[arg(skip)]
    pub authority: Option<String>,
    /// Client certificate (PEM) to authenticate with instead of a token.
    #[arg(long, global = true, env = "QUORUMFS_TLS_CERT", value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// Private key (PEM) of the client certificate.
    #[arg(long, global = true, env = "QUORUMFS_TLS_KEY", value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
}

impl Identity {
    /// Returns the identity of a machine that has a token, and the certificates of the CA if there is one.
    pub fn of_token(token: String, authority: Option<String>) -> Identity {
        Identity {
            token: Some(token),
            authority,
            ..Identity::default()
        }
    }
}
