//! The record of a credential: the entries of 0.6.0 and the new entry give the same one, at either level.

use quorumfs_proto::command::NewKind;
use quorumfs_proto::scope::{Owner, Scope};
use quorumfs_proto::token_role::{TokenRole, VolumePurpose};
use quorumfs_proto::*;

use super::people::{edit, user_at};
use super::support::*;
use crate::identities::{Ancestor, Identities, InvitationRecord, Provenance};
use crate::people::{Draft, Holder, Holding};
use crate::store::overlay::KeyRange;
use crate::tables::{Rows, Tokens};
use crate::tokens::layouts::Stored;
use crate::tokens::tables::{ContactKeys, LimitedTokens, MountTokens, TokenOwners};
use crate::*;

const ID: TokenId = TokenId(1);
const ACCOUNT: TokenId = TokenId(9);
const OWNER: Owner = Owner { uid: 7, gid: 8 };
const SECRET: Sha256 = Sha256([2; 32]);
const KEY: Sha256 = Sha256([3; 32]);
const CLUSTER_KEY: ClusterKey = ClusterKey([4; 32]);
/// The first inode that a new node creates.
const DIRECTORY: InodeNumber = InodeNumber(2);

/// Returns a node at `level` that has a directory and the user `anna`.
fn node_at(level: u32) -> Node {
    let mut node = Node::with_sessions(1);
    node.apply(LogBody::RaiseFeatureLevel { level });
    assert_eq!(
        node.entry(create(InodeNumber::ROOT, "d", NewKind::Directory)),
        DIRECTORY
    );
    edit(&mut node, |draft| {
        draft.set_user("anna", Some(user_at(draft.view(), OWNER, ACCOUNT, "d")))
    });
    node
}

/// A step by which 0.6.0 creates a token.
#[derive(Clone)]
enum Step {
    Entry(Box<LogBody>),
    /// Gives `ID` to `anna`, with the entry of the node's level.
    Give(Holding),
}

impl From<LogBody> for Step {
    fn from(body: LogBody) -> Step {
        Step::Entry(Box::new(body))
    }
}

fn take_steps(node: &mut Node, steps: &[Step]) {
    for step in steps {
        match step.clone() {
            Step::Entry(body) => apply_all(node, [*body]),
            Step::Give(holding) => edit(node, |draft| {
                draft.give_token(ID, &of_anna(holding).unwrap()).unwrap()
            }),
        }
    }
}

fn apply_all(node: &mut Node, bodies: impl IntoIterator<Item = LogBody>) {
    for body in bodies {
        assert_eq!(node.apply(body.clone()).result, ApplyResult::Done, "{body}");
    }
}

fn creation(id: TokenId, credential: &Credential) -> LogBody {
    LogBody::CreateCredential {
        id,
        credential: Box::new(credential.clone()),
        hold: None,
        cluster_key: CLUSTER_KEY,
    }
}

/// Returns the record of `ID` without its time, which depends on the entry's position.
fn record(node: &Node) -> Credential {
    let found = node.view().credential(ID).unwrap().unwrap();
    assert!(found.created > Timestamp::default());
    Credential {
        created: Timestamp::default(),
        ..found
    }
}

fn provenance() -> Provenance {
    Provenance(vec![Ancestor::Node(1, "a".into())])
}

fn token(name: &str, scope: TokenScope) -> Token {
    Token {
        secret: SECRET,
        name: name.into(),
        scope,
        directory: Vec::new(),
        created: Timestamp::default(),
        expires: None,
    }
}

fn mount_creation(text: &str, is_read_only: bool, owner: Option<Owner>) -> LogBody {
    LogBody::CreateMountToken {
        id: ID,
        token: MountToken {
            secret: SECRET,
            name: text.into(),
            directory: vec![name("d")],
            scope: Scope {
                root: DIRECTORY,
                is_read_only,
                owner,
            },
            created: Timestamp::default(),
            expires: Some(Timestamp::from_seconds(99)),
        },
        cluster_key: CLUSTER_KEY,
    }
}

fn mount_credential(text: &str, scope: TokenScope) -> Credential {
    Credential {
        directory: vec![name("d")],
        reach: TokenReach::Mount { root: DIRECTORY },
        expires: Some(Timestamp::from_seconds(99)),
        ..Credential::new(SECRET, text.into(), scope)
    }
}

