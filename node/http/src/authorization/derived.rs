//! Credentials that are derived from a token, S3 keys and share links, and the buckets that an S3 request
//! without any can mean.
//!
//! Invariants:
//! - Each is a MAC under the cluster key over the token's ID and digest. Every node can compute it, and it
//!   does not reveal the token.
//! - The token is looked up for every request, so a derived credential never permits more than its token, and
//!   ends with it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::http::HeaderMap;
use axum::http::header::COOKIE;
use futures::future::BoxFuture;
use quorumfs_metadata::people::Holding;
use quorumfs_metadata::{ClusterKey, Credential, Failure, Link, TokenId, TokenScope, View};
use quorumfs_node_gateway::files::Rights;
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::rest::share::{Share, Signature, invalid_link};
use quorumfs_node_gateway::s3::syntax::error::{Code, S3Error};
use quorumfs_node_gateway::s3::{Credentials, Identity, Intent, PublicBucket};
use quorumfs_proto::journal::{Door, Principal};
use quorumfs_proto::{InodeNumber, Name, Sha256, Timestamp};
use subtle::ConstantTimeEq as _;

use super::freshness::REVOCATION_DELAY_MAX;
use super::own_token::OwnToken;
use super::requirement::Requirement;
pub(crate) use super::rights::NO_SECRET;
use super::rights::{rights_of, unchecked_rights};
use super::{Authorizer, Permission, mac, refused, request_token, unreadable};
use quorumfs_node_shared::node::Node;
use quorumfs_node_shared::token_text::parse_token_id;

/// These prefixes separate the uses of the cluster key. Changing one invalidates the credentials that users
/// have stored.
const S3_PURPOSE: &[u8] = b"quorumfs s3 secret 1";
const SHARE_PURPOSE: &[u8] = b"quorumfs share link 1";
const UNLOCK_PURPOSE: &[u8] = b"quorumfs link password 1";
/// In hexadecimal, a secret key has the 40 characters that some clients insist on.
const S3_SECRET_BYTES: usize = 20;

/// The issuer of links on a node that requires no credentials. Only such a node accepts them.
pub(crate) const NOBODY: TokenId = TokenId(0);

/// Returns the secret S3 key of the token with this ID and digest.
pub(crate) fn s3_secret(key: &ClusterKey, id: TokenId, digest: &Sha256) -> String {
    let mac = mac(key, [S3_PURPOSE, &id.0.to_be_bytes(), &digest.0]);
    hex::encode(&mac.as_ref()[..S3_SECRET_BYTES])
}

/// Signs `share` for its issuer, which is the token with this digest.
pub(crate) fn share_signature(key: &ClusterKey, share: &Share, digest: &Sha256) -> Signature {
    let mac = mac(key, [SHARE_PURPOSE, &digest.0, &share.signed_bytes()]);
    std::array::from_fn(|at| mac.as_ref()[at])
}

/// Whether `token` has a secret that works, and so S3 keys.
pub(crate) fn has_secret(token: &Credential) -> bool {
    let holding = token.user.as_ref().map(|holder| &holder.holding);
    !matches!(holding, Some(Holding::Account | Holding::Links(..)))
}

/// A share link whose signature is correct.
pub(crate) struct ValidLink {
    /// The rights of its issuer.
    pub(crate) rights: Rights,
    /// Its record. A link of release 0.5.0 has only a path.
    pub(crate) link: Link,
    /// The value of the cookie that stands for its password.
    pub(crate) unlocked: String,
}

/// Whether the links of an issuer with `rights` may lead to `path`.
pub(crate) fn reaches(rights: &Rights, path: &[Name]) -> bool {
    path.starts_with(&rights.home) && rights.top_depth(path) <= path.len()
}

/// Returns the rights with which the links of `issuer` are served, unless it has ended or lost its
/// directory.
pub(crate) fn issuer_rights(
    node: &Arc<Node>,
    view: &View,
    issuer: TokenId,
) -> Result<Option<Rights>, ApiError> {
    match view.token(issuer).map_err(unreadable)? {
        Some(token) if view.token_directory(&token).map_err(unreadable)?.is_none() => Ok(None),
        Some(token) => rights_of(node, view, issuer, &token),
        None => Ok((issuer == NOBODY).then(|| Rights::unchecked(&[]))),
    }
}

