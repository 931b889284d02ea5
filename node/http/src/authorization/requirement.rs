//! Turns the access that an endpoint declares into the permission that one request requires. Performs no I/O.
//!
//! Invariant: the router alone decides which endpoint a request is for. Only WebDAV, whose methods are not
//! declared, has its rules here.

use axum::extract::{MatchedPath, Request};
use axum::http::{Method, Uri};
use quorumfs_api::access::Scope;
use quorumfs_api::endpoints::{self, BackupJobs, RequiredAccess, Route};
use quorumfs_metadata::TokenScope;
use quorumfs_proto::Name;

use quorumfs_node_gateway::dav::destination;
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_gateway::files::names_of;
use quorumfs_node_gateway::rest::list::listed_directory;

/// What the router has found for a request.
#[derive(Clone, Copy, Debug)]
pub(super) enum Target {
    Declared(&'static Route),
    WebDav,
    /// No endpoint has this path and method. The request needs this access to be told so.
    Unserved(RequiredAccess),
}

/// The permission that a request requires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Requirement {
    /// Nothing.
    Nothing,
    /// A scope on this file or directory.
    Files(TokenScope, Vec<Name>),
    /// Like `Files`, but names match in any Unicode normalization form. The handler must check the resolved
    /// path again.
    FilesInAnyForm(TokenScope, Vec<Name>),
    /// A scope for the whole cluster.
    Cluster(TokenScope),
    /// Like `Cluster`, for a request that reveals names or data without checking their permissions.
    AllFiles(TokenScope),
    /// An administrator of the whole cluster, or a user. The handler limits a user to that user's tokens.
    Tokens,
}

impl Target {
    /// Returns the target of a request that has passed the router.
    pub(super) fn of(request: &Request) -> Target {
        let pattern = request.extensions().get().map(MatchedPath::as_str);
        let method = request.method().as_str();
        match pattern.and_then(|pattern| endpoints::routes().find(|route| route.serves(method, pattern))) {
            Some(route) => Target::Declared(route),
            None if first_segment(request.uri().path()) == "dav" => Target::WebDav,
            None => Target::Unserved(access_to_unserved(request)),
        }
    }

    /// Returns the access that the request needs, unless it is for WebDAV.
    fn access(self) -> Option<RequiredAccess> {
        match self {
            Target::Declared(route) => Some(route.requires),
            Target::WebDav => None,
            Target::Unserved(access) => Some(access),
        }
    }

    /// Whether the request needs no credential.
    pub(super) fn is_public(self) -> bool {
        self.access() == Some(RequiredAccess::Public)
    }

    /// Returns the permission that `request` requires.
    ///
    /// # Errors
    /// 400 if its path is invalid.
    pub(super) fn requirement(self, request: &Request) -> Result<Requirement, ApiError> {
        let Some(access) = self.access() else {
            return webdav_requirement(request);
        };
        let uri = request.uri();
        Ok(match access {
            RequiredAccess::Public => Requirement::Nothing,
            RequiredAccess::ListedDirectory(scope) => Requirement::Files(
                token_scope(scope),
                listed_directory(uri.query().unwrap_or_default())?,
            ),
            RequiredAccess::Path(scope) => Requirement::Files(token_scope(scope), names_of(uri)?),
            RequiredAccess::Parent(scope) => Requirement::Files(token_scope(scope), parent_of(uri)?),
            RequiredAccess::Tokens => Requirement::Tokens,
            RequiredAccess::Cluster(scope) => Requirement::Cluster(token_scope(scope)),
            RequiredAccess::AllFiles(scope) => Requirement::AllFiles(token_scope(scope)),
        })
    }

    /// Whether the token of the backup job with this `name` permits `request`.
    pub(super) fn is_for_job(self, name: &str, request: &Request) -> bool {
        match self {
            Target::Declared(route) if route.has_method(request.method().as_str()) => match route.backup_jobs
            {
                BackupJobs::Refused => false,
                BackupJobs::Named => request.uri().path().split('/').nth(2) == Some(name),
                BackupJobs::All => true,
            },
            _ => false,
        }
    }
}

/// Returns the first segment of a path.
pub(super) fn first_segment(path: &str) -> &str {
    path.trim_start_matches('/').split('/').next().unwrap_or_default()
}

/// Returns the access that a request needs for a 404 or a 405: the most that any endpoint with the same first
/// segment requires. A client that mistypes a request which it may send thus usually learns of its mistake,
/// and no client learns about endpoints that are closed to it.
fn access_to_unserved(request: &Request) -> RequiredAccess {
    let segment = first_segment(request.uri().path());
    let related = endpoints::routes().filter(|route| first_segment(route.path) == segment);
    let most = related.map(|route| route.requires).max();
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    match most.unwrap_or(RequiredAccess::Cluster(Scope::Read)) {
        RequiredAccess::Path(Scope::Read) if !is_read => RequiredAccess::Path(Scope::Write),
        RequiredAccess::Cluster(Scope::Read) if !is_read => RequiredAccess::Cluster(Scope::Admin),
        access => access,
    }
}

