//! Decides which locks of an expired session are reclaimed together. This module sends nothing.
//!
//! A process may lock one file to protect another, so its files form one claim. Processes that lock the same
//! file share its uncommitted data, and therefore their claim. The exception is a file with only shared
//! locks, all taken through read-only handles. The mode alone proves nothing: QEMU takes only shared locks,
//! even on an image that it writes.
//!
//! Processes outside the mount's PID namespace all have the ID 0, and so count as one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;

use quorumfs_client::{LockClaim, LockHolder};
use quorumfs_proto::lock::{Lock, LockMode};
use quorumfs_proto::{InodeNumber, SessionId};

use crate::mount::Mount;

/// Tells the client which locks to reclaim.
pub(crate) struct Claimant(pub Weak<Mount>);

/// How applications rely on the locks of one file.
#[derive(Default)]
struct Reliance {
    processes: BTreeSet<u32>,
    locks: Vec<Lock>,
    may_write: bool,
}

impl Reliance {
    fn is_shared(&self) -> bool {
        !self.may_write && self.locks.iter().all(|lock| lock.mode == LockMode::Shared)
    }
}

impl LockHolder for Claimant {
    fn claims(&self, session: SessionId) -> Vec<LockClaim> {
        let mount = self.0.upgrade();
        mount.map_or_else(Vec::new, |mount| claims_of(&mount, session))
    }

    fn reclaimed(&self, files: &[InodeNumber], from: SessionId, to: SessionId) {
        if let Some(mount) = self.0.upgrade() {
            mount.lock_table.reclaimed(files, from, to);
        }
    }
}

/// Returns the locks of `session` on which applications rely.
pub(crate) fn claims_of(mount: &Mount, session: SessionId) -> Vec<LockClaim> {
    let is_unlinked = |inode: &InodeNumber| mount.open.find(*inode).is_some_and(|file| file.is_unlinked());
    let (unlinked, named): (BTreeMap<_, _>, _) = locked_files(mount, session)
        .into_iter()
        .partition(|(inode, _)| is_unlinked(inode));
    // A file without a name may have been freed, which must not cost the locks on all others.
    let alone = unlinked.into_keys().map(|inode| LockClaim {
        files: vec![inode],
        shared: Vec::new(),
    });
    group(&named).into_iter().chain(alone).collect()
}

/// Returns the files that have locks of `session`, or uncommitted data that was written under them.
fn locked_files(mount: &Mount, session: SessionId) -> BTreeMap<InodeNumber, Reliance> {
    let table = &mount.lock_table;
    let mut files = BTreeMap::<_, Reliance>::new();
    for (handle, inode) in table.locking_handles(session) {
        let is_read_only = mount.open.get(handle).is_ok_and(|open| !open.flags.write);
        files.entry(inode).or_default().may_write |= !is_read_only;
    }
    for open_inode in mount.dirty.open_inodes() {
        let locked_in = open_inode.locked_in();
        if locked_in.is_some_and(|locked_in| table.survives(open_inode.inode, locked_in, session)) {
            files.entry(open_inode.inode).or_default().may_write = true;
        }
    }
    files.retain(|inode, _| mount.open.find(*inode).is_some());
    for (inode, file) in &mut files {
        let (locks, last_process) = table.find(*inode).map(|file| file.holders()).unwrap_or_default();
        file.processes.extend(locks.iter().map(|lock| lock.process));
        if file.may_write || locks.is_empty() {
            file.processes.insert(last_process);
        }
        file.locks = locks;
    }
    files
}

fn group(files: &BTreeMap<InodeNumber, Reliance>) -> Vec<LockClaim> {
    let mut files_of = BTreeMap::<u32, Vec<InodeNumber>>::new();
    for (inode, file) in files {
        for process in &file.processes {
            files_of.entry(*process).or_default().push(*inode);
        }
    }
    let mut claims = Vec::new();
    while let Some((_, mut pending)) = files_of.pop_first() {
        let mut claim = LockClaim::default();
        let mut seen = BTreeSet::new();
        while let Some(inode) = pending.pop() {
            if !seen.insert(inode) {
                continue;
            }
            let file = &files[&inode];
            if file.is_shared() {
                claim.shared.push((inode, file.locks.clone()));
            } else {
                claim.files.push(inode);
                let partners = file
                    .processes
                    .iter()
                    .filter_map(|process| files_of.remove(process));
                pending.extend(partners.flatten());
            }
        }
        claims.push(claim);
    }
    claims
}
