//! Decides to whom the journal attributes a command.
//!
//! Invariant: only a client with the role of a node may name a credential other than that of its connection.
//! Without TLS, every client that has no mount token has that role, as it has all other rights of a node.

use quorumfs_node_shared::roles::Role;
use quorumfs_proto::journal::{Actor, Attribution, Claims, Door, Origin, Principal};

/// Returns the attribution of a command with these `claims`, whose connection has `role` and `principal`.
pub(super) fn attribution(role: Role, principal: &Principal, claims: Claims) -> Attribution {
    let own = || Actor {
        principal: principal.clone(),
        door: Door::Mount,
        origin: Origin::default(),
    };
    Attribution {
        actor: claims.actor.filter(|_| role == Role::Node).unwrap_or_else(own),
        uids: claims.uids,
        is_on_reserve: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_may_name_another_actor() {
        let own = Principal::Certificate("laptop".into());
        let stated = Actor {
            principal: Principal::Token(7),
            door: Door::S3,
            origin: Origin::default(),
        };
        let claims = Claims {
            actor: Some(stated.clone()),
            uids: vec![(0, Some(1000))],
        };
        assert_eq!(attribution(Role::Node, &own, claims.clone()).actor, stated);
        for role in [Role::Mount, Role::Administrator] {
            let by = attribution(role, &own, claims.clone());
            assert_eq!((&by.actor.principal, by.actor.door), (&own, Door::Mount));
            assert_eq!(by.uid_at(0), Some(1000));
        }
        let by = attribution(Role::Node, &own, Claims::default());
        assert_eq!((by.uid_at(0), by.actor.principal), (None, own));
    }
}
