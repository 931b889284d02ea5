//! Changes the owners and permissions throughout a tree: after a move, or to open it to its team.
//!
//! Invariants:
//! - The caller has checked that the request may do this. A user could not make these changes on a mount, so
//!   they are sent with an administrator's rights.
//! - An entry that is closed to the request's user is never changed, nor entered.
//! - Each change requires the name and the permissions on which it was based, so a file that has just become
//!   private is not opened.

use futures::future::try_join_all;
use quorumfs_api::files::OpenedEntries;
use quorumfs_proto::access::AclDigest;
use quorumfs_proto::command::{Condition, Target};
use quorumfs_proto::permissions::{LIST, READ};
use quorumfs_proto::rules::team::Permissions;
use quorumfs_proto::{Acl, Attributes, FileKind, FsError, Name, Operation};

use super::Gateway;
use super::access::{ATTEMPTS_MAX, Access, changed_each_time, if_present, unless_outdated};
use super::conditional::{Entry, Version};
use super::error::{ApiError, CallError, ErrorCode};
use super::locate::display_names;
use super::rights::Rights;
use super::tree_pages::TreePages;

/// What becomes of an entry.
pub(crate) enum Treatment {
    /// It gets these permissions, and the entries in it are treated too.
    Tree(Permissions),
    /// It gets these permissions, and the entries in it keep theirs.
    Alone(Permissions),
    /// It is private and stays so, with all that is in it.
    Spared,
}

/// Decides about an entry, given its inode and its permissions.
pub(crate) type Treat<'a> = &'a (dyn Fn(&Attributes, Permissions) -> Treatment + Sync);

/// What to do about one entry.
#[derive(Default)]
struct Plan {
    operations: Vec<Operation>,
    enters: bool,
    is_spared: bool,
}

/// Whether the request may read `inode`, or could permit itself to.
pub(crate) async fn is_readable(access: &Access, inode: &Attributes) -> Result<bool, CallError> {
    let is_own = access
        .caller
        .rights
        .user()
        .is_some_and(|user| user.uid == inode.uid);
    let wanted = if inode.kind == FileKind::Directory {
        LIST
    } else {
        READ
    };
    Ok(is_own || access.may(inode, wanted).await?)
}

/// Gives `top` and the entries below it the permissions that `treat` returns.
pub(crate) async fn change_tree(
    access: &Access,
    top: Entry,
    treat: Treat<'_>,
) -> Result<OpenedEntries, ApiError> {
    let mut administrator = access.clone();
    administrator.caller.rights = Rights {
        author: access.caller.rights.author.clone(),
        validity: access.caller.rights.validity.clone(),
        ..Rights::unchecked(&[])
    };
    let changer = Changer {
        access,
        administrator,
        treat,
    };
    let mut counts = OpenedEntries::default();
    let mut pages = TreePages::of(top);
    while let Some(batch) = pages.next(&changer.administrator).await? {
        let plans = match changer.try_batch(&batch).await? {
            Some(plans) => plans,
            None => try_join_all(batch.iter().map(|entry| changer.change_again(entry.clone()))).await?,
        };
        for (entry, plan) in batch.iter().zip(plans) {
            counts.changed += u64::from(!plan.operations.is_empty());
            counts.private += u64::from(plan.is_spared);
            if plan.enters {
                pages.enter(entry);
            }
        }
    }
    Ok(counts)
}

struct Changer<'a> {
    access: &'a Access,
    administrator: Access,
    treat: Treat<'a>,
}