fn of_anna(holding: Holding) -> Option<Holder> {
    Some(Holder {
        account: ACCOUNT,
        holding,
    })
}

/// Returns each kind of credential, with the entries by which 0.6.0 creates it.
fn kinds() -> Vec<(Credential, Vec<Step>)> {
    let recorded = Step::from(LogBody::SetProvenance {
        id: ID,
        provenance: provenance(),
    });
    vec![
        (
            Credential {
                role: TokenRole::Worker { name: "b".into() },
                provenance: provenance(),
                contact_key: Some(KEY),
                ..Credential::new(SECRET, "volumes of b".into(), TokenScope::Admin)
            },
            vec![
                LogBody::SetToken {
                    id: ID,
                    token: Some(token("volumes of b", TokenScope::Admin)),
                }
                .into(),
                recorded.clone(),
                LogBody::SetContactKey { id: ID, key: KEY }.into(),
            ],
        ),
        (
            Credential {
                reach: TokenReach::OwnDirectories,
                ..Credential::new(SECRET, "limited".into(), TokenScope::Read)
            },
            vec![
                LogBody::SetLimitedToken {
                    id: ID,
                    token: token("limited", TokenScope::Read),
                }
                .into(),
            ],
        ),
        (
            Credential {
                owner: Some(OWNER),
                user: of_anna(Holding::Api),
                provenance: provenance(),
                ..Credential::new(SECRET, "script".into(), TokenScope::Write)
            },
            vec![
                LogBody::SetTokenWithOwner {
                    id: ID,
                    token: token("script", TokenScope::Write),
                    owner: OWNER,
                }
                .into(),
                Step::Give(Holding::Api),
                recorded.clone(),
            ],
        ),
        (
            Credential {
                role: TokenRole::Volume {
                    worker: "b".into(),
                    purpose: VolumePurpose::LaterUse,
                },
                provenance: provenance(),
                ..mount_credential("volume on b for later use", TokenScope::Write)
            },
            vec![
                mount_creation("volume on b for later use", false, None).into(),
                recorded,
            ],
        ),
        (
            Credential {
                owner: Some(OWNER),
                user: of_anna(Holding::Mount(None)),
                ..mount_credential("laptop", TokenScope::Read)
            },
            vec![
                mount_creation("laptop", true, Some(OWNER)).into(),
                Step::Give(Holding::Mount(None)),
            ],
        ),
    ]
}

fn has_rows<R: Rows>(node: &Node) -> bool {
    let keys = node.view().collect_keys::<R>(KeyRange::prefix(R::PREFIX), 1);
    !keys.unwrap().is_empty()
}

fn is_whole(node: &Node) -> bool {
    let view = node.view();
    matches!(view.get::<Tokens>(&ID).unwrap(), Some(Stored::Whole(_)))
        || matches!(view.get::<MountTokens>(&ID).unwrap(), Some(Stored::Whole(_)))
}

#[test]
fn old_entries_and_the_new_one_give_the_same_record() {
    for (credential, entries) in kinds() {
        let mut new = node_at(level::CREDENTIALS);
        apply_all(&mut new, [creation(ID, &credential)]);
        assert_eq!(record(&new), credential);
        // The level may be raised at any point between the old entries.
        for raised_after in 0..=entries.len() {
            let mut old = node_at(level::OLDEST);
            let (before, after) = entries.split_at(raised_after);
            take_steps(&mut old, before);
            assert!(!is_whole(&old));
            old.apply(LogBody::RaiseFeatureLevel {
                level: level::CREDENTIALS,
            });
            take_steps(&mut old, after);
            assert_eq!(record(&old), credential, "raised after {raised_after}");
            // A record in the old form derives its user, so giving it to one does not rewrite it.
            let is_rewritten = after.iter().any(|step| matches!(step, Step::Entry(_)));
            assert_eq!(is_whole(&old), is_rewritten);
            let view = old.view();
            assert_eq!(
                view.people().users["anna"].tokens,
                new.view().people().users["anna"].tokens
            );
            assert_eq!(view.provenance(ID).unwrap(), credential.provenance);
            assert_eq!(view.token(ID).unwrap().is_none(), credential.is_for_mounts());
            assert_eq!(view.is_mount_token_ready(ID), new.view().is_mount_token_ready(ID));
            check_invariants(&view);
        }
    }
}

