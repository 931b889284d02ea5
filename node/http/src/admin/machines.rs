//! `/machines`: lists the machines, and begins or ends their fences.
//!
//! One log entry fences a machine and all mounts that name it. A mount that cannot store its machine's key,
//! as on a read-only root, is only listed under a host name. Such mounts are fenced one by one, and reported
//! as gaps, because nothing keeps their programs from mounting again.

mod listing;

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use futures::future::join_all;
use quorumfs_api::access::{MountState, MountView};
use quorumfs_api::endpoints;
use quorumfs_api::machines::{FenceReport, MachineView, is_same_host, select};
use quorumfs_node_cluster::administration::AdminRequest;
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_shared::node::Node;
use quorumfs_proto::{FsError, Machine};

use self::listing::Inventory;
use super::leader::call_leader;
use super::mounts;

pub(super) fn routes() -> super::Routes {
    super::Routes::default()
        .serve(endpoints::ListMachines::ROUTE, list)
        .serve(endpoints::FenceMachine::ROUTE, fence)
        .serve(endpoints::UnfenceMachine::ROUTE, unfence)
}

/// Serves `ListMachines`.
async fn list(State(node): State<Arc<Node>>) -> Result<Json<Vec<MachineView>>, ApiError> {
    Ok(Json(Inventory::read(&node).await?.machines()))
}

/// Serves `FenceMachine`.
async fn fence(
    State(node): State<Arc<Node>>,
    Path(name): Path<String>,
) -> Result<Json<FenceReport>, ApiError> {
    let machines = set_fence(&node, &name, true).await?;
    let mut mounts = Inventory::read(&node).await?.mounts;
    mounts.retain(|mount| has_id_of(mount, &machines) || has_name_of(mount, &machines, &name));
    fence_each(&node, &mounts).await?;
    let mut gaps = Vec::new();
    for mount in mounts.iter().filter(|mount| !has_id_of(mount, &machines)) {
        gaps.push(format!(
            "the mount {} was fenced by its host name, and can be started again, because its program cannot store its machine's key; revoke its token or certificate",
            mount.location
        ));
    }
    for unknown in machines
        .iter()
        .filter(|own| own.id.is_none() && (own.is("mount") || own.is("worker")))
    {
        gaps.extend(unknown.credentials.iter().map(|held| {
            format!(
                "no machine is recorded for the {} {:?} ({}), so a program without a machine's key can mount with it; revoke it",
                held.kind, held.name, held.id
            )
        }));
    }
    if gaps.is_empty() && machines.iter().all(|own| own.id.is_none()) {
        gaps.push(format!(
            "no program on {name} has reported an ID, so it can still mount"
        ));
    }
    Ok(Json(FenceReport { machines, gaps }))
}

/// Whether `mount` has reported the ID of one of `machines`, whose fence then covers it.
fn has_id_of(mount: &MountView, machines: &[MachineView]) -> bool {
    mount.machine.is_some() && machines.iter().any(|own| own.id == mount.machine)
}

/// Whether the host name of `mount` places it on one of the `machines` that `name` has selected.
fn has_name_of(mount: &MountView, machines: &[MachineView], name: &str) -> bool {
    let host = mount.host.as_deref().unwrap_or_default();
    match mount.machine {
        // An ID selects one of several machines with the same name.
        Some(_) => is_same_host(host, name),
        None => machines.iter().any(|own| own.is_called(host)),
    }
}

/// Fences those of `mounts` that are not fenced yet.
async fn fence_each(node: &Arc<Node>, mounts: &[MountView]) -> Result<(), ApiError> {
    let unfenced = mounts.iter().filter(|mount| mount.state != MountState::Fenced);
    let fences = unfenced.map(|mount| mounts::fence(State(node.clone()), Path(mount.session.clone())));
    let mut errors = join_all(fences).await.into_iter().filter_map(Result::err);
    // A mount that has ended meanwhile needs no fence.
    errors
        .find(|error| error.code != ErrorCode::NoSuchMount)
        .map_or(Ok(()), Err)
}

/// Serves `UnfenceMachine`.
async fn unfence(
    State(node): State<Arc<Node>>,
    Path(name): Path<String>,
) -> Result<Json<FenceReport>, ApiError> {
    Ok(Json(FenceReport {
        machines: set_fence(&node, &name, false).await?,
        gaps: Vec::new(),
    }))
}

/// Begins or ends the fences of the machines that `name` selects, and returns those.
async fn set_fence(node: &Node, name: &str, is_fenced: bool) -> Result<Vec<MachineView>, ApiError> {
    let all = Inventory::read(node).await?.machines();
    let selected = Vec::from_iter(select(&all, name).into_iter().cloned());
    if selected.is_empty() {
        return Err(ErrorCode::NoSuchMachine
            .because(format!("no machine has the name or ID '{name}'"))
            .hint("`quorumfs machines` shows them"));
    }
    for found in &selected {
        let Some(Ok(id)) = found.id.as_deref().map(str::parse) else {
            continue;
        };
        let host = found.names.first().cloned().unwrap_or_default();
        match call_leader(node, AdminRequest::FenceMachine(Machine { id, host }, is_fenced)).await? {
            Ok(_) => {}
            Err(FsError::NoSpace) => {
                return Err(ErrorCode::TooManyKeys
                    .because("too many machines are fenced")
                    .hint("end a fence first"));
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(selected)
}
