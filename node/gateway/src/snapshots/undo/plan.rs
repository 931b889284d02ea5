//! Decides, without I/O, which of the actor's changes are reverted and which stay. [`super::names`] orders
//! the changes to names.
//!
//! Invariants:
//! - Each change that is left of the actor's gets a step or is reported, unless the facts show that it is
//!   reverted already.
//! - Contents, permissions, other attributes and each name are judged separately.

use std::collections::BTreeMap;

use quorumfs_api::journal::KeptReason;
use quorumfs_proto::{FileKind, InodeNumber, Name};

use super::facts::{Facts, Live, Past};
use super::history::{Aspect, History, Life, Progress, Thread};
use super::names::{Wish, arrange};
use super::record::{Slot, Spot};
use super::step::{Action, Parts, Step};

/// The result of planning.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) steps: Vec<Step>,
    /// The paths with changes that stay, each with the first reason.
    pub(super) kept: BTreeMap<Vec<Name>, KeptReason>,
}

impl Plan {
    pub(super) fn of(history: &History, facts: &Facts) -> Plan {
        let mut plan = Plan::default();
        let mut wishes = Vec::new();
        for (inode, life) in &history.lives {
            let case = Case::new(*inode, life, facts);
            if (life.is_created || (life.is_adopted && life.threads.is_empty())) && case.live.is_none() {
                continue;
            }
            for thread in &life.overtaken {
                let reason = match is_inside(thread) {
                    true => KeptReason::ChangedByOther,
                    false => KeptReason::NotPermitted,
                };
                plan.keep(path_of(thread), reason);
            }
            if !life.is_created {
                case.revert(&mut plan);
            }
            wishes.extend(
                life.threads
                    .iter()
                    .filter_map(|thread| case.wish(thread, history)),
            );
        }
        let (steps, kept) = arrange(wishes, facts);
        plan.steps.extend(steps);
        for (path, reason) in kept {
            plan.keep(path, reason);
        }
        plan
    }

    pub(super) fn keep(&mut self, path: Vec<Name>, reason: KeptReason) {
        self.kept.entry(path).or_insert(reason);
    }
}

fn is_inside(thread: &Thread) -> bool {
    thread.origin.iter().chain(&thread.at).all(|spot| spot.is_inside)
}

/// Returns the path under which a thread is reported.
fn path_of(thread: &Thread) -> Vec<Name> {
    let inside = thread.origin.iter().chain(&thread.at).find(|spot| spot.is_inside);
    inside.and_then(Spot::path).unwrap_or_default()
}

fn require(condition: bool, otherwise: KeptReason) -> Result<(), KeptReason> {
    if condition { Ok(()) } else { Err(otherwise) }
}

/// One inode.
struct Case<'a> {
    inode: InodeNumber,
    life: &'a Life,
    facts: &'a Facts,
    live: Option<&'a Live>,
}

