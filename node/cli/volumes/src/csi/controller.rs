//! The controller service: creates, copies, expands, attaches and deletes volumes. A snapshot is a copy that
//! is kept aside.
//!
//! Invariants: a volume never appears without its quota, its mode and all its files. A static volume is never
//! deleted.

use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use jiff::Timestamp;
use quorumfs_api::endpoints::ListMachines;
use quorumfs_api::files::QuotaRequest;
use quorumfs_api::machines::MachineView;
use quorumfs_csi::content_source::Type as Source;
use quorumfs_csi::*;
use quorumfs_runtime::this_machine::host_name;
use tonic::Status;

use super::attachments::attach_alone;
use super::checks::{
    Access, Capacity, Parameters, RESERVED_PREFIX, own_parameters, required, signed, take, volume_id,
};
use super::drafts::{Draft, Drafts};
use super::ids::{FILES, Handle, SNAPSHOTS, VOLUMES, VolumeId, directory_name};
use super::store::{self, Description};
use super::topology;
use crate::cluster::{Cluster, QUORUM_TIMEOUT, SESSION_TIMEOUT, retry};
use crate::contact::Contact;
use crate::holding::{Holding, holds};
use crate::previous_release::Record;
use crate::request::VolumeName;
use crate::turns::Turns;

pub struct Controller {
    contact: Arc<Contact>,
    drafts: Arc<Drafts>,
    /// By the names of volumes and snapshots.
    turns: Turns,
    /// By the keys of volumes.
    attachment_turns: Turns,
}

/// The directory from which a copy is made.
struct Origin {
    directory: String,
    /// The capacity that is known to suffice for it.
    bytes: Option<u64>,
}

impl Controller {
    pub fn new(contact: Arc<Contact>, drafts: Arc<Drafts>) -> Controller {
        Controller {
            contact,
            drafts,
            turns: Turns::default(),
            attachment_turns: Turns::default(),
        }
    }

    fn cluster(&self) -> anyhow::Result<Cluster> {
        self.contact.connect(QUORUM_TIMEOUT)
    }

