//! The nodes of a run. They are complete daemons, configured with flags and queried over REST as an
//! administrator would.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Parser as _;
use futures::FutureExt as _;
use futures::future::join_all;
use parking_lot::Mutex;
use quorumfs_machines::{Hardware, Machine};
use quorumfs_node::server::{Listeners, StartAgain, serve};
use quorumfs_node_cluster::config::{Config, Settings};
use quorumfs_node_cluster::membership::recover::{NewerHistory, rejoin};
use reqwest::Method;
use serde_json::Value;
use tokio::sync::Notify;

use crate::plan::Fault;
use crate::time::{block_on, sleep_ms, wait_until};
use crate::trace::tell;

pub const DATA_DIRECTORY: &str = "/data";
pub const SLOTS: usize = 5;
/// A node that has not responded within this time is considered unreachable.
const REPLY_TIME: Duration = Duration::from_millis(200);
const ORDER_TIME: Duration = Duration::from_secs(15);

pub struct Node {
    pub slot: usize,
    pub machine: Machine,
    pub is_founder: bool,
    flags: String,
    /// The flags with which it finds its cluster.
    contacts: Mutex<String>,
    /// The number of its worker threads. With several, it keeps responding while one is blocked.
    workers: usize,
    more_flags: Mutex<String>,
    /// Delivers SIGTERM to the node's current process.
    terminate: Mutex<Arc<Notify>>,
    /// The error with which its last process exited unexpectedly.
    failure: Mutex<Option<anyhow::Error>>,
}

fn grpc_address(machine: &Machine) -> String {
    format!("{}:7000", machine.address())
}

/// Does what `quorumfs-node` does on two cores.
pub fn run_node(config: Config, terminate: Arc<Notify>) -> anyhow::Result<()> {
    run_with_workers(1, config, terminate)
}

fn run_with_workers(workers: usize, config: Config, terminate: Arc<Notify>) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers)
        .enable_all()
        .build()?;
    let ended = runtime.block_on(async {
        let listeners = Listeners::bind(&config).await?;
        serve(config, listeners, terminate.notified_owned().boxed()).await
    });
    runtime.shutdown_timeout(Duration::from_secs(1));
    ended
}

/// Does what `quorumfs-node recover --rejoin` does, with or without `--discard-history`.
pub fn run_rejoin(config: &Config, discards_history: bool) -> anyhow::Result<String> {
    let newer = if discards_history {
        NewerHistory::Discard
    } else {
        NewerHistory::Keep
    };
    block_on(rejoin(config, newer))
}

impl Node {
    fn start(&'static self) {
        let terminate = Arc::new(Notify::new());
        *self.terminate.lock() = terminate.clone();
        self.machine.start(move || {
            *self.failure.lock() = run_with_workers(self.workers, self.config(), terminate).err();
        });
    }

    fn config(&self) -> Config {
        let flags = format!(
            "{} {} {}",
            self.flags,
            self.contacts.lock(),
            self.more_flags.lock()
        );
        Settings::parse_from(flags.split_whitespace())
            .resolve()
            .expect("valid settings")
    }

    /// Runs a subcommand with the settings of this node, which must be stopped.
    pub async fn run_command(
        &'static self,
        command: impl FnOnce(Config) -> anyhow::Result<String> + Send + 'static,
    ) -> anyhow::Result<String> {
        let (sender, result) = tokio::sync::oneshot::channel();
        self.machine
            .start(move || drop(sender.send(command(self.config()))));
        self.wait_for_exit().await;
        result.await?
    }

    async fn wait_for_exit(&self) {
        while self.machine.has_process() {
            sleep_ms(100).await;
        }
    }

    /// Waits for a response only while the node runs, because one that loses power never responds.
    pub async fn while_running<T>(
        &self,
        request: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        tokio::select! {
            response = request => response,
            () = self.wait_for_exit() => anyhow::bail!("node-{} does not run", self.slot),
        }
    }

    /// Sends SIGTERM until the node has ended.
    pub async fn stop(&self) {
        wait_until("a node ends after SIGTERM", async || {
            self.terminate();
            anyhow::ensure!(!self.machine.has_process(), "node-{} runs", self.slot);
            Ok(())
        })
        .await;
    }

    /// Makes its settings name only `other`.
    pub fn join_through(&self, other: &Node) {
        *self.contacts.lock() = format!(
            "--join {} --grpc {}",
            grpc_address(&other.machine),
            grpc_address(&self.machine)
        );
    }

    /// Replaces the flags that it gets from its next start on, in addition to the usual ones.
    pub fn set_more_flags(&self, flags: &str) {
        flags.clone_into(&mut self.more_flags.lock());
    }

    pub fn terminate(&self) {
        self.terminate.lock().notify_one();
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}:8000{path}", self.machine.address())
    }
}

pub struct Nodes {
    pub all: &'static [Node],
    /// The nodes that should be running.
    members: RefCell<Vec<&'static Node>>,
    http: reqwest::Client,
}

impl Nodes {
    /// Starts `count` initial members. All nodes get `more_flags`.
    pub fn start(count: usize, hardware: impl Fn() -> Hardware, more_flags: &str) -> Nodes {
        let nodes = Nodes::prepare(SLOTS, count, 1, hardware);
        nodes.all.iter().for_each(|node| node.set_more_flags(more_flags));
        nodes.set_members(nodes.all[..count].iter().collect());
        nodes
    }

