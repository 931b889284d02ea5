//! Replication of data: which nodes hold which chunks, and how replicas get there. Chunks are pushed when
//! they are written and fetched when they are missing.
//!
//! [`placement`] assigns chunks to nodes. [`space`] tracks free disk space. [`peers`] accesses the chunk
//! stores of other nodes. [`messages`] converts chunks to and from messages. [`recovery`] fetches the chunks
//! that this node lacks. [`survey`] asks the members whether they have their groups. [`view`] records what is
//! known of each member, from its probes ([`peer_health`]) and its status [`report`].

mod context;
pub mod lost;
pub mod messages;
pub mod names;
pub mod outbox;
pub mod peer_health;
pub mod peers;
pub mod placement;
pub mod recovery;
pub mod report;
pub mod rpc;
pub mod space;
pub mod survey;
#[cfg(test)]
mod tests;
pub mod view;

pub use context::Context;
pub use peers::{FetchError, PeerChunks, PushError, Receipt, ReplicaCheck};