    pub fn create_volume(&self, request: &CreateVolumeRequest) -> anyhow::Result<CreateVolumeResponse> {
        let name = directory_name(required("name", &request.name)?);
        Access::check_all(&request.volume_capabilities)?;
        let parameters = Parameters::of(&request.parameters)?;
        let capacity = Capacity::of(request.capacity_range)?;
        ensure!(
            request.mutable_parameters.is_empty(),
            Status::invalid_argument("volume attributes classes are not supported")
        );
        let source = request
            .volume_content_source
            .as_ref()
            .and_then(|source| source.r#type.as_ref());
        let source_id = source.map(|(Source::Snapshot(source) | Source::Volume(source))| source.id.clone());
        let turn = self.turns.of(&name);
        let _turn = take(&turn)?;
        let cluster = self.cluster()?;
        let (handle, description) = find_or_create(&cluster, VOLUMES, &name, || {
            let origin = source.map(|source| origin(&cluster, source)).transpose()?;
            let draft = self.drafts.begin(&cluster, origin.is_none().then_some(FILES))?;
            draft.set_permissions(origin.is_none().then_some(parameters))?;
            let mut bytes = 0;
            if let Some(origin) = origin {
                bytes = copy(&cluster, &draft, &origin.directory)?.min(origin.bytes.unwrap_or(u64::MAX));
            }
            ensure!(
                capacity.bytes().is_none_or(|capacity| capacity >= bytes),
                Status::out_of_range(format!("the source needs a capacity of at least {bytes} bytes"))
            );
            let limits = QuotaRequest {
                bytes: capacity.bytes(),
                inodes: parameters.inodes,
            };
            if limits != QuotaRequest::default() {
                cluster.set_limits(&draft.below(FILES), limits)?;
            }
            let created_s = Timestamp::now().as_second();
            let of_claim = |key: &str| {
                request
                    .parameters
                    .get(&format!("{RESERVED_PREFIX}pvc/{key}"))
                    .cloned()
            };
            Ok((
                draft,
                Description {
                    source: source_id.clone(),
                    parameters,
                    created_s,
                    bytes,
                    claim: of_claim("name"),
                    namespace: of_claim("namespace"),
                },
            ))
        })?;
        let id = VolumeId::Dynamic(handle);
        let quota = cluster.limits(&id.directory())?.and_then(|limits| limits.bytes);
        ensure!(
            capacity.admits(quota) && description.parameters == parameters && description.source == source_id,
            Status::already_exists(format!(
                "the volume {name} exists with another capacity, source or class"
            ))
        );
        Ok(CreateVolumeResponse {
            volume: Some(Volume {
                capacity_bytes: signed(quota.unwrap_or(0)),
                volume_id: id.to_string(),
                content_source: request.volume_content_source.clone(),
                accessible_topology: vec![topology()],
            }),
        })
    }

    pub fn delete_volume(&self, request: &DeleteRequest) -> anyhow::Result<Empty> {
        let Some(handle) = Handle::parse(required("volume ID", &request.id)?) else {
            return Ok(Empty {});
        };
        let turn = self.turns.of(&handle.name);
        let _turn = take(&turn)?;
        let cluster = self.cluster()?;
        let id = VolumeId::Dynamic(handle.clone());
        let exists = store::exists(&cluster, VOLUMES, &handle)?;
        let directory = id.directory();
        retry(SESSION_TIMEOUT, || {
            for (token, is_used) in cluster.tokens()? {
                // A static volume or a client may reach into the directory too.
                let is_inside =
                    !token.missing && std::path::Path::new(&token.directory).starts_with(&directory);
                ensure!(
                    !(exists && is_used && (is_inside || holds(&token, &id))),
                    Status::failed_precondition(format!(
                        "the volume {id} is in use with the token {:?}",
                        token.name
                    ))
                );
            }
            Ok(())
        })?;
        Record::of(Holding::of(&cluster, &id)).detach(None)?;
        if exists {
            cluster.remove_tree(&format!("{VOLUMES}/{}", handle.name))?;
        }
        Ok(Empty {})
    }

    pub fn validate(&self, request: &ValidateRequest) -> anyhow::Result<ValidateResponse> {
        ensure!(
            !request.volume_capabilities.is_empty(),
            Status::invalid_argument("the request lacks the volume capabilities")
        );
        let id = volume_id(&request.volume_id)?;
        store::require(&self.cluster()?, &id)?;
        let checked =
            Access::check_all(&request.volume_capabilities).and(Parameters::of(&request.parameters));
        Ok(ValidateResponse {
            confirmed: checked.is_ok().then(|| Confirmed {
                volume_context: request.volume_context.clone(),
                volume_capabilities: request.volume_capabilities.clone(),
                parameters: request.parameters.clone(),
            }),
            message: checked
                .err()
                .map(|status| status.message().into())
                .unwrap_or_default(),
        })
    }

    pub fn expand(&self, request: &ExpandRequest) -> anyhow::Result<ExpandResponse> {
        let capacity = Capacity::of(request.capacity_range)?;
        let bytes = capacity
            .bytes()
            .ok_or_else(|| Status::invalid_argument("the request lacks the capacity"))?;
        if let Some(capability) = &request.volume_capability {
            Access::of(Some(capability))?;
        }
        let id = volume_id(&request.volume_id)?;
        let turn = self.attachment_turns.of(&id.key());
        let _turn = take(&turn)?;
        let cluster = self.cluster()?;
        store::require(&cluster, &id)?;
        let mut limits = cluster.limits(&id.directory())?.unwrap_or_default();
        // A volume without a quota is large enough, and none shrinks.
        if limits.bytes.is_some_and(|present| present < bytes) {
            limits.bytes = Some(bytes);
            cluster.set_limits(&id.directory(), limits)?;
        }
        let bytes = limits.bytes.unwrap_or(bytes);
        ensure!(
            capacity.admits(Some(bytes)),
            Status::out_of_range(format!("the volume already has {bytes} bytes, and cannot shrink"))
        );
        Ok(ExpandResponse {
            capacity_bytes: signed(bytes),
        })
    }

    pub fn attach(&self, request: &AttachRequest) -> anyhow::Result<Empty> {
        let worker = required("node ID", &request.node_id)?;
        let access = Access::of(request.volume_capability.as_ref())?;
        let id = volume_id(&request.volume_id)?;
        let turn = self.attachment_turns.of(&id.key());
        let _turn = take(&turn)?;
        let cluster = self.cluster()?;
        store::require(&cluster, &id)?;
        require_worker(&cluster, worker)?;
        let holding = Holding::of(&cluster, &id);
        if access.is_single_node() {
            attach_alone(holding, worker, &self.drafts)?;
        } else if access.mode != Mode::MultiNodeSingleWriter {
            // In that mode, the record names the writer, and the other workers read.
            Record::of(holding).admit(worker)?;
        }
        Ok(Empty {})
    }

    pub fn detach(&self, request: &DetachRequest) -> anyhow::Result<Empty> {
        if let Some(id) = VolumeId::parse(required("volume ID", &request.volume_id)?) {
            let turn = self.attachment_turns.of(&id.key());
            let _turn = take(&turn)?;
            let cluster = self.cluster()?;
            let worker = Some(request.node_id.as_str()).filter(|worker| !worker.is_empty());
            Record::of(Holding::of(&cluster, &id)).detach(worker)?;
        }
        Ok(Empty {})
    }

    pub fn create_snapshot(&self, request: &CreateSnapshotRequest) -> anyhow::Result<CreateSnapshotResponse> {
        let name = directory_name(required("name", &request.name)?);
        let source = required("source volume ID", &request.source_volume_id)?.to_string();
        if let Some((parameter, _)) = own_parameters(&request.parameters).next() {
            bail!(Status::invalid_argument(format!(
                "unknown parameter {parameter:?}; a snapshot class has none"
            )));
        }
        let turn = self.turns.of(&name);
        let _turn = take(&turn)?;
        let cluster = self.cluster()?;
        let (handle, description) = find_or_create(&cluster, SNAPSHOTS, &name, || {
            let origin = origin(&cluster, &Source::Volume(Reference { id: source.clone() }))?;
            let draft = self.drafts.begin(&cluster, None)?;
            draft.set_permissions(None)?;
            let created_s = Timestamp::now().as_second();
            let copied_bytes = copy(&cluster, &draft, &origin.directory)?;
            let description = Description {
                source: Some(source.clone()),
                created_s,
                bytes: origin.bytes.unwrap_or(copied_bytes),
                ..Description::default()
            };
            Ok((draft, description))
        })?;
        ensure!(
            description.source.as_ref() == Some(&source),
            Status::already_exists(format!("the snapshot {name} exists, and is of another volume"))
        );
        Ok(CreateSnapshotResponse {
            snapshot: Some(Snapshot {
                size_bytes: signed(description.bytes),
                snapshot_id: handle.to_string(),
                source_volume_id: source,
                creation_time: Some(quorumfs_csi::Timestamp {
                    seconds: description.created_s,
                }),
                ready_to_use: true,
            }),
        })
    }

    pub fn delete_snapshot(&self, request: &DeleteRequest) -> anyhow::Result<Empty> {
        if let Some(handle) = Handle::parse(required("snapshot ID", &request.id)?) {
            let turn = self.turns.of(&handle.name);
            let _turn = take(&turn)?;
            let cluster = self.cluster()?;
            if store::exists(&cluster, SNAPSHOTS, &handle)? {
                cluster.remove_tree(&format!("{SNAPSHOTS}/{}", handle.name))?;
            }
        }
        Ok(Empty {})
    }
}

/// Fails with NOT_FOUND if no machine can have the host name `worker`.
fn require_worker(cluster: &Cluster, worker: &str) -> anyhow::Result<()> {
    let machines = cluster.node.call(ListMachines)?;
    ensure!(
        worker == host_name()? || machines.iter().any(|machine| may_be(machine, worker)),
        Status::not_found(format!(
            "no worker has the host name {worker:?}; run `quorumfs join` there"
        ))
    );
    Ok(())
}

/// Whether `machine` may have the host name `worker`.
fn may_be(machine: &MachineView, worker: &str) -> bool {
    // A plugin without a machine key reports no host name, and may have any of these roles.
    let is_unknown = machine.id.is_none()
        && ["worker", "node", "administrator"]
            .iter()
            .any(|role| machine.is(role));
    is_unknown || machine.is_called(worker)
}

/// Returns the volume or snapshot `name` in `parent`. If there is none, it publishes the draft that `prepare`
/// returns.
fn find_or_create<'a>(
    cluster: &Cluster,
    parent: &str,
    name: &VolumeName,
    prepare: impl FnOnce() -> anyhow::Result<(Draft<'a>, Description)>,
) -> anyhow::Result<(Handle, Description)> {
    let mut found = store::find(cluster, parent, name)?;
    if found.is_none() {
        let (draft, description) = prepare()?;
        description.write(cluster, &draft.path())?;
        // The upload would create a draft again that another worker has swept.
        ensure!(
            cluster.exists(&draft.below(FILES))?,
            "the draft of {name} was removed"
        );
        let published = draft.publish(parent, &name.to_string());
        // The controller on another worker may have been faster.
        found = store::find(cluster, parent, name)?;
        if found.is_none() {
            published?;
        }
    }
    let handle = found.with_context(|| format!("{name} was deleted during its creation"))?;
    Ok((handle, Description::read(cluster, &format!("{parent}/{name}"))?))
}

/// Copies `source` into `draft`, and returns the size. Fails if the draft was swept and created again
/// meanwhile.
fn copy(cluster: &Cluster, draft: &Draft<'_>, source: &str) -> anyhow::Result<u64> {
    let before = store::inode_of(cluster, &draft.path())?;
    let bytes = draft.copy(source)?;
    ensure!(
        store::inode_of(cluster, &draft.path())? == before,
        "the draft was removed during the copy"
    );
    Ok(bytes)
}

fn origin(cluster: &Cluster, source: &Source) -> anyhow::Result<Origin> {
    match source {
        Source::Volume(Reference { id }) => {
            let id = volume_id(id)?;
            store::require(cluster, &id)?;
            let directory = id.directory();
            ensure!(
                !std::path::Path::new(VOLUMES).starts_with(&directory),
                Status::invalid_argument(format!(
                    "the volume {id} cannot be copied, because it would contain its copy"
                ))
            );
            let bytes = cluster.limits(&directory)?.and_then(|limits| limits.bytes);
            Ok(Origin { directory, bytes })
        }
        Source::Snapshot(Reference { id }) => match Handle::parse(id) {
            Some(handle) if store::exists(cluster, SNAPSHOTS, &handle)? => {
                let parent = format!("{SNAPSHOTS}/{}", handle.name);
                Ok(Origin {
                    bytes: Some(Description::read(cluster, &parent)?.bytes),
                    directory: format!("{parent}/{FILES}"),
                })
            }
            _ => bail!(Status::not_found(format!("the snapshot {id:?} does not exist"))),
        },
    }
}
