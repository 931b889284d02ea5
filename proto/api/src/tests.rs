//! Checks the rules that let releases understand each other.

use serde_json::{from_value, json};

use crate::access::TokenView;
use crate::decode;
use crate::files::{DurabilityChange, DurabilityView};
use crate::healing::AuditOutcome;
use crate::health::ClusterState;
use crate::membership::{RemoveRequest, SetMemberRequest};
use crate::snapshots::{RestoreAction, ScheduleView, SnapshotsView};
use crate::status::StatusReport;

#[test]
fn missing_fields_are_not_zero() {
    let settings = json!({"durability": "close"});
    assert_eq!(
        json!(decode::<DurabilityView>(settings.clone()).unwrap()),
        settings
    );
    let token = json!({"id": "1", "name": "a", "scope": "read", "directory": "", "created": ""});
    assert!(decode::<TokenView>(token).unwrap().ready);
}

#[test]
fn released_names_are_read() {
    let mut status = json!(StatusReport::default());
    status.as_object_mut().unwrap().remove("health");
    assert_eq!(decode::<StatusReport>(status.clone()).unwrap().health, None);
    status["judgement"] = json!({"state": "attention", "sentence": "", "reasons": [], "notices": [], "may_fail": 0, "removed": false});
    let health = decode::<StatusReport>(status).unwrap().health.unwrap();
    assert_eq!((health.state, health.survives), (ClusterState::Degraded, None));
}

#[test]
fn unknown_values_are_read() {
    let mut status = json!(StatusReport::default());
    status["role"] = json!("new");
    status["clock"] = json!({"state": "new"});
    decode::<StatusReport>(status).unwrap();
    assert_eq!(
        decode::<AuditOutcome>(json!("new")).unwrap(),
        AuditOutcome::Undecided
    );
    assert!(matches!(decode(json!("new")), Ok(RestoreAction::Unknown)));
}

#[test]
fn only_requests_reject_unknown_fields() {
    let schedule = json!({"minutes": 1, "hours": 2, "days": 3, "weeks": 4});
    let all: SnapshotsView = decode(json!({"snapshots": [], "schedule": schedule})).unwrap();
    assert_eq!(all.schedule.days, 3);
    assert!(from_value::<ScheduleView>(schedule).is_err());
    assert!(from_value::<DurabilityChange>(json!({"eviction_s": null})).is_err());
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
