//! Settles which names can return, given each other, and orders the steps.
//!
//! Invariants:
//! - No step replaces an inode, except for one that the actor has created. Any other in the way waits under a
//!   temporary name, which also resolves swaps.
//! - Directories are placed from the top down, so none is moved into itself.
//! - Removals come last. What has had the name of an entry that cannot return, apart from the extensions, is
//!   not removed, because it may be all that is left of that entry.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use quorumfs_api::journal::KeptReason;
use quorumfs_proto::{FileKind, InodeNumber, Name};

use super::facts::Facts;
use super::record::Slot;
use super::step::{Action, Displaced, Source, Step};

/// Ends the ascent through directories that would contain each other.
const DEPTH_MAX: usize = 4096;

/// A name that should move back, return or be removed.
pub(super) struct Wish {
    pub(super) inode: InodeNumber,
    pub(super) kind: FileKind,
    /// The paths under which it and its present name are reported.
    pub(super) path: Vec<Name>,
    pub(super) from: Option<Vec<Name>>,
    pub(super) at: Option<Slot>,
    pub(super) to: Option<Slot>,
    pub(super) is_created: bool,
    pub(super) is_gone: bool,
    /// All names that the inode has had.
    pub(super) former: Vec<Slot>,
    /// The log index of the actor's first change to the name.
    pub(super) order: u64,
    pub(super) kept: Option<KeptReason>,
}

/// Returns the steps for `wishes`, and the paths of those that cannot be fulfilled.
pub(super) fn arrange(mut wishes: Vec<Wish>, facts: &Facts) -> (Vec<Step>, Vec<(Vec<Name>, KeptReason)>) {
    // In this order, a chain of renames is reversed without temporary names.
    wishes.sort_by_key(|wish| Reverse(wish.order));
    let mut board = Board {
        facts,
        leaving: HashMap::new(),
        directories: HashMap::new(),
        wishes,
    };
    for (number, wish) in board.wishes.iter().enumerate() {
        board.leaving.extend(wish.at.clone().map(|at| (at, number)));
        if wish.kind == FileKind::Directory {
            board.directories.insert(wish.inode, number);
        }
    }
    while board.drop_obstructed() {}
    let steps = board.steps();
    // A path is reported with its first reason, and that of a lost entry says more than that of its remains.
    board
        .wishes
        .sort_by_key(|wish| wish.kept == Some(KeptReason::Remains));
    let kept = board
        .wishes
        .into_iter()
        .filter_map(|wish| Some((wish.path, wish.kept?)));
    (steps, Vec::from_iter(kept))
}

struct Board<'a> {
    facts: &'a Facts,
    wishes: Vec<Wish>,
    /// The positions of the wishes, by their present names.
    leaving: HashMap<Slot, usize>,
    /// Those of the wishes for directories, by inode.
    directories: HashMap<InodeNumber, usize>,
}

/// The effects of all wishes at the beginning of a round.
#[derive(Default)]
struct Balance {
    /// The change in the number of each directory's entries.
    entries: HashMap<InodeNumber, i64>,
    /// The change in the number of each inode's names.
    links: HashMap<InodeNumber, i64>,
    /// The [`stem`] of each deleted entry that cannot return.
    orphaned: HashSet<(InodeNumber, Vec<u8>)>,
}

/// Returns what `plan.odt` has in common with `plan.odt.locked` and `plan.enc` in the same directory.
fn stem(slot: &Slot) -> (InodeNumber, Vec<u8>) {
    let mut parts = slot.name.as_bytes().split(|byte| *byte == b'.');
    let first = parts.find(|part| !part.is_empty());
    (slot.directory, first.unwrap_or_default().to_vec())
}

