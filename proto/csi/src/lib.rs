//! The messages and gRPC services of the Container Storage Interface that the volume plugin serves, generated
//! from `proto/csi.proto`.

#![allow(missing_docs, clippy::all, clippy::pedantic, clippy::unwrap_used)]

tonic::include_proto!("csi.v1");
