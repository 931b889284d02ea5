//! What both kinds of volumes need from the cluster: directories, quotas and mount tokens.
//!
//! No secret is stored in the filesystem, where a read token would reveal it, so each machine has its own
//! token for a volume. A token belongs to a directory and not to a name: the nodes list it under that
//! directory's current path.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use backon::{BlockingRetryable as _, ExponentialBuilder};
use quorumfs_api::access::{NewToken, Scope, TokenRequest, TokenView};
use quorumfs_api::endpoints::{
    GetAuthority, GetMembership, GetQuota, ListFiles, ListMounts, ListTokens, RevokeToken, SetQuota,
};
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::files::{QuotaRequest, QuotaView};
use quorumfs_api::membership::MembershipView;
use quorumfs_api_client::{Node, files, tokens, unless};
use quorumfs_local::output::say_aside;
use quorumfs_proto::token_role::{TokenRole, VolumePurpose};
use quorumfs_runtime::mount_string::MountString;
use quorumfs_runtime::this_machine::host_name;
use quorumfs_runtime::tls::certificates_in;

/// Time to wait for a quorum. It covers an election, and ends well before an engine gives up without showing
/// the reason.
pub const QUORUM_TIMEOUT: Duration = Duration::from_secs(20);
/// Time to wait for the session of a volume that was just unmounted to end.
pub const SESSION_TIMEOUT: Duration = Duration::from_secs(3);
/// A node that hangs must not keep a volume locked. A request may have to wait for the eviction of a mount,
/// though.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// The pause between attempts doubles, because each may query the name server.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The WebDAV property of a directory that [`Cluster::close`] has closed.
const CLOSED_PROPERTY: &str = "closed-by-volume-plugin";

/// A node that has a quorum.
pub struct Cluster {
    pub node: Node,
}

/// What a mount string needs to reach the cluster today.
pub struct Directions {
    addresses: Vec<String>,
    authority: Option<String>,
}

impl Directions {
    pub fn apply(&self, string: &MountString) -> MountString {
        MountString {
            addresses: self.addresses.clone(),
            authority: self.authority.clone().or_else(|| string.authority.clone()),
            token: string.token.clone(),
        }
    }

    /// Whether `string` lacks the cluster's newest CA.
    pub fn has_newer_authority(&self, string: &MountString) -> bool {
        let [present, known] = [&self.authority, &string.authority]
            .map(|pem| certificates_in(pem.as_deref().unwrap_or_default()));
        present.last().is_some_and(|newest| !known.contains(newest))
    }
}

impl Cluster {
    pub fn new(node: &Node) -> Cluster {
        Cluster {
            node: node.with_timeout(Some(REQUEST_TIMEOUT)),
        }
    }

    pub fn directions(&self) -> anyhow::Result<Directions> {
        let MembershipView { members, .. } = self.node.call(GetMembership)?;
        // Nodes without TLS report no CA.
        let authority = self.node.call(GetAuthority).ok();
        Ok(Directions {
            addresses: members.into_iter().map(|member| member.grpc_address).collect(),
            authority: authority
                .map(|view| view.certificates)
                .filter(|pem| !pem.is_empty()),
        })
    }

    /// Whether `path` is a directory.
    pub fn exists(&self, path: &str) -> anyhow::Result<bool> {
        let request = ListFiles {
            kind: Some("all"),
            ..files::first_entry(path.as_bytes())
        };
        Ok(unless(ErrorCode::NotFound, self.node.send(request))?.is_some())
    }

    /// Creates a directory and its parents, which another machine may be doing too.
    pub fn make_directories(&self, path: &str) -> anyhow::Result<()> {
        let make = || files::make_directory(&self.node, path.as_bytes());
        // Each lost race leaves one directory fewer to create.
        path.split('/').fold(make(), |made, _| made.or_else(|_| make()))
    }

    /// Closes a directory of volumes to other users, as the engines close theirs. It does so only once, so
    /// that an administrator can open it again. With `creates`, a missing directory is made.
    pub fn close(&self, path: &str, creates: bool) -> anyhow::Result<()> {
        let path = path.trim_matches('/').as_bytes();
        if creates {
            files::make_directory_with(&self.node, path, Some(files::CLOSED_MODE), None)?;
        }

        let found = self
            .node
            .webdav("PROPFIND", path, |request| request.header("depth", "0"));
        let Some(found) = unless(ErrorCode::NotFound, found)?.filter(|_| !path.is_empty()) else {
            return Ok(());
        };
        if found.text()?.contains(CLOSED_PROPERTY) {
            return Ok(());
        }
        let entries = self.node.call(ListFiles {
            limit: Some(1),
            ..files::names_with_prefix(path)
        })?;
        let mode = u32::from_str_radix(
            &entries.first().context("the directory has been removed")?.mode,
            8,
        )?;
        let properties = format!("<Q:mode>{:o}</Q:mode><Q:{CLOSED_PROPERTY}/>", mode & 0o770);
        files::set_properties(&self.node, path, &properties)
    }

