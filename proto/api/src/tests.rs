//! Checks the rules that let releases understand each other.

use serde_json::{from_value, json};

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
    assert!(matches!(from_value(json!("new")), Ok(RestoreAction::Unknown)));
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
