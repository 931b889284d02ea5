//! One seed of the judge: calls and faults in random order, and an undo at the end.
//!
//! Calls do not overlap, so the oracle knows their order. After each one, the cluster's tree must be the
//! oracle's. If a call has failed, that tree also tells whether its last edit has taken effect.

mod ending;
mod incidents;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::thread::sleep;
use std::time::Duration;

use jiff::Timestamp;
use quorumfs_machines::Volume;
use quorumfs_tests::Cluster;
use serde_json::json;

use super::calls::Dice;
use super::cast::{ACTORS, Cast, Failure, NAS, SCRIPT, SELECTORS};
use super::ledger::Ledger;
use super::members::Members;
use super::readers::Review;
use super::tree::{Change, Edit, Footprint, Id, Tree};
use crate::stage::{stage, start_on_disks, wait_slowly};

/// The size of each disk in a run with a flood or full disks. The journal may then take 1.6 MiB.
const SMALL_DISK_MIB: u64 = 160;
/// The number of steps before the time from which changes are undone, and after it.
const STEPS: usize = 24;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Incident {
    Failover,
    Purge,
    Join,
    Wait,
    Flood,
    FullDisks,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    None,
    KilledLeader,
    FullDisks,
}

struct Story<'a> {
    cast: Cast<'a>,
    disks: Vec<Volume>,
    dice: Dice,
    tree: Tree,
    members: Members,
    history: Vec<Change>,
    ledger: Ledger,
    snapshots: Vec<Timestamp>,
    /// The nodes that were at or below a purged name at some time.
    purged: BTreeSet<Id>,
    /// Whose changes will be undone, and from when on.
    by: &'static str,
    selected: &'static [usize],
    since: Timestamp,
    /// Whether the selected actors and the others keep out of each other's way.
    avoids_conflicts: bool,
}

fn tell(what: impl Display) {
    eprintln!("{:.3} {:.400}", Timestamp::now(), what.to_string());
}

pub fn run(seed: u64) {
    let sandbox = stage(&format!("journal-{seed}"));
    let mut dice = Dice::new(seed);
    let odds = [
        (Incident::Failover, 40),
        (Incident::Failover, 15),
        (Incident::Purge, 50),
        (Incident::Purge, 15),
        (Incident::Join, 30),
        (Incident::Wait, 15),
        (Incident::Flood, 6),
        (Incident::FullDisks, 8),
    ];
    let mut incidents = Vec::new();
    for (incident, percent) in odds {
        if dice.chance(percent) {
            incidents.push((dice.below(2 * STEPS), incident));
        }
    }
    let is_small = incidents
        .iter()
        .any(|(_, incident)| matches!(incident, Incident::Flood | Incident::FullDisks));
    let cluster = Cluster::builder(&sandbox).guarded().build();
    let disks = start_on_disks(&cluster, &[if is_small { SMALL_DISK_MIB } else { 1024 }; 3]);
    let cast = Cast::gather(&sandbox, &cluster);
    let (by, selected) = SELECTORS[dice.below(SELECTORS.len())];
    let mut story = Story {
        ledger: Ledger::begin(&cast),
        avoids_conflicts: dice.chance(45),
        cast,
        disks,
        dice,
        tree: Tree::new(),
        members: Members::new(),
        history: Vec::new(),
        snapshots: Vec::new(),
        purged: BTreeSet::new(),
        by,
        selected,
        since: Timestamp::MAX,
    };
    tell(format_args!(
        "steps with incidents: {incidents:?}; avoids conflicts: {}",
        story.avoids_conflicts
    ));
    story.play(&incidents);
}

