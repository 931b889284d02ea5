//! Finds out what a share link delivers now.

use quorumfs_proto::{InodeNumber, Name, Timestamp, level, trash};

use super::TokenId;
use super::links::Link;
use super::tables::{LinkAnchors, LinkedNames};
use crate::fault::Failure;
use crate::view::View;

/// The file or directory of a share link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkTarget {
    /// Its present path. A link that has ended has the path of its creation.
    pub path: Vec<Name>,
    /// The inode that must have this path; `None` if any may.
    pub inode: Option<InodeNumber>,
    /// Whether the link delivers it.
    pub state: LinkState,
}

/// Whether a share link delivers anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkState {
    /// It does, as far as its issuer may read.
    Working,
    /// Its file was renamed at this time, or a private one has taken the name. It delivers nothing, unless an
    /// editor is about to finish a save.
    Vacant(Timestamp),
    /// It does not.
    Ended,
}

impl LinkTarget {
    /// Returns what `link` named at its creation.
    pub fn as_created(link: &Link, state: LinkState) -> LinkTarget {
        LinkTarget {
            path: link.path.clone(),
            inode: link.inode,
            state,
        }
    }
}

impl View {
    /// Returns the target of the link `id` of `issuer`, whose record is `link`. This may scan directories.
    pub fn link_target(&self, issuer: TokenId, id: TokenId, link: &Link) -> Result<LinkTarget, Failure> {
        let exists = match link.inode {
            None => true,
            Some(inode) if inode.is_past() => Failure::split(self.attributes(inode))?.is_ok(),
            Some(inode) if self.feature_level() < level::LINKED_NAMES => {
                Failure::split(self.resolve(InodeNumber::ROOT, &link.path))?
                    .is_ok_and(|found| found.inode == inode)
            }
            Some(_) => match self.anchored_target(issuer, id, link)? {
                Some(target) => return Ok(target),
                None => false,
            },
        };
        let state = if exists {
            LinkState::Working
        } else {
            LinkState::Ended
        };
        Ok(LinkTarget::as_created(link, state))
    }

    /// Returns `None` if the link has ended.
    fn anchored_target(
        &self,
        issuer: TokenId,
        id: TokenId,
        link: &Link,
    ) -> Result<Option<LinkTarget>, Failure> {
        let anchor = self.get::<LinkAnchors>(&(issuer, id))?;
        let Some((anchor, (name, above))) = anchor.zip(link.path.split_last()) else {
            return Ok(None);
        };
        let linked = self.get::<LinkedNames>(&(anchor.directory, name.clone()))?;
        let Some(linked) = linked.filter(|linked| anchor.holds(linked)) else {
            return Ok(None);
        };
        // The entries of a removed tree disappear only later, and leave their rows behind.
        let Some(mut path) = self.directory_path(anchor.directory, above)? else {
            return Ok(None);
        };
        path.push(name.clone());
        if trash::contains(path.iter().map(Name::as_bytes)) {
            return Ok(None);
        }
        let unfinished = linked.vacancy.map(|vacancy| vacancy.rename).or(linked.withheld);
        Ok(Some(LinkTarget {
            path,
            inode: Some(linked.inode),
            state: unfinished.map_or(LinkState::Working, |rename| LinkState::Vacant(rename.logged)),
        }))
    }
}
