//! The gRPC services for mounts and for other nodes.

mod calls;
mod chunk_parts;
mod cluster_view;
pub mod filesystem;
pub mod peer;
pub mod transfer_budget;

/// The result of a gRPC method.
type Rpc<T> = Result<tonic::Response<T>, tonic::Status>;
