//! The true state of a run: its machines and disks, the files that were acknowledged, and what has been
//! destroyed.
//!
//! Only the [`View`] comes from the nodes. No borrow is held across an await.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;
use quorumfs_machines::{Image, Machine, Volume};
use rand::seq::{IteratorRandom as _, SliceRandom as _};
use serde_json::Value;

use super::census::{Census, Place};
use crate::cues;
use crate::nodes::{Node, Nodes};
use crate::time::wait_until;

/// A replica that is corrupt or unreadable.
#[derive(Debug)]
pub struct Flaw {
    pub value: u32,
    pub slot: usize,
    pub volume: Volume,
    pub place: Place,
    /// Its node has read it, and has had time to record that.
    pub is_seen: bool,
}

pub const SCRUB_INTERVAL_S: u32 = 10;

pub type Slots = BTreeSet<usize>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    Spare,
    Member,
    /// It has been destroyed, but not removed.
    Dead,
    Removed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Weight {
    #[default]
    Capacity,
    Mib(u64),
    Witness,
}

#[derive(Debug, Default)]
pub struct Equipment {
    pub zone: Option<&'static str>,
    pub weight: Weight,
    /// The sizes of its disks other than the home disk.
    pub disks_mib: Vec<u64>,
}

pub struct Disk {
    pub volume: Volume,
    pub census: Census,
    pub is_lost: bool,
    pub erasure: Option<Erasure>,
}

/// What a node must do with a disk in its settings that was erased.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Erasure {
    /// The disk is in the node's disk list, so it must stay out of service.
    Listed,
    /// The node has not recorded the disk yet, or has lost its list, so it initializes the disk like any new
    /// one.
    Unlisted,
}

/// Returns the start of the file `name` on `volume`, if it exists.
fn text_of(volume: &Volume, name: &str) -> Option<String> {
    let mut text = None;
    volume.inspect(|file| {
        if file.path.ends_with(name) {
            let mut bytes = [0; 1024];
            let length = file.read(0, &mut bytes);
            text = Some(String::from_utf8_lossy(&bytes[..length]).into_owned());
        }
    });
    text
}

impl Disk {
    fn new(volume: Volume) -> Disk {
        Disk {
            volume,
            census: Census::default(),
            is_lost: false,
            erasure: None,
        }
    }

    /// Counts an erased disk as working again once a node that did not know it has initialized it.
    fn follow_erasure(&mut self, machine: Machine) {
        let is_listed = || {
            let entry = format!("\"{}\"", self.volume.path().display());
            text_of(&machine.root_volume(), "disks.toml").is_some_and(|list| list.contains(&entry))
        };
        match self.erasure {
            Some(Erasure::Listed) if !is_listed() => self.erasure = Some(Erasure::Unlisted),
            Some(Erasure::Unlisted) if text_of(&self.volume, "quorumfs-disk.toml").is_some() => {
                self.erasure = None;
                self.is_lost = false;
            }
            _ => {}
        }
    }
}

pub struct Host {
    pub node: &'static Node,
    pub status: Cell<Status>,
    pub zone: Cell<Option<&'static str>>,
    pub is_witness: bool,
    /// Its home disk hangs.
    pub is_frozen: Cell<bool>,
    pub scrub_interval_s: Cell<u32>,
    /// The home disk comes first.
    pub disks: RefCell<Vec<Disk>>,
    flags: String,
}

impl Host {
    /// Mounts a new disk, and lists it in the settings for the node's next start.
    pub fn plug_in(&self, mib: u64) -> Volume {
        let path = format!("/mnt/{}", crate::content::unique());
        let volume = self.node.machine.add_volume(path, mib << 20);
        self.disks.borrow_mut().push(Disk::new(volume.clone()));
        self.write_settings();
        volume
    }

    pub fn write_settings(&self) {
        let scrub = format!("--scrub-interval-s {}", self.scrub_interval_s.get());
        let mut flags = vec![self.flags.clone(), scrub];
        flags.extend(self.zone.get().map(|zone| format!("--zone {zone}")));
        for disk in &self.disks.borrow()[1..] {
            flags.push(format!("--disk {}", disk.volume.path().display()));
        }
        self.node.set_more_flags(&flags.join(" "));
    }

