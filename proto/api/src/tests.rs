//! Checks the rules that let releases understand each other.

use std::assert_matches;

use quorumfs_proto::token_role::{TokenRole, VolumePurpose};
use serde_json::{from_value, json};

use crate::access::{CredentialView, NewToken, Scope, TokenRequest, TokenView};
use crate::healing::AuditOutcome;
use crate::membership::{RemoveRequest, SetMemberRequest};
use crate::snapshots::{RestoreAction, ScheduleView, SnapshotsView};
use crate::status::StatusReport;

#[test]
fn unknown_values_are_read() {
    let mut status = json!(StatusReport::default());
    status["role"] = json!("new");
    status["clock"] = json!({"state": "new"});
    from_value::<StatusReport>(status).unwrap();
    assert_eq!(
        from_value::<AuditOutcome>(json!("new")).unwrap(),
        AuditOutcome::Undecided
    );
    assert_matches!(from_value(json!("new")), Ok(RestoreAction::Unknown));
}

#[test]
fn only_requests_reject_unknown_fields() {
    let schedule = json!({"minutes": 1, "hours": 2, "days": 3, "weeks": 4});
    let settings = json!({"lock_days": 0, "mounts_may_delete": false});
    let all: SnapshotsView =
        from_value(json!({"snapshots": [], "schedule": schedule, "settings": settings})).unwrap();
    assert_eq!(all.schedule.days, 3);
    assert!(from_value::<ScheduleView>(schedule).is_err());
}

#[test]
fn requests_omit_unused_fields() {
    let remove = json!({"slots": [4]});
    let set = json!({"slot": 4, "zone": null});
    assert_eq!(
        json!(from_value::<RemoveRequest>(remove.clone()).unwrap()),
        remove
    );
    assert_eq!(json!(from_value::<SetMemberRequest>(set.clone()).unwrap()), set);
}

#[test]
fn role_comes_from_the_name_only_if_the_node_states_none() {
    let mut token = json!(TokenView {
        name: "volumes of b".into(),
        created_by: vec![CredentialView {
            name: "invitation for volumes of b".into(),
            ..CredentialView::default()
        }],
        ..TokenView::default()
    });
    token["token"] = json!("qfs_1_2");
    for stated in [json!({"kind": "general"}), json!({"kind": "new", "new": 1})] {
        token["role"] = stated;
        let view = from_value::<NewToken>(token.clone()).unwrap().view;
        assert_eq!(view.role, TokenRole::General);
        assert_eq!(view.created_by[0].role, TokenRole::General);
    }
    token.as_object_mut().unwrap().remove("role");
    token["created_by"][0].as_object_mut().unwrap().remove("role");
    let view = from_value::<NewToken>(token).unwrap().view;
    assert_eq!(view.role, TokenRole::Worker { name: "b".into() });
    assert!(view.created_by[0].role.is_worker_invitation());
}

#[test]
fn request_needs_a_complete_role_or_none() {
    let role = TokenRole::Volume {
        worker: "b".into(),
        purpose: VolumePurpose::Attachment { digest: "12".into() },
    };
    let mut request = json!(TokenRequest::in_role(role.clone(), Scope::Write));
    assert_eq!(
        request["role"],
        json!({"kind": "volume", "machine": "b", "purpose": "attachment", "subject": "12"})
    );
    assert_eq!(
        from_value::<TokenRequest>(request.clone()).unwrap().role,
        Some(role)
    );
    for invalid in [
        json!({"kind": "new"}),
        json!({"kind": "worker"}),
        json!({"kind": "general", "new": 1}),
    ] {
        request["role"] = invalid;
        assert!(from_value::<TokenRequest>(request.clone()).is_err(), "{request}");
    }
    let plain: TokenRequest = from_value(json!({"name": "a", "scope": "read"})).unwrap();
    assert_eq!(json!(plain).get("role"), None);
}
