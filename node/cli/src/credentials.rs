//! Lists the credentials of a cluster, each with the one through which it was created.

use itertools::Itertools as _;
use jiff::Timestamp;
use quorumfs_api::access::{CredentialView, LINK_SCOPE, PASSWORD_SCOPE, TokenView};
use quorumfs_api::endpoints::{
    GetMembership, GetStatus, ListCertificates, ListInvitations, ListTokens, Request,
};
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::identities::{CertificateView, InvitationView};
use quorumfs_api_client::{Node, unless};
use quorumfs_local::local_time::shown;
use quorumfs_local::output::{operands, printable, say_aside};

/// The number of a key's hexadecimal digits that are shown.
const KEY_DIGITS: usize = 16;

/// A credential that works, described for a person who must decide whether it should.
pub struct Credential {
    /// What it is, and what it permits.
    pub text: String,
    /// The command that ends it.
    pub remedy: String,
    /// When it was created (RFC 3339).
    pub created: Option<String>,
    pub created_by: Vec<CredentialView>,
    /// Whether it is the key of a member.
    pub is_member: bool,
}

impl Credential {
    /// Returns one line that has all of this.
    pub fn line(&self) -> String {
        let created = self
            .created
            .as_deref()
            .map(|time| format!(", created {}", shown(time)));
        let through = self
            .created_by
            .last()
            .map(|_| format!(" through {}", creator(&self.created_by)));
        let created = created.unwrap_or_default();
        let through = through.unwrap_or_default();
        printable(&format!("{}{created}{through}: `{}`", self.text, self.remedy))
    }
}

/// Describes the last link of a chain of creators.
pub fn creator(chain: &[CredentialView]) -> String {
    match chain.last() {
        None => "-".into(),
        Some(CredentialView { kind, id, name, .. }) => match kind.as_str() {
            "token" => format!("token {name:?} ({id})"),
            "certificate" => format!("certificate {name:?} ({})", short_key(id)),
            "node" => format!("root on {name} (node {id})"),
            _ => "a request without credentials".into(),
        },
    }
}

pub fn short_key(key: &str) -> &str {
    key.get(..KEY_DIGITS).unwrap_or(key)
}

/// Gets a list that a cluster without TLS does not have.
pub fn optional_list<T: serde::de::DeserializeOwned>(
    node: &Node,
    request: impl Request<Response = Vec<T>>,
) -> anyhow::Result<Vec<T>> {
    Ok(unless(ErrorCode::NoAuthority, node.call(request))?.unwrap_or_default())
}

/// Describes what the token permits, such as `write /projects as 1000:1000`.
pub fn access(token: &TokenView) -> String {
    format!("{} {}{}", token.scope, reach(token), owner_suffix(token))
}

/// Returns the token's directory, or a word for those that are its own.
pub fn reach(token: &TokenView) -> String {
    if token.limited || (token.user.is_some() && token.directory.is_empty()) {
        "(own)".into()
    } else {
        format!("/{}", token.directory)
    }
}

/// Returns ` as USER`, ` as UID:GID`, or nothing.
pub fn owner_suffix(token: &TokenView) -> String {
    let owner = token.user.as_ref().or(token.owner.as_ref());
    owner.map_or_default(|owner| format!(" as {owner}"))
}

pub fn of_token(token: &TokenView) -> Credential {
    let (kind, remedy) = match token.scope.as_str() {
        "backup" => ("backup job", format!("quorumfs backup remove {}", token.name)),
        PASSWORD_SCOPE => (
            "login",
            format!(
                "quorumfs user password {}",
                token.user.as_deref().unwrap_or_default()
            ),
        ),
        LINK_SCOPE if token.ended => ("ended share link", format!("quorumfs token revoke {}", token.id)),
        LINK_SCOPE => ("share link", format!("quorumfs token revoke {}", token.id)),
        _ if token.mount => ("mount token", format!("quorumfs token revoke {}", token.id)),
        _ => ("token", format!("quorumfs token revoke {}", token.id)),
    };
    Credential {
        text: format!("the {kind} {:?} ({})", token.name, access(token)),
        remedy,
        created: Some(token.created.clone()),
        created_by: token.created_by.clone(),
        is_member: false,
    }
}

