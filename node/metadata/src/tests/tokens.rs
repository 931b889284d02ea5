//! The tokens of the REST interface.

use quorumfs_proto::*;

use super::support::*;
use crate::*;

fn token(name: &str) -> Token {
    Token {
        secret: Sha256::of(name.as_bytes()),
        name: name.to_string(),
        scope: TokenScope::Read,
        directory: Vec::new(),
        created: Timestamp::default(),
        expires: None,
    }
}

fn set(node: &mut Node, id: u64, token: Option<Token>) -> ApplyResult {
    node.apply(LogBody::SetToken {
        id: TokenId(id),
        token,
    })
    .result
}

#[test]
fn tokens_are_made_replaced_and_removed() {
    let mut node = Node::at_newest_level(1);
    for id in 1..=3 {
        assert_eq!(set(&mut node, id, Some(token("first"))), ApplyResult::Done);
    }
    let too_many = ApplyResult::Outcome(Err(FsError::NoSpace));
    assert_eq!(set(&mut node, 4, Some(token("one more"))), too_many);
    assert_eq!(set(&mut node, 3, Some(token("other"))), ApplyResult::Done);
    let found = node.view().token(TokenId(3)).unwrap().unwrap();
    assert_eq!(found.name, "other");
    assert!(
        found.created > Timestamp::default(),
        "it has the time of its command"
    );
    assert_eq!(set(&mut node, 3, None), ApplyResult::Done);
    assert_eq!(node.view().token(TokenId(3)).unwrap(), None);
    assert_eq!(node.view().tokens().unwrap().len(), 2);
}

#[test]
fn a_cluster_from_before_tokens_is_open_until_it_has_one() {
    let mut new = Node::at_newest_level(1);
    assert!(!new.view().is_open_until_token().unwrap());
    set(&mut new, 1, Some(token("first")));
    let mut old = Node::new();
    for level in [2, level::NEWEST] {
        old.apply(LogBody::RaiseFeatureLevel { level });
        assert!(old.view().is_open_until_token().unwrap(), "at level {level}");
    }
    set(&mut old, 1, Some(token("first")));
    assert!(!old.view().is_open_until_token().unwrap());
    set(&mut old, 1, None);
    assert!(!old.view().is_open_until_token().unwrap(), "for good");
}

#[test]
fn below_its_level_no_token_is_kept() {
    let mut node = Node::with_sessions(1);
    set(&mut node, 1, Some(token("early")));
    assert!(node.view().tokens().unwrap().is_empty());
}

#[test]
fn contact_key_needs_its_level_and_ends_with_its_token() {
    let id = TokenId(1);
    let key = quorumfs_proto::Sha256::of(b"secret");
    let mut node = Node::new();
    for (level, expected) in [(level::MACHINES - 1, None), (level::MACHINES, Some(key))] {
        node.apply(LogBody::RaiseFeatureLevel { level });
        set(&mut node, id.0, Some(token("worker")));
        node.apply(LogBody::SetContactKey { id, key });
        assert_eq!(node.view().contact_key(id).unwrap(), expected);
    }
    set(&mut node, id.0, None);
    node.apply(LogBody::SetContactKey { id, key });
    assert_eq!(node.view().contact_key(id).unwrap(), None);
}

#[test]
fn owner_needs_its_level_and_ends_with_its_token() {
    let id = TokenId(1);
    let owner = scope::Owner { uid: 7, gid: 8 };
    let set_owned = |node: &mut Node| {
        let token = token("owned");
        node.apply(LogBody::SetTokenWithOwner { id, token, owner }).result
    };
    let mut node = Node::new();
    node.apply(LogBody::RaiseFeatureLevel {
        level: level::TEAMS - 1,
    });
    assert_eq!(
        set_owned(&mut node),
        ApplyResult::Outcome(Err(FsError::NotSupported))
    );
    assert!(node.view().tokens().unwrap().is_empty());

    node.apply(LogBody::RaiseFeatureLevel { level: level::TEAMS });
    for successor in [Some(token("plain")), None] {
        assert_eq!(set_owned(&mut node), ApplyResult::Done);
        assert_eq!(
            node.view().token(id).unwrap().and_then(|token| token.owner),
            Some(owner)
        );
        set(&mut node, id.0, successor);
        assert_eq!(node.view().token(id).unwrap().and_then(|token| token.owner), None);
    }
}

#[test]
fn links_have_a_limit_per_token_and_end_with_it() {
    let mut node = Node::at_newest_level(1);
    let share = |node: &mut Node, issuer, id, expires_s| {
        let link = Some(Link {
            expires: Timestamp::from_seconds(expires_s),
            ..Link::default()
        });
        let (issuer, id) = (TokenId(issuer), TokenId(id));
        node.apply(LogBody::SetLink { issuer, id, link }).result
    };
    let ids = |node: &Node| Vec::from_iter(node.view().links().unwrap().into_keys().map(|(_, id)| id.0));
    let refusal = |error| ApplyResult::Outcome(Err(error));
    assert_eq!(share(&mut node, 1, 10, i64::MAX), refusal(FsError::NotFound));
    for issuer in [1, 2] {
        set(&mut node, issuer, Some(token("issuer")));
    }
    for (issuer, id, expires_s) in [
        (1, 10, 0),
        (1, 11, i64::MAX),
        (1, 12, i64::MAX),
        (1, 13, i64::MAX),
        (1, 14, i64::MAX),
        (1, 15, i64::MAX),
        (2, 20, i64::MAX),
    ] {
        assert_eq!(share(&mut node, issuer, id, expires_s), ApplyResult::Done);
    }
    assert_eq!(share(&mut node, 1, 16, i64::MAX), refusal(FsError::NoSpace));
    assert_eq!(ids(&node), [11, 12, 13, 14, 15, 20]);
    assert_eq!(
        set(&mut node, 3, Some(token("not crowded out"))),
        ApplyResult::Done
    );
    set(&mut node, 1, None);
    assert_eq!(ids(&node), [20]);
}