    /// Chooses a working disk other than the home disk.
    pub fn some_disk(&self) -> Option<Volume> {
        let disks = self.disks.borrow();
        let working = disks[1..].iter().filter(|disk| !disk.is_lost);
        working.choose(&mut rand::rng()).map(|disk| disk.volume.clone())
    }

    pub fn has_lost(&self, volume: &Volume) -> bool {
        self.disks
            .borrow()
            .iter()
            .any(|disk| disk.volume == *volume && disk.is_lost)
    }
}

/// Raft's membership, as one node reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct View {
    pub members: Slots,
    /// During a change, these are the old and the new voters together.
    pub voters: Slots,
    /// The number of voters that may fail.
    pub f: usize,
    /// A slot has two incarnations, or there are two sets of voters.
    pub is_changing: bool,
}

/// A file whose `close` has succeeded, and that is in a snapshot or whose removal has not begun.
#[derive(Clone, Copy, Debug)]
pub struct Acknowledged {
    /// The cluster has known the present zones since the file was written, or has had time to adapt to them.
    pub respects_zones: bool,
    /// Otherwise only a snapshot has it.
    pub is_live: bool,
}

pub struct Site {
    pub nodes: Nodes,
    pub hosts: Vec<Host>,
    pub view: RefCell<View>,
    pub files: RefCell<BTreeMap<u32, Acknowledged>>,
    /// The acknowledged files that the running cluster has forgotten, because one of its nodes was restored
    /// from an image.
    pub stranded: RefCell<BTreeMap<u32, Acknowledged>>,
    /// The replicas that were made corrupt or unreadable, until the cluster has converged.
    pub flaws: RefCell<Vec<Flaw>>,
    /// The replicas that this round has destroyed, as value and slot. They count for P2, which promises
    /// nothing beyond f losses.
    pub destroyed: RefCell<BTreeSet<(u32, usize)>>,
    /// The disks, the files or the view have changed since the last check.
    pub needs_check: Cell<bool>,
    pub replicas: Cell<usize>,
    /// The cluster has a table with the true zones.
    pub knows_zones: Cell<bool>,
    /// A node cannot know yet that it has lost a disk.
    pub has_unnoticed_loss: Cell<bool>,
    /// The members whose disks a fault has filled at some time.
    pub filled: RefCell<Slots>,
    pub was_short_of_space: Cell<bool>,
    /// The members whose removal has been requested.
    pub leaving: RefCell<Slots>,
    /// The lowest replica floor since the cluster last converged.
    pub floor: Cell<usize>,
    /// How often a census has found a change.
    pub census_changes: Cell<u64>,
    /// The cluster has not converged since a disaster, so the holders of a file may not be members.
    pub is_recovering: Cell<bool>,
    /// The snapshots that were listed last, and whether each is automatic.
    pub snapshots: RefCell<BTreeMap<String, bool>>,
}

impl Site {
    /// Starts the initial members. All nodes get `flags`.
    pub fn start(nodes: Nodes, machines: &[Equipment], flags: &str) -> Site {
        let hosts = nodes.all.iter().zip(machines).map(|(node, equipment)| {
            let weight = match equipment.weight {
                Weight::Capacity => String::new(),
                Weight::Mib(mib) => format!("--weight {mib}MiB"),
                Weight::Witness => "--witness".to_owned(),
            };
            let host = Host {
                node,
                status: Cell::new(if node.is_founder {
                    Status::Member
                } else {
                    Status::Spare
                }),
                zone: Cell::new(equipment.zone),
                is_witness: equipment.weight == Weight::Witness,
                is_frozen: Cell::default(),
                scrub_interval_s: Cell::new(SCRUB_INTERVAL_S),
                disks: RefCell::new(vec![Disk::new(node.machine.root_volume())]),
                flags: format!("{weight} --sweep-interval-s 2 {flags}"),
            };
            host.write_settings();
            for mib in &equipment.disks_mib {
                host.plug_in(*mib);
            }
            host
        });
        let site = Site {
            hosts: hosts.collect(),
            nodes,
            view: RefCell::default(),
            files: RefCell::default(),
            stranded: RefCell::default(),
            flaws: RefCell::default(),
            destroyed: RefCell::default(),
            needs_check: Cell::default(),
            replicas: Cell::new(3),
            knows_zones: Cell::default(),
            has_unnoticed_loss: Cell::default(),
            filled: RefCell::default(),
            was_short_of_space: Cell::default(),
            leaving: RefCell::default(),
            floor: Cell::default(),
            census_changes: Cell::default(),
            is_recovering: Cell::default(),
            snapshots: RefCell::default(),
        };
        site.nodes
            .set_members(site.members().map(|host| host.node).collect());
        site
    }

