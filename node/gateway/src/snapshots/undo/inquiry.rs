//! Collects the [`Facts`] about the inodes of a history. It changes nothing.
//!
//! Invariant: the journal names directories by number, so each is looked up by its present path, with the
//! caller's rights, before its entries are.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::SystemTime;

use futures::future::try_join_all;
use quorumfs_api::journal::KeptReason;
use quorumfs_proto::access::AclDigest;
use quorumfs_proto::permissions::{LIST, SEARCH, WRITE};
use quorumfs_proto::query::NAMES_ASKED_MAX;
use quorumfs_proto::snapshot::{Snapshot, SnapshotId};
use quorumfs_proto::{AclKind, Attributes, FileKind, InodeNumber, Name};

use super::earlier::{NAMES_TRIED_MAX, version_in};
use super::facts::{Directory, Facts, Live, Past, State};
use super::history::{History, Life};
use super::record::{Slot, Spot, snapshot_before};
use crate::files::access::{Access, Xattrs, if_present, if_visible};
use crate::files::error::CallError;
use crate::files::omitted::Omitted;
use crate::snapshots::restore::Powers;

/// The number of queries that run concurrently.
const QUERIES_MAX: usize = 32;

/// The sources of the facts.
pub(super) struct Inquiry<'a> {
    pub(super) access: &'a Access,
    pub(super) powers: Powers,
    pub(super) history: &'a History,
    pub(super) snapshots: &'a [Snapshot],
    /// See [`super::reading::Reader::places`].
    pub(super) places: &'a HashMap<InodeNumber, Slot>,
}

