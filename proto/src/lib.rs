//! The domain types that QuorumFS nodes and clients exchange.
//!
//! The main types are [`command::Command`], which changes metadata, [`query::Query`], which reads it, and the
//! requests and responses in [`call`] that carry them. The Raft log, the metadata tables and the messages of
//! `quorumfs_wire` all encode them with [`codec`].
//!
//! Types such as [`name::Name`] validate their value in the constructor, which decoding also calls, so code
//! behind the API layer never checks them again. The bounds of a command and its chunks are checked by
//! [`command::Command::validate`].
//!
//! This crate knows nothing about sockets, disks, FUSE or Raft, and never reads a clock.

pub mod access;
pub mod acl;
pub mod address;
pub mod attributes;
pub mod call;
pub mod chunk;
pub mod chunk_buffer;
pub mod codec;
pub mod command;
pub mod conflict;
pub mod crc;
pub mod durability;
pub mod error;
pub mod extras;
pub mod fate;
pub mod folder;
pub mod ids;
pub mod journal;
pub mod key_listing;
pub mod layout;
pub mod lease;
pub mod level;
pub mod limits;
pub mod lock;
pub mod machine;
pub mod measure;
pub mod member;
pub mod name;
pub mod object;
pub mod omission;
pub mod outcome;
pub mod path_lock;
pub mod permissions;
pub mod query;
pub mod quota;
pub mod release;
pub mod rules;
pub mod scope;
pub mod session_client;
pub mod settings;
pub mod settings_text;
pub mod snapshot;
pub mod steady;
pub mod token_role;
pub mod trash;
pub mod upload_modes;

pub use acl::{Acl, AclKind};
pub use attributes::{Attributes, FileKind, Timestamp};
pub use call::{ClientRequest, ClientResponse, Refusal};
pub use chunk::{BadChunk, Chunk, ChunkBody, ChunkRange, Extent, NewChunk, Sha256};
pub use command::{Command, Operation};
pub use durability::Durability;
pub use error::FsError;
pub use ids::{ChunkId, InodeNumber, Lane, RequestId, SessionId, SessionSecret};
pub use machine::{Machine, MachineId};
pub use member::{Addresses, ClusterId, Member, NodeId};
pub use name::{Name, SymlinkTarget, XattrName};
pub use outcome::{OperationResult, Outcome};
pub use query::{Query, Reply};
pub use session_client::{ClientKind, MountId, MountOrigin, SessionClient};
pub use steady::SteadyTime;
