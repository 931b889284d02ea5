//! The API layer. Handlers only decode requests, call the node's components, and encode responses.

pub mod grpc;
pub mod http;
mod token_text;
