//! Reads the [journal](quorumfs_proto::journal), and decides what a request may learn of its actors.
//! [`sight`] decides on its names.
//!
//! Invariants:
//! - A page is unfiltered. A handler passes on a name from it only after [`Access::sight`] or its like, and
//!   an actor only as [`Access::actor_view`] returns it.
//! - Only administrators learn of machines, tokens and acts, or can select by them.

mod last_changes;
mod sight;

use quorumfs_api::actor::ActorView;
use quorumfs_proto::journal::{ActorName, Door, JournalPage, JournalQuery, NamedActor, Principal};
use quorumfs_proto::{Query, level};

use super::Access;
use crate::files::error::CallError;

pub(super) use self::sight::SeenJournal;

impl Access {
    /// Whether the request has the admin scope, and reaches all files.
    pub(crate) fn is_administrator(&self) -> bool {
        self.caller.has_admin_scope && self.reaches_everything()
    }

    /// Whether no name is hidden from the request, apart from those before its horizon.
    pub(crate) fn reaches_everything(&self) -> bool {
        let rights = &self.caller.rights;
        !rights.is_restricted() && rights.home.is_empty()
    }

    /// Returns a page with all names and actors. It has acts only for an administrator.
    pub(crate) async fn journal_page(&self, mut query: JournalQuery) -> Result<JournalPage, CallError> {
        // The leader of a cluster that is being upgraded may not know the query.
        if (self.caller.service.node.feature_level)() < level::JOURNAL {
            return Ok(JournalPage {
                next: query.beyond.unwrap_or_default(),
                is_end: true,
                ..JournalPage::default()
            });
        }
        query.with_acts &= self.is_administrator();
        Ok(*self.ask(Query::journal(query)).await?)
    }

    /// Returns what the request may know of `named`.
    pub(crate) fn actor_view(&self, named: &NamedActor) -> ActorView {
        if !self.is_administrator() {
            return ActorView {
                name: named.name(),
                ..ActorView::default()
            };
        }
        let origin = &named.actor.origin;
        ActorView {
            name: named.name(),
            user: named.person.as_ref().map(|person| person.name.clone()),
            credential: match &named.actor.principal {
                Principal::Certificate(name) => Some(name.clone()),
                Principal::Token(_) => named.credential_name.clone(),
                _ => None,
            },
            credential_id: named.credential_id(),
            machine: (origin.host.clone()).or_else(|| origin.address.map(|address| address.to_string())),
            machine_id: origin.machine.map(|id| id.to_string()),
            uid: named.uid,
            through: Some(door_name(named.actor.door).to_string()),
        }
    }

    /// Returns the actors that `text` selects. Others than administrators could otherwise guess machines and
    /// tokens, so they select only by the name that they see.
    pub(crate) fn actor_name(&self, text: &str) -> ActorName {
        if self.is_administrator() {
            ActorName::parse(text)
        } else {
            ActorName::Shown(text.to_string())
        }
    }
}

fn door_name(door: Door) -> &'static str {
    match door {
        Door::Mount => "mount",
        Door::Rest => "rest",
        Door::WebDav => "webdav",
        Door::S3 => "s3",
        Door::Link => "link",
        Door::Restore => "restore",
        Door::Undo => "undo",
    }
}
