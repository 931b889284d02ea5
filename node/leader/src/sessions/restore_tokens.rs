//! Finds the mount tokens that interrupted restores have left. Such a token must outlast a restore of any
//! length, so its expiry cannot end it soon after one.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use quorumfs_api::access::RESTORE_TOKEN_DAYS;
use quorumfs_metadata::{MountToken, TokenId, View};
use quorumfs_proto::token_role::TokenRole;

/// The mount of a restore fails its calls after this time without a cluster.
const UNUSED_MAX: Duration = Duration::from_mins(10);

/// Since when this leader has seen each restore's token without a session.
#[derive(Default)]
pub(super) struct RestoreTokens(HashMap<TokenId, Instant>);

impl RestoreTokens {
    /// Returns the tokens to revoke.
    pub(super) fn abandoned(&mut self, view: &View) -> Vec<TokenId> {
        let used: HashSet<TokenId> = view
            .living_sessions()
            .filter_map(|session| view.session_token(session))
            .collect();
        let tokens = view.mount_tokens().into_iter();
        let unused = tokens.filter(|(id, token)| is_of_restore(view, *id, token) && !used.contains(id));
        self.overdue(unused.map(|(id, _)| id), Instant::now())
    }

    fn overdue(&mut self, unused: impl Iterator<Item = TokenId>, now: Instant) -> Vec<TokenId> {
        self.0 = unused
            .map(|id| (id, self.0.get(&id).copied().unwrap_or(now)))
            .collect();
        let overdue = self.0.iter().filter(|(_, since)| now - **since >= UNUSED_MAX);
        overdue.map(|(id, _)| *id).collect()
    }
}

/// The lifetime keeps a token that an administrator has given the same name from matching, because a
/// request without a role gets that of its name.
fn is_of_restore(view: &View, id: TokenId, token: &MountToken) -> bool {
    const DAY_S: i64 = 86_400;
    let lifetime_s = token
        .expires
        .map(|expires| expires.seconds - token.created.seconds);
    token.directory.is_empty()
        && lifetime_s
            .is_some_and(|lifetime_s| (lifetime_s + DAY_S / 2) / DAY_S == i64::from(RESTORE_TOKEN_DAYS))
        && matches!(view.mount_credential(id), Ok(Some(found)) if found.role == TokenRole::Restore)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn use_restarts_the_wait() {
        let mut tokens = RestoreTokens::default();
        let start = Instant::now();
        let mut overdue = |unused: &[u64], minutes: u64| {
            tokens.overdue(
                unused.iter().copied().map(TokenId),
                start + Duration::from_mins(minutes),
            )
        };
        assert_eq!(overdue(&[1, 2], 0), []);
        assert_eq!(overdue(&[1], 5), []);
        assert_eq!(overdue(&[1, 2], 10), [TokenId(1)]);
        assert_eq!(overdue(&[2], 20), [TokenId(2)]);
    }
}