pub fn of_certificate(certificate: &CertificateView) -> Credential {
    let name = &certificate.name;
    let role = certificate.role.as_deref().unwrap_or("unknown");
    let (text, remedy) = match certificate.slot {
        Some(slot) => (format!("node {slot} ({name})"), format!("quorumfs stolen {slot}")),
        None => (
            format!("the {role} certificate {name:?}"),
            format!("quorumfs tls revoke {}", short_key(&certificate.key)),
        ),
    };
    Credential {
        text,
        remedy,
        created: certificate.created.clone(),
        created_by: certificate.created_by.clone(),
        is_member: certificate.slot.is_some(),
    }
}

/// Describes the invitation of a node. That of a mount is its token.
pub fn of_invitation(invitation: &InvitationView) -> Credential {
    Credential {
        text: format!("the invitation of the node {}", invitation.name),
        remedy: format!("quorumfs invite --revoke {}", invitation.id),
        created: Some(invitation.created.clone()),
        created_by: invitation.created_by.clone(),
        is_member: false,
    }
}

/// Returns the tokens, backup jobs, certificates that are not revoked, and open invitations for nodes.
pub fn all(node: &Node) -> anyhow::Result<Vec<Credential>> {
    let tokens = node.call(ListTokens)?;
    let certificates = optional_list(node, ListCertificates)?;
    let mut invitations = optional_list(node, ListInvitations)?;
    invitations.retain(|invitation| invitation.state == "open" && invitation.token.is_none());
    let certificates = certificates.iter().filter(|certificate| !certificate.revoked);
    Ok(tokens
        .iter()
        .map(of_token)
        .chain(certificates.map(of_certificate))
        .chain(invitations.iter().map(of_invitation))
        .collect())
}

/// Returns a line for each credential that was created through one of the tokens or keys in `ids`, directly
/// or not.
pub fn created_through(node: &Node, ids: &[&str]) -> anyhow::Result<Vec<String>> {
    let is_descendant = |found: &&Credential| {
        found
            .created_by
            .iter()
            .any(|creator| ids.contains(&creator.id.as_str()))
    };
    Ok(all(node)?
        .iter()
        .filter(is_descendant)
        .map(Credential::line)
        .unique()
        .collect())
}

/// Runs `revoke`, and then names what the tokens or keys in `ids` have created.
pub fn revoke_and_report<T>(
    node: &Node,
    ids: &[&str],
    revoke: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    // The command may be revoking its own credential.
    let before = created_through(node, ids);
    let result = revoke()?;
    match created_through(node, ids).or(before) {
        Ok(lines) if lines.is_empty() => {}
        Ok(lines) => say_aside!(
            "these were created through it, and still work:\n  {}",
            lines.join("\n  ")
        ),
        Err(error) => say_aside!("cannot list what was created through it: {error:#}"),
    }
    Ok(result)
}

/// Lists everything through which a thief could still have access. What was created `since` the theft comes
/// first.
pub fn to_check(node: &Node, since: Option<Timestamp>) -> anyhow::Result<Vec<String>> {
    let mut credentials = all(node)?;
    // The members' keys are new after a rotation, which says nothing about who has added them.
    credentials.retain(|found| !found.is_member);
    let is_recent = |found: &Credential| {
        let created = found
            .created
            .as_ref()
            .and_then(|time| time.parse::<Timestamp>().ok());
        since.is_some() && created >= since
    };
    credentials.sort_by_key(|found| !is_recent(found));
    let describe = |found: &Credential| {
        format!(
            "{}{}",
            if is_recent(found) { "since the theft: " } else { "" },
            found.line()
        )
    };
    let members = node.call(GetMembership)?.members.into_iter();
    let members = members.map(|member| format!("node {} at {}", member.slot, member.grpc_address));
    let buckets = node.call(GetStatus)?.public_buckets.into_iter().flatten();
    let buckets = buckets.map(|bucket| {
        printable(&format!(
            "the public bucket /{}: `quorumfs public remove {}`",
            bucket.path,
            operands([format!("/{}", bucket.path)])
        ))
    });
    Ok(credentials
        .iter()
        .map(describe)
        .unique()
        .chain(buckets)
        .chain(members)
        .collect())
}
