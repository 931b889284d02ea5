//! Configures a test cluster before its nodes start.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use super::{Cluster, Leadership, Node};
use crate::Sandbox;
use crate::http::Http;

/// Minimum election timeout of a cluster with a stable leader.
const STEADY_ELECTION_MS: &str = "5000";

/// The configuration of a cluster. [`Cluster::start`] uses the defaults.
#[derive(Debug)]
pub struct ClusterBuilder<'a> {
    sandbox: &'a Sandbox,
    name: String,
    nodes: usize,
    founders: Option<usize>,
    leadership: Leadership,
    data_directories: Vec<(usize, PathBuf)>,
    arguments: Vec<String>,
    environment: Vec<(usize, String, String)>,
    guard: Option<Guard>,
    serves_s3: bool,
}

/// The authentication of a cluster's REST API.
#[derive(Clone, Debug)]
enum Guard {
    /// By tokens, over HTTP.
    Tokens,
    /// Tokens over HTTPS, with certificates from this CA.
    Tls(PathBuf),
}

impl<'a> ClusterBuilder<'a> {
    pub(super) fn new(sandbox: &'a Sandbox) -> Self {
        ClusterBuilder {
            sandbox,
            name: String::new(),
            nodes: 3,
            founders: None,
            leadership: match sandbox.world() {
                // Simulated machines have no outside load that could cause an election.
                Some(_) => Leadership::MayFail,
                None => Leadership::Steady,
            },
            data_directories: Vec::new(),
            arguments: Vec::new(),
            environment: Vec::new(),
            guard: None,
            serves_s3: false,
        }
    }

    /// Sets the number of nodes (default: 3).
    pub fn nodes(mut self, nodes: usize) -> Self {
        self.nodes = nodes;
        self
    }

    /// Sets the number of initial members (default: all). The test starts the other nodes, which then join.
    pub fn founders(mut self, founders: usize) -> Self {
        self.founders = Some(founders);
        self
    }

    /// Sets a prefix for the names of data directories and logs, for tests with several clusters.
    pub fn name(mut self, name: &str) -> Self {
        self.name = format!("{name}-");
        self
    }

    /// Allows the test to kill, stop and restart nodes, and uses the default election timeout.
    pub fn for_faults(mut self) -> Self {
        self.leadership = Leadership::MayFail;
        self
    }

    /// Where the node of this slot keeps its data.
    pub fn data_directory(mut self, slot: usize, folder: PathBuf) -> Self {
        self.data_directories.push((slot, folder));
        self
    }

    /// More arguments for every node.
    pub fn arguments(mut self, arguments: &[&str]) -> Self {
        self.arguments.extend(arguments.iter().map(ToString::to_string));
        self
    }

    /// Makes the REST API require tokens. [`Cluster::http`] sends each node's admin token.
    pub fn guarded(mut self) -> Self {
        self.guard = Some(Guard::Tokens);
        self
    }

    /// Like [`ClusterBuilder::guarded`], with these files for TLS.
    pub fn tls(mut self, authority: &Path, certificate: &Path, key: &Path) -> Self {
        for (flag, file) in [
            ("--tls-ca", authority),
            ("--tls-cert", certificate),
            ("--tls-key", key),
        ] {
            let file = file.to_str().expect("UTF-8").to_string();
            self.arguments.extend([flag.to_string(), file]);
        }
        self.guard = Some(Guard::Tls(authority.to_path_buf()));
        self
    }

    /// Gives every node an S3 port, for [`Cluster::s3`].
    pub fn s3(mut self) -> Self {
        self.serves_s3 = true;
        self
    }

    /// An environment variable for the node of this slot.
    pub fn variable(mut self, slot: usize, name: &str, value: &str) -> Self {
        self.environment.push((slot, name.to_string(), value.to_string()));
        self
    }

    /// The cluster, with no node running.
    pub fn build(self) -> Cluster<'a> {
        let mut members = Vec::new();
        let node = |index: usize| {
            let slot = index + 1;
            let name = format!("{}node-{slot}", self.name);
            let given = self
                .data_directories
                .iter()
                .find(|(s, _)| *s == slot)
                .map(|(_, folder)| folder.clone());
            let data = given.unwrap_or_else(|| self.sandbox.path(&name));
            let log = self.sandbox.log_path(&name);
            let host = self.sandbox.world().map(|world| world.add_host(&log));
            let ip = host.as_ref().map_or(Ipv4Addr::LOCALHOST, |host| host.address());
            let [grpc, address] = [(); 2].map(|()| format!("{ip}:{}", self.sandbox.port()));
            members.push(grpc);
            let token = || data.join("admin-token");
            let http = match &self.guard {
                None => Http::new(&address),
                Some(Guard::Tokens) => Http::new(&address).with_token_in(token()),
                Some(Guard::Tls(authority)) => {
                    Http::over_tls(&address, authority, None).with_token_in(token())
                }
            };
            Node {
                slot,
                http,
                s3: self.serves_s3.then(|| format!("{ip}:{}", self.sandbox.port())),
                data,
                log,
                arguments: self.arguments.clone(),
                environment: self
                    .environment
                    .iter()
                    .filter(|(of, _, _)| *of == slot)
                    .map(|(_, name, value)| (name.clone(), value.clone()))
                    // Scheduled snapshots would make results depend on when a test starts. A command-line
                    // flag overrides this variable.
                    .chain([("QUORUMFS_USUAL_SCHEDULE".into(), "false".into())])
                    .chain(
                        self.guard
                            .is_none()
                            .then(|| ("QUORUMFS_OPEN".into(), "true".into())),
                    )
                    .chain(
                        (self.leadership == Leadership::Steady)
                            .then(|| ("QUORUMFS_ELECTION_MS".into(), STEADY_ELECTION_MS.into())),
                    )
                    .collect(),
                host,
                process: Mutex::new(None),
            }
        };
        Cluster {
            sandbox: self.sandbox,
            founders: self.founders.unwrap_or(self.nodes),
            leadership: self.leadership,
            nodes: (0..self.nodes).map(node).collect(),
            members,
            s3_keys: OnceLock::new(),
        }
    }

    /// The cluster, running and ready.
    pub fn start(self) -> Cluster<'a> {
        let cluster = self.build();
        let is_new = !cluster.data_directory(1).join("wal").exists();
        (1..=cluster.founders).for_each(|slot| cluster.start_node(slot));
        cluster.wait_ready();
        if is_new {
            cluster.wait_feature_level();
        }
        cluster
    }
}
