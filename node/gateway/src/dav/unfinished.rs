//! The extended attributes by which a repeated move or handover finds the work that an interruption has left.
//!
//! Invariants:
//! - A tree has its mark before it gets its new name, and loses it when nothing is left to do.
//! - A mark names the source's inode and the destination, so it means nothing in a copy or at another place.
//! - Only an administrator can set these attributes.

use bytes::Bytes;
use quorumfs_proto::command::{Target, XattrMode};
use quorumfs_proto::{FileKind, FsError, InodeNumber, Name, Operation, XattrName};

use super::resource::Resource;
use crate::files::access::{Access, if_present};
use crate::files::error::CallError;
use crate::files::path::joined;

/// An extended attribute that stands for unfinished work.
pub(super) struct Mark {
    name: XattrName,
    value: Bytes,
}

impl Mark {
    /// Returns the mark of the tree that takes the place of `source` in a move to `to`.
    pub(super) fn of_move(source: InodeNumber, to: &[Name]) -> Mark {
        Mark {
            name: XattrName::new("trusted.quorumfs.move").expect("it is a name"),
            value: [format!("{}/", source.0).into_bytes(), joined(to)]
                .concat()
                .into(),
        }
    }

    /// Returns the mark of the home that awaits the `home` of the user `leaver`.
    pub(super) fn of_handover(leaver: &str, home: &[Name]) -> Result<Mark, FsError> {
        Ok(Mark {
            name: handover_name(leaver)?,
            value: joined(home).into(),
        })
    }

    pub(super) async fn set(&self, access: &Access, inode: InodeNumber) -> Result<(), CallError> {
        let set = Operation::SetXattr {
            inode: Target::Inode(inode),
            name: self.name.clone(),
            value: self.value.clone(),
            mode: XattrMode::Set,
        };
        access.apply_unchecked(vec![set]).await.map(drop)
    }

    pub(super) async fn remove(&self, access: &Access, inode: InodeNumber) -> Result<(), CallError> {
        let remove = Operation::RemoveXattr {
            inode: Target::Inode(inode),
            name: self.name.clone(),
        };
        match if_present(access.apply_unchecked(vec![remove]).await) {
            Err(CallError::Rejected(FsError::NoAttribute)) => Ok(()),
            removed => removed.map(drop),
        }
    }
}

fn handover_name(leaver: &str) -> Result<XattrName, FsError> {
    XattrName::new(format!("trusted.quorumfs.handover.{leaver}"))
}

/// Whether `to` is the result of an unfinished move: a rename if `from` is missing, and otherwise a copy.
pub(super) async fn is_unfinished(
    access: &Access,
    from: &Resource,
    to: &Resource,
) -> Result<bool, CallError> {
    let Some(arrived) = &to.found else {
        return Ok(false);
    };
    let source = match &from.found {
        None => arrived.inode,
        Some(source) if source.kind == FileKind::Directory => source.inode,
        Some(_) => return Ok(false),
    };
    let Mark { name, value } = Mark::of_move(source, &to.names);
    let xattrs = if_present(access.xattrs_to_keep(arrived).await)?;
    Ok(xattrs.is_some_and(|xattrs| xattrs.contains(&(name, value))))
}

/// Returns the path of the home of `leaver`, if `heirs_home` awaits it.
pub(super) async fn awaited_home(
    access: &Access,
    leaver: &str,
    heirs_home: &Resource,
) -> Result<Option<Vec<Name>>, CallError> {
    let (Some(found), Ok(wanted)) = (&heirs_home.found, handover_name(leaver)) else {
        return Ok(None);
    };
    let xattrs = access.xattrs_to_keep(found).await?;
    let Some((_, path)) = xattrs.iter().find(|(name, _)| *name == wanted) else {
        return Ok(None);
    };
    let names = path.split(|byte| *byte == b'/');
    Ok(names.map(|name| Name::new(name.to_vec()).ok()).collect())
}