fn webdav_requirement(request: &Request) -> Result<Requirement, ApiError> {
    let uri = request.uri();
    Ok(match request.method().as_str() {
        "GET" | "HEAD" | "OPTIONS" | "PROPFIND" => {
            Requirement::FilesInAnyForm(TokenScope::Read, names_of(uri)?)
        }
        "DELETE" => Requirement::FilesInAnyForm(TokenScope::Write, parent_of(uri)?),
        "COPY" | "MOVE" => {
            let to = destination(request.headers())?.unwrap_or_default();
            Requirement::FilesInAnyForm(TokenScope::Write, common(&names_of(uri)?, &to))
        }
        _ => Requirement::FilesInAnyForm(TokenScope::Write, names_of(uri)?),
    })
}

/// Returns a scope of the API as the metadata stores it.
pub(crate) fn token_scope(scope: Scope) -> TokenScope {
    match scope {
        Scope::Read => TokenScope::Read,
        Scope::Write => TokenScope::Write,
        Scope::Admin => TokenScope::Admin,
    }
}

/// Returns the parent directory, on which a removal requires permission: see [`RequiredAccess::Parent`].
fn parent_of(uri: &Uri) -> Result<Vec<Name>, ApiError> {
    let mut names = names_of(uri)?;
    names.pop();
    Ok(names)
}

