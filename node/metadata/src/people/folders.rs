//! Finds where the folders of users and the directories of API tokens are now.
//!
//! Invariant: from [`level::FOLDERS`] on, a recorded path only speeds up the search and names a directory
//! that is gone. Below that level, it decides.

use std::collections::BTreeSet;

use quorumfs_proto::folder::{Folder, FolderKind};
use quorumfs_proto::{FileKind, InodeNumber, Name, Timestamp, level, permissions};

use super::records::{FolderRecord, Group, Holding, Membership, User};
use crate::fault::{Failure, StorageFault};
use crate::tokens::TokenId;
use crate::tokens::anchor::Anchor;
use crate::tokens::credential::Credential;
use crate::view::View;

/// A directory that exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Located {
    /// Its inode.
    pub inode: InodeNumber,
    /// Its present path.
    pub path: Vec<Name>,
}

/// What a user's token reaches, and as whom.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PersonalAccess {
    /// The user's account.
    pub account: TokenId,
    /// The IDs with which permissions are checked.
    pub actor: permissions::User,
    /// The folders that exist, beginning with the home.
    pub folders: Vec<Folder>,
    /// When the account was created.
    pub since: Timestamp,
}

/// A home or a team folder that is in the way of another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overlap {
    /// The name of its user or group.
    pub owner: String,
    /// Its path.
    pub path: Vec<Name>,
}

/// Splits the directory of an API token before `.snapshots`. Only a live directory can have an anchor.
pub(super) fn live_part(path: &[Name]) -> (&[Name], &[Name]) {
    path.split_at(path.iter().position(Name::is_of_snapshots).unwrap_or(path.len()))
}

impl View {
    pub(super) fn directory_at(&self, path: &[Name]) -> Result<Option<InodeNumber>, StorageFault> {
        let found = Failure::split(self.resolve(InodeNumber::ROOT, path))?.ok();
        Ok(found
            .filter(|found| found.kind == FileKind::Directory)
            .map(|found| found.inode))
    }

    /// Returns the anchor of the directory that has `path` now. It has no inode if there is none.
    pub(crate) fn anchor_at(&self, path: &[Name]) -> Result<Anchor, StorageFault> {
        Ok(Anchor {
            inodes: Vec::from_iter(self.directory_at(live_part(path).0)?),
            resolved: self.last_stamp(),
        })
    }

    /// Returns the record for the directory that has `path` now.
    pub fn folder_record(&self, path: &[Name]) -> Result<FolderRecord, StorageFault> {
        Ok(FolderRecord {
            path: path.to_vec(),
            anchor: self.anchor_at(path)?,
        })
    }

    fn follow(&self, recorded: &[Name], anchor: &Anchor) -> Result<Option<Located>, StorageFault> {
        if self.feature_level() < level::FOLDERS {
            let inode = self.directory_at(recorded)?;
            return Ok(inode.map(|inode| Located {
                inode,
                path: recorded.to_vec(),
            }));
        }
        let Some(inode) = anchor.inode() else {
            return Ok(None);
        };
        Ok(self
            .directory_path(inode, recorded)?
            .map(|path| Located { inode, path }))
    }

    /// Returns where a folder is, or `None` if it is gone.
    pub fn locate_folder(&self, folder: &FolderRecord) -> Result<Option<Located>, StorageFault> {
        self.follow(&folder.path, &folder.anchor)
    }

    /// Returns the present path of the directory of an API token, or `None` if that is gone.
    pub fn token_directory(&self, token: &Credential) -> Result<Option<Vec<Name>>, StorageFault> {
        if token.directory.is_empty() || self.feature_level() < level::FOLDERS {
            return Ok(Some(token.directory.clone()));
        }
        let (live, past) = live_part(&token.directory);
        Ok(self
            .follow(live, &token.anchor)?
            .map(|found| [&found.path[..], past].concat()))
    }

    /// Returns the directory that a member of `group` reaches. A part counts only while it lies in the team's
    /// folder, because colleagues can move it into their homes.
    pub fn locate_membership(
        &self,
        group: &Group,
        membership: &Membership,
    ) -> Result<Option<Located>, StorageFault> {
        let Some(folder) = &group.directory else {
            return Ok(None);
        };
        match (self.locate_folder(folder)?, &membership.part) {
            (Some(whole), Some(part)) => Ok(self
                .locate_folder(part)?
                .filter(|part| part.path.starts_with(&whole.path))),
            (whole, _) => Ok(whole),
        }
    }

    fn account_created(&self, user: &User) -> Result<Timestamp, StorageFault> {
        let account = self.credential(user.account)?;
        Ok(account.map_or(self.last_stamp(), |account| account.created))
    }

