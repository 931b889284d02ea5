//! Who has access: tokens, S3 keys, share links and mounts.

use std::collections::BTreeMap;

use quorumfs_proto::token_role::{Hold, TokenRole};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::token_role::{self, RoleFields, decoded_with_role};

/// The beginning of the text of a token, which is `qfs_ID_SECRET`.
pub const TOKEN_PREFIX: &str = "qfs_";

/// Splits the text of a token into its ID and its secret, without validating them.
pub fn token_parts(token: &str) -> Option<(&str, &str)> {
    token.strip_prefix(TOKEN_PREFIX)?.split_once('_')
}

/// The permissions of a token. Each scope includes the preceding ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Scope {
    /// Read files and cluster status.
    Read,
    /// Also modify files.
    Write,
    /// Also administer the cluster.
    Admin,
}

/// The lifetime of the mount token that `backup restore` creates for itself.
pub const RESTORE_TOKEN_DAYS: u32 = 30;

/// The scope with which `/tokens` lists a share link.
pub const LINK_SCOPE: &str = "link";
/// The scope with which `/tokens` lists a user's password, or the link for choosing one.
pub const PASSWORD_SCOPE: &str = "password";

/// A request to create a token.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenRequest {
    /// A label that describes the token's purpose; at most 100 bytes.
    pub name: String,
    /// Permissions to grant.
    pub scope: Scope,
    /// Restrict the token to this directory tree; `/` for all files. For an API token, it is created if it is
    /// missing. An API token that has no directory, no owner and not the scope `admin` reaches only the
    /// top-level directories that it creates or is granted.
    pub directory: Option<String>,
    /// Number of days until the token expires. By default, it never expires.
    #[schema(minimum = 1, maximum = 36_525)]
    pub days: Option<u32>,
    /// Create a mount token, which permits mounting the directory and gives no access over HTTP. The
    /// directory must exist, and the scope must be `read` or `write`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub mount: bool,
    /// The owner of everything that is created with the token, as `UID:GID`. Unless its scope is `admin`,
    /// an API token also has only the permissions of that user and group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The user to whom the token belongs, in place of `owner`. It has that user's permissions, reaches at
    /// most the home and the team folders, and ends with the user. A mount token is for the home by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Also return the token's S3 keys. A mount token has none.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub s3: bool,
    /// What the token is for. By default, a name such as `volumes of NAME` gives the role that it had in
    /// 0.6.0.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        with = "token_role::in_request"
    )]
    #[schema(value_type = Option<RoleFields>)]
    pub role: Option<TokenRole>,
    /// For a volume's token with the purpose `attachment`. With `take`, it is created only if no other worker
    /// has one for that volume. With `keep`, this worker must also have one already.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub hold: Option<Hold>,
}

impl TokenRequest {
    /// Requests an API token in `role` that never expires, with the name that 0.6.0 knows for that role.
    pub fn in_role(role: TokenRole, scope: Scope) -> TokenRequest {
        TokenRequest {
            name: role.token_name().unwrap_or_default(),
            role: Some(role),
            hold: None,
            scope,
            directory: None,
            days: None,
            mount: false,
            owner: None,
            user: None,
            s3: false,
        }
    }
}

/// A token, without its secret.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(remote = "Self")]
pub struct TokenView {
    /// The token ID, in hexadecimal.
    pub id: String,
    /// A label that describes the token's purpose.
    pub name: String,
    /// What it is for, and for which machine.
    #[serde(with = "token_role::in_response")]
    #[schema(value_type = RoleFields)]
    pub role: TokenRole,
    /// `read`, `write` or `admin`; `backup` for a backup job, `link` for a share link, and `password` for a
    /// user's password.
    pub scope: String,
    /// The directory to which the token is restricted; empty if there is none.
    pub directory: String,
    /// Whether the token reaches only the top-level directories that it has created or was granted.
    #[serde(default)]
    pub limited: bool,
    /// The creation time (RFC 3339).
    pub created: String,
    /// The expiry time (RFC 3339); null if the token never expires.
    pub expires: Option<String>,
    /// Whether this is a mount token. Its `directory` follows renames.
    pub mount: bool,
    /// The owner of everything that is created with the token, as `UID:GID`.
    pub owner: Option<String>,
    /// The user to whom it belongs, if any.
    #[serde(default)]
    pub user: Option<String>,
    /// When it was last used, within ten minutes (RFC 3339). A mount token is used when a mount connects.
    #[serde(default)]
    pub last_use: Option<String>,
    /// For an upload link, the number of bytes that it still accepts.
    #[serde(default)]
    pub upload_bytes_left: Option<u64>,
    /// Whether a share link has ended, because its file or directory was renamed, moved or deleted.
    #[serde(default)]
    pub ended: bool,
    /// Whether a share link delivers nothing, because a directory above it has left its creator's reach.
    #[serde(default)]
    pub out_of_reach: bool,
    /// False while a new mount token does not work yet, because the nodes are counting the files in its
    /// directory.
    pub ready: bool,
    /// Whether the token's directory was deleted; `directory` is then its path at the token's
    /// creation. An administrator's restore revives the token.
    pub missing: bool,
    /// Whether this token belongs to an invitation that nobody has redeemed.
    pub invited: bool,
    /// Whether its holder has a contact key, with which it fetches a new CA after missing a rotation.
    pub has_contact_key: bool,
    /// The credential that has created it, preceded by that one's creators. Empty if they are not known.
    pub created_by: Vec<CredentialView>,
}