impl Inquiry<'_> {
    pub(super) async fn facts(&self) -> Result<Facts, CallError> {
        let mut facts = Facts {
            may_chown: self.access.caller.rights.owner.is_none(),
            ..Facts::default()
        };
        for (inode, slot) in self.places {
            facts.parents.insert(
                self.history.original(*inode),
                self.history.original(slot.directory),
            );
        }
        let excluded = Omitted::of(self.access, None).await?;
        let wanted = self.names_by_directory();
        for some in wanted.chunks(QUERIES_MAX) {
            let asked = Vec::from_iter(
                some.iter()
                    .map(|(inode, names)| self.directory(*inode, names, &excluded)),
            );
            for (inode, directory, entries) in try_join_all(asked).await?.into_iter().flatten() {
                facts.directories.insert(inode, directory);
                for (name, found) in entries {
                    let slot = Slot {
                        directory: inode,
                        name,
                    };
                    facts
                        .occupants
                        .insert(slot, (self.history.original(found.inode), found));
                }
            }
        }
        let lives = Vec::from_iter(&self.history.lives);
        for some in lives.chunks(QUERIES_MAX) {
            let asked = Vec::from_iter(some.iter().map(|(inode, life)| self.live(**inode, life, &facts)));
            let live = try_join_all(asked).await?;
            let asked = Vec::from_iter(some.iter().map(|(inode, life)| self.past(**inode, life)));
            let past = try_join_all(asked).await?;
            for (((inode, _), live), past) in some.iter().zip(live).zip(past) {
                facts.live.extend(live.map(|live| (**inode, live)));
                facts.past.insert(**inode, past);
            }
        }
        self.forget_excluded(&mut facts).await?;
        facts.now = SystemTime::now().into();
        Ok(facts)
    }

    fn names_by_directory(&self) -> Vec<(InodeNumber, Vec<Name>)> {
        let mut all: BTreeMap<InodeNumber, BTreeSet<Name>> = BTreeMap::new();
        for life in self.history.lives.values() {
            let ends = life
                .threads
                .iter()
                .flat_map(|thread| thread.origin.iter().chain(&thread.at));
            for slot in ends.filter_map(Spot::slot).chain(life.names.iter().cloned()) {
                all.entry(slot.directory).or_default().insert(slot.name);
            }
        }
        Vec::from_iter(
            all.into_iter()
                .map(|(inode, names)| (inode, Vec::from_iter(names))),
        )
    }

    /// Returns the present path and the ancestry of a directory, unless it has been removed.
    fn way_to(&self, mut inode: InodeNumber) -> Option<(Vec<Name>, Vec<InodeNumber>)> {
        let (mut path, mut ancestry) = (Vec::new(), vec![inode]);
        // Missing events can make the places inconsistent.
        while inode != InodeNumber::ROOT && path.len() <= self.places.len() {
            let slot = self.places.get(&inode)?;
            path.push(slot.name.clone());
            inode = slot.directory;
            ancestry.push(inode);
        }
        path.reverse();
        Some((path, ancestry))
    }

    /// Returns the directory `original` with those of `names` that it has.
    async fn directory(
        &self,
        original: InodeNumber,
        names: &[Name],
        excluded: &Omitted,
    ) -> Result<Option<Listing>, CallError> {
        let (access, inode) = (self.access, self.history.present(original));
        let Some((path, ancestry)) = self.way_to(inode) else {
            return Ok(None);
        };
        let mut directory = Directory {
            is_excluded: ancestry.iter().any(|above| excluded.is_excluded(*above)),
            path,
            ancestry,
            is_reached: false,
            may_change: false,
        };
        let mut entries = Vec::new();
        if directory.path.starts_with(&access.caller.rights.home)
            && let Some(found) = if_visible(access.resolve(&directory.path).await)?
            && found.inode == inode
            && access.may(&found, LIST).await?
        {
            directory.is_reached = true;
            directory.may_change = (access.owns(inode).await? || access.may(&found, WRITE | SEARCH).await?)
                && access.caller.rights.require_writable(&directory.path).is_ok();
            for some in names.chunks(NAMES_ASKED_MAX) {
                let page = if_visible(access.lookup_all(inode, some.to_vec()).await)?.unwrap_or_default();
                entries.extend(
                    page.entries
                        .into_iter()
                        .filter_map(|entry| Some((entry.name, entry.attributes?))),
                );
            }
        }
        Ok(Some((original, directory, entries)))
    }

    async fn live(
        &self,
        original: InodeNumber,
        life: &Life,
        facts: &Facts,
    ) -> Result<Option<Live>, CallError> {
        let access = self.access;
        let listed = life
            .names
            .iter()
            .find_map(|slot| facts.occupants.get(slot).filter(|(inode, _)| *inode == original));
        let found = match listed {
            Some((_, found)) => Some(found.clone()),
            None => if_present(access.attributes(self.history.present(original)).await)?,
        };
        let Some(found) = found.filter(|found| found.links > 0) else {
            return Ok(None);
        };
        let Some(xattrs) = if_present(access.xattrs(&found).await)? else {
            return Ok(None);
        };
        let is_own = access
            .caller
            .rights
            .owner
            .is_none_or(|owner| owner.uid == found.uid);
        Ok(Some(Live {
            may_write: is_own || if_present(access.may(&found, WRITE).await)? == Some(true),
            is_own,
            state: state_of(found, &xattrs, self.powers),
        }))
    }

    async fn past(&self, original: InodeNumber, life: &Life) -> Result<Result<Past, KeptReason>, CallError> {
        let first = life.first_loss().filter(|_| !life.is_created);
        let Some(snapshot) = first.and_then(|first| snapshot_before(self.snapshots, first)) else {
            return Ok(Err(KeptReason::NoSnapshot));
        };
        let number = |inode: InodeNumber| self.history.number_at(inode, snapshot.index);
        let mut slots = Vec::new();
        for (index, slot) in &life.sightings {
            if *index > snapshot.index && slots.len() < NAMES_TRIED_MAX {
                slots.push(Slot {
                    directory: number(slot.directory),
                    name: slot.name.clone(),
                });
            }
        }
        let mut found = match version_in(self.access, snapshot.id, number(original), &slots).await? {
            Ok(found) => found,
            Err(reason) => return Ok(Err(reason)),
        };
        let Some(xattrs) = if_present(self.access.xattrs(&found).await)? else {
            return Ok(Err(KeptReason::NoSnapshot));
        };
        found.mode = self.powers.restored_mode(&found);
        Ok(Ok(Past {
            index: snapshot.index,
            state: state_of(found, &xattrs, self.powers),
        }))
    }

    /// A deleted directory whose contents its snapshot lacks must not return as if it were complete.
    async fn forget_excluded(&self, facts: &mut Facts) -> Result<(), CallError> {
        let mut omissions: HashMap<Option<SnapshotId>, Omitted> = HashMap::new();
        for (inode, past) in &mut facts.past {
            let then = match past {
                Ok(past) if past.state.attributes.kind == FileKind::Directory => past.state.attributes.inode,
                _ => continue,
            };
            let omitted = match omissions.remove(&then.snapshot()) {
                Some(omitted) => omitted,
                None => Omitted::in_source(self.access, then).await?,
            };
            let is_deleted = |life: &Life| life.threads.iter().any(|thread| thread.at.is_none());
            if omitted.is_excluded(then) && self.history.lives.get(inode).is_some_and(is_deleted) {
                *past = Err(KeptReason::NoSnapshot);
            }
            omissions.insert(then.snapshot(), omitted);
        }
        Ok(())
    }
}

/// The original number of a directory, its state, and some of its entries.
type Listing = (InodeNumber, Directory, Vec<(Name, Attributes)>);

pub(super) fn state_of(attributes: Attributes, xattrs: &Xattrs, powers: Powers) -> State {
    let acls = [AclKind::Access, AclKind::Default].map(|kind| {
        let found = xattrs.iter().find(|(name, _)| AclKind::of(name) == Some(kind));
        AclDigest::of(found.map(|(_, value)| value))
    });
    let plain = xattrs.iter().filter(|(name, _)| powers.reverts_xattr(name));
    let mut hasher = DefaultHasher::new();
    BTreeMap::from_iter(plain.map(|(name, value)| (name.as_bytes(), &value[..]))).hash(&mut hasher);
    State {
        attributes,
        acls,
        xattrs: hasher.finish(),
    }
}
