//! One seed of the judge of folders: its random choices, its oracle, and the history that a failure prints.

use std::cell::RefCell;
use std::collections::BTreeMap;

use quorumfs_tests::Random;

use super::doors::{Desk, Door, Hand};
use super::fault::Property;
use super::office::Office;
use super::oracle::Oracle;
use super::state::{Id, Person};

pub struct Trial<'a, 'c> {
    pub office: &'a mut Office<'c>,
    pub oracle: Oracle,
    pub seed: u64,
    /// The IDs of all links that were made.
    pub link_ids: Vec<String>,
    random: Random,
    markers: u32,
    history: RefCell<Vec<String>>,
    passed: BTreeMap<Property, u64>,
}

/// Returns the markers in a file or an archive.
pub fn markers_in(data: &str) -> impl Iterator<Item = String> {
    let rests = data.split("marker-").skip(1);
    rests.filter_map(|rest| Some(format!("marker-{}.", rest.split_once('.')?.0)))
}

impl<'a, 'c> Trial<'a, 'c> {
    pub fn new(office: &'a mut Office<'c>, seed: u64) -> Trial<'a, 'c> {
        Trial {
            office,
            oracle: Oracle::initial(),
            seed,
            link_ids: Vec::new(),
            random: Random::seeded(seed),
            markers: 0,
            history: RefCell::default(),
            passed: BTreeMap::new(),
        }
    }

    pub fn one_in(&mut self, count: u64) -> bool {
        self.random.below(count) == 0
    }

    pub fn pick<T: Clone>(&mut self, all: &[T]) -> Option<T> {
        (!all.is_empty()).then(|| all[self.random.below(all.len() as u64) as usize].clone())
    }

    /// Like [`Trial::pick`], for choices that always exist.
    pub fn choose<T: Clone>(&mut self, all: &[T]) -> T {
        self.pick(all).expect("a choice")
    }

    pub fn new_marker(&mut self) -> String {
        self.markers += 1;
        format!("marker-{}-{}.", self.seed, self.markers)
    }

    /// Picks one of the `doors` through which `person` can address all these `entries`.
    pub fn hand(&mut self, person: Person, doors: &[Door], entries: &[Id]) -> Option<Hand> {
        let now = &self.oracle.now;
        let are_reached = entries.iter().all(|id| now.membership(person, *id).is_some());
        let are_mounted = (entries.iter()).all(|id| self.office.mounts.contains_key(&now.seat(person, *id)));
        let mut open = doors.to_vec();
        open.retain(|door| match door {
            Door::Laptop => are_reached && are_mounted,
            Door::S3 => are_reached,
            Door::Browser | Door::Drive | Door::UploadLink => true,
        });
        Some(Hand {
            person,
            door: self.pick(&open)?,
            umask: self.choose(&[0o022, 0o077]),
        })
    }

    pub fn desk(&self, hand: Hand) -> Desk<'_> {
        Desk {
            office: &*self.office,
            state: &self.oracle.now,
            history: &self.history,
            hand,
        }
    }

    pub fn note(&self, line: String) {
        self.history.borrow_mut().push(line);
    }

    pub fn history_length(&self) -> usize {
        self.history.borrow().len()
    }

    /// Counts a check that has changed nothing, and drops its lines, which begin at `start`.
    pub fn pass_quietly(&mut self, property: Property, start: usize) {
        self.history.borrow_mut().truncate(start);
        self.pass(property);
    }

    pub fn pass(&mut self, property: Property) {
        *self.passed.entry(property).or_default() += 1;
    }

    pub fn report(&self, verdict: &str) {
        let history = self.history.borrow().join("\n");
        println!(
            "--- QUORUMFS_TEST_SEED={}\n{history}\nWRONG {verdict}\n",
            self.seed
        );
    }

    /// Leaves the cluster to the next seed. Returns the numbers of the checks that have passed.
    pub fn finish(mut self) -> BTreeMap<Property, u64> {
        let snapshots = self.oracle.snapshots.iter();
        for snapshot in snapshots {
            let path = format!("/snapshots/{}", snapshot.name);
            self.office.admin().delete(&path).expect(&[204]);
        }
        for id in &self.link_ids {
            let path = format!("/tokens/{id}");
            self.office.admin().delete(&path).expect(&[200, 204, 404]);
        }
        self.office.tidy(&self.oracle.now);
        std::mem::take(&mut self.passed)
    }
}

impl Drop for Trial<'_, '_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.report("see the panic");
        }
    }
}
