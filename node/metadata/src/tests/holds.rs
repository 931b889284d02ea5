//! Tests of the conditions under which a worker gets the token of a volume.

use quorumfs_proto::token_role::{Hold, TokenRole, VolumePurpose};
use quorumfs_proto::*;

use super::support::*;
use crate::*;

const GRANTED: ApplyResult = ApplyResult::Done;
const REFUSED: ApplyResult = ApplyResult::Outcome(Err(FsError::WouldBlock));
const CLUSTER_KEY: ClusterKey = ClusterKey([4; 32]);

fn credential(worker: &str, purpose: VolumePurpose) -> Credential {
    let role = TokenRole::Volume {
        worker: worker.into(),
        purpose,
    };
    let name = role.token_name().unwrap();
    Credential {
        role,
        reach: TokenReach::Mount {
            root: InodeNumber::ROOT,
        },
        ..Credential::new(Sha256([2; 32]), name, TokenScope::Write)
    }
}

fn holding(worker: &str, volume: &str) -> Credential {
    let digest = volume.into();
    credential(worker, VolumePurpose::Attachment { digest })
}

fn create_token(node: &mut Node, id: u64, credential: Credential, hold: Option<Hold>) -> ApplyResult {
    let body = LogBody::CreateCredential {
        id: TokenId(id),
        credential: Box::new(credential),
        hold,
        cluster_key: CLUSTER_KEY,
    };
    assert!(
        !LogCommand {
            stamp: Timestamp::default(),
            body: body.clone()
        }
        .takes_space()
    );
    let result = node.apply(body).result;
    assert_eq!(node.view().mount_token(TokenId(id)).is_some(), result == GRANTED);
    result
}

fn take(node: &mut Node, id: u64, worker: &str, volume: &str) -> ApplyResult {
    create_token(node, id, holding(worker, volume), Some(Hold::Take))
}

fn keep(node: &mut Node, id: u64, worker: &str, volume: &str) -> ApplyResult {
    create_token(node, id, holding(worker, volume), Some(Hold::Keep))
}

fn revoke(node: &mut Node, id: u64) {
    node.apply(LogBody::RemoveMountToken { id: TokenId(id) });
}

#[test]
fn volume_is_free_once_its_holder_has_no_token() {
    let node = &mut Node::at_newest_level(0);
    assert_eq!(take(node, 1, "a", "db"), GRANTED);
    assert_eq!(take(node, 2, "b", "db"), REFUSED);
    assert_eq!(take(node, 3, "b", "other"), GRANTED);
    assert_eq!(take(node, 4, "a", "db"), GRANTED);
    revoke(node, 1);
    assert_eq!(take(node, 2, "b", "db"), REFUSED);
    revoke(node, 4);
    assert_eq!(take(node, 2, "b", "db"), GRANTED);
    // A late repetition of the first entry does not bring the volume back.
    assert_eq!(take(node, 1, "a", "db"), REFUSED);
}

#[test]
fn only_the_sole_holder_keeps_a_volume() {
    let node = &mut Node::at_newest_level(0);
    assert_eq!(keep(node, 1, "a", "db"), REFUSED);
    assert_eq!(take(node, 1, "a", "db"), GRANTED);
    assert_eq!(keep(node, 2, "b", "db"), REFUSED);
    assert_eq!(keep(node, 2, "a", "db"), GRANTED);
    assert_eq!(create_token(node, 3, holding("b", "db"), None), GRANTED);
    assert_eq!(keep(node, 4, "a", "db"), REFUSED);
    // The repetition of an entry that has succeeded succeeds too.
    assert_eq!(keep(node, 2, "a", "db"), GRANTED);
    for id in 1..=3 {
        revoke(node, id);
    }
    assert_eq!(keep(node, 4, "a", "db"), REFUSED);
}

#[test]
fn other_purposes_hold_nothing() {
    let node = &mut Node::at_newest_level(0);
    let shared = credential("b", VolumePurpose::Shared);
    let invalid = ApplyResult::Outcome(Err(FsError::InvalidArgument));
    assert_eq!(create_token(node, 1, shared.clone(), Some(Hold::Take)), invalid);
    assert_eq!(create_token(node, 1, shared, None), GRANTED);
    let draft = credential("b", VolumePurpose::Draft { digest: "db".into() });
    assert_eq!(create_token(node, 2, draft, None), GRANTED);
    assert_eq!(take(node, 3, "a", "db"), GRANTED);
}

#[test]
fn holder_from_before_the_upgrade_excludes_others() {
    let node = &mut Node::with_sessions(0);
    node.apply(LogBody::RaiseFeatureLevel { level: level::OLDEST });
    node.apply(LogBody::CreateMountToken {
        id: TokenId(1),
        token: holding("a", "db").mount_token().unwrap(),
        cluster_key: CLUSTER_KEY,
    });
    node.apply(LogBody::RaiseFeatureLevel {
        level: level::CREDENTIALS,
    });
    assert_eq!(take(node, 2, "b", "db"), REFUSED);
    assert_eq!(keep(node, 2, "a", "db"), GRANTED);
}
