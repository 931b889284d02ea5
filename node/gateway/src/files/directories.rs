//! The directories of tokens, users and groups, and the checks that the daemon's own routes need from the
//! gateway.

use quorumfs_proto::command::{AttributeChanges, NewKind, Target, XattrMode};
use quorumfs_proto::permissions::LIST;
use quorumfs_proto::quota::QuotaLimits;
use quorumfs_proto::scope::Owner;
use quorumfs_proto::{Acl, AclKind, Attributes, Name, Operation};

use super::Gateway;
use super::access::{ATTEMPTS_MAX, Access, CLOSED_MODE, Caller, changed_each_time, marking, unless_outdated};
use super::error::{ApiError, ErrorCode};
use super::locate::{Directory, display_names, locate_directory};
use super::rights::Rights;

impl Gateway {
    /// Returns the filesystem for one of the daemon's own routes.
    pub(crate) async fn access(&self, mut rights: Rights) -> Result<Access, ApiError> {
        if let Some(author) = &self.1 {
            rights.author = author.clone();
        }
        Caller::internal(&self.0, rights).access().await
    }

    /// Creates the directory at `path` for `owner`, closed to others, and its missing parents as usual.
    /// Returns `false` if it exists.
    ///
    /// # Errors
    /// 409 if the path leads through something else than directories.
    #[quorumfs_macros::compiled_once]
    pub async fn provide_directory(&self, path: &[Name], owner: Option<Owner>) -> Result<bool, ApiError> {
        let access = self.access(Rights::unchecked(&[])).await?;
        Ok(provide(access, path, owner).await?.1)
    }

    /// Creates the directory at `path` and its missing parents as a client with `rights` would, unless it
    /// exists.
    ///
    /// # Errors
    /// As for [`Gateway::provide_directory`], and 403 if the client may not reach or create it.
    #[quorumfs_macros::compiled_once]
    pub async fn provide_directory_as(&self, rights: Rights, path: &[Name]) -> Result<(), ApiError> {
        let access = self.access(rights).await?;
        for _ in 0..ATTEMPTS_MAX + path.len() {
            let (nearest, existing) = match locate_directory(&access, path).await? {
                Directory::Found(_) => return Ok(()),
                Directory::Missing { nearest, existing } => (nearest, existing),
                Directory::Blocked { at, .. } => return Err(not_a_directory(&path[..=at])),
            };
            let next = &path[..=existing];
            unless_outdated(
                access
                    .create(&nearest, next, NewKind::Directory, None, Vec::new())
                    .await,
            )?;
        }
        Err(changed_each_time())
    }

    /// Returns the directory at `path`, if there is one.
    ///
    /// # Errors
    /// 503 if the cluster is unavailable.
    #[quorumfs_macros::compiled_once]
    pub async fn find_directory(&self, path: &[Name]) -> Result<Option<Attributes>, ApiError> {
        self.access(Rights::unchecked(&[]))
            .await?
            .find_directory(path)
            .await
    }

    /// Makes the directory at `path` the home of `owner`, and creates it if necessary. One with entries is
    /// only closed to "other" users.
    ///
    /// # Errors
    /// As for [`Gateway::provide_directory`].
    #[quorumfs_macros::compiled_once]
    pub async fn provide_home(
        &self,
        path: &[Name],
        owner: Owner,
        quota: Option<u64>,
    ) -> Result<(), ApiError> {
        let access = self.access(Rights::unchecked(&[])).await?;
        let (home, _) = provide(access.clone(), path, Some(owner)).await?;
        let changes = match home.size {
            0 => AttributeChanges {
                mode: Some(0o700),
                uid: Some(owner.uid),
                gid: Some(owner.gid),
                ..AttributeChanges::default()
            },
            _ => AttributeChanges {
                mode: Some(home.mode & !0o007),
                ..AttributeChanges::default()
            },
        };
        prepare(&access, &home, changes, Vec::new(), quota).await
    }

    /// Makes the directory at `path` the folder of the group `gid`, and creates it if necessary. New entries
    /// get that group, and a default ACL lets it change them, whatever their creator's umask.
    ///
    /// # Errors
    /// As for [`Gateway::provide_directory`].
    #[quorumfs_macros::compiled_once]
    pub async fn provide_team_folder(
        &self,
        path: &[Name],
        gid: u32,
        quota: Option<u64>,
    ) -> Result<(), ApiError> {
        let access = self.access(Rights::unchecked(&[])).await?;
        let (folder, _) = provide(access.clone(), path, Some(Owner { uid: 0, gid })).await?;
        let present = access.xattrs_to_keep(&folder).await?;
        let mut acls = Vec::new();
        for kind in [AclKind::Access, AclKind::Default] {
            let value = present.iter().find(|(name, _)| *name == kind.name());
            let acl = value.map(|(_, value)| Acl::decode(value)).transpose()?;
            acls.push(Operation::SetXattr {
                inode: Target::Inode(folder.inode),
                name: kind.name(),
                value: Acl::for_team(acl.flatten(), gid).encode(),
                mode: XattrMode::Set,
            });
        }
        let changes = AttributeChanges {
            mode: Some((folder.mode | 0o2070) & !0o007),
            gid: Some(gid),
            ..AttributeChanges::default()
        };
        prepare(&access, &folder, changes, acls, quota).await
    }

