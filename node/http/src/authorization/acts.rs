//! Records successful administrative requests in the journal. [`Route::is_act`] decides which ones.
//!
//! Invariants:
//! - An act has only the route, the parameters in its path, and the handler's [`ActNote`]. The query, the
//!   headers and the body may have secrets.
//! - A file's name appears only in [`Act::path`], where a purge finds it.
//! - A failure to record never fails the request, and delays it by at most [`WAIT_MAX`].

use std::time::Duration;

use axum::extract::Request;
use quorumfs_api::endpoints::{Recorded, Route};
use quorumfs_metadata::LogBody;
use quorumfs_node_cluster::administration::{AdminRequest, ask_leader};
use quorumfs_node_gateway::files::authorship::ActNote;
use quorumfs_node_gateway::files::path::decode_names;
use quorumfs_node_shared::node::Node;
use quorumfs_proto::journal::{Act, Actor};
use quorumfs_proto::{Name, level};
use tracing::warn;

/// How long a response waits for the commit of its act.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// How long the attempts go on while there is no leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of a subject. An act is stored even on a full disk.
const SUBJECT_BYTES_MAX: usize = 512;

/// A request that becomes an act if it succeeds.
pub(super) struct PendingAct {
    actor: Actor,
    act: Act,
}

impl PendingAct {
    /// Returns the act of `request`, which `actor` has sent to `route`, if it is one.
    pub(super) fn of(route: &Route, request: &Request, actor: &Actor) -> Option<PendingAct> {
        route.is_act().then(|| PendingAct {
            actor: actor.clone(),
            act: act_in_url(route, request.method().as_str(), request.uri().path()),
        })
    }

    /// Commits the act of a request that has succeeded, and whose handler has left `note`.
    pub(super) async fn record(self, node: &Node, note: Option<ActNote>) {
        let PendingAct { actor, act } = self;
        let (Some(parts), Some(act)) = (node.parts(), completed(act, note)) else {
            return;
        };
        if parts.context.feature_level() < level::JOURNAL {
            return;
        }
        let context = parts.context.clone();
        let recording = quorumfs_runtime::spawn(async move {
            let route = act.route.clone();
            let request = AdminRequest::Commit(LogBody::RecordAct(Box::new(actor), Box::new(act)));
            if let Err(error) = ask_leader(&context, request, LEADER_TIMEOUT).await {
                warn!(route, %error, "an administrative request has succeeded, but may be missing from the journal");
            }
        });
        if parts.health.why_no_leader().is_none() {
            // The task goes on, and reports its failure.
            let _ = tokio::time::timeout(WAIT_MAX, recording).await;
        }
    }
}

/// Returns the act of a request to `route` for the percent-encoded `url_path`.
fn act_in_url(route: &Route, method: &str, url_path: &str) -> Act {
    let mut act = Act {
        route: format!("{method} {}", route.path),
        subject: String::new(),
        path: None,
    };
    if route.recorded == Recorded::WithoutSubject {
        return act;
    }
    let mut parameters = Vec::new();
    let mut rest = url_path;
    for pattern in route.path.split('/') {
        if Route::is_placeholder(pattern, "path") {
            act.path = decode_names(rest).ok();
            break;
        }
        let (segment, later) = rest.split_once('/').unwrap_or((rest, ""));
        if pattern.starts_with('{') {
            let names = decode_names(segment).ok();
            let decoded = names.and_then(|names| names.first().map(Name::to_string));
            parameters.push(decoded.unwrap_or_else(|| segment.to_string()));
        }
        rest = later;
    }
    act.subject = parameters.join(" ");
    act
}

/// Returns `act` with its handler's `note`, unless nothing was changed.
fn completed(mut act: Act, note: Option<ActNote>) -> Option<Act> {
    match note {
        None | Some(ActNote::AsInUrl) => {}
        Some(ActNote::About { subject, path }) => {
            act.subject = subject;
            act.path = path.or(act.path);
        }
        Some(ActNote::Unchanged) => return None,
    }
    let end = act.subject.floor_char_boundary(SUBJECT_BYTES_MAX);
    act.subject.truncate(end);
    Some(act)
}

#[cfg(test)]
mod tests {
    use quorumfs_api::endpoints::{CreateShare, JoinGroup, PurgePath, SetQuota};

    use super::*;

    fn act(route: &str, subject: &str, path: Option<&str>) -> Act {
        Act {
            route: route.into(),
            subject: subject.into(),
            path: path.map(|path| decode_names(path).unwrap()),
        }
    }

    #[test]
    fn parameters_are_the_subject_and_files_the_path() {
        assert_eq!(
            act_in_url(JoinGroup::ROUTE, "PUT", "/groups/b%C3%BCro/members/anna"),
            act("PUT /groups/{name}/members/{user}", "büro anna", None)
        );
        for (url, path) in [("/quota/a/b%20c", "a/b%20c"), ("/quota/", ""), ("/quota", "")] {
            let expected = act("PUT /quota/{*path}", "", Some(path));
            assert_eq!(act_in_url(SetQuota::ROUTE, "PUT", url), expected);
        }
    }

    #[test]
    fn a_purge_does_not_name_its_path() {
        assert_eq!(
            act_in_url(PurgePath::ROUTE, "POST", "/snapshot-purge/office/secret"),
            act("POST /snapshot-purge/{*path}", "", None)
        );
    }

    #[test]
    fn the_handler_names_the_subject_or_withdraws_the_act() {
        let shared = act_in_url(CreateShare::ROUTE, "POST", "/shares/a");
        assert_eq!(
            completed(shared.clone(), Some(ActNote::named("x".repeat(600)))),
            Some(act("POST /shares/{*path}", &"x".repeat(512), Some("a")))
        );
        assert_eq!(completed(shared, Some(ActNote::Unchanged)), None);
    }
}