impl Story<'_> {
    fn play(&mut self, incidents: &[(usize, Incident)]) {
        self.call(NAS, &[], Fault::None);
        while self.tree.slots.len() < 16 {
            let actor = self.dice.below(ACTORS.len());
            if let Some(edits) = self.dice.call(&self.tree, &ACTORS[actor], true) {
                self.call(actor, &edits, Fault::None);
            }
        }
        for step in 0..2 * STEPS {
            if step == STEPS {
                self.begin_undone_period();
            }
            for (_, incident) in incidents.iter().filter(|(at, _)| *at == step) {
                tell(format_args!("{incident:?}"));
                match incident {
                    Incident::Failover => self.random_call(Fault::KilledLeader),
                    Incident::Purge => self.purge(),
                    Incident::Join => self.join(),
                    Incident::Wait => self.wait(),
                    Incident::Flood => self.flood(),
                    Incident::FullDisks => self.fill_disks(),
                }
            }
            self.random_call(Fault::None);
            if self.dice.chance(6) {
                self.snapshot();
            }
            if self.dice.chance(15) {
                sleep(Duration::from_millis(self.dice.below(1200) as u64));
            }
        }
        self.review();
        self.undo();
    }

    fn some_node(&mut self) -> usize {
        1 + self.dice.below(3)
    }

    fn begin_undone_period(&mut self) {
        self.review();
        sleep(Duration::from_secs(1));
        if self.avoids_conflicts || self.dice.chance(75) {
            self.snapshot();
        }
        self.since = Timestamp::from_second(Timestamp::now().as_second() + 1).expect("a time");
        sleep(Duration::from_secs(1));
        tell(format_args!(
            "the changes of {} since {} will be undone",
            self.by, self.since
        ));
    }

    fn random_call(&mut self, fault: Fault) {
        for _ in 0..200 {
            let actor = if Timestamp::now() >= self.since && self.dice.chance(40) {
                self.selected[self.dice.below(self.selected.len())]
            } else {
                self.dice.below(ACTORS.len())
            };
            let Some(edits) = self.dice.call(&self.tree, &ACTORS[actor], false) else {
                continue;
            };
            // A full disk refuses all else, and a mount that defers changes would keep them.
            let fits_reserve = matches!(actor, SCRIPT | NAS)
                && matches!(edits[..], [Edit::Remove(_) | Edit::Rename(..) | Edit::Chmod(..)]);
            if (fault != Fault::FullDisks || fits_reserve)
                && !(self.avoids_conflicts && self.conflicts(actor, &edits))
            {
                return self.call(actor, &edits, fault);
            }
        }
    }

    fn conflicts(&self, actor: usize, edits: &[Edit]) -> bool {
        let mut tree = self.tree.clone();
        let mut footprint = Footprint::default();
        for edit in edits {
            footprint.add(&tree.apply(edit).footprint);
        }
        self.history.iter().any(|change| {
            change.began >= self.since
                && self.selected.contains(&change.actor) != self.selected.contains(&actor)
                && change.effect.footprint.meets(&footprint)
        })
    }

    /// Makes a call, and checks the tree and the new entries of the journal.
    fn call(&mut self, actor: usize, edits: &[Edit], fault: Fault) {
        tell(format_args!(
            "{}: {:?}",
            ACTORS[actor].label,
            &edits[..edits.len().min(12)]
        ));
        let began = Timestamp::now();
        let mut done = edits.len();
        let failure = self.send(actor, edits, fault);
        if let Some((position, failure)) = &failure {
            tell(format_args!("  edit {position} has failed: {}", failure.message));
            assert!(
                failure.is_refusal || fault != Fault::None,
                "the call has failed without a fault"
            );
            done = *position;
            if !failure.is_refusal {
                // The command may still be on its way.
                sleep(Duration::from_secs(3));
            }
        }
        let slot = self.some_node();
        let listing = self.cast.listing(slot);
        let first = self.history.len();
        for edit in &edits[..done] {
            self.apply(actor, edit, began);
        }
        if failure.is_some_and(|(_, failure)| !failure.is_refusal)
            && !self.tree.differences(&listing).is_empty()
        {
            tell("  it has taken effect");
            self.apply(actor, &edits[done], began);
        }
        let differences = self.tree.differences(&listing);
        assert!(differences.is_empty(), "the tree is wrong: {differences:#?}");
        self.tree.adopt(&listing);
        let slot = self.some_node();
        let news = self.ledger.news(&self.cast, slot);
        self.ledger
            .enter(&news, &self.history[first..], &self.tree, &self.members);
    }

    /// Makes edits until one fails, and returns its position.
    fn send(&mut self, actor: usize, edits: &[Edit], fault: Fault) -> Option<(usize, Failure)> {
        let slot = self.some_node();
        let delay = Duration::from_micros(self.dice.below(8000) as u64);
        let cluster = self.cast.cluster;
        let victim = (fault == Fault::KilledLeader).then(|| cluster.leader());
        let actor = &ACTORS[actor];
        let failure = std::thread::scope(|scope| {
            let killing = victim.map(|victim| {
                scope.spawn(move || {
                    sleep(delay);
                    cluster.kill(victim);
                })
            });
            let mut results = edits
                .iter()
                .map(|edit| self.cast.make(actor, slot, edit))
                .enumerate();
            let failure = results.find_map(|(position, result)| Some((position, result.err()?)));
            self.cast.commit(actor);
            if let Some(killing) = killing {
                killing.join().expect("no panic");
            }
            failure
        });
        if let Some(victim) = victim {
            cluster.wait_ready();
            cluster.start_node(victim);
            cluster.wait_ready();
            wait_slowly("the node serves files", || {
                cluster.http(victim).get("/files").status == 200
            });
        }
        failure
    }

    fn apply(&mut self, actor: usize, edit: &Edit, began: Timestamp) {
        let before = self.tree.clone();
        self.history.push(Change {
            actor,
            edit: edit.clone(),
            effect: self.tree.apply(edit),
            before,
            began,
            ended: Timestamp::now(),
        });
    }

    fn review(&mut self) {
        tell("the whole journal is read");
        self.ledger.review(&self.cast, &mut self.dice);
        let slot = self.some_node();
        let review = Review {
            cast: &self.cast,
            slot,
            ledger: &self.ledger,
            tree: &self.tree,
            members: &self.members,
        };
        review.run();
    }

    fn snapshot(&mut self) {
        let name = format!("s{}", self.snapshots.len());
        tell(format_args!("snapshot {name}"));
        self.snapshots.push(Timestamp::now());
        let http = self.cast.cluster.http(self.some_node());
        http.post("/snapshots", json!({"name": name}).to_string())
            .expect(&[201]);
    }
}
