//! What a client says about itself when it opens a session: its kind, identity, machine, mount point and
//! version.
//!
//! Invariant: decisions read the fields. The description is for people, and only [`sentence`] takes it apart,
//! where no fields exist.
//!
//! These types are stored in rows, log entries and saved queues, so the order of their fields and variants is
//! part of those formats.

pub mod sentence;

use std::num::ParseIntError;
use std::path::Path;
use std::str::FromStr;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::limits::SESSION_TEXT_BYTES_MAX;
use crate::machine::MachineId;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The client of a session, by its own account.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionClient {
    /// What kind of program it is.
    pub kind: ClientKind,
    /// The identity by which it is fenced.
    pub identity: Option<MountId>,
    /// Its machine, if that has an ID.
    pub origin: Option<MountOrigin>,
    /// The host name of a mount's machine.
    pub host: Option<String>,
    /// The directory of a mount, on its machine.
    pub mount_point: Option<String>,
    /// The version of its program.
    pub version: Option<String>,
    /// A line for logs and listings.
    pub description: String,
}

/// The kinds of programs that open sessions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientKind {
    /// Neither of the others. It is listed and treated like a mount, but its version is not checked.
    #[default]
    Other,
    /// `quorumfs-mount`.
    Mount,
    /// A node's own client, which serves HTTP.
    Node,
}

/// 64 random bits that a mount chooses. They outlast its sessions and its automatic restarts, so that a fence
/// can name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, Serialize, Deserialize)]
#[display("{_0:016x}")]
pub struct MountId(pub u64);

impl FromStr for MountId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<MountId, ParseIntError> {
        u64::from_str_radix(text, 16).map(MountId)
    }
}

/// Where a mount runs, if it has the ID of its machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountOrigin {
    /// Its machine.
    pub machine: MachineId,
    /// The identity of this start of the mount, which the fence of the machine ends. It differs from the
    /// mount's only if a file keeps that for later starts.
    pub start: MountId,
}

impl SessionClient {
    /// Describes this process as a mount.
    pub fn mount(
        identity: MountId,
        origin: Option<MountOrigin>,
        host: &str,
        mount_point: &Path,
    ) -> SessionClient {
        let mount = SessionClient {
            kind: ClientKind::Mount,
            identity: Some(identity),
            origin,
            host: Some(host.to_string()),
            mount_point: Some(mount_point.display().to_string()),
            ..SessionClient::default()
        };
        mount.in_this_process()
    }

    /// Describes this process as the own client of a node.
    pub fn node(slot: u16, http_address: &str) -> SessionClient {
        SessionClient {
            kind: ClientKind::Node,
            version: Some(VERSION.to_string()),
            description: sentence::of_node(slot, http_address),
            ..SessionClient::default()
        }
    }

    /// Returns a client that states no facts.
    pub fn other(description: &str) -> SessionClient {
        SessionClient {
            description: description.to_string(),
            ..SessionClient::default()
        }
    }

    /// Returns the same mount with the version and the ID of this process, which acts for it.
    pub fn in_this_process(&self) -> SessionClient {
        let Some(identity) = self.identity else {
            return SessionClient::default();
        };
        let process = std::process::id();
        SessionClient {
            version: Some(VERSION.to_string()),
            description: sentence::of_mount(&self.location(), VERSION, process, identity, self.origin),
            ..self.clone()
        }
    }

    /// Returns `HOST:MOUNTPOINT` for people, or the description of a client without a mount point.
    pub fn location(&self) -> String {
        match (&self.host, &self.mount_point) {
            (Some(host), Some(mount_point)) => format!("{host}:{mount_point}"),
            (None, Some(mount_point)) => mount_point.clone(),
            (_, None) => self.description.clone(),
        }
    }

    /// Shortens its texts, because a session must be stored even on a full disk.
    pub fn bounded(mut self) -> SessionClient {
        let optional = [&mut self.host, &mut self.mount_point, &mut self.version];
        for text in optional.into_iter().flatten().chain([&mut self.description]) {
            text.truncate(text.floor_char_boundary(SESSION_TEXT_BYTES_MAX));
        }
        self
    }
}