decoded_with_role!(TokenView);

impl TokenView {
    /// Returns the name of the machine for which it was made. Unless its role has one, that is taken to be
    /// its own name.
    pub fn machine(&self) -> &str {
        self.role.machine().unwrap_or(&self.name)
    }
}

/// A credential with which a request was made. It may have been revoked since.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(remote = "Self")]
pub struct CredentialView {
    /// `token`, `certificate`, `node` for a node's `admin-token`, or `anonymous`.
    pub kind: String,
    /// The token's ID, the SHA-256 of the certificate's key, or the node's slot.
    pub id: String,
    /// The name of the token or of the certificate's holder, or the node's host.
    pub name: String,
    /// What the token is for. Other credentials are general.
    #[serde(with = "token_role::in_response")]
    #[schema(value_type = RoleFields)]
    pub role: TokenRole,
}

decoded_with_role!(CredentialView);

/// A new token.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct NewToken {
    /// The secret token; for a mount token, the mount string, which includes addresses and the CA. It cannot
    /// be retrieved again.
    pub token: String,
    /// A link that logs a browser in. It contains the token, and is absent for a mount token, and for one
    /// that reaches only its own directories.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub login_url: Option<String>,
    /// Present if the directory was created or shares files through hard links, or if the cluster also
    /// admits clients without the mount token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The S3 keys, if they were requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub s3: Option<S3Credentials>,
    /// The token's stored attributes.
    #[serde(flatten)]
    pub view: TokenView,
}

/// The parameters of `GET /mounts`.
#[derive(Debug, Deserialize)]
pub struct MountsQuery {
    /// Also list the absent mounts, and those that were fenced within the last day.
    #[serde(default)]
    pub all: bool,
}

/// Whether a mount has access.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum MountState {
    /// It has a session, although it may be silent.
    #[default]
    Active,
    /// Its session has ended without an unmount, so it may return.
    Absent,
    /// It cannot open another session.
    Fenced,
    /// A state of a later release.
    #[serde(other)]
    Unknown,
}

/// A mount. It reports its own location, version and traffic; the nodes determine the other fields.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct MountView {
    /// The mount's latest session, in hexadecimal.
    pub session: String,
    /// Whether it has access.
    pub state: MountState,
    /// `HOST:MOUNTPOINT`, or the description of a client that does not follow this form.
    pub location: String,
    /// The host name of its machine; null if it reports none.
    #[serde(default)]
    #[schema(required)]
    pub host: Option<String>,
    /// Its directory on that machine; null if it reports none.
    #[serde(default)]
    #[schema(required)]
    pub mount_point: Option<String>,
    /// The ID of its machine; null if it reports none.
    pub machine: Option<String>,
    /// The version of the mount; null if it reports none.
    pub version: Option<String>,
    /// The IP address from which it connects; null if it has not called the current leader.
    pub address: Option<String>,
    /// The token that confines the mount; null if it may access all files.
    pub token: Option<TokenView>,
    /// When the session was opened (RFC 3339).
    pub opened: String,
    /// Seconds since it last called the leader or, unless it is active, since its session ended. An idle
    /// mount calls every five seconds.
    pub silent_s: u64,
    /// Bytes that applications have read since it was mounted, except from the page cache; null without a
    /// recent report.
    pub read_bytes: Option<u64>,
    /// Bytes that applications have written since it was mounted; null without a recent report.
    pub written_bytes: Option<u64>,
    /// Its current rates; null until the leader has two recent reports.
    pub rates: Option<crate::load::MountRates>,
    /// The number of files on which it holds locks, or manages them as their only user; counted up to 10,000.
    pub locked_files: usize,
    /// The CAs that it will trust after a reboot, each as the SHA-256 of its certificate in hexadecimal.
    /// Empty if it has not reported them to the current leader.
    pub authorities: Vec<String>,
    /// The CA that has issued its client certificate, in the same form; null if it reports no certificate.
    pub certificate_authority: Option<String>,
    /// Always null, because nodes refuse the outdated mounts of which they used to warn.
    pub warning: Option<String>,
}