impl Authorizer {
    /// Returns the cluster key, and a view that is recent enough to look up the token `id`. Mount tokens are
    /// in another table, so they are never found.
    async fn key_and_view(&self, id: TokenId) -> Result<(ClusterKey, View), ApiError> {
        // Another node may have just created the token, and clients do not retry after a 403.
        for lag_max in [REVOCATION_DELAY_MAX, Duration::ZERO] {
            self.freshness.require(&self.node, lag_max).await?;
            let view = self.view()?;
            if let Some(key) = view.signing_key()
                && (lag_max.is_zero() || view.has_token(id).map_err(unreadable)?)
            {
                return Ok((key, view));
            }
        }
        Err(ApiError::unavailable("this node does not have the cluster key yet").hint("try again shortly"))
    }

    /// Authenticates a request for the S3 keys of its own token, and returns the token's ID.
    pub(crate) async fn key_holder(&self, mut headers: HeaderMap) -> Result<TokenId, ApiError> {
        // Scripts cannot read the cookie, so they must not be able to exchange it for keys.
        headers.remove(COOKIE);
        let token = request_token(&headers)?.ok_or_else(|| refused("the request contains no token"))?;
        self.authenticate(&token).await?;
        if token.id == OwnToken::ID {
            return Err(ErrorCode::LocalToken
                .because("a node's own admin token has no S3 keys")
                .hint("name another token by its ID, or run `quorumfs token create NAME --s3`"));
        }
        Ok(token.id)
    }

    /// Waits until this node has applied all changes that were acknowledged before the call.
    pub(crate) async fn catch_up(&self) -> Result<(), ApiError> {
        self.freshness.require(&self.node, Duration::ZERO).await
    }

    /// Checks a share link, except for its password, and for what has become of its file.
    pub(crate) async fn admit_link(
        &self,
        share: &Share,
        signature: &Signature,
    ) -> Result<ValidLink, ApiError> {
        let issuer = TokenId(share.issuer);
        let (key, view) = self.key_and_view(issuer).await?;
        let (digest, rights) = match view.token(issuer).map_err(unreadable)? {
            Some(token) => (token.secret, rights_of(&self.node, &view, issuer, &token)?),
            None if issuer == NOBODY && self.is_open() => (NO_SECRET, Some(Rights::unchecked(&[]))),
            None => return Err(invalid_link()),
        };
        drop(view);
        if !bool::from(share_signature(&key, share, &digest).ct_eq(signature)) {
            return Err(invalid_link());
        }
        let now = Timestamp::from(SystemTime::now());
        let Some(mut rights) = rights.filter(|_| now.seconds < share.expires_s) else {
            return Err(ErrorCode::LinkExpired
                .because("this link has expired")
                .hint("ask its sender for a new one"));
        };
        rights.author.door = Door::Link;
        rights.author.principal = Principal::Link {
            issuer: share.issuer,
            // A link without an ID accepts no uploads.
            id: share.id.unwrap_or_default(),
        };
        let link = match share.id {
            Some(id) => self.stored_link(issuer, TokenId(id)).await?,
            None => Link {
                path: share.path.clone(),
                ..Link::default()
            },
        };
        let unlocked = hex::encode(mac(&key, [UNLOCK_PURPOSE, signature, &[]]));
        Ok(ValidLink {
            rights,
            link,
            unlocked,
        })
    }

    async fn stored_link(&self, issuer: TokenId, id: TokenId) -> Result<Link, ApiError> {
        // Another node may have just created the link.
        for lag_max in [REVOCATION_DELAY_MAX, Duration::ZERO] {
            self.freshness.require(&self.node, lag_max).await?;
            if let Some(link) = self.view()?.link(issuer, id).map_err(unreadable)? {
                return Ok(link);
            }
        }
        Err(invalid_link())
    }

    async fn s3_identity(&self, access_key: Option<&str>) -> Result<Identity, S3Error> {
        const REMEDY: &str = "`quorumfs token create NAME --s3` creates keys";
        let unknown = || {
            Code::InvalidAccessKeyId.because(format!(
                "the access key is unknown, or its token was revoked; {REMEDY}"
            ))
        };
        // Even an open node checks the keys of a token, because its directory determines what the names of
        // buckets mean.
        let Some(id) = access_key.and_then(parse_token_id) else {
            return match access_key {
                _ if self.is_open() => Ok(identity(
                    None,
                    TokenScope::Write,
                    unchecked_rights(Principal::Nobody, &[]),
                )),
                Some(_) => Err(unknown()),
                None => Err(Code::AccessDenied.because(format!("the request is not signed; {REMEDY}"))),
            };
        };
        let (key, view) = self.key_and_view(id).await?;
        let token = view.token(id).map_err(unreadable)?;
        let token = token.filter(has_secret).ok_or_else(unknown)?;
        // An access key is no secret, so this may also be a request with a wrong signature.
        self.note_use(id);
        let rights = rights_of(&self.node, &view, id, &token)?.ok_or_else(|| {
            Code::ExpiredToken.because(format!("the token of this access key has expired; {REMEDY}"))
        })?;
        Ok(identity(
            Some(s3_secret(&key, id, &token.secret)),
            token.scope,
            rights,
        ))
    }
}