    pub fn set_status(&self, host: &Host, status: Status) {
        host.status.set(status);
        if status != Status::Member {
            host.node.machine.cut_power();
        }
        self.nodes.expect_running(host.node, status == Status::Member);
    }

    pub fn with_status(&self, status: Status) -> impl Iterator<Item = &Host> {
        self.hosts.iter().filter(move |host| host.status.get() == status)
    }

    /// Returns the members that have not been destroyed.
    pub fn members(&self) -> impl Iterator<Item = &Host> {
        self.with_status(Status::Member)
    }

    pub fn living_slots(&self) -> Slots {
        self.members().map(|host| host.node.slot).collect()
    }

    pub fn had_full_disks(&self) -> bool {
        !self.filled.borrow().is_empty()
    }

    /// Records that the removal of `slots` is about to be requested.
    pub fn note_leaving(&self, slots: &Slots) {
        self.leaving.borrow_mut().extend(slots);
        self.lower_floor();
    }

    /// Returns the data nodes that count towards the replica floor. Dead ones count, but leaving ones do not.
    pub fn staying_data_slots(&self) -> Slots {
        self.members()
            .chain(self.with_status(Status::Dead))
            .filter(|host| !host.is_witness && !self.leaving.borrow().contains(&host.node.slot))
            .map(|host| host.node.slot)
            .collect()
    }

    /// Follows a change that may lower the replica floor.
    pub fn lower_floor(&self) {
        let floor = self
            .replicas
            .get()
            .max(self.view.borrow().f + 1)
            .min(self.staying_data_slots().len());
        self.floor.update(|old| old.min(floor));
    }

    pub fn destroyed_holders(&self, value: u32) -> Slots {
        let destroyed = self.destroyed.borrow();
        destroyed
            .range((value, 0)..(value + 1, 0))
            .map(|(_, slot)| *slot)
            .collect()
    }

    /// Records the replicas on a home disk, and then lets `harm` wipe or corrupt it.
    pub fn harm_home(&self, node: &Node, harm: impl FnOnce()) {
        let host = &self.hosts[node.slot - 1];
        let home = &mut host.disks.borrow_mut()[0];
        self.write_off(host, home);
        harm();
        home.census = Census::default();
    }

    pub fn replace_home(&self, node: &Node) {
        crate::trace::tell_fault(format_args!("node-{} gets an empty home disk", node.slot));
        // Its settings name the founders. If all have left, the administrator follows the node's warning.
        let others = Vec::from_iter(self.members().filter(|host| host.node.slot != node.slot));
        if let Some(other) = others
            .first()
            .filter(|_| !others.iter().any(|host| host.node.is_founder))
        {
            node.join_through(other.node);
        }
        self.harm_home(node, || {
            node.machine.cut_power();
            node.machine.wipe_disk();
        });
    }

    /// Cuts the power of a member, and replaces the files on some of its disks by earlier ones.
    pub fn restore(&self, host: &Host, images: &[(Volume, Image)]) {
        host.node.machine.cut_power();
        for disk in host.disks.borrow_mut().iter_mut() {
            self.write_off(host, disk);
            if let Some((_, image)) = images.iter().find(|(volume, _)| *volume == disk.volume) {
                disk.volume.restore(image);
                disk.census = Census::default();
            }
        }
    }

    pub fn data_slots(&self) -> Slots {
        self.members()
            .filter(|host| !host.is_witness)
            .map(|host| host.node.slot)
            .collect()
    }

    pub fn choose(&self, suits: impl Fn(&Host) -> bool) -> Option<&Host> {
        self.members().filter(|host| suits(host)).choose(&mut rand::rng())
    }

    /// Chooses the victim of a fault, often the machine that has just taken a step.
    pub fn victim(&self, active: Option<Machine>) -> &Host {
        self.choose(|host| Some(host.node.machine) == active && rand::random_bool(0.5))
            .or_else(|| self.choose(|_| true))
            .expect("a member remains")
    }

