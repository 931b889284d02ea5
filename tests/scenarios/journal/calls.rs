//! Chooses what an actor does next. A call is a short series of edits that the oracle's tree permits.
//!
//! The tree is small and has few names, so that actors often meet. A call never needs a copy: directories and
//! hard links stay on one side of the laptop's folder, and moves over HTTP within their folder.

use quorumfs_tests::Random;

use super::cast::Actor;
use super::tree::{Edit, Id, Tree, folder_of, is_within};

const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
/// Begins the names that may be purged. Each is given once, so any reply can be searched for it.
pub const SECRET: &str = "secret-";
/// Written contents grow from this size, and truncated ones shrink from it.
const SIZE_FIRST: u64 = 4000;
const OPEN_DIRECTORY: u16 = 0o2777;
const CLOSED_DIRECTORY: u16 = 0o2700;

pub struct Dice {
    random: Random,
    /// Makes sizes and names unique.
    count: u64,
}

impl Dice {
    pub fn new(seed: u64) -> Dice {
        Dice {
            random: Random::seeded(seed),
            count: 0,
        }
    }

    pub fn below(&mut self, end: usize) -> usize {
        self.random.below(end as u64) as usize
    }

    pub fn chance(&mut self, percent: usize) -> bool {
        self.below(100) < percent
    }

    pub fn pick<T: Clone>(&mut self, all: &[T]) -> Option<T> {
        (!all.is_empty()).then(|| all[self.below(all.len())].clone())
    }

    pub fn unique(&mut self) -> u64 {
        self.count += 1;
        self.count
    }

    pub fn larger_size(&mut self) -> u64 {
        SIZE_FIRST + self.unique()
    }

    fn free_path(&mut self, tree: &Tree, directories: &[String]) -> Option<String> {
        let path = format!("{}/{}", self.pick(directories)?, self.pick(&NAMES)?);
        tree.find(&path).is_none().then_some(path)
    }

    fn new_path(&mut self, tree: &Tree, directories: &[String]) -> Option<String> {
        if self.chance(20) {
            return Some(format!("{}/{SECRET}{}.x", self.pick(directories)?, self.unique()));
        }
        self.free_path(tree, directories)
    }

    /// Returns a call, or `None` if the dice have chosen one that `actor` cannot make in this tree.
    pub fn call(&mut self, tree: &Tree, actor: &Actor, only_creates: bool) -> Option<Vec<Edit>> {
        let reached = |is_wanted: &dyn Fn(&str, Id) -> bool| -> Vec<String> {
            let paths = tree.paths().into_iter();
            let paths =
                paths.filter(|(path, id)| actor.folders.contains(&folder_of(path)) && is_wanted(path, *id));
            paths.map(|(path, _)| path).collect()
        };
        let is_directory = |id: Id| tree.nodes[id].size.is_none();
        let files = reached(&|_, id| !is_directory(id));
        let parents = reached(&|path, id| is_directory(id) && path.matches('/').count() < 3);
        let subdirectories = reached(&|path, id| is_directory(id) && path.contains('/'));
        let is_mount = actor.mount.is_some();
        // The rules of a team change the modes that a member sets.
        let sets_modes = is_mount && actor.user.is_none();

        let roll = self.below(if only_creates { 22 } else { 100 });
        let edits = match roll {
            0..8 => {
                let path = self.new_path(tree, &parents)?;
                let open = sets_modes.then(|| Edit::Chmod(path.clone(), OPEN_DIRECTORY));
                std::iter::once(Edit::Mkdir(path)).chain(open).collect()
            }
            8..22 => {
                let path = self.new_path(tree, &parents)?;
                let open = sets_modes.then(|| Edit::Chmod(path.clone(), 0o666));
                std::iter::once(Edit::Put(path, self.larger_size()))
                    .chain(open)
                    .collect()
            }
            22..42 if is_mount => vec![Edit::Write(self.pick(&files)?, self.larger_size())],
            22..42 => vec![Edit::Put(self.pick(&files)?, self.larger_size())],
            42..46 if is_mount => vec![Edit::Truncate(self.pick(&files)?, SIZE_FIRST - self.unique())],
            46..54 if is_mount => {
                let path = self.pick(&files)?;
                self.save(path)
            }
            54..74 => {
                let kind = if roll < 66 { &files } else { &subdirectories };
                let from = self.pick(kind)?;
                let to = if self.chance(25) {
                    self.pick(kind)?
                } else {
                    self.free_path(tree, &parents)?
                };
                may_rename(tree, actor, &from, &to).then(|| vec![Edit::Rename(from, to)])?
            }
            74..78 if is_mount => {
                let from = self.pick(&files)?;
                let to = self.free_path(tree, &parents)?;
                (!crosses_lab(&from, &to)).then(|| vec![Edit::Link(from, to)])?
            }
            78..82 if sets_modes => {
                let path = self.pick(&files)?;
                let mode = self.pick(&[0o600, 0o640, 0o664, 0o666])?;
                (tree.nodes[tree.find(&path)?].mode != Some(mode)).then(|| vec![Edit::Chmod(path, mode)])?
            }
            82..90 if sets_modes => {
                let path = self.pick(&subdirectories)?;
                let is_closed = tree.nodes[tree.find(&path)?].mode == Some(CLOSED_DIRECTORY);
                vec![Edit::Chmod(
                    path,
                    if is_closed {
                        OPEN_DIRECTORY
                    } else {
                        CLOSED_DIRECTORY
                    },
                )]
            }
            90..97 => vec![Edit::Remove(self.pick(&files)?)],
            97.. => {
                let top = self.pick(&subdirectories)?;
                if is_mount || actor.user.is_some() {
                    removal_of_each(tree, &top)
                } else {
                    vec![Edit::Remove(top)]
                }
            }
            // The script also removes trees in place of what only mounts can do.
            42..46 if actor.user.is_none() => vec![Edit::Remove(self.pick(&subdirectories)?)],
            _ => return None,
        };
        Some(edits)
    }

    /// Saves a file as `sed -i` does, or as vim does.
    fn save(&mut self, path: String) -> Vec<Edit> {
        let (directory, _) = path.rsplit_once('/').expect("a file is in a folder");
        let other = format!("{directory}/tmp-{}", self.unique());
        let size = self.larger_size();
        if self.chance(50) {
            return vec![Edit::Put(other.clone(), size), Edit::Rename(other, path)];
        }
        vec![
            Edit::Rename(path.clone(), other.clone()),
            Edit::Put(path, size),
            Edit::Remove(other),
        ]
    }
}

/// Removes a tree as `rm -r` does.
pub fn removal_of_each(tree: &Tree, top: &str) -> Vec<Edit> {
    let paths = tree.paths().into_iter().rev().map(|(path, _)| path);
    paths
        .filter(|path| is_within(path, top))
        .map(Edit::Remove)
        .collect()
}

fn crosses_lab(from: &str, to: &str) -> bool {
    is_within(from, "lab") != is_within(to, "lab")
}

/// Both paths have the same kind, if `to` exists.
fn may_rename(tree: &Tree, actor: &Actor, from: &str, to: &str) -> bool {
    let moved = tree.find(from).expect("the path exists");
    let is_file = tree.nodes[moved].size.is_some();
    let is_mount = actor.mount.is_some();
    let may_replace = |old: Id| old != moved && (is_file || is_mount) && tree.children(old).next().is_none();
    let may_leave = is_mount && (!crosses_lab(from, to) || (is_file && tree.places_of(moved).len() == 1));
    !is_within(to, from)
        && tree.find(to).is_none_or(may_replace)
        && (may_leave || folder_of(from) == folder_of(to))
}