    /// Creates `slots` machines, of which the first `count` are for the initial members, and starts nothing.
    pub fn prepare(slots: usize, count: usize, workers: usize, hardware: impl Fn() -> Hardware) -> Nodes {
        let machines =
            Vec::from_iter((1..=slots).map(|slot| Machine::new(&format!("node-{slot}"), hardware())));
        let founders = Vec::from_iter(machines[..count].iter().map(grpc_address)).join(",");
        let node = |(slot, machine): (usize, Machine)| {
            let others = match slot <= count {
                true => format!("--members {founders}"),
                false => format!("--join {founders} --grpc {}", grpc_address(&machine)),
            };
            let flags = format!(
                "quorumfs-node --slot {slot} --data {DATA_DIRECTORY} --http {}:8000 --open --insecure-plaintext --ntp none \
                 --usual-schedule false",
                machine.address()
            );
            Node {
                slot,
                machine,
                is_founder: slot <= count,
                flags,
                contacts: Mutex::new(others),
                workers,
                more_flags: Mutex::default(),
                terminate: Mutex::default(),
                failure: Mutex::default(),
            }
        };
        quorumfs_runtime::tls::install_crypto_provider();
        let http = reqwest::Client::builder()
            .tls_certs_only([])
            .no_proxy()
            .build()
            .expect("make a client");
        Nodes {
            all: Vec::from_iter((1..).zip(machines).map(node)).leak(),
            members: RefCell::default(),
            http,
        }
    }

    pub fn addresses(&self) -> Vec<String> {
        self.all.iter().map(|node| grpc_address(&node.machine)).collect()
    }

    pub fn members(&self) -> Vec<&'static Node> {
        self.members.borrow().clone()
    }

    pub fn set_members(&self, members: Vec<&'static Node>) {
        self.members.replace(members);
        self.revive_all();
    }

    /// Adds a node to the members and starts it, or only takes it off that list.
    pub fn expect_running(&self, node: &'static Node, is_member: bool) {
        self.members
            .borrow_mut()
            .retain(|member| member.slot != node.slot);
        self.members.borrow_mut().extend(is_member.then_some(node));
        self.revive(node);
    }

    /// Ends the trace with the state of the disks, for `--twice`.
    pub fn tell_checksums(&self) {
        for node in self.all {
            tell(format_args!(
                "the disks of node-{} have the checksum {:08x}",
                node.slot,
                node.machine.disk_checksum()
            ));
        }
    }

    /// Starts a member unless it is running.
    pub fn revive(&self, node: &'static Node) {
        if !node.machine.has_process() && self.members().iter().any(|member| member.slot == node.slot) {
            node.start();
        }
    }

    pub fn revive_all(&self) {
        self.all.iter().for_each(|node| self.revive(node));
    }

    /// Restarts nodes that have exited, as the node itself or systemd would. Only a disk fault excuses an
    /// error exit.
    pub async fn supervise(&self, has_fault: impl Fn(Fault) -> bool) {
        loop {
            sleep_ms(200).await;
            for node in self.all {
                let Some(failure) = node.failure.lock().take() else {
                    continue;
                };
                let told = format!("node-{} has ended: {failure:#}", node.slot);
                let is_corrupt = has_fault(Fault::FlippedBits) || has_fault(Fault::RottenMajority);
                let is_excused = match failure.downcast_ref() {
                    Some(StartAgain::AsItWas(_)) => true,
                    Some(_) => is_corrupt,
                    None => is_corrupt || has_fault(Fault::FullDisks),
                };
                assert!(is_excused, "{told}");
                tell(told);
                self.revive(node);
            }
        }
    }

    pub async fn get(&self, node: &Node, path: &str) -> anyhow::Result<Value> {
        answer_to(self.http.get(node.url(path)).timeout(REPLY_TIME)).await
    }

    pub async fn post(&self, node: &Node, path: &str, body: &Value) -> anyhow::Result<Value> {
        answer_to(self.http.post(node.url(path)).json(body).timeout(ORDER_TIME)).await
    }

    /// Returns the status and the text of any response.
    pub async fn send(
        &self,
        node: &Node,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> anyhow::Result<(u16, String)> {
        let request = self.http.request(method, node.url(path)).body(body);
        let response = request.timeout(ORDER_TIME).send().await?;
        Ok((response.status().as_u16(), response.text().await?))
    }

    /// Returns the responses of all members.
    pub async fn get_all(&self, path: &str) -> anyhow::Result<Vec<Value>> {
        join_all(self.members().into_iter().map(|node| self.get(node, path)))
            .await
            .into_iter()
            .collect()
    }

    /// Returns the node that claims leadership in the latest term, and that term.
    pub async fn leader(&self) -> Option<(&'static Node, u64)> {
        let claim = async |node| {
            let status = self
                .get(node, "/status")
                .await
                .ok()
                .filter(|status| status["is_leader"] == true)?;
            Some((node, status["term"].as_u64()?))
        };
        let running = self
            .members()
            .into_iter()
            .filter(|node| node.machine.has_process());
        join_all(running.map(claim))
            .await
            .into_iter()
            .flatten()
            .max_by_key(|(_, term)| *term)
    }
}

async fn answer_to(request: reqwest::RequestBuilder) -> anyhow::Result<Value> {
    let response = request.send().await?;
    anyhow::ensure!(response.status().is_success(), "{}", response.text().await?);
    Ok(response.json().await?)
}