/// Returns the longest common prefix of two paths.
fn common(one: &[Name], other: &[Name]) -> Vec<Name> {
    let both = one.iter().zip(other).take_while(|(one, other)| one == other);
    both.map(|(name, _)| name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::body::Body;
    use axum::http::HeaderMap;
    use axum::routing::any;
    use std::collections::BTreeSet;
    use std::sync::LazyLock;
    use tower::ServiceExt as _;

    use super::*;

    /// Has the patterns of all routes, and responds with the target that it finds.
    static ROUTER: LazyLock<Router> = LazyLock::new(|| {
        async fn report(request: Request) -> axum::Extension<Target> {
            axum::Extension(Target::of(&request))
        }
        let patterns: BTreeSet<String> = endpoints::routes().flat_map(Route::patterns).collect();
        let router = Router::new().fallback(report);
        patterns
            .iter()
            .fold(router, |router, pattern| router.route(pattern, any(report)))
    });

    fn request(method: &Method, uri: &Uri, headers: &HeaderMap) -> Request {
        let mut request = Request::builder()
            .method(method)
            .uri(uri)
            .body(Body::empty())
            .unwrap();
        *request.headers_mut() = headers.clone();
        request
    }

    fn target_of(method: &Method, uri: &Uri) -> Target {
        let routed = ROUTER.clone().oneshot(request(method, uri, &HeaderMap::new()));
        *futures::executor::block_on(routed)
            .unwrap()
            .extensions()
            .get()
            .unwrap()
    }

    fn requirement_of(method: &Method, uri: &Uri, headers: &HeaderMap) -> Result<Requirement, ApiError> {
        target_of(method, uri).requirement(&request(method, uri, headers))
    }

    fn of(method: Method, uri: &str) -> Requirement {
        requirement_of(&method, &uri.parse().unwrap(), &HeaderMap::new()).unwrap()
    }

    fn names(path: &[&'static str]) -> Vec<Name> {
        path.iter()
            .map(|name| Name::new(name.as_bytes()).unwrap())
            .collect()
    }

    #[test]
    fn only_an_administrator_changes_disks() {
        for uri in ["/disks/add", "/disks/drain", "/disks/forget"] {
            assert_eq!(of(Method::POST, uri), Requirement::Cluster(TokenScope::Admin));
        }
    }

    #[test]
    fn endpoints_require_matching_scopes() {
        use TokenScope::{Admin, Read, Write};
        assert_eq!(of(Method::GET, "/"), Requirement::Nothing);
        assert_eq!(of(Method::GET, "/healthz"), Requirement::Nothing);
        assert_eq!(of(Method::POST, "/replicate/1.2"), Requirement::Nothing);
        assert_eq!(
            of(Method::GET, "/download/a%20b/c"),
            Requirement::Files(Read, names(&["a b", "c"]))
        );
        assert_eq!(
            of(Method::DELETE, "/upload/a/b"),
            Requirement::Files(Write, names(&["a"]))
        );
        assert_eq!(of(Method::PUT, "/quota"), Requirement::Files(Admin, Vec::new()));
        assert_eq!(
            of(Method::GET, "/files?prefix=a/b/c"),
            Requirement::Files(Read, names(&["a", "b"]))
        );
        assert_eq!(of(Method::GET, "/status"), Requirement::Cluster(Read));
        assert_eq!(
            of(Method::POST, "/membership/remove"),
            Requirement::Cluster(Admin)
        );
        assert_eq!(of(Method::PUT, "/public-buckets/a"), Requirement::Cluster(Admin));
        assert_eq!(of(Method::GET, "/tokens"), Requirement::Tokens);
        assert_eq!(
            of(Method::GET, "/tokens/1/s3-credentials"),
            Requirement::Cluster(Admin)
        );
        assert_eq!(of(Method::GET, "/users"), Requirement::Cluster(Admin));
        assert_eq!(of(Method::GET, "/webhook"), Requirement::Cluster(Admin));
        assert_eq!(of(Method::GET, "/mounts"), Requirement::Cluster(Read));
        assert_eq!(of(Method::DELETE, "/mounts/1f"), Requirement::Cluster(Admin));
        assert_eq!(of(Method::POST, "/mounts/1f/fence"), Requirement::Cluster(Admin));
        assert_eq!(of(Method::POST, "/what/is/new"), Requirement::Cluster(Admin));
    }

    #[test]
    fn unserved_requests_require_as_much_as_related_endpoints() {
        use TokenScope::{Admin, Read, Write};
        for (method, uri, expected) in [
            (Method::POST, "/healthz", Requirement::Nothing),
            (Method::OPTIONS, "/", Requirement::Nothing),
            (Method::GET, "/nowhere", Requirement::Cluster(Read)),
            (Method::POST, "/status", Requirement::Cluster(Admin)),
            (Method::GET, "/users/anna/secrets", Requirement::Cluster(Admin)),
            (Method::GET, "//users", Requirement::Cluster(Admin)),
            (Method::GET, "/tokens/1", Requirement::Cluster(Admin)),
            (Method::GET, "/snapshots/a/new", Requirement::AllFiles(Admin)),
            (
                Method::PUT,
                "/download/a",
                Requirement::Files(Write, names(&["a"])),
            ),
        ] {
            assert_eq!(of(method, uri), expected, "{uri}");
        }
    }

    #[test]
    fn a_job_reads_snapshots_and_reports_its_own_runs() {
        for (method, uri, expected) in [
            (Method::GET, "/backups/nightly", true),
            (Method::POST, "/backups/nightly/begin", true),
            (Method::POST, "/snapshots/a/fetch", true),
            (Method::POST, "/backups/other/begin", false),
            (Method::DELETE, "/backups/nightly", false),
            (Method::GET, "/snapshots/a/stream", false),
            (Method::GET, "/dav/nightly", false),
        ] {
            let uri = uri.parse().unwrap();
            let request = request(&method, &uri, &HeaderMap::new());
            assert_eq!(
                target_of(&method, &uri).is_for_job("nightly", &request),
                expected,
                "{uri}"
            );
        }
    }

    #[test]
    fn a_copy_requires_both_places() {
        let moved = |to: &str| {
            let headers = HeaderMap::from_iter([("destination".parse().unwrap(), to.parse().unwrap())]);
            let method = Method::from_bytes(b"MOVE").unwrap();
            requirement_of(&method, &"/dav/a/b/c/".parse().unwrap(), &headers).ok()
        };
        let files = |path: &[&'static str]| Some(Requirement::FilesInAnyForm(TokenScope::Write, names(path)));
        assert_eq!(moved("https://host/dav/a/b/d/"), files(&["a", "b"]));
        assert_eq!(moved("/dav/x/b"), files(&[]));
        for refused in [
            "https://host/dav/a/../x",
            "?",
            "/dav/a/b/d?/../../../x",
            "/dav/a/b/d#/../../../x",
            "//dav/a/b",
        ] {
            assert_eq!(moved(refused), None, "{refused}");
        }
        assert_eq!(
            of(Method::from_bytes(b"PROPFIND").unwrap(), "/dav/a/"),
            Requirement::FilesInAnyForm(TokenScope::Read, names(&["a"]))
        );
    }

    #[test]
    fn ambiguous_paths_are_rejected() {
        for path in ["/download/a/../b", "/upload/a//b", "/files?prefix=a/../b"] {
            let refused = requirement_of(&Method::GET, &path.parse().unwrap(), &HeaderMap::new());
            assert_eq!(refused.unwrap_err().status.as_u16(), 400, "{path}");
        }
    }
}
