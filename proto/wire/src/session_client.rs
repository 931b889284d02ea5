//! Converts the facts of a session's client to and from their message. The description travels in the call
//! itself, where nodes of 0.6.0 expect it.

use quorumfs_proto::{ClientKind, MachineId, MountId, MountOrigin, SessionClient};

use crate::{ClientFacts, client_facts};

impl From<&SessionClient> for ClientFacts {
    fn from(client: &SessionClient) -> ClientFacts {
        let kind = match client.kind {
            ClientKind::Other => client_facts::Kind::Other,
            ClientKind::Mount => client_facts::Kind::Mount,
            ClientKind::Node => client_facts::Kind::Node,
        };
        ClientFacts {
            kind: kind.into(),
            identity: client.identity.map(|identity| identity.0),
            origin: client.origin.map(|origin| client_facts::Origin {
                machine: origin.machine.0,
                start: origin.start.0,
            }),
            host: client.host.clone(),
            mount_point: client.mount_point.clone(),
            version: client.version.clone(),
        }
    }
}

impl ClientFacts {
    /// Returns the client that has sent these facts with `description`.
    pub fn with_description(&self, description: String) -> SessionClient {
        SessionClient {
            kind: match self.kind() {
                client_facts::Kind::Other => ClientKind::Other,
                client_facts::Kind::Mount => ClientKind::Mount,
                client_facts::Kind::Node => ClientKind::Node,
            },
            identity: self.identity.map(MountId),
            origin: self.origin.map(|origin| MountOrigin {
                machine: MachineId(origin.machine),
                start: MountId(origin.start),
            }),
            host: self.host.clone(),
            mount_point: self.mount_point.clone(),
            version: self.version.clone(),
            description,
        }
    }
}
