//! Maps an HTTP request to the permission that it requires. Performs no I/O.

use axum::http::{HeaderMap, Method, Uri};
use quorumfs_metadata::TokenScope;
use quorumfs_metadata::backups::JobSettings;
use quorumfs_proto::Name;

use quorumfs_node_gateway::dav::destination;
use quorumfs_node_gateway::files::error::ApiError;
use quorumfs_node_gateway::files::names_of;
use quorumfs_node_gateway::rest::list::listed_directory;

/// The permission that a request requires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Requirement {
    /// Nothing: see [`is_public`].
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

/// Whether an endpoint, identified by its first path segment, needs no token: it exposes no stored data, or
/// does its own authentication.
pub(crate) fn is_public(endpoint: &str) -> bool {
    matches!(
        endpoint,
        // The pages and the OpenAPI document are static. The last two endpoints check the cluster secret.
        "" | "assets"
            | "backup-authority"
            | "browse"
            | "healthz"
            | "readyz"
            | "openapi.json"
            | "login"
            | "s3-credentials"
            | "shared"
            | "replicate"
            | "delete-content"
    )
}

/// Returns the first segment of the path.
pub(super) fn endpoint_of(uri: &Uri) -> &str {
    let path = uri.path().trim_start_matches('/');
    path.split('/').next().unwrap_or_default()
}

/// Returns the permission that a request requires. `headers` supplies the destination of a WebDAV COPY or
/// MOVE.
///
/// # Errors
/// 400 if the path is invalid.
pub(super) fn requirement_of(
    method: &Method,
    uri: &Uri,
    headers: &HeaderMap,
) -> Result<Requirement, ApiError> {
    let is_read = matches!(*method, Method::GET | Method::HEAD);
    let scope = |to_change| if is_read { TokenScope::Read } else { to_change };
    Ok(match endpoint_of(uri) {
        free if is_public(free) => Requirement::Nothing,
        "upload" if method == Method::DELETE => Requirement::Files(TokenScope::Write, parent_of(uri)?),
        "upload" | "download" | "restore" => Requirement::Files(scope(TokenScope::Write), names_of(uri)?),
        "dav" => match method.as_str() {
            "GET" | "HEAD" | "OPTIONS" | "PROPFIND" => {
                Requirement::FilesInAnyForm(TokenScope::Read, names_of(uri)?)
            }
            "DELETE" => Requirement::FilesInAnyForm(TokenScope::Write, parent_of(uri)?),
            "COPY" | "MOVE" => {
                let to = destination(headers)?.unwrap_or_default();
                Requirement::FilesInAnyForm(TokenScope::Write, common(&names_of(uri)?, &to))
            }
            _ => Requirement::FilesInAnyForm(TokenScope::Write, names_of(uri)?),
        },
        "archive" | "copies" | "quotas" | "shares" | "usage" | "versions" => {
            Requirement::Files(TokenScope::Read, names_of(uri)?)
        }
        "quota" => Requirement::Files(scope(TokenScope::Admin), names_of(uri)?),
        "files" => Requirement::Files(
            TokenScope::Read,
            listed_directory(uri.query().unwrap_or_default())?,
        ),
        "snapshots" if reads_backup(method, uri) && uri.path().matches('/').count() > 2 => {
            Requirement::AllFiles(TokenScope::Read)
        }
        "snapshots" if is_read && uri.path().matches('/').count() <= 2 => {
            Requirement::Cluster(TokenScope::Read)
        }
        "snapshots" | "snapshot-exclusions" | "snapshot-purge" | "scopes" => {
            Requirement::AllFiles(scope(TokenScope::Admin))
        }
        "tokens" if uri.path().matches('/').count() <= 2 => Requirement::Tokens,
        "tokens" | "invitations" | "certificates" | "thefts" | "machines" | "restores" | "webhook"
        | "users" | "groups" => Requirement::Cluster(TokenScope::Admin),
        _ => Requirement::Cluster(scope(TokenScope::Admin)),
    })
}

/// Whether the request reads a snapshot for a backup. A request for data has a body, and so uses POST.
fn reads_backup(method: &Method, uri: &Uri) -> bool {
    matches!(
        (method.as_str(), &Vec::from_iter(uri.path().split('/'))[..]),
        ("GET", ["", "snapshots", _] | ["", "snapshots", _, "listing"])
            | ("POST", ["", "snapshots", _, "fetch"])
    )
}

/// Whether the token of `job` permits a request. The handlers that read snapshots confine it to the job's
/// directory.
pub(super) fn is_for_job(job: &JobSettings, method: &Method, uri: &Uri) -> bool {
    match (method.as_str(), &Vec::from_iter(uri.path().split('/'))[..]) {
        ("GET", ["", "backups", name])
        | ("POST", ["", "backups", name, "begin" | "finish" | "verification"]) => *name == job.name,
        _ => reads_backup(method, uri),
    }
}

/// Returns the parent directory, on which a removal requires permission. Otherwise a token could delete and
/// recreate its own directory to escape the quota and change the owner.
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
    use super::*;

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