#[test]
fn changed_record_keeps_its_facts_and_leaves_no_old_row() {
    for (credential, entries) in kinds() {
        let mut node = node_at(level::OLDEST);
        take_steps(&mut node, &entries);
        let invitation = InvitationRecord {
            secret: SECRET,
            node: None,
            created: Timestamp::default(),
            expires: Timestamp::default(),
            redeemed_by: Some([5; 32]),
        };
        let redemption = LogBody::ChangeIdentities(Box::new(Identities {
            epoch: 1,
            invitations: [(ID, invitation)].into(),
            ..Identities::default()
        }));
        let raise = LogBody::RaiseFeatureLevel {
            level: level::CREDENTIALS,
        };
        apply_all(&mut node, [raise, redemption]);
        let secret = Sha256([5; 32]);
        assert_eq!(record(&node), Credential { secret, ..credential });
        assert!(is_whole(&node));
        let view = node.view();
        assert!(view.mount_token(ID).is_none_or(|token| token.secret == secret));
        assert!(!view.contains::<TokenOwners>(&ID).unwrap());
        assert!(!has_rows::<LimitedTokens>(&node) && !has_rows::<ContactKeys>(&node));
        assert!(!has_rows::<crate::identities::tables::Provenances>(&node));
    }
}

#[test]
fn creation_is_whole_or_has_no_effect() {
    let personal = Credential {
        user: of_anna(Holding::Api),
        ..Credential::new(SECRET, "script".into(), TokenScope::Write)
    };
    let rejection = |error| ApplyResult::Outcome(Err(error));
    let mut early = node_at(level::OLDEST);
    assert_eq!(
        early.apply(creation(ID, &personal)).result,
        rejection(FsError::NotSupported)
    );

    let mut node = node_at(level::CREDENTIALS);
    let mut removal = Draft::new(node.view());
    removal.set_user("anna", None);
    apply_all(
        &mut node,
        [
            creation(ID, &personal),
            creation(ID, &personal),
            creation(TokenId(2), &personal),
        ],
    );
    let people_before = node.view().people();
    assert_eq!(people_before.epoch, 3);
    let of_team = Credential {
        user: of_anna(Holding::Mount(Some("office".into()))),
        ..mount_credential("laptop", TokenScope::Write)
    };
    let mut of_nobody = mount_credential("laptop", TokenScope::Write);
    of_nobody.user = Some(Holder {
        account: TokenId(8),
        holding: Holding::Mount(None),
    });
    for (id, credential, error) in [
        (ID, mount_credential("desk", TokenScope::Write), FsError::Exists),
        (TokenId(3), personal, FsError::NoSpace),
        (TokenId(3), of_team, FsError::AccessDenied),
        (TokenId(3), of_nobody, FsError::AccessDenied),
    ] {
        assert_eq!(node.apply(creation(id, &credential)).result, rejection(error));
        assert_eq!(node.view().people(), people_before);
        assert_eq!(node.view().credential(TokenId(3)).unwrap(), None);
    }
    // This change was decided before the user had the tokens, and would revoke them.
    assert_eq!(
        node.apply(removal.into_entry().unwrap()).result,
        rejection(FsError::Stale)
    );
}

#[test]
fn record_follows_its_token_to_an_heir() {
    let mut node = node_at(level::CREDENTIALS);
    let personal = Credential {
        user: of_anna(Holding::Api),
        ..Credential::new(SECRET, "script".into(), TokenScope::Write)
    };
    let heir = TokenId(8);
    let holding = Holding::Links(OWNER, Default::default());
    apply_all(&mut node, [creation(ID, &personal)]);
    let without_token = user_at(&node.view(), OWNER, heir, "d");
    let mut ben = without_token.clone();
    ben.tokens.insert(ID, holding.clone());
    edit(&mut node, |draft| {
        draft.set_user("anna", None);
        draft.set_user("ben", Some(ben));
    });
    assert_eq!(
        record(&node).user,
        Some(Holder {
            account: heir,
            holding
        })
    );
    let account = node.view().token(heir).unwrap().unwrap();
    assert_eq!(account.user.map(|holder| holder.holding), Some(Holding::Account));
    edit(&mut node, |draft| draft.set_user("ben", Some(without_token)));
    assert_eq!(node.view().credential(ID).unwrap(), None);
}
