//! Tells whether this worker can act for the cluster, so that the sidecars lead on one that can.
//!
//! A sidecar probes only at its start, and gives up its lease only when it loses its connection. It waits
//! while the driver is not ready, but exits on an error, and the kubelet delays each restart further.
//!
//! Invariants: a probe never fails. Connections are dropped only if the driver has been ready since the last
//! time.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use parking_lot::Mutex;
use quorumfs_api::endpoints::ListMachines;
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::machines::MachineView;
use quorumfs_api_client::has_error_code;
use quorumfs_csi::identity_client::IdentityClient;
use quorumfs_csi::{BoolValue, Empty, ProbeResponse};
use quorumfs_local::output::say_aside;
use quorumfs_runtime::this_machine;
use tokio::sync::Notify;
use tonic::Response;
use tonic::metadata::MetadataValue;

use crate::contact::Contact;

/// The metadata of a response that says why the driver is not ready.
const PROBLEM: &str = "quorumfs-problem-bin";
const SILENT: &str = "the cluster does not respond; check `quorumfs status`";
/// Each waiting sidecar probes every second, so they share an answer for this long.
const FRESH: Duration = Duration::from_secs(2);
/// Ends a check before the sidecars' own timeout.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The refreshes in a row that must find a problem. An election or a node's restart must not restart the
/// sidecars.
const FAILURES_MAX: u32 = 3;

pub struct Readiness {
    contact: Arc<Contact>,
    /// The time of the last check, and the problem that it has found.
    last: Mutex<Option<(Instant, Option<String>)>>,
    /// Whether a sidecar may have passed its probe.
    was_ready: AtomicBool,
    failures: AtomicU32,
    /// Signals that the sidecars should give way to those of another worker.
    pub lost: Notify,
}

impl Readiness {
    pub fn new(contact: Arc<Contact>) -> Readiness {
        Readiness {
            contact,
            last: Mutex::default(),
            was_ready: AtomicBool::new(false),
            failures: AtomicU32::new(0),
            lost: Notify::new(),
        }
    }

    fn check(&self) -> anyhow::Result<()> {
        let cluster = self.contact.connect(Duration::ZERO)?;
        let machines: Vec<MachineView> = cluster.node.with_timeout(Some(TIMEOUT)).call(ListMachines)?;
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

    fn problem(&self) -> Option<String> {
        let Some(mut last) = self.last.try_lock_for(TIMEOUT) else {
            return Some(SILENT.into());
        };
        if last.as_ref().is_none_or(|(time, _)| time.elapsed() > FRESH) {
            let problem = match self.check() {
                Ok(()) => None,
                Err(error) if has_error_code(&error, ErrorCode::TokenRefused) => {
                    Some("the cluster refuses its token; join again with a new invitation".into())
                }
                Err(error) => Some(format!("{error:#}")),
            };
            *last = Some((Instant::now(), problem));
        }
        last.clone()?.1
    }

    pub async fn probe(self: &Arc<Self>) -> Response<ProbeResponse> {
        let this = self.clone();
        let ask = tokio::task::spawn_blocking(move || this.problem());
        let problem = match tokio::time::timeout(TIMEOUT, ask).await {
            Ok(Ok(problem)) => problem,
            _ => Some(SILENT.into()),
        };
        self.was_ready.fetch_or(problem.is_none(), Ordering::Relaxed);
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

    /// Signals [`Readiness::lost`] if a problem has lasted. Each refresh of the plugin calls this.
    pub fn review(&self) {
        // A worker without sidecars asks nothing.
        if self.was_ready.load(Ordering::Relaxed)
            && let Some(problem) = self.problem()
        {
            if self.failures.fetch_add(1, Ordering::Relaxed) + 1 >= FAILURES_MAX
                && self.was_ready.swap(false, Ordering::Relaxed)
            {
                say_aside!("dropping the connections of the CSI sidecars: {problem}");
                self.failures.store(0, Ordering::Relaxed);
                self.lost.notify_one();
            }
        } else {
            self.failures.store(0, Ordering::Relaxed);
        }
    }
}

/// Returns why the plugin with this CSI `socket` cannot act for the cluster, if so.
pub fn problem_of_plugin(socket: &Path) -> anyhow::Result<Option<String>> {
    let probe = async {
        let mut client = IdentityClient::connect(format!("unix://{}", socket.display())).await?;
        anyhow::Ok(client.probe(Empty {}).await?)
    };

    let response = quorumfs_runtime::block_on(async { tokio::time::timeout(2 * TIMEOUT, probe).await? })?;
    let problem = response
        .metadata()
        .get_bin(PROBLEM)
        .map(MetadataValue::to_bytes)
        .transpose()?;
    Ok(problem.map(|text| String::from_utf8_lossy(&text).into()))
}