impl<'a> Case<'a> {
    fn new(inode: InodeNumber, life: &'a Life, facts: &'a Facts) -> Case<'a> {
        let had_links = life.was_linked
            || facts
                .past_of(inode)
                .is_ok_and(|past| past.state.attributes.links > 1);
        let is_lingering = life.threads.iter().any(|thread| match life.kind {
            FileKind::Directory => thread.at.is_none(),
            _ => thread.is_condemned && !had_links && facts.past_of(inode).is_ok(),
        });
        Case {
            inode,
            life,
            facts,
            live: facts.live.get(&inode).filter(|_| !is_lingering),
        }
    }

    /// Fails if events since the log entry `index` may be missing, or something else stands in the way.
    fn require_known_since(&self, index: u64) -> Result<(), KeptReason> {
        let (life, facts) = (self.life, self.facts);
        let is_covered = facts.holes.iter().any(|hole| {
            let mut present = life
                .names
                .iter()
                .filter_map(|slot| facts.directories.get(&slot.directory));
            hole.last_index > index
                && (life
                    .ways
                    .iter()
                    .any(|way| way.directories.contains(&hole.directory))
                    || present.any(|directory| directory.ancestry.contains(&hole.directory)))
        });
        require(!is_covered && index >= facts.complete_after, KeptReason::Gap)?;
        facts
            .blocked
            .get(&self.inode)
            .map_or(Ok(()), |reason| Err(*reason))
    }

    /// Fails if the file was written after its last event, as it can be under a purged name.
    fn require_explained(&self, live: &Live) -> Result<(), KeptReason> {
        let now = &live.state.attributes;
        let written_s = now.mtime.min(now.ctime).seconds;
        // The times of files stay ahead of those of events after a wrong date.
        let is_newer = written_s > self.life.last_s.saturating_add(1) && now.ctime <= self.facts.now;
        require(
            now.kind != FileKind::File || !is_newer,
            KeptReason::ChangedByOther,
        )
    }

    /// Returns the version that has `aspect` as it would be without the actor.
    fn past_for(&self, aspect: &Aspect) -> Result<&'a Past, KeptReason> {
        require(!aspect.is_overtaken(), KeptReason::ChangedByOther)?;
        let past = self.facts.past_of(self.inode)?;
        require(aspect.foreign < past.index, KeptReason::SnapshotTooOld)?;
        Ok(past)
    }

    /// Returns the name under which the caller can change the inode. The root has none, and neither has a
    /// file that is about to be linked again.
    fn present_name(&self) -> Result<Option<Slot>, KeptReason> {
        let facts = self.facts;
        let mut reason = KeptReason::ChangedByOther;
        for slot in self.life.names.iter().rev() {
            match facts.directories.get(&slot.directory) {
                Some(directory) if !directory.is_reached => reason = KeptReason::NotPermitted,
                Some(directory) if facts.occupant(slot) == Some(self.inode) => {
                    require(!directory.is_excluded, KeptReason::NoSnapshot)?;
                    return Ok(Some(slot.clone()));
                }
                _ => {}
            }
        }
        let returns = self.life.threads.iter().any(|thread| thread.at.is_none());
        require(returns || self.inode == InodeNumber::ROOT, reason).map(|()| None)
    }

    /// Plans the changes in place.
    fn revert(&self, plan: &mut Plan) {
        let life = self.life;
        let path = life.spot.as_ref().and_then(Spot::path).unwrap_or_default();
        let is_open = |aspect: &Aspect| aspect.first.is_some() && aspect.progress != Progress::Copied;
        let Some(live) = self.live else {
            let is_missed = |aspect: &Aspect| is_open(aspect) && aspect.progress == Progress::Nothing;
            if life.aspects().into_iter().any(is_missed)
                && life.threads.iter().all(|thread| thread.at.is_some())
            {
                plan.keep(path, KeptReason::ChangedByOther);
            }
            return;
        };
        if life.contents.progress == Progress::Copied
            && let Err(reason) = self.check_copy(live)
        {
            plan.keep(path.clone(), reason);
        }
        let mut parts = Parts::default();
        let judges: [Judge<'a>; 3] = [Self::contents, Self::permissions, Self::attributes];
        for (aspect, judge) in life.aspects().into_iter().zip(judges) {
            if !is_open(aspect) {
                continue;
            }
            let judged = self.past_for(aspect).and_then(|past| {
                let more = judge(self, live, past, parts)?;
                if more != parts {
                    self.require_known_since(past.index)?;
                    self.present_name()?;
                }
                Ok(more)
            });
            match judged {
                Ok(more) => parts = more,
                Err(reason) => plan.keep(path.clone(), reason),
            }
        }
        if parts != Parts::default() {
            plan.steps.push(Step {
                inode: self.inode,
                path,
                action: Action::Revert {
                    parts,
                    at: self.present_name().ok().flatten(),
                },
            });
        }
    }

    /// Fails unless what an earlier undo has brought back is the version that this one would choose. Any
    /// other may have somebody else's work, so it is not replaced.
    fn check_copy(&self, live: &Live) -> Result<(), KeptReason> {
        if self.life.kind != FileKind::File {
            return Ok(());
        }
        let past = self.past_for(&self.life.contents)?;
        require(self.resembles(live, past), KeptReason::OtherVersion)
    }

    /// Whether nobody else has set the time since the actor's first change to the contents.
    fn may_set_time(&self) -> bool {
        let life = self.life;
        life.contents
            .first
            .is_none_or(|first| life.attributes.foreign < first)
    }

    /// Whether a file that an undo has written has the earlier contents.
    fn resembles(&self, live: &Live, past: &Past) -> bool {
        let (now, then) = (&live.state.attributes, &past.state.attributes);
        now.size == then.size && (now.mtime == then.mtime || !self.may_set_time())
    }

    fn contents(&self, live: &Live, past: &Past, parts: Parts) -> Result<Parts, KeptReason> {
        let (now, then) = (&live.state.attributes, &past.state.attributes);
        let is_same = (now.inode, now.content_version) == (then.inode.in_present(), then.content_version);
        let is_reverted = self.life.contents.progress == Progress::Changed && self.resembles(live, past);
        if is_same || is_reverted {
            return Ok(parts);
        }
        self.require_explained(live)?;
        require(live.may_write, KeptReason::NotPermitted)?;
        Ok(Parts {
            contents: true,
            mtime: self.may_set_time(),
            ..parts
        })
    }

    fn permissions(&self, live: &Live, past: &Past, parts: Parts) -> Result<Parts, KeptReason> {
        let (now, then) = (&live.state.attributes, &past.state.attributes);
        let has_owner = (now.uid, now.gid) == (then.uid, then.gid);
        if has_owner && now.mode == then.mode && live.state.acls == past.state.acls {
            return Ok(parts);
        }
        require(
            live.is_own && (has_owner || self.facts.may_chown),
            KeptReason::NotPermitted,
        )?;
        Ok(Parts {
            permissions: true,
            ..parts
        })
    }

    fn attributes(&self, live: &Live, past: &Past, parts: Parts) -> Result<Parts, KeptReason> {
        let (now, then) = (&live.state.attributes, &past.state.attributes);
        let xattrs = live.state.xattrs != past.state.xattrs;
        // The time belongs to the data, so it stays with newer data.
        let has_data = now.content_version == then.content_version
            || (now.inode != then.inode.in_present() && self.life.contents.progress == Progress::Copied);
        let mtime = has_data && now.mtime != then.mtime;
        require(
            live.is_own || (!mtime && (live.may_write || !xattrs)),
            KeptReason::NotPermitted,
        )?;
        Ok(Parts {
            xattrs,
            mtime: mtime || parts.mtime,
            ..parts
        })
    }

    /// Returns what should become of a name, unless that is done.
    fn wish(&self, thread: &Thread, history: &History) -> Option<Wish> {
        let facts = self.facts;
        let to = thread.origin.as_ref().and_then(Spot::slot);
        let at = thread.at.as_ref().and_then(Spot::slot);
        let is_there = at
            .as_ref()
            .is_some_and(|at| facts.occupant(at) == Some(self.inode));
        let is_done = match (&to, &at) {
            _ if is_there => false,
            (Some(to), _) => self.is_back(to, history),
            (None, at) => at
                .as_ref()
                .is_none_or(|at| !facts.directories.contains_key(&at.directory)),
        };
        if is_done {
            return None;
        }
        let verdict = require(is_inside(thread), KeptReason::NotPermitted).and_then(|()| match &at {
            Some(at) => self.may_leave(thread, at),
            None if self.live.is_some() => self.require_known_since(thread.first),
            None => self.may_return(),
        });
        Some(Wish {
            inode: self.inode,
            kind: self.life.kind,
            path: path_of(thread),
            from: thread.at.as_ref().and_then(Spot::path),
            to,
            at,
            is_created: self.life.is_created,
            is_gone: self.live.is_none(),
            former: Vec::from_iter(self.life.sightings.iter().map(|(_, slot)| slot.clone())),
            order: thread.first,
            kept: verdict.err(),
        })
    }

    /// Whether the name `to` has the inode, or a copy that a restore has made of the deleted file.
    fn is_back(&self, to: &Slot, history: &History) -> bool {
        let Some((occupant, now)) = self.facts.occupants.get(to) else {
            return false;
        };
        let is_like = |past: &Past| {
            let then = &past.state.attributes;
            now.kind != FileKind::Directory
                && (now.kind, now.size, now.mtime) == (then.kind, then.size, then.mtime)
        };
        *occupant == self.inode
            || (self.live.is_none()
                && !history.lives.contains_key(occupant)
                && self.facts.past_of(self.inode).is_ok_and(is_like))
    }

    /// Decides whether the name `at` may be moved back or removed.
    fn may_leave(&self, thread: &Thread, at: &Slot) -> Result<(), KeptReason> {
        let life = self.life;
        let directory = self
            .facts
            .directories
            .get(&at.directory)
            .ok_or(KeptReason::ChangedByOther)?;
        self.require_known_since(thread.first)?;
        require(directory.may_change, KeptReason::NotPermitted)?;
        let live = self.live.filter(|_| self.facts.occupant(at) == Some(self.inode));
        let live = live.ok_or(KeptReason::ChangedByOther)?;
        if thread.origin.is_some() || !life.is_created {
            return Ok(());
        }
        let is_untouched = life.foreign_name == 0 && life.aspects().iter().all(|aspect| aspect.foreign == 0);
        require(is_untouched, KeptReason::ChangedByOther)?;
        self.require_explained(live)?;
        require(
            !directory.is_excluded || life.kind == FileKind::Directory,
            KeptReason::NoSnapshot,
        )
    }

    /// Decides whether the snapshot has the deleted inode as it would be without the actor.
    fn may_return(&self) -> Result<(), KeptReason> {
        let life = self.life;
        let past = self.facts.past_of(self.inode)?;
        self.require_known_since(past.index)?;
        // A directory's time changes with its entries, which must not be lost over it.
        let foreign = match life.kind {
            FileKind::Directory => life.permissions.foreign,
            _ => life
                .contents
                .foreign
                .max(life.permissions.foreign)
                .max(life.attributes.foreign),
        };
        require(
            life.first_loss().is_none_or(|first| foreign <= first),
            KeptReason::ChangedByOther,
        )?;
        require(foreign < past.index, KeptReason::SnapshotTooOld)
    }
}

/// Adds the parts that one aspect needs reverted.
type Judge<'a> = fn(&Case<'a>, &Live, &Past, Parts) -> Result<Parts, KeptReason>;
