//! What a node must know of an endpoint to route and to authorize its requests.

use crate::access::Scope;

/// An HTTP method.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "the protocol defines the names")]
pub enum Method {
    Get,
    Head,
    Post,
    Put,
    Delete,
}

impl Method {
    /// Returns the method as it is sent.
    pub fn name(self) -> &'static str {
        match self {
            Method::Get => "GET",
            Method::Head => "HEAD",
            Method::Post => "POST",
            Method::Put => "PUT",
            Method::Delete => "DELETE",
        }
    }
}

/// What a credential must permit for an endpoint. The variants are ordered by how much they demand.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequiredAccess {
    /// Nothing: the endpoint exposes no stored data, or does its own authentication.
    Public,
    /// A scope on the directory that the query selects for a listing.
    ListedDirectory(Scope),
    /// A scope on the file or directory that follows the first segment of the URL.
    Path(Scope),
    /// Like `Path`, on the parent directory. A removal needs it: otherwise a token could delete and recreate
    /// its own directory to escape the quota and change the owner.
    Parent(Scope),
    /// An administrator of the whole cluster, or a user. The handler limits a user to that user's tokens.
    Tokens,
    /// A scope for the whole cluster.
    Cluster(Scope),
    /// Like `Cluster`, for an endpoint that reveals names or data without checking their permissions.
    AllFiles(Scope),
}

/// The backup jobs that may use an endpoint. Their tokens have no scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupJobs {
    /// No job.
    Refused,
    /// The job that the second segment of the URL names.
    Named,
    /// Every job. The handler confines it to its directory.
    All,
}

/// Whether the journal records the successful requests of an endpoint as acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recorded {
    /// If it is a change that takes an administrator, or that concerns tokens. This is the default.
    IfAdministrative,
    /// Although it needs no administrator.
    Always,
    /// Always, but without what it was about.
    WithoutSubject,
    /// Never: it changes nothing, or a program sends it periodically or for each file.
    Never,
}

/// The methods, the path and the required access of an endpoint.
///
/// Other crates can read a route, but cannot make one:
///
/// ```
/// use quorumfs_api::endpoints::{GetStatus, Route};
/// let Route { path: "/status", .. } = *GetStatus::ROUTE else { panic!() };
/// ```
///
/// ```compile_fail,E0639
/// use quorumfs_api::endpoints::{GetStatus, Route};
/// let undeclared = Route { path: "/secrets", ..*GetStatus::ROUTE };
/// ```
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Route {
    /// The methods, which all have the same effect. The command uses the first. GET implies HEAD.
    pub methods: &'static [Method],
    /// The path, in which `{NAME}` stands for one segment, and `{*NAME}` for all that remain.
    pub path: &'static str,
    /// What may stand in place of a final `/{*path}`, which does not match an empty path.
    pub empty_path: &'static [&'static str],
    /// What a credential must permit.
    pub requires: RequiredAccess,
    /// The backup jobs that may use it all the same.
    pub backup_jobs: BackupJobs,
    /// See [`Route::is_act`].
    pub recorded: Recorded,
}

const WILDCARD: &str = "/{*path}";

impl Route {
    /// Returns the patterns under which a router serves this route.
    pub fn patterns(&self) -> Vec<String> {
        let endings = [WILDCARD].iter().chain(self.empty_path);
        endings
            .map(|ending| self.path.replace(WILDCARD, ending))
            .collect()
    }

    /// Whether this route serves a request with `method` that a router has matched with `pattern`.
    pub fn serves(&self, method: &str, pattern: &str) -> bool {
        let ending = (self.path.strip_suffix(WILDCARD)).and_then(|stem| pattern.strip_prefix(stem));
        let has_pattern = self.path == pattern || ending.is_some_and(|end| self.empty_path.contains(&end));
        has_pattern && (self.has_method(method) || (method == "HEAD" && self.has_method("GET")))
    }

    /// Whether the journal records its successful requests. The reports of backup jobs are no acts.
    pub fn is_act(&self) -> bool {
        let is_administrative = match self.requires {
            RequiredAccess::Public => false,
            RequiredAccess::Tokens => true,
            RequiredAccess::ListedDirectory(scope)
            | RequiredAccess::Path(scope)
            | RequiredAccess::Parent(scope)
            | RequiredAccess::Cluster(scope)
            | RequiredAccess::AllFiles(scope) => scope == Scope::Admin,
        };
        let is_read = self.has_method("GET") || self.has_method("HEAD");
        match self.recorded {
            Recorded::IfAdministrative => {
                is_administrative && !is_read && self.backup_jobs == BackupJobs::Refused
            }
            Recorded::Always | Recorded::WithoutSubject => true,
            Recorded::Never => false,
        }
    }

    /// Whether `method` is one of [`Route::methods`].
    pub fn has_method(&self, method: &str) -> bool {
        self.methods.iter().any(|own| own.name() == method)
    }

    /// Whether `segment` of the path stands for the parameter `name`.
    pub fn is_placeholder(segment: &str, name: &str) -> bool {
        let inner = segment.strip_prefix('{').and_then(|rest| rest.strip_suffix('}'));
        inner.is_some_and(|inner| inner.trim_start_matches('*') == name)
    }

    /// Whether the parameter `name` is part of the path, and not of the query.
    pub fn has_in_path(&self, name: &str) -> bool {
        self.path
            .split('/')
            .any(|segment| Route::is_placeholder(segment, name))
    }
}
