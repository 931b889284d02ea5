//! Stores and removes share links, and anchors them at their names. [`super::linked_names`] decides what
//! becomes of those.
//!
//! Invariant: a [`LinkedName`] counts the anchors that have its `since`, and ends with the last.

use quorumfs_proto::{FsError, InodeNumber, Name, trash};

use crate::apply::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::limits::{LINKS_MAX, level};
use crate::store::overlay::KeyRange;
use crate::tables::{Rows as _, Tokens};
use crate::tokens::TokenId;
use crate::tokens::links::{Anchor, Delivery, Link, LinkedName};
use crate::tokens::tables::{LinkAnchors, LinkedNames, Links};

/// The issuer of a link, and the link's own ID.
type LinkKey = (TokenId, TokenId);

impl RowWriter {
    /// Applies [`crate::LogBody::SetLink`]. A new link takes the place of its issuer's expired ones.
    pub(crate) fn set_link(&mut self, key: LinkKey, link: Option<&Link>) -> Result<(), Failure> {
        self.require_level(level::ACTORS)?;
        let Some(link) = link else {
            return Ok(self.remove_link(key)?);
        };
        let (issuer, _) = key;
        if issuer != TokenId(0) && !self.contains::<Tokens>(&issuer)? {
            return Err(FsError::NotFound.into());
        }
        let (mut expired, mut count) = (Vec::new(), 0);
        for row in self.layers.scan::<Links>(Links::of(issuer))? {
            match row? {
                (other, known) if known.expires <= self.now => expired.push(other),
                (other, _) => count += usize::from(other != key),
            }
        }
        if count >= LINKS_MAX {
            return Err(FsError::NoSpace.into());
        }
        // A repeated request must not anchor a link again that has ended in between.
        if self.summary.feature_level >= level::LINKED_NAMES && !self.contains::<Links>(&key)? {
            self.anchor(key, link, Delivery::Replacements)?;
        }
        for other in expired {
            self.remove_link(other)?;
        }
        let created = self.now;
        self.put::<Links>(
            &key,
            &Link {
                created,
                ..link.clone()
            },
        );
        Ok(())
    }

    /// Removes a link, if it exists.
    pub(crate) fn remove_link(&mut self, key: LinkKey) -> Result<(), StorageFault> {
        let Some(mut link) = self.get::<Links>(&key)? else {
            return Ok(());
        };
        self.remove::<Links>(&key);
        let Some((anchor, name)) = self.get::<LinkAnchors>(&key)?.zip(link.path.pop()) else {
            return Ok(());
        };
        self.remove::<LinkAnchors>(&key);
        let place = (anchor.directory, name);
        let linked = self.get::<LinkedNames>(&place)?;
        if let Some(mut linked) = linked.filter(|linked| linked.since == anchor.since) {
            linked.links -= 1;
            if linked.links == 0 {
                self.end_links_at(&place);
            } else {
                self.put::<LinkedNames>(&place, &linked);
            }
        }
        Ok(())
    }

    /// Anchors the links that were created below [`level::LINKED_NAMES`]. One whose inode is no longer at its
    /// path gets no anchor, and has therefore ended.
    pub(crate) fn anchor_earlier_links(&mut self) -> Result<(), StorageFault> {
        for (key, link) in self.collect::<Links>(KeyRange::prefix(Links::PREFIX), usize::MAX)? {
            if let Err(Failure::Fault(fault)) = self.anchor(key, &link, Delivery::OwnInode) {
                return Err(fault);
            }
        }
        Ok(())
    }

    /// Ends all links of a name that has a row.
    pub(super) fn end_links_at(&mut self, place: &(InodeNumber, Name)) {
        self.remove::<LinkedNames>(place);
        self.links_mut().remove_name(place.0);
    }

    /// Anchors a link to a live inode; the others go by their paths. Fails with [`FsError::Stale`], before it
    /// writes anything, unless that inode has the link's path outside a trash.
    fn anchor(&mut self, key: LinkKey, link: &Link, delivery: Delivery) -> Result<(), Failure> {
        let Some(inode) = link.inode.filter(|inode| !inode.is_past()) else {
            return Ok(());
        };
        let (name, above) = link.path.split_last().ok_or(FsError::Stale)?;
        let directory = Failure::split(self.resolve(InodeNumber::ROOT, above))?.or(Err(FsError::Stale))?;
        let found = Failure::split(self.lookup(directory.inode, name))?.or(Err(FsError::Stale))?;
        if found.inode != inode || trash::contains(link.path.iter().map(Name::as_bytes)) {
            return Err(FsError::Stale.into());
        }
        let place = (directory.inode, name.clone());
        let mut known = self.get::<LinkedNames>(&place)?;
        // The new link is meant for this file, which the earlier ones must not deliver.
        if known.take_if(|known| known.withheld.is_some()).is_some() {
            self.end_links_at(&place);
        }
        let mut linked = known.unwrap_or(LinkedName {
            since: self.index,
            links: 0,
            inode,
            kind: found.kind,
            is_replaced: false,
            vacancy: None,
            withheld: None,
        });
        if linked.links == 0 {
            self.links_mut().add_name(directory.inode);
        }
        linked.links += 1;
        self.put::<LinkedNames>(&place, &linked);
        let anchor = Anchor {
            directory: directory.inode,
            since: linked.since,
            delivery,
        };
        self.put::<LinkAnchors>(&key, &anchor);
        Ok(())
    }
}
