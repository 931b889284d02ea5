//! The steps that `init` and `join` share: configure this machine's node, start it, wait for it, and undo an
//! attempt.
//!
//! Invariant: the settings are written after the files that they name, and removed before them. A machine
//! with generated settings therefore needs only to start its node.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::{Args, value_parser};
use quorumfs_api::endpoints::{CheckAlive, GetStatus, Request};
use quorumfs_api_client::{Identity, Node};
use quorumfs_local::invitation::Credentials;
use quorumfs_local::output::say_aside;
use quorumfs_local::progress::poll;
use quorumfs_local::settings::{DEFAULT_FILE, Settings};
use quorumfs_local::system;
use toml::Table;

use super::data_directory::{self, DataDirectory};
use super::hosts;
use super::service::Service;
use super::settings_file::SettingsFile;
use crate::commands::doctor;

pub const TLS_DIRECTORY: &str = "/etc/quorumfs/node-tls";
/// Each TLS setting with its file, in the order of [`Credentials`].
const TLS_FILES: [(&str, &str); 3] = [
    ("tls-ca", "ca.pem"),
    ("tls-cert", "node.pem"),
    ("tls-key", "node-key.pem"),
];
/// Settings that would contradict the generated ones, turn tokens off, or let an invitation replace a member.
const RESERVED: [&str; 10] = [
    "slot", "members", "join", "grpc", "http", "tls-ca", "tls-cert", "tls-key", "replace", "open",
];
/// How long to wait for a node that makes no visible progress. A member keeps running afterwards.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which the reason for waiting is shown.
const EXPLAIN_AFTER: Duration = Duration::from_secs(10);
const HTTP_PORT: u16 = 8081;
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The settings that each node chooses for itself.
#[derive(Debug, Args)]
pub struct NodeOptions {
    /// This node's port for the dashboard, this command and the REST API.
    #[arg(long, value_name = "PORT", default_value_t = HTTP_PORT, value_parser = value_parser!(u16).range(1..))]
    pub http_port: u16,
    /// Also serve S3 on this node, on this port.
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    pub s3_port: Option<u16>,
    /// Name of this node's room, rack or site.
    #[arg(long, value_name = "NAME")]
    pub zone: Option<String>,
}

impl NodeOptions {
    /// Names the options that are not in the settings, as after a repetition or on a worker.
    pub fn name_ignored(&self) {
        let text = system::read(DEFAULT_FILE).unwrap_or_default();
        let settings: Table = text.parse().unwrap_or_default();
        let http_port = Some(self.http_port).filter(|port| *port != HTTP_PORT);
        let [http, s3] = [http_port, self.s3_port].map(|port| Some(format!(":{}", port?)));
        let zone = self.zone.clone();
        for (option, wanted) in [("http-port", http), ("s3-port", s3), ("zone", zone)] {
            let set = settings
                .get(option.trim_end_matches("-port"))
                .and_then(toml::Value::as_str);
            if wanted.is_some_and(|wanted| !set.unwrap_or_default().ends_with(&wanted)) {
                say_aside!("--{option} was ignored, because it applies only to a new node");
            }
        }
    }
}

/// Sends a request that a healthy node responds to immediately.
pub fn query<R: Request<Response: serde::de::DeserializeOwned>>(
    node: &Node,
    request: R,
) -> anyhow::Result<R::Response> {
    node.with_timeout(Some(REPLY_TIMEOUT))
        .call(request)
        .map_err(first_line)
}

/// Like [`Node::confirm_quorum`], with the timeout and the errors of [`query`].
pub fn confirm_quorum(node: &Node) -> anyhow::Result<()> {
    node.with_timeout(Some(REPLY_TIMEOUT))
        .confirm_quorum()
        .map_err(first_line)
}

/// Drops the lines that advise --node, which has no effect on the setup commands.
fn first_line(error: anyhow::Error) -> anyhow::Error {
    anyhow::anyhow!("{}", error.to_string().lines().next().unwrap_or_default())
}

/// Returns a client for this machine's node, whatever the environment says.
pub fn client() -> anyhow::Result<Node> {
    let settings = Settings::read(DEFAULT_FILE.as_ref())?.unwrap_or_default();
    let http = settings
        .http
        .context("this machine has no node; create a cluster with `quorumfs init`")?;
    let identity = Identity {
        tls_ca: settings.tls_ca,
        tls_cert: settings.tls_cert,
        tls_key: settings.tls_key,
        ..Identity::default()
    };
    Node::new(&[http], &identity, true)
}

