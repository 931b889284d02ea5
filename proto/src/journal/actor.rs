//! Who has made a change.
//!
//! Invariant: the [`Principal`] is verified, and only nodes may state one for somebody else. The origin and
//! the user ID are the client's claims.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::machine::MachineId;
use crate::session_client::MountId;

/// The credential with which a change was made.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Principal {
    /// None, because the cluster requires none.
    Nobody,
    /// An API token, a mount token or a user's account, by its ID.
    Token(u64),
    /// A share link.
    Link {
        /// The ID of the token on whose behalf it serves.
        issuer: u64,
        /// The ID of the link.
        id: u64,
    },
    /// A client's certificate, by its name, which outlasts renewals.
    Certificate(String),
    /// The `admin-token` of the node in this slot.
    AdminToken(u16),
    /// A node, for no client.
    Cluster,
}

/// The interface through which a change was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Door {
    /// A mount, which includes Samba and containers' volumes.
    Mount,
    /// The REST API, which includes the browser and the `quorumfs` command.
    Rest,
    /// WebDAV.
    WebDav,
    /// S3.
    S3,
    /// A share link.
    Link,
    /// A restore from a snapshot.
    Restore,
    /// The undo of an actor's changes.
    Undo,
}

/// Where a change came from, as far as that is known.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Origin {
    /// The ID of the machine.
    pub machine: Option<MachineId>,
    /// Its host name.
    pub host: Option<String>,
    /// The address of an HTTP client.
    pub address: Option<IpAddr>,
    /// The identity of a mount.
    pub mount: Option<MountId>,
}

/// The sender of a change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Actor {
    /// Its credential.
    pub principal: Principal,
    /// Its interface.
    pub door: Door,
    /// Its machine. The log entry of a mount leaves this empty, and `apply` takes it from the session.
    pub origin: Origin,
}

/// Who has made the operations of one command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attribution {
    /// The sender.
    pub actor: Actor,
    /// The user IDs on a mount's machine: the position of an operation, and the ID that holds from there on.
    /// The positions ascend. Operations before the first have no known ID.
    pub uids: Vec<(u16, Option<u32>)>,
    /// Whether the leader has admitted the command on the reserve of a full disk. It then only extends a gap.
    pub is_on_reserve: bool,
}

impl Attribution {
    /// Returns the user ID of the operation at `position`.
    pub fn uid_at(&self, position: usize) -> Option<u32> {
        let begun = self
            .uids
            .partition_point(|(from, _)| usize::from(*from) <= position);
        self.uids[..begun].last()?.1
    }
}

/// The user of the cluster who has made a change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Person {
    /// The user's name. A row has that of its time, and a page the present one while the account exists.
    pub name: String,
    /// The ID of the user's account, which outlasts a change of name. `None` if the user had been removed.
    pub account: Option<u64>,
    /// Whether the credential is the user's own. Otherwise a mount has stated the user's ID.
    pub is_verified: bool,
}

/// An actor with the names of that time, which outlast its token and its user.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NamedActor {
    /// The sender.
    pub actor: Actor,
    /// The user ID on a mount's machine.
    pub uid: Option<u32>,
    /// The user. A guest of a share link is not its creator, and has none.
    pub person: Option<Person>,
    /// The name of the token, or for a share link that of its creator.
    pub credential_name: Option<String>,
}

/// Selects actors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ActorName {
    /// Those whose [`NamedActor::name`] this is. It is all that users may ask for.
    Shown(String),
    /// A user of the cluster.
    User(String),
    /// A machine, by its host name, its ID or its address.
    Machine(String),
    /// A token, a share link or a certificate, by its name or its ID.
    Credential(String),
    /// A user ID on any mount.
    Uid(u32),
    /// Whatever has this name: what is shown, a user, a machine or a credential.
    Any(String),
}

impl NamedActor {
    /// Returns the name under which everybody sees this actor. It has neither a machine nor an ID of a token.
    pub fn name(&self) -> String {
        if let Some(person) = &self.person {
            return person.name.clone();
        }
        match (&self.actor.principal, &self.credential_name) {
            (Principal::Link { .. }, Some(creator)) => format!("guest of {creator}"),
            (Principal::Link { .. }, None) => "guest".into(),
            (Principal::Certificate(name), _) | (Principal::Token(_), Some(name)) => name.clone(),
            (Principal::AdminToken(_), _) => "administrator".into(),
            (Principal::Cluster, _) => "cluster".into(),
            (Principal::Nobody | Principal::Token(_), _) => "unknown".into(),
        }
    }

    /// Returns the ID of the token or the link, as listings show it.
    pub fn credential_id(&self) -> Option<String> {
        match self.actor.principal {
            Principal::Token(id) | Principal::Link { id, .. } => Some(format!("{id:016x}")),
            _ => None,
        }
    }

    /// Whether `name` selects this actor.
    pub fn is_called(&self, name: &ActorName) -> bool {
        match name {
            ActorName::Shown(name) => self.name() == *name,
            ActorName::User(name) => self.is_user(name),
            ActorName::Machine(name) => self.is_machine(name),
            ActorName::Credential(name) => self.is_credential(name),
            ActorName::Uid(uid) => self.uid == Some(*uid),
            ActorName::Any(name) => self.name() == *name || self.is_machine(name) || self.is_credential(name),
        }
    }

    fn is_user(&self, name: &str) -> bool {
        self.person.as_ref().is_some_and(|person| person.name == name)
    }

    fn is_machine(&self, name: &str) -> bool {
        let origin = &self.actor.origin;
        origin.host.as_deref() == Some(name)
            || origin.machine.is_some_and(|id| id.to_string() == name)
            || origin.address.is_some_and(|address| address.to_string() == name)
    }

    fn is_credential(&self, name: &str) -> bool {
        let has_name = match &self.actor.principal {
            Principal::Certificate(own) => own == name,
            Principal::Token(_) => self.credential_name.as_deref() == Some(name),
            _ => false,
        };
        has_name || self.credential_id().as_deref() == Some(name)
    }
}

impl ActorName {
    /// Reads `user:NAME`, `machine:NAME`, `token:NAME` or `uid:NUMBER`. Any other text is a name of any kind.
    pub fn parse(text: &str) -> ActorName {
        let any = || ActorName::Any(text.into());
        match text.split_once(':') {
            Some(("user", name)) => ActorName::User(name.into()),
            Some(("machine", name)) => ActorName::Machine(name.into()),
            Some(("token", name)) => ActorName::Credential(name.into()),
            Some(("uid", number)) => number.parse().map_or_else(|_| any(), ActorName::Uid),
            _ => any(),
        }
    }
}
