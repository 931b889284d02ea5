//! Tables of what `stolen` decides for one cluster.

use quorumfs_api::access::{CredentialView, LINK_SCOPE, PASSWORD_SCOPE, TokenView};
use quorumfs_api::machines::MachineView;
use quorumfs_proto::token_role::{TokenRole, VolumePurpose};
use serde_json::{from_value, json};

use super::decision::{Decision, decide};
use super::inventory::Inventory;

const BEFORE: &str = "2027-01-01T00:00:00Z";
const THEFT: &str = "2027-01-02T00:00:00Z";
const AFTER: &str = "2027-01-03T00:00:00Z";

fn held(kind: &str, id: &str) -> CredentialView {
    CredentialView {
        kind: kind.into(),
        id: id.into(),
        ..CredentialView::default()
    }
}

fn machine(id: &str, names: &[&str], credentials: Vec<CredentialView>) -> MachineView {
    MachineView {
        id: Some(id.into()),
        names: names.iter().map(ToString::to_string).collect(),
        hosts: vec![names[0].into()],
        credentials,
        ..MachineView::default()
    }
}

/// Returns a token whose name is no machine's, and that was created through the tokens `creators`.
fn token(id: &str, created: &str, creators: &[&str]) -> TokenView {
    TokenView {
        id: id.into(),
        name: format!("the {id}"),
        scope: "write".into(),
        created: created.into(),
        created_by: creators.iter().map(|id| held("token", id)).collect(),
        ..TokenView::default()
    }
}

fn password(id: &str, user: &str) -> TokenView {
    TokenView {
        scope: PASSWORD_SCOPE.into(),
        user: Some(user.into()),
        ..token(id, BEFORE, &[])
    }
}

/// Returns the nodes `a` and `b`, Anna's machine `desk`, and the machine `nuc`, which was invited as
/// `worker1`.
fn cluster() -> Inventory {
    let members: Vec<_> = [(1, "a.x.org:1"), (2, "b.x.org:1")]
        .map(|(slot, address)| json!({"slot": slot, "incarnation": "", "grpc_address": address, "http_address": "", "voter": true}))
        .into();
    let invited = TokenRole::WorkerInvitation {
        name: "worker1".into(),
    };
    Inventory {
        own: Some("0a".into()),
        members: from_value(json!(members)).unwrap(),
        machines: vec![
            machine("0a", &["a.x.org"], vec![held("node", "1")]),
            machine("0b", &["b.x.org"], vec![held("node", "2")]),
            machine("0d", &["desk"], vec![held("token", "home")]),
            machine("0e", &["nuc", "worker1"], vec![held("token", "worker")]),
        ],
        certificates: from_value(json!([
            {"key": "k1", "name": "a.x.org", "role": "node", "slot": 1, "revoked": false, "created_by": []},
            {"key": "k2", "name": "b.x.org", "role": "node", "slot": 2, "revoked": false, "created_by": []},
            {"key": "k3", "name": "tv", "role": "mount", "revoked": false, "created_by": [{"kind": "node", "id": "2", "name": "b.x.org"}]},
        ]))
        .unwrap(),
        tokens: vec![
            TokenView {
                mount: true,
                user: Some("anna".into()),
                ..token("home", BEFORE, &[])
            },
            password("anna", "anna"),
            password("ben", "ben"),
            TokenView {
                role: TokenRole::Worker { name: "worker1".into() },
                // The invitation was revoked when it was used.
                created_by: vec![CredentialView {
                    role: invited.clone(),
                    ..held("token", "used")
                }],
                ..token("worker", BEFORE, &[])
            },
            TokenView {
                role: TokenRole::Volume {
                    worker: "nuc".into(),
                    purpose: VolumePurpose::Shared,
                },
                ..token("volume", BEFORE, &[])
            },
            TokenView {
                role: invited,
                ..token("invitation", BEFORE, &[])
            },
            TokenView {
                name: "volumes of nuc".into(),
                ..token("namesake", BEFORE, &[])
            },
            token("early", BEFORE, &["worker"]),
            token("late", AFTER, &["worker"]),
            token("indirect", AFTER, &["worker", "early"]),
            TokenView {
                scope: LINK_SCOPE.into(),
                ..token("link", AFTER, &["worker"])
            },
        ],
        ..Inventory::default()
    }
}

fn run(inventory: &Inventory, machine: &str, at: Option<&str>, keep: &str) -> anyhow::Result<Decision> {
    let keep: Vec<String> = keep.split_whitespace().map(String::from).collect();
    decide(inventory, machine, at.map(|time| time.parse().unwrap()), &keep)
}

/// Returns the IDs of the tokens and keys that end.
fn revoked(decision: &Decision) -> String {
    let tokens = decision.plan.tokens.iter().map(|token| token.id.as_str());
    let keys = decision.plan.certificates.iter().map(|found| found.key.as_str());
    tokens.chain(keys).collect::<Vec<_>>().join(" ")
}

