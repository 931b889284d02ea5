//! Names this machine in requests, so that the cluster can record who uses a credential.

use quorumfs_proto::machine;
use quorumfs_runtime::this_machine;
use tonic::Request;

/// Adds this machine to `request`, if the process has identified it.
pub(crate) fn name_machine<T>(request: &mut Request<T>) {
    if let Some(Ok(value)) = this_machine::identified().map(|this| this.header.parse()) {
        request.metadata_mut().insert(machine::HEADER, value);
    }
}
