//! The gRPC services for mounts and for other nodes. Handlers only decode requests, call the node's
//! components, and encode responses.

mod access;
mod administration;
mod attribution;
mod calls;
pub mod chunk_streams;
mod chunks;
mod cluster_view;
pub mod connections;
pub mod enrollment;
pub mod filesystem;
pub mod peer;
mod tickets;
pub mod transfer_budget;

/// The result of a gRPC method.
type Rpc<T> = Result<tonic::Response<T>, tonic::Status>;