/// Returns a client for the nodes at `addresses` that presents an invitation's certificate.
pub fn client_with(addresses: &[String], credentials: &Credentials) -> anyhow::Result<Node> {
    let files = tempfile::Builder::new()
        .permissions(std::fs::Permissions::from_mode(0o700))
        .tempdir_in("/run")?;
    let identity = write_credentials(files.path(), credentials, 0)?;
    Node::new(addresses, &identity, true)
}

/// Returns the node's TLS files, if all exist.
pub fn installed_credentials() -> anyhow::Result<Option<Credentials>> {
    let [ca, certificate, key] = TLS_FILES.map(|(_, name)| system::read(Path::new(TLS_DIRECTORY).join(name)));
    let ca = ca?;
    let certificate = certificate?;
    let key = key?;
    let is_complete = [&ca, &certificate, &key].iter().all(|text| !text.is_empty());
    Ok(is_complete.then_some(Credentials { ca, certificate, key }))
}

/// Writes the TLS files into `directory`, readable by `group`.
fn write_credentials(directory: &Path, credentials: &Credentials, group: u32) -> anyhow::Result<Identity> {
    let files = TLS_FILES.map(|(_, name)| directory.join(name));
    for (file, text) in files
        .iter()
        .zip([&credentials.ca, &credentials.certificate, &credentials.key])
    {
        system::write(file, text, 0o640, group)?;
    }
    let [tls_ca, tls_cert, tls_key] = files.map(Some);
    Ok(Identity {
        tls_ca,
        tls_cert,
        tls_key,
        ..Identity::default()
    })
}

/// Returns the settings of the node in `slot` at the gRPC `address`, except those that say how it finds its
/// cluster.
pub fn settings(
    slot: u16,
    address: &str,
    peer: Option<&str>,
    options: &NodeOptions,
) -> anyhow::Result<Table> {
    let (host, grpc_port) = hosts::split(address)?;
    ensure!(
        grpc_port != options.http_port,
        "port {grpc_port} cannot serve both gRPC and HTTP; choose another --http-port"
    );
    ensure!(
        options
            .s3_port
            .is_none_or(|port| port != grpc_port && port != options.http_port),
        "S3 needs a port of its own; choose another --s3-port"
    );
    let mut table = Table::new();
    table.insert("slot".into(), i64::from(slot).into());
    table.insert("data".into(), data_directory::DEFAULT.into());
    let wildcard = hosts::wildcard(host, peer)?;
    if wildcard.is_some() {
        say_aside!(
            "{host} resolves to a loopback address on this machine, so the node listens on all addresses"
        );
    }
    let s3 = options.s3_port.map(|port| ("s3", port));
    for (key, port) in [("grpc", grpc_port), ("http", options.http_port)]
        .into_iter()
        .chain(s3)
    {
        table.insert(key.into(), hosts::address(host, port).into());
        if let Some(wildcard) = wildcard {
            table.insert(format!("listen-{key}"), hosts::address(wildcard, port).into());
        }
    }
    for (key, name) in TLS_FILES {
        table.insert(key.into(), format!("{TLS_DIRECTORY}/{name}").into());
    }
    if let Some(zone) = &options.zone {
        table.insert("zone".into(), zone.as_str().into());
    }
    Ok(table)
}

/// Whether the next attempt generates this setting again. Any other setting in the generated block is the
/// administrator's.
fn is_generated(key: &str, value: &toml::Value) -> bool {
    match key {
        "data" => value.as_str() == Some(data_directory::DEFAULT),
        "listen-grpc" | "listen-http" | "listen-s3" | "s3" | "witness" | "zone" => true,
        _ => RESERVED.contains(&key),
    }
}

/// This machine's node, which was not configured manually.
pub struct LocalNode {
    pub service: Service,
    pub data: DataDirectory,
    pub file: SettingsFile,
}

impl LocalNode {
    pub fn find() -> anyhow::Result<LocalNode> {
        let file = SettingsFile::read()?;
        let manual = file.manual()?;
        if file.generated.is_empty()
            && let Some(key) = RESERVED.iter().find(|key| manual.contains_key(**key))
        {
            bail!(
                "{DEFAULT_FILE} sets `{key}`, so this node was configured manually; remove the setting if no node uses it"
            );
        }
        let service = Service::find()?;
        ensure!(
            !file.generated.is_empty() || !service.is_running(),
            "a node with other settings is running on this machine; stop it if it is no longer needed"
        );
        Ok(LocalNode {
            service,
            data: DataDirectory::configured()?,
            file,
        })
    }

    /// Returns the gRPC address in the generated settings.
    pub fn address(&self) -> Option<&str> {
        self.file.generated.get("grpc")?.as_str()
    }

