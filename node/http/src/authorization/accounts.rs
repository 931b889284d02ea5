//! Logs users in with their passwords, and lets them choose one.
//!
//! A *login* is a token with the ID of the user's account. Its secret is its expiry and a MAC under the
//! signing key over that expiry and the password's hash. So it is not stored, every node accepts it, and it
//! ends with the password. Logging out stores its expiry, which tells it from the user's other logins.

use std::time::{Duration, SystemTime};

use axum::extract::Request;
use headers::HeaderMapExt as _;
use headers::authorization::Authorization;
use quorumfs_metadata::View;
use quorumfs_metadata::people::{Password, User};
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_shared::people;
use quorumfs_node_shared::token_text::TokenText;
use quorumfs_proto::Timestamp;
use subtle::ConstantTimeEq as _;

use super::freshness::REVOCATION_DELAY_MAX;
use super::passwords::Client;
use super::presented::Basic;
use super::{Authorizer, mac};
use crate::parts;

/// The lifetime of a login, and of the cookie that stores a token.
pub(super) const LOGIN_TIME: Duration = Duration::from_hours(30 * 24);
/// The lifetime of a link for choosing a password.
pub(crate) const PASSWORD_LINK_TIME: Duration = Duration::from_hours(7 * 24);
const LOGIN_PURPOSE: &[u8] = b"quorumfs login 1";
/// The bits of a login's secret below its expiry.
const MAC_BITS: u32 = 96;
/// A login lasts up to this many seconds longer, so that two of the same moment differ.
const SPREAD_S: u32 = 6 * 3600;

fn now() -> Timestamp {
    SystemTime::now().into()
}

/// Returns the login of `user` that expires at this Unix time, if the user has a password.
fn login_until(view: &View, user: &User, expires_s: u32) -> Option<TokenText> {
    let (key, hash) = (view.signing_key()?, view.password_hash(user)?);
    let tag = mac(&key, [LOGIN_PURPOSE, &expires_s.to_be_bytes(), hash.as_bytes()]);
    let tag = u128::from_be_bytes(*tag.as_ref().first_chunk()?) >> (u128::BITS - MAC_BITS);
    Some(TokenText::with_secret(
        user.account,
        u128::from(expires_s) << MAC_BITS | tag,
    ))
}

fn new_login(view: &View, user: &User) -> Option<TokenText> {
    let ended = view.ended_logins(user.account).ok()?;
    let earliest_s = (now().plus(LOGIN_TIME).seconds as u32).saturating_add(rand::random_range(0..SPREAD_S));
    let expires_s = (earliest_s..u32::MAX).find(|expires_s| !ended.contains(*expires_s))?;
    login_until(view, user, expires_s)
}

/// Returns the Unix time at which the login `token` expires.
pub(super) fn expiry_of(token: &TokenText) -> u32 {
    (token.secret() >> MAC_BITS) as u32
}

/// Whether `token` is a valid login of `user`.
pub(super) fn is_login(view: &View, user: &User, token: &TokenText) -> bool {
    let expires_s = expiry_of(token);
    let is_same = |own: TokenText| {
        own.secret()
            .to_be_bytes()
            .ct_eq(&token.secret().to_be_bytes())
            .into()
    };
    now().seconds < expires_s.into()
        && login_until(view, user, expires_s).is_some_and(is_same)
        && view
            .ended_logins(user.account)
            .is_ok_and(|ended| !ended.contains(expires_s))
}

/// Whether `password` has a link that still works.
pub(crate) fn has_link(password: &Password) -> bool {
    password.link.is_some() && now() < password.issued.plus(PASSWORD_LINK_TIME)
}

impl Authorizer {
    /// Returns the hash of the password of the user `name`, and a new login.
    fn hash_and_login(&self, name: &str) -> Result<Option<(String, TokenText)>, ApiError> {
        let view = self.view()?;
        let people = view.people();
        let user = people.users.get(name);
        Ok(user.and_then(|user| Some((view.password_hash(user)?.to_string(), new_login(&view, user)?))))
    }

    /// Returns a login for the user `name`. Fails with 401 unless `password` is that user's.
    pub(super) async fn log_in(
        &self,
        client: Client,
        name: &str,
        password: &str,
    ) -> Result<TokenText, ApiError> {
        // Phones capitalize the first letter, and add a space after a suggestion.
        let name = &name.trim().to_ascii_lowercase();
        let mut tried = None;
        // The password may just have been chosen on another node.
        for lag_max in [REVOCATION_DELAY_MAX, Duration::ZERO] {
            self.freshness.require(&self.node, lag_max).await?;
            let (hash, login) = self.hash_and_login(name)?.unzip();
            if tried.replace(hash.clone()).as_ref() != Some(&hash)
                && self
                    .passwords
                    .verify(client, name, hash.as_deref(), password)
                    .await?
                && let Some(login) = login
            {
                return Ok(login);
            }
        }
        Err(ErrorCode::PasswordRefused
            .because("the name or the password is wrong")
            .hint("if you have forgotten your password, ask an administrator for a new link"))
    }

    /// Replaces a name and a password in the `Authorization` header of `request` with a login.
    pub(super) async fn exchange_password(&self, request: &mut Request) -> Result<(), ApiError> {
        let Some(basic) = Basic::of(request.headers()) else {
            return Ok(());
        };
        // A cluster without users keeps its hints about tokens.
        let has_users = || self.view().is_ok_and(|view| !view.people().users.is_empty());
        if basic.password.is_empty() || basic.password.parse::<TokenText>().is_ok() || !has_users() {
            return Ok(());
        }
        let client = Client::of(request.headers(), request.extensions());
        let login = self.log_in(client, &basic.name, &basic.password).await?;
        let header = Authorization::bearer(&login.to_string());
        (request.headers_mut())
            .typed_insert(header.expect("a token has only letters, digits and underscores"));
        Ok(())
    }

    /// Gives a new password to the user whom `proof` identifies: a login, or the secret of a link for
    /// choosing a password. Returns a new login.
    pub(super) async fn choose_password(
        &self,
        proof: &TokenText,
        password: &str,
    ) -> Result<TokenText, ApiError> {
        let ended = || {
            ErrorCode::PasswordRefused
                .because("this link has been used, or has expired")
                .hint("log in, or ask an administrator for a new link")
        };
        self.freshness.require(&self.node, Duration::ZERO).await?;
        let (name, before, signing_key) = {
            let view = self.view()?;
            let people = view.people();
            let (name, user, _) = people.holder(proof.id).ok_or_else(ended)?;
            let is_link =
                has_link(&user.password) && user.password.link.is_some_and(|link| proof.has_digest(&link));
            if proof.id != user.account || !(is_link || is_login(&view, user, proof)) {
                return Err(ended());
            }
            (name.to_string(), user.password.clone(), view.signing_key_digest())
        };
        let next = Password {
            hash: Some(self.passwords.hash(password, before.hash.clone()).await?),
            signing_key,
            link: None,
            issued: before.issued,
        };
        people::update(&parts(&self.node)?.context, &|draft| {
            let user = draft.users.get(&name).filter(|user| user.account == proof.id);
            user.filter(|user| [&before, &next].contains(&&user.password))
                .ok_or_else(ended)?;
            people::rules::change_user(draft, &name, |user| user.password = next.clone())
        })
        .await?;
        let view = self.view()?;
        let mut user = view.people().users.get(&name).cloned().ok_or_else(ended)?;
        // This node may not have applied the change yet.
        user.password = next;
        new_login(&view, &user).ok_or_else(ended)
    }
}
