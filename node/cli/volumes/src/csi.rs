//! Serves the Container Storage Interface. Every worker offers all three services, and none keeps state of
//! the controller.
//!
//! Invariants: every call can be repeated. It runs to its end even if the caller stops waiting, and meanwhile
//! other calls for that volume fail with ABORTED.

mod attachments;
pub mod checks;
mod controller;
pub mod drafts;
pub mod ids;
pub mod readiness;
pub mod store;
mod worker;

use std::sync::Arc;

use futures::FutureExt as _;
use quorumfs_api::errors::ErrorCode;
use quorumfs_api_client::has_error_code;
use quorumfs_csi::controller_server::ControllerServer;
use quorumfs_csi::identity_server::IdentityServer;
use quorumfs_csi::node_server::NodeServer;
use quorumfs_csi::*;
use quorumfs_local::output::say_aside;
use quorumfs_runtime::this_machine::host_name;
use tokio::net::UnixListener;
use tonic::{Code, Request, Response, Status};

use self::controller::Controller;
use self::drafts::Drafts;
use self::readiness::Readiness;
use self::worker::Worker;
use super::contact::Contact;
use super::host::Host;

/// The name of the driver, and its filesystem type.
const NAME: &str = "quorumfs";
/// The kubelet turns this topology key into a label, by which the controller's pods find a worker that has
/// joined.
const WORKER_LABEL: &str = "quorumfs/worker";

type Reply<T> = Result<Response<T>, Status>;

#[derive(Clone)]
pub struct Driver {
    controller: Arc<Controller>,
    worker: Arc<Worker>,
    pub drafts: Arc<Drafts>,
    readiness: Arc<Readiness>,
}

impl Driver {
    pub fn new(contact: Arc<Contact>, host: Arc<Host>) -> anyhow::Result<Driver> {
        let name = host_name()?;
        let drafts = Arc::new(Drafts::new(contact.clone(), &name, &host.state));
        Ok(Driver {
            controller: Arc::new(Controller::new(contact.clone(), drafts.clone())),
            readiness: Arc::new(Readiness::new(contact.clone())),
            worker: Arc::new(Worker {
                name,
                contact,
                host,
                drafts: drafts.clone(),
                reported: Default::default(),
            }),
            drafts,
        })
    }

    /// Checks the readiness in the background. With `has_contact`, it also cleans up after interrupted calls
    /// and crashed mounts.
    pub fn start_review(&self, has_contact: bool) {
        let driver = self.clone();
        let review = move || {
            driver.readiness.review();
            if !has_contact {
                return;
            }
            driver.drafts.sweep();
            if let Err(error) = driver.worker.report_dead_mounts() {
                say_aside!("cannot look for dead mounts: {error:#}");
            }
        };
        // The next refresh tries again.
        let _ = std::thread::Builder::new().spawn(review);
    }

    pub async fn serve(self, listener: UnixListener) -> anyhow::Result<()> {
        let listener = Arc::new(listener);
        loop {
            let server = tonic::transport::Server::builder()
                .add_service(IdentityServer::new(self.clone()))
                .add_service(ControllerServer::new(self.clone()))
                .add_service(NodeServer::new(self.clone()));
            let incoming = futures::stream::unfold(listener.clone(), async |listener| {
                Some((listener.accept().await.map(|(stream, _)| stream), listener))
            });
            // A server finishes its calls and closes its connections, while the next accepts new ones.
            let (_stop, stopped) = tokio::sync::oneshot::channel::<()>();
            let served = tokio::spawn(server.serve_with_incoming_shutdown(incoming, stopped.map(drop)));
            tokio::select! {
                ended = served => return Ok(ended??),
                () = self.readiness.lost.notified() => {}
            }
        }
    }
}

/// The topology of every worker, and thus of every volume.
fn topology() -> Topology {
    Topology {
        segments: [(WORKER_LABEL.into(), "true".into())].into(),
    }
}

/// Runs a call on a thread that may block.
async fn call<S: Send + Sync + 'static, Q: Send + 'static, T: Send + 'static>(
    service: &Arc<S>,
    request: Request<Q>,
    work: fn(&S, &Q) -> anyhow::Result<T>,
) -> Reply<T> {
    let service = service.clone();
    let request = request.into_inner();
    let work = move || work(&service, &request).map_err(|error| status_of(&error));
    let result = tokio::task::spawn_blocking(work).await;
    result
        .map_err(|panic| Status::internal(panic.to_string()))?
        .map(Response::new)
}

fn status_of(error: &anyhow::Error) -> Status {
    let status = match error.downcast_ref::<Status>() {
        Some(status) => status.clone(),
        None if has_error_code(error, ErrorCode::NoSpace)
            || has_error_code(error, ErrorCode::QuotaExceeded) =>
        {
            Status::resource_exhausted(format!("{error:#}"))
        }
        None if error.is::<std::io::Error>() || error.is::<nix::Error>() => {
            Status::internal(format!("{error:#}"))
        }
        // This code tells the caller that the call may have taken effect.
        None => Status::unavailable(format!("{error:#}")),
    };
    if status.code() != Code::Aborted {
        say_aside!("a CSI call has failed: {}", status.message());
    }
    status
}