impl Credentials for Authorizer {
    fn look_up<'a>(&'a self, access_key: Option<&'a str>) -> BoxFuture<'a, Result<Identity, S3Error>> {
        Box::pin(self.s3_identity(access_key))
    }

    fn public_bucket<'a>(&'a self, name: &'a Name) -> BoxFuture<'a, Result<Option<PublicBucket>, S3Error>> {
        Box::pin(async move {
            // As for keys, a withdrawal may take effect late, but a publication may not.
            for lag_max in [REVOCATION_DELAY_MAX, Duration::ZERO] {
                self.freshness.require(&self.node, lag_max).await?;
                let view = self.view()?;
                if let Some((directory, path)) =
                    view.public_buckets().find(|(_, path)| path.last() == Some(name))
                {
                    let path = path.to_vec();
                    return Ok(Some(PublicBucket { path, directory }));
                }
            }
            Ok(None)
        })
    }

    fn public_buckets_along<'a>(
        &'a self,
        path: &'a [Name],
    ) -> BoxFuture<'a, Result<Vec<PublicBucket>, S3Error>> {
        Box::pin(async move {
            self.freshness.require(&self.node, Duration::ZERO).await?;
            let view = self.view()?;
            let along = view
                .public_buckets()
                .filter(|(_, public)| path.starts_with(public));
            Ok(Vec::from_iter(along.map(|(directory, path)| PublicBucket {
                path: path.to_vec(),
                directory,
            })))
        })
    }

    fn buckets_named<'a>(&'a self, name: &'a Name) -> BoxFuture<'a, Result<Vec<Vec<Name>>, S3Error>> {
        Box::pin(async move {
            self.freshness.require(&self.node, Duration::ZERO).await?;
            let view = self.view()?;
            let name = name.clone();
            // There may be thousands of tokens.
            let search = quorumfs_runtime::blocking(move || {
                let mut homes = Vec::new();
                for (_, token) in view.tokens()? {
                    homes.extend(view.token_directory(&token)?);
                }
                let in_home = |home: Vec<Name>| [home, vec![name.clone()]].concat();
                let mut paths = BTreeSet::from_iter(homes.into_iter().chain([Vec::new()]).map(in_home));
                let public = view
                    .public_buckets()
                    .filter(|(_, path)| path.last() == Some(&name));
                paths.extend(public.map(|(_, path)| path.to_vec()));
                paths.retain(|path| view.resolve(InodeNumber::ROOT, path).is_ok());
                Ok::<_, Failure>(Vec::from_iter(paths))
            });
            Ok(search.await.map_err(unreadable)?.map_err(unreadable)?)
        })
    }
}

fn identity(secret: Option<String>, scope: TokenScope, rights: Rights) -> Identity {
    let permission = Permission::new(scope, &rights);
    Identity {
        secret,
        rights: rights.clone(),
        permits: Box::new(move |intent: Intent, path: &[Name]| {
            let scope = match intent {
                Intent::Read => TokenScope::Read,
                Intent::Write => TokenScope::Write,
            };
            if rights.reach.is_some() && !path.is_empty() && rights.top_depth(path) > path.len() {
                return Err(ErrorCode::NotPermitted
                    .because("a user's buckets are the home and the team folders")
                    .hint("create a key with a directory to have buckets in one of them"));
            }
            if scope == TokenScope::Write {
                rights.require_writable(path)?;
            }
            permission.require(&Requirement::Files(scope, path.to_vec()))
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values were computed with Python's `hmac`.
    #[test]
    fn stored_keys_and_links_stay_valid_in_later_releases() {
        let key = ClusterKey([1; 32]);
        let digest = Sha256([2; 32]);
        assert_eq!(
            s3_secret(&key, TokenId(3), &digest),
            "14c4322edec033ecc635704810138813821bc88e"
        );
        let (share, signature) = Share::parse("AAAAAAAAAAADAAAAAAAAAATopFFMiruyvfLwfgwFMglQ/a/b").unwrap();
        assert_eq!(share_signature(&key, &share, &digest), signature);
    }
}