    /// Writes the settings, and the TLS files unless the installed ones are to stay. The administrator's own
    /// settings take precedence.
    pub fn configure(
        &mut self,
        mut settings: Table,
        credentials: Option<&Credentials>,
    ) -> anyhow::Result<()> {
        for (key, value) in self.file.manual()? {
            let is_different = settings.remove(&key).is_some_and(|ours| ours != value);
            ensure!(
                !is_different || key == "data" || key.starts_with("listen-"),
                "{DEFAULT_FILE} has another value for `{key}`; remove that setting"
            );
        }
        let user = &self.service.user;
        let data = &self.data.0;
        std::fs::create_dir_all(data)
            .and_then(|()| Ok(nix::unistd::chown(data, Some(user.uid), Some(user.gid))?))
            .with_context(|| format!("cannot create {} for the user quorumfs", data.display()))?;
        if let Some(credentials) = credentials {
            write_credentials(TLS_DIRECTORY.as_ref(), credentials, user.gid.as_raw())?;
        }
        // The node replaces these files itself. It could also put links there, so none is followed.
        let files = TLS_FILES.map(|(_, name)| Path::new(TLS_DIRECTORY).join(name));
        for path in files.into_iter().chain([TLS_DIRECTORY.into()]) {
            std::os::unix::fs::lchown(&path, Some(user.uid.as_raw()), Some(user.gid.as_raw()))
                .with_context(|| format!("cannot give {} to the user quorumfs", path.display()))?;
        }
        self.file.generated = settings;
        self.file.write()
    }

    /// Checks the machine and starts the node, unless it is running. Returns when it serves requests.
    pub fn start(&self) -> anyhow::Result<()> {
        // A running node that does not respond may be waiting for its address.
        if !self.service.is_running() || query(&client()?, CheckAlive).is_err() {
            doctor::before_start(DEFAULT_FILE.as_ref())?;
        }
        self.service.start()?;
        wait_until_ready(&self.service)
    }

    /// Removes the generated settings of a stopped node.
    pub fn remove_settings(&mut self) -> anyhow::Result<()> {
        self.service.disable()?;
        self.file = SettingsFile::read()?;
        if !self.file.generated.is_empty() {
            self.file.dissolve_block(is_generated);
            self.file.write()?;
        }
        Ok(())
    }

    /// Removes what an attempt has left. Fails, and leaves the node running, if it belongs to a cluster or
    /// `may_undo` objects.
    pub fn undo(&mut self, may_undo: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
        self.data.require_unused()?;
        let was_running = self.service.is_running();
        self.service.stop()?;
        // The node may have joined until the moment at which it stopped.
        if let Err(error) = may_undo().and_then(|()| self.data.clear()) {
            if was_running {
                self.service.start()?;
            }
            return Err(error);
        }
        self.remove_setup()
    }

    /// Removes the generated settings and the TLS files of a stopped node.
    pub fn remove_setup(&mut self) -> anyhow::Result<()> {
        self.remove_settings()?;
        for (_, name) in TLS_FILES {
            system::remove(&Path::new(TLS_DIRECTORY).join(name))?;
        }
        // The directory stays if the administrator keeps other files in it.
        let _ = std::fs::remove_dir(TLS_DIRECTORY);
        Ok(())
    }
}

/// Waits until the local node is in touch with a quorum, for as long as it makes progress.
pub fn wait_until_ready(service: &Service) -> anyhow::Result<()> {
    let mut applied = None;
    let mut since = Instant::now();
    let mut has_explained = false;
    poll(POLL_INTERVAL, || {
        // The node may have renewed its certificate, which this client presents too.
        let node = client()?;
        let Err(reason) = confirm_quorum(&node) else {
            return Ok(Some(()));
        };
        ensure!(
            service.is_running(),
            "the node has stopped:\n{}",
            service.last_lines()
        );
        let status = query(&node, GetStatus).ok();
        let now_applied = status.as_ref().and_then(|status| status.applied_index);
        if now_applied > applied {
            applied = now_applied;
            since = Instant::now();
        }
        if since.elapsed() > EXPLAIN_AFTER && !std::mem::replace(&mut has_explained, true) {
            say_aside!("waiting for the node: {reason}");
        }
        if since.elapsed() > SILENCE_TIMEOUT {
            let status = status
                .with_context(|| format!("the node does not respond: {reason}\n{}", service.last_lines()))?;
            let address = status.node.grpc_address;
            bail!(
                "the node is not ready yet: {reason}\nCheck that the other nodes can resolve and reach {address}, and that it \
                 can reach them. In a large cluster, it may still be receiving the metadata."
            );
        }
        Ok(None)
    })
}