fn capabilities<F: Into<i32>>(features: impl IntoIterator<Item = F>) -> Reply<Capabilities> {
    let capability = |feature: F| Capability {
        rpc: Some(Feature {
            r#type: feature.into(),
        }),
    };
    Ok(Response::new(Capabilities {
        capabilities: features.into_iter().map(capability).collect(),
    }))
}

#[tonic::async_trait]
impl identity_server::Identity for Driver {
    async fn get_plugin_info(&self, _: Request<Empty>) -> Reply<PluginInfo> {
        Ok(Response::new(PluginInfo {
            name: NAME.into(),
            vendor_version: env!("CARGO_PKG_VERSION").into(),
        }))
    }

    async fn get_plugin_capabilities(&self, _: Request<Empty>) -> Reply<PluginCapabilities> {
        let [offered, constrained] =
            [PluginFeature::Offered, PluginFeature::AccessibilityConstraints].map(|feature| {
                Some(Feature {
                    r#type: feature.into(),
                })
            });
        let all = [(offered, None), (constrained, None), (None, offered)];
        let all = all.map(|(service, volume_expansion)| PluginCapability {
            service,
            volume_expansion,
        });
        Ok(Response::new(PluginCapabilities {
            capabilities: all.into(),
        }))
    }

    async fn probe(&self, _: Request<Empty>) -> Reply<ProbeResponse> {
        Ok(self.readiness.probe().await)
    }
}

#[tonic::async_trait]
impl controller_server::Controller for Driver {
    async fn controller_get_capabilities(&self, _: Request<Empty>) -> Reply<Capabilities> {
        capabilities([
            ControllerFeature::CreateDeleteVolume,
            ControllerFeature::PublishUnpublishVolume,
            ControllerFeature::CreateDeleteSnapshot,
            ControllerFeature::CloneVolume,
            ControllerFeature::ExpandVolume,
            ControllerFeature::SingleNodeMultiWriter,
        ])
    }

    async fn create_volume(&self, request: Request<CreateVolumeRequest>) -> Reply<CreateVolumeResponse> {
        call(&self.controller, request, Controller::create_volume).await
    }

    async fn delete_volume(&self, request: Request<DeleteRequest>) -> Reply<Empty> {
        call(&self.controller, request, Controller::delete_volume).await
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<ValidateRequest>,
    ) -> Reply<ValidateResponse> {
        call(&self.controller, request, Controller::validate).await
    }

    async fn controller_expand_volume(&self, request: Request<ExpandRequest>) -> Reply<ExpandResponse> {
        call(&self.controller, request, Controller::expand).await
    }

    async fn controller_publish_volume(&self, request: Request<AttachRequest>) -> Reply<Empty> {
        call(&self.controller, request, Controller::attach).await
    }

    async fn controller_unpublish_volume(&self, request: Request<DetachRequest>) -> Reply<Empty> {
        call(&self.controller, request, Controller::detach).await
    }

    async fn create_snapshot(
        &self,
        request: Request<CreateSnapshotRequest>,
    ) -> Reply<CreateSnapshotResponse> {
        call(&self.controller, request, Controller::create_snapshot).await
    }

    async fn delete_snapshot(&self, request: Request<DeleteRequest>) -> Reply<Empty> {
        call(&self.controller, request, Controller::delete_snapshot).await
    }
}

#[tonic::async_trait]
impl node_server::Node for Driver {
    async fn node_get_capabilities(&self, _: Request<Empty>) -> Reply<Capabilities> {
        capabilities([
            NodeFeature::StageUnstageVolume,
            NodeFeature::GetVolumeStats,
            NodeFeature::VolumeCondition,
            NodeFeature::SingleNodeMultiWriter,
            // The kubelet would otherwise change the modes of all files again with each repeated publish.
            NodeFeature::VolumeMountGroup,
        ])
    }

    async fn node_get_info(&self, _: Request<Empty>) -> Reply<NodeInfo> {
        Ok(Response::new(NodeInfo {
            node_id: self.worker.name.clone(),
            accessible_topology: Some(topology()),
        }))
    }

    async fn node_stage_volume(&self, request: Request<StageRequest>) -> Reply<Empty> {
        call(&self.worker, request, Worker::stage).await
    }

    async fn node_unstage_volume(&self, request: Request<PathRequest>) -> Reply<Empty> {
        call(&self.worker, request, Worker::unstage).await
    }

    async fn node_publish_volume(&self, request: Request<PublishRequest>) -> Reply<Empty> {
        call(&self.worker, request, Worker::publish).await
    }

    async fn node_unpublish_volume(&self, request: Request<PathRequest>) -> Reply<Empty> {
        call(&self.worker, request, Worker::unpublish).await
    }

    async fn node_get_volume_stats(&self, request: Request<PathRequest>) -> Reply<VolumeStats> {
        call(&self.worker, request, Worker::statistics).await
    }
}
