//! Tells whether this worker can act for the cluster, so that the sidecars lead on one that can.
//!
//! A sidecar probes only at its start, and gives up its lease only when it loses its connection. It waits
//! while the driver is not ready, but exits on an error, and the kubelet delays each restart further.
//!
//! Invariants: a probe never fails. Connections are dropped only if the driver has been ready since the last
//! time.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use parking_lot::Mutex;
use quorumfs_api::machines::MachineView;
use quorumfs_api_client::has_error_code;
use quorumfs_csi::identity_client::IdentityClient;
use quorumfs_csi::{BoolValue, Empty, ProbeResponse};
use quorumfs_local::output::complain;
use quorumfs_runtime::this_machine;
use tonic::Response;
use tonic::metadata::MetadataValue;

use crate::contact::Contact;

/// The metadata of a response that says why the driver is not ready.
const PROBLEM: &str = "quorumfs-problem-bin";
/// Each waiting sidecar probes every second, so they share an answer for this long.
const FRESH: Duration = Duration::from_secs(2);
/// Ends a check before the sidecars' own timeout.
const TIMEOUT: Duration = Duration::from_secs(20);
const INTERVAL: Duration = Duration::from_secs(10);
/// An election or a node's restart must not restart the sidecars.
const PATIENCE: Duration = Duration::from_secs(30);

pub struct Readiness {
    contact: Arc<Contact>,
    /// The time of the last check, and the problem that it has found.
    last: Mutex<Option<(Instant, Option<String>)>>,
    /// Whether a sidecar may have passed its probe.
    was_ready: AtomicBool,
}

impl Readiness {
    pub fn new(contact: Arc<Contact>) -> Readiness {
        Readiness {
            contact,
            last: Mutex::default(),
            was_ready: AtomicBool::new(false),
        }
    }

    fn check(&self) -> anyhow::Result<()> {
        let cluster = self.contact.connect(Duration::ZERO)?;
        let machines: Vec<MachineView> = cluster.node.with_timeout(Some(TIMEOUT)).get("/machines")?;
        if let Some(id) = this_machine::identify().map(|this| this.machine.id.to_string()) {
            ensure!(
                !machines
                    .iter()
                    .any(|machine| machine.fenced.is_some() && machine.is_called(&id)),
                "this machine is fenced; once its services are stopped, run `quorumfs machines unfence {id}` on a node"
            );
        }
        Ok(())
    }

    async fn problem(self: &Arc<Self>) -> Option<String> {
        let this = self.clone();
        let ask = tokio::task::spawn_blocking(move || {
            let mut last = this.last.try_lock_for(TIMEOUT)?;
            if last.as_ref().is_none_or(|(time, _)| time.elapsed() > FRESH) {
                let problem = this
                    .check()
                    .err()
                    .map(|error| match has_error_code(&error, "token_refused") {
                        true => "the cluster refuses its token; join again with a new invitation".into(),
                        false => format!("{error:#}"),
                    });
                *last = Some((Instant::now(), problem));
            }
            last.clone()
        });
        let problem = match tokio::time::timeout(TIMEOUT, ask).await {
            Ok(Ok(Some((_, problem)))) => problem,
            _ => Some("the cluster does not respond; check `quorumfs status`".into()),
        };
        self.was_ready.fetch_or(problem.is_none(), Ordering::Relaxed);
        problem
    }

    pub async fn probe(self: &Arc<Self>) -> Response<ProbeResponse> {
        let problem = self.problem().await;
        let ready = Some(BoolValue {
            value: problem.is_none(),
        });
        let mut response = Response::new(ProbeResponse { ready });
        if let Some(problem) = problem {
            response
                .metadata_mut()
                .insert_bin(PROBLEM, MetadataValue::from_bytes(problem.as_bytes()));
        }
        response
    }

    /// Returns once the sidecars should give way to those of another worker.
    pub async fn lost(self: &Arc<Self>) {
        let mut failing_since = None;
        loop {
            tokio::time::sleep(INTERVAL).await;
            // A worker without sidecars asks nothing.
            if self.was_ready.load(Ordering::Relaxed)
                && let Some(problem) = self.problem().await
            {
                if failing_since.get_or_insert_with(Instant::now).elapsed() >= PATIENCE {
                    complain!("dropping the connections of the CSI sidecars: {problem}");
                    return self.was_ready.store(false, Ordering::Relaxed);
                }
            } else {
                failing_since = None;
            }
        }
    }
}

/// Returns why the plugin with this CSI `socket` cannot act for the cluster, if so.
pub fn problem_of_plugin(socket: &Path) -> anyhow::Result<Option<String>> {
    let probe = async {
        let mut client = IdentityClient::connect(format!("unix://{}", socket.display())).await?;
        anyhow::Ok(client.probe(Empty {}).await?)
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let response = runtime.block_on(async { tokio::time::timeout(2 * TIMEOUT, probe).await })??;
    let problem = response
        .metadata()
        .get_bin(PROBLEM)
        .map(MetadataValue::to_bytes)
        .transpose()?;
    Ok(problem.map(|text| String::from_utf8_lossy(&text).into()))
}