    /// Returns the slots that fail together with `slot`.
    pub fn zone_around(&self, slot: usize) -> Slots {
        let zone = self.hosts[slot - 1].zone.get();
        let others = self
            .hosts
            .iter()
            .filter(|host| zone.is_some() && host.zone.get() == zone);
        others.map(|host| host.node.slot).chain([slot]).collect()
    }

    pub fn addresses(&self) -> Vec<String> {
        let mut addresses = self.nodes.addresses();
        addresses.shuffle(&mut rand::rng());
        addresses
    }

    pub fn take_census(&self) {
        for host in &self.hosts {
            for disk in host.disks.borrow_mut().iter_mut() {
                disk.follow_erasure(host.node.machine);
                if disk.census.update(&disk.volume) {
                    self.needs_check.set(true);
                    self.census_changes.update(|count| count + 1);
                    // Open files on an unmounted disk still take replicas.
                    if disk.is_lost {
                        self.write_off(host, disk);
                    }
                    if rand::random_bool(0.3) {
                        cues::give(host.node.machine);
                    }
                }
            }
        }
    }

    /// Returns the slot of each replica on a working disk of a living member, by value.
    pub fn replicas_by_value(&self) -> BTreeMap<u32, Vec<usize>> {
        self.take_census();
        let mut found = BTreeMap::from_iter(self.files.borrow().keys().map(|value| (*value, Vec::new())));
        for host in self.members() {
            for disk in host.disks.borrow().iter().filter(|disk| !disk.is_lost) {
                for value in disk.census.values() {
                    found.entry(value).or_default().push(host.node.slot);
                }
            }
        }
        found
    }

    /// Like [`Site::replicas_by_value`], but includes the inline data in logs.
    pub fn holders_by_value(&self) -> BTreeMap<u32, Vec<usize>> {
        let mut found = self.replicas_by_value();
        for host in self.members() {
            for value in host.disks.borrow()[0].census.logged_values() {
                found.entry(value).or_default().push(host.node.slot);
            }
        }
        found
    }

    /// Records the replicas on a disk that is about to be destroyed.
    pub fn write_off(&self, host: &Host, disk: &mut Disk) {
        disk.census.update(&disk.volume);
        self.destroyed.borrow_mut().extend(
            disk.census
                .values()
                .chain(disk.census.logged_values())
                .map(|value| (value, host.node.slot)),
        );
    }

    /// Returns a member that can respond.
    pub fn some_node(&self) -> anyhow::Result<&'static Node> {
        let host = self.choose(|host| host.node.machine.has_process() && !host.node.machine.is_paused());
        Ok(host.context("no node runs")?.node)
    }

    pub async fn post(&self, node: &Node, path: &str, body: &Value) -> anyhow::Result<()> {
        node.while_running(self.nodes.post(node, path, body))
            .await
            .map(drop)
    }

    /// Repeats a request until it succeeds.
    pub async fn order(&self, path: &str, body: &Value) {
        wait_until(&format!("{path} accepts {body}"), async || {
            self.post(self.some_node()?, path, body).await
        })
        .await;
    }

    pub async fn view_of(&self, node: &Node) -> anyhow::Result<View> {
        let answer = self.nodes.get(node, "/membership").await?;
        let all = answer["members"].as_array().context("no members")?;
        let slot = |member: &Value| member["slot"].as_u64().map(|slot| slot as usize);
        let members = Slots::from_iter(all.iter().filter_map(slot));
        let voters = Slots::from_iter(
            all.iter()
                .filter(|member| member["voter"] == true)
                .filter_map(slot),
        );
        let f = answer["failures_tolerated"].as_u64().context("no f")? as usize;
        anyhow::ensure!(!voters.is_empty(), "node-{} knows no voters", node.slot);
        Ok(View {
            is_changing: members.len() < all.len() || voters.len() != 2 * f + 1,
            members,
            voters,
            f,
        })
    }

    /// Asks the leader for its view, and remembers it.
    pub async fn refresh_view(&self) -> anyhow::Result<View> {
        let (leader, _) = self.nodes.leader().await.context("nobody leads")?;
        let view = self.view_of(leader).await?;
        if self.view.replace(view.clone()) != view {
            crate::trace::tell_fault(format_args!("node-{} leads with {view:?}", leader.slot));
            self.lower_floor();
            self.needs_check.set(true);
        }
        Ok(view)
    }

    pub async fn wait_for_view(&self) -> View {
        wait_until("a node leads (P6)", async || self.refresh_view().await).await
    }
}
