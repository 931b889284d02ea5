//! Gives the administration of mounts access to the leader's contacts with sessions. Nothing here changes a contact.

use std::net::SocketAddr;
use std::time::Duration;

use quorumfs_proto::SessionId;

use super::SessionTracker;
use crate::connection_info::Connection;

impl SessionTracker {
    /// Returns each session that has called this leader recently, with its address and the time since its last call.
    pub fn last_contacts(&self) -> Vec<(SessionId, Option<SocketAddr>, Duration)> {
        let contacts = self.contacts.lock();
        Vec::from_iter(contacts.iter().map(|(session, contact)| {
            let address = contact.connection.as_ref().and_then(Connection::peer);
            (*session, address, contact.at.elapsed())
        }))
    }

    /// Asks the client of `session` for a keep-alive, whose response tells it the state of its session.
    pub fn request_keep_alive(&self, session: SessionId) {
        let contacts = self.contacts.lock();
        if let Some(nudges) = contacts
            .get(&session)
            .and_then(|contact| contact.nudges.upgrade())
        {
            // If the channel is full, a request is already pending.
            let _ = nudges.try_send(());
        }
    }
}