    /// Returns the home of `user` and then the team folders, without those that are gone.
    pub fn folders_of(&self, user: &User) -> Result<Vec<Folder>, StorageFault> {
        let created = self.account_created(user)?;
        let start = |since: Option<Timestamp>| since.unwrap_or(self.last_stamp()).max(created);
        let mut folders = Vec::new();
        if let Some(Located { inode, path }) = self.locate_folder(&user.home.directory)? {
            folders.push(Folder {
                path,
                kind: FolderKind::Home(user.owner),
                inode,
                name: user.home.name.clone(),
                is_read_only: false,
                since: start(user.home.since),
            });
        }
        for (group, membership) in &user.groups {
            if let Some(group) = self.summary.people.groups.get(group)
                && let Some(name) = &membership.name
                && let Some(Located { inode, path }) = self.locate_membership(group, membership)?
            {
                folders.push(Folder {
                    path,
                    kind: FolderKind::Team { gid: group.gid },
                    inode,
                    name: name.clone(),
                    is_read_only: membership.is_read_only,
                    since: start(membership.since),
                });
            }
        }
        Ok(folders)
    }

    /// Returns what `token` reaches, if it belongs to a user.
    pub fn personal_access(&self, token: TokenId) -> Result<Option<PersonalAccess>, StorageFault> {
        let people = &self.summary.people;
        let Some((_, user, holding)) = people.holder(token) else {
            return Ok(None);
        };
        let (owner, inherited) = match holding {
            Holding::Links(owner, groups) => (*owner, Some(groups)),
            Holding::Account | Holding::Api | Holding::Mount(_) => (user.owner, None),
        };
        let names = user
            .groups
            .keys()
            .filter(|name| inherited.is_none_or(|groups| groups.contains(*name)));
        let actor = permissions::User {
            groups: names
                .filter_map(|name| people.groups.get(name))
                .map(|group| group.gid)
                .collect(),
            ..owner.into()
        };
        let mut folders = self.folders_of(user)?;
        folders.retain(|folder| match folder.kind {
            FolderKind::Home(_) => inherited.is_none(),
            FolderKind::Team { gid } => actor.groups.contains(&gid),
        });
        Ok(Some(PersonalAccess {
            account: user.account,
            actor,
            folders,
            since: self.account_created(user)?,
        }))
    }

    /// Returns a value that differs between two views of this process whenever a folder's path may differ.
    pub fn folders_version(&self) -> [u64; 4] {
        let summary = &self.summary;
        [
            summary.feature_level.into(),
            summary.people.epoch,
            summary.named_change.generation,
            summary.directory_moves,
        ]
    }

    /// Returns the top-level directories that are or contain a home or a team folder. No token has those as
    /// its own, whatever their marks say. Below [`level::FOLDERS`] there are none, as on nodes of 0.6.0.
    pub fn buckets_with_folders(&self) -> Result<BTreeSet<Name>, StorageFault> {
        let mut buckets = BTreeSet::new();
        if self.feature_level() < level::FOLDERS {
            return Ok(buckets);
        }
        let people = &self.summary.people;
        let homes = people.users.values().map(|user| &user.home.directory);
        let teams = (people.groups.values()).filter_map(|group| group.directory.as_ref());
        for folder in homes.chain(teams) {
            if let Some(found) = self.locate_folder(folder)? {
                buckets.extend(found.path.into_iter().next());
            }
        }
        Ok(buckets)
    }

    /// Returns a home or a team folder that contains `path` or lies in it, other than that of `except`. Only
    /// a directory that has entries costs a look at all folders.
    pub fn overlapping_folder(&self, path: &[Name], except: &str) -> Result<Option<Overlap>, StorageFault> {
        let people = &self.summary.people;
        let is_anchored = self.feature_level() >= level::FOLDERS;
        if is_anchored {
            let mut directory = InodeNumber::ROOT;
            for (depth, name) in path.iter().enumerate() {
                let Ok(found) = Failure::split(self.lookup(directory, name))? else {
                    return Ok(None);
                };
                directory = found.inode;
                if let Some(owner) = people.folder_owner(directory).filter(|owner| *owner != except) {
                    return Ok(Some(Overlap {
                        owner: owner.into(),
                        path: path[..=depth].to_vec(),
                    }));
                }
                if found.size == 0 {
                    return Ok(None);
                }
            }
        }
        let homes = people
            .users
            .iter()
            .map(|(name, user)| (name, &user.home.directory));
        let teams =
            (people.groups.iter()).filter_map(|(name, group)| Some((name, group.directory.as_ref()?)));
        for (owner, folder) in homes.chain(teams).filter(|(owner, _)| *owner != except) {
            let other = if is_anchored {
                self.locate_folder(folder)?.map(|found| found.path)
            } else {
                Some(folder.path.clone())
            };
            if let Some(other) = other.filter(|other| path.starts_with(other) || other.starts_with(path)) {
                return Ok(Some(Overlap {
                    owner: owner.clone(),
                    path: other,
                }));
            }
        }
        Ok(None)
    }
}