    /// Renames a directory, unless `to` exists.
    pub fn rename(&self, from: &str, to: &str) -> anyhow::Result<()> {
        files::rename_directory(&self.node, from.as_bytes(), to.as_bytes())
    }

    /// Deletes a directory with all that it contains, if it exists.
    pub fn remove_tree(&self, path: &str) -> anyhow::Result<()> {
        unless(
            ErrorCode::NotFound,
            files::remove(&self.node, &[path.to_string()], true),
        )
        .map(drop)
    }

    pub fn limits(&self, path: &str) -> anyhow::Result<Option<QuotaRequest>> {
        let quota = unless(
            ErrorCode::NoQuota,
            self.node.call(GetQuota {
                path: path.as_bytes(),
            }),
        )?;
        Ok(quota.map(|QuotaView { bytes, inodes, .. }| QuotaRequest { bytes, inodes }))
    }

    pub fn set_limits(&self, path: &str, limits: QuotaRequest) -> anyhow::Result<()> {
        self.node.call(SetQuota {
            path: path.as_bytes(),
            body: &limits,
        })
    }

    /// Returns all mount tokens, each with whether a mount is using it.
    pub fn tokens(&self) -> anyhow::Result<Vec<(TokenView, bool)>> {
        // Listing the mounts makes a lagging node catch up, so that it knows all tokens.
        let sessions = self.node.call(ListMounts { all: None })?;
        let used = Vec::from_iter(sessions.into_iter().filter_map(|session| Some(session.token?.id)));
        let tokens: Vec<TokenView> = self
            .node
            .call(ListTokens)
            .context("cannot list the tokens as an administrator")?;
        let with_use = |token: TokenView| {
            let is_used = used.contains(&token.id);
            (token, is_used)
        };
        Ok(tokens
            .into_iter()
            .filter(|token| token.mount)
            .map(with_use)
            .collect())
    }

    pub fn create_token(&self, request: &TokenRequest) -> anyhow::Result<NewToken> {
        tokens::create(&self.node, request)?.decode()
    }

    /// Passes the token that was just `created` to `store`, and revokes those that it replaces.
    ///
    /// They are revoked last, because they keep other machines from deleting the volume.
    pub fn switch_to(
        &self,
        created: &NewToken,
        store: impl FnOnce(&MountString) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let new = &created.view;
        store(&MountString::decode(&created.token)?).inspect_err(|_| drop(self.revoke(new)))?;
        // A mount that was detached may still be serving a container, or committing its changes.
        let revoked = self.revoke_where(|token, is_used| {
            token.role == new.role && token.directory == new.directory && token.id != new.id && !is_used
        });
        if let Err(error) = revoked {
            say_aside!(
                "the old tokens of /{} remain until the next renewal: {error:#}",
                new.directory
            );
        }
        Ok(())
    }

    /// Revokes the mount tokens that `chosen` accepts. It is told whether a mount is using each.
    pub fn revoke_where(&self, chosen: impl Fn(&TokenView, bool) -> bool) -> anyhow::Result<()> {
        let tokens = self.tokens()?;
        let mut tokens = tokens.iter().filter(|(token, is_used)| chosen(token, *is_used));
        tokens.try_for_each(|(token, _)| self.revoke(token))
    }

    pub fn revoke(&self, token: &TokenView) -> anyhow::Result<()> {
        self.node
            .call_unless(ErrorCode::NoSuchToken, RevokeToken { id: &token.id })
    }
}

/// Returns the request for a token that mounts the directory `path`.
pub fn token_request(role: TokenRole, path: &str) -> TokenRequest {
    TokenRequest {
        // Without the slashes, the node would remove white space from the ends of the path.
        directory: (!path.is_empty()).then(|| format!("/{path}/")),
        mount: true,
        ..TokenRequest::in_role(role, Scope::Write)
    }
}

/// Returns the role of this machine's tokens for `purpose`.
pub fn own_role(purpose: VolumePurpose) -> anyhow::Result<TokenRole> {
    let worker = host_name()?;
    Ok(TokenRole::Volume { worker, purpose })
}

/// Returns why a worker has `token`, or `None` if it is not the token of a volume.
pub fn purpose_of(token: &TokenView) -> Option<&VolumePurpose> {
    match &token.role {
        TokenRole::Volume { purpose, .. } => Some(purpose),
        _ => None,
    }
}

pub fn retry<T>(timeout: Duration, attempt: impl Fn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let start = Instant::now();
    let pauses = ExponentialBuilder::new()
        .with_min_delay(PAUSE_MIN)
        .with_max_delay(PAUSE_MAX)
        .without_max_times();
    attempt.retry(pauses).when(|_| start.elapsed() < timeout).call()
}