    /// Makes the top-level directory `name` one of the own directories of `token`, and creates it if
    /// necessary.
    ///
    /// # Errors
    /// 409 if something else has that name.
    #[quorumfs_macros::compiled_once]
    pub async fn grant_directory(&self, token: u64, name: &Name) -> Result<(), ApiError> {
        let access = self.access(Rights::unchecked(&[])).await?;
        let (directory, _) = provide(access.clone(), std::slice::from_ref(name), None).await?;
        access
            .apply(vec![marking(Target::Inode(directory.inode), token, name)])
            .await?;
        Ok(())
    }

    /// Fails with 403 if `path` is a directory of which `rights` permit no complete listing.
    ///
    /// # Errors
    /// Also 503.
    #[quorumfs_macros::compiled_once]
    pub async fn require_listable(&self, rights: Rights, path: &[Name]) -> Result<(), ApiError> {
        if !rights.is_restricted() {
            return Ok(());
        }
        if path.len() < rights.top_depth(path) {
            return Err(ErrorCode::NotPermitted
                .because("the token reaches only its own directories")
                .hint("name one of them"));
        }
        let access = self.access(rights).await?;
        match access.find_directory(path).await? {
            Some(found) => Ok(access.require(&found, LIST).await?),
            None => {
                Err(ErrorCode::NotFound.because(format!("there is no directory '{}'", display_names(path))))
            }
        }
    }

    /// Whether `rights` permit listing the directory at `path`, and those above it down from `depth`.
    ///
    /// # Errors
    /// 503 if the cluster is unavailable.
    #[quorumfs_macros::compiled_once]
    pub async fn is_listable(&self, rights: Rights, depth: usize, path: &[Name]) -> Result<bool, ApiError> {
        let is_reached = rights.top_depth(path) <= path.len();
        let access = self.access(rights).await?;
        Ok(is_reached
            && access.would_list(depth, path).await?
            && match access.find_directory(path).await? {
                Some(found) => access.may(&found, LIST).await?,
                None => false,
            })
    }
}

/// Applies `changes` and then `rest` to `directory`, and limits its size to `quota` bytes.
async fn prepare(
    access: &Access,
    directory: &Attributes,
    changes: AttributeChanges,
    mut rest: Vec<Operation>,
    quota: Option<u64>,
) -> Result<(), ApiError> {
    let inode = Target::Inode(directory.inode);
    rest.insert(0, Operation::SetAttributes { inode, changes });
    access.apply(rest).await?;
    if quota.is_some() {
        let present = access.quota(directory.inode).await.ok();
        let inodes = present.and_then(|present| present.limits.inodes);
        let limits = QuotaLimits { bytes: quota, inodes };
        access.set_quota(directory.inode, Some(limits)).await?;
    }
    Ok(())
}

/// Returns the directory at `path`, and whether it is new.
async fn provide(
    mut access: Access,
    path: &[Name],
    owner: Option<Owner>,
) -> Result<(Attributes, bool), ApiError> {
    for _ in 0..ATTEMPTS_MAX + path.len() {
        let (nearest, existing) = match locate_directory(&access, path).await? {
            Directory::Found(found) => return Ok((found, false)),
            Directory::Missing { nearest, existing } => (nearest, existing),
            Directory::Blocked { at, .. } => return Err(not_a_directory(&path[..=at])),
        };
        let is_last = existing + 1 == path.len();
        access.caller.rights.owner = owner.filter(|_| is_last);
        let mode = is_last.then_some(CLOSED_MODE);
        let made = access.create(&nearest, &path[..=existing], NewKind::Directory, mode, Vec::new());
        if let Some(made) = unless_outdated(made.await)?.filter(|_| is_last) {
            return Ok((made, true));
        }
    }
    Err(changed_each_time())
}

fn not_a_directory(path: &[Name]) -> ApiError {
    ErrorCode::NotADirectory.because(format!("'/{}' is not a directory", display_names(path)))
}
