//! Answers queries while the write-back queue cannot be committed, by applying its changes to the cluster's
//! replies.
//!
//! Applications have seen those changes, so a reply without them would make their files disappear. The cache
//! has the predicted state too, but it ends with the leases, and a queue may wait for disk space much longer.
//! Nothing here is cached.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorumfs_client::ClusterExt as _;
use quorumfs_proto::command::NewInode;
use quorumfs_proto::query::{DirectoryEntry, DirectoryPage, EntryDetail, ExtentsPage, Reply};
use quorumfs_proto::rules::Entry;
use quorumfs_proto::{Attributes, FileKind, FsError, InodeNumber, Name, Operation, Query};

use crate::Cluster;
use crate::state::queue::Change;

/// The queued changes of names and attributes, oldest first.
pub(super) struct Overlay<'a> {
    pub(super) cluster: &'a dyn Cluster,
    pub(super) changes: Vec<Arc<Change>>,
}

impl Overlay<'_> {
    pub(super) async fn answer(&self, query: &Query) -> Result<Reply, FsError> {
        let created = query.subject().and_then(|inode| self.creation(inode));
        if let Some(answer) = self.answer_from_extras(query) {
            return answer;
        }
        match (query, created) {
            (Query::Attributes { inode }, _) => self.attributes(*inode).await.map(Reply::Attributes),
            (Query::Lookup { parent, name }, _) => match self.names_in(*parent).get(name) {
                Some(Some(entry)) => self.attributes(entry.inode).await.map(Reply::Attributes),
                None if created.is_none() => self.ask(query).await,
                _ => Err(FsError::NotFound),
            },
            (
                &Query::ReadDirectory {
                    inode,
                    after,
                    bytes_max,
                    detail,
                },
                _,
            ) => self
                .list(inode, after, bytes_max, detail)
                .await
                .map(Reply::Entries),
            (Query::Extents { inode, to, .. }, Some(_)) => Ok(Reply::Extents(ExtentsPage {
                attributes: self.attributes(*inode).await?,
                extents: Vec::new(),
                known_to: *to,
            })),
            (Query::ReadLink { .. }, Some(_)) => Err(FsError::InvalidArgument),
            (Query::GetXattr { .. }, Some(_)) => Err(FsError::NoAttribute),
            (Query::ListXattrs { .. }, Some(_)) => Ok(Reply::XattrNames(Vec::new())),
            _ => self.ask(query).await,
        }
    }

    fn answer_from_extras(&self, query: &Query) -> Option<Result<Reply, FsError>> {
        let inode = query.subject()?;
        let mut own = self.changes_of(inode).filter(|change| change.subject == inode);
        own.find_map(|change| change.extras.as_ref())?.answer(query)
    }

    /// Returns the cluster's reply, with updated attributes.
    async fn ask(&self, query: &Query) -> Result<Reply, FsError> {
        let mut reply = self.cluster.query(query.clone()).await?;
        if let Reply::Attributes(attributes) | Reply::Extents(ExtentsPage { attributes, .. }) = &mut reply {
            self.update(attributes);
        }
        Ok(reply)
    }

    async fn attributes(&self, inode: InodeNumber) -> Result<Attributes, FsError> {
        if let Some(predicted) = self.creation(inode).and(self.predicted(inode)) {
            return Ok(predicted.clone());
        }
        let mut attributes = self.cluster.ask(Query::attributes(inode)).await?;
        self.update(&mut attributes);
        Ok(attributes)
    }

    async fn list(
        &self,
        directory: InodeNumber,
        mut after: u64,
        bytes_max: u32,
        detail: EntryDetail,
    ) -> Result<DirectoryPage, FsError> {
        let names = self.names_in(directory);
        loop {
            let DirectoryPage { mut entries, end } = match self.creation(directory) {
                Some(_) => DirectoryPage {
                    entries: Vec::new(),
                    end: true,
                },
                None => {
                    let query = Query::read_directory(directory, after, bytes_max, detail);
                    self.cluster.ask(query).await?
                }
            };
            let through = match entries.last() {
                Some(last) if !end => last.cookie,
                _ => u64::MAX,
            };
            entries.retain(|entry| !names.contains_key(&entry.name));
            for attributes in entries.iter_mut().filter_map(|entry| entry.attributes.as_mut()) {
                self.update(attributes);
            }
            let queued = names.iter().filter_map(|(name, entry)| {
                entry.map(|Entry { inode, kind }| DirectoryEntry {
                    name: (*name).clone(),
                    inode,
                    kind,
                    cookie: name.cookie(),
                    attributes: None,
                })
            });
            entries.extend(queued.filter(|entry| after < entry.cookie && entry.cookie <= through));
            entries.sort_by_key(|entry| entry.cookie);
            // Only the last page may be empty.
            if through == u64::MAX || !entries.is_empty() {
                return Ok(DirectoryPage { entries, end });
            }
            after = through;
        }
    }

    /// Applies the queued changes to attributes from the cluster.
    fn update(&self, attributes: &mut Attributes) {
        let Some(mut predicted) = self.predicted(attributes.inode).cloned() else {
            return;
        };
        // Data that preceded the changes in the queue may have been committed since they were predicted.
        if predicted.kind == FileKind::File && predicted.content_version != attributes.content_version {
            let sets_mtime = self.changes_of(attributes.inode).any(|change| {
                matches!(&change.operations[1], Operation::SetAttributes { changes, .. } if changes.mtime.is_some())
            });
            if !sets_mtime {
                predicted.mtime = attributes.mtime;
            }
            predicted.ctime = predicted.ctime.max(attributes.ctime);
            predicted.content_version = attributes.content_version;
            predicted.size = attributes.size;
            predicted.allocated_bytes = attributes.allocated_bytes;
        }
        *attributes = predicted;
    }

    /// Returns the changes that touch `inode`, newest first.
    fn changes_of(&self, inode: InodeNumber) -> impl Iterator<Item = &Arc<Change>> {
        let newest_first = self.changes.iter().rev();
        newest_first.filter(move |change| change.inodes.contains(&inode))
    }

    fn predicted(&self, inode: InodeNumber) -> Option<&Attributes> {
        let latest = self.changes_of(inode).next()?;
        latest.predicted.iter().find(|after| after.inode == inode)
    }

    /// Returns the parameters of `inode`, if its creation is queued.
    fn creation(&self, inode: InodeNumber) -> Option<&NewInode> {
        self.changes_of(inode)
            .find_map(|change| match &change.operations[1] {
                Operation::Create { inode: new, .. } if change.subject == inode => Some(new),
                _ => None,
            })
    }

    /// Returns the changed names of `directory`, each with what it refers to in the end.
    fn names_in(&self, directory: InodeNumber) -> BTreeMap<&Name, Option<Entry>> {
        let mut names = BTreeMap::new();
        for change in &self.changes {
            for ((parent, name), entry) in change.names.iter().zip(&change.named) {
                if *parent == directory {
                    names.insert(name, *entry);
                }
            }
        }
        names
    }
}
