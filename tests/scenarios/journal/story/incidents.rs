//! What happens between the ordinary calls of some seeds.

use std::thread::sleep;
use std::time::Duration;

use quorumfs_machines::Machine;
use serde_json::Value;

use super::{Fault, Story, tell};
use crate::journal::calls::{SECRET, removal_of_each};
use crate::journal::cast::{NAS, SCRIPT, list};
use crate::journal::tree::{Change, Edit, name_of};
use crate::stage::{machine_of, wait_slowly};

/// Less than the reserve for deletions.
const FULL_DISK_FREE_BYTES: u64 = 14 << 20;
/// Each of a flood's renames records two paths of 3.7 KB.
const FLOOD_RENAMES: usize = 340;

impl Story<'_> {
    /// Removes a secret name, and purges it. Sometimes no snapshot has it.
    pub(super) fn purge(&mut self) {
        let mut secrets = self.tree.paths();
        secrets.retain(|(path, _)| name_of(path).starts_with(SECRET));
        let Some((path, _)) = self.dice.pick(&secrets) else {
            return;
        };
        self.call(SCRIPT, &[Edit::Remove(path.clone())], Fault::None);
        let http = self.cast.cluster.http(self.some_node());
        let reply = http.post(&format!("/snapshot-purge/{path}"), "{}");
        tell(format_args!("purge {path}: {}", reply.status));
        reply.expect(&[200, 202]);
        let name = name_of(&path);
        for Change { before, .. } in &self.history {
            for top in before.slots.keys().filter(|slot| slot.1 == name) {
                self.purged
                    .extend(before.slots_within(top).iter().map(|slot| before.slots[slot]));
            }
        }
        self.ledger.note_purge(name, &self.purged);
        self.review();
    }

    /// Cara joins the office, and may see nothing of its past.
    pub(super) fn join(&mut self) {
        sleep(Duration::from_secs(1));
        let http = self.cast.cluster.http(self.some_node());
        http.ask("PUT", "/groups/office/members/cara", "").expect(&[204]);
        self.members.0[2].push("office");
        sleep(Duration::from_secs(1));
    }

    /// Makes a run of writes, and lets it become old enough to be thinned.
    pub(super) fn wait(&mut self) {
        let mut files = self.tree.paths();
        files.retain(|(_, id)| self.tree.nodes[*id].size.is_some());
        if let Some((path, _)) = self.dice.pick(&files) {
            for _ in 0..4 {
                let write = Edit::Write(path.clone(), self.dice.larger_size());
                self.call(NAS, &[write], Fault::None);
                sleep(Duration::from_secs(1));
                if self.dice.chance(20) {
                    self.snapshot();
                }
            }
        }
        tell("twelve minutes pass");
        let cluster = self.cast.cluster;
        let nodes = cluster.slots().map(|slot| machine_of(cluster, slot));
        for machine in nodes.chain(Machine::current()) {
            machine.suspend_for(Duration::from_mins(12));
        }
        sleep(Duration::from_secs(15));
    }

    /// Moves a file between two deep directories until the journal is above its cap.
    pub(super) fn flood(&mut self) {
        const TOP: &str = "vault/flood";
        self.ledger.was_flooded = true;
        let mut edits = vec![Edit::Mkdir(TOP.into())];
        let ends = ["x", "y"].map(|letter| {
            let mut path = TOP.to_owned();
            for _ in 0..15 {
                path = format!("{path}/{}", letter.repeat(250));
                edits.push(Edit::Mkdir(path.clone()));
            }
            format!("{path}/ball")
        });
        edits.push(Edit::Put(ends[0].clone(), self.dice.larger_size()));
        self.call(NAS, &edits, Fault::None);
        let throw = |number: usize| Edit::Rename(ends[number % 2].clone(), ends[1 - number % 2].clone());
        self.call(NAS, &Vec::from_iter((0..FLOOD_RENAMES).map(throw)), Fault::None);
        self.call(NAS, &removal_of_each(&self.tree, TOP), Fault::None);
        wait_slowly("the flood is cut to the cap", || {
            let page: Value = self
                .cast
                .get(None, 1, &format!("/journal/{TOP}?limit=1"))
                .expect(&[200])
                .json();
            !list(&page, "gaps").is_empty()
        });
    }

    pub(super) fn fill_disks(&mut self) {
        self.ledger.was_full = true;
        for disk in &self.disks {
            disk.fill(Some(FULL_DISK_FREE_BYTES));
        }
        sleep(Duration::from_secs(3));
        for _ in 0..3 {
            self.random_call(Fault::FullDisks);
        }
        tell("the disks have space again");
        for disk in &self.disks {
            disk.fill(None);
        }
        sleep(Duration::from_secs(5));
    }
}