/// Returns the IDs that the user is told to revoke or keep.
fn undecided(decision: &Decision) -> &str {
    let mut doubts = decision.plan.doubts.iter();
    let ids = doubts.find_map(|doubt| doubt.split_once("--keep ")?.1.strip_suffix('`'));
    ids.unwrap_or_default()
}

#[test]
fn theft_ends_what_the_machine_has_and_has_created() {
    let cluster = cluster();
    // The machine, `--at`, `--keep`, what is revoked, and what is left to the user.
    for (machine, at, keep, ends, asks) in [
        ("desk", None, "", "home anna", ""),
        ("0D", None, "", "home anna", ""),
        ("tv", None, "", "k3", ""),
        ("b", None, "", "anna ben k2 k3", ""),
        ("2", Some(THEFT), "", "anna ben k2 k3", ""),
        (
            "nuc",
            None,
            "",
            "worker volume invitation link",
            "early,late,indirect",
        ),
        (
            "nuc",
            None,
            "early late",
            "worker volume invitation link",
            "indirect",
        ),
        (
            "nuc",
            None,
            "link",
            "worker volume invitation",
            "early,late,indirect",
        ),
        ("nuc", Some(THEFT), "", "worker volume invitation late link", ""),
        ("nuc", Some(THEFT), "late", "worker volume invitation link", ""),
        (
            "nuc",
            Some(BEFORE),
            "",
            "worker volume invitation early late indirect link",
            "",
        ),
        (
            "nuc",
            Some(THEFT),
            "worker",
            "worker volume invitation late link",
            "",
        ),
    ] {
        let decision = run(&cluster, machine, at, keep).unwrap();
        let case = format!("{machine} at {at:?}, keeping {keep:?}");
        assert_eq!(revoked(&decision), ends, "{case}");
        assert_eq!(undecided(&decision), asks, "{case}");
        assert_eq!(decision.must_rotate, ends.contains("k2"), "{case}");
        assert_eq!(decision.plan.slot, ends.contains("k2").then_some(2), "{case}");
        assert!(decision.is_new && decision.has_work, "{case}");
    }
}

#[test]
fn creations_of_a_revoked_token_are_left_to_the_user() {
    for (created, at, keep, asks) in [
        (BEFORE, None, "", "orphan"),
        (BEFORE, None, "orphan", ""),
        (BEFORE, Some(THEFT), "", ""),
        (AFTER, Some(THEFT), "", "orphan"),
    ] {
        let mut cluster = cluster();
        cluster.tokens.push(token("orphan", created, &["gone"]));
        let decision = run(&cluster, "desk", at, keep).unwrap();
        assert_eq!(revoked(&decision), "home anna");
        assert_eq!(undecided(&decision), asks, "created {created}, at {at:?}");
    }
}

#[test]
fn repetition_does_only_what_is_left() {
    // When the remaining token was created, `--at`, whether a rotation is unfinished, and the expected
    // `has_work` and whether the token may be a replacement's.
    for (created, at, is_exposed, has_work, is_successor) in [
        (None, None, false, false, false),
        (None, None, true, false, false),
        (Some(BEFORE), None, false, true, false),
        (Some(AFTER), None, false, true, true),
        (Some(AFTER), Some(THEFT), false, true, true),
        (Some(AFTER), Some(AFTER), false, true, false),
    ] {
        let mut cluster = cluster();
        cluster.thefts.insert("attic".into(), THEFT.into());
        cluster.is_exposed = is_exposed;
        cluster.tokens.extend(created.map(|created| TokenView {
            name: "attic".into(),
            ..token("left", created, &[])
        }));
        let decision = run(&cluster, "attic", at, "").unwrap();
        let case = format!("created {created:?}, at {at:?}");
        assert!(!decision.is_new, "{case}");
        assert_eq!(decision.has_work, has_work, "{case}");
        assert_eq!(decision.must_rotate, is_exposed, "{case}");
        assert_eq!(decision.successor.is_some(), is_successor, "{case}");
    }
}

#[test]
fn unclear_name_changes_nothing() {
    let mut cluster = cluster();
    cluster.tokens.push(token("shared", BEFORE, &[]));
    for user in &mut cluster.machines[2..] {
        user.credentials.push(held("token", "shared"));
    }
    for (machine, keep, refusal) in [
        ("nobody", "", Some("no node, certificate or token belongs")),
        ("7", "", Some("no node, certificate or token belongs")),
        ("the shared", "", Some("`--keep 0d,0e`")),
        ("the shared", "0d", Some("`--keep 0e`")),
        ("the shared", "0d 0e", None),
    ] {
        match (run(&cluster, machine, None, keep), refusal) {
            (Ok(decision), None) => assert_eq!(revoked(&decision), "shared"),
            (Err(error), Some(text)) => assert!(error.to_string().contains(text), "{error}"),
            (result, _) => panic!(
                "{machine}, keeping {keep:?}: {:?}",
                result.map(|found| revoked(&found))
            ),
        }
    }
}