impl Changer<'_> {
    /// Changes `batch` with one command. Returns `None` if one of its entries is no longer as it was listed.
    async fn try_batch(&self, batch: &[Entry]) -> Result<Option<Vec<Plan>>, CallError> {
        let Some(plans) = if_present(try_join_all(batch.iter().map(|entry| self.plan(entry))).await)? else {
            return Ok(None);
        };
        let operations = Vec::from_iter(plans.iter().flat_map(|plan| plan.operations.clone()));
        if operations.is_empty() {
            return Ok(Some(plans));
        }
        Ok(unless_outdated(self.administrator.apply(operations).await)?.map(|_| plans))
    }

    /// Changes `entry` as it is now, unless its name has gone to another inode.
    async fn change_again(&self, mut entry: Entry) -> Result<Plan, ApiError> {
        let listed = entry.found.as_ref().map(|found| found.inode);
        for _ in 0..ATTEMPTS_MAX {
            let found = if_present(self.administrator.lookup(None, entry.parent, &entry.name()).await)?;
            entry.found = found.filter(|found| Some(found.inode) == listed);
            if let Some(mut plans) = self.try_batch(std::slice::from_ref(&entry)).await? {
                return Ok(plans.pop().unwrap_or_default());
            }
        }
        Err(changed_each_time())
    }

    async fn plan(&self, entry: &Entry) -> Result<Plan, CallError> {
        let Some(found) = &entry.found else {
            return Ok(Plan::default());
        };
        let encoded = self.administrator.access_acl(found).await?;
        let list = encoded.as_deref().map(Acl::decode).transpose();
        let mut default = None;
        if found.kind == FileKind::Directory {
            default = self.administrator.default_acl(found).await?;
        }
        let present = Permissions::of(found, list.map_err(CallError::Rejected)?.flatten(), default);
        let treatment = if is_readable(self.access, found).await? {
            (self.treat)(found, present.clone())
        } else {
            Treatment::Spared
        };
        let enters = matches!(treatment, Treatment::Tree(_));
        let (Treatment::Tree(wanted) | Treatment::Alone(wanted)) = treatment else {
            return Ok(Plan {
                is_spared: true,
                ..Plan::default()
            });
        };
        let mut operations = present.changes_to(&wanted, Target::Inode(found.inode));
        if !operations.is_empty() {
            let unchanged = Operation::Require(Condition::Permissions {
                inode: found.inode,
                mode: present.mode,
                owner: present.owner,
                acl: Some(AclDigest::of(encoded.as_ref())),
            });
            operations.splice(..0, [entry.unchanged(Version::Any), unchanged]);
        }
        Ok(Plan {
            operations,
            enters,
            is_spared: false,
        })
    }
}

/// Returns the entry at `path`, which must exist.
pub(crate) async fn entry_at(access: &Access, path: &[Name]) -> Result<Entry, ApiError> {
    let missing = || ErrorCode::NotFound.because(format!("'/{}' does not exist", display_names(path)));
    let (name, parents) = path.split_last().ok_or(FsError::InvalidArgument)?;
    let parent = access.find_directory(parents).await?.ok_or_else(missing)?;
    let found = if_present(access.lookup(Some(parents.len()), parent.inode, name).await)?;
    Ok(Entry {
        path: path.to_vec(),
        parent: parent.inode,
        found: Some(found.ok_or_else(missing)?),
    })
}

/// Runs `work` in a task of its own, so that it does not stop half-way if the client disconnects.
pub(crate) async fn to_the_end<T: Send + 'static>(
    work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
) -> Result<T, ApiError> {
    let ended = quorumfs_runtime::spawn(work).await;
    ended.map_err(|error| ApiError::internal(format!("the work on a tree failed: {error}")))?
}

/// Whether opening a tree also opens the private entries in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PrivateEntries {
    /// They stay private.
    Spared,
    /// They are opened like the others.
    Opened,
}

impl PrivateEntries {
    /// Returns what opening a tree to the team `gid` does to an entry inside it.
    pub(crate) fn treat(self, entry: Permissions, gid: u32) -> Treatment {
        if self == PrivateEntries::Opened || entry.is_open(Some(gid)) {
            Treatment::Tree(entry.opened(gid))
        } else {
            Treatment::Spared
        }
    }
}

impl Gateway {
    /// Opens all entries in the folder at `path` to the team `gid`.
    ///
    /// # Errors
    /// 404 if the folder does not exist. After any other error, a repetition completes the work.
    #[quorumfs_macros::compiled_once]
    pub async fn open_team_folder(
        &self,
        path: &[Name],
        gid: u32,
        private: PrivateEntries,
    ) -> Result<OpenedEntries, ApiError> {
        let access = self.access(Rights::unchecked(&[])).await?;
        let top = entry_at(&access, path).await?;
        let folder = top.found.as_ref().map(|found| found.inode);
        to_the_end(async move {
            let treat = |found: &Attributes, entry: Permissions| {
                if Some(found.inode) == folder {
                    Treatment::Tree(entry.opened(gid))
                } else {
                    private.treat(entry, gid)
                }
            };
            change_tree(&access, top, &treat).await
        })
        .await
    }
}