impl Board<'_> {
    /// Gives up the wishes that others prevent, and returns whether there were any.
    fn drop_obstructed(&mut self) -> bool {
        let balance = self.balance();
        let mut claimed = HashSet::new();
        let mut has_dropped = false;
        for number in 0..self.wishes.len() {
            let wish = &self.wishes[number];
            let obstacle = match &wish.to {
                _ if wish.kept.is_some() => continue,
                Some(to) => self
                    .obstacle_at(wish, to)
                    .or_else(|| (!claimed.insert(to.clone())).then_some(KeptReason::NameTaken)),
                None => self.obstacle_to_removal(wish, &balance),
            };
            has_dropped |= obstacle.is_some();
            self.wishes[number].kept = obstacle;
        }
        has_dropped
    }

    fn balance(&self) -> Balance {
        let mut balance = Balance::default();
        for wish in &self.wishes {
            match (wish.kept, &wish.to) {
                (None, _) => {
                    for (slot, change) in [(&wish.at, -1), (&wish.to, 1)] {
                        if let Some(slot) = slot {
                            *balance.entries.entry(slot.directory).or_default() += change;
                            *balance.links.entry(wish.inode).or_default() += change;
                        }
                    }
                }
                (Some(KeptReason::NameTaken), _) => {}
                (Some(_), Some(to)) if wish.is_gone && wish.at.is_none() => {
                    balance.orphaned.insert(stem(to));
                }
                _ => {}
            }
        }
        balance
    }

    fn obstacle_at(&self, wish: &Wish, to: &Slot) -> Option<KeptReason> {
        let parent = self
            .directories
            .get(&to.directory)
            .map(|number| &self.wishes[*number]);
        let of_directory = match (parent, self.facts.directories.get(&to.directory)) {
            (Some(parent), _) if parent.at.is_none() => parent.kept,
            (_, Some(directory)) => (!directory.may_change).then_some(KeptReason::NotPermitted),
            (_, None) => Some(KeptReason::NameTaken),
        };
        let leaving = self.leaving.get(to).map(|number| &self.wishes[*number]);
        let leaving = leaving.filter(|leaving| leaving.kept.is_none());
        let is_taken = self.facts.occupants.contains_key(to) && leaving.is_none();
        // Replacing a file needs write permission on it.
        let is_protected = leaving
            .filter(|leaving| leaving.to.is_none() && leaving.kind == FileKind::File)
            .and_then(|leaving| self.facts.live.get(&leaving.inode))
            .is_some_and(|live| !live.may_write);
        let is_circular =
            wish.kind == FileKind::Directory && self.ascend(to.directory).any(|above| above == wish.inode);
        of_directory
            .or(is_taken.then_some(KeptReason::NameTaken))
            .or(is_protected.then_some(KeptReason::NotPermitted))
            .or(is_circular.then_some(KeptReason::ChangedByOther))
    }

    fn obstacle_to_removal(&self, wish: &Wish, balance: &Balance) -> Option<KeptReason> {
        let is_successor = |wish: &Wish| {
            wish.former
                .iter()
                .any(|slot| balance.orphaned.contains(&stem(slot)))
        };
        let mut parents = self
            .ascend(wish.at.as_ref()?.directory)
            .filter_map(|directory| Some(&self.wishes[*self.directories.get(&directory)?]));
        if is_successor(wish) || parents.any(|parent| parent.is_created && is_successor(parent)) {
            return Some(KeptReason::Remains);
        }
        let now = &self.facts.live.get(&wish.inode)?.state.attributes;
        let after = |count: u64, changes: &HashMap<InodeNumber, i64>| {
            count.saturating_add_signed(changes.get(&wish.inode).copied().unwrap_or(0))
        };
        if wish.kind == FileKind::Directory {
            (after(now.size, &balance.entries) > 0).then_some(KeptReason::NotEmpty)
        } else {
            // Somebody has removed the names that the file had before, and may rely on this one.
            (!wish.is_created && after(now.links.into(), &balance.links) == 0)
                .then_some(KeptReason::ChangedByOther)
        }
    }

    /// Returns `directory` and the ancestors that it will have.
    fn ascend(&self, directory: InodeNumber) -> impl Iterator<Item = InodeNumber> {
        let parent = move |inode: &InodeNumber| {
            let wish = self.directories.get(inode).map(|number| &self.wishes[*number]);
            match wish
                .filter(|wish| wish.kept.is_none())
                .and_then(|wish| wish.to.as_ref())
            {
                Some(to) => Some(to.directory),
                None => self.facts.parents.get(inode).copied(),
            }
        };
        std::iter::successors(Some(directory), parent).take(DEPTH_MAX)
    }

    fn steps(&self) -> Vec<Step> {
        // The wishes that have no step yet, with their names after the steps so far.
        let mut waiting: HashMap<usize, Slot> = HashMap::new();
        let (mut placed, mut removed) = (Vec::new(), Vec::new());
        for (number, wish) in self
            .wishes
            .iter()
            .enumerate()
            .filter(|(_, wish)| wish.kept.is_none())
        {
            waiting.extend(wish.at.clone().map(|at| (number, at)));
            match (&wish.to, &wish.at) {
                (Some(to), _) => placed.push((self.ascend(to.directory).count(), number, to)),
                (None, Some(at)) => removed.push((Reverse(self.ascend(at.directory).count()), number)),
                (None, None) => {}
            }
        }
        placed.sort_unstable();
        removed.sort_unstable();
        let mut steps = Vec::new();
        let mut copied = HashSet::new();
        for (_, number, to) in placed {
            let wish = &self.wishes[number];
            let source = match waiting.remove(&number) {
                Some(at) => Source::Move {
                    at,
                    path: wish.from.clone(),
                },
                None if wish.is_gone && (wish.kind != FileKind::File || copied.insert(wish.inode)) => {
                    Source::Copy
                }
                None => Source::Link,
            };
            // Only regular files are built before they get their name.
            let is_atomic = wish.kind == FileKind::File || !wish.is_gone;
            let displaced = self.displace(to, is_atomic, &mut waiting);
            let to = to.clone();
            steps.push(step(
                wish,
                Action::Place {
                    source,
                    to,
                    displaced,
                },
            ));
        }
        for (_, number) in removed {
            let wish = &self.wishes[number];
            let is_created = wish.is_created;
            steps.extend(
                waiting
                    .remove(&number)
                    .map(|at| step(wish, Action::Remove { at, is_created })),
            );
        }
        steps
    }

    /// Frees the name `to`, if a waiting wish has it.
    fn displace(&self, to: &Slot, may_remove: bool, waiting: &mut HashMap<usize, Slot>) -> Option<Displaced> {
        let number = *self.leaving.get(to)?;
        let at = waiting.remove(&number)?;
        let wish = &self.wishes[number];
        let inode = wish.inode;
        if may_remove && wish.to.is_none() && wish.is_created && wish.kind != FileKind::Directory {
            return Some(Displaced { inode, aside: None });
        }
        let name = Name::new(format!(".undo-{inode}-{:x}", at.name.cookie())).expect("it is a valid name");
        let aside = Some(name.clone());
        waiting.insert(number, Slot { name, ..at });
        Some(Displaced { inode, aside })
    }
}

fn step(wish: &Wish, action: Action) -> Step {
    Step {
        inode: wish.inode,
        path: wish.path.clone(),
        action,
    }
}