impl MountView {
    /// Returns its host name, also in the response of a node of 0.6.0, which has only the location.
    pub fn host(&self) -> Option<&str> {
        let in_location = quorumfs_proto::session_client::sentence::split_location(&self.location).0;
        self.host.as_deref().or(in_location)
    }
}

/// The settings of an S3 client.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct S3Credentials {
    /// The access key, which is the token's ID.
    pub access_key_id: String,
    /// The secret key.
    pub secret_access_key: String,
    /// The URL of this node's S3 service; null if it is off. The keys work on every node.
    pub endpoint: Option<String>,
    /// A region for clients that need one. The nodes accept any region.
    pub region: String,
}

/// A request to create a share link.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ShareRequest {
    /// Number of seconds until the link expires: at most a century, and seven days by default.
    #[schema(minimum = 1)]
    pub seconds: Option<u64>,
    /// Serve whatever has the path. By default, the link delivers new versions of its file, and ends when
    /// that is renamed, moved or deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follow: bool,
    /// A password that visitors must enter too, of at least 8 characters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// Create an upload link, which accepts this many bytes in all, and shows nothing of its directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upload_bytes: Option<u64>,
}

/// An entry of a directory that has share links.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct LinkedEntry {
    /// Its name, percent-encoded.
    pub name: String,
    /// The number of links that end if it is renamed, moved or deleted.
    pub links: u64,
    /// The number of links to what it contains, which end if it is deleted.
    pub links_below: u64,
}

/// What the page of a share link shows.
#[derive(Debug, Default, Serialize, ToSchema)]
pub struct SharedPage {
    /// `file`, `directory` or `upload`.
    pub kind: &'static str,
    /// The name of the file or directory; empty for an upload link.
    pub name: String,
    /// For an upload link, the number of bytes that it still accepts.
    pub upload_bytes_left: Option<u64>,
    /// The files and directories in the listed directory.
    pub entries: Vec<SharedEntry>,
    /// Whether the directory has more entries than a page shows.
    pub is_partial: bool,
}

/// An entry of a shared directory.
#[derive(Debug, Serialize, ToSchema)]
pub struct SharedEntry {
    /// The name, percent-encoded.
    pub name: String,
    /// The size of a file; null for a directory.
    pub size: Option<u64>,
    /// The modification time (RFC 3339).
    pub mtime: String,
}

/// A new share link.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct NewShare {
    /// The link. It begins with the node's `public-url`, the request's `Origin` or the node's address.
    pub url: String,
    /// The ID with which `DELETE /tokens/{id}` revokes the link.
    pub id: String,
    /// The link without a scheme and address. It works on every node.
    pub path: String,
    /// The expiry time (RFC 3339). It is earlier than requested if the token expires first.
    pub expires: String,
    /// The token whose revocation ends the link; null if this node requires no tokens.
    pub token_id: Option<String>,
}

/// A login request, with either `token`, or `user` and `password`.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LoginRequest {
    /// The token.
    pub token: Option<String>,
    /// The name of a user.
    pub user: Option<String>,
    /// That user's password.
    pub password: Option<String>,
}

/// A home or a team folder, as its user sees it.
#[derive(Debug, Serialize, ToSchema)]
pub struct FolderView {
    /// Its name on the start page, as a bucket and on a laptop.
    pub name: String,
    /// Its present path.
    pub path: String,
    /// Whether it belongs to a team.
    pub team: bool,
    /// Whether the user may only read it.
    pub read_only: bool,
}

/// The permissions of a token.
#[derive(Default, Serialize, ToSchema)]
pub struct Permitted {
    /// `read`, `write` or `admin`.
    pub scope: &'static str,
    /// The directory to which the token is restricted; empty if it is unrestricted.
    pub directory: String,
    /// The user to whom the token belongs, if any.
    pub user: Option<String>,
    /// Whether that user has logged in with the password.
    pub has_password: bool,
    /// That user's home, followed by the team folders.
    pub folders: Vec<String>,
    /// The same folders, with their names and limits.
    pub named_folders: Vec<FolderView>,
    /// The names of the users by their IDs; only for users, and for tokens that reach all files.
    #[schema(value_type = BTreeMap<String, String>)]
    pub user_names: BTreeMap<u32, String>,
    /// The same for groups.
    #[schema(value_type = BTreeMap<String, String>)]
    pub group_names: BTreeMap<u32, String>,
}
