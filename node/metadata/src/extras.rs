//! Collects the [`Extras`] of the inodes in a reply.
//!
//! The view may be newer than the reply. An inode that has changed in between gets none, so they reveal
//! nothing that the reply does not show.

use quorumfs_proto::extras::{Extras, InodeExtras, XATTRS_MAX};
use quorumfs_proto::limits::DIRECTORY_REPLY_BYTES_MAX;
use quorumfs_proto::query::{DirectoryPage, PrefetchReply};
use quorumfs_proto::{Attributes, FileKind, FsError, Query, Reply};

use crate::{Failure, View};

/// A value that is read but not sent counts with this fraction of its size.
const UNSENT_DIVISOR: usize = 16;

impl View {
    /// Returns the extras of the inodes that `answer` describes. Listings are cut short once the extras are
    /// twice as large as the largest page. Extras only save requests, so failures are left for those requests
    /// to report.
    pub fn extras_for(&self, query: &Query, answer: &mut Result<Reply, FsError>) -> Vec<InodeExtras> {
        let mut collector = Collector::new(self);
        match (query, answer) {
            (Query::GetXattr { inode, .. } | Query::ListXattrs { inode } | Query::ReadLink { inode }, _) => {
                if let Ok(attributes) = self.attributes(*inode) {
                    collector.add(&attributes);
                }
            }
            (_, Ok(Reply::Attributes(attributes))) => collector.add(attributes),
            (_, Ok(Reply::Extents(page))) => collector.add(&page.attributes),
            (_, Ok(Reply::Entries(page))) => collector.add_page(page),
            (_, Ok(Reply::Prefetched(replies))) => {
                for reply in replies.iter_mut().flatten() {
                    collector.add(reply.attributes());
                    if let PrefetchReply::Listing(_, page) = reply {
                        collector.add_page(page);
                    }
                }
            }
            _ => {}
        }
        collector.found
    }

    /// Returns the extras that belong to these attributes.
    pub fn extras_of(&self, shown: &[Attributes]) -> Vec<InodeExtras> {
        let mut collector = Collector::new(self);
        shown.iter().for_each(|attributes| collector.add(attributes));
        collector.found
    }
}

struct Collector<'a> {
    view: &'a View,
    found: Vec<InodeExtras>,
    bytes_left: usize,
}

impl Collector<'_> {
    fn new(view: &View) -> Collector<'_> {
        Collector {
            view,
            found: Vec::new(),
            bytes_left: 2 * DIRECTORY_REPLY_BYTES_MAX as usize,
        }
    }

    fn add_page(&mut self, page: &mut DirectoryPage) {
        for (at, entry) in page.entries.iter().enumerate() {
            if self.bytes_left == 0 && at > 0 && page.entries[at - 1].cookie != entry.cookie {
                page.entries.truncate(at);
                page.end = false;
                return;
            }
            entry
                .attributes
                .iter()
                .for_each(|attributes| self.add(attributes));
        }
    }

    fn add(&mut self, shown: &Attributes) {
        let Attributes { inode, ctime, .. } = *shown;
        if shown.has_extras()
            && shown.xattr_count <= XATTRS_MAX
            && self.bytes_left > 0
            && self.view.attributes(inode).is_ok_and(|now| now.ctime == ctime)
            && let Ok(extras) = self.read(shown)
        {
            self.found.push(InodeExtras { inode, ctime, extras });
        }
    }

    fn read(&mut self, of: &Attributes) -> Result<Extras, Failure> {
        let mut extras = Extras::default();
        let mut read_bytes = 0;
        if of.kind == FileKind::Symlink {
            extras.target = Some(self.view.read_link(of.inode)?);
        }
        for name in self.view.xattr_names(of.inode)? {
            let value = self.view.xattr(of.inode, &name)?;
            read_bytes += value.len();
            extras.set(&name, &value);
        }
        let cost = extras.bytes().max(read_bytes / UNSENT_DIVISOR);
        self.bytes_left = self.bytes_left.saturating_sub(cost);
        Ok(extras)
    }
}
