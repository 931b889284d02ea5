//! Tells which sessions mount a person's home, or a team's folder for one of its members.
//! [`quorumfs_proto::rules::team`] applies to those, and to no others.

use quorumfs_proto::{SessionId, level, release};

use super::TokenId;
use crate::fault::StorageFault;
use crate::people::Holding;
use crate::tables::Sessions;
use crate::view::View;

/// A member's mount of a team's folder.
#[derive(Clone, Copy, Debug)]
pub struct TeamMount {
    /// The team's group ID.
    pub gid: u32,
    /// Whether its program applies the team's rule to the changes that it defers.
    pub predicts: bool,
}

impl View {
    /// Returns the team whose folder `session` mounts, if any. There is none below [`level::TEAM_FOLDERS`].
    pub fn team_mount(&self, session: SessionId) -> Result<Option<TeamMount>, StorageFault> {
        let team = self.session_token(session).map(|token| self.team_of_token(token));
        let Some(gid) = team.transpose()?.flatten() else {
            return Ok(None);
        };
        let version = self
            .get::<Sessions>(&session)?
            .and_then(|record| record.client.version);
        Ok(Some(TeamMount {
            gid,
            predicts: release::predicts_team_folders(version.as_deref()),
        }))
    }

    /// Whether a mount token is for one of a person's folders. None is below [`level::TEAM_FOLDERS`].
    pub(crate) fn is_for_person(&self, token: TokenId) -> Result<bool, StorageFault> {
        let owner = self.mount_token(token).and_then(|token| token.scope.owner);
        if owner.is_none() || self.summary.feature_level < level::TEAM_FOLDERS {
            return Ok(false);
        }
        let holder = self
            .mount_credential(token)?
            .and_then(|credential| credential.user);
        Ok(holder.is_some_and(|holder| matches!(holder.holding, Holding::Mount(_))))
    }

    /// Returns the group ID of the team for whose member a mount token is.
    fn team_of_token(&self, token: TokenId) -> Result<Option<u32>, StorageFault> {
        let owner = self.mount_token(token).and_then(|token| token.scope.owner);
        let Some(owner) = owner.filter(|_| self.summary.feature_level >= level::TEAM_FOLDERS) else {
            return Ok(None);
        };
        let holder = self
            .mount_credential(token)?
            .and_then(|credential| credential.user);
        let is_for_team = holder.is_some_and(|holder| matches!(holder.holding, Holding::Mount(Some(_))));
        Ok(is_for_team.then_some(owner.gid))
    }
}
