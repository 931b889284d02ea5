//! How a cluster of a test is to be, before its first node runs.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use super::{Cluster, Leadership, Node};
use crate::Sandbox;
use crate::http::Http;

/// Least time without a heartbeat after which nodes with a steady leader stand for election.
const STEADY_ELECTION_MS: &str = "5000";

/// How a cluster is to be; see [`Cluster::start`] for the usual one.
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
}

/// How the REST interface of a cluster is guarded.
#[derive(Clone, Debug)]
enum Guard {
    /// By tokens, over HTTP.
    Tokens,
    /// By tokens, over HTTPS with certificates of this authority.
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
                // No other program makes its machines busy.
                Some(_) => Leadership::MayFail,
                None => Leadership::Steady,
            },
            data_directories: Vec::new(),
            arguments: Vec::new(),
            environment: Vec::new(),
            guard: None,
        }
    }

    /// 1, 3, 5 or 7; 3 unless said.
    pub fn nodes(mut self, nodes: usize) -> Self {
        self.nodes = nodes;
        self
    }

    /// How many of them make the cluster; the others are started by the test, and join it. All, unless said.
    pub fn founders(mut self, founders: usize) -> Self {
        self.founders = Some(founders);
        self
    }

    /// A prefix for the data folders, where a test has several clusters.
    pub fn name(mut self, name: &str) -> Self {
        self.name = format!("{name}-");
        self
    }

    /// Nodes are killed, stopped or started again: elections take the time that they take for users.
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

    /// The REST interface requires tokens; [`Cluster::http`] shows those of the nodes themselves.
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
                data,
                log,
                arguments: self.arguments.clone(),
                environment: self
                    .environment
                    .iter()
                    .filter(|(of, _, _)| *of == slot)
                    .map(|(_, name, value)| (name.clone(), value.clone()))
                    // What a snapshot keeps would depend on the second in which a test begins. The flag overrides this.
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
