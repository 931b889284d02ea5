//! Gives actors the names that they have at the time of an entry, and stores them.
//!
//! Invariants:
//! - A key stands for exactly one actor, whatever a client claims about itself.
//! - A credential that belongs to somebody never acts under the name of another user.

use quorumfs_proto::journal::{Actor, Door, NamedActor, Origin, Person, Principal};
use quorumfs_proto::session_client::ClientKind;
use quorumfs_proto::token_role::TokenRole;
use quorumfs_proto::{SessionId, Sha256, codec};

use crate::apply::writer::RowWriter;
use crate::fault::StorageFault;
use crate::journal::tables::{ActorKey, JournalActors};
use crate::people::Holding;
use crate::tables::Sessions;
use crate::tokens::TokenId;
use crate::view::View;

/// The longest host name, as in DNS.
const HOST_BYTES_MAX: usize = 255;
/// The name of a token that was revoked while its request was in flight. The actor still has its ID.
const REVOKED: &str = "revoked token";

/// An actor with its names, before a user ID is considered.
pub(super) struct Sender {
    named: NamedActor,
    /// Whether its credential stands for a whole machine, so that a user ID tells who was at work.
    serves_anybody: bool,
}

impl View {
    /// Returns the actor of a command of `session`. `stated` is missing from an entry that the leader built
    /// before the journal's level.
    pub(super) fn actor_of(&self, session: SessionId, stated: Option<&Actor>) -> Result<Actor, StorageFault> {
        if let Some(actor) = stated.filter(|actor| actor.door != Door::Mount) {
            return Ok(actor.clone());
        }
        let client = self.get::<Sessions>(&session)?.map(|record| record.client);
        let client = client.unwrap_or_default();
        let (principal, door) = match (stated, self.session_token(session)) {
            (Some(actor), _) => (actor.principal.clone(), actor.door),
            (None, Some(token)) => (Principal::Token(token.0), Door::Mount),
            (None, None) if client.kind == ClientKind::Node => (Principal::Nobody, Door::Rest),
            (None, None) => (Principal::Nobody, Door::Mount),
        };
        let origin = Origin {
            machine: client.origin.map(|origin| origin.machine),
            host: client.host,
            address: stated.and_then(|actor| actor.origin.address),
            mount: client.identity,
        };
        Ok(Actor {
            principal,
            door,
            origin,
        })
    }

    pub(super) fn sender(&self, mut actor: Actor) -> Result<Sender, StorageFault> {
        if let Some(host) = &mut actor.origin.host {
            shorten(host, HOST_BYTES_MAX);
        }
        let (user, credential_name, serves_anybody) = match actor.principal {
            Principal::Token(id) => {
                let id = TokenId(id);
                let user = self.user_of_token(id);
                let is_unbound = self
                    .mount_token(id)
                    .is_some_and(|token| token.scope.owner.is_none());
                let name = self.name_of_token(id)?.unwrap_or_else(|| REVOKED.into());
                (user, Some(name), is_unbound && user.is_none())
            }
            Principal::Link { issuer, .. } => {
                let creator = match self.user_of_token(TokenId(issuer)) {
                    Some(user) => Some(user.into()),
                    None => self.credential(TokenId(issuer))?.map(|token| match token.role {
                        // Administrators without a token of their own share this one.
                        TokenRole::ShareLinks => "administrator".into(),
                        _ => token.name,
                    }),
                };
                (None, creator, false)
            }
            Principal::Nobody | Principal::Certificate(_) | Principal::AdminToken(_) => (None, None, true),
            Principal::Cluster => (None, None, false),
        };
        let person = user.map(|name| self.person_called(name, true));
        Ok(Sender {
            serves_anybody: serves_anybody && actor.door == Door::Mount,
            named: NamedActor {
                actor,
                uid: None,
                person,
                credential_name,
            },
        })
    }

    fn person_called(&self, name: &str, is_verified: bool) -> Person {
        Person {
            name: name.into(),
            account: self.summary.people.users.get(name).map(|user| user.account.0),
            is_verified,
        }
    }

    /// Gives the user in `named` today's name, unless that user has been removed.
    pub(crate) fn update_names(&self, named: &mut NamedActor) {
        if let Some(person) = &mut named.person
            && let Some(name) = person.account.and_then(|id| self.user_of_token(TokenId(id)))
        {
            person.name = name.into();
        }
        if let Principal::Link { issuer, .. } = named.actor.principal
            && let Some(creator) = self.user_of_token(TokenId(issuer))
        {
            named.credential_name = Some(creator.into());
        }
    }

    fn user_of_token(&self, token: TokenId) -> Option<&str> {
        let (name, _, holding) = self.summary.people.holder(token)?;
        // The heir of a removed user's links has not made what comes through them.
        (!matches!(holding, Holding::Links(..))).then_some(name)
    }

    fn name_of_token(&self, id: TokenId) -> Result<Option<String>, StorageFault> {
        if let Some(token) = self.mount_token(id) {
            return Ok(Some(token.name.clone()));
        }
        if let Some(job) = self.backup_job(id) {
            return Ok(Some(job.settings.name.clone()));
        }
        Ok(self.credential(id)?.map(|credential| credential.name))
    }
}

impl RowWriter {
    /// Returns the key of `sender` with `uid`, and stores that actor if it is new.
    pub(super) fn store_actor(
        &mut self,
        sender: &Sender,
        uid: Option<u32>,
    ) -> Result<ActorKey, StorageFault> {
        let mut named = sender.named.clone();
        named.uid = uid;
        // Root is the same on every machine, and is nobody in particular.
        if let Some(uid) = uid.filter(|uid| sender.serves_anybody && *uid != 0) {
            let people = &self.summary.people;
            named.person = match people.user_with(uid) {
                Some(name) => Some(self.person_called(name, false)),
                None => people.former_users.get(&uid).map(|name| Person {
                    name: name.clone(),
                    account: None,
                    is_verified: false,
                }),
            };
        }
        let Sha256([a, b, c, d, e, f, g, h, ..]) = Sha256::of(&codec::encode(&named));
        let mut key = ActorKey::from_be_bytes([a, b, c, d, e, f, g, h]);
        while let Some(stored) = self.get::<JournalActors>(&key)? {
            if stored == named {
                return Ok(key);
            }
            key = key.wrapping_add(1);
        }
        self.put::<JournalActors>(&key, &named);
        Ok(key)
    }
}

/// Cuts `text` to at most `bytes_max` bytes, between two characters.
pub(super) fn shorten(text: &mut String, bytes_max: usize) {
    text.truncate(text.floor_char_boundary(bytes_max));
}
